//! Items for Ashlar's other crates. They may change in any release.

#[cfg(any(test, feature = "planted-bugs"))]
pub use crate::reference_store::ReferenceStore;
