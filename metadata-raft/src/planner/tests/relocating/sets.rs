//! Volumes of one anti-affinity set (Y4).

use ashlar_proto::unstable::affinity::SET;

use super::*;
use crate::planner::relocation::rebalance::Balancing;

/// Three nodes, and volumes of 10 GiB with one replica on each of `nodes`.
fn set_on(nodes: &[u8]) -> (State, Fake) {
    let ((mut state, _), mut view) = (cluster(3, 1, FailureDomain::Node), Fake::default());
    for (number, node) in (1..).zip(nodes) {
        let new = CreateVolume {
            labels: [(SET.to_owned(), "db".to_owned())].into(),
            ..new_volume(number, 10 * GIB, &[disk_id(*node, 1)])
        };
        let volume = new.volume;
        run(&mut state, Operation::CreateVolume(new));
        open(&mut state, volume, ClientId([number; 16]));
        view.replicas.insert(volume, 10 * GIB);
        *view.used.entry(disk_id(*node, 1)).or_default() += 10 * GIB;
    }
    (state, view)
}

/// The nodes that each move leaves and goes to.
fn moves(state: &State, view: &Fake, mut balancing: Balancing) -> Vec<(u8, u8)> {
    let (caps, never) = (relocation::Caps::default(), |_| false);
    let plan = relocation::plan(state, view, caps, never, |_| false, Some(&mut balancing));
    Vec::from_iter(plan.moves.iter().map(|m| (m.from.0[0], m.to.0[0])))
}

#[test]
fn instances_move_apart_unless_that_fills_a_disk() {
    let (state, mut view) = set_on(&[1, 1, 2]);
    assert_eq!(moves(&state, &view, Balancing::default()), [(1, 3)]);
    view.used.insert(disk_id(3, 1), 80 * GIB);
    assert_eq!(moves(&state, &view, Balancing::default()), []);
}

#[test]
fn only_a_nearly_full_disk_sends_an_instance_to_another() {
    let (state, mut view) = set_on(&[1, 2, 3]);
    view.used.insert(disk_id(1, 1), 60 * GIB);
    assert_eq!(moves(&state, &view, Balancing::default()), []);
    view.used.insert(disk_id(1, 1), 93 * GIB);
    assert_eq!(moves(&state, &view, Balancing::default()), [(1, 2)]);
}

#[test]
fn local_volumes_follow_pods_that_swapped_nodes() {
    let ((state, view), mut balancing) = (set_on(&[1, 2, 3]), Balancing::default());
    let users = [(1, 2), (2, 1)].map(|(volume, node)| (VolumeId([volume; 16]), NodeId([node; 16])));
    balancing.settled.extend(users);
    assert_eq!(moves(&state, &view, balancing), [(1, 2), (2, 1)]);
}
