//! Long waits outside io_uring.
//!
//! Linux counts a thread that sleeps in `io_uring_enter` with operations in flight as waiting for
//! I/O, and a reactor always has a receive in flight. An idle process would show as one CPU of
//! iowait for each reactor. So a wait that lasts longer than [`RING_WAIT_MAX`] continues in `poll`.
//!
//! Invariant: the ring signals the eventfd only during such a wait, so a busy reactor does not pay
//! for it.

use std::io;
use std::os::fd::{AsRawFd as _, BorrowedFd, OwnedFd};
use std::sync::atomic::{Ordering, fence};
use std::time::Duration;

use io_uring::IoUring;
use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec, eventfd, poll};

/// The longest wait inside `io_uring_enter`. It is at least a scheduler tick, so that arming the
/// timeout rarely reprograms the hardware timer.
pub(super) const RING_WAIT_MAX: Duration = Duration::from_millis(10);

/// See the module.
pub(super) struct IdleWait {
    /// Deferred task work signals a registered eventfd, but does not wake a poll of the ring.
    eventfd: OwnedFd,
}

impl IdleWait {
    pub fn new(uring: &mut IoUring) -> io::Result<Self> {
        let eventfd = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        uring.submitter().register_eventfd(eventfd.as_raw_fd())?;
        uring.completion().disable_eventfd();
        Ok(Self { eventfd })
    }

    /// Sleeps until the ring has completions or task work, or until the timeout.
    pub fn sleep(&self, uring: &mut IoUring, timeout: Option<Duration>) -> io::Result<()> {
        uring.completion().enable_eventfd();
        // Earlier work makes the ring readable. Later work sees the flag and signals the eventfd.
        fence(Ordering::SeqCst);
        #[expect(unsafe_code, reason = "the ring offers only a raw descriptor")]
        // SAFETY: `uring` owns the descriptor and outlives this function.
        let ring = unsafe { BorrowedFd::borrow_raw(uring.as_raw_fd()) };
        let mut watched = [
            PollFd::new(&self.eventfd, PollFlags::IN),
            PollFd::new(&ring, PollFlags::IN),
        ];
        let timeout = timeout.and_then(|timeout| Timespec::try_from(timeout).ok());
        let outcome = poll(&mut watched, timeout.as_ref());
        uring.completion().disable_eventfd();
        if !watched[0].revents().is_empty() {
            rustix::io::read(&self.eventfd, &mut [0; 8])?;
        }
        outcome?;
        Ok(())
    }
}
