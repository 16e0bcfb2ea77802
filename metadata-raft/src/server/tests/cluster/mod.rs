//! Nodes, disks, tickets and monitoring.

mod events;
mod failed_disks;
pub(super) mod metrics;
pub(super) mod nodes;
pub(super) mod replica_gc;
pub(super) mod tickets;
mod upgrade;
pub(super) mod views;

use super::*;
