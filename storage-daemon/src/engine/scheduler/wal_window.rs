//! The window of writers that outrun write-back (docs/internals/scheduling.md, Q6).
//!
//! An overdue write starts without quota. On a slow disk, clients that keep more than a second of
//! writes in flight would thus fill the WAL. The window moves their queue to the clients.

use std::time::Duration;

use ashlar_platform::clock::Time;
use ashlar_proto::wire::cost;

use super::flow::OVERDUE;

/// The window applies for this long after a write last waited for quota.
pub(super) const HOLD: Duration = Duration::from_secs(10);

/// Even without quota, this much starts each second. The 128 requests that the kernel queues then pass
/// well within its timeout of 5 s, and a hard disk still writes them back faster.
const TOTAL_MIN: u64 = 48 * cost(0) as u64;

/// See the module.
#[derive(Default)]
pub(super) struct WalWindow {
    applies_until: Time,
    /// The average cost that the quota admits before a write is overdue.
    rate: u64,
    /// The cost that it has admitted since `since`.
    admitted: u64,
    since: Time,
}

impl WalWindow {
    /// What the windows of the waiting writers add up to.
    #[inline]
    pub fn total(&self, now: Time) -> Option<u64> {
        (now < self.applies_until).then_some(TOTAL_MIN.max(self.rate / 2))
    }

    /// A write starts without quota.
    pub fn on_overdue(&mut self, now: Time) {
        if now >= self.applies_until {
            (self.rate, self.admitted, self.since) = (0, 0, now);
        }
        self.advance(now);
    }

    /// Work of a waiting writer starts while there is quota.
    pub fn on_admitted(&mut self, now: Time, cost: u64) {
        if now < self.applies_until {
            self.admitted += cost;
            self.advance(now);
        }
    }

    fn advance(&mut self, now: Time) {
        self.applies_until = now.after(HOLD);
        let elapsed = now.since(self.since);
        if elapsed >= OVERDUE {
            let rate = self.admitted as f64 * OVERDUE.div_duration_f64(elapsed);
            (self.rate, self.admitted, self.since) = (self.rate.midpoint(rate as u64), 0, now);
        }
    }
}
