//! The storage daemon: serves each disk of a node as a crash-safe chunk store with its own thread.
//!
//! Dependencies run downward in this list:
//! - `tools`, `discover`: offline subcommands.
//! - `control`, `readiness`: admin RPCs, heartbeats, offline rebuilds and probes.
//! - `daemon`: the node's identity and its set of disks.
//! - `disk_thread`: the event loop of one disk.
//! - `host_file`: a disk that is a file, and its restoration after a deletion.
//! - `config`: settings and the node file. `disk_file`: identifying, formatting and locking a disk.
//! - `engine`: fencing, admission and rebuild, sans-IO.
//! - `store`: the chunk store, sans-IO.
//! - `format`: on-disk structures.

pub mod config;
pub mod control;
pub mod daemon;
pub mod discover;
pub mod disk_file;
pub mod disk_thread;
pub mod engine;
pub mod error;
pub mod format;
mod host_file;
pub mod metrics;
pub mod readiness;
#[cfg(any(test, feature = "planted-bugs"))]
mod reference_store;
pub mod store;
pub mod tools;
#[doc(hidden)]
pub mod unstable;

// Released paths of modules that have moved.
#[doc(hidden)]
pub use self::{
    control as rpc, disk_file as offline, disk_thread as disk_handle, tools::check, tools::inspect,
    tools::replica_list as unserved,
};
