//! Disks that cannot be opened when their daemon starts, because the device comes later, or another process still has it. Their replicas are not to
//! be missing until somebody starts the daemon again.
//!
//! Invariants:
//! - Only what could not be opened or read, was not in its place (`paths`), or is another node's (`admission`) or cluster's, is tried again. A disk that fails afterwards
//!   is left to `reopen`.
//! - One that was removed meanwhile, or added by hand, is left alone.
//! - Until it can be opened it counts as failed, not as being opened: the node is ready without it. The cluster is not told so
//!   ([`DiskReport::has_failed`]): to it the disk is away, and keeps its replicas for a while.
//! - The cluster learns which disks this daemon has only when all of them are known by their identities: until then none is away.

use std::path::Path;
use std::time::Duration;

use ashlar_platform::disk::{DiskFile, OpenOptions};
use ashlar_proto::ids::DiskId;

use super::paths::Asked;
use super::{Daemon, DiskReport, Slot, blocking};
use crate::disk_file;
use crate::error::DiskError;

/// Between two looks at such a disk.
pub(super) const PAUSE: Duration = Duration::from_secs(10);

impl Slot {
    /// Whether the disk could not be opened.
    pub(super) fn is_missing(&self) -> bool {
        self.failure.is_some() && self.handle.is_none()
    }
}

impl DiskReport {
    /// Whether the disk failed after it was opened, also while its store recovered. One that was not opened may be well.
    pub fn has_failed(&self) -> bool {
        let was_served = self.incarnation != 0;
        self.failure.is_some() && (was_served || self.status.failure.is_some())
    }
}

impl Daemon {
    /// Every disk that it has, also those that are being opened or do not answer now, without those that cannot be opened; `None` while it has not
    /// read what all of them are.
    pub async fn own_disks(&self) -> Option<Vec<DiskId>> {
        let paths = self.paths().await;
        let disks = self.disks.lock().await;
        // When the daemon starts, they come into its list one by one.
        if !paths.iter().all(|path| disks.contains_key(path)) {
            return None;
        }
        let own = disks.values().filter(|slot| slot.failure.is_none());
        own.map(|slot| (!slot.disk.is_nil()).then_some(slot.disk))
            .collect()
    }

    /// Serves a disk of the node file, as soon as it is there; returns when it is served, or not to be tried again.
    pub(super) async fn serve_when_there(&self, path: &Path, pause: Duration) {
        let (mut path, mut asked, mut is_told) = (path.to_owned(), Asked::new(), false);
        let mut place = self.place(&path, &mut asked).await;
        loop {
            let error = match place {
                Ok(found) => {
                    path = found;
                    match self.serve_disk(&path).await {
                        Ok(_) => return,
                        Err(
                            error @ (DiskError::Open(_)
                            | DiskError::Io { .. }
                            | DiskError::NotGiven { .. }
                            | DiskError::OtherCluster { .. }),
                        ) => error,
                        Err(error) => {
                            tracing::error!(%error, "cannot serve a disk");
                            return;
                        }
                    }
                }
                Err(error) => {
                    self.keep_missing(&path, &error).await;
                    error
                }
            };
            if !std::mem::replace(&mut is_told, true) {
                tracing::error!(%error, "cannot open a disk; retrying periodically");
            }
            place = loop {
                tokio::time::sleep(pause).await;
                let found = self.place(&path, &mut asked).await;
                if let Ok(found) = &found {
                    path.clone_from(found);
                }
                let is_known = found.is_err() || can_be_read(&self.source(&path).await).await;
                if !self.is_missing(&path).await {
                    return;
                }
                if is_known {
                    break found;
                }
            };
        }
    }

    /// Keeps in the list why a disk is not served, unless it was removed meanwhile, or is being added by hand.
    async fn keep_missing(&self, path: &Path, error: &DiskError) {
        let is_listed = self.paths().await.iter().any(|listed| listed == path);
        let mut disks = self.disks.lock().await;
        if is_listed && disks.get(path).is_none_or(Slot::is_missing) {
            let slot = Slot {
                failure: Some(error.to_string()),
                host: disks.remove(path).and_then(|slot| slot.host),
                ..Slot::default()
            };
            disks.insert(path.to_owned(), slot);
        }
    }

    /// Whether a disk is in the list, and was not opened.
    pub(super) async fn is_missing(&self, path: &Path) -> bool {
        let disks = self.disks.lock().await;
        disks.get(path).is_some_and(Slot::is_missing)
    }
}

/// Whether a disk could be opened now, to be served.
async fn can_be_read(path: &Path) -> bool {
    let owned = path.to_owned();
    let look = move || {
        let disk = DiskFile::open(&owned, OpenOptions::default())?;
        disk_file::contents(&disk).map(drop)
    };
    blocking(path, look).await.is_ok()
}
