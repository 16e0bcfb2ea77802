//! Choice of replicas to move.

pub(super) mod anti_affinity;
pub(super) mod clones;
mod devices;
pub(super) mod drain_and_rebalance;
mod families;
mod last_replica;
mod sets;
mod splits;
pub(super) mod tiers;
mod zones;

use super::*;
