//! The owner of a locked volume (O1 to O3).

use RefusalCode::FailedPrecondition;
use ashlar_proto::ids::SnapshotId;

use super::reverts::{begin_revert, open_to_revert, restore, used};
use super::snapshots::{delete, snapshot_id};
use super::*;
use crate::model::action::Action;
use crate::model::lock::{AcquireLock, Before, Claim, Remedy};

const SOURCE: u8 = 1;
const UNDO: u8 = 2;

fn at_level_9(mut m: Machine) -> Machine {
    m.ok(Operation::RaiseLevel {
        level: 9,
        release: "test".into(),
    });
    m
}

fn acquire(by: u8, target: SnapshotId, claim: Claim) -> Operation {
    let request = AcquireLock {
        volume: VOLUME,
        owner: client(by),
        owner_name: format!("client {by}"),
        target,
        claim,
    };
    Action::AcquireLock(request).operation()
}

fn begin(by: u8, epoch: Epoch) -> Operation {
    let undo = snapshot_id(UNDO);
    acquire(by, snapshot_id(SOURCE), Claim::Begin { undo, epoch })
}

fn take_over(by: u8, lock_epoch: Option<u64>, releases_undo: bool) -> Operation {
    let claim = Claim::TakeOver {
        lock_epoch,
        releases_undo,
    };
    acquire(by, snapshot_id(SOURCE), claim)
}

fn end(m: &Machine, by: u8) -> Operation {
    Operation::EndRevert {
        volume: VOLUME,
        snapshot: snapshot_id(SOURCE),
        client: client(by),
        epoch: m.volume().epoch,
    }
}

fn lock_epoch(m: &Machine) -> Option<u64> {
    m.state.lock(VOLUME).map(|lock| lock.epoch)
}

fn has_undo(m: &Machine) -> bool {
    let undo = m.state.snapshots().get(snapshot_id(UNDO));
    undo.is_some_and(|undo| undo.is_shown())
}

/// Locked by client 1.
fn locked() -> Machine {
    let mut m = at_level_9(used());
    m.ok(begin(1, m.volume().epoch));
    m
}

#[test]
fn a_lock_is_refused_after_an_open_and_beside_another() {
    let mut m = at_level_9(used());
    let seen = m.volume().epoch;
    m.open(3, false).unwrap();
    m.ok(close(3, m.volume().epoch.0, true));
    assert_eq!(m.refused(begin(1, seen)), FailedPrecondition);
    m.ok(begin(1, m.volume().epoch));
    assert!(m.run(begin(2, m.volume().epoch)).is_err());
}

#[test]
fn after_a_takeover_the_old_owner_can_do_nothing() {
    let mut m = locked();
    let first = lock_epoch(&m);
    assert_eq!(m.refused(open_to_revert(2)), FailedPrecondition);
    m.ok(open_to_revert(1));
    m.ok(take_over(2, first, false));
    assert!(m.volume().holder.is_none());
    let old_owner = [open_to_revert(1), end(&m, 1), take_over(1, first, true)];
    for operation in old_owner.into_iter().chain([delete(&[UNDO])]) {
        assert_eq!(m.refused(operation), FailedPrecondition);
    }
    let remedy = m.state.remedy(m.volume());
    assert_eq!(remedy, Some(Remedy::RollBack(snapshot_id(UNDO))));
    m.ok(open_to_revert(2));
    m.ok(end(&m, 2));
    assert_eq!((lock_epoch(&m), has_undo(&m)), (None, false));
}

#[test]
fn without_its_undo_snapshot_a_revert_can_only_be_completed() {
    let mut m = locked();
    m.ok(take_over(1, lock_epoch(&m), true));
    assert!(!has_undo(&m));
    let remedy = m.state.remedy(m.volume());
    assert_eq!(remedy, Some(Remedy::Complete(snapshot_id(SOURCE))));
}

#[test]
fn only_a_volume_without_earlier_contents_is_discarded() {
    let discard = |lock_epoch| {
        let volume = VOLUME;
        Action::DiscardLocked { volume, lock_epoch }.operation()
    };
    let mut m = locked();
    assert_eq!(m.refused(discard(lock_epoch(&m))), FailedPrecondition);

    let mut m = at_level_9(Machine::new(3));
    m.ok(restore());
    let fill = |by, lock_epoch| acquire(by, SnapshotId::NIL, Claim::Fill { lock_epoch });
    m.ok(fill(1, None));
    let first = lock_epoch(&m);
    m.ok(fill(2, first));
    assert_eq!(m.refused(discard(first)), FailedPrecondition);
    m.ok(discard(lock_epoch(&m)));
    assert!(m.state.volume(VOLUME).is_none());
}

#[test]
fn a_lock_without_an_owner_has_no_way_back() {
    let mut m = at_level_9(used());
    m.ok(begin_revert(SOURCE));
    assert_eq!(m.state.remedy(m.volume()), None);
    m.ok(take_over(1, None, false));
    assert_eq!(m.state.lock(VOLUME).unwrap().before, Before::Lost);
}
