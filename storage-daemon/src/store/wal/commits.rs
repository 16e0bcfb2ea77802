//! How the WAL shortens the waits of commits (docs/internals/commits.md, Q9 and Q10).
//!
//! Invariant: no acknowledgement depends on a write-out, so a caller of the store may omit them.

use std::time::Duration;

use ashlar_platform::clock::Time;
use ashlar_platform::mutants::Mutant;

use super::Wal;
use crate::store::device::Device;
use crate::store::index::Slot;

/// After a flush, a replica is expected to flush again for this long.
const COMMITTING: Duration = Duration::from_secs(1);
/// A write-out is worth a device request if it begins at least 1/N of a sync's time before the sync.
const LEAD_SHARE: u32 = 8;
/// Write-outs between the starts of two syncs.
const WRITE_OUTS_MAX: u8 = 4;
/// If more replicas share a sync, its single write is cheaper than write-outs.
const WRITERS_MAX: u32 = 2;
/// After a change of the writing replica, so many batches are not written directly.
const SHARED_BATCHES: u64 = 8;

/// When one replica writes and flushes.
#[derive(Clone, Debug, Default)]
pub(crate) struct Rhythm {
    last_write: Time,
    /// Until then, its batches are written out at once.
    early_until: Time,
    /// The number of the sync that follows its last write.
    sync: u64,
}

/// The replicas that write to the WAL, and the write-outs for them.
#[derive(Debug, Default)]
pub(crate) struct Commits {
    last_writer: Option<Slot>,
    /// The first batch that may be written directly.
    pub(super) unshared_from: u64,
    /// The syncs that have started, and when the last one did.
    syncs: u64,
    sync_began: Time,
    /// What the last sync that covered a batch took.
    sync_time: Duration,
    /// Replicas that wrote for the next sync, and for the last one.
    writers: (u32, u32),
    /// The newest batch that is to be written out at once.
    early: u64,
    /// The newest batch that a write-out or a sync has taken.
    taken: u64,
    write_outs: u8,
    is_write_out_due: bool,
}

impl Wal {
    /// Records that a client's write joins the open batch.
    #[inline]
    pub(crate) fn on_client_write(&mut self, now: Time, slot: Slot, rhythm: &mut Rhythm) {
        let commits = &mut self.commits;
        if (commits.last_writer.replace(slot)).is_some_and(|last| last != slot) {
            commits.unshared_from = self.next_sequence + SHARED_BATCHES;
        }
        let sync = commits.syncs + 1;
        commits.writers.0 += u32::from(std::mem::replace(&mut rhythm.sync, sync) != sync);
        rhythm.last_write = now;
        if now < rhythm.early_until {
            commits.early = self.next_sequence;
        }
    }

    /// Judges by a replica's flush whether a write-out of its last batch would have paid.
    pub(crate) fn on_client_flush(&self, now: Time, rhythm: &mut Rhythm) {
        let pays = now.since(rhythm.last_write) >= self.commits.sync_time / LEAD_SHARE;
        rhythm.early_until = if pays { now.after(COMMITTING) } else { Time(0) };
    }

    /// Completes a sync of the batches up to `covers`.
    pub(crate) fn on_sync_ended(&mut self, now: Time, covers: u64) {
        if covers > self.durable {
            self.commits.sync_time = now.since(self.commits.sync_began);
        }
        self.synced(covers);
    }

    /// Decides on a write-out. Any sync that was due has started.
    #[inline]
    pub(crate) fn plan_write_out(&mut self, device: &mut Device) {
        let commits = &mut self.commits;
        if commits.syncs != device.sync.count() {
            (commits.syncs, commits.sync_began) = (device.sync.count(), device.now);
            commits.writers = (0, commits.writers.0);
            (commits.taken, commits.write_outs) = (self.completed, 0);
            commits.is_write_out_due = false;
        }
        let taken = commits.taken.max(self.durable);
        let is_wanted = (taken < commits.early && commits.early <= self.completed)
            || (taken < self.completed && device.sync.has_queued_reply());
        let is_crowded = commits.writers.0.max(commits.writers.1) > WRITERS_MAX;
        if !is_wanted || is_crowded || commits.write_outs >= WRITE_OUTS_MAX {
            return;
        }
        commits.taken = self.completed;
        commits.write_outs += 1;
        commits.is_write_out_due = true;
        device.pacer.on_written_out();
        if Mutant::WriteOutSyncs.is_active() {
            self.synced(self.completed);
        }
    }

    /// Whether a write-out has become due since the last call.
    #[inline]
    pub(crate) fn take_write_out(&mut self) -> bool {
        std::mem::take(&mut self.commits.is_write_out_due)
    }
}
