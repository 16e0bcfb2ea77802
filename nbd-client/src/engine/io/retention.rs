//! State that flushes release: retained writes in the client (R5), and tombstones on replicas (R9).

use std::collections::VecDeque;

use ashlar_proto::ids::Version;

use super::block_write::BlockWrite;
use crate::engine::common::Context;

/// The size of an NBD read request in a receive buffer.
const READ_REQUEST_BYTES: u64 = 28;

/// Acknowledged writes that no flush has covered yet, in acknowledgement order. A *position* counts
/// all writes that the session has ever retained.
#[derive(Debug, Default)]
pub struct RetainedWrites {
    writes: VecDeque<BlockWrite>,
    /// The position of the front.
    start: u64,
    /// Reads that were completed before any of these writes.
    reads_before: u64,
}

impl RetainedWrites {
    pub fn is_empty(&self) -> bool {
        self.writes.is_empty()
    }

    /// The position after the newest write.
    pub fn end(&self) -> u64 {
        self.start + self.writes.len() as u64
    }

    #[inline]
    pub fn push(&mut self, cx: &mut Context, write: BlockWrite) {
        if self.writes.is_empty() {
            self.reads_before = cx.stats.reads;
        }
        cx.stats.retained_bytes += write.memory_bytes();
        self.writes.push_back(write);
    }

    /// Releases the writes before position `end`, at which `reads` reads had been completed.
    pub fn release(&mut self, cx: &mut Context, end: u64, reads: u64) {
        self.reads_before = reads;
        while self.start < end {
            self.start += 1;
            if let Some(write) = self.writes.pop_front() {
                cx.stats.retained_bytes -= write.memory_bytes();
            }
        }
    }

    /// Whether over half of the memory limit is used. A write pins its whole receive buffer, so the
    /// read requests that arrived between the writes count, too.
    pub fn needs_flush(&self, cx: &Context) -> bool {
        let pinned = (cx.stats.reads - self.reads_before) * READ_REQUEST_BYTES;
        !self.is_empty() && cx.stats.retained_bytes + pinned > cx.config().retained_bytes_max / 2
    }

    pub fn intact(&self, g: usize) -> impl Iterator<Item = &BlockWrite> {
        self.writes
            .iter()
            .filter(move |w| w.group == g && w.is_intact())
    }

    pub fn split_groups(&mut self, cx: &Context) {
        for write in &mut self.writes {
            write.group = cx.group_of(write.range.chunk);
        }
    }

    /// The position after a group's newest write that was corrupted in memory.
    pub fn end_of_corruption(&self, g: usize) -> Option<u64> {
        let newest = self
            .writes
            .iter()
            .rposition(|w| w.group == g && !w.is_intact())?;
        Some(self.start + newest as u64 + 1)
    }

    #[cfg(test)]
    pub fn corrupt_oldest(&mut self, count: usize) {
        assert!(!self.is_empty(), "no write is retained");
        self.writes
            .iter_mut()
            .take(count)
            .for_each(BlockWrite::corrupt);
    }
}

/// Keeps replicas from dropping tombstones while a scrub restores blocks. Without its tombstone, a
/// trimmed block could be overwritten by the older data being restored.
#[derive(Debug, Default)]
pub struct TombstonePins {
    count: u32,
    /// Tombstones above this version are kept.
    above: Option<Version>,
}

impl TombstonePins {
    pub fn pin(&mut self, watermark: Version) {
        self.count += 1;
        self.above = Some(self.limit(watermark));
    }

    pub fn unpin(&mut self) {
        self.count -= 1;
        if self.count == 0 {
            self.above = None;
        }
    }

    /// Lowers the version up to which tombstones may be dropped.
    pub(super) fn limit(&self, wanted: Version) -> Version {
        self.above.map_or(wanted, |above| wanted.min(above))
    }
}
