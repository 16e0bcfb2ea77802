//! Ashlar's custom resources. A test compares them with `charts/ashlar/crds/`.
//!
//! Invariant: a word is an enum only if its CRD lists the values. One object that does not decode
//! would hide all others of its kind.

use std::collections::BTreeMap;

use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde::{Deserialize, Serialize};

use super::{Custom, Observed, Spec};

#[derive(Serialize, Deserialize, Clone, Default, PartialEq, Debug)]
#[serde(rename_all = "camelCase", default)]
pub struct StoredCondition {
    #[serde(rename = "type")]
    pub type_: String,
    pub status: String,
    pub reason: String,
    pub message: String,
    pub last_transition_time: Option<Time>,
}

pub type StoragePool = Custom<PoolSpec>;

impl Spec for PoolSpec {
    const KIND: &str = "StoragePool";
    const PLURAL: &str = "storagepools";
    type Scope = NamespaceResourceScope;
    type Status = PoolStatus;
}

/// An absent field leaves the pool's setting as it is.
#[derive(Serialize, Deserialize, Clone, Default, PartialEq, Eq, Debug)]
#[serde(rename_all = "camelCase")]
pub struct PoolSpec {
    pub replicas: Option<u32>,
    pub failure_domain: Option<String>,
    pub spread_zones: Option<bool>,
    pub selector: Option<BTreeMap<String, String>>,
    pub overprovision_percent: Option<u32>,
    pub trash_retention_seconds: Option<u64>,
}

#[derive(Serialize, Deserialize, Clone, Default, Debug)]
#[serde(rename_all = "camelCase", default)]
pub struct PoolStatus {
    pub observed_generation: Option<i64>,
    #[serde(flatten)]
    pub actual: PoolSpec,
    pub disk_count: Option<u32>,
    pub capacity: Option<String>,
    pub conditions: Vec<StoredCondition>,
}

impl Observed for PoolStatus {
    fn observed_generation(&self) -> Option<i64> {
        self.observed_generation
    }
}

pub type StorageNode = Custom<NodeSpec>;

impl Spec for NodeSpec {
    const KIND: &str = "StorageNode";
    const PLURAL: &str = "storagenodes";
    type Scope = NamespaceResourceScope;
    type Status = NodeStatus;
}

#[derive(Serialize, Deserialize, Clone, Default, Debug)]
pub struct NodeSpec {
    pub scheduling: Option<Scheduling>,
    #[serde(default)]
    pub disks: Vec<DiskSpec>,
}

#[derive(Serialize, Deserialize, Clone, Debug)]
pub struct DiskSpec {
    pub path: String,
    pub scheduling: Option<Scheduling>,
    #[serde(default)]
    pub format: bool,
}

#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
pub enum Scheduling {
    Enabled,
    Cordoned,
    Draining,
}

#[derive(Serialize, Deserialize, Clone, Default, Debug)]
#[serde(rename_all = "camelCase", default)]
pub struct NodeStatus {
    pub observed_generation: Option<i64>,
    pub in_kubernetes: bool,
    pub scheduling: Option<String>,
    pub release: Option<String>,
    pub disk_count: Option<usize>,
    pub capacity: Option<String>,
    pub disks: Option<Vec<DiskStatus>>,
    pub conditions: Vec<StoredCondition>,
}

#[derive(Serialize, Deserialize, Clone, Default, Debug)]
#[serde(rename_all = "camelCase", default)]
pub struct DiskStatus {
    pub id: String,
    pub path: String,
    pub capacity: String,
    pub state: String,
    pub scheduling: String,
}

impl Observed for NodeStatus {
    fn observed_generation(&self) -> Option<i64> {
        self.observed_generation
    }
}

pub type StorageVolume = Custom<VolumeSpec>;

impl Spec for VolumeSpec {
    const KIND: &str = "StorageVolume";
    const PLURAL: &str = "storagevolumes";
    type Scope = NamespaceResourceScope;
    type Status = VolumeStatus;
}

/// A StorageVolume is read-only.
#[derive(Serialize, Deserialize, Clone, Default, Debug)]
#[serde(rename_all = "camelCase", default)]
pub struct VolumeSpec {}

#[derive(Serialize, Deserialize, Clone, Default, Debug)]
#[serde(rename_all = "camelCase", default)]
pub struct VolumeStatus {
    pub id: String,
    pub claim: Option<String>,
    pub pool: String,
    pub size: String,
    pub health: Option<String>,
    pub replica_count: u32,
    pub attached_to: Vec<String>,
    pub replicas: Vec<ReplicaStatus>,
    pub conditions: Vec<StoredCondition>,
}

#[derive(Serialize, Deserialize, Clone, Default, Debug)]
#[serde(rename_all = "camelCase", default)]
pub struct ReplicaStatus {
    pub node: String,
    pub path: String,
    pub state: String,
}
