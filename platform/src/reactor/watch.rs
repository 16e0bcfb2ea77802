//! Whether a thread polls for its next completion before it sleeps (docs/internals/threads.md). A
//! wake-up takes some 10 µs, and several times that in a virtual machine.
//!
//! A thread's waits tend to alternate: for a request, and for the disk or the replica that serves it.
//! The wait before last therefore predicts the next. Polling saves one wake-up however long it takes,
//! so only the shorter of the two is polled. Every wait is measured, polled or not.
//!
//! Invariants:
//! - At most one poll is in vain per [`IN_VAIN`] that succeed, and a handful more.
//! - A thread that yields its processor to a busy one gets it back late, because nothing wakes it.
//!   It then sleeps through its next -[`BALANCE_MIN`] short waits.

use std::time::Duration;

/// The longest poll.
pub(super) const WATCH_MAX: Duration = Duration::from_micros(200);
/// A wait that costs no more to poll than to sleep through.
const BRIEF: Duration = Duration::from_micros(20);
/// A poll that takes this long has lost its processor.
pub(super) const TAKEN_MIN: Duration = Duration::from_millis(1);
/// Successful polls that pay for one in vain.
const IN_VAIN: i32 = 4;
/// What can be saved up for the end of a burst.
const BALANCE_MAX: i32 = 16;
/// There are no polls while the balance is below 0.
const BALANCE_MIN: i32 = -1000;

/// See the module.
pub(super) struct Watch {
    last: Duration,
    before_last: Duration,
    balance: i32,
}

impl Default for Watch {
    fn default() -> Self {
        Self {
            last: Duration::MAX,
            before_last: Duration::MAX,
            balance: 0,
        }
    }
}

impl Watch {
    /// Whether to poll in the wait that begins.
    pub fn is_worth_it(&self) -> bool {
        self.expects_short() && self.balance >= 0
    }

    /// Records a wait. `found`: a completion ended it, and not a deadline.
    pub fn waited(&mut self, took: Duration, found: bool) {
        let took = if found { took } else { Duration::MAX };
        if self.expects_short() {
            let change = if took < WATCH_MAX { 1 } else { -IN_VAIN };
            self.balance = (self.balance + change).clamp(BALANCE_MIN, BALANCE_MAX);
        }
        self.before_last = std::mem::replace(&mut self.last, took);
    }

    /// Another thread kept the processor during a poll.
    pub fn taken(&mut self) {
        self.balance = BALANCE_MIN;
    }

    fn expects_short(&self) -> bool {
        self.before_last < self.last.clamp(BRIEF, WATCH_MAX)
    }

    /// Of a thread that polls in its next wait.
    #[cfg(test)]
    pub fn busy() -> Self {
        Self {
            before_last: Duration::ZERO,
            ..Self::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The polls of each wait, in 100 cycles of waits of so many microseconds.
    fn polls<const N: usize>(watch: &mut Watch, cycle: [u64; N]) -> [u32; N] {
        let mut polls = [0; N];
        for at in (0..N).cycle().take(100 * N) {
            polls[at] += u32::from(watch.is_worth_it());
            watch.waited(Duration::from_micros(cycle[at]), true);
        }
        polls
    }

    #[test]
    fn only_the_shorter_of_two_waits_is_polled_unless_both_are_brief() {
        assert_eq!(polls(&mut Watch::default(), [60, 90]), [99, 0]);
        assert_eq!(polls(&mut Watch::default(), [5000, 60]), [0, 99]);
        assert_eq!(polls(&mut Watch::default(), [5, 10]), [99, 99]);
        assert_eq!(polls(&mut Watch::default(), [250, 600]), [0, 0]);
    }

    #[test]
    fn polls_in_vain_soon_end_and_are_paid_for_later() {
        let mut watch = Watch::default();
        let in_vain: u32 = polls(&mut watch, [10, 5000, 5000]).iter().sum();
        assert_eq!(in_vain, 1);
        assert_eq!(polls(&mut watch, [10, 10]), [0, 0]);
        polls(&mut watch, [10, 10]);
        polls(&mut watch, [10, 10]);
        assert_eq!(polls(&mut watch, [10, 10]), [100, 100]);
    }

    #[test]
    fn a_thread_that_lost_its_processor_sleeps_for_long() {
        let mut watch = Watch::busy();
        assert!(watch.is_worth_it());
        watch.taken();
        assert_eq!(polls(&mut watch, [10; 9]), [0; 9]);
        polls(&mut watch, [10; 2]);
        assert!(watch.is_worth_it(), "the other thread may have left");
    }
}
