//! Reconcilers of volumes, replicas and snapshots.

pub(crate) mod evict;
pub(crate) mod idle;
pub(crate) mod locks;
pub(crate) mod offline_rebuild;
pub(crate) mod rebuild;
pub(crate) mod relocate;
pub(crate) mod scrub;
pub(crate) mod snapshot_gc;
pub(crate) mod trash;
