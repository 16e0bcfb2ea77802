//! Loop devices, and read-only views of writable block devices built from them.
//!
//! A read-only bind mount of a device node does not stop writes to the device, and the device's own
//! read-only flag would apply to every pod. A read-only loop device restricts only its own users.
//!
//! Invariants:
//! - Views are found in sysfs, so they survive a restart of the driver.
//! - A view keeps its backing device open, so the kernel cannot reuse that device's number.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nbd_client::node::device::static_dev;

use super::programs::run_ok;
use super::{DeviceNumber, blocking};
use crate::error::{Error, Result};

const BLOCK_DEVICES: &str = "/sys/block";
const LOSETUP_TIMEOUT: Duration = Duration::from_secs(60);

/// A read-only loop device over a whole block device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct View {
    /// The device node, such as `/dev/loop3`.
    pub path: PathBuf,
    /// Its device number.
    pub number: DeviceNumber,
    /// The name of the backing device, such as `nbd0`.
    backing: OsString,
}

impl View {
    /// Creates a view of `device` with the same logical block size.
    pub async fn create(device: &Path) -> Result<Self> {
        let name = device.file_name().unwrap_or_default();
        let file = Path::new(BLOCK_DEVICES).join(name);
        let file = file.join("queue/logical_block_size");
        let block_size = std::fs::read_to_string(&file)
            .map_err(|e| Error::system(format!("read {}", file.display()), e))?;
        // Direct I/O keeps a second copy of the data out of the page cache.
        let options = [
            "--read-only",
            "--direct-io=on",
            "--sector-size",
            block_size.trim_end(),
        ];
        let path = attach(device, &options).await?;
        Ok(Self {
            number: super::device_number(&path)?,
            backing: name.to_owned(),
            path,
        })
    }

    /// Lists the views on this node. Blocks.
    pub fn all() -> Result<Vec<Self>> {
        Self::all_in(Path::new(BLOCK_DEVICES))
    }

    /// Lists the views of `device`.
    pub async fn of(device: &Path) -> Result<Vec<Self>> {
        let mut views = blocking(Self::all).await?;
        views.retain(|view| view.is_of(device));
        Ok(views)
    }

    /// Whether this is a view of `device`.
    pub fn is_of(&self, device: &Path) -> bool {
        device.file_name() == Some(&self.backing)
    }

    /// Extends the view to the current size of its backing device.
    pub async fn resize(&self) -> Result<()> {
        let path = self.path.to_string_lossy();
        run_ok("losetup", &["--set-capacity", &path], LOSETUP_TIMEOUT).await?;
        Ok(())
    }

    fn all_in(devices: &Path) -> Result<Vec<Self>> {
        let entries = match std::fs::read_dir(devices) {
            Ok(entries) => entries,
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
            Err(e) => return Err(Error::system(format!("read {}", devices.display()), e)),
        };
        let view = |entry: std::fs::DirEntry| {
            let read = |name: &str| {
                let text = std::fs::read_to_string(entry.path().join(name)).ok()?;
                Some(text.trim_end().to_owned())
            };
            let backing = kernel_name(devices, &read("loop/backing_file")?)?;
            // With autoclear the device is already detaching, and its number may soon be reused.
            let is_view = read("ro")? == "1" && read("loop/autoclear")? == "0";
            is_view.then_some(Self {
                path: Path::new("/dev").join(entry.file_name()),
                number: DeviceNumber::parse(&read("dev")?)?,
                backing,
            })
        };
        Ok(entries.flatten().filter_map(view).collect())
    }
}

/// The kernel's name, such as `dm-0`, of the block device that a loop device's backing file names.
fn kernel_name(devices: &Path, backing_file: &str) -> Option<OsString> {
    let path = Path::new(backing_file.trim_end_matches(" (deleted)"));
    let name = path.file_name()?;
    // The kernel omits /dev once the container that opened the device has exited.
    match path.parent()?.to_str()? {
        // A fenced ublk device leaves sysfs while its views still exist.
        "/dev" | "/" if name.to_str()?.starts_with("ublkb") => Some(name.to_owned()),
        "/dev" | "/" => devices.join(name).exists().then(|| name.to_owned()),
        // losetup opens a device-mapper device by this name, whichever path it is given.
        "/dev/mapper" | "/mapper" => {
            let has_name = |entry: &std::fs::DirEntry| {
                let text = std::fs::read_to_string(entry.path().join("dm/name"));
                text.is_ok_and(|text| name == text.trim_end())
            };
            let mut entries = std::fs::read_dir(devices).ok()?.flatten();
            entries.find(has_name).map(|entry| entry.file_name())
        }
        _ => None,
    }
}

/// Provides the nodes of free loop devices in a static `/dev`.
pub(crate) async fn provide_nodes() -> Result<()> {
    blocking(|| {
        static_dev::provide_loop_nodes().map_err(|e| Error::system("provide loop device nodes", e))
    })
    .await
}

/// Attaches a free loop device to `backing` and returns its node.
pub(super) async fn attach(backing: &Path, options: &[&str]) -> Result<PathBuf> {
    super::load_module("loop").await;
    provide_nodes().await?;
    let backing = backing.to_string_lossy();
    let arguments = [&["--find", "--show"], options, &[&*backing]].concat();
    let finished = run_ok("losetup", &arguments, LOSETUP_TIMEOUT).await?;
    Ok(PathBuf::from(finished.stdout.trim_end()))
}

/// Detaches a loop device. If it is open, the kernel does so on the last close.
pub async fn detach(device: &Path) -> Result<()> {
    let path = device.to_string_lossy();
    run_ok("losetup", &["--detach", &path], LOSETUP_TIMEOUT).await?;
    Ok(())
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn only_read_only_loop_devices_over_block_devices_are_views() {
        let sysfs = tempfile::tempdir().unwrap();
        std::fs::create_dir(sysfs.path().join("nbd0")).unwrap();
        let devices = [
            ("/dev/nbd0", 1, 0),
            ("/nbd0", 1, 0),
            ("/dev/nbd0", 0, 0),
            ("/dev/nbd0", 1, 1),
            ("/var/lib/images/nbd0", 1, 0),
            ("/image", 1, 0),
        ];
        for (index, (backing, read_only, autoclear)) in devices.into_iter().enumerate() {
            let directory = sysfs.path().join(format!("loop{index}"));
            std::fs::create_dir_all(directory.join("loop")).unwrap();
            for (file, text) in [
                ("dev", format!("7:{index}\n")),
                ("ro", format!("{read_only}\n")),
                ("loop/autoclear", format!("{autoclear}\n")),
                ("loop/backing_file", format!("{backing}\n")),
            ] {
                std::fs::write(directory.join(file), text).unwrap();
            }
        }
        let views = View::all_in(sysfs.path()).unwrap();
        let mut minors: Vec<u32> = views.iter().map(|view| view.number.minor).collect();
        minors.sort_unstable();
        assert_eq!(minors, [0, 1]);
        assert!(views.iter().all(|view| view.is_of(Path::new("/dev/nbd0"))));
        assert!(!views[0].is_of(Path::new("/dev/nbd1")));
    }

    #[test]
    fn a_device_mapper_name_resolves_to_its_kernel_name() {
        let sysfs = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(sysfs.path().join("dm-3/dm")).unwrap();
        std::fs::write(sysfs.path().join("dm-3/dm/name"), "crypt\n").unwrap();
        for path in ["/dev/dm-3", "/dev/mapper/crypt", "/mapper/crypt (deleted)"] {
            assert_eq!(kernel_name(sysfs.path(), path).unwrap(), "dm-3", "{path}");
        }
        assert_eq!(kernel_name(sysfs.path(), "/dev/mapper/other"), None);
    }
}
