//! Nodes, disks and pools: the parts of the cluster that volumes are placed on.
//!
//! Invariants: names are unique among nodes and among pools; a disk names a registered node.

use ashlar_proto::ids::{DiskId, NodeId};

pub use super::stored::cluster::{
    Disk, FailureDomain, FlattenPolicy, Labels, Node, Part, Pool, PoolSpec, Service,
};

/// The label that names a node's zone.
pub const ZONE_LABEL: &str = "topology.kubernetes.io/zone";

impl Default for PoolSpec {
    fn default() -> Self {
        Self {
            selector: Labels::new(),
            replicas: 3,
            failure_domain: FailureDomain::Node,
            overprovision_percent: 1000,
        }
    }
}

impl PoolSpec {
    /// Whether a disk belongs to the pool.
    pub fn selects(&self, disk: &Disk, node: &Node) -> bool {
        self.selector
            .iter()
            .all(|(k, v)| disk.labels.get(k) == Some(v) || node.labels.get(k) == Some(v))
    }

    /// Bytes that may be provisioned on a disk of this capacity.
    pub fn provision_limit(&self, capacity_bytes: u64) -> u64 {
        let limit = u128::from(capacity_bytes) * u128::from(self.overprovision_percent) / 100;
        u64::try_from(limit).unwrap_or(u64::MAX)
    }
}

/// The failure domain that a disk lies in; two replicas of a group never share one.
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
pub enum Domain {
    /// A node.
    Node(NodeId),
    /// A named zone.
    Zone(String),
    /// A disk.
    Disk(DiskId),
}

impl Domain {
    /// The domain of a disk at a level.
    pub fn of(level: FailureDomain, disk: &Disk, node: &Node) -> Self {
        match level {
            FailureDomain::Disk => Self::Disk(disk.id),
            FailureDomain::Node => Self::Node(disk.node),
            FailureDomain::Zone => match node.labels.get(ZONE_LABEL) {
                Some(zone) => Self::Zone(zone.clone()),
                None => Self::Node(disk.node),
            },
        }
    }
}
