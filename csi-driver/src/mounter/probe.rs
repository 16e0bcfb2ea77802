//! `statvfs` on a mount point, tracked so that an unmount can tell the driver's own probes from
//! real users.
//!
//! A system call keeps its mount busy until it returns. On an NFS mount whose server is down it
//! does not return, and it cannot be cancelled.
//!
//! Invariant: every `statvfs` that may overlap an unmount goes through [`statvfs`]. The registry is
//! process-wide, like the mount table that it describes.

use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use rustix::fs::StatVfs;

/// One entry per call in flight.
static IN_FLIGHT: Mutex<Vec<PathBuf>> = Mutex::new(Vec::new());

/// Returns the statistics of the file system at `path`. Blocks.
pub fn statvfs(path: &Path) -> rustix::io::Result<StatVfs> {
    in_flight().push(path.to_owned());
    let result = rustix::fs::statvfs(path);
    let mut in_flight = in_flight();
    if let Some(index) = in_flight.iter().position(|other| other == path) {
        in_flight.swap_remove(index);
    }
    result
}

/// Whether a [`statvfs`] of `path` has not returned yet.
pub(super) fn is_in_flight(path: &Path) -> bool {
    in_flight().iter().any(|other| other == path)
}

fn in_flight() -> MutexGuard<'static, Vec<PathBuf>> {
    IN_FLIGHT.lock().unwrap_or_else(PoisonError::into_inner)
}
