//! The thread of a queue: fetches requests, copies their data, and commits their results.
//!
//! One `io_uring_enter` carries the copies and commits of a whole batch.
//!
//! Invariants:
//! - A tag has at most one operation in the ring, so the submission queue cannot overflow.
//! - The buffer of a copy stays in its slot until the copy completes.
//! - A request succeeds only after all of its data was copied.
//! - Reads and writes have separate [`Window`]s, so that throttled writes do not delay reads.
#![expect(unsafe_code, reason = "io_uring submission and the descriptor mapping")]

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd as _, BorrowedFd};
use std::time::Duration;

use io_uring::types::{Fd, SubmitArgs, Timespec};
use io_uring::{IoUring, cqueue, opcode, squeue};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;
use rustix::mm::{MapFlags, ProtFlags, mmap, munmap};
use rustix::thread::{CapabilitySet, capabilities, set_capabilities};

use super::QUEUE_DEPTH;
use super::abi::{self, IoDesc};
use super::mailbox::{Completion, Mailbox, Operation, ReadData, Request, Tag};

/// See [`Window`].
const WINDOW_BYTES: u32 = 8 * 1024 * 1024;
/// After this long without work the thread sleeps in `poll`, which does not count as iowait.
const IDLE_AFTER: Duration = Duration::from_millis(10);
/// The user data of the doorbell's poll. That of other operations is their tag.
const DOORBELL: u64 = u64::MAX;

#[derive(Default)]
enum Stage {
    /// The kernel owns the tag.
    #[default]
    Fetching,
    /// The request waits in a window, or the consumer has it.
    Pending,
    CopyingWrite(Vec<u8>),
    CopyingRead {
        _data: ReadData,
    },
}

#[derive(Default)]
struct Slot {
    stage: Stage,
    request: IoDesc,
    /// Points into the data of [`Stage::CopyingRead`].
    vectors: Vec<libc::iovec>,
}

/// Bounds the memory of one direction. Further requests wait with their data in the kernel.
#[derive(Default)]
struct Window {
    bytes: u32,
    waiting: VecDeque<(Tag, u32)>,
}

impl Window {
    fn admit(&mut self) -> Option<Tag> {
        if self.bytes >= WINDOW_BYTES {
            return None;
        }
        let (tag, length) = self.waiting.pop_front()?;
        self.bytes += length;
        Some(tag)
    }
}

/// The kernel's request descriptors, one per tag.
struct Descriptors(*mut IoDesc);

impl Descriptors {
    const BYTES: usize = QUEUE_DEPTH as usize * size_of::<IoDesc>();

    fn map(file: &File) -> io::Result<Self> {
        let (anywhere, flags) = (std::ptr::null_mut(), MapFlags::SHARED);
        // SAFETY: a new mapping at an address of the kernel's choice overlaps nothing.
        let start = unsafe { mmap(anywhere, Self::BYTES, ProtFlags::READ, flags, file, 0) }?;
        Ok(Self(start.cast()))
    }

    fn get(&self, tag: Tag) -> IoDesc {
        assert!(tag < QUEUE_DEPTH);
        // SAFETY: the entry is within the mapping, and every bit pattern is valid.
        unsafe { self.0.add(tag.into()).read_volatile() }
    }
}

impl Drop for Descriptors {
    fn drop(&mut self) {
        // SAFETY: this value owns the mapping, and hands out only copies.
        let _ = unsafe { munmap(self.0.cast(), Self::BYTES) };
    }
}

pub(super) struct Server<'a> {
    ring: &'a mut IoUring,
    file: &'a File,
    mailbox: &'a Mailbox,
    notify: &'a dyn Fn(),
    descriptors: Descriptors,
    slots: Vec<Slot>,
    reads: Window,
    writes: Window,
    copies_in_flight: usize,
    /// Requests for the consumer, found in this loop iteration.
    batch: VecDeque<Request>,
}

impl<'a> Server<'a> {
    /// Makes the calling thread the device's server.
    pub fn start(
        ring: &'a mut IoUring,
        file: &'a File,
        mailbox: &'a Mailbox,
        notify: &'a dyn Fn(),
    ) -> io::Result<Self> {
        // The kernel never scans for partitions if this thread lacks the capability. A scan would
        // expose a tenant's partitions on the host, and hang while the replicas are offline.
        let mut sets = capabilities(None)?;
        sets.effective.remove(CapabilitySet::SYS_ADMIN);
        set_capabilities(None, sets)?;

        // Linux 6.12 cannot recover from a server that died with only some tags fetched, or with
        // the mapping and no tags. So one system call fetches all, and the mapping follows.
        for tag in 0..QUEUE_DEPTH {
            push_command(ring, file, abi::FETCH_REQ, tag, 0);
        }
        submit_all(ring)?;
        let mut server = Self {
            descriptors: Descriptors::map(file)?,
            ring,
            file,
            mailbox,
            notify,
            slots: (0..QUEUE_DEPTH).map(|_| Slot::default()).collect(),
            reads: Window::default(),
            writes: Window::default(),
            copies_in_flight: 0,
            batch: VecDeque::new(),
        };
        server.arm_doorbell();
        // Reports a rejected fetch, for which starting the device would wait forever.
        server.reap()?;
        Ok(server)
    }

    /// Serves until the consumer stops the queue.
    pub fn run(&mut self) -> io::Result<()> {
        let mut completions = Vec::new();
        loop {
            self.reap()?;
            let is_stopping = self.exchange(&mut completions);
            for completion in completions.drain(..) {
                self.complete(completion);
            }
            if !is_stopping {
                self.admit();
            } else if self.copies_in_flight == 0 {
                // Commits take effect during their submission.
                return submit_all(self.ring);
            }
            if self.batch.is_empty() {
                ignore_transient(self.wait())?;
            }
        }
    }

    /// Delivers the batch and collects completions. Returns whether they are the last.
    fn exchange(&mut self, completions: &mut Vec<Completion>) -> bool {
        let mut contents = self.mailbox.lock();
        let must_notify = contents.requests.is_empty() && !self.batch.is_empty();
        contents.requests.append(&mut self.batch);
        std::mem::swap(&mut contents.completions, completions);
        let is_stopping = contents.is_stopping;
        drop(contents);
        if must_notify {
            (self.notify)();
        }
        is_stopping
    }

    fn wait(&mut self) -> io::Result<usize> {
        let timeout = Timespec::from(IDLE_AFTER);
        let arguments = SubmitArgs::new().timespec(&timeout);
        match self.ring.submitter().submit_with_args(1, &arguments) {
            Err(error) if error.raw_os_error() == Some(libc::ETIME) => {
                // SAFETY: the ring owns the descriptor, and outlives the call.
                let ring = unsafe { BorrowedFd::borrow_raw(self.ring.as_raw_fd()) };
                Ok(poll(&mut [PollFd::new(&ring, PollFlags::IN)], None)?)
            }
            other => other,
        }
    }

    fn arm_doorbell(&mut self) {
        let doorbell = Fd(self.mailbox.doorbell.as_raw_fd());
        let entry = opcode::PollAdd::new(doorbell, libc::POLLIN as u32).multi(true);
        // SAFETY: the entry names no memory.
        unsafe { push(self.ring, entry.build(), DOORBELL) };
    }

    fn reap(&mut self) -> io::Result<()> {
        loop {
            let Some(entry) = self.ring.completion().next() else {
                return Ok(());
            };
            if entry.user_data() != DOORBELL {
                self.advance(entry.user_data() as Tag, entry.result())?;
            } else if !cqueue::more(entry.flags()) {
                self.arm_doorbell();
            }
        }
    }

    /// Handles the result of a tag's ring operation.
    fn advance(&mut self, tag: Tag, result: i32) -> io::Result<()> {
        let slot = &mut self.slots[usize::from(tag)];
        let length = slot.request.length();
        let stage = std::mem::replace(&mut slot.stage, Stage::Pending);
        if matches!(stage, Stage::Fetching) {
            if result < 0 {
                return Err(io::Error::from_raw_os_error(-result));
            }
            self.fetched(tag);
            return Ok(());
        }
        self.copies_in_flight -= 1;
        if u32::try_from(result) != Ok(length) {
            tracing::warn!(result, length, "cannot copy the data of a ublk request");
            self.commit(tag, Err(Errno::IO));
        } else if let Stage::CopyingWrite(mut buffer) = stage {
            // SAFETY: the kernel has initialized this many bytes of the capacity.
            unsafe { buffer.set_len(length as usize) };
            self.deliver(tag, Operation::Write(buffer.into()));
        } else {
            self.commit(tag, Ok(()));
        }
        Ok(())
    }

    fn fetched(&mut self, tag: Tag) {
        let request = self.descriptors.get(tag);
        self.slots[usize::from(tag)].request = request;
        let no_unmap = request.no_unmap();
        match request.op() {
            abi::OP_READ => self.reads.waiting.push_back((tag, request.length())),
            abi::OP_WRITE => self.writes.waiting.push_back((tag, request.length())),
            abi::OP_FLUSH => self.deliver(tag, Operation::Flush),
            abi::OP_DISCARD => self.deliver(tag, Operation::Discard),
            abi::OP_WRITE_ZEROES => self.deliver(tag, Operation::WriteZeroes { no_unmap }),
            _ => self.commit(tag, Err(Errno::OPNOTSUPP)),
        }
    }

    fn admit(&mut self) {
        while let Some(tag) = self.reads.admit() {
            self.deliver(tag, Operation::Read);
        }
        while let Some(tag) = self.writes.admit() {
            let slot = &mut self.slots[usize::from(tag)];
            let length = slot.request.length();
            let mut buffer = Vec::with_capacity(length as usize);
            let entry = opcode::Read::new(Fd(self.file.as_raw_fd()), buffer.as_mut_ptr(), length)
                .offset(abi::data_position(tag));
            slot.stage = Stage::CopyingWrite(buffer);
            self.copies_in_flight += 1;
            // SAFETY: the slot keeps the buffer until the completion.
            unsafe { push(self.ring, entry.build(), tag.into()) };
        }
    }

    fn deliver(&mut self, tag: Tag, operation: Operation) {
        let request = self.slots[usize::from(tag)].request;
        self.batch.push_back(Request {
            tag,
            operation,
            offset: request.offset(),
            length: request.length(),
            fua: request.fua(),
        });
    }

    fn complete(&mut self, Completion { tag, result }: Completion) {
        let slot = &mut self.slots[usize::from(tag)];
        assert!(matches!(slot.stage, Stage::Pending), "completed twice");
        let data = match result {
            Ok(data) if slot.request.op() == abi::OP_READ => data,
            other => return self.commit(tag, other.map(drop)),
        };
        slot.vectors.clear();
        slot.vectors.extend(data.iter().map(|bytes| libc::iovec {
            iov_base: bytes.as_ptr().cast_mut().cast(),
            iov_len: bytes.len(),
        }));
        let (vectors, count) = (slot.vectors.as_ptr(), slot.vectors.len() as u32);
        let entry = opcode::Writev::new(Fd(self.file.as_raw_fd()), vectors, count)
            .offset(abi::data_position(tag));
        slot.stage = Stage::CopyingRead { _data: data };
        self.copies_in_flight += 1;
        // SAFETY: the slot keeps the vectors and their data until the completion.
        unsafe { push(self.ring, entry.build(), tag.into()) };
    }

    /// Ends a request, and offers its tag for the next one.
    fn commit(&mut self, tag: Tag, result: Result<(), Errno>) {
        let slot = &mut self.slots[usize::from(tag)];
        let length = slot.request.length();
        match slot.request.op() {
            abi::OP_READ => self.reads.bytes -= length,
            abi::OP_WRITE => self.writes.bytes -= length,
            _ => {}
        }
        slot.stage = Stage::Fetching;
        let result = result.map_or_else(|errno| -errno.raw_os_error(), |()| length as i32);
        push_command(self.ring, self.file, abi::COMMIT_AND_FETCH_REQ, tag, result);
    }
}

impl Drop for Server<'_> {
    fn drop(&mut self) {
        if self.copies_in_flight > 0 {
            // After a failure, the kernel may still use their buffers.
            std::mem::take(&mut self.slots).leak();
        }
        self.mailbox.lock().has_ended = true;
        (self.notify)();
    }
}

/// # Safety
/// The memory that the entry names must stay valid until its completion.
unsafe fn push(ring: &mut IoUring, entry: squeue::Entry, user_data: u64) {
    // SAFETY: passed on to the caller.
    let pushed = unsafe { ring.submission().push(&entry.user_data(user_data)) };
    pushed.expect("the ring has an entry for every tag");
}

fn push_command(ring: &mut IoUring, file: &File, code: u32, tag: Tag, result: i32) {
    let command = abi::io_command(tag, result);
    let entry = opcode::UringCmd16::new(Fd(file.as_raw_fd()), code).cmd(command);
    // SAFETY: the entry names no memory.
    unsafe { push(ring, entry.build(), tag.into()) };
}

fn submit_all(ring: &mut IoUring) -> io::Result<()> {
    while !ring.submission().is_empty() {
        ignore_transient(ring.submit())?;
    }
    Ok(())
}

fn ignore_transient(result: io::Result<usize>) -> io::Result<()> {
    match result.as_ref().map_err(io::Error::raw_os_error) {
        Err(Some(libc::EINTR | libc::EAGAIN | libc::EBUSY)) => Ok(()),
        _ => result.map(drop),
    }
}
