//! The record of each bound claim in its volume's labels, which backups copy
//! (docs/internals/claim-restore.md, P1).
//!
//! Invariant: labels are written only when they differ, so an idle cluster causes no writes.

use std::collections::HashMap;

use ashlar_platform::os::random::request_id;
use ashlar_proto::ids::VolumeId;
use ashlar_proto::labels;
use ashlar_proto::rpc::metadata as pb;
use k8s_openapi::api::core::v1::PersistentVolume;

use crate::context::Context;
use crate::metadata;

/// Updates the record of a volume that `persistent` binds to `claim`, a `NAMESPACE/NAME`.
pub async fn record(
    cx: &Context,
    volume: &pb::Volume,
    persistent: &PersistentVolume,
    claim: &str,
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
    let wanted = [
        (labels::BOUND_CLAIM, Some(claim.to_owned())),
        (labels::BOUND_VOLUME, Some(id.to_string())),
        (labels::CLAIM_CLASS, spec.storage_class_name.clone()),
        (labels::CLAIM_ATTRIBUTES_CLASS, attributes_class),
        (labels::CLAIM_ACCESS_MODES, Some(modes.join("+"))),
        (labels::CLAIM_VOLUME_MODE, spec.volume_mode.clone()),
        (labels::CLAIM_FS_TYPE, fs_type),
    ];
    let (mut set, mut remove) = (HashMap::new(), Vec::new());
    for (key, value) in wanted {
        match value.filter(|value| !value.is_empty()) {
            value if value.as_ref() == volume.labels.get(key) => {}
            Some(value) => _ = set.insert(key.to_owned(), value),
            None => remove.push(key.to_owned()),
        }
    }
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
