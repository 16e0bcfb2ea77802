//! A cache of downloaded values, limited in bytes.
//!
//! Invariants:
//! - Concurrent requests for a key share one download. A failure is not cached.
//! - The least recently used values are evicted, but never the only one.

use std::hash::Hash;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use lru::LruCache;
use tokio::sync::OnceCell;

use crate::Result;

/// The charge for a key and its bookkeeping, which also bounds the keys without a value.
const SLOT_BYTES: usize = 512;

type Cell<V> = Arc<OnceCell<Arc<V>>>;

pub(crate) struct Cache<K, V> {
    state: Mutex<State<K, V>>,
    bytes_max: usize,
    bytes_of: fn(&V) -> usize,
}

struct State<K, V> {
    /// Each with the bytes that it is charged.
    slots: LruCache<K, (Cell<V>, usize)>,
    bytes: usize,
}

impl<K: Hash + Eq + Copy, V> Cache<K, V> {
    pub fn new(bytes_max: usize, bytes_of: fn(&V) -> usize) -> Self {
        let slots = LruCache::unbounded();
        Self {
            state: Mutex::new(State { slots, bytes: 0 }),
            bytes_max,
            bytes_of,
        }
    }

    /// The value of a key. `load` is polled only if the value is missing.
    pub async fn get(&self, key: K, load: impl Future<Output = Result<V>>) -> Result<Arc<V>> {
        let cell = self
            .lock()
            .slots
            .get_or_insert(key, Default::default)
            .0
            .clone();
        self.charge(key);
        let value = cell.get_or_try_init(|| async { load.await.map(Arc::new) });
        let value = value.await?.clone();
        self.charge(key);
        Ok(value)
    }

    /// Updates the charge of a key, and evicts the excess.
    fn charge(&self, key: K) {
        let state = &mut *self.lock();
        if let Some((cell, charged)) = state.slots.peek_mut(&key) {
            let bytes = SLOT_BYTES + cell.get().map_or(0, |value| (self.bytes_of)(value));
            state.bytes = state.bytes + bytes - std::mem::replace(charged, bytes);
        }
        while state.bytes > self.bytes_max
            && state.slots.len() > 1
            && let Some((_, (_, charged))) = state.slots.pop_lru()
        {
            state.bytes -= charged;
        }
    }

    fn lock(&self) -> MutexGuard<'_, State<K, V>> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;
    use crate::BackupError;

    #[tokio::test]
    async fn loads_are_shared_and_only_recent_values_stay() {
        let cache = Cache::new(2 * (SLOT_BYTES + 1000), Vec::<u8>::len);
        let loads = Mutex::new(String::new());
        let get = |key: char| {
            let loads = &loads;
            cache.get(key, async move {
                loads.lock().unwrap().push(key);
                tokio::task::yield_now().await;
                Ok(vec![0; 1000])
            })
        };
        let lost = async { Err(BackupError::Missing("a".into())) };
        assert!(cache.get('a', lost).await.is_err());
        tokio::try_join!(get('a'), get('a')).unwrap();
        for key in "bacab".chars() {
            get(key).await.unwrap();
        }
        assert_eq!(*loads.lock().unwrap(), "abcb");
        assert_eq!(cache.lock().bytes, cache.bytes_max);
    }
}
