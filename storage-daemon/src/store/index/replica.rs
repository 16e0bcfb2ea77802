//! A replica in memory: its chunks, tombstones and space usage.
//!
//! Invariants:
//! - `home_highest` bounds the versions in the replica's fragments.
//! - `layer_blocks` counts the space of the fragments per layer, and has no zero entries.

use std::collections::BTreeMap;

use ashlar_proto::descriptor::VolumeDescriptor;
use ashlar_proto::ids::{BLOCK_SIZE, BLOCKS_PER_PAGE, Epoch, SnapshotNumber, Version};
use ashlar_proto::layers::LayerList;
use smallvec::SmallVec;

use super::backlog::Backlog;
use super::bounds::VersionBounds;
use super::chunk::{ALL_LAYERS, Chunk, Layers};
use super::chunks::Chunks;
use super::clones::Base;
use super::packs::Packs;
use super::reviews::ReviewAt;
use super::trims::Trims;
use super::{PageKey, Slot};
use crate::format::{Fingerprint, Fragment, ReplicaHeader, Superblock};
use crate::store::api::ReplicaInfo;
use crate::store::wal::Rhythm;

/// The fragments of a page in one layer.
pub(crate) type Fragments = SmallVec<[Fragment; 2]>;

/// A replica.
#[derive(Clone, Debug)]
pub(crate) struct Replica {
    pub(crate) slot: Slot,
    pub(crate) header: ReplicaHeader,
    pub(crate) descriptor: Option<VolumeDescriptor>,
    /// The newest layer list; that of the descriptor, if there is one.
    pub(crate) layers: LayerList,
    /// Where the header's link leads.
    pub(crate) base: Option<Base>,
    pub(crate) flatten: Option<Flatten>,
    /// Somebody asked for that.
    pub(crate) flatten_asked: bool,
    pub(crate) watermark: Version,
    pub(crate) forget_below: Version,
    /// The highest earlier `forget_below` since the open. Every replica has applied the trims up to it.
    pub(crate) applied_everywhere: Version,
    pub(crate) highest: Version,
    pub(crate) home_highest: Version,
    /// Batch that holds the newest Watermark record, 0: none.
    pub(crate) watermark_batch: u64,
    pub(crate) watermark_dirty: bool,
    data_pages: u64,
    layer_blocks: BTreeMap<u32, u64>,
    pub(crate) chunks: Chunks,
    pub(crate) trims: Trims,
    pub(crate) packs: Packs,
    pub(crate) bounds: VersionBounds,
    pub(crate) backlog: Backlog,
    pub(crate) rhythm: Rhythm,
}

impl Replica {
    pub(crate) fn new(slot: Slot, header: ReplicaHeader) -> Self {
        Self {
            slot,
            header,
            descriptor: None,
            layers: LayerList::default(),
            base: None,
            flatten: None,
            flatten_asked: false,
            watermark: Version::ZERO,
            forget_below: Version::ZERO,
            applied_everywhere: Version::ZERO,
            highest: Version::ZERO,
            home_highest: Version::ZERO,
            watermark_batch: 0,
            watermark_dirty: false,
            data_pages: 0,
            layer_blocks: BTreeMap::new(),
            chunks: Chunks::default(),
            trims: Trims::default(),
            packs: Packs::default(),
            bounds: VersionBounds::default(),
            backlog: Backlog::default(),
            rhythm: Rhythm::default(),
        }
    }

    /// Whether its slot has a descriptor or layer list, which the open could read.
    pub(crate) fn has_body(&self) -> bool {
        self.descriptor.is_some() || self.layers.revision > 0
    }

    pub(crate) fn canonical(&self, layer: u32) -> u32 {
        self.layers.canonical(SnapshotNumber(layer)).0
    }

    /// The highest layer that holds anything, in pages or in the log.
    pub(crate) fn newest_layer(&self) -> u32 {
        let held = self.chunks.values().flat_map(|c| c.held(ALL_LAYERS));
        held.map(|(layer, _)| layer)
            .chain(self.trims.newest_layer())
            .max()
            .unwrap_or(0)
    }

    /// The lowest number that has the same canonical layer.
    pub(crate) fn oldest_of_class(&self, layer: u32) -> u32 {
        if layer > self.layers.settled.0 {
            return layer;
        }
        let live = &self.layers.live;
        let above = live.partition_point(|n| n.0 <= layer);
        above.checked_sub(1).map_or(0, |at| live[at].0)
    }

    /// The layers that share a canonical layer with this one.
    #[inline]
    pub(crate) fn class_of(&self, layer: u32) -> Layers {
        self.oldest_of_class(layer)..=self.canonical(layer)
    }

    /// Whether a layer lies above a snapshot, its own or a parent's. Such layers tend to be sparse.
    pub(crate) fn is_above_snapshot(&self, layer: u32) -> bool {
        self.base.is_some() || self.oldest_of_class(layer) > 0
    }

    /// The highest version of a tombstone that R9 allows to purge. A rebuild may still deliver older
    /// blocks, so its target purges none.
    pub(crate) fn purge_limit(&self) -> Version {
        match self.header.rebuild_epoch {
            Epoch(0) => self.forget_below,
            _ => Version::ZERO,
        }
    }

    /// The reviews up to this time are due.
    pub(crate) fn review_time(&self) -> ReviewAt {
        ReviewAt::Settled(self.purge_limit())
    }

    /// Its data pages and packs.
    pub(crate) fn pages(&self) -> u64 {
        self.data_pages + self.packs.pages()
    }

    /// The physical number of a page's data page.
    pub(crate) fn home(&self, key: PageKey) -> Option<u32> {
        Some(
            self.chunks
                .get(key.chunk)?
                .home(key.layer, key.page)?
                .physical,
        )
    }

    pub(crate) fn fragments(&self, key: PageKey) -> Fragments {
        let mut fragments = Fragments::new();
        if let Some(chunk) = self.chunks.get(key.chunk) {
            // Cheaper than collecting a chain.
            (chunk.fragments(key.page, key.layer..=key.layer)).for_each(|f| fragments.push(f));
        }
        fragments
    }

    /// The bitmap of a page's blocks that can be written without new space.
    pub(crate) fn placed_blocks(&self, key: PageKey) -> u16 {
        let chunk = self.chunks.get(key.chunk);
        if chunk.is_some_and(|c| c.has_home(key.layer, key.page)) {
            return u16::MAX;
        }
        self.fragments(key).iter().fold(0, |all, f| all | f.blocks)
    }

    /// Like [`Chunk::held`], but includes tombstones.
    pub(crate) fn held(&self, chunk: u32, layers: Layers) -> impl Iterator<Item = (u32, u64)> {
        let trimmed = self
            .trims
            .of(chunk, layers.clone())
            .map(|(layer, list)| (layer, list.pages()));
        self.chunks
            .get(chunk)
            .map(|c| c.held(layers))
            .into_iter()
            .flatten()
            .chain(trimmed)
    }

    /// Records that a block of this version is in a chunk, in `layer` or below.
    #[inline]
    pub(crate) fn note(&mut self, chunk: u32, layer: u32, version: Version) -> &mut Chunk {
        self.highest = self.highest.max(version);
        self.bounds.raise(layer, version);
        let chunk = self.chunks.of(chunk);
        chunk.raise_highest(version);
        chunk
    }

    /// Replaces the fragments of a page, which changes the chunk's fingerprint by `difference`.
    pub(crate) fn set_fragments(
        &mut self,
        key: PageKey,
        new: &[Fragment],
        difference: Fingerprint,
    ) {
        let old = self.fragments(key);
        if old[..] != *new {
            new.iter().for_each(|fragment| self.count(fragment, 1));
            old.iter().for_each(|fragment| self.count(fragment, -1));
            self.chunks.of(key.chunk).replace(key.layer, key.page, new);
        }
        self.chunks.of(key.chunk).adjust_fingerprint(difference);
    }

    fn count(&mut self, fragment: &Fragment, sign: i64) {
        let (pages, blocks) = if fragment.is_packed() {
            (0, 1)
        } else {
            (1, i64::from(BLOCKS_PER_PAGE))
        };
        self.data_pages = self.data_pages.wrapping_add_signed(sign * pages);
        let sum = self.layer_blocks.entry(fragment.layer).or_default();
        *sum = sum.wrapping_add_signed(sign * blocks);
        if *sum == 0 {
            self.layer_blocks.remove(&fragment.layer);
        }
    }

    /// Derives space usage and packs from the chunks that recovery has loaded, and passes each
    /// physical page to `claim`. Returns false if that fails or a slot has two owners.
    pub(crate) fn finish_loading(&mut self, mut claim: impl FnMut(u32) -> bool) -> bool {
        let mut chunks = std::mem::take(&mut self.chunks);
        let mut packs: BTreeMap<u32, u16> = BTreeMap::new();
        let mut is_consistent = true;
        for chunk in chunks.values_mut() {
            chunk.compact();
            for fragment in chunk.all_fragments() {
                self.count(&fragment, 1);
                if fragment.is_packed() {
                    let used = packs.entry(fragment.physical).or_default();
                    is_consistent &= *used & 1 << fragment.slot == 0;
                    *used |= 1 << fragment.slot;
                } else {
                    is_consistent &= claim(fragment.physical);
                }
            }
        }
        for (physical, used) in packs {
            is_consistent &= claim(physical);
            self.packs.add(physical, used);
        }
        self.chunks = chunks;
        self.highest = self.highest.max(self.home_highest);
        is_consistent
    }

    /// Forgets everything but the contents of its slot.
    pub(crate) fn unload(&mut self) {
        *self = Self {
            descriptor: self.descriptor.take(),
            layers: std::mem::take(&mut self.layers),
            ..Self::new(self.slot, self.header.clone())
        };
    }
}

/// How far the flattening of a replica has come.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Flatten {
    /// Lower chunks are done.
    Chunk(u32),
    /// Everything is copied, the last of it in this batch.
    Copied(u64),
    /// Its sync is asked for.
    Syncing,
    /// And is durable: the link may be cut.
    Durable,
}

fn layer_bytes(r: &Replica) -> Vec<(u32, u64)> {
    let mut sums: Vec<(u32, u64)> = Vec::new();
    for (number, blocks) in &r.layer_blocks {
        let (layer, bytes) = (r.canonical(*number), blocks * BLOCK_SIZE as u64);
        match sums.last_mut().filter(|(last, _)| *last == layer) {
            Some((_, sum)) => *sum += bytes,
            None => sums.push((layer, bytes)),
        }
    }
    sums
}

pub(crate) fn replica_info(superblock: &Superblock, r: &Replica) -> ReplicaInfo {
    ReplicaInfo {
        volume: r.header.volume,
        fence: r.header.fence,
        rebuild_epoch: r.header.rebuild_epoch,
        suspect: r.header.trusted != superblock.incarnation,
        damaged: r.header.sound < superblock.damage_incarnation,
        watermark: r.watermark,
        highest: r.highest,
        written: r.highest > Version::ZERO || r.base.is_some(),
        pages: r.pages(),
        chunks: r.chunks.len() as u64,
        descriptor: r.descriptor.clone(),
        layers: r.layers.clone(),
        garbage_left: r.backlog.left(),
        layer_bytes: layer_bytes(r),
        newest_layer: 0,
        linked: r.header.link.is_some(),
    }
}
