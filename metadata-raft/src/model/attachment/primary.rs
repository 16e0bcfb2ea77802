//! Opens and closes: the commands that give a volume its primary.
//!
//! Invariants:
//! - Every grant has a new epoch, and an open makes `Rebuilding` replicas `Stale` (R0, R1).
//! - An open cancels the volume's pending snapshot with its whole group (S5).

use ashlar_platform::planted::{PlantedBug, planted};
use ashlar_proto::ids::{ClientId, Epoch, ReplicaState, VolumeId};

use super::table::Event;
use super::{Job, Transition};
use crate::model::{
    Answer, AttachMode, Attachment, Feature, OpenVolume, Refusal, Response, Sharing, State, Volume,
    validate,
};

/// Why a client opens a volume exclusively.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::model) enum Purpose {
    Use,
    /// For use by a client that can reattach (R11).
    Last,
    /// To revert it, to restore a backup to it, or to write a mirror's standby.
    Revert,
}

impl State {
    pub(in crate::model) fn open_volume(
        &mut self,
        open: &OpenVolume,
        purpose: Purpose,
    ) -> Response {
        check_client(open)?;
        let volume = self.require_volume(open.volume)?;
        self.check_published(volume, open.node)?;
        self.check_may_write(volume, open.node)?;
        if purpose != Purpose::Revert || !self.is_mirror_owner(volume.id, open.client) {
            self.check_not_standby(volume)?;
            self.check_reverting(volume, purpose == Purpose::Revert)?;
            self.check_owner(volume, open.client)?;
        }
        self.check_published_alone(volume, open.node)?;
        self.admit(volume, Event::Open, open)?;
        let mode = match purpose {
            Purpose::Use | Purpose::Revert => AttachMode::Exclusive,
            Purpose::Last => AttachMode::Lasting,
        };
        self.grant(Event::Open, open, mode, None)
    }

    /// Publications, a revert and all clients outlast a maintenance attachment.
    pub(in crate::model) fn open_to_maintain(&mut self, open: &OpenVolume) -> Response {
        check_client(open)?;
        let volume = self.require_replicas(open.volume)?;
        let maintenance = self.maintenance(volume);
        if maintenance.due().is_none() {
            return Err(Refusal::precondition(format!(
                "cannot attach volume {} for maintenance: it is in use or needs no maintenance",
                volume.name
            )));
        }
        if !self.supports(Feature::UnrestrictedMaintenance) && !maintenance.is_due(Job::Fence) {
            self.check_not_shared(volume, "maintain it")?;
        }
        let sharing = self.sharing(volume.id).cloned();
        self.grant(Event::Maintain, open, AttachMode::Care, sharing)
    }

    /// Makes an admitted client the primary. `sharing` lists the multi-attach clients from now on.
    pub(super) fn grant(
        &mut self,
        event: Event,
        open: &OpenVolume,
        mode: AttachMode,
        sharing: Option<Sharing>,
    ) -> Response {
        let volume = self.require_replicas(open.volume)?;
        // A reader that did not leave may serve reads for a lease. A daemon need not wait for it.
        let keeps_readers = event == Event::Maintain && !volume.readers.is_empty();
        let all_left = volume.readers.is_empty() && !volume.reader_revoked;
        let previous_clean = keeps_readers || (volume.clean && all_left);
        let mut cancelled = self.cancellation_by_open(volume);
        let settled = cancelled.volumes.remove(&volume.id);
        let mut next = self.begin(event, settled.unwrap_or_else(|| Volume::clone(volume)));
        for replica in next.volume.groups.iter_mut().flatten() {
            let keeps = planted(PlantedBug::OpenKeepsRebuilds);
            if replica.state == ReplicaState::Rebuilding && !keeps {
                replica.state = ReplicaState::Stale;
                replica.rebuild_epoch = Epoch(0);
            }
        }
        next.volume.bump_epoch();
        next.volume.holder = Some(Attachment {
            client: open.client,
            node: open.node,
            client_name: open.client_name.clone(),
            mode,
            epoch: next.volume.epoch,
        });
        next.volume.clean = volume.clean && planted(PlantedBug::GrantKeepsCleanness);
        if !keeps_readers || planted(PlantedBug::CareEndsReaders) {
            next.volume.readers.clear();
            next.volume.reader_revoked = false;
        }
        next.clients.sharing = sharing;
        if event != Event::Maintain {
            next.clients.evicted = None;
        }
        let others = cancelled.volumes.into_values().map(|v| self.update(v));
        let volume = self.commit_all(others.chain([next]).collect())?.pop();
        for snapshot in cancelled.snapshots {
            self.snapshots.remove(snapshot);
        }
        Ok(Answer::Opened {
            volume: volume.ok_or_else(|| Refusal::internal("the opened volume is missing"))?,
            previous_clean,
        })
    }

    pub(in crate::model) fn close_volume(
        &mut self,
        id: VolumeId,
        client: ClientId,
        epoch: Epoch,
        clean: bool,
    ) -> Response {
        let next = self.closing(self.require_replicas(id)?, client, epoch, clean)?;
        Ok(Answer::Volume(self.commit(next)?))
    }

    /// The close of a reader, an evicted client or the primary.
    pub(super) fn closing(
        &self,
        volume: &Volume,
        client: ClientId,
        epoch: Epoch,
        clean: bool,
    ) -> Result<Transition, Refusal> {
        let mut next = self.begin(Event::Close, volume.clone());
        let is_own = |grant: &Attachment| grant.client == client && grant.epoch <= epoch;
        if volume.readers.iter().any(|reader| reader.client == client) {
            next.volume.readers.retain(|reader| reader.client != client);
        } else if self.absent(volume.id).is_some_and(is_own) {
            next.clients.evicted = None;
        } else if volume.is_current(client, epoch) {
            next.volume.holder = None;
            // Readers see nothing that a daemon did, however it leaves (R10).
            next.volume.clean = clean || volume.is_read_in_care();
        } else {
            return Err(not_current(volume, client, epoch));
        }
        Ok(next)
    }
}

pub(super) fn check_client(open: &OpenVolume) -> Result<(), Refusal> {
    validate::text("client_name", &open.client_name)?;
    if open.client.is_nil() {
        return Err(Refusal::invalid("client_id: must not be zero"));
    }
    Ok(())
}

/// What to do about a client that is in the way, for people.
pub(in crate::model) fn detach_text(volume: &Volume) -> String {
    format!(
        "detach it there or, if that client is gone, with `ashlar volume detach {}`",
        volume.name
    )
}

/// The refusal of R0: names what is current.
pub(in crate::model) fn not_current(volume: &Volume, client: ClientId, epoch: Epoch) -> Refusal {
    let holder = volume.holder.as_ref();
    let reason = match holder {
        Some(h) if h.client == client => {
            format!(
                "epoch {} is not current (the volume is at {}); get the volume and retry",
                epoch.0, volume.epoch.0
            )
        }
        Some(h) => format!("its primary is now {} ({})", h.client_name, h.client),
        None => "it has no primary".to_owned(),
    };
    Refusal::precondition(format!("volume {}: {reason}", volume.name))
}
