//! Items for the other crates and binaries of this workspace. They may change in any release.

pub use crate::server::lifecycle::start_member;
pub use crate::workflows::upgrade::UpgradeReport;
