//! The claim that a volume belongs to.

use crate::ids::VolumeId;
use crate::labels::{self, BOUND_CLAIM, BOUND_VOLUME};

/// On a PersistentVolume that `kubectl ashlar move` keeps: `NAMESPACE/NAME` of its former claim.
pub const KEPT_ANNOTATION: &str = "ashlar.io/kept-for";

/// On a volume: the namespace that it is bound in (RP1). A mirror's peer has namespaces of its own.
pub const OWNER_LABEL: &str = "ashlar.io/claim-owner";

/// `NAMESPACE/NAME` of the claim that a volume was last bound to, or else created for. `label`
/// looks up one of its labels.
pub fn claim<'a>(id: VolumeId, label: impl Fn(&str) -> Option<&'a String>) -> Option<String> {
    let is_own = || label(BOUND_VOLUME).is_some_and(|own| own.parse().ok() == Some(id));
    let bound = label(BOUND_CLAIM).filter(|_| is_own()).cloned();
    bound.or_else(|| labels::claim(label))
}
