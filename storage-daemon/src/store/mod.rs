//! The crash-safe chunk store of one disk (docs/internals/store.md), sans-IO.
//!
//! [`Store`] only dispatches events. Each component owns its state, and its method signatures name
//! what it borrows. From the top down:
//!
//! | Module | Types | Job |
//! |---|---|---|
//! | `dispatch` | `Store` | Routes requests and completions, orders background work |
//! | `pressure` | `WalQuota` | Informs the engine's scheduler |
//! | `recovery`, `mkfs` | `Recovery` | Opens and formats a disk |
//! | `scrub` | `MetadataScrub` | Finds corrupt metadata while memory can replace it |
//! | `updates` | `UpdateQueue`, `Staging` | Writes, trims, flushes and rebuild data |
//! | `reads`, `listing` | `Reads` | Reads, digests, diffs and space accounting |
//! | `replica_slots` | `ReplicaSlots` | Creates, fences, configures and drops replicas |
//! | `writeback` | `WriteBack` | Moves blocks from the WAL to data pages |
//! | `checkpoint` | `Checkpointer` | Persists the index for a fast open |
//! | `tombstones` | `TombstoneTable` | Keeps tombstones outside the WAL |
//! | `snapshots` | `Coalescer`, `Flattener` | Coalesces layers and flattens clones |
//! | `space` | `Allocator`, `Reclaimer`, `HighWater`, `Discarder`, `Shedder`, `LayoutUpdater` | Manages free pages |
//! | `contents` | `Contents`, `SectorLoader` | Block lookup, admission and record append |
//! | `index`, `wal` | `Index`, `SectorCache`, `Wal` | In-memory index and write-ahead log |
//! | `device` | `IoQueue`, `Rereads`, `Syncer`, `SuperblockWriter`, `Pacer` | Disk commands |
//!
//! A *data page* (`home` in identifiers) holds 64 KiB of one layer, and its *sector* holds its
//! metadata. A *sector block* is 4 KiB of sectors. A *class* is the set of layers that share a
//! canonical layer (docs/internals/snapshots.md, S7). A *pack* is a page of unrelated blocks.
//!
//! Invariants:
//! - A write is acknowledged once its batch and all earlier ones are in the page cache, where they
//!   survive a process crash, and its staged pages are on the device.
//! - Durable data is overwritten only after its replacement is durable in the WAL and covered by a
//!   durable marker.
//! - A failed write or sync poisons the store. It is never retried. So does a violated invariant.
//! - Every queue is bounded. Write-back never waits for foreground requests.

mod api;
mod checkpoint;
mod contents;
mod damage;
mod device;
mod dispatch;
mod index;
mod listing;
mod load;
mod mkfs;
mod pressure;
mod reads;
mod recovery;
mod replica_slots;
mod request;
mod scrub;
mod snapshots;
mod space;
#[cfg(test)]
mod tests;
mod tombstones;
mod updates;
mod wal;
mod writeback;

pub use api::*;
pub(crate) use damage::Damage;
pub(crate) use index::sector_cache::CacheShortage;
pub use listing::accounting::{SpaceOrder, SpacePart, SpaceShare};
pub use pressure::{Job, Pressure};
pub use space::usage::DiskSpace;
pub(crate) use updates::rebuild::wins_by_version;

use ashlar_platform::clock::Time;
use ashlar_platform::invariant;
use ashlar_proto::ids::{BLOCK_SIZE, BlockRange, PAGE_SIZE, VolumeId};
use ashlar_proto::wire;

use crate::format::{FORMAT_2, FORMAT_3};
use checkpoint::Checkpointer;
use contents::Contents;
use contents::sector_loader::SectorLoader;
use device::{Device, blank_superblock};
use index::prefetch::LOOKAHEAD_READS;
use index::replica::replica_info;
use load::Load;
use pressure::WalQuota;
use reads::Reads;
use recovery::Recovery;
use replica_slots::ReplicaSlots;
use scrub::MetadataScrub;
use snapshots::SnapshotJobs;
use space::discard::Discarder;
use space::high_water::HighWater;
use space::layout::LayoutUpdater;
use space::reclaim::Reclaimer;
use space::shed::Shedder;
use tombstones::TombstoneTable;
use updates::queue::UpdateQueue;
use updates::staging::Staging;
use writeback::WriteBack;
use writeback::policy::write_back_at;

enum Phase {
    Recovering(Box<Recovery>),
    Ready,
    /// Shutting down; holds the request's tag.
    Closing(u64),
    Closed,
    Failed(StoreError),
}

/// The store of one disk.
pub struct Store {
    phase: Phase,
    identity: Option<StoreIdentity>,
    /// Shutdown has requested its last sync.
    final_sync_started: bool,

    // Lent to the components below.
    device: Device,
    contents: Contents,
    loader: SectorLoader,

    // Requests in progress.
    reads: Reads,
    queue: UpdateQueue,
    staging: Staging,
    slots: ReplicaSlots,

    // Background work.
    write_back: WriteBack,
    quota: WalQuota,
    jobs: SnapshotJobs,
    reclaimer: Reclaimer,
    shedder: Shedder,
    high_water: HighWater,
    discarder: Discarder,
    checkpointer: Checkpointer,
    layout: LayoutUpdater,
    scrub: MetadataScrub,
}

impl Store {
    /// Best number of reads to pass to [`Self::look_ahead`].
    pub const LOOKAHEAD_READS: usize = LOOKAHEAD_READS;

    /// Opens a formatted disk of `disk_bytes`. `boot_id` identifies the kernel's current boot. The
    /// first `step`, such as a tick, starts recovery.
    pub fn open(config: StoreConfig, disk_bytes: u64, boot_id: [u8; 16], now: Time) -> Self {
        Self {
            phase: Phase::Recovering(Box::new(Recovery::new(disk_bytes, boot_id))),
            identity: None,
            final_sync_started: false,
            contents: Contents::new(blank_superblock().geometry, config.cache_bytes),
            loader: SectorLoader::default(),
            reads: Reads::default(),
            queue: UpdateQueue::default(),
            staging: Staging::default(),
            slots: ReplicaSlots::default(),
            write_back: WriteBack::default(),
            quota: WalQuota::default(),
            jobs: SnapshotJobs::default(),
            reclaimer: Reclaimer::new(now),
            shedder: Shedder::default(),
            high_water: HighWater::default(),
            checkpointer: Checkpointer::default(),
            layout: LayoutUpdater::new(disk_bytes),
            scrub: MetadataScrub::default(),
            discarder: Discarder::new(config.discard_after),
            device: Device::new(config, now),
        }
    }

    /// Lets the disk migrate to format 2 from the next `step` on. Releases below feature level 4
    /// cannot open it afterwards.
    pub fn allow_format_2(&mut self) {
        self.layout.allow_format(FORMAT_2);
    }

    /// The same for format 3 and feature level 5.
    pub fn allow_format_3(&mut self) {
        self.layout.allow_format(FORMAT_3);
    }

    /// Tells the store the device's current size. A disk of format 2 or later grows to it.
    pub fn set_disk_bytes(&mut self, disk_bytes: u64) {
        self.layout.set_disk_bytes(disk_bytes);
    }

    /// Requests a background check of every structure that an open needs. Corrupt ones are
    /// rewritten. Frequent requests share a check.
    pub fn scrub_metadata(&mut self) {
        self.scrub.request();
    }

    /// Ignores [`Self::scrub_metadata`], for simulations that replay a fixed order of disk commands.
    #[doc(hidden)]
    pub fn disable_metadata_scrub(&mut self) {
        self.scrub.disable();
    }

    /// Sweeps however little data there is, for simulations with small disks.
    #[doc(hidden)]
    pub fn force_sweeps(&mut self) {
        self.write_back.always_sweeps = true;
    }

    /// Handles one event.
    pub fn step(&mut self, now: Time, event: StoreEvent, out: &mut Vec<StoreCommand>) {
        self.device.now = self.device.now.max(now);
        self.contents.cache.now = self.device.now;
        self.contents.cache.working_set.advance(self.device.now);
        if matches!(event, StoreEvent::Disk(_)) {
            self.contents.cache.working_set.on_request();
        }
        let first = out.len();
        self.on_event(event, out);
        if let Some(statement) = invariant::take_violation() {
            self.on_violation(statement, first, out);
        }
    }

    #[inline]
    fn on_event(&mut self, event: StoreEvent, out: &mut Vec<StoreCommand>) {
        let may_defer = match event {
            StoreEvent::Request { tag, request } => {
                let is_io = matches!(
                    request,
                    StoreRequest::Write { .. } | StoreRequest::Read { .. }
                );
                self.on_request(tag, request, out);
                is_io
            }
            StoreEvent::Disk(completion) => self.on_disk(completion, out),
            StoreEvent::Tick => {
                self.contents.wal.request_close();
                self.write_back.on_tick();
                self.jobs.on_tick();
                false
            }
        };
        // Fast path: the tick that ends this loop iteration submits the batch and runs other work.
        let is_calm = self.is_ready() && self.queue.is_empty() && !self.contents.wal.close_wanted();
        if !(may_defer && is_calm) {
            self.pump(out);
        }
    }

    /// When a Tick is needed at the latest.
    pub fn next_deadline(&self) -> Option<Time> {
        let retry = self.device.rereads.deadline();
        match self.phase {
            Phase::Ready => {}
            Phase::Recovering(_) | Phase::Closing(_) => return retry,
            Phase::Closed | Phase::Failed(_) => return None,
        }
        let quiet = self.write_back.is_idle()
            && self.contents.wal.has_new_data()
            && !self
                .jobs
                .is_active(self.load(), &self.device, &self.contents)
            && self.device.sync.is_idle()
            && self.device.superblock_writer.is_idle()
            && self.contents.wal.flights() == 0
            && self.contents.wal.open_is_empty()
            && self.slots.is_idle();
        let idle = quiet.then(|| write_back_at(&self.device, &self.contents, &self.reclaimer));
        let coalesce = self
            .jobs
            .coalescer
            .paced_deadline(self.load(), &self.device, &self.contents)
            .map(|at| at.max(self.device.now));
        let flatten = self.jobs.flattener.deadline(self.device.now);
        [
            idle,
            self.write_back.deadline(self.load(), &self.device),
            self.contents.wal.marker_deadline(),
            self.discarder.deadline(),
            self.scrub.deadline(self.device.now, &self.contents),
            TombstoneTable::deadline(self.load(), &self.device, &self.contents),
            self.shedder
                .deadline(self.load(), &self.contents)
                .map(|at| at.max(self.device.now)),
            coalesce,
            flatten,
            retry,
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Whether an immediate tick has work that no deadline or completion would trigger: an open
    /// batch, or background work that advances on every event.
    pub fn wants_tick(&self) -> bool {
        let logs = !(self.contents.wal.open_is_empty()
            && self.queue.is_empty()
            && self.write_back.is_idle());
        let moves = self.jobs.flattener.has_work()
            || self
                .jobs
                .is_active(self.load(), &self.device, &self.contents);
        let is_requested = self.contents.wal.is_write_back_requested();
        logs || moves || is_requested || !(self.is_ready() && self.slots.is_idle())
    }

    /// Whether a write-out has become due since the last call (Q9).
    #[inline]
    pub(crate) fn take_write_out(&mut self) -> bool {
        self.contents.wal.take_write_out()
    }

    /// Whether requests are served.
    pub fn is_ready(&self) -> bool {
        matches!(self.phase, Phase::Ready)
    }

    /// The disk's identity, once it is open.
    pub fn identity(&self) -> Option<StoreIdentity> {
        self.identity
    }

    /// The state of a volume's replica.
    pub fn replica(&self, volume: VolumeId) -> Option<ReplicaInfo> {
        self.contents
            .index
            .replica(volume)
            .map(|r| replica_info(&self.device.superblock, r))
    }

    /// Counters and gauges.
    pub fn stats(&self) -> StoreStats {
        let used = self.contents.allocator.used() - self.contents.table.uncounted_pages();
        StoreStats {
            capacity_bytes: u64::from(self.contents.allocator.page_count()) * PAGE_SIZE as u64,
            used_bytes: u64::from(used) * PAGE_SIZE as u64,
            reserved_bytes: u64::from(self.contents.allocator.reserved()) * PAGE_SIZE as u64,
            log_bytes: self.contents.wal.bytes,
            log_used_bytes: self.contents.wal.used(),
            replicas: self.contents.index.by_volume.len() as u32,
            replicas_max: self.device.geometry.slot_count,
            syncs: self.device.sync.count(),
            tombstones: self.contents.index.tombstones(),
            queued_requests: (self.queue.len() + self.loader.parked()) as u64,
            format: self.contents.index.format.0,
            cache_hits: self.contents.cache.hits,
            cache_misses: self.contents.cache.misses,
            ..self.device.stats
        }
    }

    /// The cache size that the data in use needs, if its misses are costly.
    pub(crate) fn cache_shortage(&self) -> Option<CacheShortage> {
        self.contents.cache.shortage()
    }

    /// Maximum data blocks in a `PullApply`: a power of two that fits the WAL even if no page is
    /// staged.
    pub fn merge_blocks_max(&self) -> u16 {
        let blocks = self.contents.wal.bytes / 4 / BLOCK_SIZE as u64;
        1 << blocks.clamp(1, wire::MAX_DATA_BLOCKS.into()).ilog2()
    }

    /// Prefetches metadata for upcoming reads, ideally [`Self::LOOKAHEAD_READS`] at a time.
    pub fn look_ahead(&self, reads: &[(VolumeId, BlockRange)]) {
        self.contents
            .index
            .prefetch_reads(&self.contents.cache, reads);
    }

    /// Samples the state that background work yields to.
    #[inline]
    fn load(&self) -> Load {
        Load {
            ready: self.is_ready(),
            updates_queued: !self.queue.is_empty(),
            quota_spent: self.quota.was_spent_in(self.write_back.started()),
            slots_busy: !self.slots.is_idle(),
            dropping_replica: self.slots.is_dropping(),
            out_of_pages: self.reclaimer.writes_wait_for_pages(self.device.now),
            writing_back: !self.write_back.is_idle(),
            passes_started: self.write_back.started(),
        }
    }
}
