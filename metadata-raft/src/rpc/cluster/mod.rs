//! RPCs for members, nodes, disks, pools and upgrades.

pub(crate) mod departures;
pub(crate) mod disk_ownership;
pub(crate) mod disks;
pub(crate) mod drain;
pub(crate) mod heartbeat;
pub(crate) mod members;
pub(crate) mod nodes;
pub(crate) mod pools;
pub(crate) mod recovery;
pub(crate) mod unserved;
pub(crate) mod upgrade;
