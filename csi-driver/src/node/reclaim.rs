//! Trimming of mounted file systems: on request of csi-addons, and at an interval.
//!
//! Invariant: a volume's turn follows from its id and the wall clock. So restarts delay no trim for
//! more than one interval, and a node's volumes are spread over it.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use ashlar_proto::ids::VolumeId;

use super::{NodeService, known_id, rwx};
use crate::error::{Error, Result};
use crate::mounter::{self, blocking, filesystem};

/// Pause between checks for volumes that are due.
const TICK: Duration = Duration::from_secs(60);

impl NodeService {
    /// `paths` only identify an NFS mount. Any other mount is found by the volume's device.
    pub(crate) async fn reclaim_space(&self, volume_id: &str, paths: &[String]) -> Result<()> {
        let id = known_id(volume_id)?;
        for path in paths.iter().filter(|path| !path.is_empty()) {
            // The NFS server mounts with `discard`.
            if rwx::mount::mounted(Path::new(path)).await?.is_some() {
                return Ok(());
            }
        }
        self.trim(id).await
    }

    async fn trim(&self, id: VolumeId) -> Result<()> {
        let this = self.clone();
        // Under the lock, so that the mount cannot go and expose the node's own file system.
        let trim = async move {
            // Only its user knows which blocks of a raw block volume are free.
            match this.writable_mount(id).await? {
                Some(target) => filesystem::trim(&target).await,
                None => Ok(()),
            }
        };
        self.locks.run(&id.to_string(), trim).await
    }

    /// A directory at which the volume's file system is mounted for writing.
    pub(super) async fn writable_mount(&self, id: VolumeId) -> Result<Option<PathBuf>> {
        let absent = || Error::NotFound(format!("volume {id} is not attached to this node"));
        let number = self.device(id).await?.ok_or_else(absent)?.number;
        blocking(move || {
            let mut mounts = mounter::mounts()?.into_iter();
            let found = mounts.find(|m| m.device == number && !m.read_only && m.target.is_dir());
            Ok(found.map(|mount| mount.target))
        })
        .await
    }

    /// Trims every mounted volume once per interval, one at a time. Never returns.
    pub(crate) async fn trim_periodically(self, interval: Duration) {
        let (mut before, mut due) = (unix_seconds(), BTreeSet::new());
        loop {
            tokio::time::sleep(TICK.min(interval)).await;
            let Ok(attachments) = self.attacher.list().await else {
                continue;
            };
            let now = unix_seconds();
            let ids = attachments
                .iter()
                .filter_map(|a| VolumeId::from_slice(&a.volume_id));
            due.extend(ids.filter(|id| is_due(*id, interval.as_secs(), before, now)));
            before = now;
            for volume in std::mem::take(&mut due) {
                match self.trim(volume).await {
                    Ok(()) => tracing::debug!(%volume, "trimmed"),
                    Err(error) if error.code() == tonic::Code::Aborted => drop(due.insert(volume)),
                    // It was detached, or it is encrypted and passes no discards.
                    Err(Error::NotFound(_) | Error::Precondition(_)) => {}
                    Err(error) => tracing::warn!(%volume, %error, "cannot trim a file system"),
                }
            }
        }
    }
}

fn unix_seconds() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    now.unwrap_or_default().as_secs()
}

/// Whether the volume's moment of the interval lies after `before`, and not after `now`.
fn is_due(volume: VolumeId, interval: u64, before: u64, now: u64) -> bool {
    let interval = u128::from(interval.max(1));
    let offset = u128::from_be_bytes(volume.0) % interval;
    let round = |time: u64| (u128::from(time) + offset) / interval;
    round(now) > round(before)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_volume_is_due_once_per_interval_at_its_own_time() {
        let times = |byte| {
            let ticks =
                (0..300).filter(|t| is_due(VolumeId([byte; 16]), 1000, t * 10, t * 10 + 10));
            ticks.collect::<Vec<u64>>()
        };
        assert_eq!(times(1).len(), 3);
        assert_eq!(times(2).len(), 3);
        assert_ne!(times(1), times(2));
    }
}
