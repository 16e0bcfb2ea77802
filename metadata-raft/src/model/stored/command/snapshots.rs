//! Payloads of the commands that take snapshots.

use ashlar_proto::ids::{ClientId, Epoch, SnapshotId, VolumeId};
use serde::{Deserialize, Serialize};

use crate::model::cluster::Labels;
use crate::model::snapshot::SnapshotGroup;

/// See [`super::Operation::ReserveSnapshots`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReserveSnapshots {
    /// One per volume.
    pub snapshots: Vec<NewSnapshot>,
    /// Of all of them; needed for more than one.
    pub group: Option<SnapshotGroup>,
    /// The leader's clock.
    pub created_unix_ms: u64,
}

/// A snapshot to take.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NewSnapshot {
    /// Identity of the new snapshot.
    pub id: SnapshotId,
    /// Its name.
    pub name: String,
    /// The volume.
    pub volume: VolumeId,
    /// Labels.
    pub labels: Labels,
}

/// A pending snapshot, and who held its volume's writes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CommitSnapshot {
    /// The snapshot.
    pub snapshot: SnapshotId,
    /// The holder that reported; `None`: the volume is at rest (S4).
    pub holder: Option<(ClientId, Epoch)>,
}
