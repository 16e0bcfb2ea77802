//! Whole clusters in one deterministic process: the real engines on simulated disks, network and clocks.
//!
//! `cluster` runs the processes ([`node`], [`client`], [`metadata`]) and carries messages between them;
//! `faults` hurts them as `schedule` says; `workload` makes the requests, `history` records them, and
//! `oracle` judges. [`run`] does all of it for one seed. A binary that runs a cluster must call
//! `ashlar_platform::override_clock_gettime!`.
//!
//! Disks want no tickets here: an engine made by `DiskEngine::new` speaks the data protocol's version without them. Who is let in is
//! judged by `storage-daemon/src/engine/tests/tickets.rs` and `tests/tests/e2e/security/tickets.rs`.

pub mod client;
pub mod cluster;
mod executor;
mod faults;
pub mod frame;
pub mod history;
mod leadership;
pub mod memory_store;
pub mod metadata;
pub mod mirror;
pub mod node;
pub mod oracle;
mod panics;
pub mod permanent;
pub mod run;
pub mod scenarios;
pub mod schedule;
pub mod seeds;
pub mod shrink;
pub mod workload;

// Released paths.
#[doc(hidden)]
pub use scenarios::{eviction as absence, growth, multi_attach as sharing};
