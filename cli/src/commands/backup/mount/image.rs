//! The raw image of a backup as a FUSE file, for loop devices and probing tools.
//!
//! Invariants:
//! - This process never opens the file. If it were killed, closing it would wait for itself.
//! - A read is answered in full or fails, because a loop device may pad a short one with zeros.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, UNIX_EPOCH};

use fuser::{
    Errno, FallocateFlags, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, INodeNo,
    InitFlags, KernelConfig, LockOwner, OpenFlags, ReplyAttr, ReplyData, ReplyEmpty, ReplyOpen,
    ReplyWrite, Request, Session, SessionACL, WriteFlags,
};
use rustix::mount::{MountFlags, UnmountFlags};
use tempfile::TempDir;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use super::Stop;
use super::overlay::Overlay;
use super::watchdog::Watchdog;

/// Asynchronous requests that the kernel sends at once, each of at most [`REQUEST_BYTES_MAX`].
const REQUESTS_MAX: u16 = 16;
const REQUEST_BYTES_MAX: u32 = 1 << 20;
/// The attributes never change.
const ATTRIBUTES_VALID: Duration = Duration::from_secs(3600);

/// The path of the image. After it is dropped, the image lives as long as a loop device has it.
pub(super) struct Image {
    path: PathBuf,
    first_failure: Arc<OnceLock<String>>,
    _directory: TempDir,
    _watchdog: Watchdog,
}

impl Image {
    /// Also returns a receiver that completes when the kernel has released the image.
    pub fn mount(overlay: Overlay, stop: Stop) -> io::Result<(Self, oneshot::Receiver<()>)> {
        let device = File::options().read(true).write(true).open("/dev/fuse")?;
        let directory = tempfile::Builder::new().prefix("ashlar-mount-").tempdir()?;
        let path = directory.path().canonicalize()?.join("backup");
        File::create(&path)?;
        let watchdog = Watchdog::start(&path)?;
        let options = std::ffi::CString::new(format!(
            "fd={},rootmode=100600,user_id=0,group_id=0",
            device.as_raw_fd()
        ))?;
        let flags = MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOATIME;
        rustix::mount::mount("ashlar-backup", &path, "fuse", flags, options.as_c_str())?;
        let image = Self {
            path,
            first_failure: Arc::default(),
            _directory: directory,
            _watchdog: watchdog,
        };
        let file = ImageFile {
            overlay: Arc::new(overlay),
            first_failure: image.first_failure.clone(),
            runtime: Handle::current(),
            stop,
        };
        // The kernel admits only root.
        let session = Session::from_fd(file, device.into(), SessionACL::All, Default::default())?;
        let (running, released) = oneshot::channel();
        std::thread::Builder::new().spawn(move || {
            if let Err(error) = session.run() {
                tracing::error!("the FUSE session failed: {error}");
            }
            drop(running);
        })?;
        Ok((image, released))
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Why a read has failed, if one has. Probing tools take that for an absent file system.
    pub fn first_failure(&self) -> Option<String> {
        self.first_failure.get().cloned()
    }
}

impl Drop for Image {
    fn drop(&mut self) {
        if let Err(error) = rustix::mount::unmount(&self.path, UnmountFlags::DETACH) {
            tracing::warn!("cannot unmount {}: {error}", self.path.display());
        }
    }
}

struct ImageFile {
    overlay: Arc<Overlay>,
    first_failure: Arc<OnceLock<String>>,
    runtime: Handle,
    stop: Stop,
}

impl Filesystem for ImageFile {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> io::Result<()> {
        // Without these, reads are only slower.
        let _ = config.add_capabilities(InitFlags::FUSE_ASYNC_DIO);
        let _ = config.set_max_background(REQUESTS_MAX);
        let _ = config.set_max_write(REQUEST_BYTES_MAX);
        Ok(())
    }

    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        let attributes = FileAttr {
            ino,
            size: self.overlay.size_bytes(),
            blocks: 0,
            atime: UNIX_EPOCH,
            mtime: UNIX_EPOCH,
            ctime: UNIX_EPOCH,
            crtime: UNIX_EPOCH,
            kind: FileType::RegularFile,
            perm: 0o600,
            nlink: 1,
            uid: 0,
            gid: 0,
            rdev: 0,
            blksize: 4096,
            flags: 0,
        };
        reply.attr(&ATTRIBUTES_VALID, &attributes);
    }

    fn open(&self, _: &Request, _: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        // The file system above knows where files end. Read-ahead here would download other data.
        reply.opened(FileHandle(0), FopenFlags::FOPEN_DIRECT_IO);
    }

    fn flush(&self, _: &Request, _: INodeNo, _: FileHandle, _: LockOwner, reply: ReplyEmpty) {
        reply.ok();
    }

    fn fsync(&self, _: &Request, _: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        // The overlay does not outlive this process.
        reply.ok();
    }

    fn fallocate(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        _: u64,
        _: u64,
        _: FallocateFlags,
        reply: ReplyEmpty,
    ) {
        // The kernel then writes zeros instead.
        reply.error(Errno::EOPNOTSUPP);
    }

    fn read(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let (overlay, stop) = (self.overlay.clone(), self.stop.clone());
        let first_failure = self.first_failure.clone();
        self.runtime.spawn(async move {
            tokio::select! {
                biased;
                () = stop => reply.error(Errno::EIO),
                read = overlay.read(offset, size) => match read {
                    Ok(data) => reply.data(&data),
                    Err(error) => {
                        tracing::error!("{error}");
                        first_failure.get_or_init(|| error.to_string());
                        reply.error(Errno::EIO);
                    }
                },
            }
        });
    }

    fn write(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        match self.overlay.write(offset, data) {
            Ok(()) => reply.written(data.len() as u32),
            Err(error) => {
                tracing::error!("cannot write to the scratch file in TMPDIR: {error}");
                reply.error(Errno::EIO);
            }
        }
    }
}
