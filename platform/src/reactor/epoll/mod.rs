//! The back end for kernels and sandboxes without io_uring.
//!
//! Sockets and eventfds wait in epoll (`readiness`). Direct disk transfers go to Linux AIO if the
//! kernel can start them without blocking (`aio`). All other disk work runs on threads (`pool`).
//!
//! Invariants:
//! - The calling thread never waits for a disk, so it can detect a hung one.
//! - Operations start in the order of `push`, so a cancellation cannot hit a later operation.
#![expect(unsafe_code, reason = "submission")]

mod aio;
mod pool;
mod readiness;

use std::collections::VecDeque;
use std::io;
use std::os::fd::RawFd;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use self::aio::Aio;
use self::pool::Pool;
use self::readiness::Readiness;
use super::entry::{Completion, DiskOp, Entry, Op};
use super::mailbox::Mailbox;
use super::waker::Waker;
use super::watch::{TAKEN_MIN, WATCH_MAX, Watch};
use crate::os::clock::{self, Time};

/// A disk operation. Only [`Epoll::submit`] creates one, so its memory is valid until it completes.
#[derive(Clone, Copy)]
struct Job {
    fd: RawFd,
    op: DiskOp,
    user_data: u64,
}

pub(super) struct Epoll {
    queued: Vec<Entry>,
    completed: VecDeque<Completion>,
    readiness: Readiness,
    aio: Aio,
    pool: Pool,
    /// Jobs on their way to the pool.
    blocking: Vec<Job>,
    /// The pool's completions. AIO signals the same eventfd.
    inbox: Arc<Mailbox<Completion>>,
    watch: Watch,
}

impl Epoll {
    pub fn new() -> io::Result<Self> {
        let signal = Waker::new()?;
        let inbox = Arc::new(Mailbox::new(signal.clone()));
        Ok(Self {
            queued: Vec::new(),
            completed: VecDeque::new(),
            readiness: Readiness::new(signal.descriptor())?,
            aio: Aio::new(signal),
            pool: Pool::new(Arc::clone(&inbox)),
            blocking: Vec::new(),
            inbox,
            watch: Watch::default(),
        })
    }

    /// # Safety
    /// As for [`super::ring::Ring::push`].
    pub unsafe fn push(&mut self, entry: Entry) {
        self.queued.push(entry);
    }

    /// See [`super::ring::Ring::enter`].
    pub fn enter(&mut self, wait: bool, deadline: Option<Time>) -> io::Result<Time> {
        self.submit();
        let begun = clock::now();
        let wait =
            wait && deadline.is_none_or(|deadline| begun < deadline) && self.completed.is_empty();
        if !wait {
            self.collect(Some(Duration::ZERO))?;
            return Ok(begun);
        }
        let mut now = begun;
        if self.watch.is_worth_it() {
            now = self.spin(begun, deadline)?;
        }
        if self.completed.is_empty() {
            let timeout = if self.inbox.may_sleep() {
                deadline.map(|deadline| deadline.since(now))
            } else {
                Some(Duration::ZERO)
            };
            self.collect(timeout)?;
            now = clock::now();
        }
        (self.watch).waited(now.since(begun), !self.completed.is_empty());
        Ok(now)
    }

    pub fn next(&mut self) -> Option<Completion> {
        self.completed.pop_front()
    }

    fn submit(&mut self) {
        for entry in self.queued.drain(..) {
            let Entry { op, user_data } = entry;
            match op {
                Op::Disk(fd, op) => self.aio.push(Job { fd, op, user_data }, &mut self.blocking),
                // SAFETY: promised by the caller of `push`.
                _ => unsafe { self.readiness.start(entry, &mut self.completed) },
            }
        }
        self.submit_jobs();
    }

    fn submit_jobs(&mut self) {
        self.aio.submit(&mut self.blocking);
        self.pool.submit(&mut self.blocking, &mut self.completed);
    }

    /// Polls for a completion for a short time without sleeping. Returns the time.
    fn spin(&mut self, begun: Time, deadline: Option<Time>) -> io::Result<Time> {
        let limit = deadline.map_or(WATCH_MAX, |at| at.since(begun).min(WATCH_MAX));
        loop {
            self.collect(Some(Duration::ZERO))?;
            let now = clock::now();
            if now.since(begun) >= TAKEN_MIN {
                self.watch.taken();
            }
            if !self.completed.is_empty() || now.since(begun) >= limit {
                return Ok(now);
            }
            thread::yield_now();
        }
    }

    fn collect(&mut self, timeout: Option<Duration>) -> io::Result<()> {
        if self.readiness.wait(timeout, &mut self.completed)? {
            self.aio.reap(&mut self.completed, &mut self.blocking)?;
            self.submit_jobs();
        }
        self.inbox.take(&mut self.completed);
        Ok(())
    }
}
