//! Stalled work does not block other work.

use std::time::{Duration, Instant};

use super::*;
use crate::model::{Part, Service};
use crate::planner::offline_rebuild;
use crate::planner::relocation::{self, rebalance};

const CLIENT: ClientId = ClientId([1; 16]);

pub(in crate::planner::tests) fn change(
    state: &mut State,
    volume: VolumeId,
    node: u8,
    to: ReplicaState,
    incarnation: u64,
) {
    let change = ReplicaChange {
        group: GroupIndex(0),
        disk: disk_id(node, 1),
        state: to,
        incarnation: Incarnation(incarnation),
    };
    let change = ChangeReplicas {
        volume,
        client: CLIENT,
        epoch: state.volume(volume).unwrap().epoch,
        changes: vec![change],
    };
    run(state, Operation::ChangeReplicas(change));
}

/// A volume that a client has, with a good copy on node 2, and one on another node that is behind.
fn behind(state: &mut State, n: u8, node: u8) -> VolumeId {
    let volume = create(state, n, GIB, &[node, 2].map(|n| disk_id(n, 1)));
    open(state, volume, CLIENT);
    change(state, volume, node, ReplicaState::Stale, 0);
    volume
}

/// Clients do not reach the disk, or it is full.
#[test]
fn rebuilds_that_stand_still_hold_up_none_onto_other_disks() {
    let one = Caps {
        cluster: 1,
        disk: 1,
    };
    let next = |state: &State, view: &Fake| plan(state, view, one, |_, _| true);
    let [first, third] = [1, 3].map(|n| disk_id(n, 1));
    for is_full in [false, true] {
        let (mut state, _) = cluster(3, 1, FailureDomain::Node);
        let volumes = [(1, 1), (2, 1), (3, 3)];
        let [stuck, _, other] = volumes.map(|(n, node)| behind(&mut state, n, node));
        let mut view = Fake::default();
        let begun = next(&state, &view);
        assert_eq!(begun.begun, [(stuck, first)]);
        assert_eq!(begun.first_on, [first]);
        run(&mut state, begun.operations[0].clone());
        assert!(next(&state, &view).begun.is_empty());
        if is_full {
            view.used.insert(first, 99 * GIB);
        } else {
            view.cut_off.insert(first);
        }
        assert_eq!(next(&state, &view).begun, [(other, third)]);
        // What was never whole gets another disk than a full one.
        let plan = heal(&state, &view, |_| false);
        assert_eq!(moved(&plan).contains(&(first, third)), is_full);
    }
}

/// What clients wrote last had no room there. Then a disk was added.
#[test]
fn a_full_disk_is_relieved_although_all_that_it_has_is_behind() {
    let (mut state, _) = cluster(3, 1, FailureDomain::Node);
    let mut view = Fake::default();
    for n in 1..=4 {
        let volume = create(&mut state, n, 25 * GIB, &[1, 2].map(|n| disk_id(n, 1)));
        open(&mut state, volume, CLIENT);
        for node in [1, 2] {
            change(&mut state, volume, node, ReplicaState::InSync, 1);
        }
        change(&mut state, volume, 1, ReplicaState::Stale, 0);
        view.replicas.insert(volume, 25 * GIB);
    }
    for node in [1, 2] {
        view.used.insert(disk_id(node, 1), 100 * GIB);
    }
    for operation in plan(&state, &view, Caps::default(), |_, _| true).operations {
        run(&mut state, operation);
    }
    assert_eq!(balanced(&state, &view), [(disk_id(1, 1), disk_id(3, 1))]);
    // It has little of what the others have, and all of that is to have room.
    view.empty.insert(disk_id(1, 1));
    view.used.insert(disk_id(3, 1), 75 * GIB);
    assert!(balanced(&state, &view).is_empty());
}

/// What is moved where four rebuilds may be under way.
fn balanced(state: &State, view: &Fake) -> Vec<(DiskId, DiskId)> {
    let caps = relocation::Caps {
        calm: Caps {
            cluster: 4,
            disk: 4,
        },
        ..relocation::Caps::default()
    };
    let mut balancing = rebalance::Balancing::default();
    let balancing = Some(&mut balancing);
    moved(&relocation::plan(
        state,
        view,
        caps,
        |_| false,
        |_| false,
        balancing,
    ))
}

#[test]
fn full_disks_are_relieved_although_a_volume_is_behind_on_several() {
    let (mut state, _) = cluster(4, 1, FailureDomain::Node);
    let pairs = [[1, 2], [3, 2]].map(|pair| pair.map(|n| disk_id(n, 1)).to_vec());
    let new = CreateVolume {
        groups: pairs.to_vec(),
        ..new_volume(7, 50 * GIB, &pairs[0])
    };
    run(&mut state, Operation::CreateVolume(new));
    open(&mut state, VOLUME, CLIENT);
    let all = |to: ReplicaState, disks: &[(u32, u8)]| {
        let change = |(group, node): &(u32, u8)| ReplicaChange {
            group: GroupIndex(*group),
            disk: disk_id(*node, 1),
            state: to,
            incarnation: Incarnation(1),
        };
        disks.iter().map(change).collect::<Vec<_>>()
    };
    for changes in [
        all(ReplicaState::InSync, &[(0, 1), (0, 2), (1, 3), (1, 2)]),
        all(ReplicaState::Stale, &[(0, 1), (1, 3)]),
    ] {
        let change = ChangeReplicas {
            volume: VOLUME,
            client: CLIENT,
            epoch: state.volume(VOLUME).unwrap().epoch,
            changes,
        };
        run(&mut state, Operation::ChangeReplicas(change));
    }
    let mut view = Fake::default();
    view.replicas.insert(VOLUME, 25 * GIB);
    for (node, used) in [(1, 100), (2, 50), (3, 100)] {
        view.used.insert(disk_id(node, 1), used * GIB);
    }
    assert_eq!(balanced(&state, &view), [(disk_id(3, 1), disk_id(4, 1))]);
}

/// A volume that nobody has, with good copies on some nodes, and one on node 1 that is behind.
pub(in crate::planner::tests) fn left_behind(state: &mut State, n: u8, good: &[u8]) -> VolumeId {
    let nodes = std::iter::once(&1).chain(good);
    let disks: Vec<_> = nodes.map(|n| disk_id(*n, 1)).collect();
    let volume = create(state, n, GIB, &disks);
    open(state, volume, CLIENT);
    change(state, volume, 1, ReplicaState::Stale, 0);
    for node in good {
        change(state, volume, *node, ReplicaState::InSync, 1);
    }
    let close = Operation::CloseVolume {
        volume,
        client: CLIENT,
        epoch: state.volume(volume).unwrap().epoch,
        clean: true,
    };
    run(state, close);
    volume
}

#[test]
fn a_daemon_with_enough_to_do_keeps_no_other_from_caring() {
    let (mut state, _) = cluster(3, 1, FailureDomain::Node);
    let volumes = [(1, 2), (2, 2), (3, 2), (4, 3)];
    let [first, _, _, last] = volumes.map(|(n, good)| left_behind(&mut state, n, &[good]));
    let caps = offline_rebuild::Caps {
        cluster: 2,
        node: 1,
        scrubs: 0,
    };
    let orders = care_for(
        &state,
        &Fake::default(),
        caps,
        &offline_rebuild::Orders::new(),
    );
    let expected = [(2, first), (3, last)];
    let expected = expected.map(|(n, v)| (NodeId([n; 16]), BTreeSet::from([v])));
    assert_eq!(orders, offline_rebuild::Orders::from(expected));
}

#[test]
fn volumes_that_are_held_in_vain_leave_room_for_others() {
    let (mut state, _) = cluster(2, 1, FailureDomain::Node);
    for n in 1..=3 {
        left_behind(&mut state, n, &[2]);
    }
    let caps = offline_rebuild::Caps {
        cluster: 9,
        node: 2,
        scrubs: 0,
    };
    let (mut turns, mut orders) = (
        offline_rebuild::Turns::default(),
        offline_rebuild::Orders::new(),
    );
    let began = Instant::now();
    // Something is done for the volume of this number.
    let mut look = |s: u64, works: u8| {
        let now = began + Duration::from_secs(s);
        let done = |v: &crate::model::Volume| if v.id.0[0] == works { s } else { 0 };
        turns.look(&state, now, &orders, done);
        orders = offline_rebuild::plan(&state, &Fake::default(), caps, &orders, &turns, |_| false);
        let held = orders.values().flatten();
        held.map(|v| v.0[0]).collect::<Vec<_>>()
    };
    assert_eq!(
        [look(0, 0), look(1, 0), look(60, 0)],
        [[1, 2], [1, 2], [1, 2]]
    );
    assert_eq!(
        [look(61, 0), look(62, 0)],
        [[3], [3]],
        "and half of the room is for others"
    );
    assert_eq!([look(122, 0), look(123, 0)], [[1], [1]], "each in its turn");
    assert_eq!([look(183, 0), look(184, 2)], [[2], [2]]);
    assert_eq!([look(244, 2), look(900, 2)], [[2], [2]]);
}

/// Its daemon may not reach a disk that others reach.
#[test]
fn a_volume_that_is_held_in_vain_comes_to_every_daemon() {
    let (mut state, _) = cluster(4, 1, FailureDomain::Node);
    left_behind(&mut state, 7, &[2, 3, 4]);
    let (caps, began) = (offline_rebuild::Caps::default(), Instant::now());
    let (mut turns, mut held) = (
        offline_rebuild::Turns::default(),
        offline_rebuild::Orders::new(),
    );
    let mut look = |s: u64, done: u64| {
        let now = began + Duration::from_secs(s);
        turns.look(&state, now, &held, |_| done);
        held = offline_rebuild::plan(&state, &Fake::default(), caps, &held, &turns, |_| false);
        held.clone()
    };
    assert_eq!([0, 1, 60].map(|s| look(s, 0)), [2, 2, 2].map(orders));
    let by = [61, 62, 120, 121, 181].map(|s| look(s, 0));
    assert_eq!(by, [3, 3, 3, 4, 2].map(orders));
    // There something is done.
    assert_eq!([182, 300, 400].map(|s| look(s, s)), [2, 2, 2].map(orders));
}

#[test]
fn a_volume_that_stays_degraded_keeps_no_other_disk_from_being_balanced() {
    let mut state = degraded();
    let mut view = Fake::default();
    view.dead.insert(disk_id(1, 1));
    for n in 1..=3 {
        let volume = create(&mut state, n, 25 * GIB, &[disk_id(2, 1)]);
        view.replicas.insert(volume, 25 * GIB);
    }
    view.used.insert(disk_id(2, 1), 75 * GIB);
    let (caps, mut balancing) = (relocation::Caps::default(), rebalance::Balancing::default());
    let balancing = Some(&mut balancing);
    let plan = relocation::plan(&state, &view, caps, |_| false, |_| false, balancing);
    assert_eq!(moved(&plan), [(disk_id(2, 1), disk_id(4, 1))]);
}

#[test]
fn volumes_that_are_kept_as_they_are_take_no_place_from_others() {
    let (mut state, _) = cluster(3, 1, FailureDomain::Node);
    let [kept, other] = [1, 2].map(|n| create(&mut state, n, GIB, &[disk_id(1, 1)]));
    let drain = Operation::SetService {
        part: Part::Disk(disk_id(1, 1)),
        service: Service::Draining { to: None },
    };
    run(&mut state, drain);
    let one = Caps {
        cluster: 1,
        disk: 1,
    };
    let caps = relocation::Caps {
        lost: one,
        calm: one,
    };
    let plan = relocation::plan(
        &state,
        &Fake::default(),
        caps,
        |_| false,
        |v| v == kept,
        None,
    );
    let moved: Vec<_> = plan.moves.iter().map(|m| m.volume).collect();
    assert_eq!((moved, plan.waiting), (vec![other], 1));
}

#[test]
fn a_replica_that_cannot_catch_up_on_a_full_disk_gets_another_disk() {
    let (mut state, _) = cluster(4, 1, FailureDomain::Node);
    let [full, spare] = [1, 4].map(|n| disk_id(n, 1));
    create(&mut state, 7, GIB, &[1, 2, 3].map(|n| disk_id(n, 1)));
    open(&mut state, VOLUME, CLIENT);
    for node in 1..=3 {
        change(&mut state, VOLUME, node, ReplicaState::InSync, 1);
    }
    change(&mut state, VOLUME, 1, ReplicaState::Stale, 0);
    let mut view = Fake::default();
    view.used.insert(full, 94 * GIB);
    assert!(balanced(&state, &view).is_empty(), "it catches up");
    view.used.extend([(full, 96 * GIB), (spare, 96 * GIB)]);
    assert!(balanced(&state, &view).is_empty(), "no disk has space");
    view.used.remove(&spare);
    assert_eq!(balanced(&state, &view), [(full, spare)]);
    let (volume, from, to) = (VOLUME, full, spare);
    run(&mut state, Operation::MoveReplica { volume, from, to });
    assert!(balanced(&state, &view).is_empty());
    assert!(
        plan(&state, &view, Caps::default(), |_, _| true)
            .begun
            .is_empty()
    );
}
