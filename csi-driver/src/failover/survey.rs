//! A fresh read of the pods and attachments of one node.
//!
//! Invariant: the attachments of the pods' volumes are read by name, so one that the watch has not
//! delivered yet is still fenced before its pod is deleted.

use std::collections::{BTreeSet, HashMap, HashSet};

use ashlar_proto::ids::VolumeId;
use ashlar_proto::rpc::metadata as pb;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::VolumeAttachment;
use sha2::{Digest as _, Sha256};

use super::classify::{self, Claim, Kind};
use super::{Failover, concurrently, planner};
use crate::error::Result;
use crate::kubernetes::When as _;
use crate::kubernetes::objects::{has_ended, uid_of};

/// The objects on a node that matter to failover.
pub struct Survey {
    /// The node's name.
    pub node: String,
    /// All of its pods.
    pub pods: Vec<Pod>,
    /// Its attachments of volumes that can be fenced.
    pub attachments: Vec<(VolumeAttachment, VolumeId)>,
    claims: HashMap<Claim, Kind>,
}

impl Survey {
    /// The pods as the planner sees them.
    pub fn active_pods(&self) -> Vec<planner::Pod> {
        let active = self.pods.iter().filter(|pod| !has_ended(pod));
        active.map(|pod| classify::pod(pod, &self.claims)).collect()
    }
}

impl Failover {
    /// Reads a node's objects. `names` are its VolumeAttachments according to the watch.
    pub(super) async fn survey(&self, node: &str, mut names: BTreeSet<String>) -> Result<Survey> {
        let selector = format!("spec.nodeName={node}");
        let pods = self.api.all::<Pod>().with_fields(&selector).await;
        let pods = pods.map_err(|e| e.when(format!("list the pods of node {node}")))?;
        let active = pods.iter().filter(|pod| !has_ended(pod));
        let claims: BTreeSet<Claim> = active.flat_map(classify::claims).collect();
        let claims = concurrently(claims.into_iter().map(|claim| self.claim(claim))).await?;
        let claims: HashMap<Claim, Kind> = claims.into_iter().flatten().collect();
        for kind in claims.values() {
            if let Kind::Fenceable(volume) = kind {
                names.insert(attachment_name(*volume, &self.driver_name, node));
            }
        }
        let attachments = concurrently(names.into_iter().map(|n| self.attachment(n))).await?;
        Ok(Survey {
            node: node.to_owned(),
            pods,
            attachments: attachments.into_iter().flatten().collect(),
            claims,
        })
    }

    /// The attachments as the planner sees them.
    pub(super) async fn availability(&self, survey: &Survey) -> Result<Vec<planner::Attachment>> {
        let disks = self.metadata.disks().await?;
        let alive: HashSet<_> = disks
            .into_iter()
            .filter(|d| d.alive)
            .map(|d| d.disk_id)
            .collect();
        let serves =
            |r: &pb::Replica| r.state() == pb::ReplicaState::InSync && alive.contains(&r.disk_id);
        let opens = |v: pb::Volume| v.groups.iter().all(|g| g.replicas.iter().any(serves));
        let checks = survey.attachments.iter().map(|(attachment, volume)| async {
            Ok(planner::Attachment {
                uid: uid_of(attachment).to_owned(),
                volume: *volume,
                // The attachment of a deleted volume protects nothing.
                is_available: self.metadata.volume(*volume).await?.is_none_or(opens),
            })
        });
        concurrently(checks).await
    }

    /// Classifies the volume of a claim; `None` if the claim is not bound to one.
    async fn claim(&self, claim: Claim) -> Result<Option<(Claim, Kind)>> {
        let (namespace, name) = &claim;
        let found = self
            .api
            .within::<PersistentVolumeClaim>(namespace)
            .get(name)
            .await;
        let found = found.map_err(|e| e.when(format!("read claim {namespace}/{name}")))?;
        let kind = self.kind(found.and_then(|c| c.spec?.volume_name)).await?;
        Ok(kind.map(|kind| (claim, kind)))
    }

    async fn attachment(&self, name: String) -> Result<Option<(VolumeAttachment, VolumeId)>> {
        let found = self.api.all::<VolumeAttachment>().get(&name).await;
        let Some(found) = found.map_err(|e| e.when(format!("read VolumeAttachment {name}")))?
        else {
            return Ok(None);
        };
        match self
            .kind(found.spec.source.persistent_volume_name.clone())
            .await?
        {
            Some(Kind::Fenceable(volume)) => Ok(Some((found, volume))),
            _ => Ok(None),
        }
    }

    /// Classifies the PersistentVolume of this name, if it exists.
    async fn kind(&self, name: Option<String>) -> Result<Option<Kind>> {
        let Some(name) = name.filter(|name| !name.is_empty()) else {
            return Ok(None);
        };
        let found = self.api.all::<PersistentVolume>().get(&name).await;
        let found = found.map_err(|e| e.when(format!("read PersistentVolume {name}")))?;
        Ok(found.map(|volume| classify::volume(&volume, &self.driver_name)))
    }
}

/// The name that Kubernetes gives a VolumeAttachment (`getAttachmentName` in `pkg/volume/csi`).
fn attachment_name(volume: VolumeId, driver_name: &str, node: &str) -> String {
    let digest = Sha256::digest(format!("{volume}{driver_name}{node}"));
    format!("csi-{}", hex::encode(digest))
}
