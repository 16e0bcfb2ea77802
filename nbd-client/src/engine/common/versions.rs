//! The version window: allocates block versions and tracks which of them are in flight.
//!
//! Invariants:
//! - The front is the oldest write in flight, so the watermark (R5) and the drain test (R7) take
//!   constant time.
//! - Memory is bounded by the number of writes in flight, however long the oldest one waits.

use std::collections::VecDeque;

use ashlar_platform::invariant;
use ashlar_proto::ids::{Epoch, Version};

/// Settled entries are compacted when they exceed both this number and the entries in flight.
const SETTLED_MAX: usize = 1024;

#[derive(Debug, Default)]
pub struct VersionWindow {
    /// Ascending, from the oldest write in flight on; and whether the version's write is in flight.
    entries: VecDeque<(Version, bool)>,
    /// The number of entries that are no longer in flight.
    settled: usize,
    last: Version,
}

impl VersionWindow {
    pub fn new(epoch: Epoch) -> Self {
        Self {
            entries: VecDeque::new(),
            settled: 0,
            last: Version {
                epoch,
                ..Version::ZERO
            },
        }
    }

    /// A new version, higher than all before; in flight until [`Self::settle`].
    pub fn allocate(&mut self, epoch: Epoch) -> Version {
        self.last = Version::new(epoch.0, self.last.sequence.0 + 1);
        invariant!(
            self.entries.back().is_none_or(|e| e.0 < self.last),
            "the versions in flight ascend"
        );
        self.entries.push_back((self.last, true));
        self.last
    }

    /// Moves on to an epoch without allocating a version, so that the watermark can reach it.
    pub fn advance(&mut self, epoch: Epoch) {
        self.last.epoch = self.last.epoch.max(epoch);
    }

    /// The highest version allocated.
    pub fn last(&self) -> Version {
        self.last
    }

    fn find(&self, version: Version) -> Option<usize> {
        // Most reads return versions older than every write in flight.
        let (oldest, _) = self.entries.front()?;
        if version < *oldest {
            return None;
        }
        // Most writes complete in order.
        if version == *oldest {
            return Some(0);
        }
        self.entries.binary_search_by_key(&version, |e| e.0).ok()
    }

    /// The write of a version is acknowledged (or failed everywhere).
    pub fn settle(&mut self, version: Version) {
        let was_in_flight = self
            .find(version)
            .is_some_and(|index| std::mem::replace(&mut self.entries[index].1, false));
        if invariant!(was_in_flight, "a version settles once") {
            self.settled += 1;
        }
        while let Some((_, false)) = self.entries.front() {
            self.entries.pop_front();
            self.settled -= 1;
        }
        // One group may wait for a replica for days while others go on.
        if self.settled > SETTLED_MAX.max(self.entries.len() / 2) {
            self.entries.retain(|(_, in_flight)| *in_flight);
            self.settled = 0;
        }
    }

    /// Whether a version belongs to one of this session's writes in flight.
    pub fn in_flight(&self, version: Version) -> bool {
        self.find(version)
            .is_some_and(|index| self.entries[index].1)
    }

    /// The highest version V such that no write with a version at or below V is in flight.
    pub fn settled_below(&self) -> Version {
        match self.entries.front() {
            Some((oldest, _)) => Version::new(oldest.epoch.0, oldest.sequence.0 - 1),
            None => self.last,
        }
    }

    /// Whether a write with a version of an epoch below `epoch` is in flight.
    pub fn in_flight_below(&self, epoch: Epoch) -> bool {
        self.entries.front().is_some_and(|e| e.0.epoch < epoch)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_window_s_front_is_the_oldest_write_in_flight() {
        let mut window = VersionWindow::new(Epoch(3));
        assert_eq!(window.settled_below(), Version::new(3, 0));
        let a = window.allocate(Epoch(3));
        let b = window.allocate(Epoch(4));
        assert!(window.in_flight_below(Epoch(4)));
        window.settle(b);
        assert!(window.in_flight(a) && !window.in_flight(b));
        assert_eq!(window.settled_below(), Version::new(3, 0));
        window.settle(a);
        assert!(!window.in_flight_below(Epoch(9)));
        assert_eq!(window.settled_below(), Version::new(4, 2));
    }

    #[test]
    fn a_second_settle_is_a_violation_and_does_not_move_the_watermark() {
        let mut window = VersionWindow::new(Epoch(3));
        let [_, second] = [(); 2].map(|()| window.allocate(Epoch(3)));
        window.settle(second);
        invariant::as_in_release(|| window.settle(second));
        assert!(invariant::take_violation().is_some());
        assert_eq!(
            (window.settled, window.settled_below()),
            (1, Version::new(3, 0))
        );
    }

    #[test]
    fn a_write_that_waits_costs_no_memory_for_those_after_it() {
        let mut window = VersionWindow::new(Epoch(3));
        let stuck = window.allocate(Epoch(3));
        for _ in 0..10 * SETTLED_MAX {
            let (first, second) = (window.allocate(Epoch(3)), window.allocate(Epoch(3)));
            window.settle(first);
            assert!(window.in_flight(second) && !window.in_flight(first));
            window.settle(second);
            assert!(window.entries.len() <= SETTLED_MAX + 3);
        }
        assert!(window.in_flight(stuck));
        assert_eq!(window.settled_below(), Version::new(3, 0));
        window.settle(stuck);
        assert_eq!(window.settled_below(), window.last());
    }
}
