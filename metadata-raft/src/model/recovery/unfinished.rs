//! Volumes that were being reverted, or that a backup was being restored to, when the metadata were backed up (docs/internals/recovery.md, L2).
//!
//! Invariants:
//! - Whoever did that is gone. Where nobody opened the volume since the backup it stays closed to all others, until the same command is
//!   carried out again: that overwrites nothing that anybody wrote.
//! - Where somebody did, it may be complete, and in use for long. It is taken as it is, and people are told: only they know.
//! - Disks do not tell of either. Without a backup such a volume looks complete.

use ashlar_proto::ids::VolumeId;

use super::choose::Evidence;
use crate::model::State;
use crate::model::snapshot::SnapshotState;
use crate::model::volume::Volume;

impl State {
    /// The warning for a volume that was mirrored in this backup (M12).
    pub(super) fn former_mirror(&self, volume: VolumeId) -> Option<String> {
        let mirror = self.mirrors.of_volume(volume)?;
        Some(format!(
            "it belonged to mirror {}, which is not recovered; if this cluster was the standby, \
             the volume may hold an incomplete transfer, so revert it to its newest snapshot",
            mirror.name
        ))
    }

    /// Marks a volume that is still to be finished, once its snapshots are here. What people are to know.
    pub(super) fn take_up(&self, evidence: &Evidence<'_>, volume: &mut Volume) -> Option<String> {
        let backup = evidence.backup?;
        let to = backup.reverting?;
        let restores = backup.is_restoring();
        if restores && volume.snapshot > backup.snapshot {
            // None is taken of it before it is complete.
            return None;
        }
        let snapshot = self.snapshots.get(to);
        let is_there = snapshot.is_some_and(|s| s.state == SnapshotState::Ready);
        let is_same = evidence.descriptors().all(|d| d.epoch <= backup.epoch);
        if is_same && (restores || is_there) {
            volume.reverting = Some(to);
            let text = self.unfinished(volume);
            return Some(format!("the operation was interrupted: {text}"));
        }
        let what = match restores {
            true => "a backup was being restored to it",
            false => "it was being reverted to a snapshot",
        };
        Some(format!(
            "{what} at the time of the metadata backup, and it has changed since; if that \
             operation never finished, repeat it before using the volume"
        ))
    }
}
