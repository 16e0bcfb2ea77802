//! Discards on block devices before Linux 6.12, whose io_uring has none.
//!
//! The BLKDISCARD ioctl blocks, so a thread runs it and writes the outcome to an eventfd, which the
//! ring reads. Punching a hole would not do: on a device it needs WRITE ZEROES, which SATA lacks.
//!
//! Invariant: the thread shares the descriptor that holds the disk's lock, so no successor can open
//! the disk before the discard has ended.

use std::io;
use std::os::fd::{AsFd as _, AsRawFd as _, OwnedFd};
use std::thread;

use rustix::event::{EventfdFlags, eventfd};

use super::entry::Op;
use crate::disk::{DiskFile, discard_blocks};

/// The outcome of a discard that succeeded. Any other value is an error number.
const SUCCESS: u64 = 1 << 32;

/// One discard in flight.
pub(super) struct DiscardIoctl {
    done: OwnedFd,
    outcome: Box<u64>,
}

impl DiscardIoctl {
    pub fn start(file: &DiskFile, offset: u64, length: u64) -> io::Result<Self> {
        let device = file.as_fd().try_clone_to_owned()?;
        let done = eventfd(0, EventfdFlags::CLOEXEC)?;
        let signal = done.try_clone()?;
        let discard = move || {
            let outcome = match discard_blocks(device.as_fd(), offset, length) {
                Ok(()) => SUCCESS,
                Err(error) => error.raw_os_error().unwrap_or(libc::EIO) as u64,
            };
            // First, because the disk may be closed and reopened as soon as this completes.
            drop(device);
            // One write cannot overflow an eventfd.
            let _ = rustix::io::write(signal, &outcome.to_ne_bytes());
        };
        thread::Builder::new()
            .name("discard".to_owned())
            .spawn(discard)?;
        let outcome = Box::new(0);
        Ok(Self { done, outcome })
    }

    /// The entry that completes with the discard. It names memory of `self`.
    pub fn entry(&mut self) -> Op {
        Op::ReadCounter(self.done.as_raw_fd(), &raw mut *self.outcome)
    }

    /// The result, once the entry has completed.
    pub fn result(&self) -> io::Result<()> {
        match *self.outcome {
            SUCCESS => Ok(()),
            error => Err(io::Error::from_raw_os_error(error as i32)),
        }
    }
}
