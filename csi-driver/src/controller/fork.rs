//! The source of a claim that a VolumeFork has created (docs/internals/operator.md, RP5).
//!
//! Invariant: such a claim gets the point in the fork's status, which only the operator writes, or
//! no volume. It never starts empty.

use std::borrow::Cow;

use ashlar_kube::unstable::FORK_ANNOTATION;
use ashlar_proto::backup_request::SOURCE_LABEL;
use ashlar_proto::ids::SnapshotId;
use ashlar_proto::rpc::metadata as pb;
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::ResourceExt as _;
use serde::Deserialize;
use serde_json::Value;
use tonic::Status;

use crate::error::{Error, Result};
use crate::kubernetes::{Kubernetes, When as _};

#[derive(Clone, Copy, Debug)]
pub(super) enum Point {
    Snapshot(SnapshotId),
    Backup(SnapshotId),
}

impl Point {
    /// The point that a volume was created from.
    pub fn of(volume: &pb::Volume) -> Option<Self> {
        let backup = || volume.labels.get(SOURCE_LABEL)?.parse().ok();
        let snapshot = SnapshotId::from_slice(&volume.source_snapshot_id);
        (snapshot.map(Self::Snapshot)).or_else(|| backup().map(Self::Backup))
    }
}

/// `None` for a claim that names no fork.
pub(super) async fn point(
    kubernetes: &Kubernetes,
    claim: &PersistentVolumeClaim,
) -> Result<Option<Point>> {
    if !claim.annotations().contains_key(FORK_ANNOTATION) {
        return Ok(None);
    }
    let (namespace, name) = (claim.namespace().unwrap_or_default(), claim.name_any());
    let doing = format!("read VolumeFork {namespace}/{name}");
    let fork = kubernetes.api.within::<Fork>(&namespace).get(&name).await;
    let fork = fork.map_err(|error| error.when(&doing))?;
    let point = fork.and_then(|fork| fork.point_for(claim));
    let why = "it has chosen no restore point for this claim; if it has failed or is gone, delete \
               the claim and create a new VolumeFork";
    (point.map(Some)).ok_or_else(|| Error::remote(doing, Status::unavailable(why)))
}

/// The fields of a VolumeFork that the driver reads.
#[derive(Deserialize, Clone, Debug)]
struct Fork {
    metadata: ObjectMeta,
    #[serde(default)]
    status: Value,
}

impl Fork {
    fn point_for(&self, claim: &PersistentVolumeClaim) -> Option<Point> {
        let is_granted = self.status["newClaimUid"].as_str()? == claim.uid()?;
        let point = is_granted.then_some(&self.status["point"])?;
        let id = point["id"].as_str()?.parse().ok()?;
        match point["type"].as_str()? {
            "Snapshot" => Some(Point::Snapshot(id)),
            "Backup" => Some(Point::Backup(id)),
            _ => None,
        }
    }
}

impl kube::Resource for Fork {
    type DynamicType = ();
    type Scope = NamespaceResourceScope;

    fn kind((): &()) -> Cow<'_, str> {
        "VolumeFork".into()
    }
    fn group((): &()) -> Cow<'_, str> {
        "ashlar.io".into()
    }
    fn version((): &()) -> Cow<'_, str> {
        "v1alpha1".into()
    }
    fn plural((): &()) -> Cow<'_, str> {
        "volumeforks".into()
    }
    fn meta(&self) -> &ObjectMeta {
        &self.metadata
    }
    fn meta_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}
