//! Tests of attachments, configuration changes and snapshots.

pub mod eviction;
pub mod exclusion;
pub mod floor;
pub mod forced_promotion;
pub mod maintenance;
pub mod open;
pub mod read_only;
pub mod replica_count;
pub mod snapshots;
