//! The ublk devices of volumes (docs/internals/ublk.md). All functions block.
//!
//! Invariants:
//! - A device is changed only if its label is derived from the volume's device id.
//! - A device is removed only without a server, so removal never waits for replicas.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, io};

use ashlar_platform::ublk::{
    CONTROL_PATH, Control, DeviceInfo, DeviceSpec, DeviceState, QUEUE_DEPTH, Queue,
};
use ashlar_proto::ids::VolumeId;

use super::owner::Owner;
use super::{
    DISCARD_BYTES_MAX, DeviceError, NODE_POLL, TIMEOUT_SECONDS, block_size_bytes, modprobe,
    provide_node, system, write_queue_setting,
};

/// Older kernels cannot delete a device that is still open, and have no feature flag for that.
const KERNEL_MIN: (u32, u32) = (6, 12);
/// Time for the kernel to notice a server's exit. It exceeds the default request timeout.
const QUIESCE_TIMEOUT: Duration = Duration::from_secs(40);

/// The device node.
pub fn path(index: u32) -> PathBuf {
    PathBuf::from(format!("/dev/ublkb{index}"))
}

/// The inverse of [`path`].
pub fn index_of(path: &Path) -> Option<u32> {
    path.to_str()?.strip_prefix("/dev/ublkb")?.parse().ok()
}

fn sysfs(index: u32) -> PathBuf {
    PathBuf::from(format!("/sys/block/ublkb{index}"))
}

pub fn size_bytes(index: u32) -> Option<u64> {
    block_size_bytes(&sysfs(index))
}

/// Checks that the kernel offers ublk, and loads its module if necessary.
pub fn require() -> Result<(), DeviceError> {
    let name = rustix::system::uname();
    let release = name.release().to_string_lossy();
    if is_too_old(&release) {
        let (major, minor) = KERNEL_MIN;
        let why = format!("it needs Linux {major}.{minor}, not {release}. Upgrade the kernel");
        return Err(DeviceError::NoUblk(why));
    }
    if !Path::new("/sys/class/misc/ublk-control").exists() {
        modprobe("ublk_drv", &[]);
    }
    provide_node("misc", Path::new(CONTROL_PATH))?;
    Control::open().map(drop).map_err(|error| {
        let remedy = match error.kind() {
            std::io::ErrorKind::NotFound => "Run `modprobe ublk_drv`",
            _ => "Allow this process that device and io_uring",
        };
        DeviceError::NoUblk(format!("cannot open {CONTROL_PATH}: {error}. {remedy}"))
    })
}

fn is_too_old(release: &str) -> bool {
    let mut numbers = release.split(|c: char| !c.is_ascii_digit());
    let mut next = || numbers.next().and_then(|n| n.parse().ok()).unwrap_or(0);
    (next(), next()) < KERNEL_MIN
}

/// The kernel stores only 64 bits for a device's server. Releases must agree on this function.
fn label(volume: VolumeId) -> u64 {
    let id = u128::from_be_bytes(volume.0);
    (id >> 64) as u64 ^ id as u64
}

fn control<T>(
    verb: &str,
    index: u32,
    command: impl FnOnce(&mut Control) -> io::Result<T>,
) -> Result<T, DeviceError> {
    let result = Control::open().and_then(|mut control| command(&mut control));
    result.map_err(system(format!("cannot {verb} {}", path(index).display())))
}

/// The kernel's record of the device, if it is this volume's.
fn info(index: u32, volume: VolumeId) -> Result<Option<DeviceInfo>, DeviceError> {
    // A deleted device keeps its record, but not this entry, until its last user closes it.
    if let Ok(false) = fs::exists(format!("/sys/class/ublk-char/ublkc{index}")) {
        return Ok(None);
    }
    let info = control("query", index, |control| control.info(index))?;
    Ok(info.filter(|info| info.label == label(Owner::current().device_id(volume))))
}

/// Like [`info`], but fails with [`DeviceError::UblkGone`] unless the block device exists.
pub fn require_ours(index: u32, volume: VolumeId) -> Result<DeviceInfo, DeviceError> {
    let started = info(index, volume)?.filter(|info| info.state != DeviceState::Dead);
    started.ok_or(DeviceError::UblkGone { index })
}

/// Whether the volume certainly has no block device with this index.
pub fn is_gone(index: u32, volume: VolumeId) -> bool {
    matches!(
        require_ours(index, volume),
        Err(DeviceError::UblkGone { .. })
    )
}

/// The volume's device, even if it was never started.
pub fn find(volume: VolumeId) -> Result<Option<u32>, DeviceError> {
    let listing = fs::read_dir("/sys/class/ublk-char");
    let entries = match listing.and_then(Iterator::collect::<io::Result<Vec<_>>>) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        other => other.map_err(system("cannot list the ublk devices"))?,
    };
    let index = |e: &fs::DirEntry| e.file_name().to_str()?.strip_prefix("ublkc")?.parse().ok();
    for index in entries.iter().filter_map(index) {
        if info(index, volume)?.is_some() {
            return Ok(Some(index));
        }
    }
    Ok(None)
}

/// Allocates a device, and returns its index.
pub fn add(volume: VolumeId) -> Result<u32, DeviceError> {
    let label = label(Owner::current().device_id(volume));
    let added = Control::open().and_then(|mut control| control.add(label));
    added.map_err(system("cannot add a ublk device"))
}

/// Creates the block device of an added device.
pub fn start(
    index: u32,
    size_bytes: u64,
    block_size: u32,
    read_only: bool,
    notify: impl Fn() + Send + 'static,
) -> Result<Queue, DeviceError> {
    let spec = DeviceSpec {
        size_bytes,
        block_size,
        discard_bytes_max: DISCARD_BYTES_MAX as u32,
        read_only,
    };
    provide_node("ublk-char", Path::new(&format!("/dev/ublkc{index}")))?;
    control("start", index, |control| {
        control.start(index, &spec, notify)
    })
}

/// Tunes the block queue. This waits for requests in flight, so the queue must be served.
///
/// Linux 6.12 notices a server's exit at once only if a tag is idle, and otherwise when a request
/// times out. So one tag stays unused, and the timeout is short. It never fails a request.
pub fn tune(index: u32) -> Result<(), DeviceError> {
    for (name, value) in [
        ("io_timeout", (TIMEOUT_SECONDS * 1000).to_string()),
        ("scheduler", "none".to_owned()),
        ("nr_requests", (QUEUE_DEPTH - 1).to_string()),
    ] {
        if let Err(error) = write_queue_setting(&sysfs(index).join("queue").join(name), &value) {
            tracing::warn!(index, name, %error, "cannot tune a ublk device; restarts may pause it longer");
        }
    }
    provide_node("block", &path(index))?;
    let node = fs::metadata(path(index)).map(drop);
    node.map_err(system(format!("cannot find {}", path(index).display())))
}

/// Serves a waiting device. `None`: the kernel has not released its previous server yet.
pub fn recover(
    index: u32,
    volume: VolumeId,
    notify: impl Fn() + Send + 'static,
) -> Result<Option<Queue>, DeviceError> {
    if require_ours(index, volume)?.state == DeviceState::Live {
        return Ok(None);
    }
    control("recover", index, |control| {
        match control.recover(index, notify) {
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => Ok(None),
            other => other.map(Some),
        }
    })
}

/// Grows the device, unless it is large enough.
pub fn grow(index: u32, volume: VolumeId, to_bytes: u64) -> Result<(), DeviceError> {
    let info = require_ours(index, volume)?;
    if size_bytes(index).is_some_and(|size| size >= to_bytes) {
        return Ok(());
    }
    if !info.is_resizable {
        return Err(DeviceError::UblkFixedSize { index });
    }
    control("resize", index, |control| control.resize(index, to_bytes))
}

/// Removes the device, if it still exists, and fails its I/O. Its queue must have been dropped.
pub fn remove(index: u32, volume: VolumeId) -> Result<(), DeviceError> {
    let deadline = Instant::now() + QUIESCE_TIMEOUT;
    while let Some(info) = info(index, volume)? {
        if info.state != DeviceState::Live {
            return control("remove", index, |control| control.remove(index));
        }
        if Instant::now() > deadline {
            let what = format!("cannot remove {} while it is served", path(index).display());
            return Err(system(what)(io::ErrorKind::TimedOut.into()));
        }
        std::thread::sleep(NODE_POLL);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kernel_releases_compare_by_number() {
        for release in ["5.15.0", "6.8.0-45-generic", "6.11-rc7", ""] {
            assert!(is_too_old(release), "{release}");
        }
        for release in ["6.12.122+deb12-amd64", "6.12+", "7.0.1"] {
            assert!(!is_too_old(release), "{release}");
        }
    }

    #[test]
    fn the_label_of_a_volume_is_stable() {
        let id = 0x0197_f4a0_0000_7000_8000_0000_0000_0001_u128;
        assert_eq!(label(VolumeId(id.to_be_bytes())), 0x8197_f4a0_0000_7001);
    }
}
