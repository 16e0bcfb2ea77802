//! Eviction and reattachment of unreachable primaries (docs/internals/attachments.md, R11).
//!
//! Invariants:
//! - The grant of a primary that supports reattaching is kept until it reattaches or loses access,
//!   or another client uses the volume. Any other primary is detached, from feature level 5.
//! - Meanwhile only maintenance attachments are allowed. To other callers the volume is still
//!   attached.
//! - An evictable open names the client's existing grant, or none. So a delayed open changes
//!   nothing, and a reattached client knows that no other client used the volume.

use ashlar_platform::planted::{PlantedBug, planted};
use ashlar_proto::ids::{ClientId, Epoch, NodeId, VolumeId};

use super::volume::{Purpose, not_current};
use crate::model::command::{Answer, OpenVolume, Response};
use crate::model::refusal::Refusal;
use crate::model::volume::{AttachMode, Attachment, Volume};
use crate::model::{Feature, State};

impl State {
    /// The client that was set aside and may come back to a volume, with what it was granted.
    pub fn absent(&self, volume: VolumeId) -> Option<&Attachment> {
        self.absent.get(&volume)
    }

    /// Everybody who has a volume: its readers, who is absent, and its holder. A daemon that cares for it comes last: others are in the way.
    pub fn attachments<'a>(&'a self, volume: &'a Volume) -> impl Iterator<Item = &'a Attachment> {
        let users = volume.readers.iter().chain(self.absent(volume.id));
        users.chain(&volume.holder)
    }

    /// The same without storage daemons that only care for it.
    pub fn users<'a>(&'a self, volume: &'a Volume) -> impl Iterator<Item = &'a Attachment> {
        let all = self.attachments(volume);
        all.filter(|a| a.mode != AttachMode::Care)
    }

    /// Who has a volume to write to it.
    pub fn writer<'a>(&'a self, volume: &'a Volume) -> Option<&'a Attachment> {
        let holder = volume.holder.as_ref();
        let holder = holder.filter(|h| h.mode != AttachMode::Care);
        holder.or_else(|| self.absent(volume.id))
    }

    pub(in crate::model) fn put_absent(&mut self, id: VolumeId, client: Option<Attachment>) {
        self.indexes
            .count_node_uses(client.iter().map(|a| a.node), true);
        let before = match client {
            Some(client) => self.absent.insert(id, client),
            None => self.absent.remove(&id),
        };
        self.indexes
            .count_node_uses(before.iter().map(|a| a.node), false);
    }

    pub(in crate::model) fn set_aside(
        &mut self,
        id: VolumeId,
        client: ClientId,
        epoch: Epoch,
    ) -> Response {
        let volume = self.require_volume(id)?;
        if !volume.is_current(client, epoch) {
            return Err(not_current(volume, client, epoch));
        }
        let mut next = Volume::clone(volume);
        if self.supports(Feature::UnrestrictedMaintenance)
            && next
                .holder
                .as_ref()
                .is_some_and(|h| h.mode == AttachMode::Exclusive)
        {
            next.end_hold();
            return Ok(Answer::Volume(self.install(next)?));
        }
        let holder = next.holder.take();
        let holder = holder.filter(|h| h.mode == AttachMode::Lasting);
        let holder = holder.ok_or_else(|| {
            Refusal::precondition(format!(
                "cannot evict the primary of volume {}: the client does not support reattaching",
                volume.name
            ))
        })?;
        next.clean = false;
        next.bump_epoch();
        let next = self.install(next)?;
        self.put_absent(id, Some(holder));
        Ok(Answer::Volume(next))
    }

    /// `since`: the grant by which the client has the volume already; 0: there is none.
    pub(in crate::model) fn open_to_last(&mut self, open: &OpenVolume, since: Epoch) -> Response {
        let volume = self.require_volume(open.volume)?;
        let mut all = volume.holder.iter().chain(self.absent(open.volume));
        let own = all.find(|a| a.client == open.client);
        let has = own.map_or(Epoch(0), |a| a.epoch);
        if has != since && !planted(PlantedBug::ReturnAfterOthers) {
            return Err(Refusal::precondition(format!(
                "client {} is attached to volume {} since epoch {}, not {} (0 means not \
                 attached): another client may have written to it; get the volume's current state",
                open.client, volume.name, has.0, since.0
            )));
        }
        self.open_volume(open, Purpose::Last)
    }

    /// A client closes a volume that it is absent from: it will not come back.
    pub(in crate::model) fn close_absent(&mut self, id: VolumeId) -> Response {
        // Who watches the volume hears of it by its revision.
        let volume = self.install(Volume::clone(self.require_volume(id)?))?;
        self.put_absent(id, None);
        Ok(Answer::Volume(volume))
    }

    /// See [`Self::move_users`].
    pub(in crate::model) fn move_absent(&mut self, from: NodeId, to: NodeId) {
        let there = self.absent.iter().filter(|(_, a)| a.node == from);
        let there: Vec<_> = there.map(|(id, a)| (*id, a.clone())).collect();
        for (id, client) in there {
            self.put_absent(id, Some(Attachment { node: to, ..client }));
        }
    }
}

/// R11.
pub(in crate::model) fn check_absent(state: &State) -> Result<(), String> {
    for (id, client) in &state.absent {
        let Some(volume) = state.volume(*id).filter(|v| !v.hidden) else {
            return Err("an eviction refers to a missing volume".to_owned());
        };
        let fits = volume.is_left_to_care()
            && volume.readers.is_empty()
            && volume.reverting.is_none()
            && state.sharing(*id).is_none()
            && client.mode == AttachMode::Lasting
            && client.epoch < volume.epoch;
        if !fits {
            return Err(format!(
                "volume {}: invalid eviction of {client:?}",
                volume.name
            ));
        }
    }
    Ok(())
}
