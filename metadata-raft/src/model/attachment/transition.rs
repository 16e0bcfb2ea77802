//! One change of a volume together with its clients, which `State::commit` applies whole.
//!
//! Only debug builds check the outcome against the table. A refusal in a release would make members
//! of two releases diverge.

use ashlar_proto::ids::ClientId;

use super::Clients;
use super::table::{Admission, Event, Phase};
use crate::model::{Attachment, Sharer, State, Volume};

pub(in crate::model) struct Transition {
    pub volume: Volume,
    pub(super) clients: Clients,
    event: Event,
}

impl Transition {
    /// Takes the volume from its primary. That may write until the next open fences it, which
    /// reconciles what it wrote (R1, R2).
    pub(super) fn end_epoch(&mut self) -> Option<Attachment> {
        let primary = self.volume.holder.take()?;
        self.volume.clean = false;
        self.volume.bump_epoch();
        Some(primary)
    }

    /// They may serve reads for one more lease, so the next open waits (R10).
    pub(super) fn revoke_readers(&mut self, is_revoked: impl Fn(&Attachment) -> bool) {
        self.volume.reader_revoked |= self.volume.readers.iter().any(&is_revoked);
        self.volume.readers.retain(|reader| !is_revoked(reader));
    }

    pub(super) fn remove_sharers(&mut self, is_removed: impl Fn(&Sharer) -> bool) {
        if let Some(mut sharing) = self.clients.sharing.take() {
            sharing.sharers.retain(|sharer| !is_removed(sharer));
            sharing.next = sharing.next.filter(|next| sharing.lists(*next));
            self.clients.sharing = Some(sharing).filter(|s| !s.sharers.is_empty());
        }
    }

    /// Revokes every kind of attachment that a client has.
    pub(super) fn revoke(&mut self, client: ClientId) {
        if self.volume.is_current(client, self.volume.epoch) {
            self.end_epoch();
        }
        self.revoke_readers(|reader| reader.client == client);
        self.remove_sharers(|sharer| sharer.client == client);
        self.clients.evicted.take_if(|grant| grant.client == client);
    }
}

impl State {
    pub(super) fn begin(&self, event: Event, volume: Volume) -> Transition {
        debug_assert!(
            self.volume(volume.id).is_none_or(|before| {
                (&before.holder, &before.readers, &before.publications)
                    == (&volume.holder, &volume.readers, &volume.publications)
                    && (before.clean, before.reader_revoked)
                        == (volume.clean, volume.reader_revoked)
            }),
            "the attachments of {} changed outside a transition",
            volume.name
        );
        let clients = self.clients(volume.id).clone();
        Transition {
            volume,
            clients,
            event,
        }
    }

    /// A change that leaves the clients alone.
    pub(in crate::model) fn update(&self, volume: Volume) -> Transition {
        self.begin(Event::Update, volume)
    }

    /// A change that also takes the volume from its primary, if it has one.
    pub(in crate::model) fn revoke_primary(&self, volume: Volume) -> Transition {
        let mut next = self.begin(Event::Revoke, volume);
        next.end_epoch();
        next
    }

    /// A change of the volume's contents, which starts an unclean epoch and ends every grant (L1).
    /// Multi-attach clients stay listed.
    pub(in crate::model) fn revoke_grants(&self, volume: Volume) -> Transition {
        let mut next = self.begin(Event::Revoke, volume);
        next.revoke_readers(|_| true);
        (next.clients.evicted, next.clients.returning) = (None, None);
        (next.volume.holder, next.volume.clean) = (None, false);
        next.volume.bump_epoch();
        next
    }

    /// Stores a transition's clients, and returns its volume.
    pub(in crate::model) fn conclude(&mut self, mut next: Transition) -> Volume {
        if let Some(before) = self.volume(next.volume.id) {
            next.follow_handover(before);
            if cfg!(debug_assertions) {
                let (from, to) = (self.phase(before), Phase::of(&next.volume, &next.clients));
                let (admission, targets) = from.on(next.event);
                assert!(
                    admission != Admission::Never && (from == to || targets.contains(&to)),
                    "{:?} led from {from:?} to {to:?}",
                    next.event
                );
            }
        }
        self.set_clients(next.volume.id, next.clients);
        next.volume
    }
}
