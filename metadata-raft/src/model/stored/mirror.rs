//! Mirrors, and their changes.

use ashlar_proto::ids::{ClientId, MirrorId, PointId, SnapshotId, VolumeId};
use ashlar_proto::limits::Limits;
use serde::{Deserialize, Serialize};

use super::cluster::Labels;
use super::command::CreateVolume;
use super::volume::Format;

/// A cluster's role in a mirror.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum MirrorRole {
    /// Clients may use the volumes.
    Primary,
    /// Waits for its final point.
    Demoting,
    /// Follows the peer.
    Standby,
    /// Waits for a rollback.
    Promoting,
}

/// Set on the primary, and copied by the standby.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MirrorSettings {
    /// Time between points.
    pub interval_seconds: u64,
    /// Limit on the link; 0 for none.
    pub bytes_per_second: u64,
}

/// What a point means for a promotion (M7).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum PointKind {
    /// Nothing.
    Periodic,
    /// This cluster's demotion ended with it.
    Final,
    /// The peer's demotion ended with it, so this cluster may be promoted.
    Handover,
    /// It belongs to the mirror that this one replaced (M14).
    Inherited,
}

/// A snapshot of all volumes at one instant.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Point {
    /// The same in both clusters.
    pub id: PointId,
    /// By the clock of the cluster that was primary.
    pub created_unix_ms: u64,
    /// Its meaning here.
    pub kind: PointKind,
    /// A forced replica promotion may have changed it (M11).
    pub damaged: bool,
    /// In the order of the mirror's volumes.
    pub snapshots: Vec<SnapshotId>,
}

/// A point that the peer has.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PeerPoint {
    /// The same in both clusters.
    pub id: PointId,
    /// By the clock of the cluster that was primary.
    pub created_unix_ms: u64,
    /// The peer's demotion ended with it.
    pub is_final: bool,
    /// M11.
    pub damaged: bool,
}

/// The cost of a complete transfer.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TransferStats {
    /// On the link.
    pub bytes: u64,
    /// Including interruptions.
    pub duration_ms: u64,
}

/// A report of the peer.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Peer {
    /// Its role.
    pub role: MirrorRole,
    /// Its settings.
    pub settings: MirrorSettings,
    /// Oldest first.
    pub points: Vec<PeerPoint>,
    /// Its last transfer, if it is a standby.
    pub last_transfer: Option<TransferStats>,
}

/// A checkpoint: all earlier volumes, and this one below the offset, are durable.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Position {
    /// An index into the mirror's volumes; their number at the end.
    pub volume: u32,
    /// In bytes.
    pub offset: u64,
}

/// A point on its way to this cluster (M5).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Transfer {
    /// The target.
    pub point: PeerPoint,
    /// The volumes' formats at the target.
    pub formats: Vec<Option<Format>>,
    /// `None` if all allocated blocks are sent.
    pub base: Option<PointId>,
    /// `None` until the heads equal the base.
    pub position: Option<Position>,
    /// Received so far.
    pub bytes: u64,
    /// The leader's clock.
    pub began_unix_ms: u64,
}

/// One cluster's side of a mirror.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Mirror {
    /// The same in both clusters.
    pub id: MirrorId,
    /// Likewise.
    pub name: String,
    /// Likewise. A new standby may not have created all of them yet.
    pub volumes: Vec<VolumeId>,
    /// Its settings.
    pub settings: MirrorSettings,
    /// The leader's clock.
    pub created_unix_ms: u64,
    /// This cluster's role.
    pub role: MirrorRole,
    /// One line of descent, oldest first (M3).
    pub points: Vec<Point>,
    /// The point whose snapshots were reserved last.
    pub reserved: Option<Point>,
    /// The last report.
    pub peer: Option<Peer>,
    /// Creation time of the newest point that both clusters had; 0 if none.
    pub synced_unix_ms: u64,
    /// The newest point, if an operator gave it up (M10).
    pub abandoned: Option<PointId>,
    /// The heads of a standby may differ from its newest point.
    pub dirty: bool,
    /// Counts attempts at transfers and rollbacks.
    pub attempt: u64,
    /// The client of the current attempt (M6).
    pub owner: Option<ClientId>,
    /// The unfinished transfer.
    pub transfer: Option<Transfer>,
    /// The last complete one.
    pub last_transfer: Option<TransferStats>,
}

/// The identity and settings of a new mirror.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NewMirror {
    /// Its name.
    pub name: String,
    /// Its volumes.
    pub volumes: Vec<VolumeId>,
    /// Its settings.
    pub settings: MirrorSettings,
    /// The leader's clock.
    pub now_unix_ms: u64,
}

/// A command for one mirror. Variants are only appended.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum MirrorChange {
    /// Creates the primary of existing volumes.
    Enable(NewMirror),
    /// Creates the standby, without its volumes.
    Adopt(NewMirror),
    /// Creates a volume of a standby.
    AddVolume(CreateVolume, Limits),
    /// Changes the settings of a primary.
    Configure(MirrorSettings),
    /// M7.
    Demote,
    /// M7, M8.
    Promote {
        /// Also without the peer's final point.
        force: bool,
    },
    /// M10.
    Resync,
    /// Removes the mirror and its points.
    Disable {
        /// Also deletes the volumes of a standby.
        delete_volumes: bool,
    },
    /// Records the peer's report, or that it lacks the mirror.
    Observe(Option<Peer>),
    /// Begins an attempt at a transfer or rollback (M6).
    Begin {
        /// The attempt's client.
        owner: ClientId,
        /// The number of attempts so far.
        attempt: u64,
        /// The target and its volumes' formats; `None` for a rollback.
        point: Option<(PointId, Vec<Option<Format>>)>,
        /// The leader's clock.
        now_unix_ms: u64,
    },
    /// Records the progress of a transfer, or the end of a rollback.
    Checkpoint {
        /// The attempt's client.
        owner: ClientId,
        /// What is durable.
        position: Position,
        /// Received so far.
        bytes: u64,
    },
    /// Creates the standby in place of another one of the same volumes (M14).
    Succeed(NewMirror),
    /// Records the labels and limits of one of the peer's volumes (M15).
    Follow(VolumeId, Attributes),
    /// Discards the checkpoint of an unfinished transfer, before an older worker's attempt (M5).
    Rewind {
        /// The number of attempts so far.
        attempt: u64,
    },
}

/// The labels and limits of a volume.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Attributes {
    pub(crate) labels: Labels,
    pub(crate) limits: Limits,
}
