//! Background loops, started by `server::lifecycle`. Most run only on the leader.
//!
//! Invariant: the loops are level-triggered, and every pause is bounded (`pacing`).

mod child;
pub(crate) mod cluster;
pub(crate) mod pacing;
pub(crate) mod schedule;
pub(crate) mod volume;
