//! The fields of the CSI snapshot resources that the operator reads.

use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::{ClusterResourceScope, NamespaceResourceScope};
use serde::{Deserialize, Serialize};

use super::{Custom, Spec};

pub type VolumeSnapshot = Custom<SnapshotSpec>;

impl Spec for SnapshotSpec {
    const GROUP: &str = "snapshot.storage.k8s.io";
    const VERSION: &str = "v1";
    const KIND: &str = "VolumeSnapshot";
    const PLURAL: &str = "volumesnapshots";
    type Scope = NamespaceResourceScope;
    type Status = SnapshotStatus;
}

#[derive(Serialize, Deserialize, Clone, Default, Debug)]
#[serde(rename_all = "camelCase", default)]
pub struct SnapshotSpec {}

#[derive(Serialize, Deserialize, Clone, Default, Debug)]
#[serde(rename_all = "camelCase", default)]
pub struct SnapshotStatus {
    pub bound_volume_snapshot_content_name: Option<String>,
    pub ready_to_use: bool,
}

pub type VolumeSnapshotContent = Custom<ContentSpec>;

impl Spec for ContentSpec {
    const GROUP: &str = "snapshot.storage.k8s.io";
    const VERSION: &str = "v1";
    const KIND: &str = "VolumeSnapshotContent";
    const PLURAL: &str = "volumesnapshotcontents";
    type Scope = ClusterResourceScope;
    type Status = ContentStatus;
}

#[derive(Serialize, Deserialize, Clone, Default, Debug)]
#[serde(rename_all = "camelCase", default)]
pub struct ContentSpec {
    pub volume_snapshot_ref: ObjectReference,
}

#[derive(Serialize, Deserialize, Clone, Default, Debug)]
#[serde(rename_all = "camelCase", default)]
pub struct ContentStatus {
    pub snapshot_handle: Option<String>,
}
