//! RPCs for members, nodes, disks and pools.

pub(crate) mod departures;
pub(crate) mod disk_ownership;
pub(crate) mod disks;
pub(crate) mod drain;
pub(crate) mod heartbeat;
pub(crate) mod members;
pub(crate) mod nodes;
pub(crate) mod pools;
pub(crate) mod recovery;
