//! A thread's queue of operations and completions, on either back end.
//!
//! Invariants:
//! - Every pushed entry yields exactly one completion, so `in_flight` counts the operations whose
//!   memory may still be touched.
//! - A slow disk or peer delays only its own operations.
#![expect(unsafe_code, reason = "submission")]

use std::io;

use super::backend::{self, Backend};
use super::entry::{Completion, Entry};
use super::epoll::Epoll;
use super::uring::Uring;
use super::waker::Waker;
use crate::os::clock::Time;

pub(super) struct Ring {
    driver: Driver,
    in_flight: usize,
}

enum Driver {
    Uring(Uring),
    Epoll(Epoll),
}

impl Ring {
    pub fn new(backend: Backend, entries: u32, waker: &Waker) -> io::Result<Self> {
        let driver = match backend {
            Backend::IoUring => match Uring::new(entries, waker) {
                Ok(uring) => Driver::Uring(uring),
                Err(error) => {
                    backend::fall_back(error)?;
                    Driver::Epoll(Epoll::new()?)
                }
            },
            Backend::Epoll => Driver::Epoll(Epoll::new()?),
        };
        Ok(Self {
            driver,
            in_flight: 0,
        })
    }

    pub fn backend(&self) -> Backend {
        match self.driver {
            Driver::Uring(_) => Backend::IoUring,
            Driver::Epoll(_) => Backend::Epoll,
        }
    }

    /// Whether blocking operations run on threads of this process.
    pub fn has_worker_threads(&self) -> bool {
        match &self.driver {
            Driver::Uring(uring) => uring.has_worker_threads(),
            Driver::Epoll(_) => true,
        }
    }

    /// Operations whose completion has not been taken with [`Ring::next`] yet.
    pub fn in_flight(&self) -> usize {
        self.in_flight
    }

    /// Queues an operation for the next [`Ring::enter`]. A descriptor has at most one operation
    /// that waits to read and one that waits to write.
    ///
    /// # Safety
    /// All memory and descriptors that the entry names stay valid, and buffers unaliased as the
    /// operation needs, until the operation's completion was taken with [`Ring::next`].
    // Inlined, so that the caller builds the io_uring entry without a match.
    #[inline(always)]
    pub unsafe fn push(&mut self, entry: Entry) {
        self.in_flight += 1;
        // SAFETY: the caller's promise.
        unsafe {
            match &mut self.driver {
                Driver::Uring(uring) => uring.push(super::uring::encode(entry)),
                Driver::Epoll(epoll) => epoll.push(entry),
            }
        }
    }

    /// Submits all that is queued and, if `wait`, waits for a completion or the deadline.
    /// The wait may end before either. Returns the time.
    ///
    /// # Errors
    /// Only those that mean that the ring is unusable.
    #[inline]
    pub fn enter(&mut self, wait: bool, deadline: Option<Time>) -> io::Result<Time> {
        match &mut self.driver {
            Driver::Uring(uring) => uring.enter(wait, deadline),
            Driver::Epoll(epoll) => epoll.enter(wait, deadline),
        }
    }

    /// The next completion, if there is one.
    #[inline]
    pub fn next(&mut self) -> Option<Completion> {
        let completion = match &mut self.driver {
            Driver::Uring(uring) => uring.next(),
            Driver::Epoll(epoll) => epoll.next(),
        }?;
        self.in_flight -= 1;
        Some(completion)
    }
}
