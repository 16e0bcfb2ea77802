//! Disk operations in flight: their buffers, their continuation after partial transfers.
//!
//! Invariants:
//! - An operation owns its buffers and vectors until its completion; both stay in place when the table
//!   of operations moves (they are heap allocations of their own).
//! - A write completes only when all its bytes are written, a read only with all its bytes; anything else
//!   is an error.
//! - A sync is never repeated: the kernel tells of a write-out that failed once, and the next sync would succeed.
//! - Writes and discards use the descriptor that holds the disk's lock. The kernel keeps it open
//!   until they end, even after the process was killed, so none can land after a successor has
//!   locked the disk. Buffered writes use another descriptor, but run on threads of this process,
//!   which holds the lock until its last thread has exited.
//! - Nothing else in the ring references that descriptor, and no file is registered with the ring.
//!   The kernel can take minutes to release the files of a killed process's ring (`acceptor`).

use std::io;
use std::ops::Range;
use std::os::fd::{AsFd as _, AsRawFd as _, RawFd};
use std::time::Duration;

use bytes::Bytes;
use smallvec::SmallVec;

use super::cached::CachedRanges;
use super::discard_ioctl::DiscardIoctl;
use super::entry::{DiskOp, Op};
use super::offload::Rings;
use crate::os::clock::{self, Time};

use super::types::{DiskIndex, Event};
use super::{Kind, Reactor};
use crate::buffer::{AlignedBuffer, BufferPool};
use crate::disk::{DiskCommand, DiskCompletion, DiskFile, IoToken, Persistence};

/// Buffers of one write that are handed over as they are; more are copied together.
const VECTORS_MAX: usize = 64;
/// A write of this size is copied into one huge page. Received data lies in scattered 4 KiB pages,
/// each of which takes one of the few segments that a device accepts per request.
const GATHERED_MIN: usize = 128 << 10;
/// A buffered write that takes longer has waited for a lock or for the device.
const BLOCKED_MIN: Duration = Duration::from_millis(1);
/// Later ones then leave the thread for this multiple of the wait, which bounds its blocked time.
const DEFERRED_FACTOR: u32 = 16;
const DEFERRED_MAX: Duration = Duration::from_secs(10);
/// Bytes of one transfer, so that its length fits into the entry.
const TRANSFER_MAX: usize = 1 << 30;
/// Bytes in the page cache after which the kernel is told to begin to write them. Whoever reads meanwhile waits for all of them: a device
/// takes some 0.25 ms, and three times that if it has all replicas of a volume, which come to this point together.
const WRITE_OUT_BYTES: u64 = 256 << 10;
/// Longest read that this thread copies from the page cache itself: a longer one is left to another of the kernel's.
const COPIED_READ_MAX: usize = 64 * 1024;
/// Continuations of one operation after interrupted or partial transfers.
const CONTINUATIONS_MAX: u32 = 1024;

/// A disk that the reactor serves.
pub(super) struct Disk {
    pub file: DiskFile,
    /// The kernel has no discard by io_uring.
    discards_by_ioctl: bool,
    /// What reads may find in the page cache.
    pub cached: CachedRanges,
    /// Where writes went there since the kernel was last told to write them out, and their bytes.
    pub unwritten: (Range<u64>, u64),
    /// Until then, buffered writes go to a kernel worker.
    deferred_until: Time,
    #[cfg(feature = "disk-faults")]
    pub faults: Option<crate::disk::DiskFaults>,
}

enum Work {
    Read {
        buffer: AlignedBuffer,
        /// It may be in the page cache.
        cached: bool,
    },
    Write {
        data: SmallVec<[Bytes; 4]>,
        durable: bool,
    },
    /// Into the page cache, by a kernel worker.
    BufferedWrite {
        data: SmallVec<[Bytes; 4]>,
        file: RawFd,
    },
    Sync,
    Discard {
        length: u64,
    },
    /// A discard that runs on a thread of its own.
    DiscardIoctl(DiscardIoctl),
}

pub(super) struct Operation {
    pub disk: usize,
    token: IoToken,
    work: Work,
    offset: u64,
    length: usize,
    done: usize,
    continuations: u32,
    vectors: Vec<libc::iovec>,
}

/// What comes after a completion.
pub(super) enum Next {
    /// Submit the operation again, for the rest.
    Continue,
    /// Tell the consumer.
    Finished(DiskCompletion),
}

/// The descriptor that holds the disk's lock, for operations that change the disk.
fn locked(disk: &Disk) -> RawFd {
    disk.file.as_fd().as_raw_fd()
}

/// The descriptor for all other operations.
fn unlocked(disk: &Disk) -> RawFd {
    disk.file.unlocked()
}

impl Disk {
    fn new(file: DiskFile) -> Self {
        Self {
            #[cfg(feature = "disk-faults")]
            faults: crate::disk::DiskFaults::of(file.path()),
            deferred_until: Time(0),
            file,
            discards_by_ioctl: false,
            cached: CachedRanges::default(),
            unwritten: (0..0, 0),
        }
    }

    /// Does a command in the page cache, or gives it back.
    #[expect(
        clippy::result_large_err,
        reason = "the command comes back as it is; a box would be an allocation per write"
    )]
    pub fn do_cached(
        &mut self,
        command: DiskCommand,
        pool: &BufferPool,
        ring: &Rings,
    ) -> Result<DiskCompletion, DiskCommand> {
        match &command {
            DiskCommand::Write {
                token,
                offset,
                data,
                until: Persistence::Process,
            } => {
                let begun = clock::now();
                if ring.has_worker_threads()
                    && (ring.is_offloading() || begun < self.deferred_until)
                {
                    return Err(command);
                }

                #[cfg(feature = "disk-faults")]
                if let Some(completion) = self.strike(&command) {
                    return Ok(completion);
                }
                let Some(result) = self.file.write_cached(*offset, data) else {
                    return Err(command);
                };
                let took = clock::now().since(begun);
                if took >= BLOCKED_MIN {
                    self.deferred_until =
                        begun.after(took + DEFERRED_MAX.min(took * DEFERRED_FACTOR));
                }
                self.record_buffered(*offset, data.iter().map(Bytes::len).sum());
                let (token, result) = (*token, result.map(|()| Bytes::new()));
                Ok(DiskCompletion { token, result })
            }
            DiskCommand::Read {
                token,
                offset,
                length,
            } if *length <= COPIED_READ_MAX
                && self.cached.covers(&(*offset..*offset + *length as u64)) =>
            {
                #[cfg(feature = "disk-faults")]
                if self.faults.is_some() {
                    return Err(command);
                }
                let mut buffer = pool.take(*length);
                if !self.file.read_cached(*offset, &mut buffer) {
                    return Err(command);
                }
                let (token, result) = (*token, Ok(buffer.freeze()));
                Ok(DiskCompletion { token, result })
            }
            _ => Err(command),
        }
    }

    /// Records a completed write into the page cache.
    fn record_buffered(&mut self, offset: u64, length: usize) {
        let range = offset..offset + length as u64;
        self.cached.add(&range);
        self.unwritten = (
            hull(&self.unwritten.0, &range),
            self.unwritten.1 + length as u64,
        );
    }

    /// Tells the kernel to begin to write out the buffered writes, if they have at least `bytes_min`.
    /// It does not wait, so an error is left for the next sync to report.
    fn write_out(&mut self, bytes_min: u64) -> Option<Op> {
        if self.unwritten.1 < bytes_min {
            return None;
        }
        let (range, _) = std::mem::take(&mut self.unwritten);
        // 0: to the end.
        let length = u32::try_from(range.end - range.start).unwrap_or(0);
        let offset = range.start;
        Some(Op::Disk(
            unlocked(self),
            DiskOp::WriteOut { offset, length },
        ))
    }

    #[cfg(feature = "disk-faults")]
    pub fn strike(&mut self, command: &DiskCommand) -> Option<DiskCompletion> {
        self.faults.as_mut()?.strike(command)
    }
}

/// The smallest range with both.
fn hull(one: &Range<u64>, other: &Range<u64>) -> Range<u64> {
    if one.is_empty() {
        return other.clone();
    }
    one.start.min(other.start)..one.end.max(other.end)
}

impl Operation {
    /// An operation, or at once the completion of a command that is not in whole sectors (the kernel would
    /// refuse it or, worse, quietly go through the page cache).
    pub fn new(
        disk: usize,
        Disk {
            file,
            cached,
            discards_by_ioctl,
            ..
        }: &mut Disk,
        command: DiskCommand,
        pool: &BufferPool,
        may_buffer: bool,
    ) -> Result<Self, DiskCompletion> {
        let (token, offset, length) = match &command {
            DiskCommand::Read {
                token,
                offset,
                length,
            } => (*token, *offset, *length),
            DiskCommand::Write {
                token,
                offset,
                data,
                ..
            } => (*token, *offset, data.iter().map(Bytes::len).sum()),
            DiskCommand::Discard { token, offset, .. } => (*token, *offset, 0),
            DiskCommand::Sync { token } => (*token, 0, 0),
        };
        let sector = file.logical_sector() as usize;
        if !(offset.is_multiple_of(sector as u64) && length.is_multiple_of(sector)) {
            let message = format!(
                "{length} bytes at {offset} are not aligned to the sector size of {sector}"
            );
            let result = Err(io::Error::new(io::ErrorKind::InvalidInput, message));
            return Err(DiskCompletion { token, result });
        }
        let range = offset..offset + length as u64;
        let work = match command {
            DiskCommand::Read { .. } => Work::Read {
                buffer: pool.take(length),
                cached: cached.covers(&range),
            },
            DiskCommand::Write { data, until, .. } => match file.cached() {
                Some(file)
                    if until == Persistence::Process
                        && may_buffer
                        && data.len() <= libc::UIO_MAXIOV as usize =>
                {
                    Work::BufferedWrite { data, file }
                }
                _ => {
                    cached.remove(&range);
                    Work::Write {
                        data: aligned(file, data, length, pool),
                        durable: until == Persistence::Stable,
                    }
                }
            },
            DiskCommand::Discard { length, .. } if *discards_by_ioctl => {
                match DiscardIoctl::start(file, offset, length) {
                    Ok(ioctl) => Work::DiscardIoctl(ioctl),
                    Err(error) => {
                        let result = Err(error);
                        return Err(DiskCompletion { token, result });
                    }
                }
            }
            DiskCommand::Discard { length, .. } => Work::Discard { length },
            DiskCommand::Sync { .. } => Work::Sync,
        };
        let (done, continuations, vectors) = (0, 0, Vec::new());
        Ok(Self {
            disk,
            token,
            work,
            offset,
            length,
            done,
            continuations,
            vectors,
        })
    }

    /// The entry for what remains to be done. It names memory of this operation, which must live in
    /// place until the completion.
    #[inline(always)]
    pub fn entry(&mut self, disk: &Disk) -> Op {
        let offset = self.offset + self.done as u64;
        match &mut self.work {
            Work::Read { buffer, cached } => {
                let rest = &mut buffer[self.done..];
                let length = rest.len().min(TRANSFER_MAX) as u32;
                let cached = disk.file.cached().filter(|_| *cached);
                let read = DiskOp::Read {
                    start: rest.as_mut_ptr(),
                    length,
                    offset,
                    buffered: cached.is_some(),
                };
                Op::Disk(cached.unwrap_or_else(|| unlocked(disk)), read)
            }
            Work::Write { data, durable } => {
                let flags = if *durable { libc::RWF_DSYNC } else { 0 };
                let write = if let [only] = &data[..] {
                    let rest = &only[self.done..];
                    DiskOp::Write {
                        start: rest.as_ptr(),
                        length: rest.len().min(TRANSFER_MAX) as u32,
                        offset,
                        flags,
                    }
                } else {
                    fill_vectors(&mut self.vectors, data, self.done);
                    DiskOp::WriteVectored {
                        vectors: self.vectors.as_ptr(),
                        count: self.vectors.len() as u32,
                        offset,
                        flags,
                        buffered: false,
                    }
                };
                Op::Disk(locked(disk), write)
            }
            Work::BufferedWrite { data, file } => {
                fill_vectors(&mut self.vectors, data, self.done);
                let write = DiskOp::WriteVectored {
                    vectors: self.vectors.as_ptr(),
                    count: self.vectors.len() as u32,
                    offset,
                    flags: 0,
                    buffered: true,
                };
                Op::Disk(*file, write)
            }
            Work::Sync => Op::Disk(unlocked(disk), DiskOp::Sync),
            &mut Work::Discard { length } if disk.file.is_block_device() => {
                Op::Disk(locked(disk), DiskOp::DiscardBlocks { offset, length })
            }
            &mut Work::Discard { length } => {
                Op::Disk(locked(disk), DiskOp::PunchHole { offset, length })
            }
            Work::DiscardIoctl(ioctl) => ioctl.entry(),
        }
    }

    /// Whether it changes the disk from a kernel worker, which looks its descriptor up only then.
    pub fn needs_open_disk(&self) -> bool {
        matches!(self.work, Work::BufferedWrite { .. } | Work::Discard { .. })
    }

    /// Takes the outcome of one submission.
    pub fn complete(&mut self, outcome: io::Result<usize>, disk: &mut Disk) -> Next {
        self.continuations += 1;
        let again = self.continuations < CONTINUATIONS_MAX;
        let transferred = match outcome {
            Ok(count) => count,
            Err(error) => match error.raw_os_error() {
                Some(libc::EINTR | libc::EAGAIN) if again && !matches!(self.work, Work::Sync) => {
                    return Next::Continue;
                }
                _ => return self.fail(error, disk),
            },
        };
        if let Work::DiscardIoctl(ioctl) = &self.work {
            return match ioctl.result() {
                Ok(()) => self.finish(Ok(())),
                Err(error) => self.fail(error, disk),
            };
        }
        if matches!(self.work, Work::Sync | Work::Discard { .. }) {
            return self.finish(Ok(()));
        }
        self.done += transferred;
        if self.done >= self.length {
            if matches!(self.work, Work::BufferedWrite { .. }) {
                disk.record_buffered(self.offset, self.length);
            }
            return self.finish(Ok(()));
        }
        let sector = disk.file.logical_sector() as usize;
        if transferred == 0 || !self.done.is_multiple_of(sector) || !again {
            let kind = match self.work {
                Work::Read { .. } => io::ErrorKind::UnexpectedEof,
                _ => io::ErrorKind::WriteZero,
            };
            let (done, length, offset) = (self.done, self.length, self.offset);
            let message = format!("{done} of {length} bytes transferred at {offset}");
            return self.finish(Err(io::Error::new(kind, message)));
        }
        Next::Continue
    }

    /// Ends the operation, unless it is a discard that the ioctl may yet do.
    fn fail(&mut self, error: io::Error, disk: &mut Disk) -> Next {
        let is_unsupported = crate::disk::discard_is_unsupported(&error);
        match self.work {
            Work::Discard { length } if is_unsupported && disk.file.is_block_device() => {
                disk.discards_by_ioctl = true;
                match DiscardIoctl::start(&disk.file, self.offset, length) {
                    Ok(ioctl) => {
                        self.work = Work::DiscardIoctl(ioctl);
                        Next::Continue
                    }
                    Err(error) => self.finish(Err(error)),
                }
            }
            Work::Discard { .. } | Work::DiscardIoctl(_) if is_unsupported => {
                self.finish(Err(io::ErrorKind::Unsupported.into()))
            }
            _ => self.finish(Err(error)),
        }
    }

    fn finish(&mut self, result: io::Result<()>) -> Next {
        let result = match (result, std::mem::replace(&mut self.work, Work::Sync)) {
            (Ok(()), Work::Read { buffer, .. }) => Ok(buffer.freeze()),
            (Ok(()), _) => Ok(Bytes::new()),
            (Err(error), _) => Err(error),
        };
        Next::Finished(DiskCompletion {
            token: self.token,
            result,
        })
    }
}

/// The buffers of a write, copied into one aligned buffer if they are unaligned, many or large.
fn aligned(
    file: &DiskFile,
    data: SmallVec<[Bytes; 4]>,
    length: usize,
    pool: &BufferPool,
) -> SmallVec<[Bytes; 4]> {
    let (memory, sector) = (
        file.memory_alignment() as usize,
        file.logical_sector() as usize,
    );
    let fits = |bytes: &Bytes| {
        (bytes.as_ptr() as usize).is_multiple_of(memory) && bytes.len().is_multiple_of(sector)
    };
    if length < GATHERED_MIN && data.len() <= VECTORS_MAX && data.iter().all(fits) {
        return data;
    }
    let mut copy = pool.with_capacity(length);
    for bytes in &data {
        copy.extend_from_slice(bytes);
    }
    SmallVec::from_iter([copy.freeze()])
}

/// Vectors for the bytes of `data` after the first `skip`.
fn fill_vectors(vectors: &mut Vec<libc::iovec>, data: &[Bytes], mut skip: usize) {
    vectors.clear();
    for bytes in data {
        if skip >= bytes.len() {
            skip -= bytes.len();
            continue;
        }
        let rest = &bytes[skip..];
        skip = 0;
        vectors.push(libc::iovec {
            iov_base: rest.as_ptr().cast_mut().cast(),
            iov_len: rest.len(),
        });
    }
    if vectors.is_empty() {
        // An empty write: the kernel answers 0, which is all of it.
        vectors.push(libc::iovec {
            iov_base: std::ptr::null_mut(),
            iov_len: 0,
        });
    }
}

impl Reactor {
    /// Adds a disk.
    pub fn add_disk(&mut self, file: DiskFile) -> DiskIndex {
        self.pool.use_huge_pages();
        let index = self.disks.len();
        self.disks.push(Disk::new(file));
        DiskIndex(index)
    }

    /// The current size of a disk in bytes. Devices and files can grow while they are open.
    ///
    /// # Errors
    /// Those of lseek.
    pub fn measure_disk(&mut self, disk: DiskIndex) -> io::Result<u64> {
        let file = &mut self.disks[disk.0].file;
        file.measure()?;
        Ok(file.size())
    }

    /// Starts a disk command at the next `wait`; an `Event::Disk` with its token follows.
    ///
    /// # Panics
    /// If there is no such disk.
    pub fn disk(&mut self, disk: DiskIndex, command: DiskCommand) {
        #[cfg(feature = "disk-faults")]
        if let Some(completion) = self.disks[disk.0].strike(&command) {
            self.ready.push(Event::Disk { disk, completion });
            return;
        }
        let operation = Operation::new(
            disk.0,
            &mut self.disks[disk.0],
            command,
            &self.pool,
            self.ring.has_worker_threads(),
        );
        match operation {
            Ok(operation) => {
                let (slot, _) = self.operations.insert(operation);
                self.submit_disk(slot);
            }
            Err(completion) => self.ready.push(Event::Disk { disk, completion }),
        }
    }

    /// Does at once what the page cache can do: writes that need to outlive only the process, and reads of them. Any other command comes
    /// back, for [`Self::disk`]. So does a write under heavy load, or after one that blocked.
    ///
    /// # Errors
    /// The command.
    ///
    /// # Panics
    /// If there is no such disk.
    #[expect(
        clippy::result_large_err,
        reason = "the command comes back as it is; a box would be an allocation per write"
    )]
    pub fn disk_cached(
        &mut self,
        disk: DiskIndex,
        command: DiskCommand,
    ) -> Result<DiskCompletion, DiskCommand> {
        let completion = self.disks[disk.0].do_cached(command, &self.pool, &self.ring)?;
        self.limit_unwritten(disk.0);
        Ok(completion)
    }

    /// Keeps the page cache from holding much that a sync would wait for.
    pub(super) fn limit_unwritten(&mut self, disk: usize) {
        self.push_write_out(disk, WRITE_OUT_BYTES);
    }

    /// Starts to write out all completed buffered writes. No event follows, and nothing is durable by it.
    pub(crate) fn start_write_out(&mut self, disk: DiskIndex) {
        self.push_write_out(disk.0, 1);
    }

    fn push_write_out(&mut self, disk: usize, bytes_min: u64) {
        if let Some(entry) = self.disks[disk].write_out(bytes_min) {
            let entry = entry.user_data(Kind::Unattended.user_data(0));
            // SAFETY: the entry names no memory; the disk's descriptor stays as long as the reactor.
            unsafe { self.ring.push(entry) };
        }
    }

    pub(super) fn submit_disk(&mut self, slot: u32) {
        let Some(operation) = self.operations.at(slot) else {
            return;
        };
        let entry = operation
            .entry(&self.disks[operation.disk])
            .user_data(Kind::Disk.user_data(slot));
        // SAFETY: the operation owns the buffers and vectors that the entry names and stays in the table
        // until its completion; the disk's descriptor stays as long as the reactor.
        unsafe {
            match operation.work {
                Work::Read { cached: false, .. } | Work::Write { .. } => self.ring.push_disk(entry),
                // These run on kernel workers anyway.
                _ => self.ring.push(entry),
            }
        }
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;
    use crate::disk::OpenOptions;

    #[test]
    fn an_interrupted_read_goes_on_and_an_interrupted_sync_has_failed() {
        let directory = tempfile::tempdir().unwrap();
        let options = OpenOptions {
            direct: false,
            ..OpenOptions::default()
        };
        let file = DiskFile::create(&directory.path().join("disk"), 4096, options).unwrap();
        let mut disk = Disk::new(file);
        let token = IoToken(1);
        let read = DiskCommand::Read {
            token,
            offset: 0,
            length: 4096,
        };
        for (command, fails) in [(read, false), (DiskCommand::Sync { token }, true)] {
            let operation = Operation::new(0, &mut disk, command, &BufferPool::new(0), true);
            let interrupted = Err(io::Error::from_raw_os_error(libc::EINTR));
            let next = operation.unwrap().complete(interrupted, &mut disk);
            assert_eq!(matches!(next, Next::Finished(_)), fails);
        }
    }
}
