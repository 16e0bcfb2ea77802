//! The reference store with fault injection. It holds requests until a test releases them.

use std::collections::{BTreeSet, VecDeque};
use std::ops::{Deref, DerefMut};

use ashlar_platform::clock::Time;
use ashlar_platform::unstable::blocks::{Block, Blocks};
use ashlar_proto::ids::*;
use ashlar_proto::layers::LayerList;
use ashlar_proto::wire::*;

use crate::engine::ChunkStore;
use crate::reference_store::ReferenceStore;
use crate::store::*;

pub struct FakeStore {
    pub identity: StoreIdentity,
    contents: ReferenceStore,
    /// Keep everything that changes data until `release`.
    pub hold: bool,
    /// Reads wait as well.
    pub hold_reads: bool,
    pub held: VecDeque<(u64, StoreRequest)>,
    released: VecDeque<(u64, StoreRequest)>,
    /// Versions of writes in the order in which they were applied.
    pub applied: Vec<Version>,
    /// Requests by kind, in order.
    pub seen: Vec<&'static str>,
    pub poison: bool,
    /// Answer `Busy` to so many merges.
    pub busy_applies: u32,
    /// Bad blocks that the device fails to read. Other bad ones may have unverified data.
    pub unreadable: BTreeSet<Cursor>,
    /// Its size in pages; `None`: unlimited.
    pub pages: Option<u64>,
    pub has_in_sync_replicas: bool,
    opened: bool,
    closed: bool,
}

impl Deref for FakeStore {
    type Target = ReferenceStore;

    fn deref(&self) -> &ReferenceStore {
        &self.contents
    }
}

impl DerefMut for FakeStore {
    fn deref_mut(&mut self) -> &mut ReferenceStore {
        &mut self.contents
    }
}

impl FakeStore {
    pub fn new(disk: u8) -> Self {
        Self {
            identity: StoreIdentity {
                cluster: ClusterId([9; 16]),
                disk: DiskId([disk; 16]),
                incarnation: Incarnation(u64::from(disk) * 100),
                incarnation_changed: false,
                damaged: false,
                bad_blocks: 0,
            },
            contents: ReferenceStore::new(DiskId([disk; 16]), 3),
            hold: false,
            hold_reads: false,
            held: VecDeque::new(),
            released: VecDeque::new(),
            applied: Vec::new(),
            seen: Vec::new(),
            poison: false,
            busy_applies: 0,
            unreadable: BTreeSet::new(),
            pages: None,
            has_in_sync_replicas: true,
            opened: false,
            closed: false,
        }
    }

    pub fn blocks_of(&mut self, volume: VolumeId) -> &mut Blocks {
        self.blocks.entry(volume).or_default()
    }

    pub fn put(&mut self, volume: VolumeId, at: Cursor, version: Version, byte: u8) {
        let data = vec![byte; BLOCK_SIZE];
        let block = Block::data(version, crc32c::crc32c(&data), data.into());
        self.blocks_of(volume).insert(at, block);
    }

    pub fn put_tombstone(&mut self, volume: VolumeId, at: Cursor, version: Version) {
        let tombstone = Block::empty(BlockState::Tombstone, version);
        self.blocks_of(volume).insert(at, tombstone);
    }

    pub fn put_layers(&mut self, volume: VolumeId, layers: LayerList) -> Result<(), StoreError> {
        let request = StoreRequest::PutLayers { volume, layers };
        self.execute(request).map(drop)
    }

    /// Lets so many held requests be carried out at the next tick.
    pub fn release(&mut self, count: usize) {
        for _ in 0..count {
            self.released.extend(self.held.pop_front());
        }
    }

    /// Lets one held request be carried out at the next tick, out of order.
    pub fn release_one(&mut self, index: usize) {
        self.released.extend(self.held.remove(index));
    }

    pub fn used_pages(&self) -> u64 {
        let pages = self.blocks.values().map(|blocks| {
            let data = (blocks.iter()).filter(|(_, block)| block.state != BlockState::Tombstone);
            let pages = data.map(|(at, _)| (at.chunk, at.snapshot, at.block / 16));
            pages.collect::<BTreeSet<_>>().len() as u64
        });
        pages.sum()
    }

    /// A read reports the cause of a bad block in place of its checksum.
    fn report_damage(&self, volume: VolumeId, snapshot: SnapshotNumber, reply: &mut ReadReply) {
        let blocks = reply.range.blocks().zip(&mut reply.blocks);
        for (block, info) in blocks.filter(|(_, info)| info.state == BlockState::Bad) {
            let at = Cursor {
                chunk: reply.range.chunk,
                snapshot,
                block,
            };
            let damage = match &self.blocks[&volume][&at].data {
                _ if self.unreadable.contains(&at) => Damage::Unreadable,
                Some(data) => Damage::unverified(data),
                None => Damage::Corrupt,
            };
            info.checksum = damage.encode();
        }
    }

    fn carry_out(&mut self, request: StoreRequest) -> Result<StoreReply, StoreError> {
        match &request {
            _ if self.poison => return Err(StoreError::DiskFailed),
            StoreRequest::PullApply { .. } if self.busy_applies > 0 => {
                self.busy_applies -= 1;
                return Err(StoreError::Busy);
            }
            StoreRequest::Write { write, .. } | StoreRequest::Repair { write, .. } => {
                self.applied.push(write.version);
            }
            StoreRequest::Trim { trim, .. } => self.applied.push(trim.version),
            _ => {}
        }
        let mut reply = self.execute(request.clone())?;
        if let (StoreRequest::Read { volume, read }, StoreReply::Read(reply)) =
            (request, &mut reply)
        {
            self.report_damage(volume, read.snapshot, reply);
        }
        Ok(reply)
    }
}

fn kind(request: &StoreRequest) -> &'static str {
    match request {
        StoreRequest::Flush { .. } => "flush",
        StoreRequest::ChunkDigests { .. } => "chunk digests",
        StoreRequest::Shutdown => "shutdown",
        _ => "other",
    }
}

impl ChunkStore for FakeStore {
    fn step(&mut self, _now: Time, event: StoreEvent, out: &mut Vec<StoreCommand>) {
        match event {
            StoreEvent::Tick if !self.opened => {
                self.opened = true;
                out.push(StoreCommand::Ready(self.identity));
            }
            StoreEvent::Tick => {
                while let Some((tag, request)) = self.released.pop_front() {
                    let result = self.carry_out(request);
                    out.push(StoreCommand::Reply { tag, result });
                }
            }
            StoreEvent::Request { tag, request } => {
                self.seen.push(kind(&request));
                let changes = matches!(
                    request,
                    StoreRequest::Write { .. }
                        | StoreRequest::Trim { .. }
                        | StoreRequest::PullApply { .. }
                        | StoreRequest::PutFence { .. }
                        | StoreRequest::PutDescriptor { .. }
                        | StoreRequest::PutLayers { .. }
                        | StoreRequest::Flush { .. }
                        | StoreRequest::DropReplica { .. }
                );
                let reads = matches!(request, StoreRequest::Read { .. });
                if (self.hold && changes) || (self.hold_reads && reads) {
                    return self.held.push_back((tag, request));
                }
                let shutdown = matches!(request, StoreRequest::Shutdown);
                let result = self.carry_out(request);
                out.push(StoreCommand::Reply { tag, result });
                if shutdown && !self.closed {
                    self.closed = true;
                    out.push(StoreCommand::Closed);
                }
            }
            StoreEvent::Disk(_) => {}
        }
    }

    fn next_deadline(&self) -> Option<Time> {
        None
    }

    fn space(&self) -> Option<DiskSpace> {
        self.pages.map(|pages| DiskSpace {
            capacity_bytes: pages * PAGE_SIZE as u64,
            free_bytes: pages.saturating_sub(self.used_pages()) * PAGE_SIZE as u64,
        })
    }

    fn has_in_sync_replicas(&self) -> bool {
        self.has_in_sync_replicas
    }
}
