//! Snapshots of volumes.

use ashlar_proto::ids::{SnapshotGroupId, SnapshotId, SnapshotNumber, VolumeId};
use serde::{Deserialize, Serialize};

use super::cluster::Labels;
use super::volume::Format;

/// Where a snapshot is in its life: `Pending` becomes `Ready` or is gone, `Ready` becomes `Deleting`
/// at once or by way of `Hidden`, and `Deleting` is forgotten.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum SnapshotState {
    /// Its number is reserved (S1).
    Pending,
    /// Committed (S3).
    Ready,
    /// Off the live list (S8).
    Deleting {
        /// Of the first list without it.
        revision: u64,
    },
    /// Deleted by the user, and kept for the clones that need it (C2).
    Hidden,
}

/// Snapshots that were taken at one point in time.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SnapshotGroup {
    /// Identity.
    pub id: SnapshotGroupId,
    /// Its name.
    pub name: String,
}

/// A snapshot of one volume.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Snapshot {
    /// Identity.
    pub id: SnapshotId,
    /// Its name.
    pub name: String,
    /// The volume.
    pub volume: VolumeId,
    /// It shows the layers below.
    pub number: SnapshotNumber,
    /// Of the volume when it was committed; while it is pending, when it was reserved.
    pub size_bytes: u64,
    /// The leader's clock when it was reserved.
    pub created_unix_ms: u64,
    /// Labels given by the user.
    pub labels: Labels,
    /// See there.
    pub state: SnapshotState,
    /// Taken together with others.
    pub group: Option<SnapshotGroup>,
    /// Taken for one clone of the volume: no user knows it, and it goes when the clone is made.
    pub for_clone: bool,
    /// Of the volume when it was committed; while it is pending, when it was reserved: what a clone finds on it.
    pub format: Option<Format>,
}
