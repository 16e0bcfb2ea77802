//! The copy of a deleted disk file that is still being written.
//!
//! Invariants:
//! - The copy has no name, so a failure or a crash leaves nothing behind. Where the file system
//!   needs one, only a crash does.
//! - It takes space only for what was written, and does not start unless that fits.
//! - All I/O is direct. A read through the page cache could undo a direct write of the store.

use std::io;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use ashlar_platform::disk::{DiskFile, OpenOptions, disable_copy_on_write};
use ashlar_platform::input::size;
use ashlar_platform::random;
use rustix::fs::{Gid, Mode, OFlags, SeekFrom, Uid};
use rustix::io::Errno;

use super::changes::{Changes, PIECE_BYTES};
use super::{Space, open_again};

/// Bytes of one read or write.
const TRANSFER_BYTES: u64 = 1 << 20;
/// Free space that a copy leaves to others.
const MARGIN_BYTES: u64 = 16 << 20;
/// After a pass this short, the rest is left for the time when the disk is closed.
const SHORT_PASS_BYTES: u64 = 16 << 20;
/// Passes after which the disk is closed although its writes keep pace with the copy.
const PASSES_MAX: usize = 8;

/// A copy that lacks only the recorded changes.
pub(super) struct LiveCopy {
    source: Arc<DiskFile>,
    target: DiskFile,
    _name: Option<TemporaryName>,
    changes: Arc<Changes>,
}

impl LiveCopy {
    /// Copies `source` to the file system of `directory`.
    pub fn begin(
        source: Arc<DiskFile>,
        changes: Arc<Changes>,
        directory: &Path,
    ) -> io::Result<Self> {
        let (created, name) = create_in(directory)?;
        disable_copy_on_write(&created);
        let target = open_again(&created, OpenOptions::default())?;
        let stat = rustix::fs::fstat(&source)?;
        // Only root may give a file away, and the daemon can use it either way.
        let _ = rustix::fs::fchown(
            &target,
            Some(Uid::from_raw(stat.st_uid)),
            Some(Gid::from_raw(stat.st_gid)),
        );
        rustix::fs::fchmod(&target, Mode::from_raw_mode(stat.st_mode))?;
        changes.set_recording(true);
        let copy = Self {
            source,
            target,
            _name: name,
            changes,
        };
        copy.transfer(&written(&copy.source)?, true)?;
        for _ in 0..PASSES_MAX {
            let changed = copy.changes.take();
            copy.transfer(&changed, false)?;
            if bytes_in(&changed) <= SHORT_PASS_BYTES {
                break;
            }
        }
        Ok(copy)
    }

    /// Copies the rest, durably, and returns the copy. The caller holds the source's lock.
    pub fn finish(&self) -> io::Result<&DiskFile> {
        let rest = match self.changes.is_incomplete() {
            true => written(&self.source)?,
            false => self.changes.take(),
        };
        self.transfer(&rest, false)?;
        Ok(&self.target)
    }

    /// Copies and syncs `ranges`. With `are_new`, each of their bytes needs space.
    fn transfer(&self, ranges: &[Range<u64>], are_new: bool) -> io::Result<()> {
        let length = rustix::fs::fstat(&self.source)?.st_size as u64;
        rustix::fs::ftruncate(&self.target, length)?;
        let limit = length - length % u64::from(self.source.logical_sector());
        let mut needed = if are_new { bytes_in(ranges) } else { 0 };
        for range in ranges {
            let end = range.end.min(limit);
            for offset in (range.start..end).step_by(TRANSFER_BYTES as usize) {
                // Each time, because other nodes may be copying to the same file system.
                self.check_space(needed)?;
                let bytes = TRANSFER_BYTES.min(end - offset);
                self.target
                    .write_at(offset, &self.source.read_at(offset, bytes as usize)?)?;
                needed = needed.saturating_sub(bytes);
            }
        }
        self.target.sync()
    }

    fn check_space(&self, needed: u64) -> io::Result<()> {
        let free = Space::from(rustix::fs::fstatvfs(&self.target)?).free;
        match (needed + MARGIN_BYTES).saturating_sub(free) {
            0 => Ok(()),
            lacking => {
                let lacking = size::format(lacking.next_multiple_of(1 << 20));
                let message = format!("a copy needs {lacking} more free space");
                Err(io::Error::new(io::ErrorKind::StorageFull, message))
            }
        }
    }
}

impl Drop for LiveCopy {
    fn drop(&mut self) {
        self.changes.set_recording(false);
    }
}

/// A directory entry that is removed when this is dropped.
struct TemporaryName(PathBuf);

impl Drop for TemporaryName {
    fn drop(&mut self) {
        // Its directory may have been deleted again.
        let _ = std::fs::remove_file(&self.0);
    }
}

fn create_in(directory: &Path) -> io::Result<(OwnedFd, Option<TemporaryName>)> {
    let (flags, mode) = (OFlags::RDWR | OFlags::CLOEXEC, Mode::RUSR | Mode::WUSR);
    match rustix::fs::open(directory, flags | OFlags::TMPFILE, mode) {
        // As on the overlayfs of older kernels.
        Err(Errno::OPNOTSUPP) => {
            let path = directory.join(format!(".restoring-{:016x}", random::u64()));
            let file = rustix::fs::open(&path, flags | OFlags::CREATE | OFlags::EXCL, mode)?;
            Ok((file, Some(TemporaryName(path))))
        }
        opened => Ok((opened?, None)),
    }
}

fn bytes_in(ranges: &[Range<u64>]) -> u64 {
    ranges.iter().map(|range| range.end - range.start).sum()
}

/// The ranges of a file that are neither holes nor merely allocated, in whole pieces.
fn written(file: &DiskFile) -> io::Result<Vec<Range<u64>>> {
    let (mut ranges, mut end) = (Vec::new(), 0);
    loop {
        let start = match rustix::fs::seek(file, SeekFrom::Data(end)) {
            Err(Errno::NXIO) => return Ok(ranges),
            found => found?,
        };
        // A discard may have made a hole at `start` meanwhile.
        let hole = rustix::fs::seek(file, SeekFrom::Hole(start))?.max(start + 1);
        end = hole.next_multiple_of(PIECE_BYTES);
        ranges.push(start - start % PIECE_BYTES..end);
    }
}
