//! The types of the log and of snapshots. Their methods are with the rules that use them.
//!
//! Invariant: they are frozen. They are released both as positional bincode and as exhaustive Rust
//! types, so none gains a field or a variant. Only the private `Record` may gain variants, at its end.
//! New commands go into `Action`, and new state of a volume into `VolumeRecord`.

pub(super) mod cluster;
pub(super) mod command;
pub(super) mod mirror;
pub(super) mod record;
pub(super) mod schedule;
pub(super) mod snapshot;
pub(super) mod tickets;
pub(super) mod volume;
