//! Procedures that several RPC handlers or reconcilers share. They propose commands, and most of
//! them wait for clients or storage daemons.

pub(crate) mod arbitration;
pub(crate) mod freeze;
pub(crate) mod maintenance;
pub(crate) mod node_removal;
pub(crate) mod removal;
pub(crate) mod revocation;
pub(crate) mod scrub;
pub(crate) mod snapshot;
pub(crate) mod ticket_keys;
pub(crate) mod upgrade;
