//! The programs of util-linux that find, attach and mount file systems.
//!
//! Invariant: a program runs to its end, also after Ctrl-C, so that its result can be undone.

use std::collections::HashMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};

use ashlar_platform::terminal;
use rustix::mount::MountFlags;
use tokio::process::Command;

use crate::error::{CliError, Result};

/// Large reads need fewer requests per byte. The kernel never reads beyond the end of a file.
const READ_AHEAD_KIB: &str = "8192";
/// The unit of partx, whatever the sector size.
const PARTX_SECTOR: u64 = 512;

/// A range of an image or device.
#[derive(Clone, Copy)]
pub(super) struct Region<'a> {
    pub path: &'a Path,
    pub offset: u64,
    pub length: u64,
}

/// The contents of a region, according to blkid.
pub(super) enum Contents {
    FileSystem(String),
    Luks,
    /// Such as swap, or a member of LVM or RAID.
    Other(String),
    Unknown,
}

/// Runs a program, whatever its exit code.
async fn output(command: &mut Command) -> Result<Output> {
    let output = command.stdin(Stdio::null()).process_group(0).output().await;
    output.map_err(|error| {
        let program = command.as_std().get_program().display();
        CliError::error(format!("cannot run {program}: {error}")).hint("install util-linux")
    })
}

/// Runs a program that must succeed, and returns its output.
async fn run(command: &mut Command) -> Result<String> {
    let output = output(command).await?;
    match output.status.success() {
        true => Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned()),
        false => Err(CliError::error(format!(
            "{} failed: {}",
            command.as_std().get_program().display(),
            String::from_utf8_lossy(&output.stderr).trim()
        ))),
    }
}

/// Probes a region, or all of a device if its length is 0.
pub(super) async fn probe(region: Region<'_>) -> Result<Contents> {
    let mut blkid = Command::new("blkid");
    blkid.args(["--probe", "--output=export", "--no-part-details"]);
    blkid.arg(format!("--offset={}", region.offset));
    blkid.arg(format!("--size={}", region.length));
    // The search for ZFS labels alone would download a megabyte.
    blkid.arg("--match-types=nozfs_member");
    let found = output(blkid.arg(region.path)).await?;
    let text = String::from_utf8_lossy(&found.stdout);
    let tags: HashMap<_, _> = text.lines().filter_map(|l| l.split_once('=')).collect();
    Ok(match (tags.get("TYPE"), tags.get("USAGE")) {
        (Some(&"crypto_LUKS"), _) => Contents::Luks,
        (Some(kind), Some(&"filesystem")) => Contents::FileSystem((*kind).to_owned()),
        (Some(kind), _) => Contents::Other((*kind).to_owned()),
        (None, _) => Contents::Unknown,
    })
}

/// The numbered partitions that lie within a disk. There are none without a partition table.
pub(super) async fn partitions(
    disk: Region<'_>,
    sector_bytes: u32,
) -> Result<Vec<(u32, Region<'_>)>> {
    let mut partx = Command::new("partx");
    partx.args(["--raw", "--noheadings", "--output=NR,START,SECTORS"]);
    partx.arg(format!("--sector-size={sector_bytes}"));
    let found = output(partx.arg("-").arg(disk.path)).await?;
    let parse = |line: &str| {
        let mut fields = line.split(' ');
        let number = fields.next()?.parse().ok()?;
        let mut bytes = || {
            fields
                .next()?
                .parse::<u64>()
                .ok()?
                .checked_mul(PARTX_SECTOR)
        };
        let (offset, length) = (bytes()?, bytes()?);
        let region = Region {
            path: disk.path,
            offset,
            length: length.min(disk.length.checked_sub(offset)?),
        };
        (region.length > 0).then_some((number, region))
    };
    let text = String::from_utf8_lossy(&found.stdout);
    Ok(text.lines().filter_map(parse).collect())
}

/// Attaches a region to a loop device.
pub(super) async fn attach(region: Region<'_>, sector_bytes: u32) -> Result<PathBuf> {
    let mut losetup = Command::new("losetup");
    losetup.args(["--find", "--show", "--direct-io=on"]);
    losetup.arg(format!("--sector-size={sector_bytes}"));
    losetup.arg(format!("--offset={}", region.offset));
    losetup.arg(format!("--sizelimit={}", region.length));
    Ok(run(losetup.arg(region.path)).await?.into())
}

/// Makes the kernel detach a loop device as soon as it is unused.
pub(super) async fn detach_after_use(device: &Path) -> Result<()> {
    let mut losetup = Command::new("losetup");
    run(losetup.arg("--detach").arg(device)).await.map(drop)
}

/// Mounts a file system read-only. The device is writable, so the kernel replays the journal.
pub(super) async fn mount(device: &Path, kind: &str, directory: &Path) -> Result<()> {
    let options = match kind {
        // The superblock may ask for a panic.
        "ext2" | "ext3" | "ext4" => "ro,nosuid,nodev,errors=continue",
        // The volume, or another backup of it, may be mounted here too.
        "xfs" => "ro,nosuid,nodev,nouuid",
        _ => "ro,nosuid,nodev",
    };
    let mut mount = Command::new("mount");
    mount.args(["--types", kind, "--options", options]);
    run(mount.arg(device).arg(directory)).await?;
    // An absolute link would make `cp` hand out a file of the host. Older util-linux lacks the option.
    let flags = MountFlags::RDONLY | MountFlags::NOSUID | MountFlags::NODEV;
    let flags = flags | MountFlags::BIND | MountFlags::NOSYMFOLLOW;
    if let Err(error) = rustix::mount::mount_remount(directory, flags, "") {
        terminal::warn(&format!(
            "symbolic links may lead to this host's files: {error}"
        ));
    }
    Ok(())
}

/// The raised read-ahead of a mounted device. Dropping it restores the old one, which a loop device
/// would otherwise pass on to its next user.
pub(super) struct ReadAhead {
    setting: String,
    old: String,
}

impl ReadAhead {
    /// `None` unless sysfs is writable.
    pub fn raise(device: &Path) -> Option<Self> {
        let number = device.metadata().ok()?.rdev();
        let (major, minor) = (rustix::fs::major(number), rustix::fs::minor(number));
        let setting = format!("/sys/dev/block/{major}:{minor}/queue/read_ahead_kb");
        let old = std::fs::read_to_string(&setting).ok()?;
        std::fs::write(&setting, READ_AHEAD_KIB).ok()?;
        Some(Self { setting, old })
    }
}

impl Drop for ReadAhead {
    fn drop(&mut self) {
        if std::fs::read_to_string(&self.setting).is_ok_and(|now| now.trim() == READ_AHEAD_KIB) {
            let _ = std::fs::write(&self.setting, &self.old);
        }
    }
}

/// Mounts a small tmpfs, for the mount points of partitions.
pub(super) async fn mount_tmpfs(directory: &Path) -> Result<()> {
    let mut mount = Command::new("mount");
    mount.args(["--types=tmpfs", "--options=size=64k,mode=755,nosuid,nodev"]);
    run(mount.arg("ashlar-backup").arg(directory))
        .await
        .map(drop)
}

/// Unmounts a directory and everything below it, even if files are open.
pub(super) async fn unmount(directory: &Path) -> Result<()> {
    let mut umount = Command::new("umount");
    run(umount.arg("--lazy").arg(directory)).await.map(drop)
}
