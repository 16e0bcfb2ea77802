//! Pacing of write-back and WAL writes between syncs.
//!
//! A sync drains the device's cache, and some devices serve no I/O meanwhile. After thousands of
//! scattered writes, a client flush would wait 100 ms. Write-back therefore runs in *strides*, each
//! followed by a sync. On devices with a constant sync cost, strides grow to the length of a pass.
//!
//! Invariants:
//! - Write-back starts at most one stride between two sync completions, regardless of what
//!   requested the syncs. Staged client pages shorten the stride, but its first writes always start
//!   when the sync completes.
//! - Without write-back or flushes, a sync is due once the WAL has grown by one stride's worth.
//! - The page cache absorbs the WAL faster than a slow device. If the WAL grows by half a stride
//!   during a sync, it is *ahead*, and acknowledgements wait for that sync. The next sync on the
//!   device thus covers at most a stride plus the client writes in flight.
//! - Write-back pauses briefly after a flush that no write follows: the client may be quiescing for
//!   a snapshot and waiting for other syncs on this device. A second pause requires a write in
//!   between.
//! - Durability never depends on pacing.

use std::collections::VecDeque;
use std::time::Duration;

use ashlar_platform::clock::Time;
use ashlar_proto::ids::PAGE_SIZE;
use smallvec::SmallVec;

/// Most writes of a stride.
const WRITES_MAX: u32 = 4096;

/// The sync after a stride may take so many times as long as the baseline; else the next stride is shorter.
const SLOWER_MAX: u32 = 8;

/// A sync takes as long for a whole page as for so many scattered blocks.
const WRITES_PER_PAGE: u32 = 4;

/// Longest rest after a flush.
const REST: Duration = Duration::from_millis(15);

/// A sync is *small* if it covers at least one write, and at most this many.
const SMALL_WRITES: usize = 16;

/// The small syncs that make the baseline.
const SAMPLES: usize = 15;

/// What a sync takes by itself (docs/internals/scheduling.md, Q7). The minimum would not do: a
/// device returns at once if another sync has just emptied its cache.
#[derive(Debug, Default)]
struct Baseline(VecDeque<Duration>);

impl Baseline {
    fn record(&mut self, took: Duration) {
        self.0.truncate(SAMPLES - 1);
        self.0.push_front(took);
    }

    /// The time that a third of the recent small syncs stay below.
    fn get(&self) -> Option<Duration> {
        let mut sorted: SmallVec<[Duration; SAMPLES]> = self.0.iter().copied().collect();
        sorted.sort_unstable();
        sorted.get(sorted.len() / 3).copied()
    }
}

/// See the module.
#[derive(Debug)]
pub(crate) struct Pacer {
    writes_min: u32,
    /// The strides of write-back and of the WAL. A device may drain one far faster than the other.
    writes: u32,
    wal_writes: u32,
    /// Write-back has asked for more than its stride.
    was_refused: bool,
    /// Of the one under way.
    left: u32,
    /// Bytes of the log since the last sync began.
    logged: usize,
    /// Writes that write-back has started since then.
    taken: u32,
    /// Writes that have completed since then.
    written: usize,
    baseline: Baseline,
    /// Whether the sync in flight is small.
    is_small: bool,
    /// When the sync in flight began, and the parts of both strides that it covers.
    sync: (Time, u32, u32),
    /// The end of the rest, from the first flush after the last write on.
    paused_until: Option<Time>,
}

impl Pacer {
    pub(crate) fn new(writes_min: u32) -> Self {
        let writes_min = writes_min.clamp(1, WRITES_MAX);
        Self {
            writes_min,
            writes: writes_min,
            wal_writes: writes_min,
            was_refused: false,
            left: writes_min,
            logged: 0,
            taken: 0,
            written: 0,
            baseline: Baseline::default(),
            is_small: false,
            sync: (Time(0), 0, 0),
            paused_until: None,
        }
    }

    /// Counts a write, unless a sync has to end first.
    pub(crate) fn take(&mut self) -> bool {
        let may = self.left > 0;
        self.left -= u32::from(may);
        self.taken += u32::from(may);
        self.was_refused |= !may;
        may
    }

    /// Counts bytes that go to the log; whether a sync is due.
    pub(crate) fn logs(&mut self, bytes: usize) -> bool {
        self.logged += bytes;
        self.has_logged_all()
    }

    /// What the log has grown by since the last sync began is worth so many writes.
    fn logged_writes(&self) -> usize {
        self.logged / PAGE_SIZE * WRITES_PER_PAGE as usize
    }

    fn has_logged_all(&self) -> bool {
        self.logged_writes() >= self.wal_writes as usize
    }

    /// Of a sync in flight: whether answers wait for its end.
    pub(crate) fn log_is_ahead(&self) -> bool {
        self.logged_writes() * 2 >= self.wal_writes as usize
    }

    pub(crate) fn client_flushes(&mut self, now: Time) {
        self.paused_until.get_or_insert(now.after(REST));
    }

    /// A client has written, among it so many whole pages that did not go through the log.
    pub(crate) fn client_writes(&mut self, pages: u32) {
        self.paused_until = None;

        self.left = self.left.saturating_sub(pages * WRITES_PER_PAGE);
    }

    /// When the rest ends, if there is one now.
    pub(crate) fn paused_until(&self, now: Time) -> Option<Time> {
        self.paused_until.filter(|at| now < *at)
    }

    /// Counts a completed write of any kind that is not durable yet.
    #[inline]
    pub(crate) fn on_written(&mut self) {
        self.written += 1;
    }

    /// Staged pages are written up to 1 MiB at a time, so the next sync is not small.
    pub(crate) fn on_pages_written(&mut self) {
        self.written += SMALL_WRITES;
    }

    /// The next sync finds part of its work done, so it is not small either.
    pub(crate) fn on_written_out(&mut self) {
        self.written += SMALL_WRITES;
    }

    pub(crate) fn sync_begins(&mut self, now: Time) {
        self.sync = (
            now,
            std::mem::take(&mut self.taken),
            self.logged_writes() as u32,
        );
        self.is_small = self.written > 0 && self.written.max(self.logged_writes()) <= SMALL_WRITES;
        (self.logged, self.written) = (0, 0);
    }

    pub(crate) fn sync_ends(&mut self, now: Time) {
        let (began, written, logged) = self.sync;
        let took = now.since(began);
        let was_refused = std::mem::take(&mut self.was_refused) && written > self.writes / 2;
        if let Some(baseline) = self.baseline.get() {
            let is_slow = took > baseline.saturating_mul(SLOWER_MAX);
            // Flushes cut strides short, so neither change may wait for a whole one.
            let adjust = |stride: u32, covered: u32, was_limit: bool| {
                let next = match (is_slow, was_limit) {
                    (true, _) if was_limit || covered > stride / 4 => stride / 2,
                    (false, true) => stride + stride.div_ceil(4),
                    _ => stride,
                };
                next.clamp(self.writes_min, WRITES_MAX)
            };
            let limited_wal = logged >= self.wal_writes || self.log_is_ahead();
            (self.writes, self.wal_writes) = (
                adjust(self.writes, written, was_refused),
                adjust(self.wal_writes, logged, limited_wal),
            );
        }
        if self.is_small || self.baseline.0.is_empty() {
            self.baseline.record(took);
        }
        self.left = self.writes;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The writes of the last twenty of many strides, where a sync takes so many microseconds: by itself, and for each write.
    fn settled(itself: u64, each: u64) -> Vec<u64> {
        let mut stride = Pacer::new(64);
        let sync = |stride: &mut Pacer, writes| {
            stride.sync_begins(Time(0));
            stride.sync_ends(Time(1000 * (itself + each * writes)));
            writes
        };
        sync(&mut stride, 1);
        let strides = (0..100).map(|_| {
            let writes = (0..).take_while(|_| stride.take()).count() as u64;
            sync(&mut stride, writes)
        });
        strides.skip(80).collect()
    }

    #[test]
    fn syncs_that_find_the_cache_empty_do_not_keep_strides_short() {
        let mut pacer = Pacer::new(64);
        let sync = |pacer: &mut Pacer, writes: usize, micros: u64| {
            (0..writes).for_each(|_| pacer.on_written());
            pacer.sync_begins(Time(0));
            pacer.sync_ends(Time(1000 * micros));
        };
        for round in 0..40 {
            sync(&mut pacer, 0, 5);
            sync(&mut pacer, 2, if round % 5 == 0 { 5 } else { 3000 });
            let writes = (0..).take_while(|_| pacer.take()).count();
            sync(&mut pacer, writes, 3000);
        }
        assert_eq!(pacer.writes, WRITES_MAX);
    }

    #[test]
    fn pages_of_clients_make_a_stride_shorter() {
        let mut stride = Pacer::new(64);
        stride.client_writes(10);
        assert_eq!((0..).take_while(|_| stride.take()).count(), 24);
    }

    #[test]
    fn the_log_alone_makes_a_sync_due_and_more_seldom_where_that_gains_nothing() {
        let mut stride = Pacer::new(64);
        let mut pages_until_due = || {
            let pages = 1 + (0..).take_while(|_| !stride.logs(PAGE_SIZE)).count();
            stride.sync_begins(Time(0));
            stride.sync_ends(Time(1_000_000));
            pages
        };
        assert_eq!([(); 4].map(|()| pages_until_due()), [16, 16, 20, 25]);
    }

    #[test]
    fn a_stride_that_keeps_answers_waiting_grows_also_where_flushes_cut_it_short() {
        let mut stride = Pacer::new(64);
        let mut pages_until_ahead = || {
            stride.sync_begins(Time(0));
            let mut pages = 0;
            while !stride.log_is_ahead() {
                assert!(!stride.logs(PAGE_SIZE));
                pages += 1;
            }
            stride.sync_ends(Time(1_000_000));
            pages
        };
        assert_eq!([(); 4].map(|()| pages_until_ahead()), [8, 8, 10, 13]);
    }

    #[test]
    fn strides_are_as_short_as_the_device_makes_worthwhile() {
        assert_eq!(settled(100, 15), [64; 20], "a cache that is slow to empty");
        assert_eq!(settled(1000, 0), [4096; 20], "no cache");
        let dear = settled(3000, 20);
        assert!(dear.iter().all(|n| (500..1400).contains(n)), "{dear:?}");
    }
}
