//! Client reads: I/O and checksum verification.
//!
//! Invariants:
//! - Data is returned only if it matches the checksum of the returned version.
//! - A block whose newest record is in flight is read after its batch completes.
//! - A read whose sectors are not cached fetches its probable data at the same time. That data is
//!   used only if the block can have neither moved nor changed in between.
//! - Write-back may move a block during a read. On a mismatch the read is repeated if the block
//!   moved; otherwise the block is bad.
//! - A read of one layer reports the [`Damage`] of each bad block, for which it also reads the data
//!   under a corrupt sector.

use std::collections::BTreeMap;

use ashlar_platform::planted::{PlantedBug, planted};
use ashlar_proto::ids::{BLOCK_SIZE, BLOCKS_PER_PAGE, Version};
use ashlar_proto::wire::{self, BlockInfo, BlockState, Cursor, ReadReply};
use bytes::Bytes;
use rustc_hash::FxHashMap;
use smallvec::SmallVec;

use super::index::BlockKey;
use crate::store::api::{StoreCommand, StoreError, StoreReply, StoreRequest};
use crate::store::contents::Contents;
use crate::store::contents::resolve::{ABSENT, Resolved};
use crate::store::contents::sector_loader::SectorLoader;
use crate::store::damage::Damage;
use crate::store::device::Device;
use crate::store::device::io_queue::IoOwner;

use crate::store::request::{Pending, Prefetched, respond};

/// Maximum reads in flight. Further reads get `Busy`.
const READS_MAX: usize = 16 * 1024;

/// Maximum repeats of a read whose blocks moved.
const ATTEMPTS_MAX: u8 = 8;

struct Segment {
    /// Index of the first block within the range.
    first: u16,
    count: u16,
    offset: u64,
    data: Option<Bytes>,
    /// The read failed with a medium error.
    is_lost: bool,
}

/// A read in flight.
struct ReadJob {
    parked: Pending,
    blocks: SmallVec<[Resolved; 4]>,
    segments: SmallVec<[Segment; 2]>,
    outstanding: u32,
    /// The blocks are only guessed, and the data goes to `parked.prefetched`.
    is_prefetch: bool,
}

impl ReadJob {
    #[inline]
    fn new(parked: Pending, blocks: SmallVec<[Resolved; 4]>, is_prefetch: bool) -> Self {
        let mut segments: SmallVec<[Segment; 2]> = SmallVec::new();
        let is_exact =
            matches!(&parked.request, StoreRequest::Read { read, .. } if read.exact_layer);
        for (i, b) in blocks
            .iter()
            .enumerate()
            .filter(|(_, b)| b.state == BlockState::Data || (is_exact && b.offset != 0))
        {
            if let Some(last) = segments.last_mut()
                && usize::from(last.first + last.count) == i
                && last.offset + u64::from(last.count) * BLOCK_SIZE as u64 == b.offset
            {
                last.count += 1;
                continue;
            }
            segments.push(Segment {
                first: i as u16,
                count: 1,
                offset: b.offset,
                data: None,
                is_lost: false,
            });
        }
        Self {
            parked,
            blocks,
            segments,
            outstanding: 0,
            is_prefetch,
        }
    }

    pub(crate) fn tag(&self) -> u64 {
        self.parked.tag
    }
}

/// Client reads in progress.
#[derive(Default)]
pub(crate) struct Reads {
    jobs: FxHashMap<u64, ReadJob>,
    next_id: u64,
    /// Reads waiting for a WAL batch, by its sequence.
    batch_waiters: BTreeMap<u64, Vec<Pending>>,
}

impl Reads {
    /// Whether no read has I/O in flight.
    #[inline]
    pub(crate) fn is_idle(&self) -> bool {
        self.jobs.is_empty()
    }

    /// Removes the waiters of the oldest awaited batch, if it is at or below `completed`.
    #[inline]
    pub(crate) fn pop_waiters(&mut self, completed: u64) -> Option<Vec<Pending>> {
        let entry = self.batch_waiters.first_entry()?;
        (*entry.key() <= completed).then(|| entry.remove())
    }

    pub(crate) fn take_tags(&mut self) -> impl Iterator<Item = u64> {
        let waiting = std::mem::take(&mut self.batch_waiters).into_values();
        let reading = self.jobs.drain().map(|(_, job)| job.tag());
        waiting.flatten().map(|p| p.tag).chain(reading)
    }

    pub(super) fn execute(
        &mut self,
        device: &mut Device,
        contents: &mut Contents,
        loader: &mut SectorLoader,
        mut p: Pending,
        out: &mut Vec<StoreCommand>,
    ) {
        let StoreRequest::Read { volume, read } = &p.request else {
            return;
        };
        let (volume, mut read) = (*volume, *read);
        let range = read.range;
        let valid = u32::from(range.count) <= wire::MAX_DATA_BLOCKS
            && ashlar_proto::ids::BlockRange::new(
                range.chunk,
                range.first.into(),
                range.count.into(),
            )
            .is_some();
        if !valid {
            return respond(out, p.tag, Err(StoreError::Invalid("bad block range")));
        }
        let Some(replica) = contents.index.replica(volume) else {
            return respond(out, p.tag, Err(StoreError::UnknownVolume));
        };
        let slot = replica.slot;
        let canonical = replica.layers.canonical(read.snapshot);
        if canonical != read.snapshot && !read.exact_layer {
            // The snapshot is deleted, and may already be coalesced with later writes (S9).
            return respond(out, p.tag, Err(StoreError::SnapshotGone));
        }
        if replica.base.is_some() && !contents.index.inherits_intact(replica) {
            return respond(out, p.tag, Err(StoreError::SnapshotGone));
        }
        read.snapshot = canonical;
        if self.jobs.len() >= READS_MAX {
            return respond(out, p.tag, Err(StoreError::Busy));
        }
        let mut blocks: SmallVec<[Resolved; 4]> = SmallVec::with_capacity(range.count.into());
        let mut need: SmallVec<[u32; 8]> = SmallVec::new();
        for block in range.blocks() {
            match contents.resolve_for_client(slot, &read, block) {
                Ok(found) => blocks.push(found),
                Err(sectors) => {
                    need.push(sectors);
                    let key = BlockKey {
                        slot,
                        chunk: range.chunk.0,
                        layer: canonical.0,
                        block,
                    };
                    let guess = |offset| Resolved {
                        state: BlockState::Data,
                        offset,
                        ..ABSENT
                    };
                    blocks.push(contents.guess_offset(key).map_or(ABSENT, guess));
                }
            }
        }
        if !need.is_empty() {
            if p.prefetched.is_some() {
                return loader.park(device, contents, p, need, out);
            }
            for sectors in need {
                loader.load(device, &contents.cache, sectors, out);
            }
            p.prefetched = Some(Box::new(Prefetched {
                commits: contents.index.commits,
                pieces: SmallVec::new(),
            }));
            blocks
                .iter_mut()
                .filter(|b| b.batch != 0)
                .for_each(|b| *b = ABSENT);
            return self.start(device, contents, loader, ReadJob::new(p, blocks, true), out);
        }
        let batch = blocks.iter().map(|b| b.batch).max().unwrap_or(0);
        if batch > contents.wal.completed() {
            if batch == contents.wal.next_sequence() {
                contents.wal.request_close();
            }
            self.batch_waiters.entry(batch).or_default().push(p);
            return;
        }
        device.stats.read_blocks += u64::from(range.count);
        self.start(
            device,
            contents,
            loader,
            ReadJob::new(p, blocks, false),
            out,
        );
    }

    fn start(
        &mut self,
        device: &mut Device,
        contents: &mut Contents,
        loader: &mut SectorLoader,
        mut job: ReadJob,
        out: &mut Vec<StoreCommand>,
    ) {
        let id = self.next_id;
        self.next_id += 1;
        let prefetched = job
            .parked
            .prefetched
            .as_deref()
            .filter(|p| p.commits == contents.index.commits);
        for (segment, s) in (0..).zip(&mut job.segments) {
            let length = usize::from(s.count) * BLOCK_SIZE;
            let blocks = &job.blocks[s.first.into()..(s.first + s.count).into()];
            s.data = prefetched
                .filter(|_| blocks.iter().all(|b| b.batch == 0))
                .and_then(|p| p.get(s.offset, length));
            if s.data.is_none() {
                job.outstanding += 1;
                device
                    .io
                    .read(IoOwner::Read { job: id, segment }, s.offset, length, out);
            }
        }
        if job.outstanding == 0 {
            return self.finish(device, contents, loader, job, out);
        }
        self.jobs.insert(id, job);
    }

    /// The device declared a segment's data lost. Its completion follows.
    pub(super) fn on_medium_error(&mut self, id: u64, segment: u32) {
        let job = self.jobs.get_mut(&id);
        if let Some(segment) = job.and_then(|job| job.segments.get_mut(segment as usize)) {
            segment.is_lost = true;
        }
    }

    pub(super) fn on_read(
        &mut self,
        device: &mut Device,
        contents: &mut Contents,
        loader: &mut SectorLoader,
        (id, segment): (u64, u32),
        bytes: Option<Bytes>,
        out: &mut Vec<StoreCommand>,
    ) {
        let Some(job) = self.jobs.get_mut(&id) else {
            return;
        };
        job.outstanding -= 1;
        let Some(s) = job.segments.get_mut(segment as usize) else {
            return;
        };
        let whole = bytes.filter(|b| b.len() == usize::from(s.count) * BLOCK_SIZE);
        if whole.is_none() && s.count > 1 && !job.is_prefetch {
            // Retry block by block, so that a bad sector does not affect its neighbours.
            let (first, count, offset) = (s.first, s.count, s.offset);
            s.count = 0;
            let base = job.segments.len() as u32;
            for i in 0..count {
                let offset = offset + u64::from(i) * BLOCK_SIZE as u64;
                job.segments.push(Segment {
                    first: first + i,
                    count: 1,
                    offset,
                    data: None,
                    is_lost: false,
                });
            }
            job.outstanding += u32::from(count);
            for i in 0..u32::from(count) {
                let offset = offset + u64::from(i) * BLOCK_SIZE as u64;
                let length = BLOCK_SIZE;
                device.io.read(
                    IoOwner::Read {
                        job: id,
                        segment: base + i,
                    },
                    offset,
                    length,
                    out,
                );
            }
            return;
        }
        s.data = whole;
        if job.outstanding == 0
            && let Some(job) = self.jobs.remove(&id)
        {
            self.finish(device, contents, loader, job, out);
        }
    }

    fn finish(
        &mut self,
        device: &mut Device,
        contents: &mut Contents,
        loader: &mut SectorLoader,
        mut job: ReadJob,
        out: &mut Vec<StoreCommand>,
    ) {
        if job.is_prefetch
            && let Some(prefetched) = &mut job.parked.prefetched
        {
            prefetched.pieces = job
                .segments
                .into_iter()
                .filter_map(|s| Some((s.offset, s.data?)))
                .collect();
            return self.execute(device, contents, loader, job.parked, out);
        }
        let StoreRequest::Read { volume, read } = &job.parked.request else {
            return;
        };
        let (volume, read) = (*volume, *read);
        job.segments.sort_by_key(|s| (s.first, s.count));
        let mut bad: SmallVec<[u16; 4]> = SmallVec::new();
        for s in &job.segments {
            for i in 0..s.count {
                let expected = job.blocks[usize::from(s.first + i)].checksum;
                let at = usize::from(i) * BLOCK_SIZE;
                let good = s
                    .data
                    .as_ref()
                    .is_some_and(|d| wire::block_checksum(&d[at..at + BLOCK_SIZE]) == expected)
                    || planted(PlantedBug::BelievesBadData);
                if !good || job.blocks[usize::from(s.first + i)].state == BlockState::Bad {
                    bad.push(s.first + i);
                }
            }
        }
        if !bad.is_empty() && job.parked.attempts < ATTEMPTS_MAX {
            let Some(replica) = contents.index.replica(volume) else {
                return respond(out, job.parked.tag, Err(StoreError::UnknownVolume));
            };
            let slot = replica.slot;
            let mut current = read;
            current.snapshot = replica.layers.canonical(read.snapshot);
            let moved = bad.iter().any(|i| {
                let old = job.blocks[usize::from(*i)];
                contents.resolve_for_client(slot, &current, read.range.first + i) != Ok(old)
            });
            if moved {
                job.parked.attempts += 1;
                return self.execute(device, contents, loader, job.parked, out);
            }
        }
        for i in bad {
            if job.blocks[usize::from(i)].state == BlockState::Bad {
                continue;
            }
            device.stats.checksum_errors += 1;
            job.blocks[usize::from(i)].state = BlockState::Bad;
            let block = read.range.first + i;
            let at = Cursor {
                chunk: read.range.chunk,
                snapshot: read.snapshot,
                block,
            };
            out.push(StoreCommand::BadBlock { volume, at });
        }
        let reply = compose_reply(&read, &job);
        respond(out, job.parked.tag, Ok(StoreReply::Read(reply)));
    }
}

/// The cause of a bad block, given by its index in the read.
fn damage_of(read: &wire::Read, job: &ReadJob, index: u16) -> Damage {
    let segment = |i: u16| {
        job.segments
            .iter()
            .find(|s| (s.first..s.first + s.count).contains(&i))
    };
    let data = |i: u16| {
        let segment = segment(i)?;
        let at = usize::from(i - segment.first) * BLOCK_SIZE;
        Some(&segment.data.as_ref()?[at..at + BLOCK_SIZE])
    };
    let Some(own) = data(index) else {
        return match segment(index) {
            Some(segment) if !segment.is_lost => Damage::Unreadable,
            _ => Damage::Corrupt,
        };
    };
    // A fault that erased the sector may have erased the page too. Its zeroes would prove nothing.
    let page = |i: u16| (read.range.first + i) / BLOCKS_PER_PAGE as u16;
    let mut of_page = (0..read.range.count)
        .filter(|i| page(*i) == page(index))
        .filter_map(data);
    if job.blocks[usize::from(index)].unversioned && of_page.any(|d| d.iter().any(|b| *b != 0)) {
        Damage::unverified(own)
    } else {
        Damage::Corrupt
    }
}

fn compose_reply(read: &wire::Read, job: &ReadJob) -> ReadReply {
    let mut data = wire::Payload::new();
    for s in &job.segments {
        let Some(bytes) = &s.data else { continue };
        let is_data = |i: u16| job.blocks[usize::from(s.first + i)].state == BlockState::Data;
        let mut i = 0;
        while i < s.count {
            let mut end = i;
            while end < s.count && is_data(end) {
                end += 1;
            }
            if end > i {
                data.push(bytes.slice(usize::from(i) * BLOCK_SIZE..usize::from(end) * BLOCK_SIZE));
            }
            i = end + 1;
        }
    }
    let blocks = (0..).zip(&job.blocks).map(|(i, b)| BlockInfo {
        state: b.state,
        version: if b.unversioned {
            Version::ZERO
        } else {
            b.version
        },
        checksum: match b.state {
            BlockState::Data => b.checksum,
            BlockState::Bad if read.exact_layer => damage_of(read, job, i).encode(),
            BlockState::Bad | BlockState::Absent | BlockState::Tombstone => 0,
        },
    });
    ReadReply {
        range: read.range,
        blocks: blocks.collect(),
        data,
    }
}
