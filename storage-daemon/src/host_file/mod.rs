//! A disk that is a file of the host (docs/internals/disk-files.md). Its methods block.
//!
//! Invariants:
//! - A [`HostFile`] keeps the file's data alive without locking it, whatever becomes of its name
//!   or of the disk's thread (F1).
//! - A copy gets the path only when it is complete and durable, and under the original's lock (F2).

mod changes;
mod copy;
mod naming;
#[cfg(test)]
mod tests;

use std::io;
use std::os::fd::{AsFd, AsRawFd as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use ashlar_platform::disk::{Backing, DiskFile, OpenOptions};
use rustix::fs::{FallocateFlags, Stat, StatVfs};
use rustix::io::Errno;

use self::changes::Changes;
pub(crate) use self::changes::WriteTracker;
use self::copy::LiveCopy;
use self::naming::Name;
use crate::disk_file::{self, Contents};
use crate::error::DiskError;

/// The options of the handle that keeps a file alive.
const UNLOCKED: OpenOptions = OpenOptions {
    write: false,
    direct: true,
    exclusive: false,
};
/// A file system with less free space is full.
const FREE_BYTES_MIN: u64 = 16 << 20;
/// The kernel frees a deleted file in the background. Its space is awaited for this many pauses.
const RELEASE_PAUSES: usize = 20;
const RELEASE_PAUSE: Duration = Duration::from_millis(100);

/// The bytes of a file system.
#[derive(Clone, Copy)]
pub(crate) struct Space {
    pub capacity: u64,
    pub free: u64,
}

impl From<StatVfs> for Space {
    fn from(stat: StatVfs) -> Self {
        Self {
            capacity: stat.f_blocks.saturating_mul(stat.f_frsize),
            free: stat.f_bavail.saturating_mul(stat.f_frsize),
        }
    }
}

/// Whether the message of a disk's failure names a lack of space or quota as the cause.
pub(crate) fn is_out_of_space(failure: &str) -> bool {
    let causes = [Errno::NOSPC, Errno::DQUOT].map(io::Error::from);
    causes
        .iter()
        .any(|cause| failure.contains(&cause.to_string()))
}

/// The state of a restoration after [`HostFile::begin_restore`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Restore {
    /// The file is at its path.
    Done,
    /// The disk must be closed for [`HostFile::finish_restore`].
    Copied,
}

/// An open disk file, and the path that should lead to it.
pub(crate) struct HostFile {
    path: PathBuf,
    pub backing: Backing,
    file: Mutex<Arc<DiskFile>>,
    changes: Arc<Changes>,
    /// Locked throughout each step of a restoration.
    copy: Mutex<Option<LiveCopy>>,
}

impl HostFile {
    /// Opens the file at `path`. `None` for a device.
    pub fn open(path: &Path) -> Result<Option<Self>, DiskError> {
        if !path.is_file() {
            return Ok(None);
        }
        let file = DiskFile::open(path, UNLOCKED)?;
        Ok(Some(Self {
            path: path.to_owned(),
            backing: Backing::of(&file).unwrap_or(Backing::InPlace),
            file: Mutex::new(Arc::new(file)),
            changes: Arc::default(),
            copy: Mutex::default(),
        }))
    }

    fn file(&self) -> Arc<DiskFile> {
        Arc::clone(&lock(&self.file))
    }

    /// The tracker for a thread that writes the file.
    pub fn tracker(&self) -> WriteTracker {
        WriteTracker::new(Arc::clone(&self.changes))
    }

    /// A path that leads to the file until it is restored or this value is dropped.
    pub fn descriptor_path(&self) -> PathBuf {
        descriptor_path(&self.file())
    }

    /// Whether the file's path leads to it.
    pub fn is_in_place(&self) -> bool {
        is_same(rustix::fs::fstat(self.file()), rustix::fs::stat(&self.path))
    }

    /// Whether the file has lost its path, and still holds a disk. One that was erased, or whose
    /// file system has died, has nothing to save.
    pub fn is_missing(&self) -> bool {
        !self.is_in_place() && matches!(disk_file::contents(&self.file()), Ok(Contents::Ashlar(_)))
    }

    /// Whether the file has no name at all.
    pub fn is_deleted(&self) -> bool {
        rustix::fs::fstat(self.file()).is_ok_and(|stat| stat.st_nlink == 0)
    }

    pub fn is_file_system_full(&self) -> bool {
        rustix::fs::fstatvfs(self.file()).is_ok_and(|stat| Space::from(stat).free < FREE_BYTES_MIN)
    }

    /// Restores a missing file as far as that is possible while the disk is served.
    pub fn begin_restore(&self) -> io::Result<Restore> {
        let mut copy = lock(&self.copy);
        if self.is_in_place() {
            return Ok(Restore::Done);
        }
        let (file, name) = (self.file(), Name::claim(&self.path)?);
        if !self.is_deleted() {
            // No copy instead of a failed link: the file's file system may only be unmounted.
            return match name.assign(&file) {
                Err(error) if error.kind() == io::ErrorKind::CrossesDevices => {
                    Err(io::Error::other("its path leads to another mount now"))
                }
                linked => linked.map(|()| Restore::Done),
            };
        }
        if copy.is_none() {
            *copy = Some(LiveCopy::begin(
                file,
                Arc::clone(&self.changes),
                &name.directory,
            )?);
        }
        Ok(Restore::Copied)
    }

    /// Discards the copy of [`Self::begin_restore`].
    pub fn cancel_restore(&self) {
        *lock(&self.copy) = None;
    }

    /// Puts the copy in the place of the original, once the disk is closed. After an error, this
    /// value still holds all of the data.
    pub fn finish_restore(&self) -> io::Result<()> {
        let mut step = lock(&self.copy);
        let Some(copy) = step.take() else {
            return Ok(());
        };
        // The lock is free only when no write is in flight.
        let original =
            disk_file::open_at_rest(&self.descriptor_path()).map_err(io::Error::other)?;
        let was_sparse = original.is_sparse()?;
        let target = copy.finish()?;
        let held = open_again(target, UNLOCKED)?;
        Name::claim(&self.path)?.assign(target)?;
        // Tools such as lsof would show the handle from before the link as deleted.
        let named = DiskFile::open(&self.path, UNLOCKED).ok();
        let named = named.filter(|file| is_same(rustix::fs::fstat(file), rustix::fs::fstat(&held)));
        *lock(&self.file) = Arc::new(named.unwrap_or(held));
        drop((copy, original));
        if !was_sparse && let Err(error) = self.preallocate() {
            tracing::warn!(path = %self.path.display(), %error,
                "cannot preallocate a restored disk file; it stays sparse, and fails if its file \
                 system fills up");
        }
        Ok(())
    }

    fn preallocate(&self) -> io::Result<()> {
        let file = open_again(&self.file(), OpenOptions::default())?;
        let allocated = (rustix::fs::fstat(&file)?.st_blocks as u64).saturating_mul(512);
        let needed = file.size().saturating_sub(allocated);
        // A failed fallocate would keep what it got, and leave the file system full.
        for _ in 0..RELEASE_PAUSES {
            if Space::from(rustix::fs::fstatvfs(&file)?).free >= needed {
                rustix::fs::fallocate(&file, FallocateFlags::empty(), 0, file.size())?;
                return file.sync();
            }
            // A journal releases space only with a commit.
            rustix::fs::syncfs(&file)?;
            std::thread::sleep(RELEASE_PAUSE);
        }
        Err(io::ErrorKind::StorageFull.into())
    }
}

fn is_same(a: Result<Stat, Errno>, b: Result<Stat, Errno>) -> bool {
    matches!((a, b), (Ok(a), Ok(b)) if (a.st_dev, a.st_ino) == (b.st_dev, b.st_ino))
}

fn descriptor_path(file: &impl AsFd) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_fd().as_raw_fd()).into()
}

/// Opens a file once more, whether it has a name or not.
fn open_again(file: &impl AsFd, options: OpenOptions) -> io::Result<DiskFile> {
    DiskFile::open(&descriptor_path(file), options).map_err(io::Error::other)
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
