//! What the engine's scheduler needs to know of the store (docs/internals/scheduling.md).
//!
//! A write-back pass frees the WAL in one piece, after seconds on a slow disk. Bulk writers would
//! fill the WAL meanwhile, and then block every volume. The *quota* instead admits them in
//! proportion to the progress of the pass.

use ashlar_platform::disk::IoToken;
use ashlar_proto::ids::PAGE_SIZE;
use ashlar_proto::wire::MAX_PAYLOAD;

use super::Store;
use super::device::io_queue::IoOwner;
use super::writeback::policy::wal_fill;

/// The most quota that can be saved up, in bytes.
const SAVED_MAX: f64 = (1 << 20) as f64;
/// The most that can be owed, so that writes which bypass the quota cannot starve the others.
const OWED_MAX: f64 = (256 << 10) as f64;
/// The WAL fill up to which a flow that has the disk to itself needs no quota, so that the WAL
/// absorbs its bursts.
const BURST_FILL: f64 = 0.5;
/// The WAL fill from which write-back is urgent.
const URGENT_FILL: f64 = 0.85;

/// Background work of the store.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Job {
    /// Write-back and its checkpoint.
    WriteBack,
    /// Coalescing, after a snapshot deletion.
    Coalesce,
    /// Flattening of a clone.
    Flatten,
}

/// How far write-back lags.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Pressure {
    /// The WAL quota is used up.
    pub wal_is_scarce: bool,
    /// Free pages are short, so overwrites of whole pages go through the WAL, too.
    pub logs_pages: bool,
    /// The WAL is nearly full.
    pub is_urgent: bool,
    /// A request waits for a background job.
    pub is_blocking: bool,
}

/// See the module.
#[derive(Default)]
pub(super) struct WalQuota {
    bytes: f64,
    /// The totals at the last update.
    logged: u64,
    written_back: u64,
    /// The last write-back pass in which it ran out.
    spent_in: Option<u64>,
}

impl WalQuota {
    #[inline]
    pub(super) fn was_spent_in(&self, pass: u64) -> bool {
        self.spent_in == Some(pass)
    }

    /// Returns whether quota is left. A byte written back earns between 1.5 bytes in a WAL at its
    /// threshold and 0.5 in a half-full one, so the fill settles in between.
    fn update(&mut self, fill: Option<f64>, logged: u64, written_back: u64) -> bool {
        let spent = logged.saturating_sub(self.logged) as f64;
        let earned = written_back.saturating_sub(self.written_back) as f64;
        (self.logged, self.written_back) = (logged, written_back.max(self.written_back));
        self.bytes = fill.map_or(SAVED_MAX, |fill| {
            let rate = (1.5 - 2.0 * fill).max(0.5);
            (self.bytes + earned * rate - spent).clamp(-OWED_MAX, SAVED_MAX)
        });
        self.bytes > 0.0
    }
}

impl Store {
    /// The job that a disk command in flight belongs to.
    pub fn job_of(&self, token: IoToken) -> Option<Job> {
        match self.device.io.owner(token)? {
            IoOwner::WriteBackRead(_) | IoOwner::WriteBackWrite | IoOwner::Checkpoint => {
                Some(Job::WriteBack)
            }
            IoOwner::CoalesceRead(_) => Some(Job::Coalesce),
            IoOwner::FlattenRead(_) => Some(Job::Flatten),
            IoOwner::Sectors { first, .. } => self.job_loading(first),
            _ => None,
        }
    }

    /// The job that waits for a sector block.
    fn job_loading(&self, block: u32) -> Option<Job> {
        if self.write_back.is_loading(block) {
            Some(Job::WriteBack)
        } else if self.jobs.coalescer.is_loading(block) {
            Some(Job::Coalesce)
        } else {
            (self.jobs.flattener.is_loading(block)).then_some(Job::Flatten)
        }
    }

    /// Updates the WAL quota, and returns the pressure. `is_shared` is whether flows compete.
    pub fn pressure(&mut self, is_shared: bool) -> Pressure {
        let (load, wal) = (self.load(), &self.contents.wal);
        // Without a pass, nothing would earn quota.
        let fill = wal_fill(&self.device.config, wal).filter(|_| load.writing_back);
        let (freed, advanced) = self.write_back.wal_progress();
        let pages = (MAX_PAYLOAD / PAGE_SIZE) as u32;
        let paced = fill.filter(|fill| is_shared || *fill > BURST_FILL);
        let wal_is_scarce = !self
            .quota
            .update(paced, freed + wal.used(), freed + advanced);
        if wal_is_scarce {
            self.quota.spent_in = Some(load.passes_started);
        }
        Pressure {
            wal_is_scarce,
            logs_pages: !self.contents.allocator.can_replace(pages),
            is_urgent: fill.is_some_and(|fill| fill > URGENT_FILL),
            is_blocking: load.updates_queued
                || (self.loader.awaited()).any(|block| self.job_loading(block).is_some())
                || load.out_of_pages
                || load.dropping_replica
                || !load.ready,
        }
    }

    /// Makes the next tick start a sync, unless one is running.
    pub fn request_sync(&mut self) {
        if self.is_ready() {
            self.device.sync.request_any();
        }
    }
}
