//! Sleeping until the ring has work, without an idle process showing as iowait.
//!
//! Linux counts a thread that sleeps in `io_uring_enter` with operations in flight as waiting for
//! I/O, and a reactor always has a receive in flight. A busy reactor sleeps there all the same: it
//! takes one system call, and iowait keeps the CPU's clock up. An idle one uses [`IdleMethod`].
//!
//! Invariant: a method is used only if the kernel wakes it without delay.
#![expect(unsafe_code, reason = "io_uring_enter with flags, and the probe")]

use std::io::{self, Write as _};
use std::os::fd::{AsRawFd as _, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::sync::atomic::{Ordering, fence};
use std::time::Duration;

use io_uring::types::{Fd, SubmitArgs, Timespec};
use io_uring::{EnterFlags, IoUring, opcode};
use rustix::event::{EventfdFlags, PollFd, PollFlags, epoll, eventfd, poll};

use crate::reactor::Waker;

/// The longest sleep of a busy reactor. It is at least a scheduler tick, so that arming the timeout
/// rarely reprograms the hardware timer.
const BUSY_SLEEP_MAX: Duration = Duration::from_millis(10);
/// A reactor is busy after this many short waits in a row: more than a round of pings takes.
const BUSY_AFTER_WAITS: u32 = 16;
/// See [`BUSY_AFTER_WAITS`].
const SHORT_WAIT_MAX: Duration = Duration::from_millis(5);

enum IdleMethod {
    /// `IORING_ENTER_NO_IOWAIT`, since Linux 6.15.
    Flag,
    Poll(Poller),
    /// The kernel offers neither, and idle time shows as iowait.
    Iowait,
}

pub(super) struct Sleeper {
    method: IdleMethod,
    short_waits: u32,
}

impl Sleeper {
    /// Chooses the method for a ring that has nothing in flight.
    pub fn new(uring: &mut IoUring, waker: &Waker) -> io::Result<Self> {
        let method = if uring.params().is_feature_no_iowait() {
            IdleMethod::Flag
        } else {
            Poller::new(uring, waker)?.map_or(IdleMethod::Iowait, IdleMethod::Poll)
        };
        Ok(Self {
            method,
            short_waits: 0,
        })
    }

    /// Records how long the reactor waited, asleep or not.
    pub fn waited(&mut self, time: Duration) {
        self.short_waits = if time < SHORT_WAIT_MAX {
            self.short_waits.saturating_add(1)
        } else {
            0
        };
    }

    /// Submits, and sleeps until a completion or the timeout. It may return earlier.
    pub fn sleep(&self, uring: &mut IoUring, timeout: Option<Duration>) -> io::Result<usize> {
        if self.short_waits >= BUSY_AFTER_WAITS {
            let timeout = timeout.map_or(BUSY_SLEEP_MAX, |time| time.min(BUSY_SLEEP_MAX));
            return sleep_in_ring(uring, Some(timeout), EnterFlags::empty());
        }
        match &self.method {
            IdleMethod::Flag => sleep_in_ring(uring, timeout, EnterFlags::NO_IOWAIT),
            IdleMethod::Poll(poller) => poller.sleep(uring, timeout),
            IdleMethod::Iowait => sleep_in_ring(uring, timeout, EnterFlags::empty()),
        }
    }
}

fn sleep_in_ring(
    uring: &mut IoUring,
    timeout: Option<Duration>,
    flags: EnterFlags,
) -> io::Result<usize> {
    let time = timeout.map(Timespec::from);
    let arguments = match &time {
        Some(time) => SubmitArgs::new().timespec(time),
        None => SubmitArgs::new(),
    };
    let queued = uring.submission().len() as u32;
    let flags = (flags | EnterFlags::GETEVENTS | EnterFlags::EXT_ARG).bits();
    // SAFETY: `SubmitArgs` is the structure that EXT_ARG expects, and `time` outlives the call.
    unsafe { uring.submitter().enter(queued, 1, flags, Some(&arguments)) }
}

/// Sleeps in `poll`. Depending on the kernel, deferred task work wakes a poll of the ring, signals
/// a registered eventfd, or does so only after an RCU grace period of some 20 ms.
struct Poller {
    /// Registered with the ring, which signals it only during a sleep.
    eventfd: OwnedFd,
    /// Polled directly, because one eventfd always signals another one late.
    waker: Waker,
}

impl Poller {
    /// `None` if this kernel would wake it late.
    fn new(uring: &mut IoUring, waker: &Waker) -> io::Result<Option<Self>> {
        let poller = Self {
            eventfd: eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?,
            waker: waker.clone(),
        };
        let descriptor = poller.eventfd.as_raw_fd();
        uring.submitter().register_eventfd(descriptor)?;
        if !poller.is_woken_at_once(uring)? {
            uring.submitter().unregister_eventfd()?;
            return Ok(None);
        }
        uring.completion().disable_eventfd();
        Ok(Some(poller))
    }

    /// Whether the wake-up has happened by the time a write to a watched socket returns. Unlike
    /// `poll`, epoll reports only descriptors that were woken.
    fn is_woken_at_once(&self, uring: &mut IoUring) -> io::Result<bool> {
        // A thread that is preempted for a grace period takes a late wake-up for a prompt one.
        const ROUNDS: usize = 4;
        for _ in 0..ROUNDS {
            let (mut sender, receiver) = UnixStream::pair()?;
            let entry = opcode::PollAdd::new(Fd(receiver.as_raw_fd()), libc::POLLIN as u32);
            // SAFETY: the entry names no memory, and the socket outlives the submission.
            unsafe { uring.submission().push(&entry.build()) }.map_err(io::Error::other)?;
            uring.submit()?;
            self.clear();
            let set = epoll::create(epoll::CreateFlags::CLOEXEC)?;
            let data = epoll::EventData::new_u64(0);
            epoll::add(&set, &self.eventfd, data, epoll::EventFlags::IN)?;
            epoll::add(&set, descriptor_of(uring), data, epoll::EventFlags::IN)?;
            sender.write_all(&[0])?;
            let mut events = [std::mem::MaybeUninit::uninit()];
            let (woken, _) = epoll::wait(&set, &mut events, Some(&Default::default()))?;
            while uring.completion().next().is_none() {
                match uring.submit_and_wait(1) {
                    Err(error) if error.kind() != io::ErrorKind::Interrupted => return Err(error),
                    _ => {}
                }
            }
            if woken.is_empty() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn sleep(&self, uring: &mut IoUring, timeout: Option<Duration>) -> io::Result<usize> {
        if !uring.submission().is_empty() {
            uring.submit()?;
        }
        uring.completion().enable_eventfd();
        // Earlier work makes the ring readable. Later work sees the flag and signals the eventfd.
        fence(Ordering::SeqCst);
        let mut watched = [
            PollFd::new(&self.eventfd, PollFlags::IN),
            PollFd::from_borrowed_fd(descriptor_of(uring), PollFlags::IN),
            PollFd::from_borrowed_fd(self.waker.descriptor(), PollFlags::IN),
        ];
        let timeout = timeout.and_then(|time| time.try_into().ok());
        let outcome = poll(&mut watched, timeout.as_ref());
        if !watched[0].revents().is_empty() {
            self.clear();
        }
        uring.completion().disable_eventfd();
        if outcome? == 0 {
            return Ok(0);
        }
        // Runs the task work that posts the completions.
        let flags = EnterFlags::GETEVENTS.bits();
        // SAFETY: nothing is submitted, and there is no argument.
        unsafe { uring.submitter().enter::<libc::sigset_t>(0, 0, flags, None) }
    }

    fn clear(&self) {
        // It fails only if the counter is zero.
        let _ = rustix::io::read(&self.eventfd, &mut [0; 8]);
    }
}

fn descriptor_of(uring: &IoUring) -> BorrowedFd<'_> {
    // SAFETY: the ring owns the descriptor for as long as it is borrowed.
    unsafe { BorrowedFd::borrow_raw(uring.as_raw_fd()) }
}
