//! Snapshots and backups, reduced to what lists and requests need.

use std::collections::HashMap;

use ashlar_platform::input::size;
use ashlar_proto::access::BACKUP_SNAPSHOT_LABEL;
use ashlar_proto::backup_request::MARKER;
use ashlar_proto::ids::{SnapshotId, VolumeId};
use ashlar_proto::labels;
use ashlar_proto::placement::Placement;
use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::unstable::affinity::PINNED_NODE;
use ashlar_proto::unstable::backup_order;
use k8s_openapi::jiff::Timestamp;

use super::owner::Owner;
use crate::resources::{PointStatus, PointType};

pub type Labels = HashMap<String, String>;

/// On a snapshot that a mirror transfers.
const MIRROR_LABEL: &str = "ashlar.io/mirror";
const ENCRYPTION_LABEL: &str = "csi.ashlar.io/encryption";
const SCHEDULE_LABEL: &str = "ashlar.io/schedule";

#[derive(Clone, Debug)]
pub struct Point {
    pub id: SnapshotId,
    pub type_: PointType,
    pub volume: VolumeId,
    /// Of its snapshot. It orders the points of a volume whatever the clocks say.
    pub number: Option<u32>,
    pub time: Timestamp,
    pub size_bytes: u64,
    pub schedule: Option<String>,
}

impl Point {
    /// Its time as users see and name it.
    pub fn second(&self) -> i64 {
        self.time.as_second()
    }

    pub fn status(&self, is_of_earlier_volume: bool) -> PointStatus {
        let time = Timestamp::from_second(self.second()).unwrap_or(self.time);
        PointStatus {
            id: self.id.to_string(),
            type_: self.type_,
            time: time.to_string(),
            size: size::quantity(self.size_bytes),
            schedule: self.schedule.clone(),
            earlier_volume: is_of_earlier_volume.then_some(true),
        }
    }
}

fn time(unix_ms: u64) -> Option<Timestamp> {
    Timestamp::from_millisecond(unix_ms.try_into().ok()?).ok()
}

pub struct Snapshot {
    pub point: Point,
    /// A backup was or is being made from it. The next backup deletes it.
    pub is_for_backup: bool,
}

impl Snapshot {
    /// `None` for one that cannot be read, or that belongs to a mirror or an unfinished revert.
    pub fn new(snapshot: &pb::Snapshot) -> Option<Self> {
        let has = |label: &str| snapshot.labels.contains_key(label);
        if snapshot.state() != pb::SnapshotState::Ready || has(labels::UNDO) || has(MIRROR_LABEL) {
            return None;
        }
        Some(Self {
            point: Point {
                id: SnapshotId::from_slice(&snapshot.snapshot_id)?,
                type_: PointType::Snapshot,
                volume: VolumeId::from_slice(&snapshot.volume_id)?,
                number: Some(snapshot.number),
                time: time(snapshot.created_unix_ms)?,
                size_bytes: snapshot.size_bytes,
                schedule: snapshot.labels.get(SCHEDULE_LABEL).cloned(),
            },
            is_for_backup: has(BACKUP_SNAPSHOT_LABEL),
        })
    }
}

pub struct Backup {
    pub point: Point,
    /// `NAMESPACE/NAME`.
    pub claim: String,
    /// `None` if the operator had not recorded it.
    pub namespace_uid: Option<String>,
    pub is_of_this_cluster: bool,
    pub shape: Shape,
}

impl Backup {
    pub fn new(info: &pb::BackupInfo, own_cluster: &[u8]) -> Option<Self> {
        let schedule = Some(&info.schedule).filter(|name| !name.is_empty() && *name != MARKER);
        let owner = Owner::recorded(&info.volume_id, &info.labels);
        let order = backup_order::Point {
            snapshot: info.snapshot_id.clone().try_into().unwrap_or_default(),
            ..Default::default()
        };
        Some(Self {
            point: Point {
                id: SnapshotId::from_slice(&info.backup_id)?,
                type_: PointType::Backup,
                volume: VolumeId::from_slice(&info.volume_id)?,
                number: order.with_labels(|name| info.labels.get(name)).number,
                time: time(info.snapshot_unix_ms)?,
                size_bytes: info.size_bytes,
                schedule: schedule.cloned(),
            },
            claim: info.claim.clone(),
            namespace_uid: owner.map(|owner| owner.namespace_uid),
            is_of_this_cluster: info.cluster_id == own_cluster,
            shape: Shape::new(&info.labels),
        })
    }
}

/// How a claim used its volume. A fork uses its own likewise.
#[derive(Clone, Default, Debug)]
pub struct Shape {
    pub class: Option<String>,
    pub attributes_class: Option<String>,
    /// Separated by `+`.
    pub access_modes: Option<String>,
    pub volume_mode: Option<String>,
    /// Whether its replicas depend on its pod's node.
    pub is_placed: bool,
    pub is_encrypted: bool,
}

impl Shape {
    pub fn new(volume: &Labels) -> Self {
        let label = |key: &str| volume.get(key).cloned();
        Self {
            class: label(labels::CLAIM_CLASS),
            attributes_class: label(labels::CLAIM_ATTRIBUTES_CLASS),
            access_modes: label(labels::CLAIM_ACCESS_MODES),
            volume_mode: label(labels::CLAIM_VOLUME_MODE),
            is_placed: volume.contains_key(PINNED_NODE) || volume.contains_key(Placement::LABEL),
            is_encrypted: volume.contains_key(ENCRYPTION_LABEL),
        }
    }
}
