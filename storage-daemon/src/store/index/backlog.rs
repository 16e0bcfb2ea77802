//! The coalescing work that a replica has left.
//!
//! Invariants:
//! - A snapshot deletion counts as unfinished until write-back has freed its space.
//! - Chunks that writes have fragmented do not count, or a busy volume would never finish.

use std::collections::BTreeSet;

/// Chunks to coalesce.
#[derive(Clone, Debug, Default)]
pub(crate) struct Backlog {
    /// Because of a snapshot deletion.
    garbage: BTreeSet<u32>,
    fragmented: BTreeSet<u32>,
    /// The coalescer is working on chunks from `garbage`.
    collecting: bool,
    /// The last WAL batch whose write-back frees garbage.
    frees_at: Option<u64>,
    /// Write-back has yet to apply stored tombstones to the classes that a deletion joined.
    pub(crate) awaits_reviews: bool,
}

impl Backlog {
    pub(crate) fn add_garbage(&mut self, chunks: impl IntoIterator<Item = u32>) {
        self.garbage.extend(chunks);
    }

    pub(crate) fn add_fragmented(&mut self, chunk: u32) {
        self.fragmented.insert(chunk);
    }

    pub(crate) fn has_chunks(&self) -> bool {
        !(self.garbage.is_empty() && self.fragmented.is_empty())
    }

    /// The chunks that deletions still wait for.
    pub(crate) fn left(&self) -> u64 {
        let waits = self.collecting || self.frees_at.is_some() || self.awaits_reviews;
        (self.garbage.len() as u64).max(waits.into())
    }

    /// Takes a chunk to work on until [`Self::finish`].
    pub(crate) fn take(&mut self) -> Option<u32> {
        self.collecting |= !self.garbage.is_empty();
        if self.collecting {
            self.garbage.pop_first()
        } else {
            self.fragmented.pop_first()
        }
    }

    /// Notes that the work on the taken chunks has records in a batch.
    pub(crate) fn on_logged(&mut self, batch: u64) {
        if self.collecting {
            self.await_write_back(batch);
        }
    }

    pub(crate) fn await_write_back(&mut self, batch: u64) {
        self.frees_at = Some(batch);
    }

    /// The taken chunks are done. Returns true if a deletion now waits only for write-back.
    pub(crate) fn finish(&mut self) -> bool {
        std::mem::take(&mut self.collecting) && self.garbage.is_empty() && self.frees_at.is_some()
    }

    pub(crate) fn on_written_back(&mut self, end: u64) {
        self.frees_at.take_if(|batch| *batch <= end);
    }
}
