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

use crate::model::State;
use crate::model::command::Response;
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
        let is_primary = volume.is_current(client, epoch) && !volume.is_in_care();
        let is_kept = is_published && is_primary && self.sharing(id).is_none();
        let grant = volume.holder.clone().filter(|_| is_kept);
        let answer = self.close_volume(id, client, epoch, clean)?;
        if let Some(grant) = grant {
            let mode = AttachMode::Lasting;
            self.returning.insert(id, Attachment { mode, ..grant });
        }
        Ok(answer)
    }

    /// Keeps, converts or discards a returning client's grant when its volume changes.
    pub(in crate::model) fn follow_handover(&mut self, before: &Volume, after: &Volume) {
        let Some(grant) = self.returning.remove(&after.id) else {
            return;
        };
        let is_unused = after.is_left_to_care() && after.readers.is_empty();
        if !is_unused || after.publications != before.publications {
            return;
        }
        if after.epoch == before.epoch {
            self.returning.insert(after.id, grant);
        } else {
            self.put_absent(after.id, Some(grant));
        }
    }
}

/// Checks the grants of returning clients against their volumes.
pub(in crate::model) fn check_returning(state: &State) -> Result<(), String> {
    let fits = |(id, grant): (&VolumeId, &Attachment)| {
        state.volume(*id).is_some_and(|volume| {
            let is_closed = volume.holder.is_none() && state.absent(*id).is_none();
            is_closed && !volume.publications.is_empty() && grant.epoch <= volume.epoch
        })
    };
    match state.returning.iter().all(fits) {
        true => Ok(()),
        false => Err("a returning client without a closed, published volume".to_owned()),
    }
}
