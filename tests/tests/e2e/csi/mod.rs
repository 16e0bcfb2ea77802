//! The CSI driver and pod failover.

mod backups;
mod claims;
mod cluster_restore;
mod controller;
mod duplicates;
pub mod node;
mod pod_failover;
mod restore_points;
mod sanity;
mod scale;
mod site;
mod snapshots;
