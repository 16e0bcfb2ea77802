//! Mappers as the kernel shows them in /sys.
//!
//! Invariant: a mapper is what its name says only if it lies over the device that the volume has now; one over another device is left
//! from before, and worthless.
//!
//! Whoever attaches a volume for pods gives its mapper the volume's name. The server of a share adds that of the device: when one was killed the
//! kernel's NFS server may go on to use what it had, mapper and device, where nobody can take them away. So the next one has others. Likewise a
//! container may keep the mapper of a volume that this node had lost: the next one for pods has another name while that is there.
//!
//! Names are global to the kernel, so callers pass a volume's device id (`Attacher::device_id`).

use std::path::{Path, PathBuf};

use ashlar_proto::ids::VolumeId;
use nbd_client::node::device::static_dev;

use crate::error::{Error, Result};
use crate::mounter::DeviceNumber;

const BLOCK_DEVICES: &str = "/sys/block";

/// A device of dm-crypt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mapper {
    /// As who made it calls it.
    pub name: String,
    /// As in /dev/dm-0.
    pub path: PathBuf,
    /// Its number.
    pub number: DeviceNumber,
    /// Its size.
    pub size_bytes: u64,
    /// The devices that it lies over.
    below: Vec<DeviceNumber>,
}

impl Mapper {
    /// Whether it lies over this device, and no other.
    pub fn is_over(&self, device: DeviceNumber) -> bool {
        self.below == [device]
    }
}

/// What follows the volume's name in that of a mapper for pods, where an old one still has that.
const NEXT: &str = "-next-";

/// With what the names of a volume's mappers begin.
fn name(volume: VolumeId) -> String {
    format!("ashlar-{volume}")
}

/// Name of a new mapper for pods over a device.
pub fn name_for_pods(volume: VolumeId, device: &Path) -> Result<String> {
    let (name, device) = (name(volume), device.file_name().unwrap_or_default());
    Ok(match find(&name)? {
        None => name,
        Some(_) => format!("{name}{NEXT}{}", device.display()),
    })
}

/// The mappers that were made of a volume for pods.
pub fn for_pods(volume: VolumeId) -> Result<Vec<Mapper>> {
    let common = name(volume);
    find_all(|n| {
        let rest = n.strip_prefix(&common);
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(NEXT))
    })
}

/// Name of the mapper that the server of a volume's share makes over a device.
pub fn name_for_server(volume: VolumeId, device: &Path) -> String {
    let device = device.file_name().unwrap_or_default();
    format!("{}-{}", name(volume), device.display())
}

/// The mapper with a name, if there is one.
pub fn find(name: &str) -> Result<Option<Mapper>> {
    let found = find_all(|n| n == name)?;
    Ok(found.into_iter().next())
}

/// The device-mapper devices, of any target, whose names begin with `prefix`.
pub fn with_prefix(prefix: &str) -> Result<Vec<Mapper>> {
    find_all(|n| n.starts_with(prefix))
}

/// The mapper of a volume over its device, whoever made it, if there is one.
pub fn over(volume: VolumeId, device: DeviceNumber) -> Result<Option<Mapper>> {
    let common = name(volume);
    let found = find_all(|n| n.starts_with(&common))?;
    Ok(found.into_iter().find(|m| m.is_over(device)))
}

/// The mappers with a wanted name, each with a device node.
fn find_all(is_wanted: impl Fn(&str) -> bool) -> Result<Vec<Mapper>> {
    let mappers = find_in(Path::new(BLOCK_DEVICES), is_wanted)?;
    for Mapper { path, .. } in &mappers {
        static_dev::provide("block", path)
            .map_err(|e| Error::system(format!("provide {}", path.display()), e))?;
    }
    Ok(mappers)
}

fn find_in(directory: &Path, is_wanted: impl Fn(&str) -> bool) -> Result<Vec<Mapper>> {
    let failed = |e| Error::system(format!("read {}", directory.display()), e);
    let entries = match std::fs::read_dir(directory) {
        Ok(entries) => entries,
        // Where there are no devices at all, there are no encrypted ones.
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(e) => return Err(failed(e)),
    };
    let mut mappers = Vec::new();
    for entry in entries {
        let entry = entry.map_err(failed)?;
        let path = entry.path();
        // Others, and such as vanish meanwhile, have no such file.
        let text = std::fs::read_to_string(path.join("dm/name")).unwrap_or_default();
        let name = text.trim_end();
        if name.is_empty() || !is_wanted(name) {
            continue;
        }
        let device = Path::new("/dev").join(entry.file_name());
        match read(&path, name, device) {
            Ok(mapper) => mappers.push(mapper),
            // That of a server goes by itself.
            Err(_) if !path.exists() => {}
            Err(error) => return Err(error),
        }
    }
    Ok(mappers)
}

fn read(directory: &Path, name: &str, device: PathBuf) -> Result<Mapper> {
    let text = |path: PathBuf| {
        std::fs::read_to_string(&path)
            .map_err(|e| Error::system(format!("read {}", path.display()), e))
    };
    let number = |path: PathBuf| {
        let text = text(path)?;
        DeviceNumber::parse(text.trim_end())
            .ok_or(Error::Internal("malformed device number in /sys"))
    };
    let slaves = directory.join("slaves");
    let below = std::fs::read_dir(&slaves)
        .map_err(|e| Error::system(format!("read {}", slaves.display()), e))?
        .flatten()
        .map(|slave| slave.path().join("dev"))
        // A fenced ublk device is removed while in use, and leaves a dangling link.
        .filter(|file| !matches!(file.try_exists(), Ok(false)))
        .map(number)
        .collect::<Result<_>>()?;
    let sectors: u64 = text(directory.join("size"))?
        .trim_end()
        .parse()
        .map_err(|_| Error::Internal("malformed device size in /sys"))?;
    Ok(Mapper {
        name: name.to_owned(),
        path: device,
        number: number(directory.join("dev"))?,
        size_bytes: sectors.saturating_mul(512),
        below,
    })
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn a_mapper_is_found_by_name_with_what_it_lies_over() {
        let dir = tempfile::tempdir().unwrap();
        let put = |path: &str, text: &str| {
            let path = dir.path().join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        };
        put("nbd0/dev", "43:0\n");
        put("dm-3/dm/name", "ashlar-x\n");
        put("dm-3/dev", "254:3\n");
        put("dm-3/size", "2048\n");
        put("dm-3/slaves/nbd0/dev", "43:0\n");
        assert!(find_in(dir.path(), |n| n == "ashlar").unwrap().is_empty());
        let found = find_in(dir.path(), |n| n == "ashlar-x").unwrap();
        let [found] = &found[..] else {
            panic!("one mapper")
        };
        assert_eq!(found.name, "ashlar-x");
        assert_eq!(found.path, Path::new("/dev/dm-3"));
        assert_eq!(found.size_bytes, 1 << 20);
        let nbd = |minor| DeviceNumber { major: 43, minor };
        assert!(found.is_over(nbd(0)) && !found.is_over(nbd(16)));
    }

    #[test]
    fn the_mapper_of_a_server_has_another_name_over_each_device_and_is_known_as_the_volumes() {
        let volume = VolumeId([7; 16]);
        let names = ["/dev/nbd0", "/dev/nbd1"].map(|d| name_for_server(volume, Path::new(d)));
        assert_ne!(names[0], names[1]);
        for name in names {
            assert!(name.starts_with(&super::name(volume)), "{name}");
            // DM_NAME_LEN, and DM_UUID_LEN with what cryptsetup puts before it.
            assert!(name.len() + "CRYPT-LUKS2--".len() + 32 < 128, "{name}");
        }
    }
}
