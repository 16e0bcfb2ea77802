//! The clients of a volume. `Volume` lists its primary and readers, and [`Clients`] the others.

use ashlar_proto::ids::{NodeId, VolumeId};
use serde::{Deserialize, Serialize};

use crate::model::image::Record;
use crate::model::{AttachMode, Attachment, Node, Refusal, Sharing, State, Volume, attacher_id};

/// At most one field is set.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(in crate::model) struct Clients {
    pub(super) sharing: Option<Sharing>,
    /// The grant of an evicted client (R11).
    pub(super) evicted: Option<Attachment>,
    /// The grant of a client that closed for a restart, while the epoch is unchanged.
    pub(super) returning: Option<Attachment>,
}

impl Clients {
    /// The nodes that count as in use.
    pub fn nodes(&self) -> impl Iterator<Item = NodeId> {
        let sharers = self.sharing.iter().flat_map(Sharing::nodes);
        sharers.chain(self.evicted.iter().map(|grant| grant.node))
    }

    pub fn returning(&self) -> Option<&Attachment> {
        self.returning.as_ref()
    }

    /// Whether they agree with each other and with the volume (W1, R11).
    pub fn fit(&self, volume: &Volume) -> bool {
        let is_writable = !volume.hidden && volume.readers.is_empty();
        match (&self.sharing, &self.evicted, &self.returning) {
            (None, None, None) => true,
            (Some(sharing), None, None) => is_writable && sharing.fits(volume),
            (None, Some(grant), None) => {
                is_writable
                    && volume.is_left_to_care()
                    && volume.reverting.is_none()
                    && grant.mode == AttachMode::Lasting
                    && grant.epoch < volume.epoch
            }
            (None, None, Some(grant)) => {
                volume.holder.is_none()
                    && !volume.publications.is_empty()
                    && grant.epoch <= volume.epoch
            }
            _ => false,
        }
    }
}

impl State {
    pub(super) fn clients(&self, id: VolumeId) -> &Clients {
        &self.records.of(id).clients
    }

    /// The client that was set aside and may come back to a volume, with what it was granted.
    pub fn absent(&self, volume: VolumeId) -> Option<&Attachment> {
        self.clients(volume).evicted.as_ref()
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

    pub(in crate::model) fn set_clients(&mut self, id: VolumeId, clients: Clients) {
        let before = &self.records.of(id).clients;
        if *before != clients {
            self.indexes.count_node_uses(clients.nodes(), true);
            self.indexes.count_node_uses(before.nodes(), false);
            self.records.update(id, |record| record.clients = clients);
        }
    }

    /// Reads one of the three records of an image that name clients.
    pub(in crate::model) fn restore_clients(&mut self, id: VolumeId, record: Record) {
        let mut clients = self.clients(id).clone();
        match record {
            Record::Sharing(_, sharing) => clients.sharing = Some(sharing),
            Record::Absent(_, grant) => clients.evicted = Some(grant),
            Record::Returning(_, grant) => clients.returning = Some(grant),
            _ => {}
        }
        self.set_clients(id, clients);
    }

    /// A node was installed anew, under its old name. Those who use volumes there have their rights by that name, so they go with it: nobody
    /// would find them when the right is taken back, and they could not act for a node that is gone. Every volume is looked at, but seldom.
    pub(in crate::model) fn move_users(&mut self, from: &Node, to: NodeId) -> Result<(), Refusal> {
        // An identity that is made of the name is as good as before.
        if from.id == attacher_id(&from.name) || !self.indexes.is_node_used(from.id) {
            return Ok(());
        }
        let mut nexts = Vec::new();
        for volume in self.volumes.values() {
            let mut users = volume.holder.iter().chain(&volume.readers);
            if users.any(|user| user.node == from.id) {
                let mut next = self.update(Volume::clone(volume));
                let users = next
                    .volume
                    .holder
                    .iter_mut()
                    .chain(&mut next.volume.readers);
                let there = users.filter(|user| user.node == from.id);
                there.for_each(|user| user.node = to);
                nexts.push(next);
            }
        }
        self.commit_all(nexts)?;
        let there = self
            .records
            .iter()
            .filter(|(_, r)| r.clients.nodes().any(|n| n == from.id));
        let there: Vec<_> = there.map(|(id, r)| (id, r.clients.clone())).collect();
        for (id, mut clients) in there {
            let sharers = clients.sharing.iter_mut().flat_map(|s| &mut s.sharers);
            let evicted = clients.evicted.iter_mut().map(|grant| &mut grant.node);
            let nodes = sharers.map(|sharer| &mut sharer.node).chain(evicted);
            nodes
                .filter(|node| **node == from.id)
                .for_each(|node| *node = to);
            self.set_clients(id, clients);
        }
        Ok(())
    }
}
