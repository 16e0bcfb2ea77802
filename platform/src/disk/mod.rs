//! Disk I/O commands and completions, shared by the reactor and the simulator.
//!
//! Invariants:
//! - Offsets and lengths are multiples of the logical sector size (512 or 4096). Buffers not
//!   aligned to 4096 are copied first. So are those of large writes, which are faster from
//!   contiguous memory.
//! - A completed Write survives a process crash (see [`Persistence`]). It survives power loss only
//!   once a Sync *submitted* after that completion has completed.
//! - A write of one logical sector is atomic at power loss and does not affect its neighbours.

mod backing;
#[cfg(feature = "disk-faults")]
mod faults;
mod file;
mod media;
mod sequence;

use std::io;

use bytes::Bytes;
use smallvec::SmallVec;

pub use backing::{Backing, disable_copy_on_write};
#[cfg(feature = "disk-faults")]
pub(crate) use faults::DiskFaults;
pub use file::{DiskFile, DiskOpenError, OpenOptions};
pub(crate) use file::{discard_blocks, discard_is_unsupported};
pub use media::Media;
pub use sequence::sequence;

/// Pairs a completion with its command; chosen by the store.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
pub struct IoToken(pub u64);

/// When a write is complete.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Persistence {
    /// When it outlives the process: it may still be in the kernel's page cache.
    Process,
    /// When the device has it, perhaps in its volatile cache.
    Device,
    /// When these bytes are on stable storage (RWF_DSYNC); says nothing of other writes.
    Stable,
}

/// What a store asks of its disk.
#[derive(Clone, Debug)]
pub enum DiskCommand {
    /// Read `length` bytes at `offset`.
    Read {
        /// Pairs the completion.
        token: IoToken,
        /// Bytes from the start.
        offset: u64,
        /// Bytes to read.
        length: usize,
    },
    /// Write the buffers one after the other at `offset`.
    Write {
        /// Pairs the completion.
        token: IoToken,
        /// Bytes from the start.
        offset: u64,
        /// What to write.
        data: SmallVec<[Bytes; 4]>,
        /// When it is complete.
        until: Persistence,
    },
    /// fdatasync.
    Sync {
        /// Pairs the completion.
        token: IoToken,
    },
    /// Tell the device that a range's contents are no longer needed (BLKDISCARD or punch hole); advisory.
    Discard {
        /// Pairs the completion.
        token: IoToken,
        /// Bytes from the start.
        offset: u64,
        /// Bytes to discard.
        length: u64,
    },
}

/// What became of a command.
#[derive(Debug)]
pub struct DiskCompletion {
    /// The command's token.
    pub token: IoToken,
    /// The bytes of a Read (exactly as many as asked for; fewer is an error), empty otherwise.
    pub result: io::Result<Bytes>,
}
