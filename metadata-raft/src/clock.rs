//! Cluster time: the wall-clock time for commands and reports (docs/internals/metadata.md, K1).
//! The state machine and the planners never read it.
//!
//! Invariant: a step of one machine's clock does not move the cluster time while another member
//! contradicts it, and otherwise only after [`STEP_HOLD`].

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use ashlar_platform::os::clock::{self as monotonic, Time};

/// Clocks that differ by at most this agree.
pub(crate) const SKEW_MS_MAX: u64 = 15_000;

/// A step that no other clock confirms or contradicts is accepted after this long.
const STEP_HOLD: Duration = Duration::from_secs(600);

/// The process's cluster time. `None`: no member runs, and the wall clock counts.
static ANCHOR: Mutex<Option<Anchor>> = Mutex::new(None);

/// A cluster time, and the monotonic time at which it was valid.
#[derive(Clone, Copy, Debug)]
struct Anchor {
    unix_ms: u64,
    at: Time,
}

impl Anchor {
    fn advanced_to(self, now: Time) -> u64 {
        let passed = now.since(self.at).as_millis() as u64;
        self.unix_ms.saturating_add(passed)
    }
}

/// The cluster time. It is this machine's wall clock while that is plausible.
pub(crate) fn unix_ms() -> u64 {
    let anchor = *ANCHOR.lock().unwrap_or_else(PoisonError::into_inner);
    let wall = wall_ms();
    let expected = anchor.map_or(wall, |anchor| anchor.advanced_to(monotonic::now()));
    if agree(wall, expected) {
        wall
    } else {
        expected
    }
}

/// This machine's wall clock, however wrong.
pub(crate) fn wall_ms() -> u64 {
    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    u64::try_from(now.as_millis()).unwrap_or(u64::MAX)
}

fn agree(a: u64, b: u64) -> bool {
    a.abs_diff(b) <= SKEW_MS_MAX
}

/// Derives the cluster time from the members' clocks.
#[derive(Debug)]
pub(crate) struct Timekeeper {
    anchor: Anchor,
    /// Since when no clock has supported the anchor.
    unsupported_since: Option<Time>,
}

impl Timekeeper {
    /// `unix_ms` is the best guess before any other member has responded.
    pub fn new(now: Time, unix_ms: u64) -> Self {
        Self {
            anchor: Anchor { unix_ms, at: now },
            unsupported_since: None,
        }
    }

    /// Returns the cluster time, given what this member's clock and the others' show at `now`.
    pub fn observe(&mut self, now: Time, own: u64, others: &[u64]) -> u64 {
        let clocks = || std::iter::once(own).chain(others.iter().copied());
        let has_majority = |time: &u64| {
            let agreeing = clocks().filter(|clock| agree(*clock, *time)).count();
            agreeing > 1 && 2 * agreeing > others.len() + 1
        };
        let expected = self.anchor.advanced_to(now);
        let continuing = || clocks().find(|clock| agree(*clock, expected));
        let unix_ms = match clocks().find(has_majority).or_else(continuing) {
            Some(time) => {
                self.unsupported_since = None;
                time
            }
            None if now.since(*self.unsupported_since.get_or_insert(now)) < STEP_HOLD => expected,
            None => own,
        };
        self.anchor = Anchor { unix_ms, at: now };
        unix_ms
    }

    /// Makes [`unix_ms`] follow the last result.
    pub fn publish(&self) {
        *ANCHOR.lock().unwrap_or_else(PoisonError::into_inner) = Some(self.anchor);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: u64 = 1_800_000_000_000;
    const DAY: u64 = 86_400_000;

    fn after(ms: u64) -> Time {
        Time(ms * 1_000_000)
    }

    #[test]
    fn a_majority_outvotes_one_clock_even_at_the_start() {
        for wrong in [NOW + 40 * DAY, NOW - 365 * DAY] {
            let mut keeper = Timekeeper::new(after(0), wrong);
            assert_eq!(keeper.observe(after(0), wrong, &[NOW, NOW + 9]), NOW);
            assert_eq!(keeper.observe(after(0), NOW, &[wrong, NOW]), NOW);
        }
    }

    #[test]
    fn of_two_clocks_the_one_that_did_not_step_counts() {
        let mut keeper = Timekeeper::new(after(0), NOW);
        for passed in [1000, DAY] {
            let right = NOW + passed;
            let time = keeper.observe(after(passed), right + DAY, &[right]);
            assert_eq!(time, right);
        }
    }

    #[test]
    fn a_single_member_accepts_only_a_step_that_lasts() {
        let mut keeper = Timekeeper::new(after(0), NOW);
        let mut offset = |passed, step| {
            let right = NOW + passed;
            keeper.observe(after(passed), right + step, &[]) - right
        };
        assert_eq!(offset(1000, DAY), 0);
        assert_eq!(offset(500_000, 0), 0);
        assert_eq!(offset(600_000, DAY), 0);
        assert_eq!(offset(1_199_000, DAY), 0);
        assert_eq!(offset(1_200_000, DAY), DAY);
    }
}
