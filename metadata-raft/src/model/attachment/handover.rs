//! Clients that close a published volume for a restart (docs/internals/attachments.md, "Kernel
//! devices").
//!
//! The next process keeps its device only if no other client can have written. An unchanged epoch
//! proves that, and so does an eviction record (R11).
//!
//! Invariants:
//! - The close is an ordinary one, and the noted grant blocks nothing while the epoch stays.
//! - The first new epoch without a writer, for maintenance or a move, turns the grant into an
//!   eviction. Any other use of the volume, or a change of its publications, discards the grant.

use ashlar_proto::ids::{ClientId, Epoch, VolumeId};

use super::Transition;
use super::table::Phase;
use crate::model::State;
use crate::model::command::{Answer, Response};
use crate::model::volume::{AttachMode, Attachment, Volume};

impl State {
    pub(in crate::model) fn close_to_return(
        &mut self,
        id: VolumeId,
        client: ClientId,
        epoch: Epoch,
        clean: bool,
    ) -> Response {
        let volume = self.require_replicas(id)?;
        // Unpublishing releases the volume if the client never returns.
        let is_published = volume
            .publications
            .values()
            .any(|mode| *mode == AttachMode::Exclusive);
        let is_primary = volume.is_current(client, epoch) && self.phase(volume) == Phase::Exclusive;
        let grant = volume.holder.clone().filter(|_| is_published && is_primary);
        let mut next = self.closing(volume, client, epoch, clean)?;
        let mode = AttachMode::Lasting;
        next.clients.returning = grant.map(|grant| Attachment { mode, ..grant });
        Ok(Answer::Volume(self.commit(next)?))
    }
}

impl Transition {
    /// Keeps, converts or discards a returning client's grant.
    pub(super) fn follow_handover(&mut self, before: &Volume) {
        let is_returning = Phase::of(&self.volume, &self.clients) == Phase::Returning;
        if !is_returning || self.volume.publications != before.publications {
            self.clients.returning = None;
        } else if self.volume.epoch != before.epoch {
            self.clients.evicted = self.clients.returning.take();
        }
    }
}
