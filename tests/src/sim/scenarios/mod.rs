//! The features and failure behaviours that a run exercises, one module each.

pub(super) mod clones;
#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod corrupt_metadata;
#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod corrupt_sources;
pub mod eviction;
pub(super) mod full_disks;
#[cfg(test)]
mod grown_disks;
pub mod growth;
pub(super) mod isolated_node;
pub mod multi_attach;
#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod outages;
pub(super) mod read_only;
pub(super) mod replica_count;
#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod resends;
#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod returning_replicas;
pub(super) mod reverts;
pub(super) mod rollbacks;
pub(super) mod scrubs;
pub(super) mod snapshots;
pub(super) mod splits;
pub(super) mod unpublished;
