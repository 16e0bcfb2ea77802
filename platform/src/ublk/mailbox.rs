//! Requests and completions on their way between a queue's thread and its consumer.
//!
//! Invariants:
//! - Each direction holds at most one entry per tag.
//! - A sender wakes the receiver only if the list was empty, so a receiver takes all entries.

use std::collections::VecDeque;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use rustix::event::{EventfdFlags, eventfd};
use rustix::io::Errno;
use smallvec::SmallVec;

/// Identifies a request until it is completed.
pub type Tag = u16;
/// The bytes of a read, in order.
pub type ReadData = SmallVec<[Bytes; 2]>;

/// A request of the kernel.
#[derive(Debug)]
pub struct Request {
    /// Its tag.
    pub tag: Tag,
    /// The operation.
    pub operation: Operation,
    /// First byte. Meaningless for a flush.
    pub offset: u64,
    /// Length in bytes.
    pub length: u32,
    /// The change must be durable before the completion.
    pub fua: bool,
}

/// What a request does.
#[derive(Debug)]
pub enum Operation {
    /// Reads the range.
    Read,
    /// Writes these bytes.
    Write(Bytes),
    /// Makes completed writes durable.
    Flush,
    /// Discards the range.
    Discard,
    /// Zeroes the range.
    WriteZeroes {
        /// The range must stay allocated.
        no_unmap: bool,
    },
}

/// The outcome of a request.
#[derive(Debug)]
pub struct Completion {
    /// The request.
    pub tag: Tag,
    /// All bytes of a read, and none for other operations.
    pub result: Result<ReadData, Errno>,
}

#[derive(Default)]
pub(super) struct Contents {
    pub requests: VecDeque<Request>,
    pub completions: Vec<Completion>,
    /// The consumer adds no more completions.
    pub is_stopping: bool,
    /// The thread commits no more completions.
    pub has_ended: bool,
}

pub(super) struct Mailbox {
    contents: Mutex<Contents>,
    /// Wakes the thread. It is polled edge-triggered and never read.
    pub doorbell: OwnedFd,
}

impl Mailbox {
    pub fn new() -> io::Result<Self> {
        Ok(Self {
            contents: Mutex::default(),
            doorbell: eventfd(0, EventfdFlags::CLOEXEC)?,
        })
    }

    pub fn lock(&self) -> MutexGuard<'_, Contents> {
        self.contents.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn wake_thread(&self) {
        if let Err(error) = rustix::io::write(&self.doorbell, &1_u64.to_ne_bytes()) {
            tracing::error!(%error, "cannot wake a ublk queue; restart the process");
        }
    }
}
