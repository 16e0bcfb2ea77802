//! Multi-attach commands (docs/internals/multi-attach.md, W1, W7, W8 and W12).
//!
//! Invariants:
//! - Multi-attach, read-only and exclusive attachments exclude each other.
//! - The primary is one of the clients and has a normal grant: a new epoch, not clean until closed.
//! - The volume's revision identifies a listing. A removed client's old listing is refused, so its
//!   unacknowledged requests cannot return.
//! - The client list outlives a primary and changes without a new epoch.
//! - Multi-attach needs feature level 2, so first-release members apply the same log identically.

use ashlar_platform::planted::{PlantedBug, planted};
use ashlar_proto::ids::{ClientId, Epoch, NodeId, VolumeId};

use super::volume::{Purpose, detach_text, not_current};
use crate::model::command::{Answer, LeaveSharing, OpenVolume, Response, ShareVolume};
use crate::model::refusal::Refusal;
pub use crate::model::stored::volume::{Sharer, Sharing};
use crate::model::volume::{AttachMode, Volume};
use crate::model::{State, validate};

/// What is missing until nobody serves a client any more that lost the right to a volume (W12).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Parting {
    /// Nothing.
    Over,
    /// The holder has to follow the list of sharers that far.
    Holder {
        /// Who it is.
        client: ClientId,
        /// The volume's epoch.
        epoch: Epoch,
    },
    /// Somebody has to open the volume, which fences the last holder.
    Open,
}

impl Sharing {
    fn position(&self, client: ClientId) -> Option<usize> {
        self.sharers.iter().position(|s| s.client == client)
    }

    /// Where they are.
    pub(in crate::model) fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.sharers.iter().map(|s| s.node)
    }
}

impl State {
    /// The clients that use a volume together, if any do.
    pub fn sharing(&self, volume: VolumeId) -> Option<&Sharing> {
        self.sharing.get(&volume)
    }

    /// Whether clients share a volume that none of them has, and the last one to have it did not close it. A storage daemon that has it
    /// meanwhile does not count.
    pub fn is_left_open(&self, volume: &Volume) -> bool {
        let holder = volume.holder.as_ref();
        let is_held = holder.is_some_and(|h| h.mode != AttachMode::Care);
        self.sharing(volume.id).is_some() && volume.has_content() && !is_held && !volume.clean
    }

    /// How far it is that nobody serves those any more who lost the right to a volume with this revision; `followed`: what a client said, as the
    /// volume's holder, of the revision up to which it follows the list of sharers.
    pub fn parting(
        &self,
        id: VolumeId,
        revision: u64,
        followed: impl Fn(ClientId) -> u64,
    ) -> Parting {
        let shared = self.sharing(id).and(self.volume(id));
        let Some(volume) = shared.filter(|_| !planted(PlantedBug::UnpublishedAtOnce)) else {
            // Whoever comes next opens it, and fences everybody who had it.
            return Parting::Over;
        };
        match &volume.holder {
            _ if self.is_left_open(volume) => Parting::Open,
            Some(holder) if followed(holder.client) < revision => Parting::Holder {
                client: holder.client,
                epoch: volume.epoch,
            },
            _ => Parting::Over,
        }
    }

    pub(in crate::model) fn put_sharing(&mut self, volume: VolumeId, sharing: Sharing) {
        self.indexes.count_node_uses(sharing.nodes(), true);
        let before = if sharing.sharers.is_empty() {
            self.sharing.remove(&volume)
        } else {
            self.sharing.insert(volume, sharing)
        };
        if let Some(before) = before {
            self.indexes.count_node_uses(before.nodes(), false);
        }
    }

    /// Whether nobody shares a volume, which is needed to `purpose` it.
    pub(in crate::model) fn check_not_shared(
        &self,
        volume: &Volume,
        purpose: &str,
    ) -> Result<(), Refusal> {
        let Some(sharing) = self.sharing(volume.id) else {
            return Ok(());
        };
        let names = sharing.sharers.iter().take(3);
        let names: Vec<_> = names.map(|s| s.client_name.as_str()).collect();
        Err(Refusal::precondition(format!(
            "volume {} is shared by {} client(s) ({}); detach them first to {purpose} (use \
             `ashlar volume detach {}` for clients that are gone)",
            volume.name,
            sharing.sharers.len(),
            names.join(", "),
            volume.name
        )))
    }

    pub(in crate::model) fn share_volume(&mut self, share: &ShareVolume) -> Response {
        let open = &share.open;
        validate::text("client_name", &open.client_name)?;
        validate::text("share_address", &share.address)?;
        if open.client.is_nil() || share.address.is_empty() {
            return Err(Refusal::invalid(
                "client_id and share_address: both are required for multi-attach",
            ));
        }
        let volume = self.require_volume(open.volume)?.clone();
        let mut sharing = self.sharing(volume.id).cloned().unwrap_or_default();
        let listed = sharing.position(open.client);
        let since = listed.map(|at| sharing.sharers[at].since);
        if share.since != 0 && since != Some(share.since) {
            return Err(Refusal::precondition(format!(
                "client {} no longer shares volume {}: it was unreachable, or another client \
                 opened the volume by force",
                open.client, volume.name
            )));
        }
        if listed.is_none() && sharing.sharers.len() >= validate::SHARERS_MAX {
            return Err(Refusal::exhausted(format!(
                "volume {} is shared by {} clients, the maximum",
                volume.name,
                validate::SHARERS_MAX
            )));
        }
        self.check_may_share(&volume, open, &sharing)?;
        let holder = volume.holder.as_ref().map(|h| h.client);
        let stays = |h: ClientId| {
            sharing.position(h).is_some() && h != open.client && share.take_from != Some(h)
        };
        let (answer, volume) = match holder.filter(|h| stays(*h)) {
            Some(_) if share.since != 0 => return Ok(Answer::Volume(volume)),
            Some(_) => {
                let volume = self.install(Volume::clone(&volume))?;
                (Answer::Volume(volume.clone()), volume)
            }
            None => {
                let answer = self.open_volume(open, Purpose::Share)?;
                let Answer::Opened { volume, .. } = &answer else {
                    return Err(Refusal::internal("the open returned no grant"));
                };
                sharing.next = None;
                let volume = volume.clone();
                (answer, volume)
            }
        };
        if share.since == 0 {
            sharing.sharers.retain(|s| s.client != open.client);
            sharing.sharers.push(Sharer {
                client: open.client,
                node: open.node,
                client_name: open.client_name.clone(),
                key: share.key,
                address: share.address.clone(),
                since: volume.revision,
            });
        }
        self.put_sharing(volume.id, sharing);
        Ok(answer)
    }

    /// Whether nobody has the volume who does not share it.
    fn check_may_share(
        &self,
        volume: &Volume,
        open: &OpenVolume,
        sharing: &Sharing,
    ) -> Result<(), Refusal> {
        self.check_published(volume, open.node)?;
        self.check_may_write(volume, open.node)?;
        self.check_not_standby(volume)?;
        self.check_reverting(volume, false)?;
        let mut others = self.users(volume);
        let other =
            others.find(|a| a.client != open.client && sharing.position(a.client).is_none());
        match other {
            Some(other) if !open.force => Err(Refusal::precondition(format!(
                "volume {} is attached by {} ({}) without multi-attach; {}, or take it over by \
                 force",
                volume.name,
                other.client_name,
                other.client,
                detach_text(volume)
            ))),
            _ => Ok(()),
        }
    }

    pub(in crate::model) fn leave_sharing(&mut self, leave: &LeaveSharing) -> Response {
        let volume = self.require_volume(leave.volume)?.clone();
        let mut sharing = self.sharing(volume.id).cloned().unwrap_or_default();
        if sharing.position(leave.sharer).is_none() {
            return Ok(Answer::Volume(volume));
        }
        let itself = leave.client == leave.sharer;
        if !itself && !volume.is_current(leave.client, leave.epoch) {
            return Err(not_current(&volume, leave.client, leave.epoch));
        }
        let holds = volume.holder.as_ref().map(|h| h.client) == Some(leave.sharer);
        if holds {
            return Err(Refusal::precondition(format!(
                "the client is the primary of volume {} and must close it first",
                volume.name
            )));
        }
        sharing.sharers.retain(|s| s.client != leave.sharer);
        sharing.next = sharing.next.filter(|next| *next != leave.sharer);
        // Who watches the volume hears of it by its revision.
        let volume = self.install(Volume::clone(&volume))?;
        self.put_sharing(volume.id, sharing);
        Ok(Answer::Volume(volume))
    }

    pub(in crate::model) fn hand_over(&mut self, id: VolumeId, to: ClientId) -> Response {
        let volume = self.require_volume(id)?.clone();
        let mut sharing = self.sharing(id).cloned().unwrap_or_default();
        if sharing.position(to).is_none() {
            return Err(Refusal::not_found(format!(
                "client {to} does not share volume {}; `ashlar volume show {}` lists the clients",
                volume.name, volume.name
            )));
        }
        let holds = volume.holder.as_ref().map(|h| h.client) == Some(to);
        let next = (!holds).then_some(to);
        if sharing.next == next {
            return Ok(Answer::Volume(volume));
        }
        sharing.next = next;
        let volume = self.install(Volume::clone(&volume))?;
        self.put_sharing(id, sharing);
        Ok(Answer::Volume(volume))
    }

    /// See [`Self::move_users`].
    pub(in crate::model) fn move_sharers(&mut self, from: NodeId, to: NodeId) {
        let is_there = |sharing: &&Sharing| sharing.nodes().any(|node| node == from);
        let all = self.sharing.iter();
        let found = all.filter(|(_, sharing)| is_there(sharing));
        let found: Vec<_> = found.map(|(id, s)| (*id, s.clone())).collect();
        for (id, mut sharing) in found {
            let moved = sharing.sharers.iter_mut().filter(|s| s.node == from);
            moved.for_each(|sharer| sharer.node = to);
            self.put_sharing(id, sharing);
        }
    }

    /// Nodes may have lost the right to the volume: their clients do not share it any more.
    pub(in crate::model) fn unshare_unpublished(&mut self, id: VolumeId, before: &Volume) {
        let (Some(mut sharing), Some(volume)) =
            (self.sharing(id).cloned(), self.volume(id).cloned())
        else {
            return;
        };
        let lost = |s: &Sharer| {
            let on = |names: &Volume| names.publications.keys().any(|n| self.is_on(s.node, n));
            on(before) && !on(&volume)
        };
        let stay: Vec<Sharer> = sharing
            .sharers
            .iter()
            .filter(|s| !lost(s))
            .cloned()
            .collect();
        sharing.sharers = stay;
        sharing.next = sharing.next.filter(|n| sharing.position(*n).is_some());
        self.put_sharing(id, sharing);
    }
}

/// W1.
pub(in crate::model) fn check_sharing(state: &State) -> Result<(), String> {
    for (id, sharing) in &state.sharing {
        let Some(volume) = state.volume(*id).filter(|v| !v.hidden) else {
            return Err("multi-attach clients refer to a missing volume".to_owned());
        };
        let known = |client| sharing.position(client).is_some();
        let listed = sharing.sharers.iter().enumerate();
        let twice = listed.filter(|(at, s)| sharing.position(s.client) != Some(*at));
        let holder = volume.holder.as_ref();
        let foreign = holder.is_some_and(|h| !known(h.client) && h.mode != AttachMode::Care);
        let bounded = (1..=validate::SHARERS_MAX).contains(&sharing.sharers.len());
        let fits = volume.readers.is_empty()
            && !foreign
            && bounded
            && twice.count() == 0
            && sharing.next.is_none_or(known);
        if !fits {
            return Err(format!(
                "volume {}: invalid multi-attach clients {sharing:?}",
                volume.name
            ));
        }
    }
    Ok(())
}
