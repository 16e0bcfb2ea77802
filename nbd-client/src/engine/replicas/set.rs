//! The replica set: the peers and groups of a volume, and the requests outstanding to them.
//!
//! Invariants:
//! - Until the session stops, every request ends exactly once: with a response, in an [`Aborted`]
//!   list, or as a [`Timeout::Request`].
//! - A peer's index is reused only when the peer is in no group and has no connection.
//! - A slow scrub query or block status request never fails a responsive peer.

use std::collections::BTreeSet;
use std::ops::Range;

use ashlar_platform::clock::Time;
use ashlar_proto::ids::{DiskId, Epoch, Incarnation, ReplicaState, Version};
use ashlar_proto::volume::VolumeView;
use ashlar_proto::wire::{FenceReply, Reply, Request, RequestBody, Window};
use smallvec::SmallVec;

use super::commit_latency::SMALL_WRITE_BYTES;
use super::connection::{Link, Liveness};
use super::fence::fence_request;
use super::group::{Group, GroupChange};
use super::peer::Peer;
use super::requests::{Outstanding, Purpose, RequestTable};
use super::send_window::payload_bytes;
use crate::engine::api::SessionCommand;
use crate::engine::common::{Context, PEERS_MAX, PeerId, PeerSet, Phase, Role};

/// Requests that will get no response, because their connection closed.
#[must_use = "the senders have to retry these requests"]
#[derive(Debug, Default)]
pub struct Aborted(pub Vec<(PeerId, Purpose)>);

#[derive(Clone, Copy, Debug)]
pub enum Timeout {
    /// One request was aborted. The peer remains usable.
    Request(Purpose),
    /// The peer responds, but does not complete a request.
    Stalled,
    Unresponsive,
}

#[derive(Debug)]
pub struct ReplicaSet {
    peers: Vec<Peer>,
    groups: Vec<Group>,
    requests: RequestTable,
    /// Peers whose send window is full.
    congested: PeerSet,
    /// Peers that have advised a window.
    contended: PeerSet,
    extended_at: Option<Epoch>,
}

impl ReplicaSet {
    pub fn new(session_number: u16) -> Self {
        Self {
            peers: Vec::new(),
            groups: Vec::new(),
            requests: RequestTable::new(session_number),
            congested: PeerSet::EMPTY,
            contended: PeerSet::EMPTY,
            extended_at: None,
        }
    }

    // Queries.

    pub fn peers(&self) -> &[Peer] {
        &self.peers
    }

    pub fn peer_ids(&self) -> Range<PeerId> {
        0..self.peers.len() as PeerId
    }

    pub fn peer(&self, peer: PeerId) -> &Peer {
        &self.peers[usize::from(peer)]
    }

    pub fn peer_mut(&mut self, peer: PeerId) -> &mut Peer {
        &mut self.peers[usize::from(peer)]
    }

    pub fn find(&self, disk: DiskId) -> Option<PeerId> {
        let index = self.peers.iter().position(|p| p.disk() == disk)?;
        Some(index as PeerId)
    }

    pub fn groups(&self) -> &[Group] {
        &self.groups
    }

    pub fn group_ids(&self) -> Range<usize> {
        0..self.groups.len()
    }

    pub fn group(&self, g: usize) -> &Group {
        &self.groups[g]
    }

    pub fn group_mut(&mut self, g: usize) -> &mut Group {
        &mut self.groups[g]
    }

    pub fn all(&self, peers: PeerSet, test: impl Fn(&Peer) -> bool) -> bool {
        peers.iter().all(|p| test(self.peer(p)))
    }

    pub fn any(&self, peers: PeerSet, test: impl Fn(&Peer) -> bool) -> bool {
        peers.iter().any(|p| test(self.peer(p)))
    }

    pub fn filter(&self, peers: PeerSet, test: impl Fn(&Peer) -> bool) -> PeerSet {
        peers.filter(|p| test(self.peer(p)))
    }

    pub fn is_usable(&self, cx: &Context, peer: PeerId) -> bool {
        self.peer(peer).is_usable(cx.now())
    }

    pub fn usable(&self, cx: &Context, peers: PeerSet) -> PeerSet {
        peers.filter(|p| self.is_usable(cx, p))
    }

    /// The union of one set from each group.
    pub fn union(&self, of: impl Fn(&Group) -> PeerSet) -> PeerSet {
        self.groups
            .iter()
            .map(of)
            .fold(PeerSet::EMPTY, PeerSet::union)
    }

    /// Peers that are in sync in any group.
    pub fn in_sync(&self) -> PeerSet {
        self.union(Group::in_sync)
    }

    /// Whether durability adds less than half a round trip to a write (Q11).
    pub fn are_disks_faster_than_network(&self) -> bool {
        let latencies = || (self.in_sync().iter()).map(|p| &self.peer(p).commit_latency);
        let round_trip = latencies().map(|l| l.round_trip()).max();
        let durable = latencies().map(|l| l.durable_write()).max();
        durable < round_trip.map(|trip| trip + trip / 2)
    }

    /// The in-sync members of a group that have not failed.
    pub fn available(&self, g: usize) -> PeerSet {
        self.filter(self.groups[g].in_sync(), |p| !p.is_failed())
    }

    fn is_active(&self, peer: PeerId) -> bool {
        self.groups.iter().any(|g| g.active().contains(peer))
    }

    /// The last epoch at which a disk that the floor lists became in sync in another group.
    pub fn extended_at(&self) -> Option<Epoch> {
        self.extended_at
    }

    pub fn is_congested(&self) -> bool {
        !self.congested.is_empty()
    }

    /// The size of the parts in which requests are sent, if a disk is contended.
    #[inline]
    pub fn part_bytes(&self) -> Option<u64> {
        let contended = self.contended.iter();
        contended
            .filter_map(|p| self.peer(p).connection.part_bytes())
            .min()
    }

    pub fn is_recovering(&self) -> bool {
        self.groups.iter().any(Group::is_recovering)
    }

    /// Whether all in-sync members of some group may have lost unflushed writes.
    pub fn has_suspect_group(&self) -> bool {
        self.groups
            .iter()
            .any(|g| self.all(g.in_sync(), Peer::may_lack_unflushed))
    }

    /// Whether a peer has every acknowledged write of the groups in which it is in sync. During a
    /// recovery that requires a complete replay (R5).
    pub fn is_complete(&self, peer: PeerId) -> bool {
        !self.groups.iter().any(|g| g.owes_replay_to(peer))
    }

    /// Whether a group may acknowledge, apart from `min_replicas` (R0, R4, R5).
    pub fn is_steady(&self, cx: &Context, g: usize) -> bool {
        self.groups[g].is_steady(cx.phase(), &self.peers)
    }

    // Membership.

    /// Whether every disk of the view can get a peer index.
    pub fn supports(view: &VolumeView) -> bool {
        let disks: BTreeSet<DiskId> = view.groups.iter().flatten().map(|r| r.disk).collect();
        disks.len() <= PEERS_MAX
    }

    /// Copies each group's state to the groups that the view splits from it (G2).
    pub fn split_groups(&mut self, cx: &Context) {
        self.groups = cx.split_group_state(&self.groups);
    }

    /// Registers the disks of a newly adopted view. [`Self::adopt_group`] follows for each group.
    pub fn adopt_disks(&mut self, cx: &Context) {
        self.reclaim_peers(cx);
        self.groups
            .resize_with(cx.view().groups.len(), Group::default);
        for endpoint in cx.view().disks.values() {
            if let Some(peer) = self.register(cx.now(), endpoint.disk) {
                self.peer_mut(peer).locate(cx, endpoint);
            }
        }
    }

    /// Finds or adds the peer of a disk; `None` if there are too many disks.
    pub fn register(&mut self, now: Time, disk: DiskId) -> Option<PeerId> {
        if let Some(known) = self.find(disk) {
            return Some(known);
        }
        if let Some(vacant) = self.find(DiskId::NIL) {
            *self.peer_mut(vacant) = Peer::new(disk, now);
            return Some(vacant);
        }
        if self.peers.len() >= PEERS_MAX {
            return None;
        }
        self.peers.push(Peer::new(disk, now));
        Some((self.peers.len() - 1) as PeerId)
    }

    /// If indexes may run out, frees those of disconnected peers that are in neither the old nor
    /// the new configuration.
    fn reclaim_peers(&mut self, cx: &Context) {
        if self.peers.len() + cx.view().disks.len() <= PEERS_MAX {
            return;
        }
        for id in self.peer_ids() {
            let peer = self.peer(id);
            let mut replicas = cx.view().groups.iter().flatten();
            let is_used = self.groups.iter().any(|g| g.member(id).is_some())
                || replicas.any(|r| r.disk == peer.disk());
            if !is_used && peer.connection.is_down() {
                *self.peer_mut(id) = Peer::new(DiskId::NIL, cx.now());
            }
        }
    }

    pub fn adopt_group(&mut self, cx: &mut Context, g: usize) -> GroupChange {
        let change = {
            let mut replicas = SmallVec::<[_; 4]>::new();
            for replica in &cx.view().groups[g] {
                match self.register(cx.now(), replica.disk) {
                    Some(peer) => replicas.push((peer, replica)),
                    None => tracing::error!(volume = %cx.volume(), disk = %replica.disk,
                        "cannot use replica: the volume has too many disks"),
                }
            }
            self.groups[g].adopt(cx.epoch(), &replicas)
        };
        for peer in change.ended.iter() {
            let is_active = self.is_active(peer);
            self.peer_mut(peer).on_membership_ended(is_active);
        }
        if let Some(floor) = &cx.view().floor
            && self.any(change.promoted, |p| floor.disks.contains(&p.disk()))
        {
            self.extended_at = Some(cx.epoch());
        }
        cx.stats.promotions += change.promoted.len() as u64;
        cx.stats.exclusions += change.excluded.len() as u64;
        change
    }

    /// Removes all groups and peers. The peers must be disconnected.
    pub fn clear(&mut self) {
        self.contended = PeerSet::EMPTY;
        self.peers.clear();
        self.groups.clear();
    }

    /// A rebuilding member has just responded to its fence, and receives writes from now on.
    pub fn add_target(&mut self, g: usize, peer: PeerId) {
        if !self.is_active(peer) {
            self.peer_mut(peer).activate();
        }
        self.groups[g].add_target(peer);
    }

    /// Makes acknowledgements wait for every target.
    pub fn count_all_targets(&mut self) {
        self.groups.iter_mut().for_each(Group::count_all_targets);
    }

    /// Recomputes whether a group may acknowledge. Returns true if acknowledgements resume.
    #[must_use]
    pub fn refresh_group(&mut self, cx: &Context, g: usize) -> bool {
        self.groups[g].refresh(cx, &self.peers)
    }

    /// Starts or ends a group's blackout grace period after a member returned.
    pub fn update_grace(&mut self, now: Time, g: usize, returned: PeerId) {
        self.groups[g].update_grace(now, returned, &self.peers);
    }

    /// Sends the current configuration to every active member that lacks it (R0).
    pub fn send_configuration(&mut self, cx: &mut Context) {
        let purpose = Purpose::Configure { epoch: cx.epoch() };
        for peer in self.union(Group::active).iter() {
            if self.peer_mut(peer).begin_configure(cx) {
                let body = RequestBody::Configure(cx.view().descriptor());
                self.send(cx, peer, purpose, body);
            }
        }
    }

    /// Has the configuration sent again although its epoch is unchanged.
    pub fn invalidate_descriptors(&mut self) {
        self.peers.iter_mut().for_each(Peer::invalidate_descriptor);
    }

    // Connections.

    fn wanted(&self, cx: &Context) -> PeerSet {
        if cx.role() == Role::Reader {
            return self.in_sync();
        }
        let mut wanted = PeerSet::EMPTY;
        for group in &self.groups {
            let members = group.members().iter();
            members
                .filter(|m| m.state != ReplicaState::Stale)
                .for_each(|m| wanted.insert(m.peer));
        }
        wanted
    }

    /// Connects to the peers that the session needs, and disconnects from the others.
    pub fn update_connections(&mut self, cx: &mut Context) -> Aborted {
        let wanted = self.wanted(cx);
        let mut aborted = Aborted::default();
        for peer in self.peer_ids() {
            if wanted.contains(peer) {
                self.peer_mut(peer).connect_if_due(cx);
            } else {
                aborted.0.extend(self.disconnect(cx, peer).0);
            }
        }
        aborted
    }

    pub fn on_connected(&mut self, cx: &mut Context, disk: DiskId) {
        if let Some(peer) = self.find(disk)
            && self.peer_mut(peer).connection.on_connected(cx.now())
        {
            self.probe(cx, peer);
        }
    }

    pub fn on_progress(&mut self, now: Time, disk: DiskId) {
        if let Some(peer) = self.find(disk) {
            self.peer_mut(peer).connection.on_progress(now);
        }
    }

    /// Marks a connection as down; `None` if it already was.
    pub fn on_disconnected(&mut self, now: Time, peer: PeerId) -> Option<Aborted> {
        if self.peer(peer).connection.is_down() {
            return None;
        }
        self.congested.remove(peer);
        self.contended.remove(peer);
        let queued = self.peer_mut(peer).on_closed(now);
        let purposes = queued.filter_map(|key| self.requests.abort(key));
        Some(Aborted(purposes.map(|purpose| (peer, purpose)).collect()))
    }

    pub fn disconnect(&mut self, cx: &mut Context, peer: PeerId) -> Aborted {
        let Some(aborted) = self.on_disconnected(cx.now(), peer) else {
            return Aborted::default();
        };
        let disk = self.peer(peer).disk();
        cx.emit(SessionCommand::Disconnect { disk });
        aborted
    }

    /// Closes all connections permanently.
    pub fn shut_down(&mut self, cx: &mut Context) {
        for peer in self.peers.iter_mut().filter(|p| !p.connection.is_down()) {
            peer.connection.shut_down();
            cx.emit(SessionCommand::Disconnect { disk: peer.disk() });
        }
    }

    /// Pings a quiet peer, or reports its timeout.
    pub fn check_timeout(&mut self, cx: &mut Context, peer: PeerId) -> Option<Timeout> {
        let connection = &mut self.peers[usize::from(peer)].connection;
        match connection.liveness(cx.now(), cx.config().answer_timeout) {
            Liveness::Healthy => None,
            Liveness::NeedsPing => {
                self.ping(cx, peer);
                None
            }
            Liveness::Overdue(key) => {
                if !self
                    .requests
                    .get(key)
                    .is_some_and(|r| r.purpose.may_be_slow())
                {
                    return Some(Timeout::Stalled);
                }
                let purpose = self.requests.abort(key);
                connection.drop_completed(&self.requests);
                purpose.map(Timeout::Request)
            }
            Liveness::Unresponsive => Some(Timeout::Unresponsive),
        }
    }

    /// The next reconnect, pause expiry, ping or timeout.
    pub fn deadline(&self, cx: &Context) -> Option<Time> {
        let wanted = self.wanted(cx);
        self.peer_ids()
            .filter_map(|p| self.peer(p).deadline(cx, wanted.contains(p)))
            .min()
    }

    // Probes.

    /// Sends a probe if the connection is still waiting for a successful one.
    pub fn probe(&mut self, cx: &mut Context, peer: PeerId) {
        if self.peer(peer).connection.link() != Link::Probing {
            return;
        }
        // A disk stores one replica for all its groups. If it is in sync in any of them, a missing
        // replica is lost. Creating it for another group would let the next client mistake the
        // empty replica for the original.
        let is = |state| {
            self.groups
                .iter()
                .filter_map(|g| g.member(peer))
                .any(|m| m.state == state)
        };
        let is_new = is(ReplicaState::Rebuilding) && !is(ReplicaState::InSync);
        let create = cx.role() != Role::Reader && (cx.attachment.is_first_open() || is_new);
        self.send_probe(cx, peer, create, Epoch(0));
    }

    /// Probes with a rebuild epoch, which makes the store accept its contents as they are (L1).
    pub fn probe_accepting_corruption(&mut self, cx: &mut Context, peer: PeerId) {
        self.send_probe(cx, peer, false, cx.epoch());
    }

    fn send_probe(&mut self, cx: &mut Context, peer: PeerId, create: bool, rebuild_epoch: Epoch) {
        self.expect_floor(cx, peer);
        let fence = fence_request(cx.view(), self.peer(peer).disk(), create, rebuild_epoch);
        self.send(cx, peer, Purpose::Probe, fence);
    }

    /// Records the floor when a probe is sent, because it may rise before the response (R12).
    fn expect_floor(&mut self, cx: &Context, peer: PeerId) {
        let Some(floor) = &cx.view().floor else {
            return;
        };
        let is_listed = |p: &Peer| floor.disks.contains(&p.disk());
        let listed = is_listed(self.peer(peer));
        // A replica promoted after the last raise may be below the floor and still be good. It is
        // checked only if listed replicas can replace it.
        let mut groups = self.groups.iter().filter(|g| g.in_sync().contains(peer));
        let replaceable = (cx.phase() == Phase::Opening || cx.role() == Role::Reader)
            && !cx.config().trust_suspects
            && groups.clone().next().is_some()
            && groups.all(|g| self.any(g.in_sync(), is_listed));
        let watermark = if listed || replaceable {
            floor.watermark
        } else {
            Version::ZERO
        };
        self.peer_mut(peer).expect_floor(watermark, listed);
    }

    /// Takes the response to a probe. Returns false if the peer is lost or has restarted.
    #[must_use]
    pub fn on_probed(&mut self, cx: &Context, peer: PeerId, reply: &FenceReply) -> bool {
        let is_active = self.is_active(peer);
        self.peer_mut(peer).on_probed(cx, reply, is_active)
    }

    // Requests.

    /// Sends a request. The caller has checked that the peer is usable.
    pub fn send(&mut self, cx: &mut Context, peer: PeerId, purpose: Purpose, body: RequestBody) {
        let (sent, bytes) = (cx.now(), payload_bytes(&body));
        let (key, id) = self.requests.insert(Outstanding {
            peer,
            sent,
            bytes,
            is_commit: matches!(&body, RequestBody::Write(write) if write.durable)
                && (bytes as usize) < SMALL_WRITE_BYTES,
            applied: self.peer(peer).applied(),
            purpose,
        });
        self.peer_mut(peer).connection.on_sent(sent, key, bytes);
        self.update_congested(peer);
        let peer = self.peer(peer);
        let incarnation = match body {
            RequestBody::Fence(_) => Incarnation(0),
            _ => peer.addressed_incarnation(),
        };
        let request = Request {
            id,
            volume: cx.volume(),
            epoch: cx.epoch(),
            incarnation,
            body,
        };
        cx.emit(SessionCommand::Send {
            disk: peer.disk(),
            request,
        });
    }

    /// Checks that a peer is alive, and renews its lease.
    pub fn ping(&mut self, cx: &mut Context, peer: PeerId) {
        if self.peer(peer).is_addressable(cx.now()) && self.peer_mut(peer).connection.begin_ping() {
            self.send(cx, peer, Purpose::Ping, RequestBody::Ping);
        }
    }

    /// Takes the window from a response that is about to be handled.
    #[inline]
    pub fn advise(&mut self, disk: DiskId, window: Window) {
        if window == Window::UNLIMITED && self.contended.is_empty() {
            return;
        }
        let Some(peer) = self
            .find(disk)
            .filter(|p| !self.peer(*p).connection.is_down())
        else {
            return;
        };
        self.peer_mut(peer).connection.advise(window);
        if window == Window::UNLIMITED {
            self.contended.remove(peer);
        } else {
            self.contended.insert(peer);
        }
    }

    /// Matches a response to its request; `None` if that is not outstanding.
    #[inline]
    pub fn on_response(
        &mut self,
        cx: &Context,
        disk: DiskId,
        reply: &Reply,
    ) -> Option<(PeerId, Purpose)> {
        let id = self.find(disk).filter(|_| reply.volume == cx.volume())?;
        let request = self.requests.complete(id, reply.id)?;
        let peer = &mut self.peers[usize::from(id)];
        peer.connection
            .on_response(cx.now(), &request, &self.requests);
        peer.on_response(cx, &request, reply);
        self.update_congested(id);
        Some((id, request.purpose))
    }

    fn update_congested(&mut self, peer: PeerId) {
        if self.peer(peer).connection.is_congested() {
            self.congested.insert(peer);
        } else {
            self.congested.remove(peer);
        }
    }

    #[cfg(debug_assertions)]
    pub fn check_invariants(&self) {
        for (g, group) in self.groups.iter().enumerate() {
            group.check_invariants(g, &self.peers);
        }
    }
}
