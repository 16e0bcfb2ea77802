//! The labels that pin a volume to a node, or keep it apart from others
//! (docs/internals/affinity.md).

use super::settings::Labels;

/// The node that a volume's PersistentVolume is tied to.
pub const PINNED_NODE: &str = "csi.ashlar.io/pinnedNode";
/// Set by the operator while a pinned volume's PersistentVolume has no node affinity.
pub const UNPINNED: &str = "ashlar.io/unpinned";
/// The key of the claim label that the volume's StorageClass names for anti-affinity.
pub const CLAIM_LABEL_KEY: &str = "csi.ashlar.io/antiAffinityLabel";
/// Volumes with an equal value form a set, and are kept in different failure domains.
pub const SET: &str = "ashlar.io/anti-affinity";
/// Volumes of a set with an equal value belong to one instance, and may share a domain.
pub const INSTANCE: &str = "ashlar.io/anti-affinity-instance";

const CSI_NAME: &str = "csi.ashlar.io/name";

/// The node that a volume is pinned to. A copy inherits the label but not the PersistentVolume, so
/// the label counts only on the volume that the CSI driver created.
pub fn pinned_node<'a>(volume_name: &str, labels: &'a impl Labels) -> Option<&'a str> {
    let node = labels.value(PINNED_NODE)?;
    let counts = labels.value(CSI_NAME)? == volume_name && labels.value(UNPINNED).is_none();
    counts.then_some(node)
}
