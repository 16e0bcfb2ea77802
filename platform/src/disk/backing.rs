//! The way in which a file system stores a disk file.

use std::io;
use std::os::fd::AsFd;

use rustix::fs::IFlags;

// File system types of statfs(2).
const TMPFS: u32 = 0x0102_1994;
const RAMFS: u32 = 0x8584_58f6;
const BTRFS: u32 = 0x9123_683e;
const BCACHEFS: u32 = 0xca45_1a4e;
const ZFS: u32 = 0x2fc1_2fc1;
/// FS_COMPR_FL and FS_NOCOMP_FL of linux/fs.h. btrfs refuses NOCOW beside either.
const COMPRESSION: IFlags = IFlags::from_bits_retain(0x4 | 0x400);

/// Where an overwrite of a regular file goes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Backing {
    /// To the blocks that the file has.
    InPlace,
    /// To new blocks. Preallocation reserves nothing, and the file can take more than its size.
    CopyOnWrite,
    /// To memory, which a reboot erases.
    Memory,
}

impl Backing {
    /// The backing of an open file or directory.
    ///
    /// # Errors
    /// Those of fstatfs.
    pub fn of(file: impl AsFd) -> io::Result<Self> {
        Ok(match rustix::fs::fstatfs(&file)?.f_type as u32 {
            TMPFS | RAMFS => Self::Memory,
            BTRFS | BCACHEFS | ZFS if !is_nocow(&file) => Self::CopyOnWrite,
            _ => Self::InPlace,
        })
    }
}

fn is_nocow(file: impl AsFd) -> bool {
    rustix::fs::ioctl_getflags(file).is_ok_and(|flags| flags.contains(IFlags::NOCOW))
}

/// Requests overwrites in place, as `chattr +C` does. It has an effect only on an empty file, and
/// only on btrfs, which may be below an overlay. [`Backing::of`] shows the result.
pub fn disable_copy_on_write(file: impl AsFd) {
    let Ok(flags) = rustix::fs::ioctl_getflags(&file) else {
        return;
    };
    let plain = flags.difference(COMPRESSION);
    // Other file systems refuse or ignore the flag.
    if plain != flags {
        let _ = rustix::fs::ioctl_setflags(&file, plain);
    }
    let _ = rustix::fs::ioctl_setflags(&file, plain | IFlags::NOCOW);
}
