//! The Raft runtime: log store, state machine, snapshots and network around openraft.
//!
//! Architecture invariants:
//! - openraft's types never reach `model`, `planner` or `leader`: its interface may change.
//! - A vote is on the device before it is answered; an entry before it counts.
//! - The state machine is in memory; what survives is the newest snapshot file plus the log after it.
//! - A member whose log is behind its witness does not vote.

pub mod codec;
pub mod config;
pub(crate) mod elections;
pub mod engine;
pub mod log_store;
pub mod network;
mod runtime;
pub mod server;
pub mod sled_engine;
pub mod snapshot_file;
pub mod state_machine;
pub mod timers;
pub mod types;
pub(crate) mod verify;
pub(crate) mod vitals;
pub(crate) mod witness;

#[cfg(test)]
mod tests;
