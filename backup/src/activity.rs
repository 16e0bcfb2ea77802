//! Progress counters for stall detection, per process and per run.
//!
//! Invariant: lock refreshes do not count, because they continue while all other work is stuck.

use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

static PARTS: AtomicU64 = AtomicU64::new(0);

thread_local! {
    static RUN_PARTS: RefCell<Arc<AtomicU64>> = RefCell::default();
}

/// Also counts the calling thread's progress in `counter`.
pub(crate) fn count_thread_in(counter: Arc<AtomicU64>) {
    RUN_PARTS.set(counter);
}

/// The units of work that this process has completed.
pub fn parts() -> u64 {
    PARTS.load(Ordering::Relaxed)
}

/// Counts a unit of work.
pub(crate) fn did_part() {
    PARTS.fetch_add(1, Ordering::Relaxed);
    RUN_PARTS.with_borrow(|parts| parts.fetch_add(1, Ordering::Relaxed));
}

/// Counts a response of the store for the object `name`.
pub(crate) fn answered(name: &str) {
    if !is_lock(name) {
        did_part();
    }
}

/// Awaits `work`, and calls `report` with the time so far after each `period`.
pub(crate) async fn reporting_delay<T>(
    work: impl Future<Output = T>,
    period: Duration,
    report: impl Fn(Duration),
) -> T {
    let (mut work, mut waited) = (std::pin::pin!(work), Duration::ZERO);
    loop {
        if let Ok(result) = tokio::time::timeout(period, &mut work).await {
            return result;
        }
        waited += period;
        report(waited);
    }
}

fn is_lock(name: &str) -> bool {
    name.starts_with("locks/")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lock_that_is_renewed_is_no_progress() {
        assert!(is_lock("locks/0195") && !is_lock("data/locks/"));
        let before = parts();
        answered("volumes/1/2");
        assert!(parts() > before);
    }

    #[tokio::test]
    async fn a_delay_is_reported_and_does_not_end_the_work() {
        let period = Duration::from_millis(1);
        let (reports, mut heard) = tokio::sync::mpsc::unbounded_channel();
        let work = async { [heard.recv().await, heard.recv().await] };
        let result = reporting_delay(work, period, |waited| _ = reports.send(waited)).await;
        assert_eq!(result, [Some(period), Some(2 * period)]);
    }
}
