//! Whole clusters in one deterministic process: the real engines on simulated disks, network and clocks.
//!
//! `cluster` runs the processes ([`node`], [`client`], [`metadata`]) and carries messages between them;
//! `faults` hurts them as `schedule` says; `workload` makes the requests, `history` records them, and
//! `oracle` judges. [`run`] does all of it for one seed.
//!
//! Disks want no tickets here: an engine made by `DiskEngine::new` speaks the data protocol's version without them. Who is let in is
//! judged by `storage-daemon/src/engine/tests/tickets.rs` and `tests/tests/e2e_tickets.rs`.

pub mod absence;
mod audit;
pub mod client;
mod clones;
pub mod cluster;
mod faults;
mod fences;
pub mod frame;
mod full;
pub mod growth;
pub mod history;
mod holes;
mod islands;
pub mod leader;
pub mod memory_store;
pub mod metadata;
pub mod node;
pub mod oracle;
mod panics;
mod reading;
mod redundancy;
mod reverts;
mod rollbacks;
pub mod run;
pub mod schedule;
mod scrubs;
pub mod seeds;
pub mod sharing;
pub mod shrink;
mod snapshots;
mod space;
mod unpublished;
pub mod workload;
