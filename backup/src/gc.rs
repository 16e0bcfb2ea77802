//! Garbage collection of the objects that deleted and interrupted backups leave behind.
//!
//! Invariants:
//! - Nothing is deleted unless every manifest and page is readable (B4).
//! - Nothing is deleted unless two listings of the manifests agree, and the file server has confirmed
//!   each folder of manifests that lists as empty (B4).
//! - Objects younger than the grace period, by the store's clock, are kept.
//! - The lock excludes backups (B5). A long collection stops before waiting backups time out, and
//!   the next one starts at another prefix.
//! - All requests complete before the lock is released, even after an error: a late deletion could
//!   remove an object that a new backup reuses.

use std::time::Duration;

pub use crate::job::sweep::{Collected, Options};
use crate::repository::lock::{Lock, Purpose};
use crate::{Repository, Result, formats};

/// After so long no folder is begun any more: half of the time for which backups wait.
const SWEEP_MAX: Duration = Duration::from_secs(30 * 60);

/// Objects that are younger stay, unless an operator says otherwise.
pub const GRACE: Duration = Duration::from_secs(24 * 3600);

/// Deletes what no backup needs.
///
/// # Errors
/// Somebody works on the repository; a manifest or page cannot be read; or the storage failed. What was not deleted is next time.
pub async fn collect(repository: &Repository, options: Options) -> Result<Collected> {
    collect_within(repository, options, SWEEP_MAX).await
}

/// The same, and no folder is begun after so long.
pub(crate) async fn collect_within(
    repository: &Repository,
    options: Options,
    time: Duration,
) -> Result<Collected> {
    let what = "garbage collection";
    let (storage, codec) = (&repository.storage, &repository.codec);
    let lock = Lock::take(storage, codec, Purpose::Gc, what, options.break_locks).await?;
    let result = formats::sweep(repository, options, &lock, time).await;
    let released = lock.release().await;
    let collected = result?;
    released?;
    Ok(collected)
}
