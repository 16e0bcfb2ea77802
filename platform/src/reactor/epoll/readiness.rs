//! Socket and eventfd operations, each run without blocking once epoll reports its descriptor.
//!
//! Invariants:
//! - A descriptor is armed, for one event, only while an operation waits for it. Its owner may
//!   therefore close it or hand it over after the last completion, without notice.
//! - The flags of a descriptor stay unchanged, since another process or back end may inherit it.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{BorrowedFd, OwnedFd, RawFd};
use std::time::Duration;

use rustix::event::epoll::{self, EventData, EventFlags};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;

use crate::reactor::completions::is_transient;
use crate::reactor::entry::{Completion, Entry, Op, outcome_of};

/// Events per system call.
const BATCH: usize = 256;
/// epoll rounds a timeout up to milliseconds, so a shorter sleep than this uses `ppoll`.
const ROUNDED_MIN: Duration = Duration::from_millis(10);
/// Keeps a timeout within the range of `epoll_wait`.
const SLEEP_MAX: Duration = Duration::from_secs(3600);
/// The event data of the disks' eventfd. All other event data is a descriptor.
const SIGNAL: u64 = u64::MAX;
/// The event that each half of [`Waiters`] needs.
const DIRECTIONS: [EventFlags; 2] = [EventFlags::IN, EventFlags::OUT];

/// The operations that wait to read and to write a descriptor.
type Waiters = [Option<Entry>; 2];

pub(super) struct Readiness {
    epoll: OwnedFd,
    waiting: BTreeMap<RawFd, Waiters>,
}

impl Readiness {
    /// `signal` is an eventfd. Each write to it ends one wait, so it is never read.
    pub fn new(signal: BorrowedFd<'_>) -> io::Result<Self> {
        let epoll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        let flags = EventFlags::IN | EventFlags::ET;
        epoll::add(&epoll, signal, EventData::new_u64(SIGNAL), flags)?;
        Ok(Self {
            epoll,
            waiting: BTreeMap::new(),
        })
    }

    /// Starts any operation but a disk's.
    ///
    /// # Safety
    /// As for [`crate::reactor::ring::Ring::push`].
    pub unsafe fn start(&mut self, entry: Entry, completed: &mut VecDeque<Completion>) {
        let (fd, writes) = match entry.op {
            Op::Readable(fd) | Op::ReadCounter(fd, _) | Op::Receive(fd, ..) => (fd, false),
            Op::Writable(fd) => (fd, true),
            // A socket usually has space, but seldom has input right after a receive.
            // SAFETY: the caller's promise.
            Op::Send(fd, ..) | Op::SendMessage(fd, _) => match unsafe { attempt(entry) } {
                Some(completion) => return completed.push_back(completion),
                None => (fd, true),
            },
            Op::Cancel(target) => {
                self.cancel(target, completed);
                return completed.push_back(Completion::new(entry.user_data, Ok(0)));
            }
            Op::Nop => return completed.push_back(Completion::new(entry.user_data, Ok(0))),
            Op::Disk(..) => unreachable!("a disk has no readiness"),
        };
        let mut waiters = self.waiting.remove(&fd).unwrap_or_default();
        let previous = waiters[usize::from(writes)].replace(entry);
        assert!(previous.is_none(), "two operations wait for one event");
        self.arm(fd, waiters, completed);
    }

    fn cancel(&mut self, target: u64, completed: &mut VecDeque<Completion>) {
        let is_target = |entry: &Entry| entry.user_data == target;
        let mut all = self.waiting.iter();
        let Some((&fd, &waiters)) = all.find(|(_, w)| w.iter().flatten().any(is_target)) else {
            return;
        };
        self.waiting.remove(&fd);
        // SAFETY: the descriptor stays open until the completion is taken.
        let descriptor = unsafe { BorrowedFd::borrow_raw(fd) };
        // It cannot fail for a registered descriptor.
        let _ = epoll::delete(&self.epoll, descriptor);
        completed.push_back(Completion::new(target, Err(Errno::CANCELED.into())));
        let others = waiters.map(|waiter| waiter.filter(|entry| !is_target(entry)));
        self.arm(fd, others, completed);
    }

    /// Requests the next event for `waiters`, or fails them.
    fn arm(&mut self, fd: RawFd, waiters: Waiters, completed: &mut VecDeque<Completion>) {
        let directions = waiters.iter().zip(DIRECTIONS);
        let wanted: EventFlags = directions
            .filter_map(|(w, flag)| w.and(Some(flag)))
            .collect();
        if wanted.is_empty() {
            return;
        }
        // SAFETY: the descriptor stays open while an operation waits for it.
        let descriptor = unsafe { BorrowedFd::borrow_raw(fd) };
        let (data, flags) = (EventData::new_u64(fd as u64), wanted | EventFlags::ONESHOT);
        let armed = match epoll::modify(&self.epoll, descriptor, data, flags) {
            Err(Errno::NOENT) => epoll::add(&self.epoll, descriptor, data, flags),
            other => other,
        };
        if let Err(errno) = armed {
            let fail = |entry: &Entry| Completion::new(entry.user_data, Err(errno.into()));
            return completed.extend(waiters.iter().flatten().map(fail));
        }
        self.waiting.insert(fd, waiters);
    }

    /// Waits for events and runs their operations. Returns whether the signal was written.
    pub fn wait(
        &mut self,
        timeout: Option<Duration>,
        completed: &mut VecDeque<Completion>,
    ) -> io::Result<bool> {
        let timeout = timeout.map_or(SLEEP_MAX, |time| time.min(SLEEP_MAX));
        let mut left = Timespec::try_from(timeout).map_err(io::Error::other)?;
        if !timeout.is_zero() && timeout < ROUNDED_MIN {
            match poll(&mut [PollFd::new(&self.epoll, PollFlags::IN)], Some(&left)) {
                Ok(_) | Err(Errno::INTR) => left = Timespec::default(),
                Err(errno) => return Err(errno.into()),
            }
        }
        let mut buffer = [const { MaybeUninit::uninit() }; BATCH];
        let mut signalled = false;
        loop {
            let timeout = std::mem::take(&mut left);
            let events = match epoll::wait(&self.epoll, &mut buffer, Some(&timeout)) {
                Ok((events, _)) => events,
                // A process that was suspended must see pending replies before it judges timeouts.
                Err(Errno::INTR) => continue,
                Err(errno) => return Err(errno.into()),
            };
            for &epoll::Event { flags, data, .. } in &*events {
                match data.u64() {
                    SIGNAL => signalled = true,
                    fd => self.run(fd as RawFd, flags, completed),
                }
            }
            if events.len() < BATCH {
                return Ok(signalled);
            }
        }
    }

    fn run(&mut self, fd: RawFd, ready: EventFlags, completed: &mut VecDeque<Completion>) {
        let mut waiters = self.waiting.remove(&fd).unwrap_or_default();
        for (waiter, direction) in waiters.iter_mut().zip(DIRECTIONS) {
            if !ready.intersects(direction | EventFlags::ERR | EventFlags::HUP) {
                continue;
            }
            // SAFETY: promised by the caller of `start`.
            if let Some(completion) = waiter.and_then(|entry| unsafe { attempt(entry) }) {
                completed.push_back(completion);
                *waiter = None;
            }
        }
        self.arm(fd, waiters, completed);
    }
}

/// Runs a send, or any operation whose descriptor is ready. `None` if it has to wait.
///
/// # Safety
/// The entry's memory and descriptor are valid.
unsafe fn attempt(entry: Entry) -> Option<Completion> {
    const SEND_FLAGS: i32 = libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL;
    // SAFETY: the caller's promise.
    let result = unsafe {
        match entry.op {
            Op::ReadCounter(fd, counter) => libc::read(fd, counter.cast(), 8),
            Op::Receive(fd, start, length) => {
                libc::recv(fd, start.cast(), length as usize, libc::MSG_DONTWAIT)
            }
            Op::Send(fd, start, length) => {
                libc::send(fd, start.cast(), length as usize, SEND_FLAGS)
            }
            Op::SendMessage(fd, header) => libc::sendmsg(fd, header, SEND_FLAGS),
            Op::Readable(_) | Op::Writable(_) => 0,
            Op::Nop | Op::Cancel(_) | Op::Disk(..) => unreachable!("it waits for no descriptor"),
        }
    };
    match outcome_of(result) {
        Err(error) if is_transient(&error) => None,
        outcome => Some(Completion::new(entry.user_data, outcome)),
    }
}
