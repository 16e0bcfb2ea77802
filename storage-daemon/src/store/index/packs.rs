//! The slot allocator for a replica's packs.
//!
//! Invariants:
//! - A slot is released only when its sector durably says that it is free.
//! - Low pages are filled first, so that the others can drain.

use std::collections::BTreeMap;

use ashlar_platform::invariant;
use ashlar_proto::ids::BLOCKS_PER_PAGE;

/// A page with fewer blocks than this is packed, so a data page above a snapshot is at least half
/// full.
pub(crate) const DENSE_BLOCKS: u32 = BLOCKS_PER_PAGE / 2;

/// The packs of a replica.
#[derive(Clone, Debug, Default)]
pub(crate) struct Packs {
    /// Bitmap of free slots by physical page. Full packs have no entry.
    free: BTreeMap<u32, u16>,
    pages: u64,
    blocks: u64,
}

impl Packs {
    pub(crate) fn pages(&self) -> u64 {
        self.pages
    }

    /// Slots in use.
    pub(crate) fn blocks(&self) -> u64 {
        self.blocks
    }

    pub(crate) fn free_slots(&self) -> u64 {
        self.pages * u64::from(BLOCKS_PER_PAGE) - self.blocks
    }

    /// Adds a pack, given the bitmap of its slots in use.
    pub(crate) fn add(&mut self, physical: u32, used: u16) {
        self.pages += 1;
        self.blocks += u64::from(used.count_ones());
        if used != u16::MAX {
            self.free.insert(physical, !used);
        }
    }

    /// Takes a free slot: (physical page, slot).
    pub(crate) fn allocate(&mut self) -> Option<(u32, u8)> {
        let mut entry = self.free.first_entry()?;
        let (physical, slot) = (*entry.key(), entry.get().trailing_zeros() as u8);
        *entry.get_mut() &= !(1 << slot);
        if *entry.get() == 0 {
            entry.remove();
        }
        self.blocks += 1;
        Some((physical, slot))
    }

    /// Frees a slot. Returns true if that emptied the pack, whose page the caller must free.
    pub(crate) fn release(&mut self, physical: u32, slot: u8) -> bool {
        let free = self.free.entry(physical).or_default();
        if !invariant!(
            *free & 1 << slot == 0 && self.blocks > 0,
            "a freed pack slot was in use"
        ) {
            return false;
        }
        *free |= 1 << slot;
        self.blocks -= 1;
        let is_empty = *free == u16::MAX;
        if is_empty {
            self.free.remove(&physical);
            self.pages -= 1;
        }
        is_empty
    }
}
