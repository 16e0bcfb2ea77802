//! Coalescing of one page within its class.
//!
//! Hidden blocks are erased, and visible ones move into the data page that has most of them. Packed
//! blocks without such a page stay where they are, until they are enough to fill half of one.
//!
//! Invariants:
//! - One batch erases a block from its old layer and adds it to the new one, with its version,
//!   checksum and state unchanged. A corrupt or unreadable block becomes bad at its version.
//! - Tombstones stay, and so do the blocks under them, which write-back erases.
//! - Nothing waits for a free page.

use ashlar_platform::planted::{PlantedBug, planted};
use ashlar_proto::ids::Version;
use ashlar_proto::wire::BlockState;
use smallvec::SmallVec;

use crate::format::{ENTRY_BYTES, bits};
use crate::store::contents::Contents;
use crate::store::contents::admission::{admit_wal, runs_in};
use crate::store::contents::resolve::Resolved;
use crate::store::device::Device;
use crate::store::index::PageKey;
use crate::store::index::packs::DENSE_BLOCKS;
use crate::store::snapshots::copy::CopyReads;

/// Maximum layers erased at once, so that the records fit any WAL. More than a page has blocks.
const LAYERS_MAX: usize = 32;

/// The records that coalesce a page.
pub(super) struct PageMerge {
    /// With the layer that the blocks move to.
    key: PageKey,
    moves: SmallVec<[(u8, Resolved); 2]>,
    /// Bitmaps of blocks by layer.
    erasures: SmallVec<[(u32, u16); 2]>,
    /// The page needs another merge after this one.
    is_partial: bool,
}

impl PageMerge {
    /// Plans the page in the class of the key's layer. An error lists the sector blocks to load.
    pub(super) fn plan(
        contents: &mut Contents,
        mut key: PageKey,
    ) -> Result<Self, SmallVec<[u32; 8]>> {
        let holders = contents.index.holders(key);
        let class = contents
            .index
            .by_slot(key.slot)
            .map_or(0..=0, |r| r.class_of(key.layer));
        key.layer = *class.end();
        let mut winners: SmallVec<[(u8, Resolved, u32); 16]> = SmallVec::new();
        let mut need = SmallVec::new();
        for index in bits(holders.iter().fold(0u16, |all, h| all | h.blocks)) {
            let mut block = key.block(index);
            if planted(PlantedBug::MergeKeepsOlder) {
                block.layer = holders
                    .iter()
                    .find(|h| h.blocks & 1 << index != 0)
                    .map_or(block.layer, |h| h.layer);
            }
            match contents.find_own(block, *class.start()) {
                Ok((found, layer)) if matches!(found.state, BlockState::Data | BlockState::Bad) => {
                    winners.push((index, found, layer))
                }
                Ok(_) => {}
                Err(sectors) => need.push(sectors),
            }
        }
        if !need.is_empty() {
            return Err(need);
        }
        let won_in = |layer: u32| {
            winners
                .iter()
                .filter(|w| w.2 == layer)
                .fold(0u16, |all, w| all | 1 << w.0)
        };
        let visible = winners.iter().fold(0u16, |all, w| all | 1 << w.0);
        let is_partial = holders.iter().filter(|h| h.blocks & visible != 0).count() > LAYERS_MAX;
        let gathers = visible.count_ones() >= DENSE_BLOCKS && contents.allocator.has_spare();
        let candidates = holders
            .iter()
            .filter(|h| !is_partial && (h.has_page || gathers) && won_in(h.layer) != 0);
        let target = candidates.max_by_key(|h| (h.has_page, won_in(h.layer).count_ones()));
        let stays = target.map_or(visible, |h| {
            won_in(h.layer) & if h.has_page { !h.packed } else { u16::MAX }
        });
        let others = holders
            .iter()
            .filter(|h| target.is_none_or(|t| t.layer != h.layer));
        let erasures = others.map(|h| (h.layer, h.blocks & visible & !(won_in(h.layer) & stays)));
        Ok(Self {
            key: PageKey {
                layer: target.map_or(key.layer, |h| h.layer),
                ..key
            },
            moves: winners
                .iter()
                .filter(|w| stays & 1 << w.0 == 0)
                .map(|w| (w.0, w.1))
                .collect(),
            erasures: erasures
                .filter(|(_, blocks)| *blocks != 0)
                .take(LAYERS_MAX)
                .collect(),
            is_partial,
        })
    }

    pub(super) fn key(&self) -> PageKey {
        self.key
    }

    pub(super) fn is_empty(&self) -> bool {
        self.moves.is_empty() && self.erasures.is_empty()
    }

    pub(super) fn is_partial(&self) -> bool {
        self.is_partial
    }

    /// The newest batch that the moved blocks depend on. They can be read once it is complete.
    pub(super) fn batch(&self) -> u64 {
        self.moves
            .iter()
            .map(|(_, found)| found.batch)
            .max()
            .unwrap_or(0)
    }

    /// The offsets of the data to move.
    pub(super) fn offsets(&self) -> impl Iterator<Item = u64> {
        self.moves
            .iter()
            .filter(|(_, found)| found.state == BlockState::Data)
            .map(|(_, found)| found.offset)
    }

    /// Whether the data that was read for an earlier plan serves this one.
    pub(super) fn is_served_by(&self, earlier: &Self) -> bool {
        self.moves.iter().all(|block| earlier.moves.contains(block))
    }

    /// Appends the records of a current plan. Returns false if the WAL has no room.
    pub(super) fn append(
        &self,
        device: &mut Device,
        contents: &mut Contents,
        number: u64,
        data: &CopyReads,
    ) -> bool {
        let records = self.moves.len()
            + self
                .erasures
                .iter()
                .map(|(_, blocks)| runs_in(*blocks))
                .sum::<usize>();
        if admit_wal(
            &device.config,
            &contents.wal,
            records * (ENTRY_BYTES + 4),
            self.offsets().count() as u32,
        )
        .is_err()
        {
            return false;
        }
        contents.wal.mark_new_data();
        for &(layer, blocks) in &self.erasures {
            contents.append_erase(PageKey { layer, ..self.key }, number, blocks, Version::MAX);
        }
        for (index, found) in &self.moves {
            let bytes = (found.state == BlockState::Data)
                .then(|| data.block(found.offset))
                .flatten();
            contents.append_moved(
                &mut device.stats,
                self.key.block(*index),
                number,
                found,
                bytes,
            );
        }
        device.stats.merged_pages += 1;
        true
    }
}
