//! A map with second-chance eviction.

use rustc_hash::FxHashMap;

struct Entry<T> {
    key: u32,
    is_recent: bool,
    value: T,
}

/// See the module.
pub(super) struct Clock<T> {
    entries: Vec<Entry<T>>,
    positions: FxHashMap<u32, u32>,
    hand: usize,
}

impl<T> Clock<T> {
    pub(super) fn new() -> Self {
        Self {
            entries: Vec::new(),
            positions: FxHashMap::default(),
            hand: 0,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    /// Does not count as a use.
    #[inline]
    pub(super) fn peek(&self, key: u32) -> Option<&T> {
        Some(&self.entries[*self.positions.get(&key)? as usize].value)
    }

    #[inline]
    pub(super) fn get(&mut self, key: u32) -> Option<&mut T> {
        let entry = &mut self.entries[*self.positions.get(&key)? as usize];
        entry.is_recent = true;
        Some(&mut entry.value)
    }

    /// The key must be new.
    pub(super) fn insert(&mut self, key: u32, value: T) {
        self.positions.insert(key, self.entries.len() as u32);
        self.entries.push(Entry {
            key,
            is_recent: true,
            value,
        });
    }

    pub(super) fn remove(&mut self, key: u32) -> Option<T> {
        let at = self.positions.remove(&key)?;
        let entry = self.entries.swap_remove(at as usize);
        if let Some(moved) = self.entries.get(at as usize) {
            self.positions.insert(moved.key, at);
        }
        Some(entry.value)
    }

    /// Removes an entry that was not used since the hand last passed it.
    pub(super) fn evict(&mut self, may_go: impl Fn(&T) -> bool) -> Option<(u32, T)> {
        for _ in 0..2 * self.entries.len() {
            self.hand = (self.hand + 1) % self.entries.len();
            let entry = &mut self.entries[self.hand];
            if !std::mem::take(&mut entry.is_recent) && may_go(&entry.value) {
                let key = entry.key;
                return Some((key, self.remove(key)?));
            }
        }
        None
    }
}
