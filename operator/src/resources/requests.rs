//! The resources in a claim's namespace: its restore points, and the requests that use them.
//!
//! Invariant: a user's time stays text, so that an invalid one cannot hide the other requests.

use k8s_openapi::NamespaceResourceScope;
use serde::{Deserialize, Serialize};

use super::{Custom, Spec, StoredCondition};

pub type RestorePoints = Custom<PointsSpec>;

impl Spec for PointsSpec {
    const KIND: &str = "RestorePoints";
    const PLURAL: &str = "restorepoints";
    type Scope = NamespaceResourceScope;
    type Status = PointsStatus;
}

/// RestorePoints are read-only.
#[derive(Serialize, Deserialize, Clone, Default, Debug)]
pub struct PointsSpec {}

#[derive(Serialize, Deserialize, Clone, Default, PartialEq, Debug)]
#[serde(rename_all = "camelCase", default)]
pub struct PointsStatus {
    pub bound: bool,
    pub snapshots: usize,
    pub backups: usize,
    pub last_snapshot: Option<String>,
    pub last_backup: Option<String>,
    pub points: Vec<PointStatus>,
    pub conditions: Vec<StoredCondition>,
}

#[derive(Serialize, Deserialize, Clone, Default, PartialEq, Eq, Debug)]
#[serde(rename_all = "camelCase", default)]
pub struct PointStatus {
    pub id: String,
    #[serde(rename = "type")]
    pub type_: PointType,
    pub time: String,
    pub size: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub schedule: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub earlier_volume: Option<bool>,
}

#[derive(Serialize, Deserialize, Clone, Copy, Default, PartialEq, Eq, Debug)]
pub enum PointType {
    #[default]
    Snapshot,
    Backup,
}

pub type VolumeRevert = Custom<RevertSpec>;

impl Spec for RevertSpec {
    const KIND: &str = "VolumeRevert";
    const PLURAL: &str = "volumereverts";
    type Scope = NamespaceResourceScope;
    type Status = RequestStatus;
}

#[derive(Serialize, Deserialize, Clone, Default, Debug)]
#[serde(rename_all = "camelCase")]
pub struct RevertSpec {
    pub claim_name: String,
    pub point: Option<String>,
    pub time: Option<String>,
    pub volume_snapshot_name: Option<String>,
    pub backup_id: Option<String>,
    pub no_undo: Option<bool>,
}

#[derive(Serialize, Deserialize, Clone, Default, Debug)]
#[serde(rename_all = "camelCase", default)]
pub struct RequestStatus {
    pub phase: Option<RequestPhase>,
    pub message: Option<String>,
    /// Chosen once.
    pub point: Option<PointStatus>,
    pub conditions: Vec<StoredCondition>,
}

#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
pub enum RequestPhase {
    Pending,
    Running,
    Succeeded,
    Failed,
}

pub type VolumeFork = Custom<ForkSpec>;

impl Spec for ForkSpec {
    const KIND: &str = "VolumeFork";
    const PLURAL: &str = "volumeforks";
    type Scope = NamespaceResourceScope;
    type Status = ForkStatus;
}

#[derive(Serialize, Deserialize, Clone, Default, Debug)]
#[serde(rename_all = "camelCase")]
pub struct ForkSpec {
    pub claim_name: String,
    pub point: Option<String>,
    pub time: Option<String>,
    pub storage_class_name: Option<String>,
}

#[derive(Serialize, Deserialize, Clone, Default, Debug)]
#[serde(rename_all = "camelCase", default)]
pub struct ForkStatus {
    #[serde(flatten)]
    pub request: RequestStatus,
    /// The new claim. The CSI driver gives the point to no other.
    pub new_claim_uid: Option<String>,
    /// Whether its volume depends on the node of its first pod.
    pub waits_for_pod: Option<bool>,
}
