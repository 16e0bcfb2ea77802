//! The write tracker (R3): versions writes and trims, sends them in parallel and acknowledges them.
//!
//! Invariants:
//! - A write keeps its version through retries, configuration changes and replays.
//! - A write is acknowledged when its group may acknowledge, and every in-sync member and counted
//!   target of the *current* configuration has applied it. A response counts only for the
//!   membership and attempt of its request.
//! - A target whose rebuild started after a write is not sent that write. It pulls it instead.
//! - When a group loses an in-sync member, its writes in flight discard all responses and are
//!   resent as durable writes (R4).
//! - An unacknowledged write never waits for free space. If too few replicas have space, it fails
//!   on all of them (docs/internals/replication.md, "Full disks").
//! - An acknowledged write stays in the *backlog* until every target has applied it, and no target
//!   is promoted before that (R7). When the backlog is full, acknowledgements wait for the targets.

use ashlar_platform::invariant;
use ashlar_platform::planted::{PlantedBug, any_planted, planted};
use ashlar_proto::ids::{BlockRange, Epoch, SnapshotNumber, Version};
use ashlar_proto::wire::Payload;

use super::block_write::{BlockWrite, Body};
use super::flush::FlushTracker;
use super::ops::ClientOps;
use super::rmw::PartialWrites;
use crate::engine::api::{ClientError, ReadSegments};
use crate::engine::common::{Context, Key, PeerId, PeerSet, Slab, VersionWindow};
use crate::engine::replicas::{Group, Purpose, ReplicaSet, WriteTag};
use crate::engine::timeouts::BUSY_BACKOFF;

const BACKLOG_WRITES_MAX: usize = 256;
/// This memory is in addition to the writes in flight and the retained writes.
const BACKLOG_BYTES_MAX: u64 = 4 * 1024 * 1024;

/// The components that starting or completing a write affects.
pub struct WriteDeps<'a> {
    pub cx: &'a mut Context,
    pub replicas: &'a mut ReplicaSet,
    pub flushes: &'a mut FlushTracker,
    pub ops: &'a mut ClientOps,
}

/// A consequence of a rejected write that the session must carry out before it does anything else.
#[derive(Clone, Copy, Debug)]
pub enum WriteFault {
    /// These in-sync members must be excluded for the group to agree.
    ExcludeMembers(PeerSet),
    /// These targets have no space for the write, or may have a write that is about to fail.
    ExcludeTargets(PeerSet),
    /// The write was corrupted in memory and has failed. Its group needs a recovery.
    Corrupt { group: usize },
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WriteOwner {
    /// A part of a client request.
    Op(Key),
    /// The second half of a read-modify-write.
    Rmw(Key),
    /// The replay of a retained write (R5).
    Replay,
}

/// The state of one attempt on each replica.
#[derive(Debug, Default)]
struct Responses {
    /// The request is outstanding, or has a response.
    sent: PeerSet,
    applied: PeerSet,
    /// Rejected for lack of space, or as corrupt.
    rejected: PeerSet,
    /// Rejected a trim once, and was sent it again.
    retried: PeerSet,
}

impl Responses {
    fn discard(&mut self, peers: PeerSet) {
        self.sent = self.sent.without(peers);
        self.applied = self.applied.without(peers);
        self.rejected = self.rejected.without(peers);
        self.retried = self.retried.without(peers);
    }
}

/// A write in flight or in the backlog.
#[derive(Debug)]
struct Slot {
    owner: WriteOwner,
    write: BlockWrite,
    durable: bool,
    attempt: u16,
    responses: Responses,
    acknowledged: bool,
}

impl Slot {
    fn is_replay(&self) -> bool {
        self.owner == WriteOwner::Replay
    }

    fn is_in_flight_in(&self, g: usize) -> bool {
        self.write.group == g && !self.acknowledged
    }

    /// A replayed write was acknowledged before, so it can no longer fail.
    fn is_corrupt(&self) -> bool {
        !self.is_replay() && !self.write.is_intact()
    }

    /// The targets among `peers` whose rebuild started before this write.
    fn earlier_rebuilds(&self, group: &Group, peers: PeerSet) -> PeerSet {
        let epoch = self.write.version.epoch;
        peers.filter(|peer| group.member(peer).is_some_and(|m| m.rebuild_epoch <= epoch))
    }

    /// The targets that receive this write.
    fn targets(&self, group: &Group) -> PeerSet {
        if group.targets().is_empty() || planted(PlantedBug::TargetsMissWrites) {
            return PeerSet::EMPTY;
        }
        self.earlier_rebuilds(group, group.targets())
    }

    /// The in-sync members whose responses decide this write.
    fn members(&self, group: &Group) -> PeerSet {
        if self.is_replay() {
            group.replayed_to()
        } else {
            group.in_sync()
        }
    }

    /// The peers that the acknowledgement waits for.
    fn required(&self, group: &Group) -> PeerSet {
        if self.is_replay() || group.counted().is_empty() {
            return self.members(group);
        }
        group
            .in_sync()
            .union(self.earlier_rebuilds(group, group.counted()))
    }

    /// Whether a response belongs to the current attempt and membership.
    fn accepts(&self, replicas: &ReplicaSet, peer: PeerId, tag: WriteTag) -> bool {
        replicas
            .group(self.write.group)
            .member(peer)
            .is_some_and(|member| {
                (self.attempt == tag.attempt && member.membership == tag.membership)
                    || planted(PlantedBug::OldAnswersCount)
            })
    }

    /// Sends the write to each usable recipient that has not been sent it.
    fn send(&mut self, cx: &mut Context, replicas: &mut ReplicaSet, key: Key) {
        let group = replicas.group(self.write.group);
        if group.is_reconciling() {
            return;
        }
        let recipients = group.in_sync().union(self.targets(group));
        for peer in recipients.without(self.responses.sent).iter() {
            if replicas.is_usable(cx, peer)
                && let Some(member) = replicas.group(self.write.group).member(peer)
            {
                self.responses.sent.insert(peer);
                let purpose = Purpose::Write(WriteTag {
                    slot: key,
                    attempt: self.attempt,
                    membership: member.membership,
                });
                replicas.send(cx, peer, purpose, self.write.request(self.durable));
            }
        }
    }
}

#[derive(Debug, Default)]
pub struct WriteTracker {
    slots: Slab<Slot>,
    versions: VersionWindow,
    /// The snapshot number that new writes carry.
    layer: SnapshotNumber,
    partial: PartialWrites,
    trims_submitted: u64,
    backlog_writes: usize,
    backlog_bytes: u64,
    /// A write was acknowledged or has failed since [`Self::take_settled`].
    settled: bool,
}

impl WriteTracker {
    /// Starts the version sequence of a new grant.
    pub fn on_granted(&mut self, epoch: Epoch, layer: SnapshotNumber) {
        self.versions = VersionWindow::new(epoch);
        self.layer = layer;
    }

    /// Assigns the writes to their chunks' new groups (G2).
    pub fn split_groups(&mut self, cx: &Context) {
        for (_, slot) in self.slots.iter_mut() {
            slot.write.group = cx.group_of(slot.write.range.chunk);
        }
    }

    pub fn switch_layer(&mut self, layer: SnapshotNumber) {
        self.layer = layer;
    }

    /// Lets the watermark reach an epoch in which nothing was written.
    pub fn advance_epoch(&mut self, epoch: Epoch) {
        self.versions.advance(epoch);
    }

    /// Whether a write was acknowledged or has failed since the last call.
    pub fn take_settled(&mut self) -> bool {
        std::mem::take(&mut self.settled)
    }

    // Queries.

    pub fn versions(&self) -> &VersionWindow {
        &self.versions
    }

    pub fn layer(&self) -> SnapshotNumber {
        self.layer
    }

    pub fn trims_submitted(&self) -> u64 {
        self.trims_submitted
    }

    /// Whether no write is in flight or in the backlog.
    pub fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    pub fn has_partial_writes(&self) -> bool {
        !self.partial.is_empty()
    }

    /// Whether every write has been acknowledged.
    pub fn is_drained(&self) -> bool {
        self.partial.is_empty() && in_flight(&self.slots).next().is_none()
    }

    /// Whether all in-sync members of a group have applied every write older than `epoch`,
    /// acknowledged or not, and no such write can follow (R7).
    pub fn is_drained_below(&self, replicas: &ReplicaSet, g: usize, epoch: Epoch) -> bool {
        if !self.versions.in_flight_below(epoch) || planted(PlantedBug::PullBeforeDrain) {
            return true;
        }
        let in_sync = replicas.group(g).in_sync();
        !self.partial.is_reading_below(epoch)
            && in_flight(&self.slots)
                .filter(|s| s.write.group == g && s.write.version.epoch < epoch)
                .all(|s| s.responses.applied.covers(in_sync))
    }

    /// Whether a target has yet to apply an acknowledged write of a group.
    pub fn has_backlog_for(&self, g: usize, peer: PeerId) -> bool {
        self.slots.iter().any(|(_, s)| {
            s.write.group == g && s.acknowledged && !s.responses.applied.contains(peer)
        })
    }

    /// Whether a write's data was corrupted in memory.
    pub fn is_corrupt(&self, key: Key) -> bool {
        self.slots.get(key).is_some_and(Slot::is_corrupt)
    }

    pub fn keys_in_group(&self, g: usize) -> Vec<Key> {
        self.slots.keys_where(|s| s.write.group == g)
    }

    // Submission.

    /// Writes whole blocks under a new version.
    pub fn write(
        &mut self,
        deps: &mut WriteDeps<'_>,
        owner: WriteOwner,
        range: BlockRange,
        data: Payload,
        durable: bool,
    ) {
        let version = self.versions.allocate(deps.cx.epoch());
        let write = self.new_write(deps.cx, range, version, Body::with_checksums(data));
        self.submit(deps.cx, deps.replicas, owner, write, durable);
    }

    /// Trims whole blocks as a new part of `op`.
    pub fn trim(&mut self, deps: &mut WriteDeps<'_>, op: Key, range: BlockRange, durable: bool) {
        let version = self.versions.allocate(deps.cx.epoch());
        deps.ops.add_part(op);
        let write = self.new_write(deps.cx, range, version, Body::Trim);
        self.submit(deps.cx, deps.replicas, WriteOwner::Op(op), write, durable);
    }

    /// Queues a write of less than one block. See [`Self::next_partial_read`].
    pub fn queue_partial(&mut self, op: Key, offset: u64, patch: Payload, durable: bool) {
        let ranges = in_flight(&self.slots).map(|s| s.write.range);
        self.partial
            .enqueue(op, offset, patch, durable, self.versions.last(), ranges);
    }

    /// Starts the next partial write that may run, and returns the block to read for it.
    #[inline]
    pub(super) fn next_partial_read(&mut self, epoch: Epoch) -> Option<(Key, BlockRange)> {
        self.partial.start_next(&mut self.versions, epoch)
    }

    /// Patches the block that was read for a partial write, and writes it back.
    pub(super) fn on_partial_read(
        &mut self,
        cx: &mut Context,
        replicas: &mut ReplicaSet,
        key: Key,
        base: &ReadSegments,
    ) {
        if let Some(block) = self.partial.patch(key, base) {
            let body = Body::with_checksums(block.data);
            let write = self.new_write(cx, block.range, block.version, body);
            self.submit(cx, replicas, WriteOwner::Rmw(key), write, block.durable);
        }
    }

    pub(super) fn on_partial_read_failed(
        &mut self,
        cx: &mut Context,
        ops: &mut ClientOps,
        key: Key,
        error: ClientError,
    ) {
        if let Some(version) = self.partial.version(key) {
            self.versions.settle(version);
        }
        self.complete(cx, ops, WriteOwner::Rmw(key), Some(error));
    }

    /// Writes a group's retained writes again, durably, replacing any earlier replay (R5).
    pub fn replay(&mut self, deps: &mut WriteDeps<'_>, g: usize) {
        for key in self
            .slots
            .keys_where(|s| s.is_in_flight_in(g) && s.is_replay())
        {
            if let Some(outdated) = self.slots.remove(key) {
                self.partial.on_write_ended(outdated.write.range);
            }
        }
        let writes = deps.flushes.replayable(g);
        let available = deps.replicas.available(g);
        deps.replicas
            .group_mut(g)
            .begin_replay(available, writes.len());
        for write in writes {
            self.submit(deps.cx, deps.replicas, WriteOwner::Replay, write, true);
        }
        deps.cx.wake();
    }

    #[inline]
    fn new_write(
        &self,
        cx: &Context,
        range: BlockRange,
        version: Version,
        body: Body,
    ) -> BlockWrite {
        BlockWrite {
            group: cx.group_of(range.chunk),
            range,
            version,
            layer: self.layer,
            body,
        }
    }

    #[inline]
    fn submit(
        &mut self,
        cx: &mut Context,
        replicas: &mut ReplicaSet,
        owner: WriteOwner,
        write: BlockWrite,
        durable: bool,
    ) {
        self.trims_submitted += u64::from(write.is_trim());
        self.partial.on_write_started(write.range);
        let key = self.slots.insert(Slot {
            owner,
            write,
            durable,
            attempt: 0,
            responses: Responses::default(),
            acknowledged: false,
        });
        if let Some(slot) = self.slots.get_mut(key) {
            slot.send(cx, replicas, key);
        }
    }

    // Retries.

    /// Sends a group's writes to the members that lack them.
    pub fn resend_group(&mut self, cx: &mut Context, replicas: &mut ReplicaSet, g: usize) {
        for (key, slot) in self.slots.iter_mut().filter(|(_, s)| s.write.group == g) {
            slot.send(cx, replicas, key);
        }
    }

    /// Sends the writes that a peer has missed.
    pub fn resend_to(&mut self, cx: &mut Context, replicas: &mut ReplicaSet, peer: PeerId) {
        for (key, slot) in self.slots.iter_mut() {
            let is_member = replicas.group(slot.write.group).member(peer).is_some();
            if is_member && !slot.responses.sent.contains(peer) {
                slot.send(cx, replicas, key);
            }
        }
    }

    pub fn on_aborted(&mut self, peer: PeerId, tag: WriteTag) {
        if let Some(slot) = self.slots.get_mut(tag.slot)
            && slot.attempt == tag.attempt
            && !slot.responses.applied.contains(peer)
        {
            slot.responses.discard(PeerSet::from_iter([peer]));
        }
    }

    /// Discards the responses of peers whose membership in a group ended.
    pub fn discard_responses(&mut self, g: usize, peers: PeerSet) {
        for (_, slot) in self.slots.iter_mut().filter(|(_, s)| s.write.group == g) {
            slot.responses.discard(peers);
        }
    }

    /// Starts a new, durable attempt for each of a group's writes in flight (R4).
    pub fn restart_durably(&mut self, g: usize) {
        for (_, slot) in self.slots.iter_mut().filter(|(_, s)| s.is_in_flight_in(g)) {
            slot.responses = Responses::default();
            slot.attempt = slot.attempt.wrapping_add(1);
            slot.durable = true;
        }
    }

    // Responses and completion.

    /// Records that a replica has the write in its WAL. Returns whether the response counts, in
    /// which case the caller [settles](Self::settle) the write.
    #[inline]
    pub fn on_applied(&mut self, replicas: &mut ReplicaSet, peer: PeerId, tag: WriteTag) -> bool {
        let slot = self.slots.get_mut(tag.slot);
        let Some(slot) = slot.filter(|s| s.accepts(replicas, peer, tag)) else {
            return false;
        };
        slot.responses.applied.insert(peer);
        if !slot.write.is_trim() {
            replicas
                .peer_mut(peer)
                .on_applied(slot.write.version, slot.durable);
        }
        true
    }

    /// A replica has no space for the write, or received it corrupt.
    pub fn on_rejected(
        &mut self,
        deps: &mut WriteDeps<'_>,
        peer: PeerId,
        tag: WriteTag,
    ) -> Result<(), WriteFault> {
        let slot = self.slots.get_mut(tag.slot);
        let Some(slot) = slot.filter(|s| s.accepts(deps.replicas, peer, tag)) else {
            return Ok(());
        };
        let g = slot.write.group;
        // Daemons of older releases reject each trim once when their tombstone space is low.
        if slot.write.is_trim() && !slot.responses.retried.contains(peer) {
            slot.responses.retried.insert(peer);
            slot.responses.sent.remove(peer);
            slot.send(deps.cx, deps.replicas, tag.slot);
            Ok(())
        } else if deps.replicas.group(g).in_sync().contains(peer) {
            slot.responses.rejected.insert(peer);
            self.settle(deps, tag.slot)
        } else {
            // The write is retried until the target is excluded.
            self.on_aborted(peer, tag);
            Err(WriteFault::ExcludeTargets(PeerSet::from_iter([peer])))
        }
    }

    /// Acknowledges a write, fails it or removes it from the backlog, if its responses allow that.
    pub fn settle(&mut self, deps: &mut WriteDeps<'_>, key: Key) -> Result<(), WriteFault> {
        let Some(slot) = self.slots.get(key) else {
            return Ok(());
        };
        let group = deps.replicas.group(slot.write.group);
        let (applied, rejected) = (slot.responses.applied, slot.responses.rejected);
        if slot.acknowledged {
            if applied.covers(slot.targets(group)) {
                self.backlog_writes -= 1;
                self.backlog_bytes -= slot.write.memory_bytes();
                self.slots.remove(key);
                deps.cx.wake();
            }
            return Ok(());
        }
        if !group.is_acknowledging() && !slot.is_replay() {
            // The group may stay blocked indefinitely. A write that every member rejected had no
            // effect, so it can fail now.
            if !rejected.is_empty() && rejected.covers(group.in_sync()) && !group.is_recovering() {
                return self.settle_rejected(deps, key);
            }
            return Ok(());
        }
        let mut required = slot.required(group);
        if planted(PlantedBug::AckBeforeExclusion) {
            required = deps.replicas.filter(required, |p| !p.is_failed());
        }
        if applied.covers(required) || (planted(PlantedBug::AckAfterOne) && !applied.is_empty()) {
            self.acknowledge(deps, key, None);
        } else if !rejected.is_empty() && applied.union(rejected).covers(slot.members(group)) {
            return self.settle_rejected(deps, key);
        }
        Ok(())
    }

    /// Fails the writes that wait only for `min_replicas`, which the group cannot reach for lack of
    /// space (docs/internals/replication.md, "Full disks", 7). The protocol treats them as
    /// acknowledged; only the client sees an error.
    pub fn fail_under_replicated(&mut self, deps: &mut WriteDeps<'_>, g: usize) {
        if !deps.replicas.is_steady(deps.cx, g) {
            return;
        }
        let group = deps.replicas.group(g);
        let applied = self.slots.keys_where(|s| {
            s.is_in_flight_in(g) && !s.is_replay() && s.responses.applied.covers(s.required(group))
        });
        if !applied.is_empty() {
            tracing::warn!(volume = %deps.cx.volume(), group = g, writes = applied.len(),
                "failing writes: too few replicas are in sync, and the others have no free space to rebuild");
        }
        for key in applied {
            self.acknowledge(deps, key, Some(ClientError::NoSpace));
        }
    }

    fn acknowledge(&mut self, deps: &mut WriteDeps<'_>, key: Key, error: Option<ClientError>) {
        let Some(slot) = self.slots.get_mut(key) else {
            return;
        };
        let Responses { sent, applied, .. } = slot.responses;
        let in_sync = deps.replicas.group(slot.write.group).in_sync();
        let is_sound = invariant!(!slot.acknowledged, "a write is acknowledged once")
            && invariant!(
                sent.covers(applied),
                "a replica that applied a write was sent it"
            )
            && invariant!(
                applied.covers(in_sync) || slot.is_replay() || any_planted(),
                "an acknowledged write is on every in-sync replica"
            );
        if !is_sound {
            return;
        }
        slot.acknowledged = true;
        let (owner, bytes) = (slot.owner, slot.write.memory_bytes());
        let (g, range, version) = (slot.write.group, slot.write.range, slot.write.version);
        self.partial.on_write_ended(range);
        if slot.write.is_trim() {
            deps.flushes.count_trimmed(range.count);
        }
        let targets = slot.targets(deps.replicas.group(g));
        let enters_backlog = !slot.responses.applied.covers(targets);
        if slot.is_replay() {
            deps.replicas.group_mut(g).on_write_replayed();
        } else if slot.durable {
            self.versions.settle(version);
            deps.flushes
                .on_durable_write(deps.cx, deps.replicas, &self.versions);
        } else {
            self.versions.settle(version);
            let body = match enters_backlog {
                true => slot.write.body.clone(),
                // The slot is removed below.
                false => std::mem::replace(&mut slot.write.body, Body::Trim),
            };
            let write = BlockWrite { body, ..slot.write };
            deps.flushes
                .retain(deps.cx, deps.replicas, &self.versions, write);
        }
        if enters_backlog {
            self.backlog_writes += 1;
            self.backlog_bytes += bytes;
            // Checked for each write, because a group that resumes acknowledges many at once.
            if self.backlog_writes > BACKLOG_WRITES_MAX || self.backlog_bytes > BACKLOG_BYTES_MAX {
                deps.replicas.count_all_targets();
            }
        } else {
            self.slots.remove(key);
        }
        if matches!(owner, WriteOwner::Op(_)) {
            self.partial.on_overwritten(range, version);
        }
        self.complete(deps.cx, deps.ops, owner, error);
    }

    /// Every in-sync member has responded, and at least one rejected the write.
    fn settle_rejected(&mut self, deps: &mut WriteDeps<'_>, key: Key) -> Result<(), WriteFault> {
        let Some(slot) = self.slots.get_mut(key) else {
            return Ok(());
        };
        let group = deps.replicas.group(slot.write.group);
        let (members, targets) = (slot.members(group), slot.targets(group));
        let (is_replay, is_corrupt) = (slot.is_replay(), slot.is_corrupt());
        let responses = &mut slot.responses;
        let full = responses.rejected.intersection(members);
        if !full.covers(members) && !is_corrupt {
            // Normally the full members are excluded. If too few would remain, every later write
            // would wait for space, even one that frees some. The others are then excluded instead
            // and rebuilt without this write, which fails. A replayed write must survive (R5).
            let applied = members.without(full);
            let enough = is_replay || applied.len() >= deps.cx.min_replicas();
            let excluded = if enough { full } else { applied };
            return Err(WriteFault::ExcludeMembers(excluded));
        }
        if is_replay {
            // The write was acknowledged before, so it waits for space.
            responses.sent = responses.sent.without(full);
            responses.rejected = PeerSet::EMPTY;
            for peer in full.iter() {
                deps.replicas
                    .peer_mut(peer)
                    .pause(deps.cx.after(BUSY_BACKOFF));
            }
            return Ok(());
        }
        if !targets.is_empty() {
            // Targets may have applied the write, so they are excluded before it fails. A target
            // that returns or is promoted first is sent the write again, and that response counts.
            responses.sent = responses
                .sent
                .without(responses.applied.intersection(targets));
            responses.applied = responses.applied.without(targets);
            return Err(WriteFault::ExcludeTargets(targets));
        }
        let (owner, group) = (slot.owner, slot.write.group);
        self.partial.on_write_ended(slot.write.range);
        self.versions.settle(slot.write.version);
        self.slots.remove(key);
        if !is_corrupt {
            self.complete(deps.cx, deps.ops, owner, Some(ClientError::NoSpace));
            return Ok(());
        }
        tracing::error!(volume = %deps.cx.volume(),
            "write failed: its data was corrupted in memory before it reached all replicas; test this machine's memory");
        deps.flushes.mark_dirty();
        self.complete(deps.cx, deps.ops, owner, Some(ClientError::Io));
        Err(WriteFault::Corrupt { group })
    }

    /// Reports the result of a write to its owner.
    fn complete(
        &mut self,
        cx: &mut Context,
        ops: &mut ClientOps,
        owner: WriteOwner,
        error: Option<ClientError>,
    ) {
        self.settled = true;
        match owner {
            WriteOwner::Op(op) => ops.complete_part(cx, op, error),
            WriteOwner::Rmw(key) => {
                if let Some(op) = self.partial.finish(key) {
                    ops.complete_part(cx, op, error);
                }
            }
            WriteOwner::Replay => {
                cx.stats.writes_replayed += 1;
                cx.wake();
            }
        }
    }

    #[cfg(debug_assertions)]
    pub fn check_invariants(&self, cx: &Context) {
        let mut backlog = (0, 0);
        for (_, slot) in self.slots.iter() {
            assert!(
                slot.responses.sent.covers(slot.responses.applied),
                "a replica applied a write that it was not sent"
            );
            assert_eq!(
                slot.write.group,
                cx.group_of(slot.write.range.chunk),
                "a write missed a split"
            );
            if slot.acknowledged {
                backlog = (backlog.0 + 1, backlog.1 + slot.write.memory_bytes());
            }
        }
        assert_eq!(
            backlog,
            (self.backlog_writes, self.backlog_bytes),
            "the backlog counters are wrong"
        );
        if cx.phase() == crate::engine::common::Phase::Serving && !any_planted() {
            self.partial
                .check_invariants(in_flight(&self.slots).map(|s| s.write.range));
        }
    }
}

fn in_flight(slots: &Slab<Slot>) -> impl Iterator<Item = &Slot> {
    slots.iter().map(|(_, s)| s).filter(|s| !s.acknowledged)
}

#[cfg(test)]
impl WriteTracker {
    pub fn backlog_data_bytes(&self) -> usize {
        self.slots
            .iter()
            .filter(|(_, s)| s.acknowledged)
            .map(|(_, s)| s.write.range.byte_len())
            .sum()
    }

    pub fn corrupt_all(&mut self) {
        self.slots.iter_mut().for_each(|(_, s)| s.write.corrupt());
    }
}
