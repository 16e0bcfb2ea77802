//! Items for the other crates and binaries of this workspace. They may change in any release.

pub use crate::cron::Times;
pub use crate::rpc::views::nodes::{CacheShortage, NodesReport};
pub use crate::server::lifecycle::start_member;
pub use crate::server::simulated_leader::SimulatedLeader;
pub use crate::workflows::upgrade::UpgradeReport;
