//! Publications: the nodes that may attach a volume.
//!
//! Invariants:
//! - A published volume opens only on a node with a publication, and cannot be published while a
//!   primary is elsewhere. Maintenance attachments need no publication, and survive an unpublish.
//! - Unpublishing detaches the primary in the same command: a new epoch, and not clean. The next
//!   open fences the replicas before any I/O (R1). A forced detach does the same, with or without a
//!   publication.
//! - Publications use node names, not ids, because a storage daemon may take over a node.

use ashlar_proto::ids::{NodeId, VolumeId};

use super::detach_text;
use super::table::Event;
use crate::model::command::{Answer, Response};
use crate::model::refusal::Refusal;
use crate::model::volume::{AttachMode, Attachment, Volume};
use crate::model::{Feature, State, attacher_id, validate};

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
        let mut next = self.update(Volume::clone(&volume));
        next.volume.publications.insert(name.to_owned(), mode);
        Ok(Answer::Volume(self.commit(next)?))
    }

    /// An empty `name` means every node.
    pub(in crate::model) fn unpublish_volume(&mut self, id: VolumeId, name: &str) -> Response {
        let volume = self.require_volume(id)?;
        let mut left = volume.publications.clone();
        left.retain(|node, _| !name.is_empty() && node != name);
        if left == volume.publications {
            return Ok(Answer::Volume(volume.clone()));
        }
        let was_published = |node| {
            volume
                .publications
                .keys()
                .any(|name| self.is_on(node, name))
        };
        // A primary without one of the remaining publications had this one, even if its node was renamed.
        let is_published = |node| left.keys().any(|name| self.is_on(node, name));
        // A maintenance attachment has no publication to lose.
        let daemon_stays =
            self.sharing(id).is_some() || self.supports(Feature::MaintenanceBesideReaders);
        let stays = |h: &Attachment| is_published(h.node) || (volume.is_in_care() && daemon_stays);
        let mut next = self.begin(Event::Revoke, Volume::clone(volume));
        if !volume.holder.as_ref().is_none_or(stays) {
            next.end_epoch();
        }
        next.revoke_readers(|reader| name.is_empty() || self.is_on(reader.node, name));
        next.remove_sharers(|sharer| was_published(sharer.node) && !is_published(sharer.node));
        next.clients
            .evicted
            .take_if(|grant| !is_published(grant.node));
        next.volume.publications = left;
        Ok(Answer::Volume(self.commit(next)?))
    }
}

fn mode_text(mode: AttachMode) -> &'static str {
    match mode {
        AttachMode::Exclusive | AttachMode::Lasting | AttachMode::Care => "exclusively",
        AttachMode::ReadOnly => "read-only",
        AttachMode::Shared => "for multi-attach",
    }
}
