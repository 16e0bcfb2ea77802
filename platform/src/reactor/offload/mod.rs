//! Spreads a reactor's operations over *I/O threads*, each with its own ring.
//!
//! Most of the data path's CPU time is spent in the kernel, on the thread that submits. Under load
//! the reactor therefore hands its socket and disk operations to I/O threads, and keeps the engine.
//! The threads start on first use.
//!
//! Invariants:
//! - Buffers and descriptors stay with the reactor. Every operation completes there exactly once,
//!   whichever ring ran it.
//! - A thread submits in the order given, so a cancellation cannot hit a later operation that
//!   reuses its target's name.
//! - A wait that begins past its deadline first lets the threads catch up. A process that was
//!   suspended thus sees pending replies before it judges timeouts.
//! - No thread outlives the reactor's descriptors.
#![expect(unsafe_code, reason = "io_uring submission")]

mod io_thread;
mod policy;

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use self::io_thread::IoThread;
use self::policy::Policy;
use super::Kind;
use super::backend::Backend;
use super::entry::{Completion, Entry, Op};
use super::mailbox::Mailbox;
use super::ring::Ring;
use super::waker::Waker;
use crate::os::clock::{self, Time};

/// The least time between two catch-ups, and the longest that one takes. Far below any timeout.
const CATCH_UP: Duration = Duration::from_millis(100);

/// A reactor's own ring and those of its I/O threads.
pub(super) struct Rings {
    own: Ring,
    entries: u32,
    threads: Vec<IoThread>,
    threads_max: usize,
    /// The thread that got the last socket operation.
    socket_thread: usize,
    /// The thread for this iteration's disk operations, which stay together as one batch.
    disk_thread: usize,
    inbox: Arc<Mailbox<Completion>>,
    completed: VecDeque<Completion>,
    /// Operations given to threads whose completion has not been taken.
    delegated: usize,
    caught_up: Time,
    policy: Policy,
}

impl Rings {
    pub fn new(
        backend: Backend,
        entries: u32,
        threads_max: usize,
        waker: &Waker,
    ) -> io::Result<Self> {
        Ok(Self {
            own: Ring::new(backend, entries, waker)?,
            entries,
            threads: Vec::new(),
            threads_max,
            socket_thread: 0,
            disk_thread: 0,
            inbox: Arc::new(Mailbox::new(waker.clone())),
            completed: VecDeque::new(),
            delegated: 0,
            caught_up: Time(0),
            policy: Policy::default(),
        })
    }

    /// Offloads regardless of the load.
    #[cfg(test)]
    pub fn force_offload(&mut self, threads: usize) {
        (self.threads_max, self.policy) = (threads, Policy::always());
        self.start_threads();
    }

    pub fn in_flight(&self) -> usize {
        self.own.in_flight() + self.delegated
    }

    /// See [`Ring::has_worker_threads`].
    pub fn has_worker_threads(&self) -> bool {
        self.own.has_worker_threads()
    }

    /// Whether new operations go to the I/O threads.
    pub fn is_offloading(&self) -> bool {
        !self.threads.is_empty() && self.policy.offloads()
    }

    /// Counts bytes sent or received.
    pub fn count_traffic(&mut self, bytes: usize) {
        self.policy.count(bytes);
    }

    /// Queues an operation on the reactor's own ring.
    ///
    /// # Safety
    /// As for [`Ring::push`].
    #[inline(always)]
    pub unsafe fn push(&mut self, entry: Entry) {
        // SAFETY: the caller's promise.
        unsafe { self.own.push(entry) }
    }

    /// Queues a send or a receive on any ring.
    ///
    /// # Safety
    /// As for [`Ring::push`].
    #[inline(always)]
    pub unsafe fn push_socket(&mut self, entry: Entry) {
        self.socket_thread = self.socket_thread.wrapping_add(1);
        // SAFETY: the caller's promise.
        unsafe { self.push_to(self.socket_thread, entry) }
    }

    /// Queues a disk transfer on any ring.
    ///
    /// # Safety
    /// As for [`Ring::push`].
    #[inline(always)]
    pub unsafe fn push_disk(&mut self, entry: Entry) {
        // SAFETY: the caller's promise.
        unsafe { self.push_to(self.disk_thread, entry) }
    }

    #[inline(always)]
    unsafe fn push_to(&mut self, turn: usize, entry: Entry) {
        if !self.is_offloading() {
            // SAFETY: the caller's promise.
            return unsafe { self.own.push(entry) };
        }
        let thread = turn % self.threads.len();
        self.delegated += 1;
        // SAFETY: the caller's promise.
        unsafe { self.threads[thread].push(entry) }
    }

    /// Cancels an operation on whichever ring has it.
    pub fn cancel(&mut self, user_data: u64) {
        let entry = Op::Cancel(user_data).user_data(Kind::Unattended.user_data(0));
        if self.delegated > 0 {
            self.delegated += self.threads.len();
            for thread in &mut self.threads {
                // SAFETY: the entry names no memory and no descriptor.
                unsafe { thread.push(entry) };
            }
        }
        // SAFETY: as above.
        unsafe { self.own.push(entry) };
    }

    /// Like [`Ring::enter`]. Completions on I/O threads end the wait through the reactor's waker.
    pub fn enter(&mut self, wait: bool, deadline: Option<Time>) -> io::Result<Time> {
        self.policy.end_iteration();
        if self.threads.len() < self.threads_max && self.policy.offloads() {
            self.start_threads();
        }
        if self.delegated == 0 {
            return self.own.enter(wait, deadline);
        }
        self.disk_thread = self.disk_thread.wrapping_add(1);
        self.threads.iter_mut().try_for_each(IoThread::submit)?;
        if deadline.is_some_and(|at| at.max(self.caught_up.after(CATCH_UP)) <= clock::now()) {
            self.catch_up();
        }
        let wait = wait && self.completed.is_empty() && self.inbox.may_sleep();
        let now = self.own.enter(wait, deadline)?;
        self.inbox.take(&mut self.completed);
        Ok(now)
    }

    /// Waits until each thread has submitted what it was given and posted what has completed.
    pub fn catch_up(&mut self) {
        let limit = clock::now().after(CATCH_UP);
        let echoes: Vec<_> = self.threads.iter_mut().map(IoThread::ping).collect();
        for echo in echoes {
            // A thread that is blocked in the kernel must not block the reactor.
            let _ = echo.recv_timeout(limit.since(clock::now()));
        }
        // A suspension during this wait makes the next catch-up due at once.
        self.caught_up = clock::now().min(limit);
    }

    /// The next completion, if there is one.
    #[inline]
    pub fn next(&mut self) -> Option<Completion> {
        self.own
            .next()
            .or_else(|| self.completed.pop_front().inspect(|_| self.delegated -= 1))
    }

    fn start_threads(&mut self) {
        for number in self.threads.len()..self.threads_max {
            match IoThread::start(
                number,
                self.own.backend(),
                self.entries,
                Arc::clone(&self.inbox),
            ) {
                Ok(thread) => self.threads.push(thread),
                Err(error) => {
                    tracing::warn!(%error, "cannot start an I/O thread; continuing with fewer");
                    break;
                }
            }
        }
        self.threads_max = self.threads.len();
    }
}
