//! Scratch space in memory, where a benchmark measures CPU cost without a disk.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use procfs::{Current as _, Meminfo};
use rustix::fs::{Mode, OFlags};
use tempfile::TempDir;

const MOUNT: &str = "/dev/shm";
const PREFIX: &str = "ashlar-bench.";
const LINK: &str = "tmpfs";

/// Creates a directory for `bytes` of disk files. A link in `work` lets the next run free the
/// memory if this one is killed.
pub fn directory(work: &Path, bytes: u64) -> Result<TempDir> {
    let directory = TempDir::with_prefix_in(PREFIX, MOUNT)?;
    let flags = OFlags::CREATE | OFlags::WRONLY | OFlags::DIRECT;
    rustix::fs::open(directory.path().join("probe"), flags, Mode::RUSR)
        .with_context(|| format!("{MOUNT} does not support O_DIRECT"))?;
    let space = rustix::fs::statvfs(MOUNT)?;
    let memory = Meminfo::current()?.mem_available.unwrap_or(0);
    let free = memory.min(space.f_bavail * space.f_frsize);
    ensure!(
        free >= bytes,
        "{MOUNT} can hold {} MiB, and the benchmark needs {} MiB",
        free >> 20,
        bytes >> 20
    );
    let link = work.join(LINK);
    if link.is_symlink() {
        std::fs::remove_file(&link)?;
    }
    std::os::unix::fs::symlink(directory.path(), link)?;
    Ok(directory)
}

/// The directory that a killed run left.
pub fn leftover(work: &Path) -> Option<PathBuf> {
    let directory = work.join(LINK).read_link().ok()?;
    let is_ours = directory.file_name()?.to_str()?.starts_with(PREFIX);
    (is_ours && directory.exists()).then_some(directory)
}
