//! Hang detection: a disk whose I/O neither completes nor fails.
//!
//! Invariants:
//! - A disk is judged by progress, not by latency or queue depth: a slow or busy disk is not hung.
//! - The page cache does not count as progress. Only I/O that went to the device does.
//! - Time in which this process did not run does not count.
//! - The verdict is not final: it ends as soon as the I/O completes.
//! - Each request costs a few additions, and no allocation or clock reading.

use std::time::Duration;

use ashlar_platform::clock::Time;
use ashlar_platform::disk::{DiskCommand, IoToken, Persistence};

/// A disk with I/O in flight is hung when nothing has completed for this long.
const NO_PROGRESS_MAX: Duration = Duration::from_secs(15);
/// It is also hung when one request takes this long while others complete, as on a device that
/// still reads but no longer writes. This is twice the kernel's default command timeout.
const REQUEST_AGE_MAX: Duration = Duration::from_secs(60);
/// The most that one tick counts for. After a longer gap this process may have been stopped.
const TICK_MAX: Duration = Duration::from_secs(1);

/// Watches the store's I/O on one disk.
#[derive(Default)]
pub(super) struct Watchdog {
    in_flight: u64,
    /// The highest token submitted. The store counts them up.
    newest: u64,
    /// Time with I/O in flight since the last completion.
    without_progress: Duration,
    cohort: Cohort,
    /// The few writes into the page cache that are in flight. Only their age counts.
    buffered: Vec<IoToken>,
    ticked: Time,
}

/// The requests that were in flight at one tick. It stands in for a timestamp per request.
#[derive(Default)]
struct Cohort {
    /// The highest token among them.
    newest: u64,
    in_flight: u64,
    age: Duration,
}

impl Watchdog {
    /// Records a command of the store that does not complete at once.
    pub fn submitted(&mut self, command: &DiskCommand) {
        let (DiskCommand::Read { token, .. }
        | DiskCommand::Write { token, .. }
        | DiskCommand::Discard { token, .. }
        | DiskCommand::Sync { token }) = command;
        if let DiskCommand::Write {
            until: Persistence::Process,
            ..
        } = command
        {
            self.buffered.push(*token);
        }
        self.in_flight += 1;
        self.newest = self.newest.max(token.0);
        self.cohort.in_flight += u64::from(token.0 <= self.cohort.newest);
    }

    /// Records the completion of such a command, with or without an error.
    pub fn completed(&mut self, token: IoToken) {
        self.in_flight -= 1;
        self.cohort.in_flight -= u64::from(token.0 <= self.cohort.newest);
        match self.buffered.iter().position(|buffered| *buffered == token) {
            Some(at) => {
                self.buffered.swap_remove(at);
            }
            None => self.progressed(),
        }
    }

    /// Records that the device completed something.
    pub fn progressed(&mut self) {
        self.without_progress = Duration::ZERO;
    }

    /// Lets time pass. `is_probing`: the probe's read is in flight.
    pub fn tick(&mut self, now: Time, is_probing: bool) {
        let passed = now.since(self.ticked).min(TICK_MAX);
        self.ticked = now;
        if self.in_flight > self.buffered.len() as u64 || is_probing {
            self.without_progress += passed;
        }
        if self.cohort.in_flight > 0 {
            self.cohort.age += passed;
        } else {
            self.cohort = Cohort {
                newest: self.newest,
                in_flight: self.in_flight,
                age: Duration::ZERO,
            };
        }
    }

    /// Whether the disk is hung.
    pub fn is_hung(&self) -> bool {
        self.without_progress >= NO_PROGRESS_MAX || self.cohort.age >= REQUEST_AGE_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn submit(watchdog: &mut Watchdog, token: u64) {
        let token = IoToken(token);
        watchdog.submitted(&DiskCommand::Sync { token });
    }

    /// Ticks each second for ten minutes, after `each`; returns the second of the first verdict.
    fn hung_at(
        watchdog: &mut Watchdog,
        is_probing: bool,
        mut each: impl FnMut(&mut Watchdog, u64),
    ) -> Option<u64> {
        (1..600).find(|&second| {
            each(watchdog, second);
            watchdog.tick(Time(second * 1_000_000_000), is_probing);
            watchdog.is_hung()
        })
    }

    #[test]
    fn a_disk_is_hung_while_nothing_completes_and_recovers_with_the_completion() {
        let mut watchdog = Watchdog::default();
        submit(&mut watchdog, 1);
        assert_eq!(hung_at(&mut watchdog, false, |_, _| {}), Some(15));
        watchdog.completed(IoToken(1));
        assert!(!watchdog.is_hung());
    }

    #[test]
    fn an_idle_disk_is_hung_only_if_the_probe_hangs() {
        assert_eq!(hung_at(&mut Watchdog::default(), false, |_, _| {}), None);
        assert_eq!(hung_at(&mut Watchdog::default(), true, |_, _| {}), Some(15));
    }

    #[test]
    fn a_slow_disk_whose_queue_is_never_empty_is_not_hung() {
        // One completion every 10 s, and each request waits 40 s.
        let mut watchdog = Watchdog::default();
        (1..=4).for_each(|token| submit(&mut watchdog, token));
        let slow = |watchdog: &mut Watchdog, second: u64| {
            if second.is_multiple_of(10) {
                watchdog.completed(IoToken(second / 10));
                submit(watchdog, second / 10 + 4);
            }
        };
        assert_eq!(hung_at(&mut watchdog, true, slow), None);
    }

    #[test]
    fn a_sync_that_never_completes_is_noticed_while_reads_do() {
        let mut watchdog = Watchdog::default();
        submit(&mut watchdog, 1);
        let reads = |watchdog: &mut Watchdog, second: u64| {
            submit(watchdog, second + 1);
            watchdog.completed(IoToken(second + 1));
        };
        assert_eq!(hung_at(&mut watchdog, false, reads), Some(61));
    }

    #[test]
    fn a_buffered_write_is_no_progress_but_can_hang() {
        let buffered = |token| DiskCommand::Write {
            token: IoToken(token),
            offset: 0,
            data: Default::default(),
            until: Persistence::Process,
        };
        let writes = |watchdog: &mut Watchdog, second| {
            watchdog.submitted(&buffered(second));
            watchdog.completed(IoToken(second));
        };
        assert_eq!(hung_at(&mut Watchdog::default(), true, writes), Some(15));
        let mut frozen = Watchdog::default();
        frozen.submitted(&buffered(1));
        assert_eq!(hung_at(&mut frozen, false, |_, _| {}), Some(61));
    }

    #[test]
    fn a_process_that_was_stopped_does_not_blame_its_disk() {
        let mut watchdog = Watchdog::default();
        submit(&mut watchdog, 1);
        for hour in 1..=3 {
            watchdog.tick(Time(hour * 3_600_000_000_000), true);
        }
        assert!(!watchdog.is_hung());
    }
}
