//! An in-memory replica with the semantics of R1, R3, R5, R7: version compare, fence, incarnation,
//! volatile until flushed.

use std::collections::{BTreeMap, VecDeque};

use ashlar_proto::descriptor::Parent;
use ashlar_proto::ids::{BlockRange, DiskId, Epoch, Incarnation, SnapshotNumber, Version};
use ashlar_proto::wire::*;
use bytes::Bytes;

pub type Place = (u32, u16);

#[derive(Clone, PartialEq, Debug)]
pub struct Cell {
    pub version: Version,
    /// `None`: tombstone.
    pub data: Option<Bytes>,
    pub checksum: u32,
}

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
    pub live: BTreeMap<Place, Cell>,
    /// States since the last flush, the durable one first.
    unflushed: BTreeMap<Place, Vec<Option<Cell>>>,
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
            paused_until: 0,
            process: 1,
            incarnation: Incarnation(u64::from(number) * 1000 + 1),
            fence: Epoch(0),
            exists: false,
            suspect: false,
            damaged: false,
            watermark: Version::ZERO,
            rebuild_epoch: Epoch(0),
            live: BTreeMap::new(),
            unflushed: BTreeMap::new(),
            pull: BTreeMap::new(),
            last_pull: 0,
            pulls: 0,
            full: false,
            no_slot: false,
            few_trims: false,
            refused_trim: Version::ZERO,
            corrupt: None,
            rotten: None,
            busy_for_scrubs: false,
            busy_for_pulls: false,
            cut_off_from: None,
            gets_lists: false,
            busy_for_probes: 0,
            crowded: false,
            lists_nothing: false,
            snapshots_gone: false,
            verified: 0,
            restored: 0,
            requests: 0,
            reads: 0,
            flushes: 0,
            descriptor_epoch: Epoch(0),
            parent: None,
            writes: 0,
            layers: BTreeMap::new(),
        }
    }

    fn set(&mut self, place: Place, cell: Option<Cell>) {
        let old = self.live.get(&place).cloned();
        self.unflushed
            .entry(place)
            .or_insert_with(|| vec![old])
            .push(cell.clone());
        match cell {
            Some(cell) => self.live.insert(place, cell),
            None => self.live.remove(&place),
        };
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
            match states[below(states.len() as u64) as usize].clone() {
                Some(cell) => self.live.insert(place, cell),
                None => self.live.remove(&place),
            };
        }
        self.incarnation.0 += 1;
        self.suspect = true;
    }

    /// A pulled block arrives.
    pub fn apply_pulled(&mut self, group: u32, place: Place, cell: Option<Cell>, epoch: Epoch) {
        let mine = self.live.get(&place).cloned();
        if mine == cell {
            return;
        }
        let newer = mine.as_ref().is_some_and(|m| m.version.epoch >= epoch);
        if newer
            && cell
                .as_ref()
                .is_none_or(|c| c.version <= mine.as_ref().unwrap().version)
        {
            return;
        }
        if self.full && mine.is_none() {
            if let Some(pull) = self.pull.get_mut(&group) {
                pull.state = PullState::NoSpace;
            }
            return;
        }
        self.set(place, cell);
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
            RequestBody::Write(write) if !is_intact(write) => Err(Status::Checksum),
            RequestBody::Write(write) => {
                self.layers.insert(write.version, write.snapshot);
                let payload = whole(&write.data);
                let cells = write.range.blocks().enumerate().map(|(i, block)| {
                    let data = payload.slice(i * 4096..(i + 1) * 4096);
                    let checksum = write.checksums[i];
                    (
                        block,
                        Cell {
                            version: write.version,
                            data: Some(data),
                            checksum,
                        },
                    )
                });
                let cells = cells.collect();
                self.write(write.range, write.version, write.durable, cells)
            }
            RequestBody::Trim(trim) if self.few_trims && trim.version > self.refused_trim => {
                self.refused_trim = trim.version;
                Err(Status::NoSpace)
            }
            RequestBody::Trim(trim) => {
                self.layers.insert(trim.version, trim.snapshot);
                let cell = Cell {
                    version: trim.version,
                    data: None,
                    checksum: 0,
                };
                let cells = trim.range.blocks().map(|b| (b, cell.clone())).collect();
                self.write(trim.range, trim.version, trim.durable, cells)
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
                let below = flush.forget_below;
                self.live
                    .retain(|_, c| c.data.is_some() || c.version > below);
                Ok(ReplyBody::Flush)
            }
            RequestBody::Seal(watermark) => {
                self.flush();
                self.watermark = self.watermark.max(*watermark);
                Ok(ReplyBody::Flush)
            }
            RequestBody::Collect(collect) => {
                let entries = self.entries(|place, c| {
                    place.0 % collect.group_count == collect.group.0
                        && (c.version > collect.watermark || self.rotten == Some(*place))
                });
                Ok(ReplyBody::Entries(page(entries, collect.from, 3)))
            }
            RequestBody::Digest(digest) => {
                let entries = self.entries(|place, _| place.0 == digest.chunk.0);
                Ok(ReplyBody::Entries(page(entries, digest.from, 100)))
            }
            RequestBody::PullStart(_) if self.busy_for_pulls => Err(Status::Busy),
            RequestBody::PullStart(start) => self.pull_start(start),
            RequestBody::PullStatus { group } => {
                Ok(ReplyBody::PullStatus(self.pull_status(group.0)))
            }
            RequestBody::Ping => Ok(ReplyBody::Ping),
            RequestBody::Layers(layers) => Ok(ReplyBody::Layers(layers.clone())),
            RequestBody::ChunkDigests(digests) => {
                Ok(ReplyBody::ChunkDigests(self.chunk_digests(digests)))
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
                let place = (restore.at.chunk.0, restore.at.block);
                let newer = |c: &Cell| c.version < restore.version;
                let applies = self.live.get(&place).is_none_or(newer);
                if applies {
                    let cell = Cell {
                        version: restore.version,
                        data: restore.data.as_ref().map(|(_, data)| data.clone()),
                        checksum: restore.data.as_ref().map_or(0, |(checksum, _)| *checksum),
                    };
                    self.set(place, Some(cell));
                }
                self.restored += u64::from(applies);
                Ok(ReplyBody::Written(WriteOutcome::Applied))
            }
            RequestBody::Hello(_)
            | RequestBody::Present(_)
            | RequestBody::Join(_)
            | RequestBody::Forward(_)
            | RequestBody::Confirm(_) => Err(Status::Invalid),
        }
    }

    fn chunk_digests(&self, wanted: &ChunkDigests) -> ChunkDigestList {
        let mut chunks: Vec<u32> = self.live.keys().map(|(chunk, _)| *chunk).collect();
        chunks.dedup();
        chunks.retain(|c| *c >= wanted.from.0 && c % wanted.group_count == wanted.group.0);
        // Short parts, so that lists go on.
        let next = chunks.get(2).map(|c| ashlar_proto::ids::ChunkIndex(*c));
        chunks.truncate(2);
        let digest = |chunk| ChunkDigest {
            chunk: ashlar_proto::ids::ChunkIndex(chunk),
            digest: 0,
        };
        ChunkDigestList {
            chunks: chunks.into_iter().map(digest).collect(),
            next,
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
        range: BlockRange,
        version: Version,
        durable: bool,
        cells: Vec<(u16, Cell)>,
    ) -> Result<ReplyBody, Status> {
        let newer = |live: &BTreeMap<Place, Cell>, block| {
            live.get(&(range.chunk.0, block))
                .is_none_or(|c| c.version < version)
        };
        let ignored = version <= self.watermark;
        if self.full && !ignored && cells.iter().any(|(b, _)| newer(&self.live, *b)) {
            return Err(Status::NoSpace);
        }
        self.writes += 1;
        for (block, cell) in cells {
            if !ignored && newer(&self.live, block) {
                self.set((range.chunk.0, block), Some(cell));
            }
        }
        if durable {
            self.flush();
        }
        Ok(ReplyBody::Written(WriteOutcome::Applied))
    }

    fn read(&mut self, read: &Read) -> ReadReply {
        let mut reply = ReadReply {
            range: read.range,
            blocks: Default::default(),
            data: Payload::new(),
        };
        for block in read.range.blocks() {
            let place = (read.range.chunk.0, block);
            let info = |state, version, checksum| BlockInfo {
                state,
                version,
                checksum,
            };
            match self.live.get(&place) {
                None => reply
                    .blocks
                    .push(info(BlockState::Absent, Version::ZERO, 0)),
                Some(_) if self.rotten == Some(place) => {
                    reply.blocks.push(info(BlockState::Bad, Version::ZERO, 0));
                }
                Some(cell) => match &cell.data {
                    None => reply
                        .blocks
                        .push(info(BlockState::Tombstone, cell.version, 0)),
                    Some(_) if self.corrupt == Some(place) => {
                        // Corrupted on the way: the bytes do not match.
                        reply
                            .blocks
                            .push(info(BlockState::Data, cell.version, cell.checksum));
                        reply.data.push(Bytes::from_static(&[0xee; 4096]));
                    }
                    Some(data) => {
                        reply
                            .blocks
                            .push(info(BlockState::Data, cell.version, cell.checksum));
                        reply.data.push(data.clone());
                    }
                },
            }
        }
        reply
    }

    fn entries(&self, test: impl Fn(&Place, &Cell) -> bool) -> Vec<Entry> {
        let all = self.live.iter().filter(|(p, c)| test(p, c));
        all.map(|(place, cell)| {
            let (state, version) = match &cell.data {
                _ if self.rotten == Some(*place) => (BlockState::Bad, Version::ZERO),
                Some(_) => (BlockState::Data, cell.version),
                None => (BlockState::Tombstone, cell.version),
            };
            Entry {
                at: Cursor {
                    chunk: ashlar_proto::ids::ChunkIndex(place.0),
                    snapshot: SnapshotNumber(u32::from(self.snapshots_gone)),
                    block: place.1,
                },
                state,
                version,
                checksum: cell.checksum,
            }
        })
        .collect()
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

fn is_intact(write: &Write) -> bool {
    let data = whole(&write.data);
    let checksums = data.chunks(4096).map(crc32c::crc32c);
    checksums.eq(write.checksums.iter().copied())
}

pub fn whole(payload: &Payload) -> Bytes {
    match payload.as_slice() {
        [one] => one.clone(),
        many => Bytes::from(many.concat()),
    }
}

fn page(entries: Vec<Entry>, from: Cursor, most: usize) -> Entries {
    let mut entries: Vec<Entry> = entries.into_iter().filter(|e| e.at >= from).collect();
    let next = entries.get(most).map(|e| e.at);
    entries.truncate(most);
    Entries { entries, next }
}
