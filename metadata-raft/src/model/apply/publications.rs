//! Commands for attach-only nodes, publications and volume formats.
//!
//! Invariants:
//! - A published volume opens only on a node with a publication, and cannot be published while a
//!   primary is elsewhere. Maintenance attachments need no publication, and survive an unpublish.
//! - Unpublishing detaches the primary in the same command: a new epoch, and not clean. The next
//!   open fences the replicas before any I/O (R1). A forced detach does the same, with or without a
//!   publication.
//! - Publications use node names, not ids, because a storage daemon may take over a node.

use ashlar_proto::ids::{ClientId, NodeId, VolumeId};

use super::volume::detach_text;
use crate::model::cluster::Node;
use crate::model::command::{Answer, Attacher, Response};
use crate::model::refusal::Refusal;
use crate::model::volume::{AttachMode, Attachment, Format, FormatState, Volume};
use crate::model::{Feature, State, validate};

/// FNV-1a with 128 bits.
const FNV_BASIS: u128 = 0x6c62_272e_07bb_0142_62b8_2175_6295_c58d;
const FNV_PRIME: u128 = 0x0000_0000_0100_0000_0000_0000_0000_013b;

/// The identity of a node that only attaches volumes: made from its name, the same for ever.
pub fn attacher_id(name: &str) -> NodeId {
    let hash = name.bytes().fold(FNV_BASIS, |hash, byte| {
        (hash ^ u128::from(byte)).wrapping_mul(FNV_PRIME)
    });
    let mut bytes = hash.to_be_bytes();
    // A UUID of version 8: never one that a storage daemon draws.
    bytes[6] = 0x80 | (bytes[6] & 0x0f);
    bytes[8] = 0x80 | (bytes[8] & 0x3f);
    NodeId(bytes)
}

impl Volume {
    /// The nodes on which it is used, or may be: publications are names, and count as the identities that are made of them.
    pub(in crate::model) fn nodes(&self) -> impl Iterator<Item = NodeId> {
        let published = self.publications.keys().map(|name| attacher_id(name));
        let users = self.holder.iter().chain(&self.readers);
        published.chain(users.map(|user| user.node))
    }

    /// The nodes that it is published to, for people.
    pub(in crate::model) fn published_to(&self) -> String {
        const SHOWN: usize = 5;
        let mut text = String::from("node ");
        for (index, name) in self.publications.keys().take(SHOWN).enumerate() {
            text.push_str(if index > 0 { ", " } else { "" });
            text.push_str(name);
        }
        if let more @ 1.. = self.publications.len().saturating_sub(SHOWN) {
            text.push_str(&format!(" and {more} more"));
        }
        text
    }
}

impl State {
    /// Whether volumes are used on a node, or published to it.
    pub fn has_volumes(&self, node: &Node) -> bool {
        // A client may go by the identity that the node had before a storage daemon came.
        let ids = [node.id, attacher_id(&node.name)];
        ids.iter().any(|id| self.indexes.is_node_used(*id))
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
                let mut next = Volume::clone(volume);
                let users = next.holder.iter_mut().chain(&mut next.readers);
                let there = users.filter(|user| user.node == from.id);
                there.for_each(|user| user.node = to);
                nexts.push(next);
            }
        }
        self.install_all(nexts)?;
        self.move_sharers(from.id, to);
        self.move_absent(from.id, to);
        Ok(())
    }

    /// What is known of the node of an attacher once it is registered.
    pub fn attacher_node(&self, attacher: &Attacher) -> Node {
        let id = attacher_id(&attacher.name);
        let mut node = self
            .node_by_name(&attacher.name)
            .cloned()
            .unwrap_or_else(|| Node {
                id,
                name: attacher.name.clone(),
                labels: attacher.labels.clone(),
                admin_address: String::new(),
            });
        let before = self.topology.attacher_labels().get(&attacher.name);
        for (key, value) in &attacher.labels {
            let own = node.labels.get(key);
            let told = before.and_then(|labels| labels.get(key));
            if node.id == id || own.is_none() || own == told {
                node.labels.insert(key.clone(), value.clone());
            }
        }
        if node.id == id && !attacher.address.is_empty() {
            node.admin_address.clone_from(&attacher.address);
        }
        node
    }

    /// Nodes that said that they attach volumes.
    pub fn attachers(&self) -> impl Iterator<Item = &Node> {
        let names = self.topology.attacher_labels().keys();
        names.filter_map(move |name| self.node_by_name(name))
    }

    /// Whether registering an attacher would change nothing.
    pub fn knows_attacher(&self, attacher: &Attacher) -> bool {
        let told = self.topology.attacher_labels().get(&attacher.name);
        let mut labels = attacher.labels.iter();
        self.node_by_name(&attacher.name) == Some(&self.attacher_node(attacher))
            && labels.all(|(k, v)| told.and_then(|told| told.get(k)) == Some(v))
    }

    pub(in crate::model) fn register_attacher(&mut self, attacher: &Attacher) -> Response {
        validate::name("name", &attacher.name)?;
        validate::text("admin_address", &attacher.address)?;
        let mut told = self
            .topology
            .attacher_labels()
            .get(&attacher.name)
            .cloned()
            .unwrap_or_default();
        told.extend(attacher.labels.clone());
        validate::labels("labels", &told)?;
        let node = self.attacher_node(attacher);
        validate::labels("labels", &node.labels)?;
        if self
            .node(node.id)
            .is_some_and(|other| other.name != node.name)
        {
            return Err(Refusal::exists(format!(
                "name: the id derived from {} belongs to another node; choose another name",
                node.name
            )));
        }
        self.topology.set_attacher_labels(node.name.clone(), told);
        self.topology.insert_node(node.clone());
        Ok(Answer::Node(node))
    }

    /// Whether a client that says it is on `node` is on the node of that name. An identity made from the
    /// name stays valid when a storage daemon has taken the node over with its own.
    pub(in crate::model) fn is_on(&self, node: NodeId, name: &str) -> bool {
        !node.is_nil()
            && (self.node_by_name(name).is_some_and(|n| n.id == node) || attacher_id(name) == node)
    }

    /// Whether a node may attach a volume.
    pub(in crate::model) fn check_published(
        &self,
        volume: &Volume,
        node: NodeId,
    ) -> Result<(), Refusal> {
        let mut published = volume.publications.keys();
        if volume.publications.is_empty() || published.any(|name| self.is_on(node, name)) {
            return Ok(());
        }
        let to = volume.published_to();
        Err(Refusal::precondition(format!(
            "volume {} is published to {to}, and this client is {}; attach it there, or unpublish \
             it first (`ashlar volume unpublish`)",
            volume.name,
            self.place(node)
        )))
    }

    /// Whether a node may have a volume for itself.
    pub(in crate::model) fn check_published_alone(
        &self,
        volume: &Volume,
        node: NodeId,
    ) -> Result<(), Refusal> {
        let mut rights = volume.publications.iter();
        match rights.find(|(name, mode)| **mode == AttachMode::Shared && self.is_on(node, name)) {
            None => Ok(()),
            Some((name, _)) => Err(Refusal::precondition(format!(
                "volume {} is published to node {name} for multi-attach; attach it in shared \
                 mode, or publish it exclusively",
                volume.name
            ))),
        }
    }

    /// Where a client is, for people.
    fn place(&self, node: NodeId) -> String {
        match self.node(node) {
            Some(node) => format!("on node {}", node.name),
            None if node.is_nil() => "on no registered node".to_owned(),
            None => format!("on node {node}, which is not registered"),
        }
    }

    fn held_text(&self, holder: &Attachment) -> String {
        let place = self.place(holder.node);
        format!("{} {place}", holder.client_name)
    }

    pub(in crate::model) fn publish_volume(
        &mut self,
        id: VolumeId,
        name: &str,
        mode: AttachMode,
    ) -> Response {
        let volume = self.require_volume(id)?.clone();
        if volume.is_restoring() {
            return Err(Refusal::precondition(self.unfinished(&volume)));
        }
        if self.node_by_name(name).is_none() {
            let shown: String = name.chars().take(validate::NAME_BYTES_MAX).collect();
            return Err(Refusal::not_found(format!(
                "node_name: no node {shown:?} is registered; start nbd-client or a storage daemon \
                 there, and see `ashlar node list`"
            )));
        }
        if let Some(has) = volume.publications.get(name) {
            if *has == mode {
                return Ok(Answer::Volume(volume));
            }
            return Err(Refusal::exists(format!(
                "volume {} is already published to node {name}, {}; unpublish it there first",
                volume.name,
                mode_text(*has)
            )));
        }
        self.check_not_standby(&volume)?;
        self.check_reverting(&volume, false)?;
        // All of them have the same.
        if let Some(has) = volume.publications.values().next()
            && (mode == AttachMode::Exclusive || *has != mode)
        {
            return Err(Refusal::precondition(format!(
                "volume {} is published to {}, {}; unpublish it there first",
                volume.name,
                volume.published_to(),
                mode_text(*has)
            )));
        }
        if volume.publications.len() >= validate::PUBLICATIONS_MAX {
            return Err(Refusal::exhausted(format!(
                "volume {} is published to {} nodes, the maximum; unpublish it from some of them",
                volume.name,
                validate::PUBLICATIONS_MAX
            )));
        }
        if let Some(holder) = self.absent(id).or(volume.holder.as_ref())
            && volume.publications.is_empty()
            && !volume.is_read_in_care()
            && !(holder.mode == AttachMode::Care && self.supports(Feature::UnrestrictedMaintenance))
            && !self.is_on(holder.node, name)
        {
            return Err(Refusal::precondition(format!(
                "volume {} is attached by {}, without a publication; {}",
                volume.name,
                self.held_text(holder),
                detach_text(&volume)
            )));
        }
        let mut next = Volume::clone(&volume);
        next.publications.insert(name.to_owned(), mode);
        Ok(Answer::Volume(self.install(next)?))
    }

    pub(in crate::model) fn unpublish_volume(&mut self, id: VolumeId, name: &str) -> Response {
        let volume = self.require_volume(id)?.clone();
        let mut next = Volume::clone(&volume);
        if name.is_empty() {
            next.publications.clear();
        } else {
            next.publications.remove(name);
        }
        if next.publications == volume.publications {
            return Ok(Answer::Volume(volume));
        }
        // A holder had one of the publications: if it is none of those that stay, it was this one, even
        // if its node has another name meanwhile.
        let keeps = |holder: &Attachment| {
            let mut staying = next.publications.keys();
            staying.any(|name| self.is_on(holder.node, name))
        };
        // Beside sharers, or readers that may have left since, a daemon has the volume without a right that could end.
        let beside = self.sharing(id).is_some() || self.supports(Feature::MaintenanceBesideReaders);
        let cares = |h: &Attachment| h.mode == AttachMode::Care && beside;
        let ends_absence = self.absent(id).is_some_and(|a| !keeps(a));
        if next.holder.as_ref().is_some_and(|h| !keeps(h) && !cares(h)) {
            next.end_hold();
        }
        let before = next.readers.len();
        next.readers
            .retain(|r| !name.is_empty() && !self.is_on(r.node, name));
        next.reader_revoked |= next.readers.len() < before;
        let after = self.install(next)?;
        self.unshare_unpublished(id, &volume);
        if ends_absence {
            self.put_absent(id, None);
        }
        Ok(Answer::Volume(after))
    }

    /// Others keep the volume, and nobody loses the right to it. Of a client that does not have it (any more) nothing changes.
    pub(in crate::model) fn detach_client(&mut self, id: VolumeId, client: ClientId) -> Response {
        let volume = self.require_volume(id)?.clone();
        let mut sharing = self.sharing(id).cloned().unwrap_or_default();
        let sharers = sharing.sharers.len();
        sharing.sharers.retain(|s| s.client != client);
        sharing.next = sharing.next.filter(|next| *next != client);
        let shared = sharing.sharers.len() < sharers;
        if !shared && !self.users(&volume).any(|a| a.client == client) {
            return Ok(Answer::Volume(volume));
        }
        let mut next = Volume::clone(&volume);
        if next.holder.as_ref().is_some_and(|h| h.client == client) {
            next.end_hold();
        }
        let before = next.readers.len();
        next.readers.retain(|r| r.client != client);
        next.reader_revoked |= next.readers.len() < before;
        let after = self.install(next)?;
        if shared {
            self.put_sharing(id, sharing);
        }
        if self.absent(id).is_some_and(|a| a.client == client) {
            self.put_absent(id, None);
        }
        Ok(Answer::Volume(after))
    }

    pub(in crate::model) fn set_volume_format(
        &mut self,
        id: VolumeId,
        format: &Format,
    ) -> Response {
        validate::name("format.fs_type", &format.fs_type)?;
        let volume = self.require_volume(id)?.clone();
        match &volume.format {
            Some(known) if known == format => return Ok(Answer::Volume(volume)),
            Some(known) if known.state == FormatState::Formatted => {
                return Err(Refusal::precondition(format!(
                    "volume {} is already formatted with {} and cannot be reformatted; delete it \
                     and create a new volume",
                    volume.name, known.fs_type
                )));
            }
            _ => {}
        }
        let mut next = Volume::clone(&volume);
        next.format = Some(format.clone());
        Ok(Answer::Volume(self.install(next)?))
    }
}

fn mode_text(mode: AttachMode) -> &'static str {
    match mode {
        AttachMode::Exclusive | AttachMode::Lasting | AttachMode::Care => "exclusively",
        AttachMode::ReadOnly => "read-only",
        AttachMode::Shared => "for multi-attach",
    }
}
