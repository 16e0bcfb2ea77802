//! The choice of a layer within a class.
//!
//! No reader can tell the layers of a class apart, so a block keeps the layer number that it was
//! stored under, and an update goes to whichever layer already has space for it.
//!
//! Invariants:
//! - An update erases its blocks from the higher layers of its class, in the same batch. Otherwise
//!   a corrupt sector could expose an older copy.
//! - An update that applies regardless of version erases them from all other layers of the class.

use ashlar_proto::ids::Version;
use smallvec::SmallVec;

use super::chunk::ALL_LAYERS;
use super::packs::DENSE_BLOCKS;
use super::{BlockKey, Index, NO_PAGE, PageKey, Slot};
use crate::format::bits;

/// With more layers than this in a page, updates go to the highest, where they need no erasures.
const HOLDERS_MAX: usize = 4;

/// What one layer has of a page. The bitmaps are of blocks.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Holder {
    pub(crate) layer: u32,
    /// Stored or logged, and not erased since. Tombstones are not considered.
    pub(crate) blocks: u16,
    /// Those of `blocks` whose newest state is in a pack.
    pub(crate) packed: u16,
    /// It has a data page or a staged page.
    pub(crate) has_page: bool,
}

/// Where an update of a page goes.
pub(crate) struct Target {
    pub(crate) key: PageKey,
    /// Higher layers of the class, each with the updated blocks that it holds.
    pub(crate) shadowing: SmallVec<[(u32, u16); 2]>,
}

impl Index {
    /// The layers of the key's class that have something of its page, ascending.
    pub(crate) fn holders(&self, key: PageKey) -> SmallVec<[Holder; 4]> {
        let found = self
            .by_slot(key.slot)
            .and_then(|r| Some((r.class_of(key.layer), r.chunks.get(key.chunk)?)));
        let Some((class, chunk)) = found else {
            return SmallVec::new();
        };
        let holder_in = |layer: u32| {
            let mut holder = Holder {
                layer,
                ..Holder::default()
            };
            for fragment in chunk.fragments(key.page, layer..=layer) {
                holder.blocks |= fragment.blocks;
                holder.packed |= if fragment.is_packed() {
                    fragment.blocks
                } else {
                    0
                };
                holder.has_page |= !fragment.is_packed();
            }
            if let Some(logged) = self.pages.get(&PageKey { layer, ..key }) {
                holder.blocks = holder.blocks & !logged.erased() | logged.written();
                holder.packed &= !(logged.erased() | logged.written());
                holder.has_page |= logged.redirect != NO_PAGE;
            }
            holder
        };
        chunk
            .layers_of(key.page, class)
            .into_iter()
            .map(holder_in)
            .collect()
    }

    /// Chooses the layer for an update of these blocks of a page, whose key is canonical.
    #[inline]
    pub(crate) fn target(&self, key: PageKey, blocks: u16) -> Target {
        if self
            .by_slot(key.slot)
            .is_none_or(|r| r.oldest_of_class(key.layer) == key.layer)
        {
            return Target {
                key,
                shadowing: SmallVec::new(),
            };
        }
        let holders = self.holders(key);
        let layer = choose_layer(&holders, blocks).unwrap_or(key.layer);
        let shadowing = holders
            .iter()
            .filter(|h| h.layer > layer && h.blocks & blocks != 0);
        Target {
            key: PageKey { layer, ..key },
            shadowing: shadowing.map(|h| (h.layer, h.blocks & blocks)).collect(),
        }
    }

    /// The other layers of the key's class that hold its block, or a tombstone of at least
    /// `version` over it.
    pub(crate) fn rival_layers(&self, key: BlockKey, version: Version) -> SmallVec<[u32; 2]> {
        let mut layers = SmallVec::new();
        let Some(replica) = self.by_slot(key.slot) else {
            return layers;
        };
        let class = replica.class_of(key.layer);
        if class.start() == class.end() {
            return layers;
        }
        let holders = self.holders(key.page()).into_iter();
        layers.extend(
            holders
                .filter(|h| h.blocks & 1 << key.index() != 0)
                .map(|h| h.layer),
        );
        layers.extend(
            replica
                .trims
                .shadowed(key.chunk, class.clone())
                .map(|(layer, _)| layer),
        );
        for (layer, list) in replica.trims.of(key.chunk, class) {
            if list
                .covering(key.block)
                .is_some_and(|e| e.version >= version)
            {
                layers.push(layer);
            }
        }
        layers.sort_unstable();
        layers.dedup();
        layers.retain(|layer| *layer != key.layer);
        layers
    }

    /// Whether coalescing the key's page within its class may save space or fragments.
    pub(crate) fn is_fragmented(&self, key: PageKey) -> bool {
        let mut holders = self.holders(key);
        holders.retain(|h| h.blocks != 0);
        if let [only] = holders[..] {
            return only.has_page && only.packed != 0;
        }
        let distinct = holders.iter().fold(0, |all, h| all | h.blocks).count_ones();
        let copies: u32 = holders.iter().map(|h| h.blocks.count_ones()).sum();
        holders.iter().any(|h| h.has_page) || copies > distinct || distinct >= DENSE_BLOCKS
    }

    /// The fragmented pages of a chunk, by canonical key.
    pub(crate) fn fragmented_pages(&self, slot: Slot, index: u32) -> Vec<PageKey> {
        let mut found = Vec::new();
        let Some((replica, chunk)) = self
            .by_slot(slot)
            .and_then(|r| Some((r, r.chunks.get(index)?)))
        else {
            return found;
        };
        for page in bits(chunk.split_pages(ALL_LAYERS)) {
            let layers = chunk
                .fragments(page, ALL_LAYERS)
                .map(|f| f.layer)
                .chain(chunk.logged_layers(page, ALL_LAYERS));
            let mut classes: SmallVec<[u32; 32]> =
                layers.map(|layer| replica.canonical(layer)).collect();
            classes.sort_unstable();
            let shared = classes.chunk_by(u32::eq).filter(|run| run.len() > 1);
            let keys = shared.map(|run| PageKey {
                slot,
                chunk: index,
                layer: run[0],
                page,
            });
            found.extend(keys.filter(|key| self.is_fragmented(*key)));
        }
        found
    }
}

/// Prefers the data page with the most visible blocks, which coalescing will keep.
fn choose_layer(holders: &[Holder], blocks: u16) -> Option<u32> {
    let live = || holders.iter().rev().filter(|h| h.blocks != 0);
    if live().count() > HOLDERS_MAX {
        return live().next().map(|h| h.layer);
    }
    let mut hidden = 0;
    let pages = holders.iter().rev().filter_map(|h| {
        let visible = (h.blocks & !hidden).count_ones();
        hidden |= h.blocks;
        h.has_page.then_some((visible, h.layer))
    });
    let packed = || {
        live()
            .find(|h| h.blocks & blocks == blocks)
            .or_else(|| live().next())
    };
    pages
        .max()
        .map(|(_, layer)| layer)
        .or_else(|| packed().map(|h| h.layer))
}
