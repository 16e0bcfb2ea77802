//! In-memory fakes of the cluster, for unit tests.
#![expect(clippy::unwrap_used, reason = "tests")]

pub mod disk;
pub mod disk_server;
pub mod metadata;
