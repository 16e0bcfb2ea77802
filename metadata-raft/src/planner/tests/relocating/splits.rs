//! Growing volumes split their groups, which then spread.

use ashlar_proto::ids::SnapshotNumber;

use super::*;
use crate::model::{Refusal, SPLIT_LEVEL, Snapshot, Volume};
use crate::planner::placement::growth;
use crate::planner::relocation::rebalance::Balancing;
use crate::planner::tests::rebuilding::open_only::{self, CLONE};

const CLIENT: ClientId = ClientId([1; 16]);

/// An attached volume of 10 GiB in one group, on disks of 100 GiB.
fn attached(nodes: u8, disks: u8, overprovision_percent: u32) -> State {
    let (mut state, spec) = cluster(nodes, disks, FailureDomain::Node);
    let spec = PoolSpec {
        overprovision_percent,
        ..spec
    };
    run(
        &mut state,
        Operation::UpdatePool {
            name: "p".into(),
            spec,
        },
    );
    run(
        &mut state,
        Operation::RaiseLevel {
            level: SPLIT_LEVEL,
            release: "test".into(),
        },
    );
    create(&mut state, 7, 10 * GIB, &[1, 2, 3].map(|n| disk_id(n, 1)));
    open(&mut state, VOLUME, CLIENT);
    mark(&mut state, VOLUME, ReplicaState::InSync, |_| true);
    state
}

fn volume(state: &State) -> &Volume {
    state.volume(VOLUME).unwrap()
}

/// The primary changes all replicas on some disks.
fn mark(state: &mut State, id: VolumeId, to: ReplicaState, on: impl Fn(DiskId) -> bool) {
    let volume = state.volume(id).unwrap();
    let changes = volume
        .all_replicas()
        .filter(|(_, r)| on(r.disk))
        .map(|(g, r)| ReplicaChange {
            group: GroupIndex(g as u32),
            disk: r.disk,
            state: to,
            incarnation: Incarnation(1),
        });
    let change = ChangeReplicas {
        volume: id,
        client: CLIENT,
        epoch: volume.epoch,
        changes: changes.collect(),
    };
    run(state, Operation::ChangeReplicas(change));
}

/// Returns the new group count.
fn resize(state: &mut State, id: VolumeId, gib: u64) -> Result<usize, Refusal> {
    let operation = growth::plan(
        state,
        &Fake::default(),
        state.volume(id).unwrap(),
        gib * GIB,
    )?;
    apply(
        state,
        &Command {
            request: RequestKey::generate(),
            operation,
        },
    )?;
    Ok(state.volume(id).unwrap().groups.len())
}

/// Splits regardless of the policy.
fn split_into(state: &mut State, id: VolumeId, gib: u64, groups: u32) {
    let split = Operation::SplitVolume {
        volume: id,
        revision: state.volume(id).unwrap().revision,
        size_bytes: gib * GIB,
        groups,
    };
    run(state, split);
}

fn snapshot(state: &mut State) -> Snapshot {
    let holder = (CLIENT, volume(state).epoch);
    let id = open_only::snapshot(state, VOLUME, Some(holder));
    Snapshot::clone(state.snapshots().get(id).unwrap())
}

/// Runs a round of the planner. Returns whether it did anything.
fn round(state: &mut State, lost: Option<DiskId>) -> bool {
    let view = Fake {
        dead: lost.into_iter().collect(),
        ..Fake::default()
    };
    let mut balancing = Balancing::default();
    let plan = relocation::plan(
        state,
        &view,
        relocation::Caps::default(),
        |d| Some(d) == lost,
        |_| false,
        Some(&mut balancing),
    );
    let mut operations = plan
        .moves
        .iter()
        .map(relocation::Move::operation)
        .chain(plan.spread);
    operations
        .next()
        .map(|operation| run(state, operation))
        .is_some()
}

/// Completes all moves, and returns the most GiB that a volume has on one disk.
fn spread(state: &mut State, id: VolumeId) -> u64 {
    for _ in 0..200 {
        if !round(state, None) {
            let volume = state.volume(id).unwrap();
            let groups = volume
                .disks()
                .into_iter()
                .map(|d| volume.groups_on(d))
                .max();
            return groups.unwrap() * volume.share_bytes() / GIB;
        }
        mark(state, id, ReplicaState::InSync, |_| true);
    }
    panic!("the moves do not end");
}

#[test]
fn groups_split_above_half_a_disk_up_to_the_limit() {
    let mut state = attached(3, 1, 10_000);
    let counts = [50, 51, 200, 201, 6400].map(|gib| resize(&mut state, VOLUME, gib).unwrap());
    assert_eq!(counts, [1, 4, 4, 16, 64]);
    let refusal = resize(&mut state, VOLUME, 6401).unwrap_err();
    assert!(refusal.message.contains("add larger disks"), "{refusal}");
}

#[test]
fn a_split_waits_for_the_feature_level() {
    let (mut state, _) = cluster(3, 2, FailureDomain::Node);
    create(&mut state, 7, GIB, &[disk_id(1, 1)]);
    assert_eq!(resize(&mut state, VOLUME, 100).unwrap(), 1);
    let refusal = resize(&mut state, VOLUME, 101).unwrap_err();
    assert!(refusal.message.contains("finish the upgrade"), "{refusal}");
}

#[test]
fn groups_spread_until_each_disk_has_half_its_size_or_an_even_part() {
    for (nodes, disks, most) in [
        (3, 1, 200),
        (4, 1, 150),
        (3, 2, 100),
        (6, 1, 100),
        (10, 3, 50),
    ] {
        let mut state = attached(nodes, disks, 1000);
        resize(&mut state, VOLUME, 200).unwrap();
        assert_eq!(
            spread(&mut state, VOLUME),
            most,
            "{nodes} nodes with {disks} disks"
        );
    }
}

#[test]
fn without_over_provisioning_a_volume_grows_to_the_size_of_its_pool() {
    let mut state = attached(3, 4, 100);
    assert_eq!(
        resize(&mut state, VOLUME, 401).unwrap_err().code,
        RefusalCode::ResourceExhausted
    );
    resize(&mut state, VOLUME, 400).unwrap();
    assert_eq!(spread(&mut state, VOLUME), 100);
}

#[test]
fn a_move_to_a_lost_disk_is_cancelled_and_planned_again() {
    let mut state = attached(3, 3, 1000);
    resize(&mut state, VOLUME, 200).unwrap();
    let before = volume(&state).groups.clone();
    let target = |state: &State| {
        volume(state)
            .all_replicas()
            .find_map(|(_, r)| r.leaving_for)
    };
    assert!(round(&mut state, None));
    let lost = target(&state);
    assert!(round(&mut state, lost));
    assert_eq!(volume(&state).groups, before);
    assert_eq!(state.garbage_count(), 1);
    assert!(round(&mut state, lost));
    assert_ne!(target(&state), lost);
}

#[test]
fn a_clone_outgrows_its_disks_but_keeps_its_parent_there() {
    let mut state = attached(3, 4, 1000);
    let snapshot = snapshot(&mut state);
    open_only::clone_of(&mut state, CLONE, snapshot.id);
    let refusal = resize(&mut state, VOLUME, 200).unwrap_err();
    assert!(
        refusal.message.contains("ashlar volume flatten"),
        "{refusal}"
    );
    open(&mut state, CLONE, CLIENT);
    resize(&mut state, CLONE, 200).unwrap();
    assert_eq!(spread(&mut state, CLONE), 50);
    assert!(state.volume(CLONE).unwrap().inherits_on(disk_id(1, 1)));
}

#[test]
fn forced_promotion_covers_the_same_chunks_in_parent_and_clone() {
    for (split, other) in [(VOLUME, CLONE), (CLONE, VOLUME)] {
        let (mut state, disk) = (attached(3, 1, 1000), disk_id(1, 1));
        mark(&mut state, VOLUME, ReplicaState::Stale, |d| d == disk);
        let snapshot = snapshot(&mut state);
        open_only::clone_of(&mut state, CLONE, snapshot.id);
        split_into(&mut state, split, 60, 4);
        let parts = state
            .promotion_parts(split, disk, &[GroupIndex(3)])
            .unwrap();
        let counts: Vec<_> = parts.iter().map(|p| (p.volume, p.groups.len())).collect();
        assert_eq!(counts, [(split, 4), (other, 1)]);
    }
}

#[test]
fn snapshots_defer_only_the_first_split() {
    let mut state = attached(3, 1, 1000);
    snapshot(&mut state);
    let counts = [100, 101, 401].map(|gib| resize(&mut state, VOLUME, gib).unwrap());
    assert_eq!(counts, [1, 8, 32]);
}

#[test]
fn older_readers_keep_their_group_count_across_splits_and_images() {
    let mut state = attached(3, 1, 1000);
    let early = snapshot(&mut state).number;
    let late = SnapshotNumber(early.0 + 1);
    let original = volume(&state).groups.clone();
    assert_eq!(state.fixed_groups(volume(&state), early, true), original);
    for groups in [2, 8] {
        split_into(&mut state, VOLUME, 60, groups);
        let mut image = Vec::new();
        state.for_image().write_image(&mut image).unwrap();
        state = State::read_image(&mut image.as_slice()).unwrap();
        assert_eq!(state.fixed_groups(volume(&state), early, false), original);
        for (number, is_session) in [(early, true), (late, true), (late, false)] {
            assert_eq!(
                state.fixed_groups(volume(&state), number, is_session).len(),
                64
            );
        }
    }
}

#[test]
fn older_readers_see_only_replicas_that_have_all_chunks_of_a_group() {
    let mut state = attached(3, 2, 1000);
    let number = snapshot(&mut state).number;
    split_into(&mut state, VOLUME, 80, 2);
    for whole in [2, 1, 0] {
        assert!(round(&mut state, None));
        mark(&mut state, VOLUME, ReplicaState::InSync, |_| true);
        let volume = volume(&state);
        let joined = state.fixed_groups(volume, number, false);
        assert_eq!(joined[0].len(), whole);
        assert!(joined[0].iter().all(|r| volume.groups_on(r.disk) == 2));
        let split = state.fixed_groups(volume, number, true);
        assert!(split.chunks(2).all(|pair| pair == volume.groups));
    }
}

#[test]
fn rebalancing_counts_all_groups_that_a_move_takes() {
    let mut state = attached(3, 2, 100);
    split_into(&mut state, VOLUME, 40, 4);
    assert!(
        !round(&mut state, None),
        "the two disks would only swap their fills"
    );
}

#[test]
fn rebalancing_does_not_join_groups_that_would_spread_again() {
    let mut state = attached(3, 2, 200);
    split_into(&mut state, VOLUME, 80, 2);
    assert_eq!(spread(&mut state, VOLUME), 40);
    // Joining the groups would turn this node's 140 and 40 GiB into 100 and 80.
    create(&mut state, 1, 100 * GIB, &[disk_id(1, 1)]);
    assert!(!round(&mut state, None));
}
