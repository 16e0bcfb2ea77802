//! The per-page changes of a write-back pass.
//!
//! Invariants:
//! - Each page has one plan.
//! - Plans run in key order, not record order, so adjacent pages are written consecutively.

use ashlar_proto::ids::{BLOCKS_PER_PAGE, Version};
use rustc_hash::FxHashMap;
use smallvec::SmallVec;

use crate::store::index::PageKey;
use crate::store::index::replica::Fragments;
use crate::store::index::tombstones::Extent;

/// What a block of a page becomes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum BlockPlan {
    /// Data at this offset of the log.
    Data {
        log_offset: u64,
        version: Version,
        checksum: u32,
    },
    /// Data that a sweep has put in the data page.
    Copied { version: Version, checksum: u32 },
    /// Nothing.
    Erased,
    /// Known bad.
    Bad { version: Version, checksum: u32 },
    /// Known bad, of at most this version.
    BadUnversioned { version: Version },
}

/// A fresh page that becomes home.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Adoption {
    pub(crate) physical: u32,
    pub(crate) version: Version,
    pub(crate) checksums: [u32; BLOCKS_PER_PAGE as usize],
}

/// What happens to one page.
#[derive(Clone, Debug, Default)]
pub(crate) struct PagePlan {
    pub(crate) adopt: Option<Adoption>,
    /// Blocks that are in the adopted page already, a bit each, and the batch that says so.
    pub(crate) adopted: (u16, u64),
    /// (block within the page, its batch, what it becomes)
    pub(crate) blocks: SmallVec<[(u8, u64, BlockPlan); 4]>,
    /// Tombstones that cover parts of it, from records that are durable.
    pub(crate) tombstones: SmallVec<[Extent; 1]>,
    /// The page that it will be in, if it needs a new one.
    pub(crate) allocated: Option<u32>,
    /// The new pack slots that it gets instead.
    pub(crate) slots: Fragments,
    /// It needs no I/O (SW5).
    pub(crate) is_settled: bool,
}

impl PagePlan {
    /// The bitmap of the planned blocks that need space.
    pub(crate) fn written(&self) -> u16 {
        let written = self
            .blocks
            .iter()
            .filter(|(_, _, what)| *what != BlockPlan::Erased);
        written.fold(0, |all, (index, _, _)| all | 1 << index)
    }
}

/// See the module.
#[derive(Default)]
pub(crate) struct Plans {
    /// As they were made: they are large, and are not moved to be put in order.
    plans: Vec<PagePlan>,
    places: FxHashMap<PageKey, u32>,
    order: Vec<(PageKey, u32)>,
}

impl Plans {
    pub(crate) fn with_capacity(pages: usize) -> Self {
        Self {
            plans: Vec::with_capacity(pages),
            places: FxHashMap::with_capacity_and_hasher(pages, Default::default()),
            order: Vec::with_capacity(pages),
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.order.len()
    }

    pub(crate) fn find(&self, key: PageKey) -> Option<&PagePlan> {
        self.places.get(&key).map(|&at| &self.plans[at as usize])
    }

    /// The plan of a page, which may be a new one.
    pub(crate) fn of(&mut self, key: PageKey) -> &mut PagePlan {
        let next = self.plans.len() as u32;
        let at = *self.places.entry(key).or_insert(next);
        if at == next {
            self.plans.push(PagePlan::default());
            self.order.push((key, next));
        }
        &mut self.plans[at as usize]
    }

    /// Everything is planned: puts the pages in order.
    pub(crate) fn sort(&mut self) {
        self.order.sort_unstable();
    }

    /// The page at this place in the order.
    pub(crate) fn get(&self, place: usize) -> Option<(PageKey, &PagePlan)> {
        let &(key, at) = self.order.get(place)?;
        Some((key, &self.plans[at as usize]))
    }

    pub(crate) fn get_mut(&mut self, place: usize) -> Option<(PageKey, &mut PagePlan)> {
        let &(key, at) = self.order.get(place)?;
        Some((key, &mut self.plans[at as usize]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::index::Slot;

    #[test]
    fn pages_are_planned_once_and_come_in_order() {
        let mut plans = Plans::default();
        let key = |chunk| PageKey {
            slot: Slot::FIRST,
            chunk,
            layer: 0,
            page: 0,
        };
        for chunk in [7, 3, 9, 3, 7] {
            let plan = plans.of(key(chunk));
            plan.allocated = Some(plan.allocated.unwrap_or(10 * chunk) + 1);
        }
        plans.sort();
        let found = (0..).map_while(|place| plans.get(place));
        let found: Vec<_> = found.map(|(k, p)| (k.chunk, p.allocated)).collect();
        assert_eq!(found, [(3, Some(32)), (7, Some(72)), (9, Some(91))]);
        assert!(plans.find(key(9)).is_some() && plans.find(key(1)).is_none());
    }
}
