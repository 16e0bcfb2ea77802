//! End-to-end tests. They share one binary, because each binary links the whole workspace.
//!
//! `.config/nextest.toml` limits their concurrency and lists those that only `make test-long` runs.

mod backup;
mod csi;
mod data;
mod kernel;
mod mirror;
mod monitoring;
mod operations;
mod repair;
mod rwx;
mod security;
mod snapshots;
