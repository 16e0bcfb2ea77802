//! The owner of a locked volume, and the way back to its old contents (docs/internals/locks.md).
//!
//! Invariants:
//! - A volume has a [`Lock`] only while it is being reverted or restored. It may then lack one (O6).
//! - The undo snapshot of a lock exists, and equals the volume as it was when first locked (O3).

use ashlar_platform::unstable::ProcessMutant;
use ashlar_proto::backup_request::SOURCE_LABEL;
use ashlar_proto::ids::{ClientId, Epoch, SnapshotId, VolumeId};
use ashlar_proto::unstable::lock::IMPORT_LABEL;
use ashlar_proto::unstable::settings::RESTORED_FROM;
use serde::{Deserialize, Serialize};

use super::{Answer, Refusal, Response, State, Volume, validate};

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Lock {
    pub owner: ClientId,
    pub owner_name: String,
    /// The volume's revision when this lock was acquired.
    pub epoch: u64,
    pub before: Before,
}

/// What a volume held before it was locked (O2).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Before {
    Snapshot(SnapshotId),
    Nothing,
    Lost,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct AcquireLock {
    pub volume: VolumeId,
    pub owner: ClientId,
    pub owner_name: String,
    /// The snapshot to revert to, or `NIL` for a restore.
    pub target: SnapshotId,
    pub claim: Claim,
}

/// The state in which an acquisition expects the volume. `lock_epoch` is `None` for a lock without
/// an owner.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) enum Claim {
    Begin {
        undo: SnapshotId,
        epoch: Epoch,
    },
    TakeOver {
        lock_epoch: Option<u64>,
        releases_undo: bool,
    },
    /// Never of a volume that can still return to earlier contents.
    Fill {
        lock_epoch: Option<u64>,
    },
}

/// How the leader ends an operation whose owner is gone (O5).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Remedy {
    RollBack(SnapshotId),
    Complete(SnapshotId),
    Discard,
}

impl State {
    pub(crate) fn lock(&self, volume: VolumeId) -> Option<&Lock> {
        self.records.of(volume).lock.as_ref()
    }

    pub(crate) fn remedy(&self, volume: &Volume) -> Option<Remedy> {
        let target = volume.reverting?;
        let has = |label| volume.labels.contains_key(label);
        let is_owned = self.lock(volume.id).is_some();
        match self.before(volume) {
            Before::Snapshot(undo) => Some(Remedy::RollBack(undo)),
            Before::Lost if is_owned && !target.is_nil() => Some(Remedy::Complete(target)),
            Before::Nothing if has(SOURCE_LABEL) => None,
            Before::Nothing if is_owned || has(IMPORT_LABEL) || has(RESTORED_FROM) => {
                Some(Remedy::Discard)
            }
            Before::Nothing | Before::Lost => None,
        }
    }

    fn before(&self, volume: &Volume) -> Before {
        match self.lock(volume.id) {
            Some(lock) => lock.before,
            None if !volume.has_content() && volume.layers.live.is_empty() => Before::Nothing,
            None => Before::Lost,
        }
    }

    /// O1.
    pub(super) fn check_owner(&self, volume: &Volume, client: ClientId) -> Result<(), Refusal> {
        let other = self.lock(volume.id).filter(|lock| lock.owner != client);
        match other.filter(|_| !ProcessMutant::LockIgnoresOwner.is_active()) {
            None => Ok(()),
            Some(lock) => Err(Refusal::precondition(format!(
                "the lock of volume {} belongs to {}",
                volume.name, lock.owner_name
            ))),
        }
    }

    fn check_lock_epoch(&self, volume: &Volume, epoch: Option<u64>) -> Result<(), Refusal> {
        if volume.reverting.is_some() && self.lock(volume.id).map(|lock| lock.epoch) == epoch {
            return Ok(());
        }
        Err(Refusal::precondition(format!(
            "another process has taken over or ended the lock of volume {}",
            volume.name
        )))
    }

    pub(super) fn acquire_lock(&mut self, request: &AcquireLock) -> Response {
        validate::text("client_name", &request.owner_name)?;
        if request.owner.is_nil() {
            return Err(Refusal::invalid("client_id: must not be zero"));
        }
        let volume = self.require_volume(request.volume)?.clone();
        let (name, inherited) = (&volume.name, self.before(&volume));
        let before = match request.claim {
            Claim::Begin { undo, epoch } => {
                self.check_reverting(&volume, false)?;
                self.check_may_revert_to(&volume, undo)?;
                if volume.epoch != epoch && !ProcessMutant::LockIgnoresEpoch.is_active() {
                    let message = format!("volume {name} was opened meanwhile; try again");
                    return Err(Refusal::precondition(message));
                }
                Before::Snapshot(undo)
            }
            Claim::TakeOver {
                lock_epoch,
                releases_undo,
            } => {
                self.check_lock_epoch(&volume, lock_epoch)?;
                match inherited {
                    Before::Snapshot(undo) if releases_undo && undo != request.target => {
                        Before::Lost
                    }
                    kept => kept,
                }
            }
            Claim::Fill { lock_epoch } => {
                self.check_lock_epoch(&volume, lock_epoch)?;
                let is_fill = volume.is_restoring() && request.target.is_nil();
                if !is_fill || matches!(inherited, Before::Snapshot(_)) {
                    return Err(Refusal::exists(self.unfinished(&volume)));
                }
                inherited
            }
        };
        self.check_may_lock(&volume, request.target)?;
        let is_own = (self.lock(volume.id)).is_some_and(|lock| lock.owner == request.owner);
        let locked = match is_own && volume.reverting == Some(request.target) {
            // The owner stays attached.
            true => self.install(Volume::clone(&volume))?,
            false => self.lock_for(&volume, request.target)?,
        };
        let lock = Lock {
            owner: request.owner,
            owner_name: request.owner_name.clone(),
            epoch: locked.revision,
            before,
        };
        self.records.update(volume.id, |r| r.lock = Some(lock));
        if before != inherited {
            self.delete_undo(inherited);
        }
        Ok(Answer::Volume(locked))
    }

    /// Deletes a new volume that was never completed.
    pub(super) fn discard_locked(&mut self, id: VolumeId, lock_epoch: Option<u64>) -> Response {
        let volume = self.require_volume(id)?.clone();
        self.check_lock_epoch(&volume, lock_epoch)?;
        if self.before(&volume) != Before::Nothing {
            let message = format!("volume {} may have had earlier contents", volume.name);
            return Err(Refusal::precondition(message));
        }
        self.delete_volume(id)
    }

    /// Removes the lock's owner, and returns its way back.
    pub(super) fn disown(&mut self, volume: VolumeId) -> Option<Before> {
        let before = self.lock(volume)?.before;
        self.records.update(volume, |r| r.lock = None);
        Some(before)
    }

    pub(super) fn delete_undo(&mut self, before: Before) {
        if let Before::Snapshot(undo) = before {
            // A refusal changes nothing, and only leaves the snapshot behind.
            let _ = self.delete_snapshots(&[undo]);
        }
    }

    pub(super) fn is_undo_of_lock(&self, volume: VolumeId, snapshot: SnapshotId) -> bool {
        self.lock(volume)
            .is_some_and(|lock| lock.before == Before::Snapshot(snapshot))
    }

    pub(super) fn is_lock_valid(&self, volume: &Volume) -> bool {
        let has_undo = match self.lock(volume.id).map(|lock| lock.before) {
            None => return true,
            Some(Before::Snapshot(undo)) => self.snapshots.get(undo).is_some_and(|s| s.is_shown()),
            Some(Before::Nothing | Before::Lost) => true,
        };
        has_undo && volume.reverting.is_some()
    }
}
