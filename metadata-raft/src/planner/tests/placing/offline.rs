//! Placement of new volumes while nodes are offline.

use super::*;
use crate::planner::placement::place_degraded;

/// The nodes of a volume with three replicas, of which writes need two.
fn placed(nodes: u8, dead: &[u8], full: &[u8]) -> Option<Vec<u8>> {
    let (state, spec) = cluster(nodes, 1, FailureDomain::Node);
    let view = Fake {
        dead: dead.iter().map(|n| disk_id(*n, 1)).collect(),
        used: full.iter().map(|n| (disk_id(*n, 1), 95 * GIB)).collect(),
        ..Fake::default()
    };
    let groups = place_degraded(&state, &view, &wish(&spec, GIB), 2).ok()?;
    Some(groups[0].iter().map(|disk| disk.0[0]).collect())
}

#[test]
fn an_offline_node_gets_a_replica_only_if_writes_do_not_need_it() {
    assert_eq!(placed(3, &[1], &[]), Some(vec![2, 3, 1]));
    assert_eq!(placed(4, &[1], &[]), Some(vec![2, 3, 4]));
    assert_eq!(placed(3, &[1, 2], &[]), None);
    assert_eq!(placed(4, &[1, 2], &[3]), None);
    assert_eq!(placed(2, &[], &[]), None, "it could never be complete");
}

#[test]
fn the_replica_of_an_unused_volume_moves_to_the_first_node_that_is_added() {
    let (mut state, _) = cluster(4, 1, FailureDomain::Node);
    create(&mut state, 7, GIB, &[2, 3, 1].map(|n| disk_id(n, 1)));
    let mut view = Fake::default();
    view.dead.extend([disk_id(1, 1), disk_id(4, 1)]);
    assert_eq!(
        heal(&state, &view, |_| false),
        relocation::MovePlan::default()
    );
    view.dead.remove(&disk_id(4, 1));
    let plan = heal(&state, &view, |_| false);
    assert_eq!(moved(&plan), [(disk_id(1, 1), disk_id(4, 1))]);
}
