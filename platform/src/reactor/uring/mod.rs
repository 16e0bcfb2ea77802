//! The io_uring back end: set-up with fallbacks, submission that never fails, one system call that
//! both submits and waits.
//!
//! Invariant: no multishot operation is used, so every entry yields exactly one completion.
#![expect(unsafe_code, reason = "io_uring submission")]

mod encode;
mod sleep;

use std::collections::VecDeque;
use std::io;
use std::thread;

use io_uring::{IoUring, squeue};

pub(super) use self::encode::encode;
use self::sleep::Sleeper;
use super::entry::{Completion, Op};
use super::waker::Waker;
use super::watch::{TAKEN_MIN, WATCH_MAX, Watch};
use crate::os::clock::{self, Time};

/// Completion entries per submission entry: connections and disks complete in bursts.
const COMPLETIONS_PER_SUBMISSION: u32 = 8;

pub(super) struct Uring {
    uring: IoUring,
    /// Entries that did not fit; submitted first.
    backlog: VecDeque<squeue::Entry>,
    watch: Watch,
    sleeper: Sleeper,
}

impl Uring {
    /// Sets up a ring, with the modern flags if the kernel has them.
    ///
    /// # Errors
    /// If the kernel has no io_uring, forbids it, or is too old (before 5.11).
    pub fn new(entries: u32, waker: &Waker) -> io::Result<Self> {
        let mut uring = build(entries)?;
        let params = uring.params();
        if !(params.is_feature_nodrop()
            && params.is_feature_ext_arg()
            && params.is_feature_submit_stable()
            && params.is_feature_fast_poll())
        {
            return Err(io::Error::new(
                io::ErrorKind::Unsupported,
                "it lacks features of Linux 5.11",
            ));
        }
        Ok(Self {
            sleeper: Sleeper::new(&mut uring, waker)?,
            uring,
            backlog: VecDeque::new(),
            watch: Watch::default(),
        })
    }

    /// Whether the kernel's workers are threads of this process, as they are since Linux 5.12.
    pub fn has_worker_threads(&self) -> bool {
        self.uring.params().is_feature_native_workers()
    }

    /// # Safety
    /// As for [`super::ring::Ring::push`].
    pub unsafe fn push(&mut self, entry: squeue::Entry) {
        if self.backlog.is_empty() {
            // SAFETY: passed on to this function's caller.
            if unsafe { self.uring.submission().push(&entry) }.is_ok() {
                return;
            }
            // A full queue: make room. A failure leaves the entry in the backlog, for the next enter.
            if self.uring.submit().is_ok() {
                // SAFETY: as above.
                if unsafe { self.uring.submission().push(&entry) }.is_ok() {
                    return;
                }
            }
        }
        self.backlog.push_back(entry);
    }

    fn move_backlog(&mut self) {
        while let Some(entry) = self.backlog.front() {
            // SAFETY: promised by the caller of `push`, who queued the entry.
            if unsafe { self.uring.submission().push(entry) }.is_err() {
                return;
            }
            self.backlog.pop_front();
        }
    }

    /// See [`super::ring::Ring::enter`].
    pub fn enter(&mut self, wait: bool, deadline: Option<Time>) -> io::Result<Time> {
        self.move_backlog();
        let begun = clock::now();
        let wait = wait
            && deadline.is_none_or(|deadline| begun < deadline)
            && self.backlog.is_empty()
            && self.uring.completion().is_empty();
        let (result, now) = if wait {
            self.wait(begun, deadline)
        } else if self.needs_call() {
            (self.uring.submit(), begun)
        } else {
            (Ok(0), begun)
        };
        match result {
            Ok(_) => Ok(now),
            Err(error) => match error.raw_os_error() {
                // Timed out, interrupted by a signal, or short of memory or completion entries for now:
                // the caller looks at the completions and comes back.
                Some(libc::ETIME | libc::EINTR | libc::EAGAIN | libc::EBUSY) => Ok(now),
                _ => Err(error),
            },
        }
    }

    /// Submits, and waits: awake at first, if that is worth it. Also returns the time.
    fn wait(&mut self, begun: Time, deadline: Option<Time>) -> (io::Result<usize>, Time) {
        let sleeps_from = if self.watch.is_worth_it() {
            self.look(begun, deadline)
        } else {
            Some(begun)
        };
        let result = sleeps_from.map_or(Ok(0), |now| {
            let timeout = deadline.map(|deadline| deadline.since(now));
            self.sleeper.sleep(&mut self.uring, timeout)
        });
        // No look finds a deadline earlier.
        let found = !self.uring.completion().is_empty();
        let now = clock::now();
        self.watch.waited(now.since(begun), found);
        self.sleeper.waited(now.since(begun));
        (result, now)
    }

    /// Whether the kernel has something to do that only a system call begins.
    fn needs_call(&mut self) -> bool {
        let queue = self.uring.submission();
        !queue.is_empty() || queue.taskrun() || queue.cq_overflow()
    }

    /// Submits all that is queued and looks for a completion for a while, leaving the processor to whoever else wants it. `None` if there is
    /// one, and another system call would bring no more: so it is with what completes as it is submitted, as large sends do. Else the time.
    fn look(&mut self, begun: Time, deadline: Option<Time>) -> Option<Time> {
        let limit = deadline.map_or(WATCH_MAX, |at| at.since(begun).min(WATCH_MAX));
        // If this fails, so does what the caller does next.
        if self.needs_call() && self.uring.submit().is_err() {
            return Some(begun);
        }
        let submitted = clock::now();
        let mut now = submitted;
        while self.uring.completion().is_empty()
            && !self.uring.submission().taskrun()
            && now.since(begun) < limit
        {
            thread::yield_now();
            now = clock::now();
        }
        if now.since(submitted) >= TAKEN_MIN {
            self.watch.taken();
        }
        let complete = !self.uring.completion().is_empty() && !self.needs_call();
        (!complete).then_some(now)
    }

    /// The next completion, if there is one.
    #[inline]
    pub fn next(&mut self) -> Option<Completion> {
        let entry = self.uring.completion().next()?;
        Some(Completion {
            user_data: entry.user_data(),
            result: entry.result(),
        })
    }
}

/// Sets up a ring and submits to it, since a sandbox can deny each system call separately.
pub(super) fn probe() -> io::Result<()> {
    let mut ring = Uring::new(2, &Waker::new()?)?;
    // SAFETY: the entry names no memory and no descriptor.
    unsafe { ring.push(encode(Op::Nop.user_data(0))) };
    ring.enter(false, None).map(drop)
}

/// Tries the flags from best to plainest: some kernels and sandboxes refuse the newer ones.
fn build(entries: u32) -> io::Result<IoUring> {
    let mut base = IoUring::builder();
    base.dontfork()
        .setup_clamp()
        .setup_cqsize(entries.saturating_mul(COMPLETIONS_PER_SUBMISSION));
    // Linux 6.1: completions are processed only when this thread asks for them.
    let mut deferred = base.clone();
    deferred
        .setup_submit_all()
        .setup_single_issuer()
        .setup_defer_taskrun()
        .setup_taskrun_flag();
    // Linux 5.19: no interrupts of the running thread for completions.
    let mut cooperative = base.clone();
    cooperative
        .setup_submit_all()
        .setup_coop_taskrun()
        .setup_taskrun_flag();
    let mut last = None;
    for (name, builder) in [
        ("deferred", &deferred),
        ("cooperative", &cooperative),
        ("plain", &base),
    ] {
        match builder.build(entries) {
            Ok(uring) => {
                tracing::debug!(mode = name, "io_uring initialized");
                return Ok(uring);
            }
            Err(error) => last = Some(error),
        }
    }
    Err(last.unwrap_or_else(|| io::ErrorKind::Unsupported.into()))
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::time::Duration;

    use io_uring::opcode;

    use super::*;

    fn ring() -> Option<Uring> {
        let ring = Uring::new(8, &Waker::new().unwrap());
        ring.inspect_err(|error| crate::testing::skipped(&format!("no io_uring: {error}")))
            .ok()
    }

    #[test]
    fn a_look_tells_whether_it_found_all_there_is() {
        let Some(mut ring) = ring() else { return };
        assert!(ring.look(clock::now(), None).is_some(), "nothing is asked");
        // SAFETY: the entry names no memory and no descriptor.
        unsafe { ring.push(opcode::Nop::new().build()) };
        assert!(ring.look(clock::now(), None).is_none());
        assert!(ring.next().is_some());
        assert!(ring.look(clock::now(), None).is_some(), "it was taken");
    }

    #[test]
    fn a_look_makes_no_wait_longer() {
        let Some(mut ring) = ring() else { return };
        let timeout = Duration::from_micros(90);
        // Others may want the processor, but not each time.
        let in_time = (0..20_000).any(|_| {
            ring.watch = Watch::busy();
            let begun = clock::now();
            ring.enter(true, Some(begun.after(timeout))).unwrap();
            let waited = clock::now().since(begun);
            (timeout..2 * timeout).contains(&waited)
        });
        assert!(in_time, "it slept as long as it had looked");
    }
}
