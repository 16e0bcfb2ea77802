//! Recreation of an RWX file system's Service that was deleted while nodes had it mounted.
//!
//! A mount keeps its address for life. The VolumeAttachments record that address and the users.
//!
//! Invariant: the cache only finds suspects. Each user comes from a fresh read.

use std::net::IpAddr;
use std::time::Duration;

use ashlar_kube::events::EventType;
use ashlar_proto::ids::VolumeId;
use k8s_openapi::api::core::v1::PersistentVolume;
use k8s_openapi::api::storage::v1::VolumeAttachment;

use super::ControllerService;
use super::publish::user_of;
use super::stale::{attachment_name, subject_of};
use crate::error::{Error, Result};
use crate::kubernetes::objects::{is_deleting, name_of};
use crate::kubernetes::{Kubernetes, When as _};
use crate::params::publish_context::{ADDRESS_KEY, READ_ONLY_KEY};
use crate::params::storage_class::FsType;
use crate::rwx::controller::Shares;

/// The wait for the first list of VolumeAttachments.
const CACHE_WAIT: Duration = Duration::from_secs(5);

/// The address that a node has mounted, and whether it only reads.
pub(super) fn mount_of(attachment: &VolumeAttachment) -> Option<(IpAddr, bool)> {
    let status = attachment.status.as_ref()?;
    let context = status.attachment_metadata.as_ref()?;
    let address = context.get(ADDRESS_KEY)?.parse().ok()?;
    let read_only = context.get(READ_ONLY_KEY).is_some_and(|v| v == "true");
    (status.attached && !is_deleting(attachment)).then_some((address, read_only))
}

async fn read(
    kubernetes: &Kubernetes,
    cached: &VolumeAttachment,
) -> Result<Option<VolumeAttachment>> {
    let name = name_of(cached);
    let fresh = kubernetes.api.all::<VolumeAttachment>().get(name).await;
    fresh.map_err(|e| e.when(format!("read VolumeAttachment {name}")))
}

impl ControllerService {
    /// Refuses a new user while the Service is missing, because it would get another address.
    pub(super) async fn refuse_lost_share(&self, shares: &Shares, volume: VolumeId) -> Result<()> {
        let Some(kubernetes) = &self.kubernetes else {
            return Ok(());
        };
        let cache = self.caches.attachments(kubernetes);
        let is_listed = tokio::time::timeout(CACHE_WAIT, cache.ready())
            .await
            .is_ok();
        if !is_listed && !shares.has_service(volume).await? {
            return Err(Error::Busy(
                "the first list of VolumeAttachments".to_owned(),
            ));
        }
        let is_its = |a: &VolumeAttachment| {
            name_of(a) == attachment_name(volume, &kubernetes.driver_name, &a.spec.node_name)
        };
        let mut mounts = cache.objects();
        mounts.retain(|a| mount_of(a).is_some() && is_its(a));
        if mounts.is_empty() || shares.has_service(volume).await? {
            return Ok(());
        }
        for cached in mounts {
            if (read(kubernetes, &cached).await?).is_some_and(|a| mount_of(&a).is_some()) {
                let what = format!("volume {volume}, whose deleted Service is being recreated,");
                return Err(Error::Busy(what));
            }
        }
        Ok(())
    }

    /// Recreates a volume's Service, and reports the outcome as an Event.
    pub(super) async fn restore_share(
        &self,
        kubernetes: &Kubernetes,
        volume: VolumeId,
        persistent: &PersistentVolume,
        attachments: &[&VolumeAttachment],
    ) {
        let Some(shares) = &self.shares else { return };
        let restore = self.try_restore(kubernetes, shares, volume, persistent, attachments);
        let (reason, note) = match restore.await {
            Ok(false) => return,
            Ok(true) => (
                "ShareRestored",
                "The Service of the volume's NFS server was missing, and is recreated".to_owned(),
            ),
            Err(error) => (
                "ShareLost",
                format!("The Service of the volume's NFS server is missing: {error}"),
            ),
        };
        tracing::warn!(%volume, "{note}");
        (kubernetes.events).send(subject_of(persistent), EventType::Warning, reason, note);
    }

    async fn try_restore(
        &self,
        kubernetes: &Kubernetes,
        shares: &Shares,
        volume: VolumeId,
        persistent: &PersistentVolume,
        attachments: &[&VolumeAttachment],
    ) -> Result<bool> {
        let csi = persistent.spec.as_ref().and_then(|spec| spec.csi.clone());
        let (Some(csi), Some(found)) = (csi, self.metadata.volume(volume).await?) else {
            return Ok(false);
        };
        let fs_type = FsType::parse("fsType", &csi.fs_type.unwrap_or_default())?;
        let (mut address, mut users) = (None, Vec::new());
        for cached in attachments {
            let fresh = read(kubernetes, cached).await?;
            let Some((fresh, (mounted, read_only))) =
                fresh.as_ref().and_then(|a| Some((a, mount_of(a)?)))
            else {
                continue;
            };
            let context = csi
                .volume_attributes
                .iter()
                .flat_map(Clone::clone)
                .collect();
            let node = &fresh.spec.node_name;
            users.push(user_of(
                volume,
                &found.labels,
                context,
                fs_type,
                node,
                read_only,
            )?);
            address = Some(mounted);
        }
        match address {
            Some(address) => {
                let last = found.publications.first().map(|p| p.node_name.clone());
                (shares.restore(volume, address, users, last.unwrap_or_default())).await
            }
            None => Ok(false),
        }
    }
}
