//! The parts of a disk file that its thread writes while the file is being copied.
//!
//! Invariants:
//! - A write is recorded after it has completed, even if it began before the recording. So a copy
//!   that takes the record and then reads the file misses nothing.
//! - A thread that ends with writes in flight marks the record as incomplete.
//! - Discards are not recorded: the store expects nothing of a discarded range.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use ashlar_platform::disk::{DiskCommand, IoToken};
use bytes::Bytes;
use rustc_hash::FxHashMap;

use super::lock;

/// The unit of the record, which the size of the file bounds.
pub(super) const PIECE_BYTES: u64 = 64 << 10;

/// The record, shared by the disk's thread and the copy.
#[derive(Default)]
pub(crate) struct Changes {
    is_recording: AtomicBool,
    is_incomplete: AtomicBool,
    pieces: Mutex<BTreeSet<u64>>,
}

impl Changes {
    /// Starts or ends a recording, and forgets the previous one.
    pub(super) fn set_recording(&self, is_recording: bool) {
        lock(&self.pieces).clear();
        self.is_incomplete.store(false, Ordering::SeqCst);
        self.is_recording.store(is_recording, Ordering::SeqCst);
    }

    pub(super) fn is_incomplete(&self) -> bool {
        self.is_incomplete.load(Ordering::SeqCst)
    }

    /// The byte ranges that were written since the last call, in ascending order.
    pub(super) fn take(&self) -> Vec<Range<u64>> {
        let pieces = std::mem::take(&mut *lock(&self.pieces));
        let mut ranges: Vec<Range<u64>> = Vec::new();
        for start in pieces.into_iter().map(|piece| piece * PIECE_BYTES) {
            match ranges.last_mut() {
                Some(last) if last.end == start => last.end += PIECE_BYTES,
                _ => ranges.push(start..start + PIECE_BYTES),
            }
        }
        ranges
    }
}

/// The disk thread's side of [`Changes`]. The default, for devices, records nothing.
#[derive(Default)]
pub(crate) struct WriteTracker {
    changes: Option<Arc<Changes>>,
    in_flight: FxHashMap<IoToken, Range<u64>>,
}

impl WriteTracker {
    pub(super) fn new(changes: Arc<Changes>) -> Self {
        Self {
            changes: Some(changes),
            in_flight: FxHashMap::default(),
        }
    }

    pub fn submitted(&mut self, command: &DiskCommand) {
        if self.changes.is_some()
            && let DiskCommand::Write {
                token,
                offset,
                data,
                ..
            } = command
        {
            let length = data.iter().map(Bytes::len).sum::<usize>() as u64;
            self.in_flight.insert(*token, *offset..offset + length);
        }
    }

    pub fn completed(&mut self, token: IoToken) {
        if let Some(changes) = &self.changes
            && let Some(range) = self.in_flight.remove(&token)
            && changes.is_recording.load(Ordering::SeqCst)
        {
            lock(&changes.pieces)
                .extend(range.start / PIECE_BYTES..range.end.div_ceil(PIECE_BYTES));
        }
    }
}

impl Drop for WriteTracker {
    fn drop(&mut self) {
        if let Some(changes) = &self.changes
            && !self.in_flight.is_empty()
        {
            changes.is_incomplete.store(true, Ordering::SeqCst);
        }
    }
}
