//! A sharded hash map by page, which rehashes one shard at a time.
//!
//! Rehashing a single map of 57,000 pages blocks the disk thread for 30 ms, on all replicas of a
//! volume at the same write.
//!
//! Invariants:
//! - Iteration order depends only on the operations applied.

use std::collections::hash_map::Entry;

use rustc_hash::FxHashMap;

use super::PageKey;

/// Maps that it consists of.
const SHARDS: usize = 64;

/// See the module; the methods are those of `HashMap`.
pub(crate) struct PageMap<V> {
    shards: Box<[FxHashMap<PageKey, V>; SHARDS]>,
}

impl<V> PageMap<V> {
    #[inline]
    pub(crate) fn get(&self, key: &PageKey) -> Option<&V> {
        self.shards[shard_of(key)].get(key)
    }

    #[inline]
    pub(crate) fn get_mut(&mut self, key: &PageKey) -> Option<&mut V> {
        self.shards[shard_of(key)].get_mut(key)
    }

    #[inline]
    pub(crate) fn entry(&mut self, key: PageKey) -> Entry<'_, PageKey, V> {
        self.shards[shard_of(&key)].entry(key)
    }

    pub(crate) fn retain(&mut self, mut keep: impl FnMut(&PageKey, &mut V) -> bool) {
        for shard in self.shards.iter_mut() {
            shard.retain(&mut keep);
        }
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = (&PageKey, &mut V)> {
        self.shards.iter_mut().flatten()
    }

    /// Asks each shard.
    pub(crate) fn len(&self) -> usize {
        self.shards.iter().map(FxHashMap::len).sum()
    }
}

impl<V> Default for PageMap<V> {
    fn default() -> Self {
        let shards = Box::new(std::array::from_fn(|_| FxHashMap::default()));
        Self { shards }
    }
}

/// Neighbours in any direction lie in different ones.
#[inline]
fn shard_of(key: &PageKey) -> usize {
    (key.slot.number() ^ key.chunk ^ key.layer ^ u32::from(key.page)) as usize % SHARDS
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::index::Slot;

    #[test]
    fn however_pages_are_written_no_shard_has_much_more_than_its_share() {
        const PAGES: u32 = 20_000;
        let in_turn = |n| (n / 64, 0, n % 64);
        let one_of_each_chunk = |n| (n, 0, 0);
        let after_each_snapshot = |n| (7, n, 3);
        for place in [in_turn, one_of_each_chunk, after_each_snapshot] {
            let key = |n: u32| {
                let (chunk, layer, page): (u32, u32, u32) = place(n);
                PageKey {
                    slot: Slot::FIRST,
                    chunk,
                    layer,
                    page: page as u8,
                }
            };
            let mut map = PageMap::default();
            for n in 0..PAGES {
                map.entry(key(n)).or_insert(n);
            }
            let share = PAGES as usize / SHARDS;
            assert!(map.shards.iter().all(|shard| shard.len() < 2 * share));
            map.retain(|_, n| *n >= 100);
            assert_eq!(map.len(), PAGES as usize - 100);
            assert!((0..PAGES).all(|n| map.get(&key(n)) == (n >= 100).then_some(&n)));
        }
    }
}
