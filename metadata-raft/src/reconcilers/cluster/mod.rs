//! Reconcilers of members, nodes and cluster-wide state.

pub(crate) mod departed;
pub(crate) mod events;
pub(crate) mod feature_level;
pub(crate) mod io_history;
pub(crate) mod joint_consensus;
pub(crate) mod member_addresses;
pub(crate) mod metadata_backup;
pub(crate) mod node_gc;
mod outage;
pub(crate) mod ticket_keys;
