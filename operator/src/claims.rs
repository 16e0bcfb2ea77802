//! The record of each bound claim in its volume's labels, which backups copy
//! (docs/internals/claim-restore.md, P1).
//!
//! Invariant: labels are written only when they differ, so an idle cluster causes no writes.

use std::collections::HashMap;

use ashlar_platform::input::size::Convention;
use ashlar_platform::os::random::request_id;
use ashlar_proto::ids::VolumeId;
use ashlar_proto::labels::{self, CLAIM_ANNOTATION_PREFIX, CLAIM_LABEL_PREFIX};
use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::unstable::affinity::{PINNED_NODE, UNPINNED};
use ashlar_proto::unstable::claims::{KEPT_ANNOTATION, OWNER_LABEL};
use k8s_openapi::api::core::v1::{Namespace, PersistentVolume, PersistentVolumeClaim, Pod};
use kube::ResourceExt as _;

use crate::context::{Context, annotation};
use crate::points::owner::Owner;
use crate::{metadata, sets};

/// A volume has at most 64 labels. The copies of a claim's metadata leave the rest to users.
const LABELS_MAX: usize = 52;
/// The limit of a label's key, and of its value.
const LABEL_BYTES_MAX: usize = 320;
/// Annotations of these domains describe one object's binding or history, not its application.
const OBJECT_DOMAINS: [&str; 3] = ["kubernetes.io", "k8s.io", "ashlar.io"];

/// Drops what the record omits, because the cache holds all claims of the cluster.
pub fn trim(claim: &mut PersistentVolumeClaim) {
    claim.status = None;
    claim.annotations_mut().retain(|key, value| {
        let domain = key.split_once('/').map_or("", |(domain, _)| domain);
        let is_within = |parent| {
            domain
                .strip_suffix(parent)
                .is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
        };
        value.len() <= LABEL_BYTES_MAX && !OBJECT_DOMAINS.into_iter().any(is_within)
    });
}

/// Updates the record of a volume that `persistent` binds to `claim`. `user` is a pod that uses it.
pub async fn record(
    cx: &Context,
    volume: &pb::Volume,
    persistent: &PersistentVolume,
    claim: &PersistentVolumeClaim,
    namespace: &Namespace,
    user: Option<&Pod>,
) -> metadata::Result<()> {
    // A standby gets its labels from the primary, and those of a restoring volume cannot change.
    let role = volume.mirror.as_ref().map(pb::VolumeMirror::role);
    let is_fixed =
        volume.reverting.is_some() || role.is_some_and(|role| role != pb::MirrorRole::Primary);
    let Some(spec) = persistent.spec.as_ref().filter(|_| !is_fixed) else {
        return Ok(());
    };
    let mut modes = spec.access_modes.clone().unwrap_or_default();
    modes.sort();
    let id = VolumeId::from_slice(&volume.volume_id).unwrap_or_default();
    let fs_type = spec.csi.as_ref().and_then(|csi| csi.fs_type.clone());
    let attributes_class = spec.volume_attributes_class_name.clone();
    let name = format!(
        "{}/{}",
        claim.namespace().unwrap_or_default(),
        claim.name_any()
    );
    let is_unpinned = volume.labels.contains_key(PINNED_NODE) && spec.node_affinity.is_none();
    let owner = Owner::of(volume, persistent, namespace);
    let fields = [
        (OWNER_LABEL, Some(owner.to_string())),
        (labels::BOUND_CLAIM, Some(name)),
        (labels::CLAIM_REQUEST, smaller_request(claim, volume)),
        (labels::BOUND_VOLUME, Some(id.to_string())),
        (labels::CLAIM_CLASS, spec.storage_class_name.clone()),
        (labels::CLAIM_ATTRIBUTES_CLASS, attributes_class),
        (labels::CLAIM_ACCESS_MODES, Some(modes.join("+"))),
        (labels::CLAIM_VOLUME_MODE, spec.volume_mode.clone()),
        (labels::CLAIM_FS_TYPE, fs_type),
        (UNPINNED, is_unpinned.then(|| "true".to_owned())),
    ];
    let mut set = volume.labels.clone();
    for (key, value) in fields {
        match value.filter(|value| !value.is_empty()) {
            Some(value) => set.insert(key.to_owned(), value),
            None => set.remove(key),
        };
    }
    sets::assign(volume.replicas, claim, user, &mut set);
    copy_metadata(claim, &mut set);
    let remove = volume.labels.keys().filter(|key| !set.contains_key(*key));
    let remove: Vec<_> = remove.cloned().collect();
    relabel(cx, volume, set, remove).await
}

/// Gives a volume that `kubectl ashlar move` keeps another claim name, so that its later backups
/// are not taken for the latest ones of the moved claim.
pub async fn record_kept(
    cx: &Context,
    volume: &pb::Volume,
    persistent: &PersistentVolume,
) -> metadata::Result<()> {
    let Some(claim) = annotation(persistent, KEPT_ANNOTATION) else {
        return Ok(());
    };
    let id = VolumeId::from_slice(&volume.volume_id).unwrap_or_default();
    let set = [
        (
            labels::BOUND_CLAIM.to_owned(),
            format!("{claim}-before-move"),
        ),
        (labels::BOUND_VOLUME.to_owned(), id.to_string()),
    ];
    relabel(cx, volume, set.into(), Vec::new()).await
}

async fn relabel(
    cx: &Context,
    volume: &pb::Volume,
    mut set: HashMap<String, String>,
    remove: Vec<String>,
) -> metadata::Result<()> {
    set.retain(|key, value| volume.labels.get(key) != Some(value));
    if set.is_empty() && remove.is_empty() {
        return Ok(());
    }
    let request = pb::SetVolumeLabelsRequest {
        request_id: request_id(),
        volume_id: volume.volume_id.clone(),
        set,
        remove,
    };
    let operation = "record the claim of a volume";
    let labelled = cx.metadata.call(operation, request, async |mut c, q| {
        c.set_volume_labels(q).await
    });
    labelled.await.map(drop)
}

/// The bytes of a request that was rounded up, such as `10G` or `10Mi`.
fn smaller_request(claim: &PersistentVolumeClaim, volume: &pb::Volume) -> Option<String> {
    let requests = claim.spec.as_ref()?.resources.as_ref()?.requests.as_ref()?;
    let bytes = Convention::Kubernetes
        .size(&requests.get("storage")?.0)
        .ok()?
        .bytes;
    (bytes < volume.size_bytes).then(|| bytes.to_string())
}

/// Replaces the copies of a claim's labels and annotations. Helm's marks of ownership come first.
fn copy_metadata(claim: &PersistentVolumeClaim, labels: &mut HashMap<String, String>) {
    let mut copies = Vec::new();
    for (prefix, entries) in [
        (CLAIM_LABEL_PREFIX, claim.labels()),
        (CLAIM_ANNOTATION_PREFIX, claim.annotations()),
    ] {
        labels.retain(|key, _| !key.starts_with(prefix));
        copies.extend(
            entries
                .iter()
                .map(|(key, value)| (format!("{prefix}{key}"), value.clone())),
        );
    }
    copies.retain(|(key, _)| key.len() <= LABEL_BYTES_MAX);
    copies.sort_by_key(|(key, _)| !key.contains("/meta.helm.sh/") && !key.ends_with("/managed-by"));
    copies.truncate(LABELS_MAX.saturating_sub(labels.len()));
    labels.extend(copies);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn copied(annotations: &[(&str, &str)], label_count: usize) -> HashMap<String, String> {
        let mut claim = PersistentVolumeClaim::default();
        let annotations = annotations.iter().map(|&(k, v)| (k.into(), v.into()));
        claim.annotations_mut().extend(annotations);
        claim
            .labels_mut()
            .extend((0..label_count).map(|n| (n.to_string(), String::new())));
        trim(&mut claim);
        let before = ["team", "ashlar.io/claim-label/removed"];
        let mut labels = before.map(|key| (key.to_owned(), String::new())).into();
        copy_metadata(&claim, &mut labels);
        labels
    }

    #[test]
    fn only_the_metadata_of_the_application_is_recorded() {
        let annotations = [
            ("pv.kubernetes.io/bind-completed", "yes"),
            ("ashlar.io/restore-backup", "1"),
            ("long", &"x".repeat(LABEL_BYTES_MAX + 1)),
            ("cluster.x-k8s.io/name", "a"),
        ];
        let mut keys = Vec::from_iter(copied(&annotations, 1).into_keys());
        keys.sort();
        assert_eq!(
            keys,
            [
                "ashlar.io/claim-annotation/cluster.x-k8s.io/name",
                "ashlar.io/claim-label/0",
                "team"
            ]
        );
    }

    #[test]
    fn a_claim_with_too_many_labels_keeps_its_owner() {
        let labels = copied(&[("meta.helm.sh/release-name", "shop")], 100);
        assert_eq!(labels.len(), LABELS_MAX);
        assert_eq!(
            labels["ashlar.io/claim-annotation/meta.helm.sh/release-name"],
            "shop"
        );
    }
}
