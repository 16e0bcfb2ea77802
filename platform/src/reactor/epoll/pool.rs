//! Threads for disk operations that block. They start on demand, and exit when idle.
//!
//! Invariants:
//! - Each ring has its own pool, so a hung disk takes no thread from another disk.
//! - A job owns a duplicate of its descriptor. If it outlives the reactor, it cannot reach a file
//!   that reuses the number, and a direct write keeps the disk locked until it ends.
//! - No job starts after the pool is dropped, and none runs twice: a second sync would hide an error.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::os::fd::{AsFd as _, AsRawFd as _, BorrowedFd, OwnedFd, RawFd};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use super::Job;
use crate::disk::discard_blocks;
use crate::reactor::entry::{Completion, DiskOp, PUNCH_HOLE, outcome_of};
use crate::reactor::mailbox::Mailbox;

/// Also the device's queue depth if AIO is unavailable.
const THREADS_MAX: usize = 32;
const IDLE_MAX: Duration = Duration::from_secs(10);
const STACK_BYTES: usize = 128 << 10;

pub(super) struct Pool {
    shared: Arc<Shared>,
    duplicates: BTreeMap<RawFd, Arc<OwnedFd>>,
}

struct Shared {
    state: Mutex<State>,
    has_work: Condvar,
    completions: Arc<Mailbox<Completion>>,
}

#[derive(Default)]
struct State {
    queue: VecDeque<(Job, Arc<OwnedFd>)>,
    threads: usize,
    /// Threads that are running a job.
    busy: usize,
    is_closed: bool,
}

impl Pool {
    pub fn new(completions: Arc<Mailbox<Completion>>) -> Self {
        let shared = Arc::new(Shared {
            state: Mutex::default(),
            has_work: Condvar::new(),
            completions,
        });
        Self {
            shared,
            duplicates: BTreeMap::new(),
        }
    }

    /// Takes all `jobs`. Those that cannot start are failed in `completed`.
    pub fn submit(&mut self, jobs: &mut Vec<Job>, completed: &mut VecDeque<Completion>) {
        if jobs.is_empty() {
            return;
        }
        for job in jobs.drain(..) {
            if let Err(error) = self.queue(job) {
                completed.push_back(Completion::new(job.user_data, Err(error)));
            }
        }
        // That thread wakes the next, so that short jobs need few wake-ups.
        self.shared.has_work.notify_one();
    }

    fn queue(&mut self, job: Job) -> io::Result<()> {
        let file = self.duplicate(job.fd)?;
        let mut state = self.shared.lock();
        if state.threads < THREADS_MAX && state.threads <= state.busy + state.queue.len() {
            let shared = Arc::clone(&self.shared);
            let builder = thread::Builder::new().name("disk-pool".to_owned());
            match builder.stack_size(STACK_BYTES).spawn(move || shared.work()) {
                Ok(_) => state.threads += 1,
                Err(error) if state.threads == 0 => return Err(error),
                Err(_) => {}
            }
        }
        state.queue.push_back((job, file));
        Ok(())
    }

    fn duplicate(&mut self, fd: RawFd) -> io::Result<Arc<OwnedFd>> {
        if let Some(file) = self.duplicates.get(&fd) {
            return Ok(Arc::clone(file));
        }
        // SAFETY: a disk's descriptor stays open as long as the ring.
        let file = Arc::new(unsafe { BorrowedFd::borrow_raw(fd) }.try_clone_to_owned()?);
        self.duplicates.insert(fd, Arc::clone(&file));
        Ok(file)
    }
}

impl Drop for Pool {
    fn drop(&mut self) {
        let mut state = self.shared.lock();
        state.queue.clear();
        state.is_closed = true;
        self.shared.has_work.notify_all();
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn work(&self) {
        let mut done = VecDeque::new();
        while let Some((job, file)) = self.next_job() {
            done.push_back(Completion::new(job.user_data, run(job, file.as_fd())));
            // First, because the disk may be closed and reopened as soon as the job completes.
            drop(file);
            self.lock().busy -= 1;
            self.completions.post(&mut done);
        }
    }

    /// Waits for a job. `None` ends the thread.
    fn next_job(&self) -> Option<(Job, Arc<OwnedFd>)> {
        let is_idle = |state: &mut State| state.queue.is_empty() && !state.is_closed;
        let waited = self
            .has_work
            .wait_timeout_while(self.lock(), IDLE_MAX, is_idle);
        let (mut state, _) = waited.unwrap_or_else(PoisonError::into_inner);
        // The last thread stays, so that a limit on threads cannot fail a disk later.
        if state.threads == 1 {
            let waited = self.has_work.wait_while(state, is_idle);
            state = waited.unwrap_or_else(PoisonError::into_inner);
        }
        let Some(job) = state.queue.pop_front() else {
            state.threads -= 1;
            return None;
        };
        state.busy += 1;
        let has_more = !state.queue.is_empty();
        drop(state);
        if has_more {
            self.has_work.notify_one();
        }
        Some(job)
    }
}

fn run(job: Job, file: BorrowedFd<'_>) -> io::Result<usize> {
    let fd = file.as_raw_fd();
    // SAFETY: a job's memory is valid until its completion is taken.
    unsafe {
        match job.op {
            DiskOp::Read {
                start,
                length,
                offset,
                ..
            } => outcome_of(libc::pread(
                fd,
                start.cast(),
                length as usize,
                offset as i64,
            )),
            DiskOp::Write {
                start,
                length,
                offset,
                flags,
            } => {
                let vector = libc::iovec {
                    iov_base: start.cast_mut().cast(),
                    iov_len: length as usize,
                };
                outcome_of(libc::pwritev2(fd, &vector, 1, offset as i64, flags))
            }
            DiskOp::WriteVectored {
                vectors,
                count,
                offset,
                flags,
                ..
            } => outcome_of(libc::pwritev2(
                fd,
                vectors,
                count as i32,
                offset as i64,
                flags,
            )),
            DiskOp::Sync => outcome_of(libc::fdatasync(fd)),
            DiskOp::WriteOut { offset, length } => {
                let flags = libc::SYNC_FILE_RANGE_WRITE;
                outcome_of(libc::sync_file_range(
                    fd,
                    offset as i64,
                    length.into(),
                    flags,
                ))
            }
            DiskOp::PunchHole { offset, length } => outcome_of(libc::fallocate(
                fd,
                PUNCH_HOLE,
                offset as i64,
                length as i64,
            )),
            DiskOp::DiscardBlocks { offset, length } => {
                discard_blocks(file, offset, length).map(|()| 0)
            }
        }
    }
}
