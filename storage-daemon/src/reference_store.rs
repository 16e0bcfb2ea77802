//! The reference store, for tests: the simplest semantics that satisfy the store's requests.
//!
//! It has no I/O, durability, links or size. The engine's tests and the simulator each wrap it, and
//! decide when a request takes effect.

use std::collections::BTreeMap;

use ashlar_platform::unstable::blocks::{Block, Blocks, is_in_group, page};
use ashlar_proto::descriptor::VolumeDescriptor;
use ashlar_proto::ids::{BLOCKS_PER_CHUNK, DiskId, Epoch, ReplicaState, Version, VolumeId};
use ashlar_proto::layers::LayerList;
use ashlar_proto::wire::{BlockState, Cursor, Write, WriteOutcome};

use crate::store::{LayerProgress, PullBlock, ReplicaInfo, StoreError, StoreReply, StoreRequest};

/// The replicas of one disk.
#[derive(Clone, Debug)]
pub struct ReferenceStore {
    disk: DiskId,
    /// Entries per response: few, so that paging is exercised.
    pub page: usize,
    pub replicas: BTreeMap<VolumeId, ReplicaInfo>,
    /// A replica without blocks may be missing here.
    pub blocks: BTreeMap<VolumeId, Blocks>,
}

struct Replica<'a> {
    info: &'a mut ReplicaInfo,
    blocks: &'a mut Blocks,
}

impl ReferenceStore {
    /// An empty disk.
    pub fn new(disk: DiskId, page: usize) -> Self {
        Self {
            disk,
            page,
            replicas: BTreeMap::new(),
            blocks: BTreeMap::new(),
        }
    }

    /// Creates an empty replica, unless the volume has one.
    pub fn create(&mut self, volume: VolumeId) -> &mut ReplicaInfo {
        self.replicas.entry(volume).or_insert_with(|| ReplicaInfo {
            volume,
            fence: Epoch(0),
            rebuild_epoch: Epoch(0),
            suspect: false,
            damaged: false,
            watermark: Version::ZERO,
            highest: Version::ZERO,
            written: false,
            pages: 0,
            chunks: 0,
            descriptor: None,
            layers: LayerList::default(),
            garbage_left: 0,
            layer_bytes: Vec::new(),
            newest_layer: 0,
            linked: false,
        })
    }

    fn replica(&mut self, volume: VolumeId) -> Result<Replica<'_>, StoreError> {
        let info = self.replicas.get_mut(&volume);
        Ok(Replica {
            info: info.ok_or(StoreError::UnknownVolume)?,
            blocks: self.blocks.entry(volume).or_default(),
        })
    }

    /// Applies a request.
    pub fn execute(&mut self, request: StoreRequest) -> Result<StoreReply, StoreError> {
        let (disk, entries_max) = (self.disk, self.page);
        Ok(match request {
            StoreRequest::Write {
                volume,
                write,
                client,
            } => (self.replica(volume)?).write(Block::of_write(&write), write.version, client),
            StoreRequest::Trim {
                volume,
                trim,
                client,
            } => (self.replica(volume)?).write(Block::of_trim(&trim), trim.version, client),
            StoreRequest::Repair { volume, write } => self.replica(volume)?.repair(&write),
            StoreRequest::PullApply {
                volume,
                rebuild_epoch,
                chunk,
                blocks,
            } => {
                let (mut replica, mut applied) = (self.replica(volume)?, 0);
                for source in blocks {
                    let at = Cursor {
                        chunk,
                        snapshot: replica.info.layers.canonical(source.snapshot),
                        block: source.block,
                    };
                    applied += u32::from(replica.pull(at, source, rebuild_epoch)?);
                }
                StoreReply::Pulled { applied }
            }
            StoreRequest::Read { volume, mut read } => {
                let replica = self.replica(volume)?;
                let layer = replica.info.layers.canonical(read.snapshot);
                if !read.exact_layer && layer != read.snapshot {
                    return Err(StoreError::SnapshotGone);
                }
                read.snapshot = layer;
                StoreReply::Read(replica.blocks.read(&read))
            }
            StoreRequest::Collect { volume, collect } => {
                let replica = self.replica(volume)?;
                let entries = replica.blocks.entries(collect.from).filter(|entry| {
                    is_in_group(entry, collect.group, collect.group_count)
                        && entry.version > collect.watermark
                });
                StoreReply::Entries(page(entries, entries_max))
            }
            StoreRequest::Digest { volume, digest } => {
                let (replica, chunk) = (self.replica(volume)?, digest.chunk);
                let first = Cursor {
                    chunk,
                    ..Cursor::default()
                };
                let entries = replica.blocks.entries(digest.from.max(first));
                let entries = entries.take_while(|entry| entry.at.chunk == chunk);
                StoreReply::Entries(page(entries, entries_max))
            }
            StoreRequest::ChunkDigests { volume, digests } => {
                let replica = self.replica(volume)?;
                StoreReply::ChunkDigests(replica.blocks.chunk_digests(&digests, entries_max))
            }
            StoreRequest::Flush {
                volume,
                watermark,
                forget_below,
            } => {
                let replica = self.replica(volume)?;
                replica.info.watermark = replica.info.watermark.max(watermark);
                replica.blocks.forget(forget_below);
                StoreReply::Done
            }
            StoreRequest::Seal { volume, watermark } => {
                let replica = self.replica(volume)?;
                replica.info.watermark = replica.info.watermark.max(watermark);
                StoreReply::Done
            }
            StoreRequest::PutFence {
                volume,
                epoch,
                create,
                rebuild_epoch,
                ..
            } => {
                let existed = self.replicas.contains_key(&volume);
                if create {
                    self.create(volume);
                }
                let mut replica = self.replica(volume)?;
                replica.fence(epoch)?;
                if rebuild_epoch != Epoch(0) {
                    replica.info.rebuild_epoch = rebuild_epoch;
                    replica.info.damaged = false;
                }
                let replica = replica.info.clone();
                StoreReply::Fenced { existed, replica }
            }
            StoreRequest::PutDescriptor { descriptor } => {
                let mut replica = self.replica(descriptor.volume)?;
                replica.fence(descriptor.epoch)?;
                replica.put_descriptor(descriptor, disk);
                StoreReply::Done
            }
            StoreRequest::PutLayers { volume, layers } => {
                layers.check().map_err(|e| StoreError::Invalid(e.0))?;
                self.replica(volume)?.put_layers(&layers);
                StoreReply::Done
            }
            StoreRequest::ClearSuspect { volume } => {
                self.replica(volume)?.info.suspect = false;
                StoreReply::Done
            }
            StoreRequest::DropReplica { volume } => {
                self.replicas.remove(&volume);
                self.blocks.remove(&volume);
                StoreReply::Done
            }
            StoreRequest::GetReplica { volume } => {
                StoreReply::Replica(Box::new(self.replica(volume)?.info.clone()))
            }
            StoreRequest::ListReplicas => {
                StoreReply::Replicas(self.replicas.values().cloned().collect())
            }
            StoreRequest::LayerProgress => {
                let progress = self.replicas.values().map(|info| LayerProgress {
                    volume: info.volume,
                    revision: info.layers.revision,
                    chunks_left: info.garbage_left,
                    inherits: false,
                    inherited_left: 0,
                    pages: info.pages,
                    watermark: info.watermark,
                });
                StoreReply::LayerProgress(progress.collect())
            }
            StoreRequest::Stats => StoreReply::Stats(Default::default()),
            StoreRequest::Shutdown => StoreReply::Done,
            StoreRequest::ListBlocks { .. }
            | StoreRequest::CountSpace { .. }
            | StoreRequest::Flatten { .. } => {
                return Err(StoreError::Invalid("not in the reference store"));
            }
        })
    }
}

impl Replica<'_> {
    fn fence(&mut self, epoch: Epoch) -> Result<(), StoreError> {
        if epoch < self.info.fence {
            return Err(StoreError::Fenced(self.info.fence));
        }
        self.info.fence = epoch;
        Ok(())
    }

    fn write(
        &mut self,
        blocks: Vec<(Cursor, Block)>,
        version: Version,
        client: bool,
    ) -> StoreReply {
        if client && version <= self.info.watermark {
            return StoreReply::Written(WriteOutcome::Superseded);
        }
        let mut outcome = WriteOutcome::Applied;
        for (mut at, block) in blocks {
            at.snapshot = self.info.layers.canonical(at.snapshot);
            if self.blocks.accepts_write(at, version) {
                self.blocks.insert(at, block);
            } else {
                outcome = WriteOutcome::Superseded;
            }
        }
        self.record(version);
        StoreReply::Written(outcome)
    }

    /// R8: replaces the blocks that a read at the write's layer sees, also at an equal version.
    fn repair(&mut self, write: &Write) -> StoreReply {
        for (high, block) in Block::of_write(write) {
            let visible = self.blocks.visible(high);
            if let Some(at) = visible.filter(|at| self.blocks[at].version <= write.version) {
                self.blocks.insert(at, block);
            }
        }
        StoreReply::Written(WriteOutcome::Applied)
    }

    /// Returns whether the block changed.
    fn pull(&mut self, at: Cursor, source: PullBlock, epoch: Epoch) -> Result<bool, StoreError> {
        if u32::from(at.block) >= BLOCKS_PER_CHUNK {
            return Err(StoreError::Invalid("pulled block"));
        }
        let block = match source.state {
            BlockState::Absent => None,
            BlockState::Data => Some(Block::data(source.version, source.checksum, source.data)),
            state => Some(Block::empty(state, source.version)),
        };
        if !self.blocks.accepts_pull(at, block.as_ref(), epoch) {
            return Ok(false);
        }
        if block.is_some() {
            self.record(source.version);
        }
        self.blocks.set(at, block);
        Ok(true)
    }

    fn record(&mut self, version: Version) {
        self.info.highest = self.info.highest.max(version);
        self.info.written = true;
    }

    fn put_descriptor(&mut self, mut descriptor: VolumeDescriptor, disk: DiskId) {
        let members = descriptor.groups.iter().flatten();
        let mut local = members.filter(|member| member.disk == disk).peekable();
        if local.peek().is_some() && local.all(|member| member.state == ReplicaState::InSync) {
            self.info.rebuild_epoch = Epoch(0);
        }
        self.put_layers(&descriptor.layers);
        descriptor.layers = self.info.layers.clone();
        self.info.descriptor = Some(descriptor);
    }

    fn put_layers(&mut self, layers: &LayerList) {
        if layers.revision <= self.info.layers.revision {
            return;
        }
        self.info.layers = layers.clone();
        if let Some(descriptor) = &mut self.info.descriptor {
            descriptor.layers = layers.clone();
        }
        self.blocks.coalesce(layers);
    }
}
