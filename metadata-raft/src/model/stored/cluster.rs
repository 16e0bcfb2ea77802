//! Nodes, disks and pools.

use std::collections::BTreeMap;

use ashlar_proto::ids::{DiskId, Incarnation, NodeId, PoolId};
use serde::{Deserialize, Serialize};

/// Labels of nodes, disks and volumes.
pub type Labels = BTreeMap<String, String>;

/// A machine that runs a storage daemon.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Node {
    /// Identity, kept in the daemon's data directory.
    pub id: NodeId,
    /// Host name, unique.
    pub name: String,
    /// Labels; [`crate::model::ZONE_LABEL`] names the failure domain "zone".
    pub labels: Labels,
    /// `host:port` of the daemon's gRPC service.
    pub admin_address: String,
}

/// A disk of a node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Disk {
    /// Identity, from the superblock.
    pub id: DiskId,
    /// The node that serves it now.
    pub node: NodeId,
    /// Path as the node knows it.
    pub path: String,
    /// `host:port` of the data protocol.
    pub data_address: String,
    /// Bytes usable for data.
    pub capacity_bytes: u64,
    /// The store's current incarnation.
    pub incarnation: Incarnation,
    /// Labels, `media=ssd` for instance.
    pub labels: Labels,
}

/// Which parts must differ between the replicas of one group.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum FailureDomain {
    /// Replicas on different nodes.
    Node,
    /// Replicas in different zones (nodes without a zone label count as a zone each).
    Zone,
    /// Replicas on different disks, perhaps of one node.
    Disk,
}

/// What a pool asks of its disks and volumes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PoolSpec {
    /// Labels that a disk or its node must carry; empty: every disk.
    pub selector: Labels,
    /// Replicas of a volume that does not say otherwise.
    pub replicas: u8,
    /// What must differ between replicas.
    pub failure_domain: FailureDomain,
    /// Limit of provisioned bytes, in per cent of a disk's capacity.
    pub overprovision_percent: u32,
}

/// Which clones of a pool are made independent of their parents without being asked (docs/internals/snapshots.md, C7).
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub enum FlattenPolicy {
    /// None.
    Never,
    /// Those of a volume or snapshot that was deleted.
    #[default]
    Orphaned,
    /// All.
    Always,
}

/// Disks chosen by a selector, with defaults for volumes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Pool {
    /// Identity.
    pub id: PoolId,
    /// Unique name.
    pub name: String,
    /// What it asks for.
    pub spec: PoolSpec,
}

/// A node or a disk.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum Part {
    /// A node with all its disks.
    Node(NodeId),
    /// A disk.
    Disk(DiskId),
}

/// What a node or disk is there for.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub enum Service {
    /// Replicas are placed on it.
    #[default]
    InUse,
    /// What is there stays, and nothing new comes.
    Cordoned,
    /// What is there moves away, and nothing new comes.
    Draining {
        /// The disk that gets it where that is allowed; of disks only.
        to: Option<DiskId>,
    },
}

/// How far the removal of a node has come. Stored: only append variants.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Departure {
    /// New replicas avoid it where they can.
    Cordoned,
    /// A drain waits. Replicas that block it for good move away.
    Draining,
    /// It may stop at any moment.
    Approved,
    /// The orchestrator has deleted it.
    Deleted,
}
