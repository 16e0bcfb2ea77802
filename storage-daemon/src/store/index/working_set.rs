//! The sector blocks that clients use, and the misses that a larger cache would avoid.
//!
//! A miss is *avoidable* if a client has recently read the same page. The first read of a page misses
//! with any cache, so neither a cold start nor a pass over all data counts.
//!
//! Invariants:
//! - It watches one block of each stride, and at most [`WATCHED_MAX`]. The stride doubles as needed.
//! - It only observes: nothing that the store does depends on it.

use std::time::Duration;

use ashlar_platform::clock::Time;

use super::sector_cache::SECTORS_PER_BLOCK;

/// 1.25 MiB of memory. The stride is 1 up to 128 GiB of pages, and 256 for 30 TB.
const WATCHED_MAX: usize = 1 << 18;

/// Requests and misses are counted over this time.
const PERIOD: Duration = Duration::from_secs(10);

/// A use is recent in its generation and the next. Random reads of a large volume take tens of
/// minutes to return to a page.
const GENERATION: Duration = Duration::from_secs(3600);

/// Requests per second that make a disk busy. A hard disk serves few more.
const BUSY_RATE: u64 = 100;

/// A watched block. Each array holds this generation, and then the previous one.
#[derive(Clone, Copy, Default)]
struct Watched {
    /// One bit per page.
    read_pages: [u8; 2],
    is_used: [bool; 2],
    /// Further misses share the request of the first.
    is_loading: bool,
}

#[derive(Clone, Copy, Default)]
struct Counts {
    requests: u64,
    misses: u64,
    avoidable_misses: u64,
}

/// The load of a busy disk that spends a quarter of its requests on avoidable misses.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Thrashing {
    /// All misses of client reads, as a share of the requests.
    pub(super) miss_percent: u32,
    /// Sector blocks in recent use.
    pub(super) blocks: u64,
}

/// See the module.
#[derive(Default)]
pub(crate) struct WorkingSet {
    watched: Vec<Watched>,
    stride_log2: u32,
    counts: Counts,
    period_start: Option<Time>,
    generation_age: Duration,
    /// In the last period.
    pub(super) thrashing: Option<Thrashing>,
}

impl WorkingSet {
    /// Counts a request to the device.
    #[inline]
    pub(crate) fn on_request(&mut self) {
        self.counts.requests += 1;
    }

    /// Records that a client read found a page's sector in the cache.
    #[inline]
    pub(super) fn on_hit(&mut self, page: u32) {
        if let Some(watched) = self.watch(page) {
            watched.read_pages[0] |= bit(page);
            watched.is_loading = false;
        }
    }

    /// Records that it did not. A hit follows once the block is loaded.
    pub(super) fn on_miss(&mut self, page: u32) {
        let Some(watched) = self.watch(page).filter(|watched| !watched.is_loading) else {
            return;
        };
        watched.is_loading = true;
        let is_avoidable = (watched.read_pages[0] | watched.read_pages[1]) & bit(page) != 0;
        self.counts.misses += 1 << self.stride_log2;
        self.counts.avoidable_misses += u64::from(is_avoidable) << self.stride_log2;
    }

    /// Records a write to an existing page. New pages do not count: a rebuild or a restore writes
    /// them once.
    #[inline]
    pub(crate) fn on_overwrite(&mut self, page: u32) {
        self.watch(page);
    }

    /// Marks a page's block as used, if it is watched.
    #[inline]
    fn watch(&mut self, page: u32) -> Option<&mut Watched> {
        let block = page / SECTORS_PER_BLOCK;
        if (block >> self.stride_log2) as usize >= self.watched.len() {
            self.grow(block);
        }
        let index = block >> self.stride_log2;
        // A fixed place in the stride would coincide with the layout of chunks.
        let place = index.wrapping_mul(0x9e37_79b9) >> 16;
        if (block ^ place) & ((1 << self.stride_log2) - 1) != 0 {
            return None;
        }
        let watched = &mut self.watched[index as usize];
        watched.is_used[0] = true;
        Some(watched)
    }

    #[cold]
    fn grow(&mut self, block: u32) {
        while (block >> self.stride_log2) as usize >= WATCHED_MAX {
            self.stride_log2 += 1;
            self.watched.clear();
        }
        let length = ((block >> self.stride_log2) as usize + 1).next_power_of_two();
        self.watched.resize(length, Watched::default());
    }

    /// Ends the period if it is due.
    #[inline]
    pub(crate) fn advance(&mut self, now: Time) {
        let start = *self.period_start.get_or_insert(now);
        if now >= start.after(PERIOD) {
            self.period_start = Some(now);
            self.end_period(now.since(start));
        }
    }

    #[cold]
    fn end_period(&mut self, length: Duration) {
        let counts = std::mem::take(&mut self.counts);
        let is_busy = counts.requests >= BUSY_RATE * length.as_secs();
        let is_thrashing = is_busy && 4 * counts.avoidable_misses >= counts.requests;
        self.thrashing = is_thrashing.then(|| {
            let used = self.watched.iter().filter(|w| w.is_used != [false; 2]);
            Thrashing {
                miss_percent: (100 * counts.misses / counts.requests).min(100) as u32,
                blocks: (used.count() as u64) << self.stride_log2,
            }
        });
        self.generation_age += length;
        if self.generation_age >= GENERATION {
            self.generation_age = Duration::ZERO;
            for watched in &mut self.watched {
                watched.read_pages = [0, watched.read_pages[0]];
                watched.is_used = [false, watched.is_used[0]];
            }
        }
    }
}

fn bit(page: u32) -> u8 {
    1 << (page % SECTORS_PER_BLOCK)
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    /// Reads the pages within `length`, without a cache.
    fn read(
        set: &mut WorkingSet,
        pages: impl Iterator<Item = u32>,
        length: Duration,
    ) -> Option<Thrashing> {
        let start = set.period_start.unwrap_or(Time(0));
        set.advance(start);
        for page in pages {
            // Two blocks of the page wait for one load.
            (0..2).for_each(|_| set.on_miss(page));
            (0..2).for_each(|_| set.on_hit(page));
            (0..2).for_each(|_| set.on_request());
        }
        set.advance(start.after(length));
        set.thrashing
    }

    #[test]
    fn only_the_second_pass_of_a_busy_disk_counts() {
        let mut set = WorkingSet::default();
        assert_eq!(read(&mut set, 0..8000, PERIOD), None);
        let expected = Thrashing {
            miss_percent: 50,
            blocks: 1000,
        };
        assert_eq!(read(&mut set, 0..8000, PERIOD), Some(expected));
        assert_eq!(read(&mut set, 0..400, PERIOD), None, "80 requests a second");
        assert_eq!(read(&mut set, 0..0, PERIOD), None);
    }

    #[test]
    fn overwritten_data_is_in_use_and_old_data_is_not() {
        let mut set = WorkingSet::default();
        read(&mut set, 0..8000, GENERATION);
        (8000..8800).for_each(|page| set.on_overwrite(page));
        assert_eq!(read(&mut set, 0..800, PERIOD).unwrap().blocks, 1100);
        read(&mut set, 0..0, GENERATION);
        assert_eq!(read(&mut set, 0..800, PERIOD).unwrap().blocks, 200);
    }

    #[test]
    fn a_sample_of_a_30_tb_disk_finds_the_size_within_a_tenth() {
        const PAGES: u32 = (30_000_000_000_000_u64 >> 16) as u32;
        // One page in each of 200,000 blocks: adjacent ones, and the first of chunks far apart.
        for step in [8, 2048] {
            let pages = || (1..=200_000).map(|n| PAGES / 64 * 64 - n * step);
            let mut set = WorkingSet::default();
            read(&mut set, pages(), PERIOD);
            let found = read(&mut set, pages(), PERIOD).unwrap();
            assert!(found.blocks.abs_diff(200_000) < 20_000, "{found:?}");
            assert!(found.miss_percent.abs_diff(50) <= 5, "{found:?}");
            assert!(set.watched.capacity() <= WATCHED_MAX);
        }
    }
}
