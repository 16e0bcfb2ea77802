//! The io_uring instance: set-up with fallbacks, submission that never fails, one system call that both
//! submits and waits.
//!
//! Invariants:
//! - Every pushed entry yields exactly one completion (no multishot operations are used), so `in_flight`
//!   counts the operations whose memory the kernel may still touch.
//! - Whoever pushes an entry keeps its memory alive and in place until its completion (see `push`).
#![expect(unsafe_code, reason = "io_uring submission")]

use std::collections::VecDeque;
use std::io;
use std::thread;

use io_uring::{IoUring, squeue};

use super::sleep::Sleeper;
use super::waker::Waker;
use super::watch::{TAKEN_MIN, WATCH_MAX, Watch};
use crate::os::clock::{self, Time};

/// Completion entries per submission entry: connections and disks complete in bursts.
const COMPLETIONS_PER_SUBMISSION: u32 = 8;

/// What an operation came to.
#[derive(Clone, Copy, Debug)]
pub(super) struct Completion {
    pub user_data: u64,
    /// Bytes or a descriptor, or a negative error number.
    pub result: i32,
}

impl Completion {
    /// The result as `io::Result`.
    pub fn outcome(self) -> io::Result<usize> {
        usize::try_from(self.result).map_err(|_| io::Error::from_raw_os_error(-self.result))
    }
}

pub(super) struct Ring {
    uring: IoUring,
    /// Entries that did not fit; submitted first.
    backlog: VecDeque<squeue::Entry>,
    in_flight: usize,
    watch: Watch,
    sleeper: Sleeper,
}

impl Ring {
    /// Sets up a ring, with the modern flags if the kernel has them.
    ///
    /// # Errors
    /// If the kernel has no io_uring, forbids it, or is too old (before 5.11).
    pub fn new(entries: u32, waker: &Waker) -> io::Result<Self> {
        let mut uring = build(entries).map_err(explain_refusal)?;
        let params = uring.params();
        if !(params.is_feature_nodrop()
            && params.is_feature_ext_arg()
            && params.is_feature_submit_stable()
            && params.is_feature_fast_poll())
        {
            return Err(io::Error::new(
                io::ErrorKind::Unsupported,
                "this kernel's io_uring is too old: Linux 5.11 or newer is needed",
            ));
        }
        Ok(Self {
            sleeper: Sleeper::new(&mut uring, waker)?,
            uring,
            backlog: VecDeque::new(),
            in_flight: 0,
            watch: Watch::default(),
        })
    }

    /// Whether the kernel's workers are threads of this process, as they are since Linux 5.12.
    pub fn has_worker_threads(&self) -> bool {
        self.uring.params().is_feature_native_workers()
    }

    /// Operations whose completion has not been taken with [`Ring::next`] yet.
    pub fn in_flight(&self) -> usize {
        self.in_flight
    }

    /// Queues an operation for the next [`Ring::enter`].
    ///
    /// # Safety
    /// All memory and descriptors that the entry names stay valid, and buffers unaliased as the
    /// operation needs, until the operation's completion was taken with [`Ring::next`].
    pub unsafe fn push(&mut self, entry: squeue::Entry) {
        self.in_flight += 1;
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

    /// Submits all that is queued and, if `wait`, waits for a completion or the deadline.
    /// The wait may end before either. Returns the time.
    ///
    /// # Errors
    /// Only those that mean that the ring is unusable.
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
        self.watch.waited(found && now.since(begun) < WATCH_MAX);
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
        self.in_flight -= 1;
        Some(Completion {
            user_data: entry.user_data(),
            result: entry.result(),
        })
    }
}

/// Adds the cause and the remedy to the bare error with which a kernel refuses io_uring.
fn explain_refusal(error: io::Error) -> io::Error {
    let setting = std::fs::read_to_string("/proc/sys/kernel/io_uring_disabled").unwrap_or_default();
    let advice = match (error.raw_os_error(), setting.trim()) {
        (Some(libc::EPERM), "1") => {
            "the sysctl kernel.io_uring_disabled is 1, which limits it to processes with \
             CAP_SYS_ADMIN or in the group kernel.io_uring_group. Grant either, or set the sysctl \
             to 0 on this node"
        }
        (Some(libc::EPERM), "2") => {
            "the sysctl kernel.io_uring_disabled is 2, which disables it for all processes. Set \
             the sysctl to 0 on this node"
        }
        (Some(libc::EPERM | libc::EACCES), _) => {
            "a seccomp profile or a security module forbids it. Allow io_uring_setup, \
             io_uring_enter and io_uring_register, or run the container privileged"
        }
        (Some(libc::ENOSYS), _) => {
            "the kernel lacks it, or a seccomp profile hides it. Use Linux 5.11 or newer with \
             CONFIG_IO_URING, and allow the io_uring system calls"
        }
        _ => return error,
    };
    let message = format!("io_uring is required, and its setup failed ({error}): {advice}");
    io::Error::new(error.kind(), message)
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

    #[test]
    fn a_look_tells_whether_it_found_all_there_is() {
        let mut ring = Ring::new(8, &Waker::new().unwrap()).unwrap();
        assert!(ring.look(clock::now(), None).is_some(), "nothing is asked");
        // SAFETY: the entry names no memory and no descriptor.
        unsafe { ring.push(opcode::Nop::new().build()) };
        assert!(ring.look(clock::now(), None).is_none());
        assert!(ring.next().is_some());
        assert!(ring.look(clock::now(), None).is_some(), "it was taken");
    }

    #[test]
    fn a_look_makes_no_wait_longer() {
        let mut ring = Ring::new(8, &Waker::new().unwrap()).unwrap();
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
