//! The custom resources that the operator reads. `charts/ashlar/crds/` defines Ashlar's.
//!
//! A status is JSON, because the operator only builds it whole and compares it.

use std::borrow::Cow;
use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::{ClusterResourceScope, NamespaceResourceScope};
use serde::{Deserialize, Serialize};
use serde_json::Value;

macro_rules! kind {
    ($kind:ident, $group:literal, $version:literal, $plural:literal, $scope:ty, $spec:ty) => {
        #[derive(Deserialize, Clone, Debug)]
        pub struct $kind {
            pub metadata: ObjectMeta,
            #[serde(default)]
            pub spec: $spec,
            #[serde(default)]
            pub status: Value,
        }

        impl kube::Resource for $kind {
            type DynamicType = ();
            type Scope = $scope;

            fn kind((): &()) -> Cow<'_, str> {
                stringify!($kind).into()
            }
            fn group((): &()) -> Cow<'_, str> {
                $group.into()
            }
            fn version((): &()) -> Cow<'_, str> {
                $version.into()
            }
            fn plural((): &()) -> Cow<'_, str> {
                $plural.into()
            }
            fn meta(&self) -> &ObjectMeta {
                &self.metadata
            }
            fn meta_mut(&mut self) -> &mut ObjectMeta {
                &mut self.metadata
            }
        }

        impl Custom for $kind {
            type Spec = $spec;

            fn spec(&self) -> &$spec {
                &self.spec
            }
            fn status(&self) -> &Value {
                &self.status
            }
        }
    };
}

pub trait Custom: ashlar_kube::Object {
    type Spec;

    fn spec(&self) -> &Self::Spec;
    fn status(&self) -> &Value;

    /// Whether its spec has changed since the operator last carried it out.
    fn is_edited(&self) -> bool {
        self.status()["observedGeneration"].as_i64() != self.meta().generation
    }
}

pub const API_VERSION: &str = "ashlar.io/v1alpha1";

kind!(
    StoragePool,
    "ashlar.io",
    "v1alpha1",
    "storagepools",
    NamespaceResourceScope,
    PoolSpec
);
kind!(
    StorageNode,
    "ashlar.io",
    "v1alpha1",
    "storagenodes",
    NamespaceResourceScope,
    NodeSpec
);
kind!(
    StorageVolume,
    "ashlar.io",
    "v1alpha1",
    "storagevolumes",
    NamespaceResourceScope,
    Value
);
kind!(
    VolumeRevert,
    "ashlar.io",
    "v1alpha1",
    "volumereverts",
    NamespaceResourceScope,
    RevertSpec
);
kind!(
    VolumeSnapshot,
    "snapshot.storage.k8s.io",
    "v1",
    "volumesnapshots",
    NamespaceResourceScope,
    Value
);
kind!(
    VolumeSnapshotContent,
    "snapshot.storage.k8s.io",
    "v1",
    "volumesnapshotcontents",
    ClusterResourceScope,
    Value
);

/// An absent field leaves the pool's setting as it is.
#[derive(Serialize, Deserialize, Clone, Default, PartialEq, Eq, Debug)]
#[serde(rename_all = "camelCase")]
pub struct PoolSpec {
    pub replicas: Option<u32>,
    pub failure_domain: Option<String>,
    pub selector: Option<BTreeMap<String, String>>,
    pub overprovision_percent: Option<u32>,
    pub trash_retention_seconds: Option<u64>,
}

#[derive(Deserialize, Clone, Default, Debug)]
pub struct NodeSpec {
    pub scheduling: Option<Scheduling>,
    #[serde(default)]
    pub disks: Vec<DiskSpec>,
}

#[derive(Deserialize, Clone, Debug)]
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

#[derive(Deserialize, Clone, Default, Debug)]
#[serde(rename_all = "camelCase")]
pub struct RevertSpec {
    pub claim_name: String,
    pub volume_snapshot_name: Option<String>,
    pub backup_id: Option<String>,
}

/// Whether Kubernetes accepts a name for an object (a DNS subdomain).
pub fn is_object_name(name: &str) -> bool {
    let is_label = |label: &str| {
        let is_plain = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-';
        !label.is_empty() && label.bytes().all(is_plain) && label.trim_matches('-') == label
    };
    name.split('.').all(is_label)
}
