//! The trash: rules D1 to D4.

use RefusalCode::{AlreadyExists, FailedPrecondition, InvalidArgument, NotFound};

use super::clones::{clone_as, clone_id};
use super::recovery_of_unfinished::recover;
use super::reverts::{self, used};
use super::snapshots::{delete, snapshot_id};
use super::*;
use crate::model::recovery::steps;

const OTHER: VolumeId = VolumeId([8; 16]);

pub(in crate::model::tests) fn retain(seconds: u64) -> Operation {
    let pool = "fast".into();
    Operation::SetTrashRetention { pool, seconds }
}

pub(in crate::model::tests) fn trash(volume: VolumeId, now_unix_ms: u64) -> Operation {
    Operation::TrashVolume {
        volume,
        now_unix_ms,
    }
}

fn restore(name: &str) -> Operation {
    Operation::RestoreVolume {
        volume: VOLUME,
        name: name.into(),
    }
}

fn expire(now_unix_ms: u64) -> Operation {
    Operation::ExpireTrash {
        volumes: vec![VOLUME],
        now_unix_ms,
    }
}

/// Deletes the volume at time 1,000, to expire at 11,000.
fn trashed(mut m: Machine) -> Machine {
    m.ok(retain(10));
    m.ok(trash(VOLUME, 1000));
    m
}

#[test]
fn a_restored_volume_is_as_it_was() {
    let m = used();
    let before = m.volume().clone();
    let mut m = trashed(m);
    assert!(m.state.volume_by_name("one").is_none());
    assert_eq!(m.open(1, true).unwrap_err().code, NotFound);
    m.ok(restore(""));
    let revision = before.revision + 2;
    assert_eq!(*m.volume(), Volume { revision, ..before });
    assert_eq!(m.refused(restore("")), NotFound);
    assert_eq!(m.refused(Operation::PurgeVolume(VOLUME)), NotFound);
    m.open(1, false).unwrap();
}

#[test]
fn a_restore_needs_a_free_and_valid_name() {
    let mut m = trashed(Machine::with_volume(3, 3));
    m.ok(Operation::CreateVolume(create("one", OTHER, 3)));
    assert_eq!(m.refused(restore("")), AlreadyExists);
    assert_eq!(m.refused(restore("No Name")), InvalidArgument);
    m.ok(restore("old"));
    assert_eq!(m.state.volume_by_name("old").unwrap().id, VOLUME);
    assert_eq!(m.state.volume_by_name("one").unwrap().id, OTHER);
}

#[test]
fn the_expiry_is_fixed_by_the_deletion() {
    let mut m = trashed(Machine::with_volume(3, 3));
    m.ok(retain(0));
    m.ok(Operation::DeleteVolume(VOLUME));
    m.ok(trash(VOLUME, 2000));
    m.ok(expire(10_999));
    assert_eq!(m.state.garbage_count(), 0);
    assert_eq!(
        m.refused(Operation::DeletePool("fast".into())),
        FailedPrecondition
    );
    m.ok(expire(11_000));
    assert!(m.state.volume(VOLUME).is_none());
    assert_eq!(m.state.garbage_count(), 3);
}

#[test]
fn a_late_expiry_spares_a_volume_that_was_restored_or_deleted_again() {
    let mut m = trashed(Machine::with_volume(3, 3));
    m.ok(restore(""));
    m.ok(expire(11_000));
    m.ok(trash(VOLUME, 11_001));
    m.ok(expire(11_000));
    m.ok(restore(""));
}

#[test]
fn the_trash_outlasts_the_last_snapshot_and_clone() {
    let mut m = used();
    m.ok(Operation::CloneVolume(clone_as(1, snapshot_id(1))));
    let mut m = trashed(m);
    m.ok(delete(&[1, 2]));
    m.ok(Operation::DeleteVolume(clone_id(1)));
    m.ok(restore(""));
    assert!(m.volume().layers.live.is_empty());

    let mut m = trashed(used());
    m.ok(delete(&[1, 2]));
    m.ok(restore(""));
}

#[test]
fn snapshots_outlast_a_purge() {
    let mut m = trashed(used());
    m.ok(Operation::PurgeVolume(VOLUME));
    assert_eq!(m.refused(restore("")), NotFound);
    assert_eq!(m.volume().layers.live.len(), 2);
    m.ok(delete(&[1, 2]));
    assert!(m.state.volume(VOLUME).is_none());
}

#[test]
fn attached_volumes_stay_and_incomplete_ones_skip_the_trash() {
    let mut m = used();
    m.ok(retain(10));
    m.open(1, false).unwrap();
    assert_eq!(m.refused(trash(VOLUME, 1)), FailedPrecondition);

    let (mut reverting, mut restoring) = (used(), Machine::new(3));
    reverting.ok(reverts::begin_revert(1));
    restoring.ok(reverts::restore());
    for m in [reverting, restoring] {
        assert_eq!(trashed(m).refused(restore("")), NotFound);
    }
}

#[test]
fn a_retention_is_bounded_and_ends_with_its_pool() {
    let mut m = Machine::new(3);
    assert_eq!(m.refused(retain(u64::MAX)), InvalidArgument);
    m.ok(retain(10));
    m.ok(Operation::DeletePool("fast".into()));
    assert_eq!(m.state.trash_retention(POOL), 0);
    assert_eq!(m.refused(retain(10)), NotFound);
}

#[test]
fn a_metadata_restore_never_purges_a_volume_that_may_be_in_use_again() {
    for snapshots in [&[][..], &[1, 2]] {
        let mut m = trashed(used());
        m.ok(delete(snapshots));
        let plan = recover(&m.state, m.volume().epoch.0 + 1);
        let steps = steps(&State::new(), &plan.state).unwrap();
        let levels = steps.into_iter().map(|s| Operation::Restore(s).level());
        assert_eq!(levels.max(), Some(4));
        m.state = plan.state;
        m.ok(expire(u64::MAX));
        assert_eq!(m.state.volume_by_name("one").unwrap().id, VOLUME);
        assert_eq!(m.state.trash_retention(POOL), 10);
    }
}
