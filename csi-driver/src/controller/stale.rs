//! Release of publications that Kubernetes has forgotten (docs/internals/attachments.md, "Stale
//! publications").
//!
//! Invariants:
//! - The caches only find suspects. A release follows fresh and complete reads, and any error ends
//!   the round.
//! - Only a volume with a PersistentVolume of this driver is looked at.
//! - A release is an ordinary unpublish, which fences the node.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use ashlar_kube::events::EventType;
use ashlar_proto::ids::VolumeId;
use ashlar_proto::rpc::metadata as pb;
use k8s_openapi::api::core::v1::{Node, ObjectReference, PersistentVolume};
use k8s_openapi::api::storage::v1::VolumeAttachment;
use kube::Resource as _;
use sha2::{Digest as _, Sha256};

use super::lost_shares::mount_of;
use super::{ControllerService, published_nodes};
use crate::error::Result;
use crate::kubernetes::objects::{is_deleting, name_of, node_is_ready};
use crate::kubernetes::{Kubernetes, When as _};
use crate::params::volume_id;
use crate::rpc;

const PAUSE: Duration = Duration::from_secs(10);
/// A publication must lack its VolumeAttachment for this long.
const GRACE: Duration = Duration::from_secs(20);

/// A volume and the node that it is published to.
type Publication = (VolumeId, String);

/// What decides about a publication without a VolumeAttachment.
#[derive(Clone, Copy, Default, Debug)]
struct Facts {
    /// The node's kubelet runs, and reports the volume as in use.
    is_mounted: bool,
    /// The node is no Kubernetes node, and is alive.
    is_foreign: bool,
    /// A client may have the volume open.
    may_be_open: bool,
    /// Kubernetes waits to attach the volume elsewhere, or to delete it.
    is_wanted: bool,
}

impl Facts {
    fn is_stale(self) -> bool {
        !self.is_mounted && !self.is_foreign && (self.is_wanted || !self.may_be_open)
    }
}

pub(super) fn handle(volume: &PersistentVolume, driver_name: &str) -> Option<VolumeId> {
    let csi = volume.spec.as_ref()?.csi.as_ref()?;
    volume_id::parse(&csi.volume_handle).filter(|_| csi.driver == driver_name)
}

/// Whether Kubernetes asks for the deletion of its volume.
pub(super) fn is_to_delete(volume: &PersistentVolume) -> bool {
    let phase = volume.status.as_ref().and_then(|s| s.phase.as_deref());
    let spec = volume.spec.as_ref();
    let policy = spec.and_then(|s| s.persistent_volume_reclaim_policy.as_deref());
    matches!(phase, Some("Released" | "Failed")) && policy == Some("Delete")
}

/// The volume of an attachment of this driver. `Some(None)` if its PersistentVolume is unknown.
fn volume_of(
    attachment: &VolumeAttachment,
    handles: &BTreeMap<&str, VolumeId>,
    driver_name: &str,
) -> Option<Option<VolumeId>> {
    let name = attachment.spec.source.persistent_volume_name.as_deref();
    (attachment.spec.attacher == driver_name).then(|| handles.get(name?).copied())
}

/// The name that Kubernetes gives a VolumeAttachment.
pub(super) fn attachment_name(volume: VolumeId, driver_name: &str, node: &str) -> String {
    let digest = Sha256::digest(format!("{volume}{driver_name}{node}"));
    format!("csi-{}", hex::encode(digest))
}

/// The objects of this driver.
struct Objects<'a> {
    volumes: BTreeMap<VolumeId, Vec<&'a PersistentVolume>>,
    attached: BTreeSet<(VolumeId, &'a str)>,
    /// Volumes with an attachment that is not complete.
    awaited: BTreeSet<VolumeId>,
    /// The attachments of RWX file systems.
    mounts: BTreeMap<VolumeId, Vec<&'a VolumeAttachment>>,
    /// The nodes and names of attachments whose PersistentVolume is unknown.
    orphans: Vec<(&'a str, &'a str)>,
    driver_name: &'a str,
}

impl<'a> Objects<'a> {
    fn new(
        driver_name: &'a str,
        volumes: impl Iterator<Item = &'a PersistentVolume>,
        attachments: impl Iterator<Item = &'a VolumeAttachment>,
    ) -> Self {
        let (mut handles, mut by_id) = (BTreeMap::new(), BTreeMap::<_, Vec<_>>::new());
        for volume in volumes {
            if let Some(id) = handle(volume, driver_name) {
                handles.insert(name_of(volume), id);
                by_id.entry(id).or_default().push(volume);
            }
        }
        let mut objects = Self {
            volumes: by_id,
            attached: BTreeSet::new(),
            awaited: BTreeSet::new(),
            mounts: BTreeMap::new(),
            orphans: Vec::new(),
            driver_name,
        };
        for attachment in attachments {
            let node = attachment.spec.node_name.as_str();
            match volume_of(attachment, &handles, driver_name) {
                None => {}
                Some(None) => objects.orphans.push((node, name_of(attachment))),
                Some(Some(id)) => {
                    objects.attached.insert((id, node));
                    if mount_of(attachment).is_some() {
                        objects.mounts.entry(id).or_default().push(attachment);
                    }
                    let is_attached = attachment.status.as_ref().is_some_and(|s| s.attached);
                    if !is_attached && !is_deleting(attachment) {
                        objects.awaited.insert(id);
                    }
                }
            }
        }
        objects
    }

    fn lacks_attachment(&self, volume: VolumeId, node: &str) -> bool {
        let may_be_its = |&(on, name): &(&str, &str)| {
            let its = attachment_name(volume, self.driver_name, node);
            on == node && (name == its || name.len() != its.len())
        };
        self.volumes.contains_key(&volume)
            && !self.attached.contains(&(volume, node))
            && !self.orphans.iter().any(may_be_its)
    }

    fn is_wanted(&self, volume: VolumeId) -> bool {
        let mut volumes = self.volumes.get(&volume).into_iter().flatten();
        self.awaited.contains(&volume) || volumes.all(|volume| is_to_delete(volume))
    }
}

impl ControllerService {
    /// Never returns if the controller has a Kubernetes API.
    pub(crate) async fn release_stale_publications(self) {
        let Some(kubernetes) = &self.kubernetes else {
            return;
        };
        let volumes = self.caches.volumes(kubernetes);
        let attachments = self.caches.attachments(kubernetes);
        tokio::join!(volumes.ready(), attachments.ready());
        let mut suspects = BTreeMap::new();
        loop {
            let (volumes, attachments) = (volumes.objects(), attachments.objects());
            let (volumes, attachments) = (volumes.iter(), attachments.iter());
            let name = &kubernetes.driver_name;
            let cached = Objects::new(name, volumes.map(|v| &**v), attachments.map(|a| &**a));
            if let Err(error) = Box::pin(self.sweep(kubernetes, &cached, &mut suspects)).await {
                tracing::warn!(%error, "cannot look for stale publications; retrying");
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    async fn sweep(
        &self,
        kubernetes: &Kubernetes,
        cached: &Objects<'_>,
        suspects: &mut BTreeMap<Publication, Instant>,
    ) -> Result<()> {
        let (before, now) = (std::mem::take(suspects), Instant::now());
        if cached.volumes.is_empty() {
            return Ok(());
        }
        let users = match &self.shares {
            Some(shares) => shares.users().await?,
            None => Default::default(),
        };
        for (id, mounts) in (cached.mounts.iter()).filter(|(id, _)| !users.contains_key(id)) {
            if let Some(persistent) = cached.volumes.get(id).and_then(|all| all.first()) {
                Box::pin(self.restore_share(kubernetes, *id, persistent, mounts)).await;
            }
        }
        let mut due = Vec::new();
        for volume in self.metadata.volumes().await? {
            let id = VolumeId::from_slice(&volume.volume_id).unwrap_or_default();
            // Its server has a publication, and no VolumeAttachment.
            if (self.shares.is_none() && is_rwx_file_system(cached.volumes.get(&id)))
                || (cached.mounts.contains_key(&id) && !users.contains_key(&id))
            {
                continue;
            }
            let nodes = published_nodes(&volume, &users).into_iter();
            for node in nodes.filter(|node| cached.lacks_attachment(id, node)) {
                let key = (id, node);
                let since = before.get(&key).copied().unwrap_or(now);
                suspects.insert(key.clone(), since);
                let is_open = !users.contains_key(&id) && has_client(&volume);
                if now - since >= GRACE && (!is_open || cached.is_wanted(id)) {
                    due.push((key, is_open));
                }
            }
        }
        for ((volume, node), is_open) in due {
            self.release(kubernetes, cached, volume, &node, is_open)
                .await?;
        }
        Ok(())
    }

    async fn release(
        &self,
        kubernetes: &Kubernetes,
        cached: &Objects<'_>,
        volume: VolumeId,
        node: &str,
        is_open: bool,
    ) -> Result<()> {
        let (api, driver_name) = (&kubernetes.api, &kubernetes.driver_name);
        let object = api.all::<Node>().get(node).await;
        let object = object.map_err(|e| e.when(format!("read node {node}")))?;
        let unique_name = format!("kubernetes.io/csi/{driver_name}^{volume}");
        let status = object.as_ref().and_then(|object| object.status.as_ref());
        let in_use = status.and_then(|status| status.volumes_in_use.as_ref());
        let is_in_use = in_use.is_some_and(|names| names.contains(&unique_name));
        let is_alive = |other: &pb::Node| other.name == node && other.silence_ms < SILENCE_MS;
        let mut facts = Facts {
            is_mounted: is_in_use && object.as_ref().is_some_and(node_is_ready),
            is_foreign: object.is_none() && self.metadata.nodes().await?.iter().any(is_alive),
            may_be_open: is_open || is_in_use,
            is_wanted: cached.is_wanted(volume),
        };
        if !facts.is_stale() {
            return Ok(());
        }
        let (volumes, attachments) = (api.all::<PersistentVolume>(), api.all::<VolumeAttachment>());
        let volumes = volumes.with_labels("").await;
        let volumes = volumes.map_err(|e| e.when("list the PersistentVolumes"))?;
        let attachments = attachments.with_labels("").await;
        let attachments = attachments.map_err(|e| e.when("list the VolumeAttachments"))?;
        let fresh = Objects::new(driver_name, volumes.iter(), attachments.iter());
        facts.is_wanted = fresh.is_wanted(volume);
        if !fresh.lacks_attachment(volume, node) || !facts.is_stale() {
            return Ok(());
        }
        let request = rpc::ControllerUnpublishVolumeRequest {
            volume_id: volume.to_string(),
            node_id: node.to_owned(),
            ..Default::default()
        };
        if let Err(error) = Box::pin(self.unpublish(request)).await {
            tracing::warn!(%volume, node, %error, "cannot release a stale publication; retrying");
            return Ok(());
        }
        tracing::warn!(%volume, node, "released a publication without a VolumeAttachment");
        for persistent in fresh.volumes.get(&volume).into_iter().flatten() {
            let about = subject_of(persistent);
            let note = format!(
                "The volume was still published to node {node}, which has no VolumeAttachment for \
                 it. That node is now fenced"
            );
            (kubernetes.events).send(about, EventType::Warning, "StalePublicationReleased", note);
        }
        Ok(())
    }
}

/// The object that gets a volume's Events.
pub(super) fn subject_of(volume: &PersistentVolume) -> ObjectReference {
    let claim = volume.spec.as_ref().and_then(|s| s.claim_ref.clone());
    claim.unwrap_or_else(|| volume.object_ref(&()))
}

/// A node is alive if the metadata leader has heard from it within this time.
const SILENCE_MS: u64 = 25_000;

fn has_client(volume: &pb::Volume) -> bool {
    let holder = volume.holder.as_ref();
    holder.is_some_and(|holder| holder.mode() != pb::AttachMode::Care)
        || !volume.readers.is_empty()
        || volume.sharing.is_some()
}

fn is_rwx_file_system(volumes: Option<&Vec<&PersistentVolume>>) -> bool {
    let mut specs = volumes.into_iter().flatten().flat_map(|v| &v.spec);
    specs.any(|spec| {
        let mut modes = spec.access_modes.iter().flatten();
        spec.volume_mode.as_deref() != Some("Block") && modes.any(|mode| mode == "ReadWriteMany")
    })
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn only_a_publication_that_nothing_accounts_for_is_suspect() {
        let [ours, foreign, unlisted] = [1, 2, 3].map(|n| VolumeId([n; 16]));
        let volume = |name: &str, driver: &str, id: VolumeId| -> PersistentVolume {
            let csi = json!({ "driver": driver, "volumeHandle": id.to_string() });
            from_value(json!({ "metadata": { "name": name }, "spec": { "csi": csi } })).unwrap()
        };
        let attachment = |(name, node): (&str, &str)| -> VolumeAttachment {
            let source = json!({ "persistentVolumeName": name });
            let spec = json!({ "attacher": "ours", "nodeName": node, "source": source });
            from_value(json!({ "spec": spec, "status": { "attached": true } })).unwrap()
        };
        let volumes = [
            volume("first", "ours", ours),
            volume("second", "ours", ours),
            volume("other", "other", foreign),
        ];
        let attachments = [("first", "a"), ("second", "b"), ("deleted", "c")].map(attachment);
        let objects = Objects::new("ours", volumes.iter(), attachments.iter());
        let suspects = ["a", "b", "c", "d"].map(|node| objects.lacks_attachment(ours, node));
        assert_eq!(suspects, [false, false, false, true]);
        assert!(
            !objects.lacks_attachment(foreign, "d") && !objects.lacks_attachment(unlisted, "d")
        );
        assert!(!objects.is_wanted(ours));

        for (of, is_suspect) in [(ours, false), (unlisted, true)] {
            let mut orphan = attachment(("deleted", "c"));
            orphan.metadata.name = Some(attachment_name(of, "ours", "c"));
            let objects = Objects::new("ours", volumes.iter(), std::iter::once(&orphan));
            assert_eq!(objects.lacks_attachment(ours, "c"), is_suspect);
        }
    }

    #[test]
    fn a_node_that_may_use_the_volume_is_fenced_only_if_kubernetes_waits_for_it() {
        let is_stale = |change: fn(&mut Facts)| {
            let mut facts = Facts::default();
            change(&mut facts);
            facts.is_stale()
        };
        assert!(is_stale(|_| ()));
        assert!(!is_stale(|f| f.may_be_open = true));
        assert!(is_stale(|f| (f.may_be_open, f.is_wanted) = (true, true)));
        assert!(!is_stale(|f| (f.is_mounted, f.is_wanted) = (true, true)));
        assert!(!is_stale(|f| (f.is_foreign, f.is_wanted) = (true, true)));
    }
}
