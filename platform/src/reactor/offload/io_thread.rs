//! An I/O thread: submits another thread's operations to its own ring, and returns the completions.
#![expect(unsafe_code, reason = "io_uring submission")]

use std::collections::VecDeque;
use std::io;
use std::os::fd::AsRawFd as _;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::{self, JoinHandle};

use crate::reactor::backend::Backend;
use crate::reactor::entry::{Completion, Entry, Op};
use crate::reactor::mailbox::Mailbox;
use crate::reactor::ring::Ring;
use crate::reactor::{Kind, Waker};

enum Message {
    Submit(Entry),
    /// Dropped once the thread has entered its ring and posted the completions.
    Ping(mpsc::Sender<()>),
    Stop,
}

/// The reactor's handle. Dropping it ends the thread.
pub(super) struct IoThread {
    queued: VecDeque<Message>,
    mailbox: Arc<Mailbox<Message>>,
    failed: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl IoThread {
    pub fn start(
        number: usize,
        backend: Backend,
        entries: u32,
        completions: Arc<Mailbox<Completion>>,
    ) -> io::Result<Self> {
        let mailbox = Arc::new(Mailbox::new(Waker::new()?));
        let failed = Arc::new(AtomicBool::new(false));
        let (started, start) = mpsc::channel();
        let (inbox, failure) = (Arc::clone(&mailbox), Arc::clone(&failed));
        let name = format!(
            "io{number} {}",
            thread::current().name().unwrap_or_default()
        );
        let thread = thread::Builder::new().name(name).spawn(move || {
            // A ring belongs to the thread that creates it.
            let ring = match Ring::new(backend, entries, inbox.receiver()) {
                Ok(ring) => ring,
                Err(error) => return drop(started.send(error)),
            };
            drop(started);
            if let Err(error) = serve(ring, &inbox, &completions) {
                tracing::error!(%error, "the ring of an I/O thread failed");
                failure.store(true, Ordering::Release);
                completions.receiver().interrupt();
            }
        })?;
        if let Ok(error) = start.recv() {
            return Err(error);
        }
        Ok(Self {
            queued: VecDeque::new(),
            mailbox,
            failed,
            thread: Some(thread),
        })
    }

    /// Queues an operation for the next [`Self::submit`].
    ///
    /// # Safety
    /// As for [`Ring::push`], until the completion is posted.
    pub unsafe fn push(&mut self, entry: Entry) {
        self.queued.push_back(Message::Submit(entry));
    }

    pub fn submit(&mut self) -> io::Result<()> {
        if self.failed.load(Ordering::Acquire) {
            return Err(io::Error::other("an I/O thread failed"));
        }
        self.mailbox.post(&mut self.queued);
        Ok(())
    }

    /// Returns a channel that closes when the thread has caught up.
    pub fn ping(&mut self) -> mpsc::Receiver<()> {
        let (ping, echo) = mpsc::channel();
        self.queued.push_back(Message::Ping(ping));
        self.mailbox.post(&mut self.queued);
        echo
    }
}

impl Drop for IoThread {
    fn drop(&mut self) {
        self.mailbox.post(&mut [Message::Stop].into());
        if let Some(thread) = self.thread.take() {
            // A panic has been reported already.
            let _ = thread.join();
        }
    }
}

fn serve(
    mut ring: Ring,
    inbox: &Mailbox<Message>,
    completions: &Mailbox<Completion>,
) -> io::Result<()> {
    let eventfd = inbox.receiver().descriptor();
    rustix::io::ioctl_fionbio(eventfd, true)?;
    let wake = Kind::Wake.user_data(0);
    let (mut messages, mut completed, mut pings) = (VecDeque::new(), VecDeque::new(), Vec::new());
    let mut is_armed = false;
    loop {
        inbox.take(&mut messages);
        for message in messages.drain(..) {
            match message {
                // SAFETY: promised by the caller of `IoThread::push`.
                Message::Submit(entry) => unsafe { ring.push(entry) },
                Message::Ping(ping) => pings.push(ping),
                Message::Stop => return Ok(()),
            }
        }
        if !std::mem::replace(&mut is_armed, true) {
            // Unlike a read, a poll may still be in flight when the thread exits.
            let poll = Op::Readable(eventfd.as_raw_fd());
            // SAFETY: the entry names no memory, and the mailbox outlives the ring.
            unsafe { ring.push(poll.user_data(wake)) };
        }
        ring.enter(pings.is_empty() && inbox.may_sleep(), None)?;
        while let Some(completion) = ring.next() {
            if completion.user_data != wake {
                completed.push_back(completion);
                continue;
            }
            is_armed = false;
            // It fails only if the counter is zero.
            let _ = rustix::io::read(eventfd, &mut [0; 8]);
        }
        completions.post(&mut completed);
        pings.clear();
    }
}
