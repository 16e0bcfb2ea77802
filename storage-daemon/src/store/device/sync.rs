//! Group commit: one fdatasync serves many waiters.
//!
//! Invariants:
//! - At most one sync is in flight.
//! - A waiter is served by a sync submitted after it began to wait, or by the one in flight if no
//!   write has completed since its submission.
//! - A sync waits for the durable writes that had arrived when it became due, and for no later ones.

use ashlar_platform::clock::Time;
use ashlar_platform::disk::DiskCommand;

use super::io_queue::{IoOwner, IoQueue};
use super::pacing::Pacer;
use crate::store::api::StoreCommand;
use crate::store::index::Slot;
use crate::store::request::{Answer, respond};
use crate::store::wal::Wal;

/// The continuation of a sync.
#[derive(Debug)]
pub(crate) enum SyncAction {
    Reply(u64, Answer),
    Superblock,
    Slots,
    WriteBack,
    Checkpoint,
    /// Slot and number of the replica.
    Flatten(Slot, u64),
    HighWater,
    /// No action beyond advancing the durable sequence.
    Marker,
    Shutdown,
    Recovery,
}

/// The sync in flight, its waiters, and the waiters for the next one.
#[derive(Default)]
pub(crate) struct Syncer {
    waiting: Vec<SyncAction>,
    current: Vec<SyncAction>,
    in_flight: bool,
    covers: u64,
    /// The batch that the next sync waits for.
    awaited: Option<u64>,
    /// Something was written since the last sync was submitted.
    dirty: bool,

    count: u64,
}

impl Syncer {
    pub(crate) fn take_replies(&mut self) -> Vec<u64> {
        let all = self.waiting.drain(..).chain(self.current.drain(..));
        all.filter_map(|a| {
            if let SyncAction::Reply(tag, _) = a {
                Some(tag)
            } else {
                None
            }
        })
        .collect()
    }

    /// Ensures that some sync will complete, regardless of what it covers.
    pub(crate) fn request_any(&mut self) {
        if !self.in_flight && self.waiting.is_empty() {
            self.waiting.push(SyncAction::Marker);
        }
    }

    pub(crate) fn is_idle(&self) -> bool {
        !self.in_flight && self.waiting.is_empty()
    }

    /// Whether a reply waits for a sync that cannot start until the one in flight ends.
    #[inline]
    pub(crate) fn has_queued_reply(&self) -> bool {
        self.in_flight && (self.waiting.iter()).any(|a| matches!(a, SyncAction::Reply(..)))
    }

    /// Number of syncs submitted.
    pub(crate) fn count(&self) -> u64 {
        self.count
    }

    /// Records a completed write that is not durable yet.
    #[inline]
    pub(crate) fn mark_dirty(&mut self) {
        self.dirty = true;
    }

    /// Schedules `action` for when all completed writes are durable. If they already are, returns
    /// it for the caller to run.
    #[must_use]
    #[inline]
    pub(crate) fn request(&mut self, action: SyncAction) -> Option<SyncAction> {
        if self.dirty || !self.waiting.is_empty() {
            self.waiting.push(action);
        } else if self.in_flight {
            self.current.push(action);
        } else {
            return Some(action);
        }
        None
    }

    /// Schedules `action` after a new sync, even if nothing else requires one.
    pub(crate) fn request_after_write(&mut self, action: SyncAction) {
        self.dirty = true;
        self.waiting.push(action);
    }

    /// Makes all completed writes durable, with no follow-up action.
    pub(crate) fn request_marker(&mut self) {
        let _ = self.request(SyncAction::Marker);
    }

    /// Replies once all completed writes are durable.
    #[inline]
    pub(crate) fn reply_when_durable(
        &mut self,
        tag: u64,
        answer: Answer,
        out: &mut Vec<StoreCommand>,
    ) {
        if let Some(SyncAction::Reply(tag, answer)) = self.request(SyncAction::Reply(tag, answer)) {
            respond(out, tag, Ok(answer.into_reply()));
        }
    }

    /// Delays a reply until the sync in flight, if any, completes. This is backpressure only: that
    /// sync does not make the acknowledged write durable.
    #[inline]
    pub(crate) fn reply_after_current(
        &mut self,
        tag: u64,
        answer: Answer,
        out: &mut Vec<StoreCommand>,
    ) {
        if self.in_flight {
            self.current.push(SyncAction::Reply(tag, answer));
        } else {
            respond(out, tag, Ok(answer.into_reply()));
        }
    }

    /// Submits a sync if one is needed and none is in flight. It covers the completed batches.
    #[inline]
    pub(crate) fn start(
        &mut self,
        io: &mut IoQueue,
        pacer: &mut Pacer,
        now: Time,
        wal: &Wal,
        out: &mut Vec<StoreCommand>,
    ) {
        if self.in_flight || self.waiting.is_empty() {
            return;
        }
        if wal.completed() < *self.awaited.get_or_insert_with(|| wal.imminent_commit()) {
            return;
        }
        self.awaited = None;
        std::mem::swap(&mut self.waiting, &mut self.current);
        self.in_flight = true;
        self.dirty = false;
        self.covers = wal.completed();
        self.count += 1;
        pacer.sync_begins(now);
        let token = io.token(IoOwner::Sync);
        out.push(StoreCommand::Disk(DiskCommand::Sync { token }));
    }

    /// Completes the sync in flight. Returns the last batch it covers and the actions to run.
    pub(crate) fn complete(&mut self) -> (u64, Vec<SyncAction>) {
        self.in_flight = false;
        (self.covers, std::mem::take(&mut self.current))
    }
}
