//! The storage daemon: owns a node's disks, each a crash-safe chunk store served by one thread.
//!
//! Layers, each knowing only those before it: `format` (bytes), `store` (one disk), `engine`
//! (replicas: fencing, admission, rebuild), then the threads and services around them.

mod boot;
pub mod check;
pub mod config;
pub mod daemon;
pub mod discover;
pub mod disk_handle;
pub mod engine;
pub mod error;
pub mod format;
pub mod inspect;
pub mod metrics;
mod node;
mod node_tls;
pub mod offline;
mod probe;
pub mod readiness;
pub mod rpc;
pub mod store;
pub mod unserved;
