//! Forced promotion (docs/internals/recovery.md, L1).

use ReplicaState::{InSync, Rebuilding, Stale};
use ashlar_proto::ids::SnapshotId;

use super::*;
use crate::model::tests::attachments::readers;
use crate::model::tests::volumes::{clones, snapshots};

/// A promotion as the leader would propose it.
pub(in crate::model::tests) fn promote_as(
    m: &Machine,
    volume: VolumeId,
    disk: u8,
    end_holders: bool,
) -> Operation {
    let groups = [GroupIndex(0)];
    let parts = m.state.promotion_parts(volume, disk_id(disk), &groups);
    Operation::PromoteReplica(PromoteReplica {
        disk: disk_id(disk),
        parts: parts.unwrap(),
        end_holders,
        by: "ann@desk".into(),
        now_unix_ms: 77,
    })
}

pub(in crate::model::tests) fn promote(m: &Machine, disk: u8) -> Operation {
    promote_as(m, VOLUME, disk, false)
}

fn parts(m: &Machine, volume: VolumeId, disk: u8) -> Result<Vec<VolumeId>, Refusal> {
    let groups = [GroupIndex(0)];
    let parts = m.state.promotion_parts(volume, disk_id(disk), &groups)?;
    Ok(parts.iter().map(|p| p.volume).collect())
}

/// Three made replicas, of which those on the disks after the first `good` are stale; closed uncleanly.
fn behind(nodes: u8, good: u8) -> Machine {
    let mut m = Machine::with_volume(nodes, 3);
    m.open(1, false).unwrap();
    for disk in 1..=3 {
        assert!(m.change(1, m.volume().epoch.0, disk, InSync));
    }
    for disk in good + 1..=3 {
        assert!(m.change(1, m.volume().epoch.0, disk, Stale));
    }
    let epoch = m.volume().epoch.0;
    m.ok(close(1, epoch, false));
    m
}

#[test]
fn a_stale_copy_becomes_the_only_one_in_sync_under_a_new_epoch() {
    let mut m = behind(3, 2);
    let before = m.volume().epoch.0;
    m.ok(promote(&m, 3));
    let v = m.volume();
    assert_eq!(m.states(), [Stale, Stale, InSync]);
    assert_eq!(
        (v.epoch.0, v.clean, v.opened_once),
        (before + 1, false, true)
    );
    assert_eq!(v.groups[0][2].incarnation, Incarnation(0));
    let kept = m.state.promotions(VOLUME);
    assert_eq!(kept.len(), 1);
    assert_eq!(kept[0].lost, [disk_id(1), disk_id(2)]);
    assert_eq!((kept[0].was, kept[0].never_complete), (Stale, false));
    assert_eq!((kept[0].epoch, kept[0].at_unix_ms), (v.epoch, 77));
    // Whoever comes next reconciles, and records that it is there.
    match m.open(2, false).unwrap() {
        Answer::Opened { previous_clean, .. } => assert!(!previous_clean),
        other => panic!("{other:?}"),
    }
    assert!(m.change(2, m.volume().epoch.0, 3, InSync));
    assert_eq!(m.volume().groups[0][2].incarnation, Incarnation(5));
}

#[test]
fn what_was_in_sync_comes_back_only_by_a_rebuild() {
    let mut m = behind(3, 1);
    m.ok(promote(&m, 2));
    m.open(2, false).unwrap();
    assert!(m.change(2, m.volume().epoch.0, 2, InSync));
    assert!(!m.change(2, m.volume().epoch.0, 1, InSync), "not by itself");
    let epoch = m.volume().epoch.0;
    m.ok(begin(epoch, 1));
    let e = m.volume().groups[0][0].rebuild_epoch;
    assert!(e > m.state.promotions(VOLUME)[0].epoch);
    assert!(m.change(2, m.volume().epoch.0, 1, InSync));
    assert_eq!(m.states(), [InSync, InSync, Stale]);
    assert_eq!(m.state.promotions(VOLUME).len(), 1, "it stays known");
}

#[test]
fn it_is_refused_without_reason() {
    let mut m = behind(4, 2);
    let code = |r: Result<Vec<VolumeId>, Refusal>| r.unwrap_err().code;
    let groups = [GroupIndex(1)];
    let beyond = m.state.promotion_parts(VOLUME, disk_id(3), &groups);
    assert_eq!(beyond.unwrap_err().code, RefusalCode::InvalidArgument);
    assert_eq!(
        code(parts(&m, VOLUME, 1)),
        RefusalCode::FailedPrecondition,
        "in sync"
    );
    assert_eq!(code(parts(&m, VOLUME, 4)), RefusalCode::NotFound);
    assert_eq!(code(parts(&m, VOLUME, 9)), RefusalCode::NotFound);
    let other = VolumeId([8; 16]);
    assert_eq!(code(parts(&m, other, 3)), RefusalCode::NotFound);

    // What was decided under another epoch is not done.
    let old = promote(&m, 3);
    m.open(2, false).unwrap();
    assert_eq!(m.refused(old.clone()), RefusalCode::Aborted);
    // Somebody has it.
    assert_eq!(m.refused(promote(&m, 3)), RefusalCode::FailedPrecondition);
    let Operation::PromoteReplica(empty) = old else {
        panic!()
    };
    let empty = PromoteReplica {
        parts: Vec::new(),
        ..empty
    };
    assert_eq!(
        m.refused(Operation::PromoteReplica(empty)),
        RefusalCode::InvalidArgument
    );
    assert!(m.state.promotions(VOLUME).is_empty());
}

#[test]
fn a_holder_loses_the_volume_if_that_is_said() {
    let mut m = behind(3, 2);
    m.open(2, false).unwrap();
    m.ok(promote_as(&m, VOLUME, 3, true));
    assert_eq!(m.volume().holder, None);
    let epoch = m.volume().epoch.0;
    assert!(!m.change(2, epoch, 1, Stale));
    assert_eq!(
        m.refused(close(2, epoch, true)),
        RefusalCode::FailedPrecondition
    );
}

#[test]
fn readers_lose_it_and_the_next_holder_knows() {
    let mut m = behind(3, 2);
    m.open(1, false).unwrap();
    let epoch = m.volume().epoch.0;
    m.ok(close(1, epoch, true));
    m.ok(readers::join(4, 0));
    assert_eq!(m.refused(promote(&m, 3)), RefusalCode::FailedPrecondition);
    m.ok(promote_as(&m, VOLUME, 3, true));
    assert!(m.volume().readers.is_empty() && m.volume().reader_revoked);
    assert_eq!(
        m.refused(readers::join(4, 0)),
        RefusalCode::FailedPrecondition
    );
}

#[test]
fn a_daemon_that_cares_for_it_is_not_in_the_way() {
    let mut m = behind(3, 2);
    let Operation::OpenVolume(open) = open(9, false) else {
        panic!()
    };
    m.ok(Operation::OpenToCare(open));
    m.ok(promote(&m, 3));
    assert_eq!(m.volume().holder, None);
    assert_eq!(m.state.neglected().count(), 1, "and it cares again");
}

#[test]
fn a_copy_on_its_way_has_arrived() {
    let mut m = behind(4, 1);
    m.ok(move_replica(1, 4));
    let epoch = m.volume().epoch;
    m.ok(promote(&m, 4));
    assert_eq!(m.states(), [Stale, Stale, InSync]);
    assert!(!m.volume().is_moving());
    let kept = &m.state.promotions(VOLUME)[0];
    assert!(kept.never_complete);
    assert_eq!(kept.lost, [disk_id(1)]);
    // What the other disk has is dropped when it comes back.
    assert_eq!(
        m.state.garbage_on(disk_id(1)).collect::<Vec<_>>(),
        [(VOLUME, epoch)]
    );
}

#[test]
fn one_that_is_being_rebuilt_is_promoted_and_so_is_one_after_another() {
    let mut m = behind(3, 1);
    m.open(1, false).unwrap();
    let epoch = m.volume().epoch.0;
    m.ok(begin(epoch, 2));
    assert_eq!(m.states(), [InSync, Rebuilding, Stale]);
    m.ok(promote_as(&m, VOLUME, 2, true));
    assert_eq!(m.states(), [Stale, InSync, Stale]);
    assert_eq!(m.state.promotions(VOLUME)[0].was, Rebuilding);
    m.ok(promote(&m, 3));
    assert_eq!(m.states(), [Stale, Stale, InSync]);
    assert_eq!(m.state.promotions(VOLUME).len(), 2);
    // It is gone with the volume.
    m.ok(Operation::DeleteVolume(VOLUME));
    assert!(m.state.promotions(VOLUME).is_empty());
}

#[test]
fn a_snapshot_that_is_being_taken_is_cancelled() {
    let mut m = behind(3, 2);
    m.open(1, false).unwrap();
    let id = SnapshotId([3; 16]);
    m.ok(snapshots::reserve_as(id, "s"));
    m.ok(promote_as(&m, VOLUME, 3, true));
    assert!(!m.volume().is_snapshot_pending());
    assert!(m.state.snapshots().get(id).is_none());
}

#[test]
fn a_retry_gets_the_same_answer_and_an_image_keeps_it() {
    let mut m = behind(3, 2);
    let command = Command {
        request: key(1 << 70),
        operation: promote(&m, 3),
    };
    let first = apply(&mut m.state, &command).unwrap();
    assert_eq!(apply(&mut m.state, &command).unwrap(), first);
    assert_eq!(m.state.promotions(VOLUME).len(), 1);
    let mut image = Vec::new();
    m.state.write_image(&mut image).unwrap();
    let restored = State::read_image(&mut image.as_slice()).unwrap();
    assert_eq!(restored.records, m.state.records);
}

/// `behind` with a snapshot and a clone `c0` of it; with `copied`, made when all three were good.
fn with_clone(nodes: u8, copied: bool) -> (Machine, VolumeId) {
    let mut m = behind(nodes, if copied { 3 } else { 1 });
    m.open(1, false).unwrap();
    let id = SnapshotId([3; 16]);
    m.ok(snapshots::reserve_as(id, "s"));
    let holder = Some((client(1), m.volume().epoch));
    m.ok(Operation::CommitSnapshots(vec![CommitSnapshot {
        snapshot: id,
        holder,
    }]));
    let clone = clones::clone_as(0, id);
    let volume = clone.volume;
    m.ok(Operation::CloneVolume(clone));
    if copied {
        for disk in [2, 3] {
            assert!(m.change(1, m.volume().epoch.0, disk, Stale));
        }
    }
    let epoch = m.volume().epoch.0;
    m.ok(close(1, epoch, false));
    (m, volume)
}

#[test]
fn a_parent_takes_its_clones_with_it_and_a_clone_its_parent() {
    let (mut m, clone) = with_clone(3, false);
    assert_eq!(parts(&m, VOLUME, 2).unwrap(), [VOLUME, clone]);
    assert_eq!(parts(&m, clone, 2).unwrap(), [clone, VOLUME]);
    m.ok(promote_as(&m, clone, 2, false));
    for id in [VOLUME, clone] {
        let volume = m.state.volume(id).unwrap();
        let states: Vec<_> = volume.groups[0].iter().map(|r| r.state).collect();
        assert_eq!(states, [Stale, InSync, Stale]);
        assert_eq!(m.state.promotions(id).len(), 1);
    }
}

#[test]
fn a_clone_that_has_good_copies_where_its_parent_changes_is_in_the_way() {
    // It was made of three good copies, and still has them: on disk 3 it does not need another one, yet on 1 and 2 it would change.
    let (mut m, clone) = with_clone(3, true);
    let refused = parts(&m, VOLUME, 3).unwrap_err();
    assert_eq!(refused.code, RefusalCode::FailedPrecondition);
    assert!(refused.message.contains("ashlar replica move"), "{refused}");
    let without_a_spare_disk = "`ashlar volume set c0 --replicas 1`";
    assert!(refused.message.contains(without_a_spare_disk), "{refused}");
    let refused = parts(&m, clone, 3).unwrap_err();
    assert!(refused.message.contains("in sync"), "{refused}");
    m.ok(Operation::ModifyVolume(ModifyVolume {
        volume: clone,
        limits: LimitsChange::default(),
        groups: Some(vec![vec![disk_id(3)]]),
        min_replicas: None,
        held: None,
    }));
    assert_eq!(parts(&m, VOLUME, 3).unwrap(), [VOLUME]);
}

#[test]
fn a_clone_without_a_copy_there_is_in_the_way() {
    let (mut m, clone) = with_clone(4, false);
    m.ok(Operation::MoveReplica {
        volume: clone,
        from: disk_id(2),
        to: disk_id(4),
    });
    // Its move ends, and the clone has nothing on disk 2.
    let volume = m.state.volume(clone).unwrap().clone();
    let open = OpenVolume {
        volume: clone,
        client: client(3),
        node: NodeId::NIL,
        client_name: "c".into(),
        force: false,
    };
    m.ok(Operation::OpenVolume(open));
    let change = |m: &Machine, state| {
        Operation::ChangeReplicas(ChangeReplicas {
            volume: clone,
            client: client(3),
            epoch: m.state.volume(clone).unwrap().epoch,
            changes: vec![ReplicaChange {
                group: GroupIndex(0),
                disk: disk_id(4),
                state,
                incarnation: Incarnation(5),
            }],
        })
    };
    assert!(volume.is_moving());
    m.ok(change(&m, Rebuilding));
    m.ok(change(&m, InSync));
    m.ok(change(&m, Stale));
    let refused = parts(&m, VOLUME, 2).unwrap_err();
    assert!(refused.message.contains("delete the clone"), "{refused}");
    m.ok(Operation::CloseVolume {
        volume: clone,
        client: client(3),
        epoch: m.state.volume(clone).unwrap().epoch,
        clean: false,
    });
    m.ok(Operation::DeleteVolume(clone));
    assert_eq!(parts(&m, VOLUME, 2).unwrap(), [VOLUME]);
}
