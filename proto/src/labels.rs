//! Labels of volumes and snapshots that several programs interpret.

/// The namespace of a volume's claim.
pub const CLAIM_NAMESPACE: &str = "csi.storage.k8s.io/pvc/namespace";
/// The name of a volume's claim.
pub const CLAIM_NAME: &str = "csi.storage.k8s.io/pvc/name";
/// The StorageClass of a volume's claim.
pub const CLAIM_CLASS: &str = "ashlar.io/claim-class";
/// Its VolumeAttributesClass.
pub const CLAIM_ATTRIBUTES_CLASS: &str = "ashlar.io/claim-attributes-class";
/// Its access modes as Kubernetes names them, separated by `+`.
pub const CLAIM_ACCESS_MODES: &str = "ashlar.io/claim-access-modes";
/// `Filesystem` or `Block`.
pub const CLAIM_VOLUME_MODE: &str = "ashlar.io/claim-volume-mode";
/// The file system that its class requested.
pub const CLAIM_FS_TYPE: &str = "ashlar.io/claim-fs-type";
/// The bytes that the claim requests, if the volume is larger.
pub const CLAIM_REQUEST: &str = "ashlar.io/claim-request";
/// Followed by the key of a label of the claim.
pub const CLAIM_LABEL_PREFIX: &str = "ashlar.io/claim-label/";
/// Followed by the key of an annotation of the claim.
pub const CLAIM_ANNOTATION_PREFIX: &str = "ashlar.io/claim-annotation/";
/// `NAMESPACE/NAME` of the claim that a volume was last bound to. It overrides the claim that the
/// volume was created for, but only on the volume that [`BOUND_VOLUME`] names.
pub const BOUND_CLAIM: &str = "ashlar.io/bound-claim";
/// The id of the volume that got [`BOUND_CLAIM`]. Restored copies inherit both labels.
pub const BOUND_VOLUME: &str = "ashlar.io/bound-volume";
/// With the value `false`, on a volume or a requested snapshot: do not freeze the file system.
pub const FREEZE: &str = "ashlar.io/freeze";
/// With the value `true`, on a snapshot: its file system was frozen when it was reserved.
pub const FROZEN: &str = "ashlar.io/frozen";
/// The most space per replica that a volume's snapshots may retain: a size, or a percentage of the
/// volume's size.
pub const SNAPSHOT_SPACE_LIMIT: &str = "ashlar.io/snapshot-space-limit";
/// With the value `true`, on a volume: its reads may spill over to replicas in other zones.
pub const CROSS_ZONE_READS: &str = "ashlar.io/cross-zone-reads";
/// On a snapshot: it keeps the contents from before an unfinished revert or restore.
pub const UNDO: &str = "ashlar.io/undo";

/// A volume's claim as `NAMESPACE/NAME`. `label` looks up one of its labels.
pub fn claim<'a>(label: impl Fn(&str) -> Option<&'a String>) -> Option<String> {
    let (namespace, name) = (label(CLAIM_NAMESPACE)?, label(CLAIM_NAME)?);
    Some(format!("{namespace}/{name}"))
}

/// The request of a claim that restores a volume of `size_bytes`: the value of [`CLAIM_REQUEST`] if
/// it is no larger, and otherwise the size.
pub fn requested_bytes(label: Option<&String>, size_bytes: u64) -> u64 {
    let recorded = label.and_then(|text| text.parse::<u64>().ok());
    let fitting = recorded.filter(|bytes| (1..=size_bytes).contains(bytes));
    fitting.unwrap_or(size_bytes)
}
