//! Write-back: each *pass* moves the oldest WAL batches to data pages and advances the tail.
//!
//! ```text
//! Plan -> Marker -> MarkerSync -> Place -> Load -> Write -> Intent -> IntentSync -> Sectors
//!      -> Wait -> Sync -> Tail -> Commit
//! ```
//!
//! `Marker` and `MarkerSync` are skipped if a durable marker already covers the batches. The steps of
//! a sweep are passes of other [`Kind`]s, which run some of these stages and free nothing.
//!
//! Invariants:
//! - Only batches covered by a durable marker are written back. Otherwise recovery could discard a
//!   record whose page was already changed in place.
//! - No sector is written before the checkpoint durably lists its page.
//! - No pack slot is freed before the records that made it unnecessary are durable. Otherwise replay
//!   could find a block that has neither a slot nor a page to reserve.
//! - Sectors, data and all batches up to `wait` are durable before the superblock records the new
//!   tail. WAL space and pages are reused only after that superblock is durable.

mod budget;
mod commit;
mod execute;
pub(super) mod page_plans;
mod place;
mod plan;
pub(super) mod policy;
mod purge;
mod repair;
mod rewrite;
mod size;
mod sweep;
mod tombstones;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

use ashlar_platform::clock::Time;
use ashlar_platform::invariant;
use ashlar_platform::mutants::Mutant;
use ashlar_platform::planted::{PlantedBug, planted};
use ashlar_proto::ids::{BLOCK_SIZE, Version};
use bytes::Bytes;
use smallvec::SmallVec;

use crate::format::{Fingerprint, Fragment, FrameBuilder};
use crate::store::api::StoreCommand;
use crate::store::checkpoint::Checkpointer;
use crate::store::contents::Contents;
use crate::store::contents::sector_loader::SectorLoader;
use crate::store::device::Device;
use crate::store::device::io_queue::IoOwner;
use crate::store::device::superblock::SuperblockAction;
use crate::store::device::sync::SyncAction;
use crate::store::index::replica::Fragments;
use crate::store::index::sector_cache::SectorCache;
use crate::store::index::{PageKey, Slot};
use crate::store::load::Load;
use crate::store::snapshots::SnapshotJobs;
use crate::store::space::reclaim::Reclaimer;
use budget::TickBudget;
use execute::submit_wal_read;
use page_plans::Plans;
use policy::{Run, holds_many_pages, next_run, paused_until, wal_is_filling};
use size::{PAGE_COST, PassSize};
use sweep::Sweep;

/// What a pass does.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Kind {
    /// Writes back the oldest batches, and frees them.
    Free,
    /// Writes the data of plain blocks (SW3). `Commit` follows `Write`.
    Copy,
    /// Writes their sectors (SW4).
    Settle,
}

/// The stage of a pass.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Stage {
    Plan,
    Marker,
    MarkerSync,
    Place,
    Load,
    Write,
    Intent,
    IntentSync,
    Sectors,
    Wait,
    Sync,
    Tail,
    Commit,
}

/// A part of the WAL that is read back.
struct WalRead {
    offset: u64,
    length: u64,
    data: Option<Bytes>,
    is_reread: bool,
}

/// The result of writing back one page.
struct Outcome {
    key: PageKey,
    fragments: Fragments,
    /// The data pages and pack slots that it no longer uses.
    vacated: Fragments,
    /// The change of its chunk's fingerprint.
    difference: Fingerprint,
}

impl Outcome {
    fn new(key: PageKey, difference: Fingerprint) -> Self {
        Self {
            key,
            fragments: Fragments::new(),
            vacated: Fragments::new(),
            difference,
        }
    }

    fn push(&mut self, fragment: Fragment, is_used: bool) {
        if is_used {
            self.fragments.push(fragment);
        } else {
            self.vacated.push(fragment);
        }
    }

    fn has_home(&self) -> bool {
        self.fragments.iter().any(|f| !f.is_packed())
    }
}

/// One write-back pass.
struct Pass {
    kind: Kind,
    /// Its device requests so far, apart from reads of the WAL.
    requests: u32,
    /// The pages that a step has copied or is to settle, with their physical numbers.
    swept: Vec<(u32, PageKey)>,
    /// The pages and other records of a copy step that are not plain.
    left_to_passes: usize,
    /// Its last batch.
    end: u64,
    /// WAL bytes of its batches.
    wal_bytes: u64,
    /// Last batch that may have superseded something in the run.
    wait: u64,
    stage: Stage,
    /// The position of the next batch to plan, or of the next page to settle.
    planned: usize,
    /// Highest version in their staged pages, which `home_highest` does not cover yet.
    adopted: Version,
    pages: Plans,
    /// Layers with tombstones to process.
    touched: BTreeSet<tombstones::TrimKey>,
    may_pack: bool,
    /// Packs that it has allocated and not yet given a sector.
    new_packs: BTreeSet<u32>,
    /// It rewrites a page that has pack slots.
    has_packs: bool,
    /// Its changes, for the checkpoint.
    intent: Option<FrameBuilder>,
    /// Staged pages that a later one replaced.
    dead: Vec<u32>,
    /// Staged pages of dropped replicas.
    orphans: Vec<u32>,
    /// Number of pages placed.
    placed: usize,
    /// WAL offsets of their blocks.
    offsets: Vec<u64>,
    reads: Vec<WalRead>,
    /// Indices of the reads not yet submitted.
    unread: Range<u32>,
    outstanding: u32,
    /// Sector blocks not yet requested. Those in flight are in `missing`.
    to_load: Vec<u32>,
    missing: BTreeSet<u32>,
    /// Number of pages built. The sectors they changed are in `dirty`.
    built: usize,
    /// The replica whose pages are being built, and its `home_highest` before the first.
    stored_before: Option<(Slot, Version)>,
    dirty: BTreeSet<u32>,
    /// Pages with a corrupt sector, and whether they hold blocks.
    repairs: BTreeMap<u32, bool>,
    pinned: Vec<u32>,
    writes: VecDeque<(u64, SmallVec<[Bytes; 4]>)>,
    /// In the order of keys; a page may have none.
    outcomes: VecDeque<Outcome>,
    /// Number of pages committed.
    committed: usize,
}

impl Pass {
    fn new(kind: Kind, run: Run) -> Self {
        let Run {
            end,
            wal_bytes,
            pages,
        } = run;
        Self {
            kind,
            requests: 0,
            swept: Vec::new(),
            left_to_passes: 0,
            end,
            wal_bytes,
            may_pack: false,
            new_packs: BTreeSet::new(),
            has_packs: false,
            intent: None,
            wait: end,
            stage: Stage::Plan,
            planned: 0,
            adopted: Version::ZERO,
            pages: Plans::with_capacity(pages),
            touched: BTreeSet::new(),
            dead: Vec::new(),
            orphans: Vec::new(),
            placed: 0,
            offsets: Vec::new(),
            reads: Vec::new(),
            unread: 0..0,
            outstanding: 0,
            to_load: Vec::new(),
            missing: BTreeSet::new(),
            built: 0,
            stored_before: None,
            dirty: BTreeSet::new(),
            repairs: BTreeMap::new(),
            pinned: Vec::new(),
            writes: VecDeque::new(),
            outcomes: VecDeque::new(),
            committed: 0,
        }
    }

    fn write(
        &mut self,
        load: Load,
        device: &mut Device,
        contents: &mut Contents,
        out: &mut Vec<StoreCommand>,
    ) {
        self.issue_writes(load, device, contents, out);
        match (self.outstanding, self.writes.is_empty()) {
            (0, true) if self.stage == Stage::Sectors => self.stage = Stage::Wait,
            (0, true) if self.kind == Kind::Copy => self.stage = Stage::Commit,
            (0, true) => {
                if self.has_packs {
                    self.wait = contents.wal.newest_sequence();
                    contents.wal.request_close();
                }
                self.build_repairs(device, &mut contents.cache);
                self.stage = Stage::Intent;
            }
            // The stride is over.
            (0, false) => device.sync.request_any(),
            _ => {}
        }
    }

    /// Enters a stage that ends when all completed writes are durable.
    fn sync(&mut self, device: &mut Device, contents: &Contents, stage: Stage) {
        self.stage = stage;
        let is_skipped = stage == Stage::Sync && planted(PlantedBug::TailBeforeHomes);
        if is_skipped || device.sync.request(SyncAction::WriteBack).is_some() {
            self.on_synced(device, contents);
        }
    }

    fn on_synced(&mut self, device: &mut Device, contents: &Contents) {
        match self.stage {
            Stage::MarkerSync => self.stage = Stage::Place,
            Stage::Tail => self.stage = Stage::Commit,
            Stage::Sync => {
                self.stage = Stage::Tail;
                if self.kind == Kind::Free || Mutant::SettleMovesTail.is_active() {
                    if let Some(b) = contents.wal.batch(self.end) {
                        device.superblock.tail_offset = b.end();
                        device.superblock.tail_sequence = b.sequence;
                        device.superblock.tail_chain = b.chain;
                    }
                    device.superblock.tombstones = contents.table.root();
                }
                // The sectors are durable, so the intent has become fact.
                if let Some(root) = &mut device.superblock.checkpoint {
                    root.intent_frames = 0;
                }
                device
                    .superblock_writer
                    .request(SuperblockAction::TailAdvanced);
            }
            _ => {}
        }
    }

    /// An estimate of the part of its I/O that is done, from 0 to 1.
    fn completion(&self) -> f64 {
        let part = |done: usize, all: usize| done.min(all) as f64 / all.max(1) as f64;
        let pages = self.pages.len();
        let (reads, data, sectors) = match self.kind {
            Kind::Free => (0.15, 0.55, 0.3),
            Kind::Copy => (0.05, 0.95, 0.0),
            Kind::Settle => (0.5, 0.0, 0.5),
        };
        match self.stage {
            Stage::Plan | Stage::Marker | Stage::MarkerSync | Stage::Place => 0.0,
            Stage::Load => {
                let done = self.unread.start as usize + self.pinned.len();
                reads * part(done, done + self.unread.len() + self.to_load.len())
            }
            Stage::Write | Stage::Intent | Stage::IntentSync => {
                reads + data * part(self.built, pages)
            }
            Stage::Sectors => 1.0 - sectors * part(self.dirty.len(), pages),
            Stage::Wait | Stage::Sync | Stage::Tail | Stage::Commit => 1.0,
        }
    }

    fn data_at(&self, offset: u64) -> Option<Bytes> {
        let at = self.reads.partition_point(|r| r.offset <= offset);
        // Failed reads were split: several entries may begin at or before the offset.
        self.reads[..at].iter().rev().take(2).find_map(|r| {
            let start = offset - r.offset;
            let data = r.data.as_ref()?;
            (start + BLOCK_SIZE as u64 <= r.length)
                .then(|| data.slice(start as usize..start as usize + BLOCK_SIZE))
        })
    }
}

/// Runs write-back, one pass at a time.
#[derive(Default)]
pub(crate) struct WriteBack {
    active: Option<Box<Pass>>,
    count: u64,
    /// WAL bytes that finished passes have freed.
    freed_bytes: u64,
    budget: TickBudget,
    size: PassSize,
    sweep: Option<Sweep>,
    /// Sweeps run however little data there is.
    pub(super) always_sweeps: bool,
}

impl WriteBack {
    pub(crate) fn is_idle(&self) -> bool {
        self.active.is_none()
    }

    /// Number of passes started.
    pub(crate) fn started(&self) -> u64 {
        self.count
    }

    /// The WAL bytes freed so far, and the progress of the sweep and the pass towards freeing more.
    pub(crate) fn wal_progress(&self) -> (u64, u64) {
        let sweep = self.sweep.as_ref();
        let advanced = self.active.as_ref().map_or(0.0, |pass| {
            let freed = if pass.kind == Kind::Free {
                pass.wal_bytes
            } else {
                0
            };
            (freed as f64 + sweep.map_or(0.0, |sweep| sweep.gain(pass))) * pass.completion()
        });
        (
            self.freed_bytes,
            sweep.map_or(0, Sweep::done_bytes) + advanced as u64,
        )
    }

    /// Whether the pass waits for this sector block.
    pub(crate) fn is_loading(&self, block: u32) -> bool {
        (self.active.as_ref()).is_some_and(|pass| pass.missing.contains(&block))
    }

    /// Renews the per-tick budget.
    #[inline]
    pub(crate) fn on_tick(&mut self) {
        self.budget = TickBudget::default();
    }

    #[cfg(test)]
    pub(crate) fn progress(&self) -> Option<Progress> {
        self.active.as_ref().map(|pass| Progress {
            stage: pass.stage,
            end: pass.end,
            pages: pass.pages.len(),
            planned: pass.planned,
            placed: pass.placed,
            committed: pass.committed,
        })
    }

    /// Starts a pass if one is due. No pass may be running.
    pub(super) fn start_if_due(
        &mut self,
        load: Load,
        device: &mut Device,
        contents: &mut Contents,
        jobs: &SnapshotJobs,
        reclaimer: &mut Reclaimer,
    ) {
        let Some(front) = contents.wal.batches().front().map(|b| b.sequence) else {
            return;
        };
        let sweeps = self.always_sweeps || sweep::pays_off(contents, &self.size);
        contents.wal.headroom = match &self.sweep {
            Some(sweep) => sweep::bytes_max(&contents.wal).saturating_sub(sweep.done_bytes()),
            None if sweeps => sweep::bytes_max(&contents.wal),
            None => 0,
        };
        let stuck = load.updates_queued
            && (contents.wal.used() > contents.wal.bytes / 4
                || (contents.wal.flights() == 0 && contents.wal.open_is_empty()));
        // Re-logged records do not justify a pass. A closing store leaves the WAL to recovery, to
        // keep shutdown short.
        let has_work = contents.wal.has_new_data() && load.ready;
        let pressure = has_work
            && (wal_is_filling(&device.config, contents)
                || reclaimer.is_due(device.now, contents, front));
        let idle = has_work
            && device.now
                >= contents
                    .wal
                    .last_write()
                    .after(device.config.idle_write_back)
            && !jobs.is_active(load, device, contents);
        let requested = load.ready && contents.wal.is_write_back_requested();
        if !(pressure || stuck || idle || requested) || load.dropping_replica {
            return;
        }
        if jobs.has_overdue_step(load, device, contents) {
            return;
        }
        if front > contents.wal.durable() {
            if front <= contents.wal.completed()
                && device.sync.is_idle()
                && device.superblock_writer.is_idle()
            {
                device.sync.request_marker();
            }
            return;
        }
        reclaimer.on_pass_started(device.now, contents, front);
        self.count += 1;
        self.size.on_started(device.now);
        let is_awaited = stuck
            || requested
            || load.out_of_pages
            || reclaimer.is_due(device.now, contents, front)
            || holds_many_pages(&device.config, contents);
        if sweeps && !is_awaited && self.sweep.is_none() {
            let blocks_min = if self.always_sweeps {
                0
            } else {
                self.size.pages()
            };
            self.sweep = Sweep::start(contents, blocks_min);
        }
        let sweep = self.sweep.as_mut().filter(|_| !is_awaited);
        let step = sweep.and_then(|sweep| sweep.next_step(&device.config, contents, &self.size));
        self.active = Some(Box::new(
            step.unwrap_or_else(|| self.freeing_pass(device, contents)),
        ));
    }

    /// A pass over the oldest batches. It ends where a sweep does, to leave the rest to the next one.
    fn freeing_pass(&self, device: &Device, contents: &Contents) -> Pass {
        let swept = self.sweep.as_ref().and_then(Sweep::remainder);
        let (last, page_cost) = swept.unwrap_or((contents.wal.durable(), PAGE_COST));
        let run = next_run(&device.config, contents, (0, last), page_cost, &self.size);
        Pass {
            may_pack: place::may_pack(contents),
            ..Pass::new(Kind::Free, run)
        }
    }

    /// Runs the pass until it has to wait.
    pub(super) fn advance(
        &mut self,
        load: Load,
        device: &mut Device,
        contents: &mut Contents,
        loader: &mut SectorLoader,
        checkpointer: &mut Checkpointer,
        out: &mut Vec<StoreCommand>,
    ) {
        let Some(pass) = self.active.as_mut() else {
            return;
        };
        loop {
            let stage = pass.stage;
            let is_logged = contents.wal.completed() >= pass.wait;
            match stage {
                Stage::Plan => match pass.kind {
                    Kind::Free => pass.plan(load, device, contents, &mut self.budget, out),
                    Kind::Copy => pass.plan_copy(load, device, contents, &mut self.budget),
                    Kind::Settle => {
                        pass.plan_settle(load, device, &contents.index, &mut self.budget)
                    }
                },
                Stage::Marker if is_logged => pass.sync(device, contents, Stage::MarkerSync),
                Stage::Place if pass.place_pages(load, device, contents, &mut self.budget) => {
                    pass.plan_loading();
                    pass.stage = Stage::Load;
                }
                Stage::Load => pass.load(load, device, contents, loader, out),
                Stage::Write | Stage::Sectors if paused_until(load, device).is_none() => {
                    pass.write(load, device, contents, out)
                }
                Stage::Intent
                    if (is_logged || !pass.has_packs)
                        && checkpointer.declare(device, contents, &mut pass.intent, out) =>
                {
                    pass.stage = Stage::IntentSync
                }
                Stage::IntentSync
                    if checkpointer.is_idle() || planted(PlantedBug::SectorsBeforeIntent) =>
                {
                    if !pass.has_packs || contents.wal.durable() >= pass.wait {
                        pass.stage = Stage::Sectors;
                    } else {
                        device.sync.request_any();
                    }
                }
                Stage::Wait if is_logged => pass.sync(device, contents, Stage::Sync),
                _ => {}
            }
            if pass.stage == stage {
                return;
            }
        }
    }

    pub(super) fn on_synced(&mut self, device: &mut Device, contents: &Contents) {
        if let Some(pass) = self.active.as_mut() {
            pass.on_synced(device, contents);
        }
    }

    pub(super) fn on_read(
        &mut self,
        device: &mut Device,
        index: u32,
        bytes: Option<Bytes>,
        out: &mut Vec<StoreCommand>,
    ) {
        let Some(mut pass) = self.active.take() else {
            return;
        };
        pass.outstanding -= 1;
        let base = pass.reads.len() as u32;
        if let Some(r) = pass.reads.get_mut(index as usize) {
            let (offset, length) = (r.offset, r.length);
            r.data = bytes.filter(|b| b.len() as u64 == length);
            if r.data.is_none() && length > BLOCK_SIZE as u64 {
                // Retry block by block, so that a bad sector does not affect its neighbours.
                r.length = 0;
                let blocks = (length / BLOCK_SIZE as u64) as u32;
                pass.outstanding += blocks;
                for i in 0..blocks {
                    let read = WalRead {
                        offset: offset + u64::from(i) * BLOCK_SIZE as u64,
                        length: BLOCK_SIZE as u64,
                        data: None,
                        is_reread: false,
                    };
                    submit_wal_read(device, base + i, &read, out);
                    pass.reads.push(read);
                }
            } else if r.data.is_none() && !r.is_reread {
                r.is_reread = true;
                pass.outstanding += 1;
                let offset = device.geometry.log_offset + offset;
                device.reread(IoOwner::WriteBackRead(index), offset, length as usize);
            }
        }
        self.active = Some(pass);
    }

    /// Pins a loaded sector block until the pass ends.
    pub(super) fn on_sectors(&mut self, cache: &mut SectorCache, block: u32) {
        if let Some(pass) = self.active.as_mut()
            && pass.missing.remove(&block)
        {
            if cache.pin(block) {
                pass.pinned.push(block);
            } else {
                pass.to_load.push(block);
            }
        }
    }

    /// Whether the write that has just completed is not the last one in flight.
    pub(super) fn has_more_writes_in_flight(&self) -> bool {
        self.active
            .as_ref()
            .is_some_and(|pass| pass.outstanding > 1)
    }

    pub(super) fn on_written(&mut self) {
        if let Some(pass) = self.active.as_mut() {
            pass.outstanding -= 1;
        }
    }

    /// Continues the commit stage. Returns true when the pass has finished.
    #[inline]
    pub(super) fn commit(
        &mut self,
        load: Load,
        device: &mut Device,
        contents: &mut Contents,
        reclaimer: &mut Reclaimer,
    ) -> bool {
        let Some(mut pass) = self.active.take_if(|b| b.stage == Stage::Commit) else {
            return false;
        };
        if !pass.commit_pages(load, device, contents, &mut self.budget) {
            self.active = Some(pass);
            return false;
        }
        for &block in &pass.pinned {
            contents.cache.unpin(block);
        }
        if pass.kind == Kind::Free {
            pass.finish(device, contents, reclaimer);
            self.freed_bytes += pass.wal_bytes;
        }
        invariant!(
            contents.index.rewrites.is_empty(),
            "a pass commits every page that it rewrites"
        );
        self.size.on_finished(device.now, pass.requests);
        self.sweep.take_if(|sweep| sweep.on_finished(&pass));
        true
    }

    /// When paused or deferred work resumes.
    #[inline]
    pub(super) fn deadline(&self, load: Load, device: &Device) -> Option<Time> {
        let commits = self.active.as_ref()?.stage == Stage::Commit;
        let next_tick = (commits || self.budget.is_deferred()).then_some(device.now);
        paused_until(load, device).or(next_tick)
    }
}

/// How far the running pass is.
#[cfg(test)]
pub(crate) struct Progress {
    pub(crate) stage: Stage,
    pub(crate) end: u64,
    pub(crate) pages: usize,
    pub(crate) planned: usize,
    pub(crate) placed: usize,
    pub(crate) committed: usize,
}
