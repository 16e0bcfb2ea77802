//! Commands that revert a volume to a snapshot, or restore a backup to it.
//!
//! Invariants:
//! - Until the end the contents are inconsistent, so the volume opens only for the revert or for
//!   maintenance. A new restore target is in this state from its creation.
//! - Meanwhile the snapshot is kept and no other is taken. Deleting the volume ends the revert.
//! - Restarting the revert or deleting the volume detaches the reverting client, which may be dead.
//! - The volume has no publications, because the reverting client runs on no node.
//! - The primary reports the end, possibly after its close under the same epoch. So a crash never
//!   leaves a finished volume attached.
//! - The data uses normal writes. The end restores the snapshot's format state, so that an empty
//!   volume is not taken for corrupt.

use std::sync::Arc;

use ashlar_proto::ids::{ClientId, Epoch, SnapshotId, VolumeId};
use ashlar_proto::labels::UNDO;

use super::snapshots::busy;
use crate::model::attachment::{detach_text, not_current};
use crate::model::command::{Answer, Response};
use crate::model::refusal::Refusal;
use crate::model::snapshot::SnapshotState;
use crate::model::volume::{Attachment, Volume};
use crate::model::{Feature, State};

impl State {
    /// What to do about a volume that is being reverted, for people.
    pub(in crate::model) fn revert_again(&self, volume: &Volume) -> String {
        let snapshot = volume.reverting.and_then(|id| self.snapshots.get(id));
        let name = snapshot.map_or("SNAPSHOT", |s| s.name.as_str());
        format!(
            "run `ashlar snapshot revert {} {name}` again to finish the revert",
            volume.name
        )
    }

    /// The command that abandons a revert or restore, if the volume has an undo snapshot (S14).
    pub(crate) fn undo_command(&self, volume: &Volume) -> Option<String> {
        let all = self.snapshots.of_volume(volume.id, SnapshotId::NIL);
        let undo = all.filter(|s| s.is_shown() && s.labels.contains_key(UNDO));
        let name = &undo.max_by_key(|s| s.number)?.name;
        Some(format!("ashlar snapshot revert {} {name}", volume.name))
    }

    /// Why nobody can use a volume that is being reverted or restored, and what to do, for people.
    pub(in crate::model) fn unfinished(&self, volume: &Volume) -> String {
        let name = &volume.name;
        if let Some(undo) = self.undo_command(volume) {
            return format!(
                "volume {name} is being reverted or restored and is incomplete; if that was \
                 interrupted, repeat the command, or abandon it with `{undo}`"
            );
        }
        if volume.is_restoring() {
            return format!(
                "volume {name} is being restored from a backup or an image and is incomplete; if \
                 that was interrupted, run the same `ashlar backup restore` again with `--volume \
                 {name}` or `--into`, or delete the volume (`ashlar volume delete {name}`)"
            );
        }
        format!(
            "volume {name} is being reverted to a snapshot and is incomplete; {}",
            self.revert_again(volume)
        )
    }

    /// Whether a volume may be opened to revert it, or for anything else.
    pub(in crate::model) fn check_reverting(
        &self,
        volume: &Volume,
        to_revert: bool,
    ) -> Result<(), Refusal> {
        match (volume.reverting, to_revert) {
            (Some(_), true) | (None, false) => Ok(()),
            (Some(_), false) => Err(Refusal::precondition(self.unfinished(volume))),
            (None, true) => Err(Refusal::precondition(format!(
                "volume {} is not being reverted; start with `ashlar snapshot revert {} SNAPSHOT`",
                volume.name, volume.name
            ))),
        }
    }

    /// Who keeps others from reverting or deleting a volume. Who reverts it, or restores a backup to it, may be dead, and what it made of it so far is
    /// nobody's loss.
    pub(in crate::model) fn in_the_way<'a>(&'a self, volume: &'a Volume) -> Option<&'a Attachment> {
        let is_begun = volume.reverting.is_some() && self.supports(Feature::InterruptibleReverts);
        let mut users = self.attachments(volume);
        users.find(|_| !is_begun && !volume.is_restoring())
    }

    pub(in crate::model) fn check_may_revert_to(
        &self,
        volume: &Volume,
        snapshot: SnapshotId,
    ) -> Result<(), Refusal> {
        self.check_no_points(&[snapshot])?;
        let name = &volume.name;
        let found = self.snapshots.get(snapshot).filter(|s| s.is_shown());
        let found = found.ok_or_else(|| {
            Refusal::not_found(format!(
                "snapshot {snapshot} does not exist; see `ashlar snapshot list`"
            ))
        })?;
        if found.volume != volume.id {
            return Err(Refusal::invalid(format!(
                "snapshot_id: snapshot {} does not belong to volume {name}; clone it with `ashlar \
                 volume create NAME --from-snapshot {}`",
                found.name, found.name
            )));
        }
        match found.state {
            SnapshotState::Ready => Ok(()),
            _ => Err(busy(name)),
        }
    }

    pub(in crate::model) fn begin_revert(
        &mut self,
        id: VolumeId,
        snapshot: SnapshotId,
    ) -> Response {
        let volume = self.require_volume(id)?.clone();
        self.check_may_lock(&volume, snapshot)?;
        let locked = match volume.reverting == Some(snapshot) && volume.holder.is_none() {
            true => volume,
            false => self.lock_for(&volume, snapshot)?,
        };
        // O6.
        self.disown(id);
        Ok(Answer::Volume(locked))
    }

    pub(in crate::model) fn check_may_lock(
        &self,
        volume: &Volume,
        snapshot: SnapshotId,
    ) -> Result<(), Refusal> {
        self.check_not_standby(volume)?;
        let name = &volume.name;
        let is_restore = snapshot.is_nil() && self.supports(Feature::RestoreInPlace);
        if !is_restore {
            self.check_may_revert_to(volume, snapshot)?;
        }
        if volume.is_snapshot_pending() {
            return Err(busy(name));
        }
        if let Some(user) = self.in_the_way(volume) {
            return Err(Refusal::precondition(format!(
                "volume {name} is attached by {} and must be detached for a revert: {}",
                user.client_name,
                detach_text(volume)
            )));
        }
        self.check_not_shared(volume, "revert it")?;
        if !volume.publications.is_empty() {
            return Err(Refusal::precondition(format!(
                "volume {name} is published to {} and cannot be reverted; unpublish it first \
                 (`ashlar volume unpublish`)",
                volume.published_to()
            )));
        }
        Ok(())
    }

    /// Locks a volume that [`Self::check_may_lock`] has passed, and detaches its primary.
    pub(in crate::model) fn lock_for(
        &mut self,
        volume: &Volume,
        snapshot: SnapshotId,
    ) -> Result<Arc<Volume>, Refusal> {
        // Whatever was begun is overwritten by this one.
        let mut next = volume.clone();
        next.reverting = Some(snapshot);
        if snapshot.is_nil() {
            // As for a new volume, the node finds out what the backup holds.
            next.format = None;
        }
        self.commit(self.revoke_primary(next))
    }

    pub(in crate::model) fn end_revert(
        &mut self,
        id: VolumeId,
        snapshot: SnapshotId,
        client: ClientId,
        epoch: Epoch,
    ) -> Response {
        let volume = self.require_volume(id)?.clone();
        self.check_owner(&volume, client)?;
        // Closing leaves the epoch as it is, and nobody wrote since.
        let closed = volume.holder.is_none() && volume.epoch == epoch;
        if !closed && !volume.is_current(client, epoch) {
            return Err(not_current(&volume, client, epoch));
        }
        match volume.reverting {
            None => return Ok(Answer::Volume(volume)),
            Some(current) if current == snapshot => {}
            Some(_) => {
                return Err(Refusal::precondition(format!(
                    "volume {} is now being reverted to another snapshot; {}",
                    volume.name,
                    self.revert_again(&volume)
                )));
            }
        }
        let mut next = Volume::clone(&volume);
        next.reverting = None;
        if let Some(shown) = self.snapshots.get(snapshot) {
            next.format.clone_from(&shown.format);
        }
        let unlocked = self.install(next)?;
        if let Some(before) = self.disown(id) {
            self.delete_undo(before);
        }
        Ok(Answer::Volume(self.volume(id).cloned().unwrap_or(unlocked)))
    }
}
