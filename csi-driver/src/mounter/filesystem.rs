//! Looking for, making, checking and growing file systems.
//!
//! Invariants: a device that cannot be read is an error, never an empty device; nothing here decides whether a
//! device may be formatted (that is `node/format.rs`).

use std::io::{Read as _, Seek as _, SeekFrom};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::Duration;

use nbd_client::node::device::in_use;
use rustix::io::Errno;
use rustix::mount::{FsPickFlags, fsconfig_reconfigure, fsconfig_set_flag, fspick};

use super::mkfs::{self, Content};
use super::programs::{run, run_ok};
use crate::error::{Error, Result};
use crate::params::storage_class::FsType;

const PROBE_TIMEOUT: Duration = Duration::from_secs(60);
const MKFS_TIMEOUT: Duration = Duration::from_secs(600);
/// Time for e2fsck. Where there are errors it reads all metadata: hours, with hundreds of millions of files. Who stops it has the next one begin anew,
/// so that a volume that needs longer would never be mounted.
pub const CHECK_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
const GROW_TIMEOUT: Duration = Duration::from_secs(600);

/// Where every signature that blkid knows begins, or nearly.
const HEAD_BYTES: usize = 128 * 1024;

/// Where the kernel tells of each ext4 that is mounted.
const EXT4_STATE: &str = "/sys/fs/ext4";
/// Where the kernel lists the options of each mounted ext4.
const EXT4_OPTIONS: &str = "/proc/fs/ext4";

/// What is on a device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Found {
    /// No signature.
    Nothing,
    /// This one, as blkid names it.
    FileSystem(String),
    /// Something that is no file system, or more than one thing.
    Other(String),
}

/// Looks what is on a device, by reading only.
pub async fn probe(device: &Path) -> Result<Found> {
    let path = device.to_owned();
    super::blocking(move || {
        let read =
            std::fs::File::open(&path).and_then(|mut f| f.read_exact(&mut vec![0; HEAD_BYTES]));
        read.map_err(|e| Error::system(format!("read the beginning of {}", path.display()), e))
    })
    .await?;
    let device = device.to_string_lossy();
    let finished = run("blkid", &["-p", "-o", "export", &device], PROBE_TIMEOUT).await?;
    match finished.code {
        Some(0) => Ok(read_blkid(&finished.stdout)),
        Some(2) if finished.stderr.trim().is_empty() => Ok(Found::Nothing),
        Some(8) => Ok(Found::Other(
            "signatures of several file systems".to_owned(),
        )),
        _ => Err(finished.failure("blkid").into()),
    }
}

fn read_blkid(text: &str) -> Found {
    let value = |key: &str| {
        let found = text
            .lines()
            .find_map(|l| l.strip_prefix(key)?.strip_prefix('='));
        found.map(str::to_owned)
    };
    match (value("USAGE").as_deref(), value("TYPE"), value("PTTYPE")) {
        (Some("filesystem"), Some(fs), _) => Found::FileSystem(fs),
        (_, Some(other), _) => Found::Other(other),
        (_, None, Some(table)) => Found::Other(format!("a partition table ({table})")),
        (_, None, None) => Found::Other("an unknown signature".to_owned()),
    }
}

/// As [`make_over`], for a device that may not read as zeroes. `again`: it may hold an unfinished
/// file system.
pub async fn make(fs: FsType, device: &Path, options: &[String], again: bool) -> Result<()> {
    let content = match again {
        true => Content::Remains,
        false => Content::Unwritten,
    };
    make_over(content, fs, device, options).await
}

/// Creates a file system. `options` are the words of the StorageClass' `mkfsOptions`.
pub async fn make_over(
    mut content: Content,
    fs: FsType,
    device: &Path,
    options: &[String],
) -> Result<()> {
    let path = device.to_owned();
    let size_bytes = super::blocking(move || {
        let size = std::fs::File::open(&path).and_then(|mut f| f.seek(SeekFrom::End(0)));
        size.map_err(|e| Error::system(format!("read the size of {}", path.display()), e))
    })
    .await?;
    if fs == FsType::Ext4 && content == Content::Zeroes && !mke2fs_trusts_zeroes().await? {
        content = Content::Unwritten;
    }
    let words = mkfs::arguments(fs, size_bytes, content, options);
    let device = device.to_string_lossy();
    let mut arguments: Vec<&str> = words.iter().map(String::as_str).collect();
    arguments.push(&device);
    let program = match fs {
        FsType::Ext4 => "mkfs.ext4",
        FsType::Xfs => "mkfs.xfs",
    };
    run_ok(program, &arguments, MKFS_TIMEOUT).await?;
    Ok(())
}

/// Whether mke2fs supports `assume_storage_prezeroed`, which version 1.47 added.
async fn mke2fs_trusts_zeroes() -> Result<bool> {
    // It prints "mke2fs 1.47.0 (5-Feb-2023)".
    let printed = run("mkfs.ext4", &["-V"], PROBE_TIMEOUT).await?.stderr;
    let version = printed.split_whitespace().nth(1).unwrap_or_default();
    let numbers = version
        .split(['.', '-'])
        .map_while(|n| n.parse::<u32>().ok());
    Ok(numbers.ge([1_u32, 47]))
}

/// Checks a file system that is not mounted, and repairs what can be repaired without asking.
pub async fn check(fs: FsType, device: &Path) -> Result<()> {
    // XFS replays its log when it is mounted, and has nothing to check before that.
    if fs == FsType::Xfs || is_mounted_well(device).await? {
        return Ok(());
    }
    let text = device.to_string_lossy();
    tracing::info!(device = %text, "checking the file system");
    let finished = run("e2fsck", &["-p", &text], CHECK_TIMEOUT).await?;
    match finished.code {
        // 1: repaired; 2: repaired, and a reboot would be needed were it the root.
        Some(0) => Ok(()),
        Some(1..=3) => {
            tracing::warn!(device = %text, output = finished.stdout.trim(), "e2fsck repaired a file system");
            Ok(())
        }
        Some(code) if code & 4 != 0 => Err(Error::Precondition(format!(
            "the file system on {text} has errors that e2fsck cannot repair automatically; \
             attach the volume to a node (`nbd-client attach`) and run `e2fsck -f` manually: \
             {}",
            finished.failure("e2fsck")
        ))),
        _ => Err(finished.failure("e2fsck").into()),
    }
}

/// Whether a device is in use, and its ext4 met no error: e2fsck would refuse it, and it can be mounted once more as it is. Pods have it where only its
/// staging mount is gone; or a container that got the host's mounts when it began keeps this one, in a namespace that is not seen from here.
async fn is_mounted_well(device: &Path) -> Result<bool> {
    let device = device.to_owned();
    super::blocking(move || {
        let doing = || format!("check whether {} is in use", device.display());
        let is_used = in_use(&device).map_err(|e| Error::system(doing(), e))?;
        Ok(is_used && ext4_errors(Path::new(EXT4_STATE), &device) == 0)
    })
    .await
}

/// Whether a mounted file system met an error since it was checked. Most I/O errors leave ext4 without writes, and xfs without anything, until it is
/// mounted anew; newer kernels show neither as read-only.
pub async fn met_error(device: &Path, mounted_at: &Path) -> Result<bool> {
    let (device, mounted_at) = (device.to_owned(), mounted_at.to_owned());
    super::blocking(move || {
        let is_shut = |e: std::io::Error| e.raw_os_error() == Some(Errno::IO.raw_os_error());
        let counted = ext4_errors(Path::new(EXT4_STATE), &device) > 0;
        Ok(counted || std::fs::File::open(&mounted_at).is_err_and(is_shut))
    })
    .await
}

/// Errors of the ext4 on a device; 0 if it has another file system.
fn ext4_errors(state: &Path, device: &Path) -> u64 {
    let name = device.file_name().unwrap_or_default();
    let count = std::fs::read_to_string(state.join(name).join("errors_count"));
    count.map_or(0, |text| text.trim_end().parse().unwrap_or(0))
}

/// Makes a mounted file system as large as its device; does nothing if it is.
pub async fn grow(fs: FsType, device: &Path, mounted_at: &Path) -> Result<()> {
    match fs {
        FsType::Ext4 => grow_ext4(device, mounted_at).await?,
        FsType::Xfs => {
            let target = mounted_at.to_string_lossy();
            run_ok("xfs_growfs", &["-d", &target], GROW_TIMEOUT).await?;
        }
    }
    Ok(())
}

/// Discards the free space of a mounted file system.
pub async fn trim(mounted_at: &Path) -> Result<()> {
    const TIMEOUT: Duration = Duration::from_secs(3600);
    let path = mounted_at.to_string_lossy();
    // Blocks of deleted files count as free only after a journal commit.
    let synced = run("sync", &["--file-system", &path], TIMEOUT).await?;
    if synced.code != Some(0) {
        return Err(synced.failure("sync").into());
    }
    let finished = run("fstrim", &[&path], TIMEOUT).await?;
    match finished.code {
        Some(0) => Ok(()),
        _ if finished.stderr.contains("not supported") => Err(Error::Precondition(
            "the volume does not accept discards; an encrypted one needs encryptionDiscard in its StorageClass".to_owned(),
        )),
        _ => Err(finished.failure("fstrim").into()),
    }
}

/// With `noinit_itable` the kernel zeroes the new inode tables during the resize. With `init_itable`
/// it leaves them to a background thread, which `noinit_itable` then stops.
async fn grow_ext4(device: &Path, mounted_at: &Path) -> Result<()> {
    let path = device.to_owned();
    let is_thin = super::blocking(move || {
        let name = path.file_name().unwrap_or_default();
        let options = std::fs::read_to_string(Path::new(EXT4_OPTIONS).join(name).join("options"));
        let is_thin = options.is_ok_and(|text| text.lines().any(|o| o == "noinit_itable"));
        let failed = |e| Error::system(format!("read the superblock of {}", path.display()), e);
        Ok(is_thin && ext4_can_grow(&path).map_err(failed)?)
    })
    .await?;
    if is_thin {
        set_option(mounted_at, "init_itable").await;
    }
    let grown = run_ok("resize2fs", &[&device.to_string_lossy()], GROW_TIMEOUT).await;
    if is_thin {
        set_option(mounted_at, "noinit_itable").await;
    }
    grown?;
    Ok(())
}

/// Whether a device is larger than its ext4.
fn ext4_can_grow(device: &Path) -> std::io::Result<bool> {
    const SUPERBLOCK: u64 = 1024;
    let mut file = std::fs::File::open(device)?;
    let device_bytes = file.seek(SeekFrom::End(0))?;
    let field = |offset: u64| {
        let mut bytes = [0; 4];
        let read = file.read_exact_at(&mut bytes, SUPERBLOCK + offset);
        read.map(|()| u32::from_le_bytes(bytes))
    };
    // s_blocks_count_hi, s_blocks_count_lo and s_log_block_size.
    let blocks = (u64::from(field(0x150)?) << 32) | u64::from(field(0x4)?);
    let device_blocks = (device_bytes / 1024).checked_shr(field(0x18)?);
    Ok(device_blocks > Some(blocks))
}

/// Sets one option of a mounted file system and keeps the others. A failure only costs space.
async fn set_option(mounted_at: &Path, option: &'static str) {
    let path = mounted_at.to_owned();
    let set = super::blocking(move || {
        let reconfigure = || {
            let context = fspick(rustix::fs::CWD, &path, FsPickFlags::FSPICK_CLOEXEC)?;
            fsconfig_set_flag(&context, option)?;
            fsconfig_reconfigure(&context)
        };
        reconfigure().map_err(|e| Error::system(format!("set {option} on {}", path.display()), e))
    });
    if let Err(error) = set.await {
        tracing::warn!(%error, "new inode tables will take space on the disks");
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn what_blkid_says_is_read() {
        let ext4 = "DEVNAME=/dev/nbd0\nUUID=1\nBLOCK_SIZE=4096\nTYPE=ext4\nUSAGE=filesystem\n";
        assert_eq!(read_blkid(ext4), Found::FileSystem("ext4".into()));
        let luks = "DEVNAME=/dev/nbd0\nTYPE=crypto_LUKS\nUSAGE=crypto\n";
        assert_eq!(read_blkid(luks), Found::Other("crypto_LUKS".into()));
        let table = "DEVNAME=/dev/nbd0\nPTUUID=1\nPTTYPE=gpt\n";
        assert_eq!(
            read_blkid(table),
            Found::Other("a partition table (gpt)".into())
        );
        assert!(matches!(read_blkid(""), Found::Other(_)));
    }

    #[test]
    fn errors_of_ext4_are_those_of_its_device() {
        let dir = tempfile::tempdir().unwrap();
        for (name, count) in [("nbd0", "0\n"), ("dm-3", "2\n")] {
            std::fs::create_dir(dir.path().join(name)).unwrap();
            std::fs::write(dir.path().join(name).join("errors_count"), count).unwrap();
        }
        let errors = ["nbd0", "dm-3", "nbd1"].map(|name| {
            let device = Path::new("/dev").join(name);
            ext4_errors(dir.path(), &device)
        });
        assert_eq!(errors, [0, 2, 0]);
    }

    #[tokio::test]
    async fn a_device_that_cannot_be_read_is_no_empty_device() {
        let dir = tempfile::tempdir().unwrap();
        assert!(probe(&dir.path().join("absent")).await.is_err());
        let short = dir.path().join("short");
        std::fs::write(&short, "x").unwrap();
        assert!(probe(&short).await.is_err());
    }
}
