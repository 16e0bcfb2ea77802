//! Payloads of the commands that change, move, promote and scrub replicas.

use ashlar_proto::ids::{ClientId, DiskId, Epoch, GroupIndex, Incarnation, ReplicaState, VolumeId};
use ashlar_proto::scrub::{ScrubCheckpoint, ScrubCounts};
use serde::{Deserialize, Serialize};

/// See [`super::Operation::ChangeReplicas`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ChangeReplicas {
    /// The volume.
    pub volume: VolumeId,
    /// The holder.
    pub client: ClientId,
    /// The current epoch.
    pub epoch: Epoch,
    /// Applied all or none.
    pub changes: Vec<ReplicaChange>,
}

/// The new state of one replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReplicaChange {
    /// Its group.
    pub group: GroupIndex,
    /// Its disk.
    pub disk: DiskId,
    /// The new state.
    pub state: ReplicaState,
    /// Recorded when the state is `InSync`.
    pub incarnation: Incarnation,
}

/// See [`crate::model::Operation::MoveGroups`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MoveGroups {
    /// The volume. It must have no other move in progress.
    pub volume: VolumeId,
    /// Must be the volume's current epoch.
    pub epoch: Epoch,
    /// The groups to move.
    pub groups: Vec<GroupIndex>,
    /// The disk that they leave.
    pub from: DiskId,
    /// The disk that gets them.
    pub to: DiskId,
}

/// See [`super::Operation::PromoteReplica`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PromoteReplica {
    /// The disk that has the replica.
    pub disk: DiskId,
    /// The volume that was named, then what has to be promoted with it ([`crate::model::State::promotion_parts`]).
    pub parts: Vec<PromotedPart>,
    /// Holders and readers of these volumes lose them.
    pub end_holders: bool,
    /// Who asked for it, for people.
    pub by: String,
    /// The leader's clock.
    pub now_unix_ms: u64,
}

/// What is promoted of one volume.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PromotedPart {
    /// The volume.
    pub volume: VolumeId,
    /// Its epoch when that was decided.
    pub epoch: Epoch,
    /// The groups, ascending.
    pub groups: Vec<GroupIndex>,
}

/// See [`super::Operation::SaveScrub`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SaveScrub {
    /// The volume.
    pub volume: VolumeId,
    /// Its primary.
    pub client: ClientId,
    /// Must be the volume's current epoch.
    pub epoch: Epoch,
    /// Must be the number of the running scrub.
    pub number: u64,
    /// The new checkpoint.
    pub checkpoint: ScrubCheckpoint,
}

/// See [`super::Operation::EndScrub`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct EndScrub {
    /// The volume.
    pub volume: VolumeId,
    /// The holder.
    pub client: ClientId,
    /// The current epoch.
    pub epoch: Epoch,
    /// Which scrub.
    pub number: u64,
    /// Now.
    pub now_unix_ms: u64,
    /// What it found.
    pub counts: ScrubCounts,
}
