//! Background coalescing of the layers of a class (docs/internals/snapshots.md, S7).
//!
//! ```text
//! backlog -> fragmented pages -> plan -> Sectors -> plan again
//!                                     -> Copy: read, plan again, append
//! ```
//!
//! Only pages with several fragments in one class cost anything, so the work follows the change
//! between two snapshots and not the volume's size.
//!
//! Invariants:
//! - All changes go through the WAL like client writes, so they run alongside write-back.
//! - The final plan and its append are atomic. Blocks that changed during the read are not moved.
//! - The work derives from the layer list and the index, so a crash loses none.

mod page;

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use ashlar_platform::clock::Time;
use bytes::Bytes;

use super::copy::{CopyReads, read_next, read_pieces};
use crate::store::api::StoreCommand;
use crate::store::contents::Contents;
use crate::store::contents::sector_loader::{SECTORS_MAX, SectorLoader};
use crate::store::device::Device;
use crate::store::device::io_queue::IoOwner;
use crate::store::index::{PageKey, Slot};
use crate::store::load::Load;
use page::PageMerge;

/// Maximum chunks examined, pages merged and blocks copied per step.
const CHUNKS_MAX: usize = 256;
const PAGES_MAX: usize = 64;
const BLOCKS_MAX: usize = 128;

/// Merged pages after which write-back is requested. Erasures take little WAL space, but hold
/// memory until then.
const UNWRITTEN_MAX: usize = 8192;

/// Retry delay for a page whose newest WAL batch is still in flight.
const BATCH_PAUSE: Duration = Duration::from_millis(1);

enum Step {
    Sectors(BTreeSet<u32>),
    /// Reading the data, then waiting for WAL space.
    Copy(VecDeque<PageMerge>, CopyReads),
}

/// The coalescing job.
#[derive(Default)]
pub(crate) struct Coalescer {
    /// There may be work.
    any: bool,
    /// The slot and number of the replica whose turn it is.
    slot: Slot,
    number: u64,
    /// Its pages that were taken from the backlog and are not in the step.
    queue: VecDeque<PageKey>,
    step: Option<Step>,
    /// Sector blocks loaded since a page was last planned.
    sectors_asked: usize,
    /// Pages merged since write-back was requested up to `requested`.
    unwritten: usize,
    requested: u64,
    paused_until: Time,
    /// A step has begun since the last tick.
    has_stepped: bool,
}

impl Coalescer {
    pub(crate) fn is_idle(&self) -> bool {
        self.step.is_none()
    }

    /// Signals that there may be new work.
    pub(crate) fn wake(&mut self) {
        self.any = true;
    }

    #[inline]
    pub(super) fn on_tick(&mut self) {
        self.has_stepped = false;
    }

    /// Whether the step waits for this sector block.
    pub(crate) fn is_loading(&self, block: u32) -> bool {
        matches!(&self.step, Some(Step::Sectors(missing)) if missing.contains(&block))
    }

    /// When the next step starts, unless it waits for another event.
    #[inline]
    pub(crate) fn deadline(&self, load: Load, contents: &Contents) -> Option<Time> {
        let is_ahead =
            || self.unwritten >= UNWRITTEN_MAX && contents.wal.batch(self.requested).is_some();
        (self.any && self.is_idle() && load.ready && !load.dropping_replica && !is_ahead())
            .then_some(self.paused_until)
    }

    /// Like [`Self::deadline`], but paced like other writes: it waits for a sync that the WAL is ahead
    /// of, and pauses after a flush.
    #[inline]
    pub(crate) fn paced_deadline(
        &self,
        load: Load,
        device: &Device,
        contents: &Contents,
    ) -> Option<Time> {
        let at = self.deadline(load, contents)?;
        let is_ahead = device.pacer.log_is_ahead() && !device.sync.is_idle();
        let is_awaited = load.out_of_pages || load.updates_queued;
        match is_awaited {
            true => Some(at),
            false => {
                (!is_ahead).then(|| at.max(device.pacer.paused_until(device.now).unwrap_or(at)))
            }
        }
    }

    /// Starts a step if one is due, and appends the pages whose data has arrived.
    #[inline]
    pub(crate) fn pump(
        &mut self,
        load: Load,
        device: &mut Device,
        contents: &mut Contents,
        loader: &mut SectorLoader,
        out: &mut Vec<StoreCommand>,
    ) {
        if self
            .paced_deadline(load, device, contents)
            .is_some_and(|at| at <= device.now)
            && !std::mem::replace(&mut self.has_stepped, true)
        {
            if self.unwritten >= UNWRITTEN_MAX {
                (self.requested, self.unwritten) = (contents.wal.request_write_back(), 0);
            }
            self.refill(contents);
            self.begin_step(device, contents, loader, out);
        }
        if let Some(Step::Copy(merges, data)) = self
            .step
            .take_if(|step| matches!(step, Step::Copy(_, data) if data.is_complete()))
        {
            self.finish_step(load, device, contents, merges, data);
        }
    }

    /// Fills an empty queue from the next replica's backlog.
    fn refill(&mut self, Contents { index, wal, .. }: &mut Contents) {
        if let Some(replica) = index
            .by_slot_mut(self.slot)
            .filter(|r| r.header.replica == self.number)
        {
            if !self.queue.is_empty() {
                return;
            }
            if replica.backlog.finish() {
                wal.request_write_back();
            }
        }
        self.queue.clear();
        let Some(replica) = index
            .replicas_after(Some(self.slot))
            .find(|r| r.backlog.has_chunks())
        else {
            self.any = false;
            return;
        };
        (self.slot, self.number) = (replica.slot, replica.header.replica);
        for _ in 0..CHUNKS_MAX {
            let replica = index
                .by_slot_mut(self.slot)
                .filter(|_| self.queue.len() < PAGES_MAX);
            let Some(chunk) = replica.and_then(|r| r.backlog.take()) else {
                break;
            };
            self.queue.extend(index.fragmented_pages(self.slot, chunk));
        }
    }

    fn begin_step(
        &mut self,
        device: &mut Device,
        contents: &mut Contents,
        loader: &mut SectorLoader,
        out: &mut Vec<StoreCommand>,
    ) {
        let (mut merges, mut offsets, mut need) = (VecDeque::new(), Vec::new(), BTreeSet::new());
        let mut unloaded = Vec::new();
        for _ in 0..self.queue.len().min(PAGES_MAX) {
            if offsets.len() >= BLOCKS_MAX || need.len() >= SECTORS_MAX {
                break;
            }
            let Some(key) = self.queue.pop_front() else {
                break;
            };
            match PageMerge::plan(contents, key) {
                Err(sectors) => {
                    need.extend(sectors);
                    unloaded.push(key);
                }
                Ok(merge) if merge.is_empty() => self.sectors_asked = 0,
                Ok(merge) if merge.batch() > contents.wal.completed() => {
                    self.queue.push_back(key);
                    self.paused_until = device.now.after(BATCH_PAUSE);
                }
                Ok(merge) => {
                    self.sectors_asked = 0;
                    offsets.extend(merge.offsets());
                    merges.push_back(merge);
                }
            }
        }
        unloaded
            .into_iter()
            .rev()
            .for_each(|key| self.queue.push_front(key));
        if !merges.is_empty() {
            self.step = Some(Step::Copy(
                merges,
                read_pieces(&mut device.io, offsets, IoOwner::CoalesceRead, out),
            ));
        } else if !need.is_empty() {
            contents
                .cache
                .make_room(&mut self.sectors_asked, need.len());
            for block in &need {
                loader.load(device, &contents.cache, *block, out);
            }
            self.step = Some(Step::Sectors(need));
        }
    }

    fn finish_step(
        &mut self,
        load: Load,
        device: &mut Device,
        contents: &mut Contents,
        mut merges: VecDeque<PageMerge>,
        data: CopyReads,
    ) {
        // A shutdown or a drop waits for this step, and stops write-back.
        if !load.ready || load.dropping_replica {
            return self.queue.extend(merges.iter().map(PageMerge::key));
        }
        contents.wal.request_close();
        while let Some(planned) = merges.front() {
            let key = planned.key();
            match PageMerge::plan(contents, key)
                .ok()
                .filter(|merge| merge.is_served_by(planned))
            {
                None => self.queue.push_back(key),
                Some(merge) if merge.is_empty() => {}
                Some(merge) if merge.append(device, contents, self.number, &data) => {
                    self.unwritten += 1;
                    self.queue.extend(merge.is_partial().then_some(key));
                    if let Some(replica) = contents.index.by_slot_mut(self.slot) {
                        replica.backlog.on_logged(contents.wal.next_sequence());
                    }
                }
                Some(_) => {
                    if contents.wal.open_is_empty() {
                        contents.wal.request_write_back();
                    }
                    self.step = Some(Step::Copy(merges, data));
                    return;
                }
            }
            merges.pop_front();
        }
    }

    /// Handles a loaded sector block.
    pub(crate) fn on_sectors(&mut self, block: u32) {
        if let Some(Step::Sectors(missing)) = &mut self.step
            && missing.remove(&block)
            && missing.is_empty()
        {
            self.step = None;
        }
    }

    pub(crate) fn on_read(
        &mut self,
        device: &mut Device,
        index: u32,
        bytes: Option<Bytes>,
        out: &mut Vec<StoreCommand>,
    ) {
        if let Some(Step::Copy(_, data)) = &mut self.step {
            read_next(
                device,
                data.arrived(index, bytes),
                IoOwner::CoalesceRead,
                out,
            );
        }
    }
}
