//! What the host makes of a volume's contents: partitions, and the devices that hold them
//! (docs/internals/attachments.md, "Guests").
//!
//! Invariant: only logical volumes that nothing has open are removed, and only all of them at once.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::run_child;

/// The host's directory, also from a container in the host's PID namespace.
const UDEV: &str = "/proc/1/root/run/udev";
/// After 60-persistent-storage has probed a device, and before any rule activates it.
const RULES_FILE: &str = "61-ashlar-guest.rules";
const RULES: &str = include_str!("guest.rules");

/// Keeps the host's udev from activating what is in volumes, until the next reboot.
pub(in crate::node) fn install_udev_rules() {
    let (udev, rules) = (Path::new(UDEV), Path::new(UDEV).join("rules.d"));
    let file = rules.join(RULES_FILE);
    if !udev.join("control").exists() || fs::read(&file).is_ok_and(|text| text == RULES.as_bytes())
    {
        return;
    }
    let write = || ashlar_platform::fs::replace(&file, RULES.as_bytes(), 0o644);
    match fs::create_dir_all(&rules).and_then(|()| write()) {
        Ok(()) => tracing::info!(file = RULES_FILE, "installed udev rules on the host"),
        Err(error) => {
            tracing::warn!(%error, "cannot install udev rules; the host may activate the LVM or RAID in a volume");
        }
    }
}

fn sysfs(device: &Path) -> PathBuf {
    Path::new("/sys/block").join(device.file_name().unwrap_or_default())
}

fn children(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.map(|entry| entry.path())
}

fn partitions(disk: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    children(disk).filter(|child| child.join("partition").exists())
}

fn attribute(device: &Path, name: &str) -> Option<String> {
    Some(
        fs::read_to_string(device.join(name))
            .ok()?
            .trim()
            .to_owned(),
    )
}

/// The devices on top of one or of its partitions, each after those that hold it in turn.
fn collect_holders(device: &Path, all: &mut Vec<PathBuf>) {
    let parts = partitions(device).chain([device.to_owned()]);
    let holders = parts.flat_map(|part| children(&part.join("holders")));
    for holder in holders.filter_map(|link| link.canonicalize().ok()) {
        collect_holders(&holder, all);
        if !all.contains(&holder) {
            all.push(holder);
        }
    }
}

fn holders(device: &Path) -> Vec<PathBuf> {
    let mut all = Vec::new();
    collect_holders(&sysfs(device), &mut all);
    all
}

/// The nodes of the devices that hold a volume's device, such as `/dev/mapper/guest-root`.
pub(in crate::node) fn holder_names(device: &Path) -> Vec<String> {
    let name = |holder: &PathBuf| match attribute(holder, "dm/name") {
        Some(name) => format!("/dev/mapper/{name}"),
        None => format!("/dev/{}", holder.file_name().unwrap_or_default().display()),
    };
    holders(device).iter().map(name).collect()
}

/// The name of a logical volume that only other devices have open.
fn idle_logical_volume(holder: &Path) -> Option<String> {
    attribute(holder, "dm/uuid").filter(|uuid| uuid.starts_with("LVM-"))?;
    let name = attribute(holder, "dm/name")?;
    let info = ["info", "--columns", "--noheadings", "--options=open", &name];
    let opens = Command::new("dmsetup").args(info).output().ok()?.stdout;
    let opens: usize = String::from_utf8_lossy(&opens).trim().parse().ok()?;
    (opens == children(&holder.join("holders")).count()).then_some(name)
}

/// Removes the logical volumes and partitions that the host has found on a device in spite of the
/// rules, unless one is in use. Blocks.
pub(in crate::node) fn release(device: &Path) -> io::Result<()> {
    let holders = holders(device);
    let idle: Option<Vec<_>> = holders.iter().map(|h| idle_logical_volume(h)).collect();
    let Some(idle) = idle else {
        return Ok(());
    };
    for name in idle {
        run_child(Command::new("dmsetup").args(["remove", "--noudevsync", &name]))?;
        tracing::warn!(name, device = %device.display(), "deactivated an unused logical volume that the host had activated");
    }
    // They would outlive the device's connection, and describe the next volume.
    if partitions(&sysfs(device)).next().is_some() && !super::in_use(device)? {
        run_child(Command::new("partx").arg("--delete").arg(device))?;
    }
    Ok(())
}
