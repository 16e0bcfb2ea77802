//! The JSON of `v1/explain` and `v1/unknown-replicas` (docs/operations/dashboard.md).
//!
//! Invariant: as in `view`, fields are only ever added.

use serde::{Deserialize, Serialize};

/// `v1/explain`: a volume's health, and everything about it that waits.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Explanation {
    /// The volume's id.
    pub id: String,
    /// Its name.
    pub name: String,
    /// `live`, `standby`, `trashed` or `deleted` (kept for its snapshots or clones).
    pub kind: String,
    /// `ok`, `degraded`, `waiting` or `unknown`.
    pub health: String,
    /// Names the faulty part; empty if the health is `ok`.
    pub health_reason: String,
    /// The most urgent first.
    pub waits: Vec<Wait>,
}

/// An operation that has not finished.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Wait {
    /// The operation, such as `writes` or `rebuild`.
    pub operation: String,
    /// The disk of the replica that it concerns, as `PATH of NODE`.
    pub disk: Option<String>,
    /// That disk's id.
    pub disk_id: Option<String>,
    /// Since when it has waited. A new leader may know only a later time.
    pub since_unix_ms: u64,
    /// The time since then.
    pub seconds: u64,
    /// What it waits for.
    pub waits_for: String,
    /// What ends the wait.
    pub way_out: String,
}

/// `v1/unknown-replicas`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct UnknownReplicas {
    /// Their number, including those that are not listed.
    pub total: u64,
    /// By disk and volume id.
    pub replicas: Vec<UnknownReplica>,
}

/// A replica that a disk holds and the metadata does not know.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct UnknownReplica {
    /// The id of its volume.
    pub volume_id: String,
    /// Its disk.
    pub disk_id: String,
    /// The disk's node.
    pub node: String,
    /// The disk's path there.
    pub path: String,
    /// As the disk reports.
    pub used_bytes: u64,
}
