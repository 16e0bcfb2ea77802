//! Block device lookup in sysfs: which device a path names, and which disk a partition belongs to.

use std::fs;
use std::io;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use rustix::fs::{major, minor};

/// A device number as sysfs writes it, `MAJOR:MINOR`. It identifies a device under all its names.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct DeviceNumber(pub(super) String);

/// The machine's block devices.
pub(super) struct Devices {
    pub(super) sysfs: PathBuf,
    /// The block device at a path; `None` for a file, or if the path does not exist.
    pub(super) number_of: fn(&Path) -> Option<DeviceNumber>,
}

impl Devices {
    pub(super) fn of_this_machine() -> Self {
        Self {
            sysfs: "/sys".into(),
            number_of: |path| {
                let metadata = fs::metadata(path).ok()?;
                let number = metadata.rdev();
                (metadata.file_type().is_block_device())
                    .then(|| DeviceNumber(format!("{}:{}", major(number), minor(number))))
            },
        }
    }

    /// The disk that `device` is a partition of; `None` for a whole device.
    ///
    /// # Errors
    /// If sysfs does not describe the device. The caller must not take that for a whole device.
    pub(super) fn parent(&self, device: &DeviceNumber) -> io::Result<Option<DeviceNumber>> {
        let directory = self.sysfs.join("dev/block").join(&device.0);
        let directory = directory.canonicalize()?;
        if directory.join("partition").try_exists()? {
            return read_number(&directory.join("..")).map(Some);
        }
        // kpartx maps the partitions of a multipath disk as device-mapper devices `partN-...`.
        match fs::read_to_string(directory.join("dm/uuid")) {
            Ok(uuid) if uuid.starts_with("part") => {
                let disk = fs::read_dir(directory.join("slaves"))?.next();
                read_number(&disk.ok_or(io::ErrorKind::NotFound)??.path()).map(Some)
            }
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(None),
        }
    }

    pub(super) fn parent_name(&self, path: &Path) -> Option<String> {
        let parent = self.parent(&(self.number_of)(path)?).ok()??;
        let directory = self.sysfs.join("dev/block").join(parent.0);
        let directory = directory.canonicalize().ok()?;
        Some(directory.file_name()?.to_str()?.to_owned())
    }
}

/// The kernel's name of the device that `path` is a partition of, such as `nvme0n1`.
pub(crate) fn partitioned_device(path: &Path) -> Option<String> {
    Devices::of_this_machine().parent_name(path)
}

fn read_number(directory: &Path) -> io::Result<DeviceNumber> {
    let text = fs::read_to_string(directory.join("dev"))?;
    Ok(DeviceNumber(text.trim().to_owned()))
}
