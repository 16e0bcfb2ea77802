//! Items for the other crates of this workspace. They may change in any release.

use crate::client::HostConfig;
use crate::engine::{Replay, Sharer};
use crate::revert::{Revert, RevertError, Reverted};

/// As [`Revert::run`], under a lock that the client of `host` has. It never takes one (O1).
///
/// # Errors
/// Also if that client has lost the lock.
pub async fn revert_locked(revert: &Revert, host: HostConfig) -> Result<Reverted, RevertError> {
    crate::revert::run_locked(revert, host).await
}

/// Makes `sharer` replay a crashed process's requests (W14), until the closure is called.
pub fn replaying(sharer: Sharer) -> (Sharer, impl FnOnce()) {
    let replay = Replay::start();
    (sharer.with_replay(replay.clone()), move || replay.end())
}
