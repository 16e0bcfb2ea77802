//! Loading of page metadata into the cache, and the requests parked on it.
//!
//! Invariants:
//! - A sector block is read once for all waiters. A failed read is repeated at once, and then
//!   until `Rereads` has a verdict.
//! - A client read resumes after the second failure, because the client can use another replica.
//!   All other work waits for the verdict, because it would act on versions that it cannot see.

use std::ops::Range;

use rustc_hash::{FxHashMap, FxHashSet};
use smallvec::SmallVec;

use super::Contents;
use crate::format::IO_BLOCK;
use crate::store::api::{StoreCommand, StoreError, StoreRequest};
use crate::store::device::Device;
use crate::store::device::io_queue::IoOwner;
use crate::store::index::sector_cache::SectorCache;
use crate::store::request::{Pending, Staged, respond};
use crate::store::space::allocator::Allocator;

/// Maximum sector blocks that one plan loads at once.
pub(crate) const SECTORS_MAX: usize = 64;

/// The outcome of reading a sector block.
#[derive(Default)]
pub(crate) struct Loaded {
    /// The read succeeded or the block is lost, so background work may use the result.
    pub(crate) is_final: bool,
    /// IDs to pass to [`SectorLoader::wake`], in order.
    pub(crate) waiters: SmallVec<[u64; 2]>,
}

/// Sector reads in flight and the requests parked on them.
#[derive(Default)]
pub(crate) struct SectorLoader {
    /// Parked requests by ID, each with the number of blocks it still needs.
    parked: FxHashMap<u64, (Pending, u32)>,
    next_id: u64,
    /// Request IDs by the block that they wait for.
    waiters: FxHashMap<u32, SmallVec<[u64; 2]>>,
    /// The blocks being read, and whether that is the immediate repeat.
    reading: FxHashMap<u32, bool>,
    awaiting_verdict: FxHashSet<u32>,
}

impl SectorLoader {
    /// Number of parked requests.
    pub(crate) fn parked(&self) -> usize {
        self.parked.len()
    }

    /// The blocks that requests are parked on.
    pub(crate) fn awaited(&self) -> impl Iterator<Item = u32> {
        self.waiters.keys().copied()
    }

    /// Counts one loaded block for a request. Returns the request if that was its last.
    pub(crate) fn wake(&mut self, id: u64) -> Option<Pending> {
        let (_, missing) = self.parked.get_mut(&id)?;
        *missing -= 1;
        if *missing > 0 {
            return None;
        }
        self.parked.remove(&id).map(|(p, _)| p)
    }

    pub(crate) fn take_tags(&mut self) -> impl Iterator<Item = u64> {
        self.parked.drain().map(|(_, (p, _))| p.tag)
    }

    /// Reads a sector block unless it is cached or in flight.
    pub(crate) fn load(
        &mut self,
        device: &mut Device,
        cache: &SectorCache,
        block: u32,
        out: &mut Vec<StoreCommand>,
    ) {
        self.load_run(device, cache, block..block + 1, out);
    }

    /// Like [`Self::load`], with one request for up to 64 blocks that are adjacent on the disk.
    pub(crate) fn load_run(
        &mut self,
        device: &mut Device,
        cache: &SectorCache,
        run: Range<u32>,
        out: &mut Vec<StoreCommand>,
    ) {
        let mut wanted = 0u64;
        for block in run.clone() {
            if !cache.contains(block) && !self.reading.contains_key(&block) {
                self.reading.insert(block, false);
                wanted |= 1 << (block - run.start);
            }
        }
        if wanted != 0 {
            let skipped = wanted.trailing_zeros();
            let (first, wanted) = (run.start + skipped, wanted >> skipped);
            let offset = device.geometry.sector_block_offset(first);
            let length = (wanted.ilog2() as usize + 1) * IO_BLOCK;
            device
                .io
                .read(IoOwner::Sectors { first, wanted }, offset, length, out);
        }
    }

    fn repeat(&self, device: &mut Device, block: u32, out: &mut Vec<StoreCommand>) {
        device.io.read(
            IoOwner::Sectors {
                first: block,
                wanted: 1,
            },
            device.geometry.sector_block_offset(block),
            IO_BLOCK,
            out,
        );
    }

    /// Parks a request until these blocks of sectors are cached.
    pub(crate) fn park(
        &mut self,
        device: &mut Device,
        contents: &mut Contents,
        mut p: Pending,
        mut blocks: SmallVec<[u32; 8]>,
        out: &mut Vec<StoreCommand>,
    ) {
        if self.parked.len() >= device.config.queue_requests_max {
            return refuse(&mut contents.allocator, &p, StoreError::Busy, out);
        }
        blocks.sort_unstable();
        blocks.dedup();
        contents.cache.make_room(&mut p.sectors, blocks.len());
        let id = self.next_id;
        self.next_id += 1;
        for block in &blocks {
            self.load(device, &contents.cache, *block, out);
            self.waiters.entry(*block).or_default().push(id);
        }
        self.parked.insert(id, (p, blocks.len() as u32));
    }

    /// Handles a completed or failed read.
    pub(crate) fn on_read(
        &mut self,
        device: &mut Device,
        cache: &mut SectorCache,
        block: u32,
        bytes: Option<&[u8]>,
        out: &mut Vec<StoreCommand>,
    ) -> Loaded {
        let was_repeat = self.reading.remove(&block) == Some(true);
        if bytes.is_none() && !was_repeat {
            self.reading.insert(block, true);
            self.repeat(device, block, out);
            return Loaded::default();
        }
        if bytes.is_some() || !cache.contains(block) {
            cache.forget_unread(block);
        }
        cache.insert(block, bytes, device.salt);
        if cache.contains(block) {
            return self.resolve(block);
        }
        if self.awaiting_verdict.insert(block) {
            let offset = device.geometry.sector_block_offset(block);
            device.reread(IoOwner::SectorVerdict(block), offset, IO_BLOCK);
        }
        let is_read = |id: &u64| {
            let parked = self.parked.get(id);
            parked.is_some_and(|(p, _)| matches!(p.request, StoreRequest::Read { .. }))
        };
        let waiting = self.waiters.remove(&block).unwrap_or_default();
        let (reads, others): (_, SmallVec<_>) = waiting.into_iter().partition(is_read);
        if !others.is_empty() {
            self.waiters.insert(block, others);
        }
        Loaded {
            is_final: false,
            waiters: reads,
        }
    }

    /// Handles the end of the repeats.
    pub(crate) fn on_verdict(
        &mut self,
        device: &mut Device,
        cache: &mut SectorCache,
        block: u32,
        is_lost: bool,
        out: &mut Vec<StoreCommand>,
    ) -> Loaded {
        self.awaiting_verdict.remove(&block);
        if is_lost {
            cache.insert(block, None, device.salt);
            cache.give_up(block);
        } else {
            // The repeat's bytes may be older than a write, so the block is loaded as usual.
            cache.forget_unread(block);
            self.load(device, cache, block, out);
        }
        match cache.contains(block) {
            true => self.resolve(block),
            false => Loaded::default(),
        }
    }

    fn resolve(&mut self, block: u32) -> Loaded {
        Loaded {
            is_final: true,
            waiters: self.waiters.remove(&block).unwrap_or_default(),
        }
    }
}

/// Frees staged pages that no record references.
#[inline]
pub(crate) fn unstage(allocator: &mut Allocator, staged: &[Staged]) {
    for page in staged {
        allocator.release(page.physical);
    }
}

/// Fails a request and frees its staged pages.
pub(crate) fn refuse(
    allocator: &mut Allocator,
    p: &Pending,
    error: StoreError,
    out: &mut Vec<StoreCommand>,
) {
    unstage(allocator, &p.staged);
    respond(out, p.tag, Err(error));
}
