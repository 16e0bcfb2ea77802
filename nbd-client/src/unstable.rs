//! Items for the other crates of this workspace. They may change in any release.

use crate::client::HostConfig;
use crate::revert::{Revert, RevertError, Reverted};

/// As [`Revert::run`], under a lock that the client of `host` has. It never takes one (O1).
///
/// # Errors
/// Also if that client has lost the lock.
pub async fn revert_locked(revert: &Revert, host: HostConfig) -> Result<Reverted, RevertError> {
    crate::revert::run_locked(revert, host).await
}
