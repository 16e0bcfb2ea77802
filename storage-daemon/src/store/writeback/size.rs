//! The size of a pass, which follows the disk's speed (docs/internals/scheduling.md, Q6).
//!
//! A request that finds the WAL full waits for a whole pass. The *cost* of a pass is a high estimate
//! of its device requests. The speed comes from real requests, so that a cheap pass cannot inflate it.

use std::time::Duration;

use ashlar_platform::clock::Time;

use super::policy::PASS_PAGES_MAX;

/// The cost of a page with data in the WAL: its write, and the read and write of its sector.
pub(super) const PAGE_COST: f64 = 3.0;

const DURATION: Duration = Duration::from_secs(1);
/// Below this, the syncs and superblock updates of a pass would dominate.
const COST_MIN: f64 = 64.0 * PAGE_COST;
/// For the first pass after a pause, in which the disk may have slowed down.
const COST_PROBE: f64 = 2.0 * COST_MIN;
const COST_MAX: f64 = PASS_PAGES_MAX as f64 * PAGE_COST;

/// See the module.
pub(super) struct PassSize {
    cost_max: f64,
    started: Time,
    finished: Time,
}

impl Default for PassSize {
    fn default() -> Self {
        Self {
            cost_max: COST_MAX,
            started: Time(0),
            finished: Time(0),
        }
    }
}

impl PassSize {
    /// For the pass that has just started.
    pub(super) fn cost_max(&self) -> f64 {
        match self.started.since(self.finished) > DURATION {
            true => self.cost_max.min(COST_PROBE),
            false => self.cost_max,
        }
    }

    /// The pages with data in the WAL that a pass takes at most.
    #[inline]
    pub(super) fn pages(&self) -> usize {
        (self.cost_max / PAGE_COST) as usize
    }

    pub(super) fn on_started(&mut self, now: Time) {
        self.started = now;
    }

    /// A short pass is mostly syncs, and so cannot show that the disk is slow.
    pub(super) fn on_finished(&mut self, now: Time, requests: u32) {
        self.finished = now;
        let cost = f64::from(requests);
        let took = now.since(self.started).max(Duration::from_millis(1));
        let fitting = cost * DURATION.div_duration_f64(took);
        if fitting > self.cost_max || (took > DURATION && cost >= COST_MIN / 2.0) {
            self.cost_max = fitting.clamp(COST_MIN, COST_MAX);
        }
    }
}
