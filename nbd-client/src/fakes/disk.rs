//! A disk with one replica, on the reference semantics of blocks. It adds fencing, incarnations,
//! loss of unflushed writes and fault injection. All snapshots share one layer.

use std::collections::{BTreeMap, VecDeque};

use ashlar_platform::unstable::blocks::{Block, BlockKey as _, Blocks, is_in_group, page};
use ashlar_proto::descriptor::Parent;
use ashlar_proto::ids::{BLOCK_SIZE, DiskId, Epoch, Incarnation, SnapshotNumber, Version};
use ashlar_proto::wire::*;
use bytes::Bytes;

/// A chunk and a block in it.
pub type Place = (u32, u16);

pub struct Pull {
    pub groups: u32,
    pub epoch: Epoch,
    pub source: DiskId,
    pub source_incarnation: Incarnation,
    pub todo: VecDeque<Place>,
    pub applying: usize,
    pub state: PullState,
    pub moved: u64,
    pub number: u64,
}

#[derive(Default)]
pub struct FakeDisk {
    pub id: DiskId,
    pub alive: bool,
    /// Requests wait until then (SIGSTOP, lost packets).
    pub paused_until: u64,
    /// Changes with every start of the process.
    pub process: u64,
    pub incarnation: Incarnation,
    pub fence: Epoch,
    pub exists: bool,
    pub suspect: bool,
    pub damaged: bool,
    pub watermark: Version,
    pub rebuild_epoch: Epoch,
    pub live: Blocks<Place>,
    /// States since the last flush, the durable one first.
    unflushed: BTreeMap<Place, Vec<Option<Block>>>,
    /// By group.
    pub pull: BTreeMap<u32, Pull>,
    pub last_pull: u32,
    pub pulls: u64,
    pub full: bool,
    /// It takes no replica that it does not have.
    pub no_slot: bool,
    /// Little room is left for trims: it refuses each new one once.
    pub few_trims: bool,
    refused_trim: Version,
    /// Fails every checksum of reads of this block once.
    pub corrupt: Option<Place>,
    /// Of this block not even the version is known: its page metadata are rotten.
    pub rotten: Option<Place>,
    /// Puts verifications off.
    pub busy_for_scrubs: bool,
    /// Has enough pulls under way.
    pub busy_for_pulls: bool,
    /// The disk that it does not reach, although clients reach both.
    pub cut_off_from: Option<usize>,
    /// All the same it gets lists from there, and finds chunks that are equal.
    pub gets_lists: bool,
    /// Puts so many probes off.
    pub busy_for_probes: u32,
    /// Has as much to do as it takes: it puts every fifth request off.
    pub crowded: bool,
    /// Lists of blocks never come; everything else does.
    pub lists_nothing: bool,
    /// It has heard that every snapshot is deleted: what they showed is one with what came later.
    pub snapshots_gone: bool,
    /// Blocks verified.
    pub verified: u64,
    /// Blocks restored.
    pub restored: u64,
    pub requests: u64,
    pub reads: u64,
    pub flushes: u64,
    pub descriptor_epoch: Epoch,
    /// As the descriptor has it.
    pub parent: Option<Parent>,
    pub writes: u64,
    /// Which number each version that arrived carried.
    pub layers: BTreeMap<Version, SnapshotNumber>,
}

impl FakeDisk {
    pub fn new(number: u8) -> Self {
        Self {
            id: DiskId([number + 1; 16]),
            alive: true,
            process: 1,
            incarnation: Incarnation(u64::from(number) * 1000 + 1),
            ..Self::default()
        }
    }

    fn set(&mut self, place: Place, block: Option<Block>) {
        let old = self.live.get(&place).cloned();
        self.unflushed
            .entry(place)
            .or_insert_with(|| vec![old])
            .push(block.clone());
        self.live.set(place, block);
    }

    fn flush(&mut self) {
        self.unflushed.clear();
        self.flushes += 1;
    }

    /// Blocks that a power cut may change.
    pub fn unflushed(&self) -> usize {
        self.unflushed.len()
    }

    /// The process dies and its memory with it; what was written stays.
    pub fn crash(&mut self) {
        self.alive = false;
        self.process += 1;
        self.refused_trim = Version::ZERO;
        self.pull.clear();
    }

    /// The machine loses power: every unflushed block falls back to some state since the last flush.
    /// `below` draws a number below its argument.
    pub fn power_loss(&mut self, mut below: impl FnMut(u64) -> u64) {
        self.crash();
        for (place, states) in std::mem::take(&mut self.unflushed) {
            let state = &states[below(states.len() as u64) as usize];
            self.live.set(place, state.clone());
        }
        self.incarnation.0 += 1;
        self.suspect = true;
    }

    /// A pulled block arrives.
    pub fn apply_pulled(&mut self, group: u32, place: Place, block: Option<Block>, epoch: Epoch) {
        if !self.live.accepts_pull(place, block.as_ref(), epoch) {
            return;
        }
        if self.full && !self.live.contains_key(&place) {
            if let Some(pull) = self.pull.get_mut(&group) {
                pull.state = PullState::NoSpace;
            }
            return;
        }
        self.set(place, block);
        if let Some(pull) = self.pull.get_mut(&group) {
            pull.moved += 1;
        }
    }

    pub fn apply(&mut self, request: &Request) -> Result<ReplyBody, Status> {
        self.requests += 1;
        let fencing = matches!(
            request.body,
            RequestBody::Fence(_) | RequestBody::Configure(_)
        );
        if matches!(request.body, RequestBody::Fence(_)) && self.busy_for_probes > 0 {
            self.busy_for_probes -= 1;
            return Err(Status::Busy);
        }
        if self.crowded && !fencing && self.requests.is_multiple_of(5) {
            return Err(Status::Busy);
        }
        if request.epoch < self.fence {
            return Err(Status::Fenced);
        }
        if !matches!(request.body, RequestBody::Fence(_)) {
            if request.incarnation != self.incarnation {
                return Err(Status::IncarnationMismatch);
            }
            if !self.exists {
                return Err(Status::UnknownVolume);
            }
        }
        if fencing {
            self.fence = self.fence.max(request.epoch);
        }
        match &request.body {
            RequestBody::Fence(fence) => self.on_fence(*fence),
            RequestBody::Configure(descriptor) => {
                self.descriptor_epoch = self.descriptor_epoch.max(descriptor.epoch);
                self.parent = descriptor.parent;
                Ok(ReplyBody::Configure)
            }
            RequestBody::Write(write) => {
                let blocks = Block::of_write(write);
                let data = blocks.iter().filter_map(|(_, block)| block.data.as_deref());
                if !data.map(crc32c::crc32c).eq(write.checksums.iter().copied()) {
                    return Err(Status::Checksum);
                }
                self.layers.insert(write.version, write.snapshot);
                self.write(blocks, write.version, write.durable)
            }
            RequestBody::Trim(trim) if self.few_trims && trim.version > self.refused_trim => {
                self.refused_trim = trim.version;
                Err(Status::NoSpace)
            }
            RequestBody::Trim(trim) => {
                self.layers.insert(trim.version, trim.snapshot);
                self.write(Block::of_trim(trim), trim.version, trim.durable)
            }
            RequestBody::Repair(write) => {
                let place = (write.range.chunk.0, write.range.first);
                if self
                    .live
                    .get(&place)
                    .is_some_and(|c| c.version == write.version)
                {
                    (self.corrupt, self.rotten) = (None, None);
                }
                Ok(ReplyBody::Written(WriteOutcome::Applied))
            }
            RequestBody::Read(read)
                if self.snapshots_gone && read.snapshot != SnapshotNumber::HEAD =>
            {
                Err(Status::WrongState)
            }
            RequestBody::Read(read) => {
                self.reads += 1;
                Ok(ReplyBody::Read(self.read(read)))
            }
            RequestBody::Flush(flush) => {
                self.flush();
                self.suspect = false;
                self.watermark = self.watermark.max(flush.watermark);
                self.live.forget(flush.forget_below);
                Ok(ReplyBody::Flush)
            }
            RequestBody::Seal(watermark) => {
                self.flush();
                self.watermark = self.watermark.max(*watermark);
                Ok(ReplyBody::Flush)
            }
            RequestBody::Collect(collect) => {
                let entries = self.entries(collect.from).filter(|entry| {
                    is_in_group(entry, collect.group, collect.group_count)
                        && (entry.version > collect.watermark || entry.state == BlockState::Bad)
                });
                Ok(ReplyBody::Entries(page(entries, 3)))
            }
            RequestBody::Digest(digest) => {
                let entries = self.entries(digest.from);
                let entries = entries.filter(|entry| entry.at.chunk == digest.chunk);
                Ok(ReplyBody::Entries(page(entries, 100)))
            }
            RequestBody::PullStart(_) if self.busy_for_pulls => Err(Status::Busy),
            RequestBody::PullStart(start) => self.pull_start(start),
            RequestBody::PullStatus { group } => {
                Ok(ReplyBody::PullStatus(self.pull_status(group.0)))
            }
            RequestBody::Ping => Ok(ReplyBody::Ping),
            RequestBody::Layers(layers) => Ok(ReplyBody::Layers(layers.clone())),
            RequestBody::ChunkDigests(digests) => {
                Ok(ReplyBody::ChunkDigests(self.live.chunk_digests(digests, 2)))
            }
            RequestBody::Verify(_) if self.busy_for_scrubs => Err(Status::Busy),
            RequestBody::Verify(read) => {
                self.verified += u64::from(read.range.count);
                let mut reply = self.read(read);
                for (block, info) in read.range.blocks().zip(&mut reply.blocks) {
                    if self.corrupt == Some((read.range.chunk.0, block)) {
                        info.state = BlockState::Bad;
                    }
                }
                Ok(ReplyBody::Verified(Verified {
                    range: read.range,
                    blocks: reply.blocks,
                }))
            }
            RequestBody::Restore(restore) => {
                let (place, version) = (Place::of(restore.at), restore.version);
                if self.live.accepts_write(place, version) {
                    let block = match restore.data.clone() {
                        Some((checksum, data)) => Block::data(version, checksum, data),
                        None => Block::empty(BlockState::Tombstone, version),
                    };
                    self.set(place, Some(block));
                    self.restored += 1;
                }
                Ok(ReplyBody::Written(WriteOutcome::Applied))
            }
            RequestBody::Hello(_)
            | RequestBody::Present(_)
            | RequestBody::Join(_)
            | RequestBody::Forward(_)
            | RequestBody::Confirm(_) => Err(Status::Invalid),
        }
    }

    fn on_fence(&mut self, fence: Fence) -> Result<ReplyBody, Status> {
        let existed = self.exists;
        if !existed && !fence.create {
            return Err(Status::UnknownVolume);
        }
        if !existed && self.no_slot {
            return Err(Status::NoSpace);
        }
        self.exists = true;
        if fence.rebuild_epoch > Epoch(0) {
            if fence.rebuild_epoch != self.rebuild_epoch {
                self.pull.clear();
            }
            self.rebuild_epoch = fence.rebuild_epoch;
            self.damaged = false;
        }
        Ok(ReplyBody::Fence(FenceReply {
            existed,
            suspect: self.suspect,
            damaged: self.damaged,
            watermark: self.watermark,
            highest: self
                .live
                .values()
                .map(|c| c.version)
                .max()
                .unwrap_or_default(),
            written: !self.live.is_empty(),
        }))
    }

    fn write(
        &mut self,
        mut blocks: Vec<(Cursor, Block)>,
        version: Version,
        durable: bool,
    ) -> Result<ReplyBody, Status> {
        blocks.retain(|(at, _)| {
            version > self.watermark && self.live.accepts_write(Place::of(*at), version)
        });
        if self.full && !blocks.is_empty() {
            return Err(Status::NoSpace);
        }
        self.writes += 1;
        for (at, block) in blocks {
            self.set(Place::of(at), Some(block));
        }
        if durable {
            self.flush();
        }
        Ok(ReplyBody::Written(WriteOutcome::Applied))
    }

    fn read(&self, read: &Read) -> ReadReply {
        self.live.read_with(read, |place, block| match Some(place) {
            place if place == self.rotten => Block::empty(BlockState::Bad, Version::ZERO),
            // Corrupted on the way: the bytes do not match the checksum.
            place if place == self.corrupt => Block {
                data: Some(Bytes::from_static(&[0xee; BLOCK_SIZE])),
                ..block.clone()
            },
            _ => block.clone(),
        })
    }

    fn entries(&self, from: Cursor) -> impl Iterator<Item = Entry> {
        let entries = self.live.entries(Cursor::default()).map(|mut entry| {
            if self.rotten == Some(Place::of(entry.at)) {
                (entry.state, entry.version) = (BlockState::Bad, Version::ZERO);
            }
            entry.at.snapshot = SnapshotNumber(u32::from(self.snapshots_gone));
            entry
        });
        entries.filter(move |entry| entry.at >= from)
    }

    fn pull_start(&mut self, start: &PullStart) -> Result<ReplyBody, Status> {
        if start.rebuild_epoch != self.rebuild_epoch {
            return Err(Status::WrongState);
        }
        self.pulls += 1;
        self.last_pull = start.group.0;
        let pull = Pull {
            groups: start.group_count,
            epoch: start.rebuild_epoch,
            source: start.source,
            source_incarnation: start.source_incarnation,
            todo: VecDeque::new(),
            applying: 0,
            state: PullState::Running,
            moved: 0,
            number: self.pulls,
        };
        self.pull.insert(start.group.0, pull);
        Ok(ReplyBody::PullStart)
    }

    fn pull_status(&self, group: u32) -> PullProgress {
        let none = PullProgress {
            rebuild_epoch: self.rebuild_epoch,
            state: PullState::None,
            chunks_done: 0,
            chunks_total: 0,
            blocks_moved: 0,
        };
        self.pull.get(&group).map_or(none, |p| PullProgress {
            rebuild_epoch: p.epoch,
            state: p.state,
            chunks_done: u32::from(self.gets_lists),
            blocks_moved: p.moved,
            ..none
        })
    }
}
