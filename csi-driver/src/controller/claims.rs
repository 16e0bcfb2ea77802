//! The record of a claim on its volume, and the search for a new claim's latest backup
//! (docs/internals/claim-restore.md, P1 and P3).

use std::collections::{BTreeMap, HashMap};

use ashlar_kube::events::EventType;
use ashlar_proto::backup_request::SOURCE_LABEL;
use ashlar_proto::labels::{
    CLAIM_ACCESS_MODES, CLAIM_FS_TYPE, CLAIM_NAME, CLAIM_NAMESPACE, CLAIM_VOLUME_MODE,
};
use ashlar_proto::rpc::metadata as pb;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use k8s_openapi::api::storage::v1::StorageClass;
use kube::Resource as _;
use sha2::{Digest as _, Sha256};
use tonic::Status;

use super::backups::submit;
use super::fork::{self, Point};
use crate::clients::metadata::Metadata;
use crate::error::{Error, Result};
use crate::kubernetes::{Kubernetes, When as _};
use crate::params::restore::Policy;
use crate::params::validate::{Access, Capability, Mode};

/// The claim of a volume that may start from a backup or a restore point.
pub(super) struct Claim<'a> {
    kubernetes: &'a Kubernetes,
    object: PersistentVolumeClaim,
}

impl<'a> Claim<'a> {
    /// Reads the claim that a request's parameters name, if any.
    pub async fn read(
        kubernetes: &'a Kubernetes,
        parameters: &HashMap<String, String>,
    ) -> Result<Option<Self>> {
        let named = (parameters.get(CLAIM_NAMESPACE)).zip(parameters.get(CLAIM_NAME));
        let Some((namespace, name)) = named else {
            return Ok(None);
        };
        let found = kubernetes.api.within(namespace).get(name).await;
        let found = found.map_err(|e| e.when(format!("read claim {namespace}/{name}")))?;
        Ok(found.map(|object| Self { kubernetes, object }))
    }

    pub async fn class_annotations(&self) -> Result<BTreeMap<String, String>> {
        let spec = self.object.spec.as_ref();
        let name = spec.and_then(|spec| spec.storage_class_name.as_deref());
        let Some(name) = name.filter(|name| !name.is_empty()) else {
            return Ok(BTreeMap::new());
        };
        let class = self.kubernetes.api.all::<StorageClass>().get(name).await;
        let class = class.and_then(|class| class.ok_or(ashlar_kube::ApiError::Missing));
        let class = class.map_err(|e| e.when(format!("read StorageClass {name}")))?;
        Ok(class.metadata.annotations.unwrap_or_default())
    }

    /// Whether external-provisioner derives this name from the claim, and not from a predecessor.
    pub fn is_for(&self, csi_name: &str) -> bool {
        let uid = self.object.metadata.uid.as_deref();
        uid.is_some_and(|uid| csi_name.ends_with(uid))
    }

    /// The restore point of the VolumeFork that has created the claim, if one has.
    pub async fn fork_point(&self) -> Result<Option<Point>> {
        fork::point(self.kubernetes, &self.object).await
    }

    /// Sends an event that says whether the volume was restored or started empty.
    pub fn announce_source(&self, volume: &pb::Volume) {
        let (reason, note) = match volume.labels.get(SOURCE_LABEL) {
            Some(id) => ("RestoredFromBackup", format!("Restored from backup {id}")),
            None => (
                "StartedEmpty",
                "Started empty: the repository has no backup of this claim from a cluster that \
                 the StorageClass does not ignore"
                    .to_owned(),
            ),
        };
        let claim = self.object.object_ref(&());
        (self.kubernetes.events).send(claim, EventType::Normal, reason, note);
    }
}

/// The labels that record how a claim uses its volume. The operator adds the class.
pub(super) fn labels(capabilities: &[Capability]) -> Vec<(String, String)> {
    let name = |capability: &Capability| match capability.mode {
        Mode::NodeWriter | Mode::NodeReader => "ReadWriteOnce",
        Mode::PodWriter => "ReadWriteOncePod",
        Mode::ManyReaders => "ReadOnlyMany",
        Mode::ManyWriters => "ReadWriteMany",
    };
    let mut modes: Vec<_> = capabilities.iter().map(name).collect();
    modes.sort_unstable();
    modes.dedup();
    let fs_type = capabilities.iter().find_map(|c| match c.access {
        Access::Mount { fs_type, .. } => fs_type,
        Access::Block => None,
    });
    let mut labels = vec![
        (CLAIM_ACCESS_MODES.to_owned(), modes.join("+")),
        (
            CLAIM_VOLUME_MODE.to_owned(),
            volume_mode(capabilities).to_owned(),
        ),
    ];
    labels.extend(fs_type.map(|fs| (CLAIM_FS_TYPE.to_owned(), fs.to_string())));
    labels
}

fn volume_mode(capabilities: &[Capability]) -> &'static str {
    match capabilities.iter().any(Capability::is_block) {
        true => "Block",
        false => "Filesystem",
    }
}

/// The backup that the new volume `csi_name` starts from. `None` only if the repository has none.
pub(super) async fn latest_backup(
    metadata: &Metadata,
    policy: &Policy,
    csi_name: &str,
    capabilities: &[Capability],
) -> Result<Option<pb::BackupInfo>> {
    let claim = policy.claim()?;
    let backups = history(metadata, claim, csi_name).await?;
    let request = pb::GetClusterRequest {};
    let cluster = metadata.ask("get the cluster id", request, async |mut c, q| {
        c.get_cluster(q).await
    });
    let latest = policy.choose(backups, &cluster.await?.cluster_id)?;
    let recorded = (latest.as_ref()).and_then(|backup| backup.labels.get(CLAIM_VOLUME_MODE));
    match recorded {
        Some(mode) if mode != volume_mode(capabilities) => Err(Error::Precondition(format!(
            "the latest backup of claim {claim} has volumeMode {mode}; use that mode, or another \
             name for an empty claim"
        ))),
        _ => Ok(latest),
    }
}

/// All backups of a claim.
async fn history(metadata: &Metadata, claim: &str, csi_name: &str) -> Result<Vec<pb::BackupInfo>> {
    let doing = format!("find the latest backup of claim {claim}");
    let unknown = |why: &str| Error::remote(&doing, Status::unavailable(why));
    let mut backups = Vec::<pb::BackupInfo>::new();
    loop {
        let after = backups.last().map(|backup| backup.backup_id.clone());
        let request = pb::BackupRequest {
            action: pb::BackupAction::History.into(),
            // A retry continues the request, and no other claim gets its result.
            id: Sha256::digest(csi_name.as_bytes())[..16].to_vec(),
            volume_id: Vec::new(),
            query: Some(pb::BackupHistoryQuery {
                claim: claim.to_owned(),
                after_backup_id: after.unwrap_or_default(),
                ..Default::default()
            }),
        };
        let result = submit(metadata, &doing, request).await?;
        let result =
            result.ok_or_else(|| unknown("in progress, or waiting for a backup worker"))?;
        let page = (result.history)
            .ok_or_else(|| unknown("the repository was not read; upgrade the backup workers"))?;
        if let Some(error) = page.unreadable.first() {
            return Err(unknown(&format!(
                "it may be an unreadable one: {error}; repair or delete that backup"
            )));
        }
        backups.extend(page.backups);
        if !page.has_more {
            return Ok(backups);
        }
    }
}
