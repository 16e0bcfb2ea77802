//! Direct reads and writes through Linux AIO, which needs no thread per transfer.
//!
//! Invariants:
//! - Every transfer has `RWF_NOWAIT`. One that would block, or that AIO refuses, goes to the pool.
//! - The kernel holds a transfer's file until it ends, and with the file the disk's lock.

use std::collections::VecDeque;
use std::io;
use std::os::fd::AsRawFd as _;
use std::thread;

use smallvec::SmallVec;

use super::Job;
use crate::reactor::Waker;
use crate::reactor::entry::{Completion, DiskOp, outcome_of};
use crate::reactor::slab::Slab;

/// Transfers in the kernel. They count against the machine's `fs.aio-max-nr`, 65,536 by default.
const DEPTH: usize = 256;
/// Transfers per `io_submit`.
const BATCH: usize = 32;

// From linux/aio_abi.h.
const IOCB_CMD_PREAD: u16 = 0;
const IOCB_CMD_PWRITE: u16 = 1;
const IOCB_CMD_PWRITEV: u16 = 8;
const IOCB_FLAG_RESFD: u32 = 1;

/// `struct iocb`.
#[repr(C)]
#[derive(Clone, Copy, Default)]
struct Iocb {
    data: u64,
    #[cfg(target_endian = "little")]
    key: u32,
    rw_flags: i32,
    #[cfg(target_endian = "big")]
    key: u32,
    opcode: u16,
    priority: i16,
    fd: i32,
    buffer: u64,
    count: u64,
    offset: u64,
    reserved: u64,
    flags: u32,
    eventfd: i32,
}

/// `struct io_event`.
#[repr(C)]
struct IoEvent {
    data: u64,
    iocb: u64,
    result: i64,
    result2: i64,
}

pub(super) struct Aio {
    /// Zero until the first transfer.
    context: libc::c_ulong,
    /// The kernel denies AIO, or the disk lacks `RWF_NOWAIT`.
    is_unsupported: bool,
    signal: Waker,
    /// Queued and submitted transfers.
    jobs: Slab<Job>,
    queued: VecDeque<Iocb>,
    events: Vec<IoEvent>,
}

impl Aio {
    /// The kernel writes to `signal` after each transfer.
    pub fn new(signal: Waker) -> Self {
        Self {
            context: 0,
            is_unsupported: false,
            signal,
            jobs: Slab::default(),
            queued: VecDeque::new(),
            events: Vec::new(),
        }
    }

    fn submitted(&self) -> usize {
        self.jobs.len() - self.queued.len()
    }

    /// Queues a direct transfer. Any other job goes to `blocking`.
    pub fn push(&mut self, job: Job, blocking: &mut Vec<Job>) {
        let (opcode, buffer, count, offset, flags) = match job.op {
            DiskOp::Read {
                start,
                length,
                offset,
                buffered: false,
            } => (IOCB_CMD_PREAD, start as u64, length, offset, 0),
            DiskOp::Write {
                start,
                length,
                offset,
                flags,
            } => (IOCB_CMD_PWRITE, start as u64, length, offset, flags),
            DiskOp::WriteVectored {
                vectors,
                count,
                offset,
                flags,
                buffered: false,
            } => (IOCB_CMD_PWRITEV, vectors as u64, count, offset, flags),
            _ => return blocking.push(job),
        };
        if !self.set_up() {
            return blocking.push(job);
        }
        self.queued.push_back(Iocb {
            data: self.jobs.insert(job).0.into(),
            rw_flags: flags | libc::RWF_NOWAIT,
            opcode,
            fd: job.fd,
            buffer,
            count: count.into(),
            offset,
            flags: IOCB_FLAG_RESFD,
            eventfd: self.signal.descriptor().as_raw_fd(),
            ..Iocb::default()
        });
    }

    /// Creates the context on first use. Returns whether AIO is usable.
    fn set_up(&mut self) -> bool {
        if self.context == 0 && !self.is_unsupported {
            // SAFETY: the kernel writes the context's id to the pointer.
            let result = unsafe { libc::syscall(libc::SYS_io_setup, DEPTH, &raw mut self.context) };
            if let Err(error) = outcome_of(result) {
                tracing::info!(%error, "Linux AIO is unavailable; threads run all disk I/O");
                self.is_unsupported = true;
            }
        }
        !self.is_unsupported
    }

    /// Submits queued transfers, up to the depth.
    pub fn submit(&mut self, blocking: &mut Vec<Job>) {
        while !self.queued.is_empty() && self.submitted() < DEPTH {
            let count = BATCH.min(DEPTH - self.submitted());
            let batch = self.queued.iter_mut().take(count);
            let batch: SmallVec<[*mut Iocb; BATCH]> = batch.map(std::ptr::from_mut).collect();
            // SAFETY: the kernel copies the control blocks, and a job's memory outlives the job.
            let result = unsafe {
                libc::syscall(
                    libc::SYS_io_submit,
                    self.context,
                    batch.len(),
                    batch.as_ptr(),
                )
            };
            match outcome_of(result) {
                Ok(count) => drop(self.queued.drain(..count)),
                // The error is that of the first transfer. If it is real, the pool gets it too.
                Err(error) => {
                    self.is_unsupported |= error.raw_os_error() == Some(libc::EOPNOTSUPP);
                    let refused = self.queued.pop_front();
                    blocking.extend(refused.and_then(|iocb| self.jobs.remove(iocb.data as u32)));
                }
            }
        }
    }

    /// Takes all transfers that have ended, without waiting.
    pub fn reap(
        &mut self,
        completed: &mut VecDeque<Completion>,
        blocking: &mut Vec<Job>,
    ) -> io::Result<()> {
        if self.submitted() == 0 {
            return Ok(());
        }
        self.events.reserve(DEPTH);
        let (events, now) = (self.events.as_mut_ptr(), rustix::event::Timespec::default());
        // SAFETY: `events` has space for `DEPTH` entries, and `now` outlives the call.
        let result = unsafe {
            libc::syscall(
                libc::SYS_io_getevents,
                self.context,
                0_usize,
                DEPTH,
                events,
                &raw const now,
            )
        };
        match outcome_of(result) {
            // SAFETY: the kernel has written that many.
            Ok(count) => unsafe { self.events.set_len(count) },
            // The kernel reports a signal only if no transfer has ended.
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
        for event in self.events.drain(..) {
            let Some(job) = self.jobs.remove(event.data as u32) else {
                continue;
            };
            let (user_data, result) = (job.user_data, event.result as i32);
            self.is_unsupported |= -result == libc::EOPNOTSUPP;
            match -result {
                libc::EAGAIN | libc::EOPNOTSUPP => blocking.push(job),
                _ => completed.push_back(Completion { user_data, result }),
            }
        }
        Ok(())
    }
}

impl Drop for Aio {
    fn drop(&mut self) {
        let context = self.context;
        // SAFETY: the call names no memory, and nothing uses the context afterwards.
        let destroy = move || unsafe { libc::syscall(libc::SYS_io_destroy, context) };
        if self.submitted() > 0 {
            // The call waits for the hung disk. Without a thread, the context lasts until the exit.
            let _ = thread::Builder::new()
                .name("aio-destroy".to_owned())
                .spawn(destroy);
        } else if context != 0 {
            destroy();
        }
    }
}
