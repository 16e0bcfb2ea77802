//! The records of an image, and the command that restores them.

use std::collections::BTreeSet;
use std::sync::Arc;

use ashlar_proto::floor::Floor;
use ashlar_proto::ids::{ClusterId, DiskId, Epoch, PoolId, VolumeId};
use ashlar_proto::limits::Limits;
use ashlar_proto::scrub::ScrubCheckpoint;
use ashlar_proto::unstable::retention::KeepFor;
use serde::{Deserialize, Serialize};

use super::cluster::{Departure, Disk, FlattenPolicy, Labels, Node, Part, Pool, Service};
use super::command::{Answer, RequestKey};
use super::mirror::{Attributes, Mirror};
use super::schedule::{Schedule, ScheduleId, Verification};
use super::snapshot::Snapshot;
use super::tickets::Tickets;
use super::volume::{
    Attachment, FirstSplit, Migration, Promotion, Scrub, Sharing, TrashEntry, Volume,
};

#[derive(Debug, Serialize, Deserialize)]
pub(in crate::model) enum Record {
    Cluster(ClusterId),
    Node(Node),
    Disk(Disk),
    Pool(Pool),
    Volume(Arc<Volume>),
    Garbage(DiskId, VolumeId, Epoch),
    Answer(Remembered),
    End(u64),
    AttacherLabels(String, Labels),
    Snapshot(Arc<Snapshot>),
    FlattenPolicy(PoolId, FlattenPolicy),
    Schedule(Schedule),
    Service(Part, Service),
    Promotion(VolumeId, Promotion),
    Scrub(VolumeId, Scrub),
    Tickets(Tickets),
    Level(u32, String),
    Limits(VolumeId, Limits),
    Migration(VolumeId, Migration),
    Idle(VolumeId, u64),
    Sharing(VolumeId, Sharing),
    Absent(VolumeId, Attachment),
    Generation(DiskId, u64),
    Floor(VolumeId, Floor),
    LinkFloor(VolumeId, Floor),
    Rebuilt(VolumeId, BTreeSet<DiskId>),
    ScrubCheckpoint(VolumeId, ScrubCheckpoint),
    Split(VolumeId, FirstSplit),
    TrashRetention(PoolId, u64),
    Trashed(VolumeId, TrashEntry),
    Mirror(Arc<Mirror>),
    RetiredEpoch(Epoch),
    Returning(VolumeId, Attachment),
    Departure(String, Departure),
    Orphaned(DiskId),
    Followed(VolumeId, Attributes),
    Verification(ScheduleId, Verification),
    /// A whole `VolumeRecord` as JSON. It replaces the parts before it.
    Whole(VolumeId, String),
    /// `PoolSettings` as JSON.
    PoolSettings(PoolId, String),
    /// An `Event` as JSON. They follow in the order of their revisions.
    Event(String),
    KeepFor(ScheduleId, KeepFor),
}

/// One remembered answer.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Remembered {
    /// The request.
    pub request: RequestKey,
    /// Kind of operation that it was.
    pub kind: u8,
    /// Its answer.
    pub answer: Answer,
}

/// See `Operation::Restore`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RestoreStep {
    /// Forget first what an earlier attempt brought; only while the cluster has no identity.
    pub first: bool,
    /// Of the records' form.
    pub version: u32,
    /// Each a length (u32, little-endian) and so many bytes.
    pub records: Vec<u8>,
    /// With the last step of an empty cluster.
    pub opening: Option<Opening>,
}

/// Gives a restored cluster its identity, which opens it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Opening {
    /// The identity that is on the disks.
    pub cluster: ClusterId,
    /// Volumes that there must be.
    pub volumes: u64,
    /// Snapshots that there must be.
    pub snapshots: u64,
}
