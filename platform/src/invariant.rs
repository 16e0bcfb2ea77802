//! Constant-time invariant checks that stay in release builds.
//!
//! Invariants:
//! - In debug builds and in the simulator a violation panics. In a release build it is logged, counted, and kept for
//!   the thread. The store or session that was running calls [`take_violation`] before it emits
//!   anything, and fails itself. Other disks and volumes of the process keep working.
//! - Checks are silent while a mutant is active, because the oracles must detect it on their own.

use std::cell::Cell;
use std::sync::atomic::{AtomicU64, Ordering};

/// Checks a condition that only a bug can make false, and returns it, so that the caller can skip
/// the step that would do harm.
#[macro_export]
macro_rules! invariant {
    ($condition:expr, $statement:literal $(,)?) => {
        $crate::invariant::check(
            $condition,
            concat!($statement, " (", file!(), ":", line!(), ")"),
        )
    };
}

static VIOLATIONS: AtomicU64 = AtomicU64::new(0);

thread_local! {
    static PENDING: Cell<Option<&'static str>> = const { Cell::new(None) };
    static PANICS: Cell<bool> = const { Cell::new(cfg!(any(debug_assertions, feature = "planted-bugs"))) };
}

/// The body of [`invariant!`](crate::invariant!).
#[inline]
#[doc(hidden)]
pub fn check(holds: bool, statement: &'static str) -> bool {
    if !holds {
        violate(statement);
    }
    holds
}

#[cold]
fn violate(statement: &'static str) {
    if crate::mutants::any_planted() {
        return;
    }
    assert!(!PANICS.get(), "invariant violated: {statement}");
    tracing::error!("invariant violated: {statement}; this is a bug, please report it");
    VIOLATIONS.fetch_add(1, Ordering::Relaxed);
    PENDING.set(PENDING.get().or(Some(statement)));
}

/// Returns the first invariant that was violated on this thread since the previous call.
#[inline]
pub fn take_violation() -> Option<&'static str> {
    PENDING.take()
}

/// Returns the number of violations in this process.
pub fn violations() -> u64 {
    VIOLATIONS.load(Ordering::Relaxed)
}

/// Runs a test with the behavior of a release build on this thread.
#[doc(hidden)]
pub fn as_in_release<T>(test: impl FnOnce() -> T) -> T {
    let panics = PANICS.replace(false);
    let result = test();
    PANICS.set(panics);
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_release_build_keeps_the_first_violation_and_counts_all() {
        let (before, pages) = (violations(), std::hint::black_box(1));
        as_in_release(|| {
            assert!(invariant!(pages == 1, "one page"));
            assert_eq!(take_violation(), None);
            assert!(!invariant!(pages == 2, "two pages"));
            assert!(!invariant!(pages == 3, "three pages"));
        });
        assert!(take_violation().is_some_and(|first| first.starts_with("two pages (")));
        assert_eq!(take_violation(), None);
        assert_eq!(violations(), before + 2);
    }

    #[test]
    #[cfg(debug_assertions)]
    #[should_panic(expected = "invariant violated: two pages")]
    fn a_debug_build_panics() {
        let _ = invariant!(std::hint::black_box(1) == 2, "two pages");
    }
}
