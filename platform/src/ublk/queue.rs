//! The consumer's handle of a device's queue, and the life cycle of the queue's thread.
//!
//! Invariant: the thread exits before its ring and character device are closed, as in a crash.
//! Linux 6.12 allows recovery as soon as they are closed, and requires the old thread to be gone.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::sync::{Arc, mpsc};
use std::thread::{Builder, JoinHandle};

use io_uring::IoUring;

use super::QUEUE_DEPTH;
use super::mailbox::{Completion, Mailbox, Request};
use super::server::Server;

/// A served queue. Its `notify` function is called, on the queue's thread, whenever
/// [`Queue::receive`] has something new to report.
///
/// Dropping it quiesces the device. The next server gets the requests that were not completed.
pub struct Queue {
    mailbox: Arc<Mailbox>,
    thread: Option<JoinHandle<(IoUring, File)>>,
}

impl Queue {
    /// Starts the thread, and waits until it has offered all tags to the kernel.
    pub(super) fn spawn(index: u32, notify: impl Fn() + Send + 'static) -> io::Result<Self> {
        let file = File::options()
            .read(true)
            .write(true)
            // Without it, io_uring passes every copy to a worker thread.
            .custom_flags(libc::O_NONBLOCK)
            .open(format!("/dev/ublkc{index}"))?;
        // One entry per tag, and one for the doorbell.
        let mut ring = IoUring::builder()
            .dontfork()
            .setup_submit_all()
            .setup_coop_taskrun()
            .build(u32::from(QUEUE_DEPTH) + 1)?;
        let mailbox = Arc::new(Mailbox::new()?);
        let shared = mailbox.clone();
        let (report, started) = mpsc::sync_channel(1);
        let serve = move || {
            match Server::start(&mut ring, &file, &shared, &notify) {
                Ok(mut server) => {
                    let _ = report.send(Ok(()));
                    if let Err(error) = server.run() {
                        tracing::warn!(index, %error, "a ublk queue failed");
                    }
                }
                Err(error) => drop(report.send(Err(error))),
            }
            (ring, file)
        };
        let thread = Some(Builder::new().name(format!("ublk-{index}")).spawn(serve)?);
        let queue = Self { mailbox, thread };
        started.recv().map_err(io::Error::other)??;
        Ok(queue)
    }

    /// Appends the new requests. Returns false once the queue has ended, after [`Self::stop`] or
    /// because the device was removed.
    pub fn receive(&self, requests: &mut VecDeque<Request>) -> bool {
        let mut contents = self.mailbox.lock();
        requests.append(&mut contents.requests);
        !contents.has_ended
    }

    /// Completes requests, and leaves `completions` empty.
    pub fn complete(&self, completions: &mut Vec<Completion>) {
        if completions.is_empty() {
            return;
        }
        let mut contents = self.mailbox.lock();
        let was_empty = contents.completions.is_empty();
        contents.completions.append(completions);
        drop(contents);
        if was_empty {
            self.mailbox.wake_thread();
        }
    }

    /// Ends the queue once the kernel has all earlier completions.
    pub fn stop(&self) {
        let was_stopping = std::mem::replace(&mut self.mailbox.lock().is_stopping, true);
        if !was_stopping {
            self.mailbox.wake_thread();
        }
    }
}

impl Drop for Queue {
    fn drop(&mut self) {
        self.stop();
        // The consumer is an event loop, and `notify` may be waiting for it.
        let thread = self.thread.take();
        let reap = move || drop(thread.map(JoinHandle::join));
        if let Err(error) = Builder::new().name("ublk-reap".into()).spawn(reap) {
            tracing::warn!(%error, "cannot wait for the thread of a ublk queue");
        }
    }
}
