//! Mounts and mount points: the system calls, and what must be looked at before and after.
//!
//! Invariants: nothing is ever deleted recursively; a mount point goes by rmdir (or, for a block volume, when it is
//! an empty file), and only when nothing is mounted there; after a mount the kernel is asked what is there.

pub mod filesystem;
pub mod freezer;
pub mod loop_device;
pub mod mkfs;
mod mountinfo;
pub mod nfs;
mod options;
pub mod overlay;
pub mod probe;
mod programs;
pub mod share_layout;

use std::ffi::CString;
use std::io;
use std::os::unix::fs::{
    DirBuilderExt as _, FileTypeExt as _, MetadataExt as _, OpenOptionsExt as _,
};
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::mount::{MountFlags, UnmountFlags};
use tokio::sync::oneshot;

pub use mountinfo::{DeviceNumber, Mount, at, mounts, parse as parse_mounts};
pub use options::MountOptions;
pub use programs::ProgramError;
pub(crate) use programs::{Finished, run_ok, run_watched, run_with};

use crate::error::{Error, Result};
use crate::params::storage_class::FsType;

/// Most mounts on top of each other that are taken away.
const STACKED_MAX: usize = 32;
/// Time for a busy mount to become free. Any `stat` or `statvfs` makes it busy for a moment, and
/// kubelet, monitoring agents and this driver issue them at any time.
const BUSY_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause between two attempts to unmount a busy mount.
const BUSY_PAUSE: Duration = Duration::from_millis(50);
const MODPROBE_TIMEOUT: Duration = Duration::from_secs(30);
/// Mode of directories that are made.
const DIRECTORY_MODE: u32 = 0o750;
/// Mode of the file under a block device.
const FILE_MODE: u32 = 0o640;
/// ST_NOSYMFOLLOW of statfs(2), which rustix does not name.
const NO_LINKS: u64 = 0x2000;

/// Runs something that may block on a thread of its own.
pub async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    let (answer, answered) = oneshot::channel();
    // One type for all work, as the compiler makes tasks anew for each. Nobody hears the answer if the caller has gone away.
    let work: Box<dyn FnOnce() + Send> = Box::new(move || drop(answer.send(work())));
    tokio::task::spawn_blocking(work);
    answered.await.map_err(|_| {
        Error::Internal("a blocking task panicked or was cancelled; see the driver's log")
    })?
}

/// The number of a block device file.
pub fn device_number(path: &Path) -> Result<DeviceNumber> {
    let metadata = std::fs::metadata(path)
        .map_err(|e| Error::system(format!("inspect {}", path.display()), e))?;
    match metadata.file_type().is_block_device() {
        true => Ok(metadata.rdev().into()),
        false => Err(Error::Precondition(format!(
            "{} is not a block device",
            path.display()
        ))),
    }
}

/// Makes a directory and those above it.
pub fn make_directory(path: &Path) -> Result<()> {
    std::fs::DirBuilder::new()
        .recursive(true)
        .mode(DIRECTORY_MODE)
        .create(path)
        .map_err(|e| directory_error(path, e))
}

/// In the driver's container, only the kubelet's directory is writable.
fn directory_error(path: &Path, error: std::io::Error) -> Error {
    let text = path.to_string_lossy();
    let root = ["/plugins/kubernetes.io/", "/pods/"]
        .iter()
        .find_map(|below| text.split_once(below));
    match root.filter(|_| error.kind() == std::io::ErrorKind::ReadOnlyFilesystem) {
        Some((root, _)) => Error::Precondition(format!(
            "the driver cannot write below the kubelet's directory {root}: set the chart's \
             csi.kubeletDir to it, unless the node's file system is read-only"
        )),
        None => Error::system(format!("create directory {text}"), error),
    }
}

/// Makes an empty file, and the directories above it.
pub fn make_file(path: &Path) -> Result<()> {
    if let Some(parent) = path.parent() {
        make_directory(parent)?;
    }
    let made = std::fs::OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(false)
        .mode(FILE_MODE)
        .open(path);
    match made {
        Ok(_) => Ok(()),
        Err(e) => Err(Error::system(format!("create file {}", path.display()), e)),
    }
}

/// Mounts a device.
pub fn mount(device: &Path, target: &Path, fs: FsType, options: &MountOptions) -> Result<()> {
    let data = CString::new(options.data.as_str())
        .map_err(|_| Error::invalid("mount_flags", "contains a zero byte"))?;
    rustix::mount::mount(device, target, fs.name(), options.flags, data.as_c_str()).map_err(|e| {
        // The options may hold what is not for logs: they are not shown.
        Error::system(
            format!(
                "mount {} ({fs}) at {} (see the kernel log for details)",
                device.display(),
                target.display()
            ),
            e,
        )
    })
}

/// Whether [`mount`] failed because a journal must be replayed and the device is read-only.
pub fn needs_replay(error: &Error) -> bool {
    matches!(error, Error::System { source, .. } if source.kind() == io::ErrorKind::ReadOnlyFilesystem)
}

/// Loads a kernel module on hosts that do not load it on demand. If that fails and the module is
/// really missing, its first use reports the error.
async fn load_module(name: &str) {
    if Path::new("/sys/module").join(name).exists() {
        return;
    }
    if let Err(error) = programs::run_ok("modprobe", &[name], MODPROBE_TIMEOUT).await {
        tracing::debug!(%error, module = name, "cannot load a kernel module");
    }
}

/// Makes `source` appear at `target` too.
pub fn bind(source: &Path, target: &Path, read_only: bool) -> Result<()> {
    let doing = || format!("bind {} at {}", source.display(), target.display());
    rustix::mount::mount_bind(source, target).map_err(|e| Error::system(doing(), e))?;
    if read_only && let Err(error) = make_read_only(target) {
        // Never leave a writable mount behind where a read-only one was wanted.
        let _ = rustix::mount::unmount(target, UnmountFlags::NOFOLLOW);
        return Err(error);
    }
    Ok(())
}

/// Makes a bind mount read-only, and keeps its other flags (a remount replaces them all).
pub fn make_read_only(target: &Path) -> Result<()> {
    use rustix::fs::StatVfsMountFlags as Has;
    let failed = |e| Error::system(format!("make {} read-only", target.display()), e);
    let has = rustix::fs::statvfs(target).map_err(failed)?.f_flag;
    let mut flags = MountFlags::BIND | MountFlags::RDONLY;
    for (is, flag) in [
        (Has::NOSUID, MountFlags::NOSUID),
        (Has::NODEV, MountFlags::NODEV),
        (Has::NOEXEC, MountFlags::NOEXEC),
        (Has::NOATIME, MountFlags::NOATIME),
        (Has::NODIRATIME, MountFlags::NODIRATIME),
        (Has::RELATIME, MountFlags::RELATIME),
        (Has::from_bits_retain(NO_LINKS), MountFlags::NOSYMFOLLOW),
    ] {
        flags.set(flag, has.contains(is));
    }
    rustix::mount::mount_remount(target, flags, c"").map_err(failed)
}

/// Unmounts everything at a path, and succeeds if nothing is mounted there. Waits for transient
/// users of the mount. Blocks.
pub fn unmount(target: &Path) -> Result<()> {
    for _ in 0..STACKED_MAX {
        let Some(mount) = at(&mounts()?, target).cloned() else {
            return Ok(());
        };
        match unmount_when_free(&mount) {
            Ok(()) => {}
            // Somebody else was quicker.
            Err(rustix::io::Errno::INVAL | rustix::io::Errno::NOENT) => {}
            Err(e) => {
                return Err(Error::system(
                    format!("unmount {} (is it in use?)", target.display()),
                    e,
                ));
            }
        }
    }
    Err(Error::Precondition(format!(
        "{} has more than {STACKED_MAX} stacked mounts",
        target.display()
    )))
}

fn unmount_when_free(mount: &Mount) -> rustix::io::Result<()> {
    let deadline = Instant::now() + BUSY_TIMEOUT;
    loop {
        let is_late = Instant::now() >= deadline;
        let mut flags = UnmountFlags::NOFOLLOW;
        // The driver's own probe of an unreachable NFS server must not keep a pod from exiting.
        // The mount is released when the probe returns.
        if is_late && nfs::is_share(mount) && probe::is_in_flight(&mount.target) {
            flags |= UnmountFlags::DETACH;
        }
        match rustix::mount::unmount(&mount.target, flags) {
            Err(rustix::io::Errno::BUSY) if !is_late => std::thread::sleep(BUSY_PAUSE),
            result => return result,
        }
    }
}

/// Removes a path that nothing is mounted at: an empty directory or an empty file. Nothing there: OK.
pub fn remove_mount_point(path: &Path) -> Result<()> {
    let metadata = match std::fs::symlink_metadata(path) {
        Ok(metadata) => metadata,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(e) => return Err(Error::system(format!("inspect {}", path.display()), e)),
    };
    let removed = if metadata.is_dir() {
        std::fs::remove_dir(path)
    } else if metadata.is_file() && metadata.len() == 0 {
        std::fs::remove_file(path)
    } else {
        return Err(Error::Precondition(format!(
            "refusing to remove {}: it is neither an empty directory nor an empty file; \
             inspect it and remove it manually",
            path.display()
        )));
    };
    match removed {
        Ok(()) => Ok(()),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(e) if e.kind() == io::ErrorKind::DirectoryNotEmpty => {
            Err(Error::Precondition(format!(
                "refusing to remove {}: it contains files although nothing is mounted there; \
                 move them manually",
                path.display()
            )))
        }
        Err(e) => Err(Error::system(format!("remove {}", path.display()), e)),
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;
    use tonic::Code;

    #[test]
    fn only_empty_mount_points_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let directory = dir.path().join("a/b");
        make_directory(&directory).unwrap();
        std::fs::write(directory.join("precious"), "data").unwrap();
        let error = remove_mount_point(&directory).unwrap_err();
        assert_eq!(error.code(), Code::FailedPrecondition);
        assert_eq!(std::fs::read(directory.join("precious")).unwrap(), b"data");
        assert!(remove_mount_point(&directory.join("precious")).is_err());
        std::fs::remove_file(directory.join("precious")).unwrap();
        remove_mount_point(&directory).unwrap();
        assert!(!directory.exists());
        remove_mount_point(&directory).unwrap();
        let file = dir.path().join("c/d");
        make_file(&file).unwrap();
        make_file(&file).unwrap();
        remove_mount_point(&file).unwrap();
        assert!(!file.exists());
        let link = dir.path().join("link");
        std::os::unix::fs::symlink(dir.path(), &link).unwrap();
        assert!(remove_mount_point(&link).is_err());
    }

    #[test]
    fn what_is_not_mounted_is_unmounted() {
        let dir = tempfile::tempdir().unwrap();
        unmount(dir.path()).unwrap();
        unmount(&dir.path().join("absent")).unwrap();
    }

    #[test]
    fn a_file_is_no_device() {
        let file = tempfile::NamedTempFile::new().unwrap();
        assert!(device_number(file.path()).is_err());
        assert!(device_number(Path::new("/absent")).is_err());
    }

    #[test]
    fn an_unshared_kubelet_directory_is_named_with_its_setting() {
        for below in [
            "plugins/kubernetes.io/csi/d/1/globalmount",
            "pods/1/volumes",
        ] {
            let path = Path::new("/var/snap/kubelet").join(below);
            let error = |errno: rustix::io::Errno| directory_error(&path, errno.into()).to_string();
            let advice = "/var/snap/kubelet: set the chart's csi.kubeletDir";
            assert!(error(rustix::io::Errno::ROFS).contains(advice));
            assert!(!error(rustix::io::Errno::NOSPC).contains(advice));
        }
    }
}
