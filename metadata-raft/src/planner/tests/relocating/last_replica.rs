//! Early replacement in groups that are down to their last replica.

use super::*;
use crate::planner::relocation::last_replica::REPLACE_AFTER;
use crate::planner::tests::rebuilding::stalls;

/// An attached volume on the first nodes of six.
fn attached(replicas: u8, min_replicas: u8) -> State {
    let (mut state, _) = cluster(6, 1, FailureDomain::Node);
    let disks: Vec<_> = (1..=replicas).map(|n| disk_id(n, 1)).collect();
    let new = CreateVolume {
        min_replicas,
        ..new_volume(7, GIB, &disks)
    };
    run(&mut state, Operation::CreateVolume(new));
    open(&mut state, VOLUME, ClientId([1; 16]));
    for node in 1..=replicas {
        stalls::change(&mut state, VOLUME, node, ReplicaState::InSync, 1);
    }
    state
}

fn offline(nodes: &[u8]) -> Fake {
    Fake {
        dead: nodes.iter().map(|n| disk_id(*n, 1)).collect(),
        offline_for: REPLACE_AFTER,
        ..Fake::default()
    }
}

#[test]
fn only_a_group_without_writes_or_on_its_last_of_three_replicas_is_replaced_early() {
    for (replicas, min_replicas, dead, moves) in [
        (3, 2, &[1][..], 0),
        (2, 1, &[1], 0),
        (3, 2, &[1, 2], 1),
        (3, 1, &[1, 2], 1),
        (3, 3, &[1], 1),
        (3, 2, &[1, 2, 3], 0),
    ] {
        let plan = heal(&attached(replicas, min_replicas), &offline(dead), |_| false);
        assert_eq!(
            plan.moves.len(),
            moves,
            "{min_replicas} of {replicas}, {dead:?}"
        );
    }
}

#[test]
fn a_restart_moves_nothing() {
    let view = Fake {
        offline_for: REPLACE_AFTER / 2,
        ..offline(&[1, 2])
    };
    assert!(heal(&attached(3, 2), &view, |_| false).moves.is_empty());
}

#[test]
fn one_replacement_is_enough_until_its_disk_goes_offline_too() {
    let (mut state, mut view) = (attached(3, 2), offline(&[1, 2]));
    let first = heal(&state, &view, |_| false).moves.remove(0);
    run(&mut state, first.operation());
    assert!(heal(&state, &view, |_| false).moves.is_empty());
    view.dead.insert(first.to);
    let second = heal(&state, &view, |_| false).moves.remove(0);
    run(&mut state, second.operation());
    assert!(view.alive(second.to) && heal(&state, &view, |_| false).moves.is_empty());
    let disks = state.volume(VOLUME).unwrap().disks();
    assert!([1, 2].iter().all(|n| disks.contains(&disk_id(*n, 1))));
}
