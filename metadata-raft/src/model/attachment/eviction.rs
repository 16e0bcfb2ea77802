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
use ashlar_proto::ids::{ClientId, Epoch, VolumeId};

use super::table::Event;
use super::{Obstacle, Purpose, not_current};
use crate::model::State;
use crate::model::command::{Answer, OpenVolume, Response};
use crate::model::refusal::Refusal;
use crate::model::volume::{AttachMode, Volume};

impl State {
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
        let obstacle = self.maintenance(volume).obstacle;
        if !matches!(obstacle, Some(Obstacle::Primary { is_evictable, .. }) if is_evictable) {
            return Err(Refusal::precondition(format!(
                "cannot evict the primary of volume {}: the client does not support reattaching",
                volume.name
            )));
        }
        let mut next = self.begin(Event::Evict, Volume::clone(volume));
        next.clients.evicted = next
            .end_epoch()
            .filter(|grant| grant.mode == AttachMode::Lasting);
        Ok(Answer::Volume(self.commit(next)?))
    }

    /// Other clients keep the volume, and publications stay. For an unknown client nothing changes.
    pub(in crate::model) fn detach_client(
        &mut self,
        id: VolumeId,
        client: ClientId,
        evicted_grant: Option<Epoch>,
    ) -> Response {
        let volume = self.require_volume(id)?;
        let evicted = self.absent(id).map(|grant| (grant.client, grant.epoch));
        if evicted_grant.is_some_and(|epoch| evicted != Some((client, epoch))) {
            return Err(Refusal::aborted(format!(
                "cannot detach client {client} from volume {}: its eviction has ended",
                volume.name
            )));
        }
        let is_sharer = self
            .sharing(id)
            .is_some_and(|sharing| sharing.lists(client));
        if !is_sharer && !self.users(volume).any(|user| user.client == client) {
            return Ok(Answer::Volume(volume.clone()));
        }
        let mut next = self.begin(Event::Revoke, Volume::clone(volume));
        next.revoke(client);
        Ok(Answer::Volume(self.commit(next)?))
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
}
