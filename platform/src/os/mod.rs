//! Thin wrappers around kernel and CPU facilities: time, randomness and process settings.

pub mod boot;
pub mod clock;
pub mod io_flusher;
pub mod prefetch;
pub mod random;
pub mod rlimit;
pub mod timer_slack;
#[doc(hidden)]
pub mod virtual_clock;
