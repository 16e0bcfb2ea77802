//! The VolumeSnapshotContents and VolumeGroupSnapshotContents that keep a snapshot.
//!
//! Invariant: a snapshot stays while its original VolumeSnapshot exists, or a content whose deletion
//! will delete it. A request to delete does not say which content it is for. A copy with the policy
//! `Retain` keeps nothing, because restore tools leave those behind.

use std::borrow::Cow;

use k8s_openapi::ClusterResourceScope;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::ResourceExt as _;
use serde::{Deserialize, Deserializer};
use serde_json::Value;

use super::delete::LISTING;
use crate::error::Result;
use crate::kubernetes::objects::{is_deleting, name_of};
use crate::kubernetes::{ApiError, Kubernetes, When as _};

/// The annotations of a content whose snapshot object has been deleted.
const RELEASED: [&str; 2] = [
    "snapshot.storage.kubernetes.io/volumesnapshot-being-deleted",
    "groupsnapshot.storage.kubernetes.io/volumegroupsnapshot-being-deleted",
];

pub(super) type SnapshotContent = Content<false>;
pub(super) type GroupContent = Content<true>;

/// The fields of a content that the driver reads.
#[derive(Deserialize, Clone, Debug)]
pub(super) struct Content<const IS_GROUP: bool> {
    #[serde(deserialize_with = "without_bulk")]
    metadata: ObjectMeta,
    #[serde(default)]
    spec: Spec,
    #[serde(default)]
    status: Status,
}

#[derive(Deserialize, Clone, Default, Debug)]
#[serde(rename_all = "camelCase", default)]
struct Spec {
    driver: String,
    deletion_policy: String,
    source: Value,
    #[serde(rename = "volumeSnapshotRef", alias = "volumeGroupSnapshotRef")]
    snapshot: Reference,
}

#[derive(Deserialize, Clone, Default, Debug)]
#[serde(default)]
struct Reference {
    uid: String,
}

#[derive(Deserialize, Clone, Default, Debug)]
#[serde(rename_all = "camelCase", default)]
struct Status {
    snapshot_handle: String,
    volume_group_snapshot_handle: String,
}

/// Of the annotations, only the mark of a deleted VolumeSnapshot or VolumeGroupSnapshot is kept.
fn without_bulk<'de, D: Deserializer<'de>>(from: D) -> std::result::Result<ObjectMeta, D::Error> {
    let mut metadata = ObjectMeta::deserialize(from)?;
    metadata.managed_fields = None;
    let annotations = metadata.annotations.get_or_insert_default();
    annotations.retain(|key, _| RELEASED.contains(&key.as_str()));
    Ok(metadata)
}

impl<const IS_GROUP: bool> Content<IS_GROUP> {
    /// Whether a content keeps what `handle` names. None does without a Kubernetes API.
    pub async fn keep(kubernetes: Option<&Kubernetes>, handle: &str) -> Result<bool> {
        let Some(kubernetes) = kubernetes else {
            return Ok(false);
        };
        let _turn = LISTING.lock().await;
        let all = match kubernetes.api.all::<Self>().with_labels("").await {
            // The chart has no snapshotter then, so the request is for no content.
            Err(ApiError::Missing | ApiError::Refused { code: 403, .. }) => return Ok(false),
            all => all.map_err(|error| error.when("list the snapshot contents"))?,
        };
        let is_own = |content: &&Self| content.spec.driver == kubernetes.driver_name;
        let keeper = all.iter().filter(is_own).find(|c| c.keeps(handle));
        if let Some(keeper) = keeper.map(name_of) {
            tracing::warn!(handle, keeper, "kept a snapshot that has another content");
        }
        Ok(keeper.is_some())
    }

    fn keeps(&self, handle: &str) -> bool {
        let (spec, status) = (&self.spec, &self.status);
        let (known, imported, volumes) = match IS_GROUP {
            true => (
                &status.volume_group_snapshot_handle,
                &spec.source["groupSnapshotHandles"]["volumeGroupSnapshotHandle"],
                &spec.source["volumeHandles"],
            ),
            false => (
                &status.snapshot_handle,
                &spec.source["snapshotHandle"],
                &spec.source["volumeHandle"],
            ),
        };
        if known != handle && *imported != handle {
            return false;
        }
        let is_original = !volumes.is_null();
        let is_released = !self.annotations().is_empty();
        if spec.deletion_policy != "Delete" {
            return is_original && !is_released;
        }
        // The snapshotter's own condition for a request.
        let is_unbound = !is_original && spec.snapshot.uid.is_empty();
        !(is_deleting(self) && (is_released || is_unbound))
    }

    /// The API group, the kind and its plural.
    const NAMES: [&str; 3] = match IS_GROUP {
        true => [
            "groupsnapshot.storage.k8s.io",
            "VolumeGroupSnapshotContent",
            "volumegroupsnapshotcontents",
        ],
        false => [
            "snapshot.storage.k8s.io",
            "VolumeSnapshotContent",
            "volumesnapshotcontents",
        ],
    };
}

impl<const IS_GROUP: bool> kube::Resource for Content<IS_GROUP> {
    type DynamicType = ();
    type Scope = ClusterResourceScope;

    fn group((): &()) -> Cow<'_, str> {
        Self::NAMES[0].into()
    }
    fn kind((): &()) -> Cow<'_, str> {
        Self::NAMES[1].into()
    }
    fn plural((): &()) -> Cow<'_, str> {
        Self::NAMES[2].into()
    }
    fn version((): &()) -> Cow<'_, str> {
        "v1".into()
    }
    fn meta(&self) -> &ObjectMeta {
        &self.metadata
    }
    fn meta_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}
