//! The reference semantics of a replica's blocks, for the fakes of all crates and the simulator.
//!
//! Invariant: it shares no code with the real store, so that a failing seed tells which of the
//! store and the engines is at fault.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Deref, DerefMut};

use ashlar_proto::ids::{BLOCK_SIZE, ChunkIndex, Epoch, GroupIndex, SnapshotNumber, Version};
use ashlar_proto::layers::LayerList;
use ashlar_proto::wire::{
    BlockInfo, BlockState, ChunkDigest, ChunkDigestList, ChunkDigests, Cursor, Entries, Entry,
    Payload, Read, ReadReply, Trim, Write,
};
use bytes::Bytes;

/// A block of one layer.
#[derive(Clone, PartialEq, Debug)]
pub struct Block {
    pub state: BlockState,
    pub version: Version,
    /// Zero unless the state is `Data`.
    pub checksum: u32,
    /// A bad block may have data too, which no read returns.
    pub data: Option<Bytes>,
}

impl Block {
    /// A block without data.
    pub const fn empty(state: BlockState, version: Version) -> Self {
        Self {
            state,
            version,
            checksum: 0,
            data: None,
        }
    }

    /// A block with data.
    pub fn data(version: Version, checksum: u32, data: Bytes) -> Self {
        Self {
            state: BlockState::Data,
            version,
            checksum,
            data: Some(data),
        }
    }

    /// The blocks of a write. They share its payload.
    pub fn of_write(write: &Write) -> Vec<(Cursor, Self)> {
        let payload = match &write.data[..] {
            [one] => one.clone(),
            parts => parts.concat().into(),
        };
        let blocks = write.range.blocks().enumerate().map(|(index, block)| {
            let data = payload.slice(index * BLOCK_SIZE..(index + 1) * BLOCK_SIZE);
            let at = at(write.range.chunk, write.snapshot, block);
            (at, Self::data(write.version, write.checksums[index], data))
        });
        blocks.collect()
    }

    /// The tombstones of a trim.
    pub fn of_trim(trim: &Trim) -> Vec<(Cursor, Self)> {
        let tombstone = Self::empty(BlockState::Tombstone, trim.version);
        let places = (trim.range.blocks()).map(|block| at(trim.range.chunk, trim.snapshot, block));
        places.map(|at| (at, tombstone.clone())).collect()
    }
}

static ABSENT: Block = Block::empty(BlockState::Absent, Version::ZERO);

/// The key of a block: a [`Cursor`], or `(chunk, block)` in a replica that has only one layer.
pub trait BlockKey: Ord + Copy {
    fn of(at: Cursor) -> Self;
    fn cursor(self) -> Cursor;
}

impl BlockKey for Cursor {
    fn of(at: Cursor) -> Self {
        at
    }

    fn cursor(self) -> Cursor {
        self
    }
}

impl BlockKey for (u32, u16) {
    fn of(at: Cursor) -> Self {
        (at.chunk.0, at.block)
    }

    fn cursor(self) -> Cursor {
        at(ChunkIndex(self.0), SnapshotNumber(0), self.1)
    }
}

/// The blocks of a replica. Tests inject faults by changing the map.
#[derive(Clone, Default, Debug)]
pub struct Blocks<K = Cursor>(BTreeMap<K, Block>);

impl<K> Deref for Blocks<K> {
    type Target = BTreeMap<K, Block>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl<K> DerefMut for Blocks<K> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.0
    }
}

impl<K: BlockKey> Blocks<K> {
    /// Replaces a block, or removes it.
    pub fn set(&mut self, key: K, block: Option<Block>) {
        match block {
            Some(block) => self.insert(key, block),
            None => self.remove(&key),
        };
    }

    /// R3: whether a write or trim of this version replaces the block.
    pub fn accepts_write(&self, key: K, version: Version) -> bool {
        self.get(&key).is_none_or(|old| old.version < version)
    }

    /// R7: whether the source's block, or its absence, replaces the local one. A block that was
    /// written since the rebuild began wins by version. For older ones the source is authoritative.
    pub fn accepts_pull(&self, key: K, source: Option<&Block>, rebuild_epoch: Epoch) -> bool {
        let (local, source) = (self.get(&key).unwrap_or(&ABSENT), source.unwrap_or(&ABSENT));
        let is_same = (local.state, local.version) == (source.state, source.version);
        let is_newer = local.version.epoch >= rebuild_epoch && local.version >= source.version;
        !is_same && !is_newer
    }

    /// The block that a read at `high` sees: the highest version in that layer and those below.
    pub fn visible(&self, high: Cursor) -> Option<K> {
        let first = K::of(at(high.chunk, SnapshotNumber(0), 0));
        let last = K::of(at(high.chunk, high.snapshot, u16::MAX));
        let (top, _) = self.range(first..=last).next_back()?;
        let layers = (0..=top.cursor().snapshot.0).map(SnapshotNumber);
        let keys = layers.map(|snapshot| K::of(Cursor { snapshot, ..high }));
        let found = keys.filter_map(|key| Some((self.get(&key)?.version, key)));
        found.max().map(|(_, key)| key)
    }

    /// The response to a read.
    pub fn read(&self, read: &Read) -> ReadReply {
        self.read_with(read, |_, block| block.clone())
    }

    /// Likewise, where `fault` gives what the disk returns for each block that exists.
    pub fn read_with(&self, read: &Read, fault: impl Fn(K, &Block) -> Block) -> ReadReply {
        let mut reply = ReadReply {
            range: read.range,
            blocks: Default::default(),
            data: Payload::new(),
        };
        for block in read.range.blocks() {
            let high = at(read.range.chunk, read.snapshot, block);
            let key = match read.exact_layer {
                true => Some(K::of(high)),
                false => self.visible(high),
            };
            let block = key.and_then(|key| Some(fault(key, self.get(&key)?)));
            let block = block.unwrap_or_else(|| ABSENT.clone());
            reply.blocks.push(BlockInfo {
                state: block.state,
                version: block.version,
                checksum: block.checksum,
            });
            if block.state == BlockState::Data {
                reply.data.extend(block.data);
            }
        }
        reply
    }

    /// R9: removes the tombstones at or below a version, unless they hide data of another layer.
    pub fn forget(&mut self, below: Version) {
        let is_due = |b: &Block| b.state == BlockState::Tombstone && b.version <= below;
        if !self.values().any(is_due) {
            return;
        }
        let place = |key: &K| <(u32, u16)>::of(key.cursor());
        let data = self
            .iter()
            .filter(|(_, b)| b.state != BlockState::Tombstone);
        let hidden: BTreeSet<_> = data.map(|(key, _)| place(key)).collect();
        self.retain(|key, block| !is_due(block) || hidden.contains(&place(key)));
    }

    /// S7: merges the layers that have one name in a list, all at once.
    pub fn coalesce(&mut self, layers: &LayerList) {
        for (key, block) in std::mem::take(&mut self.0) {
            let at = key.cursor();
            let snapshot = layers.canonical(at.snapshot);
            let key = K::of(Cursor { snapshot, ..at });
            if self.accepts_write(key, block.version) {
                self.insert(key, block);
            }
        }
    }

    /// The entries from a position on, ascending.
    pub fn entries(&self, from: Cursor) -> impl Iterator<Item = Entry> {
        self.range(K::of(from)..).map(|(key, block)| Entry {
            at: key.cursor(),
            state: block.state,
            version: block.version,
            checksum: block.checksum,
        })
    }

    /// R7: the digests of at most `chunks_max` chunks.
    pub fn chunk_digests(&self, wanted: &ChunkDigests, chunks_max: usize) -> ChunkDigestList {
        let mut digests = BTreeMap::<ChunkIndex, u64>::new();
        let entries = self.entries(at(wanted.from, SnapshotNumber(0), 0));
        for entry in entries.filter(|e| is_in_group(e, wanted.group, wanted.group_count)) {
            let hash = digests.entry(entry.at.chunk).or_insert(1);
            for word in [
                u64::from(entry.at.snapshot.0),
                u64::from(entry.at.block),
                entry.version.epoch.0,
                entry.version.sequence.0,
                entry.state as u64,
            ] {
                *hash = ((*hash ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15)).rotate_left(29);
            }
        }
        let mut all = (digests.into_iter()).map(|(chunk, digest)| ChunkDigest { chunk, digest });
        ChunkDigestList {
            chunks: all.by_ref().take(chunks_max).collect(),
            next: all.next().map(|digest| digest.chunk),
        }
    }
}

/// Whether an entry's chunk belongs to a replica group.
pub fn is_in_group(entry: &Entry, group: GroupIndex, group_count: u32) -> bool {
    entry.at.chunk.0 % group_count.max(1) == group.0
}

/// The first page of a listing.
pub fn page(mut entries: impl Iterator<Item = Entry>, entries_max: usize) -> Entries {
    Entries {
        entries: entries.by_ref().take(entries_max).collect(),
        next: entries.next().map(|entry| entry.at),
    }
}

fn at(chunk: ChunkIndex, snapshot: SnapshotNumber, block: u16) -> Cursor {
    Cursor {
        chunk,
        snapshot,
        block,
    }
}
