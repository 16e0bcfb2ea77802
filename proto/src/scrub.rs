//! A scrub's counts, and the checkpoint at which it resumes (docs/internals/rebuild.md).
//!
//! Invariant: Raft stores both types, so their fields never change.

use serde::{Deserialize, Serialize};

use crate::ids::{CHUNK_SIZE, ChunkIndex};
use crate::rpc::metadata as pb;

/// The feature level from which Raft records checkpoints.
pub const CHECKPOINT_LEVEL: u32 = 4;

/// The findings of a scrub, or of a part of one.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub struct ScrubCounts {
    /// Bytes checked against their checksums, on all replicas.
    pub verified_bytes: u64,
    /// Corrupt blocks, counted per replica.
    pub bad_blocks: u64,
    /// Corrupt blocks that were rewritten.
    pub repaired_blocks: u64,
    /// Blocks whose versions differed between replicas.
    pub differing_blocks: u64,
    /// Outdated or missing blocks that were restored, counted per replica.
    pub restored_blocks: u64,
    /// Unrecoverable blocks.
    pub unmended_blocks: u64,
    /// Chunks that could not be checked.
    pub skipped_chunks: u64,
}

impl ScrubCounts {
    /// The sum of each count.
    #[must_use]
    pub fn saturating_add(self, other: Self) -> Self {
        Self {
            verified_bytes: self.verified_bytes.saturating_add(other.verified_bytes),
            bad_blocks: self.bad_blocks.saturating_add(other.bad_blocks),
            repaired_blocks: self.repaired_blocks.saturating_add(other.repaired_blocks),
            differing_blocks: self.differing_blocks.saturating_add(other.differing_blocks),
            restored_blocks: self.restored_blocks.saturating_add(other.restored_blocks),
            unmended_blocks: self.unmended_blocks.saturating_add(other.unmended_blocks),
            skipped_chunks: self.skipped_chunks.saturating_add(other.skipped_chunks),
        }
    }
}

/// The position and findings of a running scrub. The default is its start.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub struct ScrubCheckpoint {
    /// Orders the checkpoints of one scrub, across primaries.
    pub sequence: u64,
    /// All lower chunks are complete, in every group.
    pub next_chunk: ChunkIndex,
    /// The counts of the lower chunks.
    pub totals: ScrubCounts,
    /// The counts of `next_chunk`, including its planned repairs.
    pub pending: ScrubCounts,
}

impl ScrubCheckpoint {
    /// The position in a volume of this size, from 0 to 999.
    pub fn progress_permille(&self, size_bytes: u64) -> u16 {
        let chunks = size_bytes.div_ceil(CHUNK_SIZE).max(1);
        (u64::from(self.next_chunk.0) * 1000 / chunks).min(999) as u16
    }
}

impl From<pb::ScrubReport> for ScrubCounts {
    fn from(report: pb::ScrubReport) -> Self {
        Self {
            verified_bytes: report.verified_bytes,
            bad_blocks: report.bad_blocks,
            repaired_blocks: report.repaired_blocks,
            differing_blocks: report.differing_blocks,
            restored_blocks: report.restored_blocks,
            unmended_blocks: report.unmended_blocks,
            skipped_chunks: report.skipped_chunks,
        }
    }
}

impl From<ScrubCounts> for pb::ScrubReport {
    fn from(counts: ScrubCounts) -> Self {
        Self {
            verified_bytes: counts.verified_bytes,
            bad_blocks: counts.bad_blocks,
            repaired_blocks: counts.repaired_blocks,
            differing_blocks: counts.differing_blocks,
            restored_blocks: counts.restored_blocks,
            unmended_blocks: counts.unmended_blocks,
            skipped_chunks: counts.skipped_chunks,
            ..Self::default()
        }
    }
}

impl From<pb::ScrubCheckpoint> for ScrubCheckpoint {
    fn from(message: pb::ScrubCheckpoint) -> Self {
        Self {
            sequence: message.sequence,
            next_chunk: ChunkIndex(message.next_chunk),
            totals: message.totals.unwrap_or_default().into(),
            pending: message.pending.unwrap_or_default().into(),
        }
    }
}

impl From<ScrubCheckpoint> for pb::ScrubCheckpoint {
    fn from(checkpoint: ScrubCheckpoint) -> Self {
        Self {
            sequence: checkpoint.sequence,
            next_chunk: checkpoint.next_chunk.0,
            totals: Some(checkpoint.totals.into()),
            pending: Some(checkpoint.pending.into()),
        }
    }
}
