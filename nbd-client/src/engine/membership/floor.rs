//! Raising the floor (R12), the watermark in Raft against which replicas are checked for rollback.
//!
//! A raise has three steps: a flush confirms a watermark, the replicas store it durably (Seal), and
//! Raft records it together with their disks.
//!
//! Invariants:
//! - Only disks that acknowledged the Seal are recorded, so no healthy replica is below the floor.
//! - A raise belongs to one epoch. A new configuration starts it again.
//! - No Seal is sent while a group recovers: a replica may lack writes below the watermark then.

use std::time::Duration;

use ashlar_platform::clock::Time;
use ashlar_platform::invariant;
use ashlar_proto::floor::Floor;
use ashlar_proto::ids::{Epoch, ReplicaState, Version};
use ashlar_proto::wire::RequestBody;

use crate::engine::api::MetadataRequest;
use crate::engine::common::{Context, PeerId, PeerSet, Phase, VersionWindow};
use crate::engine::io::{FlushTracker, WriteTracker};
use crate::engine::replicas::{Peer, Purpose, ReplicaSet};

/// Replicas keep tombstones in memory until the floor passes them, so this many trims raise the floor early.
const TRIMS_MAX: u64 = 64;
/// The shortest interval between such early raises.
const TRIMS_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug)]
struct Raise {
    epoch: Epoch,
    watermark: Version,
    peers: PeerSet,
    sent: PeerSet,
    sealed: PeerSet,
    /// RaiseFloor has been sent.
    proposed: bool,
}

impl Raise {
    fn poll(&mut self, cx: &mut Context, replicas: &mut ReplicaSet) {
        let (epoch, watermark) = (self.epoch, self.watermark);
        for peer in replicas.usable(cx, self.peers.without(self.sent)).iter() {
            self.sent.insert(peer);
            let purpose = Purpose::Seal { watermark };
            replicas.send(cx, peer, purpose, RequestBody::Seal(watermark));
        }
        if self.sealed.covers(self.peers) && !std::mem::replace(&mut self.proposed, true) {
            let disks = self.peers.iter().map(|p| replicas.peer(p).disk()).collect();
            let floor = Floor { watermark, disks };
            cx.request_metadata(MetadataRequest::RaiseFloor { epoch, floor });
        }
    }
}

#[derive(Debug, Default)]
pub struct FloorRaiser {
    raise: Option<Raise>,
    /// The start of the last raise, or the time of the grant.
    interval_start: Time,
    /// Trims submitted before that.
    trims_before: u64,
    awaits_writes: bool,
}

impl FloorRaiser {
    /// Drops any raise, and starts the interval until the next periodic one.
    pub fn reset(&mut self, now: Time, writes: &WriteTracker) {
        *self = Self {
            interval_start: now,
            trims_before: writes.trims_submitted(),
            ..Self::default()
        };
    }

    /// Whether a raise is waiting for writes in flight.
    pub fn awaits_writes(&self) -> bool {
        self.awaits_writes
    }

    /// Starts a raise if one is due, and advances it. `cover_all`: a close or a snapshot needs the
    /// floor to cover every write.
    pub fn poll(
        &mut self,
        cx: &mut Context,
        replicas: &mut ReplicaSet,
        writes: &mut WriteTracker,
        flushes: &mut FlushTracker,
        cover_all: bool,
    ) {
        self.awaits_writes = false;
        if !cx.phase().is_open() || cx.view().floor.is_none() || replicas.is_recovering() {
            return;
        }
        self.raise
            .take_if(|r| r.epoch != cx.epoch() || r.watermark <= cx.attachment.floor());
        if self.raise.is_none() && self.prepare(cx, replicas, writes, flushes, cover_all) {
            self.reset(cx.now(), writes);
            self.raise = Some(Raise {
                epoch: cx.epoch(),
                watermark: flushes.confirmed(),
                peers: sealable_peers(cx, replicas),
                sent: PeerSet::EMPTY,
                sealed: PeerSet::EMPTY,
                proposed: false,
            });
        }
        if let Some(raise) = &mut self.raise
            && invariant!(
                raise.watermark <= flushes.confirmed(),
                "only a confirmed watermark becomes the floor"
            )
        {
            raise.poll(cx, replicas);
        }
    }

    /// Whether the confirmed watermark should become the floor now. Flushes if it is too low.
    fn prepare(
        &mut self,
        cx: &mut Context,
        replicas: &mut ReplicaSet,
        writes: &mut WriteTracker,
        flushes: &mut FlushTracker,
        cover_all: bool,
    ) -> bool {
        let Some(goal) = floor_goal(cx, replicas, writes.versions(), cover_all) else {
            return self
                .periodic_raise_at(cx, writes, flushes)
                .is_some_and(|at| at <= cx.now());
        };
        if flushes.confirmed() >= goal {
            return true;
        }
        writes.advance_epoch(goal.epoch);
        if writes.versions().settled_below() < goal {
            self.awaits_writes = true;
        } else {
            flushes.start(cx, replicas, writes.versions());
        }
        false
    }

    fn periodic_raise_at(
        &self,
        cx: &Context,
        writes: &WriteTracker,
        flushes: &FlushTracker,
    ) -> Option<Time> {
        let floor = cx.view().floor.as_ref()?;
        // Without a write in this session, the watermark has moved only with the epoch.
        let has_writes =
            flushes.confirmed() > floor.watermark && writes.versions().last().sequence.0 > 0;
        let interval = match writes.trims_submitted() - self.trims_before >= TRIMS_MAX {
            true => TRIMS_INTERVAL.min(cx.config().floor_interval),
            false => cx.config().floor_interval,
        };
        (has_writes && cx.phase() == Phase::Serving).then(|| self.interval_start.after(interval))
    }

    pub fn deadline(
        &self,
        cx: &Context,
        writes: &WriteTracker,
        flushes: &FlushTracker,
    ) -> Option<Time> {
        self.periodic_raise_at(cx, writes, flushes)
            .filter(|at| *at > cx.now())
    }

    pub fn on_sealed(&mut self, cx: &mut Context, peer: PeerId, watermark: Version) {
        if let Some(raise) = self.awaiting(peer, watermark) {
            raise.sealed.insert(peer);
            cx.wake();
        }
    }

    pub fn on_aborted(&mut self, cx: &mut Context, peer: PeerId, watermark: Version) {
        if let Some(raise) = self.awaiting(peer, watermark) {
            raise.sent.remove(peer);
            cx.wake();
        }
    }

    fn awaiting(&mut self, peer: PeerId, watermark: Version) -> Option<&mut Raise> {
        self.raise
            .as_mut()
            .filter(|r| r.watermark == watermark && r.sent.contains(peer))
    }
}

/// The watermark that the floor has to reach now; `None` if it is high enough. With `cover_all` it
/// has to cover all writes so far.
pub fn floor_goal(
    cx: &Context,
    replicas: &ReplicaSet,
    versions: &VersionWindow,
    cover_all: bool,
) -> Option<Version> {
    let floor = cx.view().floor.as_ref()?;
    let is_unlisted = |p: &Peer| !floor.disks.contains(&p.disk());
    let has_unlisted = replicas.any(sealable_peers(cx, replicas), is_unlisted);
    let last = versions.last();
    let goals = [
        // Above every watermark that a replica had before or during its rebuild.
        has_unlisted.then(|| Version::new(cx.epoch().0, 0)),
        replicas.extended_at().map(|epoch| Version::new(epoch.0, 0)),
        // Above every reconciled block.
        (!cx.attachment.is_clean()).then(|| Version::new(cx.attachment.grant_epoch().0, 0)),
        (cover_all && last.sequence.0 > 0).then_some(last),
    ];
    let goal = goals.into_iter().flatten().max()?;
    (goal > floor.watermark).then_some(goal)
}

/// Peers that are in sync in all of their groups. Others may lack writes below the watermark.
fn sealable_peers(cx: &Context, replicas: &ReplicaSet) -> PeerSet {
    replicas.filter(replicas.in_sync(), |peer| {
        let all = cx.view().groups.iter().flatten();
        all.filter(|r| r.disk == peer.disk())
            .all(|r| r.state == ReplicaState::InSync && r.incarnation.0 != 0)
    })
}
