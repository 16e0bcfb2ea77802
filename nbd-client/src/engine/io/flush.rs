//! The flush tracker (R5): flushes, the watermark (R2), and the reporting of possible data loss.
//!
//! Invariants:
//! - One flush runs at a time. Requests that arrive meanwhile are covered by the next one, or by a
//!   predicted one that only durable writes have followed.
//! - A flush completes when every in-sync member and counted target of the current configuration
//!   has responded to it.
//! - A flush takes its watermark when it starts, and *confirms* it when it completes. Later flushes
//!   carry it to in-sync members only, because a target may lack writes below it.
//! - A write is retained until a flush that started after its acknowledgement has completed.
//! - If unflushed writes may be lost, the next user flush fails. [`SessionCommand::Loss`] records
//!   that before anything is flushed, so that it outlives the session. The record is cleared one
//!   flush after the failed one, when the error has left this process.
//! - A flush that follows only durable writes is *elided*: they were durable on every in-sync
//!   member before their acknowledgement (R3). An occasional real flush moves the watermark, even
//!   if the client never flushes.

use ashlar_platform::invariant;
use ashlar_platform::planted::{PlantedBug, planted};
use ashlar_proto::ids::{ReplicaState, Version};
use ashlar_proto::wire::{Flush, RequestBody};

use super::block_write::BlockWrite;
use super::commits::{CommitPattern, Forecast};
use super::retention::{RetainedWrites, TombstonePins};
use crate::engine::api::{ClientError, ClientReply, SessionCommand};
use crate::engine::common::{Context, PeerId, PeerSet, Phase, Role, VersionWindow};
use crate::engine::replicas::{Group, Peer, Purpose, ReplicaSet};

/// Consecutive flushes that may be elided.
const ELIDED_MAX: u32 = 64;
/// Durable writes that trigger a background flush. This bounds the work of a reconciliation (R2).
const DURABLE_WRITES_MAX: u32 = 4096;
/// Trimmed blocks that trigger one. A trim retains no data, but reconciliation lists all its blocks.
const TRIMMED_BLOCKS_MAX: u64 = 16 * 1024;

#[derive(Clone, Copy, Debug)]
pub struct FlushWaiter {
    pub tag: u64,
    /// False for [`ClientOp::Persist`](crate::engine::ClientOp::Persist), which reports no loss.
    pub is_user: bool,
}

#[derive(Debug)]
struct RunningFlush {
    number: u64,
    /// It covers the retained writes before this position.
    retained_end: u64,
    watermark: Version,
    /// Reads completed before it started.
    reads: u64,
    /// It covers large trims, so another flush follows to give the replicas its watermark.
    covers_trims: bool,
    sent: PeerSet,
    flushed: PeerSet,
    waiters: Vec<FlushWaiter>,
}

#[derive(Debug, Default)]
pub struct FlushTracker {
    running: Option<RunningFlush>,
    /// Requests that wait for the next flush.
    waiters: Vec<FlushWaiter>,
    last_started: u64,
    last_completed: u64,
    /// Replicas may have received volatile data since the last flush started.
    dirty: bool,
    confirmed: Version,
    retained: RetainedWrites,
    tombstone_pins: TombstonePins,
    pattern: CommitPattern,
    /// The number of the last flush that the pattern started.
    predicted: u64,
    // Counted since the last flush started.
    elided: u32,
    durable_writes: u32,
    trimmed_blocks: u64,
    /// A user flush fails if it covers the retained writes up to this position.
    unreported_loss: Option<u64>,
    /// The last flush reported a loss.
    loss_reported: bool,
}

impl FlushTracker {
    pub fn new(unreported_loss: bool) -> Self {
        Self {
            unreported_loss: unreported_loss.then_some(0),
            ..Self::default()
        }
    }

    /// Takes over the watermark of the replicas at the end of an open.
    pub fn on_opened(&mut self, cx: &Context, replicas: &ReplicaSet) {
        let watermarks = replicas
            .in_sync()
            .iter()
            .map(|p| replicas.peer(p).watermark());
        self.confirmed = watermarks.max().unwrap_or_default();
        self.dirty = !cx.attachment.is_clean();
    }

    // Queries.

    pub fn is_running(&self) -> bool {
        self.running.is_some()
    }

    pub fn last_started(&self) -> u64 {
        self.last_started
    }

    /// Every write at or below this version is durable on every in-sync replica.
    pub fn confirmed(&self) -> Version {
        self.confirmed
    }

    pub fn has_unflushed_writes(&self) -> bool {
        self.dirty || !self.retained.is_empty()
    }

    /// Whether the retained writes have reached their memory limit.
    pub fn is_full(&self, cx: &Context) -> bool {
        cx.stats.retained_bytes >= cx.config().retained_bytes_max
    }

    /// Whether the writes of earlier sessions, which this one cannot replay, are durable.
    pub fn is_history_durable(&self, cx: &Context) -> bool {
        cx.attachment.is_clean() || self.last_completed > 0
    }

    /// Whether a flush could clear the suspect marks from which an evicted client will learn that
    /// it lost writes (R11). A maintenance attachment leaves such replicas untouched.
    pub fn may_hide_loss(&self, cx: &Context) -> bool {
        cx.view().absent.is_some()
            && !self.is_history_durable(cx)
            && !planted(PlantedBug::CareEndsSuspicion)
    }

    pub(super) fn replayable(&self, g: usize) -> Vec<BlockWrite> {
        self.retained.intact(g).cloned().collect()
    }

    pub fn tombstone_pins(&mut self) -> &mut TombstonePins {
        &mut self.tombstone_pins
    }

    // Writes.

    /// Counts a client write, and returns whether to make it durable. `is_alone`: no other is in flight.
    #[inline]
    pub fn forecast(&mut self, bytes: usize, is_alone: bool) -> Forecast {
        self.pattern.on_write(bytes, is_alone)
    }

    /// Flushes the earlier writes of a commit whose last write has just been sent.
    pub fn start_predicted(
        &mut self,
        cx: &mut Context,
        replicas: &mut ReplicaSet,
        versions: &VersionWindow,
    ) {
        if self.pattern.has_earlier_writes() && self.dirty && !self.is_running() {
            self.start(cx, replicas, versions);
            self.predicted = self.last_started;
        }
    }

    /// Keeps the next flush from being elided.
    pub fn mark_dirty(&mut self) {
        self.dirty = true;
    }

    /// Counts the blocks of an acknowledged trim.
    pub(super) fn count_trimmed(&mut self, blocks: u16) {
        self.trimmed_blocks += u64::from(blocks);
    }

    /// A write was acknowledged that is not durable yet.
    #[inline]
    pub(super) fn retain(
        &mut self,
        cx: &mut Context,
        replicas: &mut ReplicaSet,
        versions: &VersionWindow,
        write: BlockWrite,
    ) {
        self.dirty = true;
        if !planted(PlantedBug::ForgetUnflushed) {
            self.retained.push(cx, write);
            self.limit_retained(cx, replicas, versions);
        }
    }

    pub(super) fn on_durable_write(
        &mut self,
        cx: &mut Context,
        replicas: &mut ReplicaSet,
        versions: &VersionWindow,
    ) {
        self.durable_writes = self.durable_writes.saturating_add(1);
        let is_due =
            self.durable_writes >= DURABLE_WRITES_MAX || self.trimmed_blocks >= TRIMMED_BLOCKS_MAX;
        if is_due && cx.phase() == Phase::Serving {
            self.start_in_background(cx, replicas, versions);
        }
    }

    /// Runs after each retained write and each flush. At the limit no request is admitted, so the
    /// client could not request the flush itself.
    fn limit_retained(
        &mut self,
        cx: &mut Context,
        replicas: &mut ReplicaSet,
        versions: &VersionWindow,
    ) {
        let is_due = self.retained.needs_flush(cx) || self.trimmed_blocks >= TRIMMED_BLOCKS_MAX;
        if is_due && cx.phase() == Phase::Serving {
            self.start_in_background(cx, replicas, versions);
        }
    }

    // Flushes.

    pub fn on_request(
        &mut self,
        cx: &mut Context,
        replicas: &mut ReplicaSet,
        versions: &VersionWindow,
        waiter: FlushWaiter,
    ) {
        if cx.role() == Role::Reader {
            return cx.reply(waiter.tag, Ok(ClientReply::Done));
        }
        self.pattern.on_flush(cx, replicas);
        let watermark_lags = self.elided >= ELIDED_MAX && versions.settled_below() > self.confirmed;
        let is_durable = !self.dirty && !self.is_running() && self.unreported_loss.is_none();
        if (is_durable && !watermark_lags) || planted(PlantedBug::FlushWithoutAsking) {
            self.elided += 1;
            cx.stats.flushes += 1;
            cx.stats.flushes_spared += 1;
            return cx.reply(waiter.tag, Ok(ClientReply::Done));
        }
        if let Some(flush) = &mut self.running
            && flush.number == self.predicted
            && !self.dirty
        {
            return flush.waiters.push(waiter);
        }
        self.waiters.push(waiter);
        self.start(cx, replicas, versions);
    }

    /// Allocates a flush number. Flushes before an exclusion take one, too, but confirm nothing.
    pub fn allocate_number(&mut self) -> u64 {
        self.last_started += 1;
        self.last_started
    }

    /// Starts a flush of all acknowledged writes, unless a flush is running.
    pub fn start(&mut self, cx: &mut Context, replicas: &mut ReplicaSet, versions: &VersionWindow) {
        if self.is_running() {
            return;
        }
        self.dirty = false;
        (self.elided, self.durable_writes) = (0, 0);
        self.running = Some(RunningFlush {
            number: self.allocate_number(),
            retained_end: self.retained.end(),
            watermark: versions.settled_below(),
            reads: cx.stats.reads,
            covers_trims: std::mem::take(&mut self.trimmed_blocks) >= TRIMMED_BLOCKS_MAX,
            sent: PeerSet::EMPTY,
            flushed: PeerSet::EMPTY,
            waiters: std::mem::take(&mut self.waiters),
        });
        self.poll(cx, replicas, versions);
    }

    fn start_in_background(
        &mut self,
        cx: &mut Context,
        replicas: &mut ReplicaSet,
        versions: &VersionWindow,
    ) {
        cx.stats.background_flushes += u64::from(!self.is_running());
        self.start(cx, replicas, versions);
    }

    /// The lowest number of a flush that covers every write acknowledged so far. A running flush
    /// may have started before the last acknowledgement.
    pub fn barrier(&self) -> u64 {
        self.last_started + 1
    }

    /// Returns whether a flush has passed the [barrier](Self::barrier), and starts one if needed.
    pub fn poll_barrier(
        &mut self,
        cx: &mut Context,
        replicas: &mut ReplicaSet,
        versions: &VersionWindow,
        barrier: u64,
    ) -> bool {
        if self.last_completed < barrier {
            self.start(cx, replicas, versions);
        }
        self.last_completed >= barrier
    }

    /// Flushes after an open or a recovery, because the client may not flush for a long time. Until
    /// then, the next open would not rely on a suspect replica (R1), and a power loss would lose
    /// the writes that only the previous primary retained.
    pub fn flush_suspects(
        &mut self,
        cx: &mut Context,
        replicas: &mut ReplicaSet,
        versions: &VersionWindow,
    ) {
        if !self.is_history_durable(cx) || replicas.any(replicas.in_sync(), Peer::is_suspect) {
            self.start_in_background(cx, replicas, versions);
        }
    }

    /// Sends the missing requests of the running flush, or completes it.
    pub fn poll(&mut self, cx: &mut Context, replicas: &mut ReplicaSet, versions: &VersionWindow) {
        let Some(flush) = &mut self.running else {
            return;
        };
        // During a recovery, replicas may lack writes that the flush would declare durable.
        if replicas.is_recovering() {
            return;
        }
        let required = replicas.union(Group::required);
        if flush.flushed.covers(required)
            || (planted(PlantedBug::FlushAnsweredByOne) && !flush.flushed.is_empty())
        {
            return self.complete(cx, replicas, versions);
        }
        let recipients = replicas.usable(cx, required.without(flush.sent));
        flush.sent = flush.sent.union(recipients);
        let number = flush.number;
        for peer in recipients.iter() {
            let body = self.request_for(cx, replicas, versions, peer);
            replicas.send(cx, peer, Purpose::Flush { number }, body);
        }
    }

    /// A Flush request, with the watermark and the tombstone limit that apply to this peer.
    pub fn request_for(
        &self,
        cx: &Context,
        replicas: &ReplicaSet,
        versions: &VersionWindow,
        peer: PeerId,
    ) -> RequestBody {
        let out_of_sync = replicas.union(|g| g.members_where(|s| s != ReplicaState::InSync));
        let watermark = if planted(PlantedBug::WatermarkTooEarly) {
            versions.settled_below()
        } else if !out_of_sync.contains(peer) || planted(PlantedBug::WatermarkToTargets) {
            self.confirmed
        } else {
            Version::ZERO
        };
        let forget_below = if out_of_sync.is_empty() {
            // Tombstones above the floor are kept, so that reconciliation can restore them (R12).
            let floor = cx.view().floor.as_ref();
            let limit = floor.map_or(self.confirmed, |f| f.watermark.min(self.confirmed));
            self.tombstone_pins.limit(limit)
        } else {
            Version::ZERO
        };
        invariant!(
            forget_below <= watermark,
            "tombstones above the watermark are kept"
        );
        RequestBody::Flush(Flush {
            watermark,
            forget_below,
        })
    }

    pub fn on_flushed(
        &mut self,
        cx: &mut Context,
        replicas: &mut ReplicaSet,
        versions: &VersionWindow,
        peer: PeerId,
        number: u64,
    ) {
        if let Some(flush) = &mut self.running
            && flush.number == number
            && flush.sent.contains(peer)
        {
            flush.flushed.insert(peer);
            self.poll(cx, replicas, versions);
        }
    }

    pub fn on_aborted(&mut self, cx: &mut Context, peer: PeerId, number: u64) {
        if self.running.as_ref().is_some_and(|f| f.number == number) {
            self.discard_responses(PeerSet::from_iter([peer]));
            cx.wake();
        }
    }

    /// Makes these peers repeat the running flush.
    pub fn discard_responses(&mut self, peers: PeerSet) {
        if let Some(flush) = &mut self.running {
            flush.sent = flush.sent.without(peers);
            flush.flushed = flush.flushed.without(peers);
        }
    }

    /// Drops the running flush of a session that has served no request.
    pub fn cancel(&mut self) {
        self.running = None;
    }

    fn complete(&mut self, cx: &mut Context, replicas: &mut ReplicaSet, versions: &VersionWindow) {
        let Some(flush) = self.running.take() else {
            return;
        };
        // Sequences, because only this session assigns them.
        let is_settled = flush.watermark.sequence <= versions.settled_below().sequence;
        let is_sound = invariant!(
            is_settled,
            "the watermark stays below every write in flight"
        ) && invariant!(
            flush.number > self.last_completed,
            "flushes complete in order"
        ) && invariant!(
            flush.sent.covers(flush.flushed),
            "a replica that flushed was sent the flush"
        );
        if !is_sound {
            return;
        }
        self.last_completed = flush.number;
        self.confirmed = self.confirmed.max(flush.watermark);
        self.retained.release(cx, flush.retained_end, flush.reads);
        if self.loss_reported && self.unreported_loss.is_none() {
            cx.emit(SessionCommand::Loss { untold: false });
        }
        let has_user = flush.waiters.iter().any(|w| w.is_user);
        let is_covered = |end: &mut u64| has_user && *end <= flush.retained_end;
        self.loss_reported = self.unreported_loss.take_if(is_covered).is_some();
        for waiter in flush.waiters {
            cx.stats.flushes += 1;
            let result = match self.loss_reported && waiter.is_user {
                true => Err(ClientError::Io),
                false => Ok(ClientReply::Done),
            };
            cx.reply(waiter.tag, result);
        }
        cx.wake();
        if !self.waiters.is_empty() {
            self.start(cx, replicas, versions);
        }
        self.limit_retained(cx, replicas, versions);
        if self.loss_reported || (flush.covers_trims && cx.phase() == Phase::Serving) {
            self.start_in_background(cx, replicas, versions);
        }
    }

    /// Assigns the retained writes to their chunks' new groups (G2).
    pub fn split_groups(&mut self, cx: &Context) {
        self.retained.split_groups(cx);
    }

    // Data loss.

    /// Records a loss if this session resumes the users of a dead process, and all replicas of a
    /// group lost power since the last flush. Only that process had retained the writes.
    pub fn check_resumed(&mut self, cx: &mut Context, replicas: &ReplicaSet) {
        if cx.config().resumed && !cx.attachment.is_clean() && replicas.has_suspect_group() {
            self.record_loss(cx, 0);
        }
    }

    /// After a power loss, records a loss if the writes of earlier sessions were not durable yet.
    pub fn check_history(&mut self, cx: &mut Context) {
        // A session that only prepares the volume for readers has no users to notify.
        if cx.role() == Role::Primary && !self.is_history_durable(cx) {
            self.record_loss(cx, 0);
        }
    }

    /// After a power loss, records a loss if a retained write of the group cannot be replayed.
    pub fn check_retained(&mut self, cx: &mut Context, g: usize) {
        if let Some(end) = self.retained.end_of_corruption(g) {
            self.record_loss(cx, end);
        }
    }

    fn record_loss(&mut self, cx: &mut Context, retained_end: u64) {
        tracing::error!(volume = %cx.volume(),
            "all replicas lost power, and unflushed writes may be lost. The next flush will fail. Check the file system or application data");
        self.unreported_loss = self.unreported_loss.max(Some(retained_end));
        if !planted(PlantedBug::LossForgotten) {
            cx.emit(SessionCommand::Loss { untold: true });
        }
    }

    #[cfg(debug_assertions)]
    pub fn check_invariants(&self, cx: &Context) {
        assert!(
            cx.phase() != Phase::Serving || !self.is_full(cx) || self.is_running(),
            "retained writes block admission, but no flush is running"
        );
    }

    #[cfg(test)]
    pub fn corrupt_retained(&mut self, count: usize) {
        self.retained.corrupt_oldest(count);
    }
}
