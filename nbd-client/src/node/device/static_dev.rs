//! Device nodes in a static `/dev`. A container's `/dev` is a copy from its start, so it lacks newer
//! devices, and its nodes may carry numbers that the kernel has since reassigned.
//!
//! Invariants:
//! - Nothing is created in a devtmpfs, which the kernel maintains.
//! - A correct node is kept, because pods have bind mounts of it. A stale one is replaced atomically.

use std::path::Path;
use std::sync::LazyLock;
use std::{fs, io};

use rustix::fs::{CWD, Dev, FileType, Mode, makedev};

/// Nodes for loop devices that do not exist yet. `losetup --find` takes the lowest free index,
/// and other nodes of the kernel may allocate some first.
const SPARE_LOOP_NODES: usize = 64;
/// The fixed numbers of the kernel's `admin-guide/devices.txt`.
const LOOP_MAJOR: u32 = 7;
const MISC_MAJOR: u32 = 10;
const FUSE_MINOR: u32 = 229;
const LOOP_CONTROL_MINOR: u32 = 237;

/// Whether `/dev` is a tmpfs, in which new devices do not appear.
pub fn is_static() -> bool {
    // statfs(2) reports the same type for devtmpfs and tmpfs.
    static IS_STATIC: LazyLock<bool> = LazyLock::new(|| {
        let mounts = fs::read("/proc/self/mounts").unwrap_or_default();
        dev_type(&String::from_utf8_lossy(&mounts)) == Some("tmpfs")
    });
    *IS_STATIC
}

/// The type of the topmost mount at `/dev`.
fn dev_type(mounts: &str) -> Option<&str> {
    mounts.lines().rev().find_map(|line| {
        let mut fields = line.split(' ').skip(1);
        fields.next().filter(|target| *target == "/dev")?;
        fields.next()
    })
}

/// Provides the node `path`, such as `/dev/dm-3`, if the kernel has a device of that name in the
/// sysfs class `class`.
///
/// # Errors
/// If sysfs cannot be read, or the node cannot be created.
pub fn provide(class: &str, path: &Path) -> io::Result<()> {
    if !is_static() {
        return Ok(());
    }
    let name = path.file_name().unwrap_or_default();
    let file = Path::new("/sys/class").join(class).join(name).join("dev");
    let text = match fs::read_to_string(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        other => other?,
    };
    let number = (text.trim_end().split_once(':'))
        .and_then(|(major, minor)| Some(makedev(major.parse().ok()?, minor.parse().ok()?)));
    let kind = match class {
        "block" => FileType::BlockDevice,
        _ => FileType::CharacterDevice,
    };
    create(path, kind, number.ok_or(io::ErrorKind::InvalidData)?)
}

/// Provides the nodes that the next `losetup --find` may open, in this process or in kubelet.
///
/// # Errors
/// If sysfs cannot be read, or a node cannot be created.
pub fn provide_loop_nodes() -> io::Result<()> {
    if !is_static() {
        return Ok(());
    }
    // Opening the node loads the module. If the kernel has none, losetup reports that.
    let _ = provide_misc("/dev/loop-control", LOOP_CONTROL_MINOR).map(fs::File::open)?;
    let partitions = fs::read_to_string("/sys/module/loop/parameters/max_part").unwrap_or_default();
    let minors_each = partitions.trim_end().parse().unwrap_or(0_u32) + 1;
    let index = |e: fs::DirEntry| e.file_name().to_str()?.strip_prefix("loop")?.parse().ok();
    let existing: Vec<u32> = fs::read_dir("/sys/block")?
        .flatten()
        .filter_map(index)
        .collect();
    let spare = (0..u32::MAX).filter(|index| !existing.contains(index));
    for index in spare.take(SPARE_LOOP_NODES).chain(existing.iter().copied()) {
        let number = makedev(LOOP_MAJOR, index * minors_each);
        create(&super::loopdev::path(index), FileType::BlockDevice, number)?;
    }
    Ok(())
}

/// Provides `/dev/fuse`.
pub(super) fn provide_fuse_node() -> io::Result<()> {
    if is_static() {
        provide_misc("/dev/fuse", FUSE_MINOR)?;
    }
    Ok(())
}

fn provide_misc(path: &str, minor: u32) -> io::Result<&str> {
    let number = makedev(MISC_MAJOR, minor);
    create(Path::new(path), FileType::CharacterDevice, number).map(|()| path)
}

fn create(path: &Path, kind: FileType, number: Dev) -> io::Result<()> {
    let is_correct = || {
        rustix::fs::stat(path).is_ok_and(|node| {
            FileType::from_raw_mode(node.st_mode) == kind && node.st_rdev == number
        })
    };
    if is_correct() {
        return Ok(());
    }
    let mknod = |path: &Path| rustix::fs::mknodat(CWD, path, kind, Mode::from(0o660), number);
    let created = match mknod(path) {
        // Another process was faster.
        Err(rustix::io::Errno::EXIST) if is_correct() => Ok(()),
        Err(rustix::io::Errno::EXIST) => {
            let temporary = path.with_extension(uuid::Uuid::now_v7().to_string());
            mknod(&temporary).and_then(|()| {
                rustix::fs::rename(&temporary, path)
                    .inspect_err(|_| drop(fs::remove_file(&temporary)))
            })
        }
        other => other,
    };
    created.map_err(|errno| {
        let why = format!(
            "cannot create {} in a static /dev: {errno}; run the node as a privileged container of \
             a rootful engine",
            path.display()
        );
        io::Error::new(errno.kind(), why)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_topmost_mount_at_dev_decides() {
        let container = "tmpfs /dev tmpfs rw 0 0\ndevpts /dev/pts devpts rw 0 0\n";
        assert_eq!(dev_type(container), Some("tmpfs"));
        let with_host_path =
            format!("{container}udev /dev devtmpfs rw 0 0\nshm /dev/shm tmpfs rw 0 0\n");
        assert_eq!(dev_type(&with_host_path), Some("devtmpfs"));
    }
}
