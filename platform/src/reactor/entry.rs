//! Operations and their completions, as both back ends see them.
#![expect(unsafe_code, reason = "operations carry pointers between threads")]

use std::io;
use std::os::fd::RawFd;

/// An operation, and the name that its completion carries.
#[derive(Clone, Copy)]
pub(super) struct Entry {
    pub op: Op,
    pub user_data: u64,
}

#[derive(Clone, Copy)]
pub(super) enum Op {
    Nop,
    /// Ends the operation with this user data, if it waits for a socket or an eventfd.
    Cancel(u64),
    Readable(RawFd),
    Writable(RawFd),
    /// Takes the counter of an eventfd that has no other reader.
    ReadCounter(RawFd, *mut u64),
    Receive(RawFd, *mut u8, u32),
    Send(RawFd, *const u8, u32),
    SendMessage(RawFd, *const libc::msghdr),
    /// The descriptor stays open as long as the ring.
    Disk(RawFd, DiskOp),
}

#[derive(Clone, Copy)]
pub(super) enum DiskOp {
    Read {
        start: *mut u8,
        length: u32,
        offset: u64,
        /// The descriptor lacks O_DIRECT.
        buffered: bool,
    },
    /// A direct write, with `RWF_` flags.
    Write {
        start: *const u8,
        length: u32,
        offset: u64,
        flags: i32,
    },
    WriteVectored {
        vectors: *const libc::iovec,
        count: u32,
        offset: u64,
        flags: i32,
        /// The descriptor lacks O_DIRECT.
        buffered: bool,
    },
    /// fdatasync.
    Sync,
    /// Starts to write dirty pages, without waiting. A length of 0 extends to the end.
    WriteOut {
        offset: u64,
        length: u32,
    },
    PunchHole {
        offset: u64,
        length: u64,
    },
    DiscardBlocks {
        offset: u64,
        length: u64,
    },
}

/// The fallocate mode of [`DiskOp::PunchHole`].
pub(super) const PUNCH_HOLE: i32 = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;

// SAFETY: only system calls use the pointers, under the contract of `Ring::push`, on any thread.
unsafe impl Send for Op {}
// SAFETY: as above.
unsafe impl Send for DiskOp {}

impl Op {
    #[inline(always)]
    pub fn user_data(self, user_data: u64) -> Entry {
        Entry {
            op: self,
            user_data,
        }
    }
}

/// The result of an operation.
#[derive(Clone, Copy, Debug)]
pub(super) struct Completion {
    pub user_data: u64,
    /// Bytes, or a negative error number.
    pub result: i32,
}

impl Completion {
    pub fn new(user_data: u64, outcome: io::Result<usize>) -> Self {
        let result = match outcome {
            // Linux transfers less than 2 GiB per call.
            Ok(count) => count as i32,
            Err(error) => -error.raw_os_error().unwrap_or(libc::EIO),
        };
        Self { user_data, result }
    }

    /// The result as `io::Result`.
    pub fn outcome(self) -> io::Result<usize> {
        usize::try_from(self.result).map_err(|_| io::Error::from_raw_os_error(-self.result))
    }
}

/// The outcome of the system call that has just returned `result`.
pub(super) fn outcome_of(result: impl TryInto<usize>) -> io::Result<usize> {
    result.try_into().map_err(|_| io::Error::last_os_error())
}
