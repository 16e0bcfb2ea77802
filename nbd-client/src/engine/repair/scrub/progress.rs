//! A scrub's position and counts, and their reports and checkpoints to metadata
//! (docs/internals/rebuild.md, "Resuming a scrub").
//!
//! Invariants:
//! - A chunk's counts join the totals once, when the position moves past it.
//! - The checkpoint does not change during a chunk's repairs, so they need one Raft commit.

use std::time::Duration;

use ashlar_platform::clock::Time;
use ashlar_proto::ids::ChunkIndex;
use ashlar_proto::scrub::{ScrubCheckpoint, ScrubCounts};

use crate::engine::api::{MetadataRequest, ScrubReport};
use crate::engine::common::Context;

/// The interval between progress reports, and between attempts to save a checkpoint.
const REPORT_INTERVAL: Duration = Duration::from_secs(2);
/// The interval at which the final report is repeated until metadata has it.
const FINAL_REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// The interval between checkpoints doubles up to this. Short attachments thus make progress, and
/// long ones add little to the Raft log.
const SAVE_INTERVAL_MAX: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub struct Progress {
    number: u64,
    /// The current state, under the sequence number of `sent`.
    checkpoint: ScrubCheckpoint,
    /// The last checkpoint that was sent or resumed.
    sent: ScrubCheckpoint,
    /// The counts of the chunk at the position.
    chunk: ScrubCounts,
    /// `chunk` includes planned repairs whose outcome is unknown.
    assumes_repairs: bool,
    done: bool,
    report_at: Time,
    save_at: Time,
    save_interval: Duration,
}

impl Progress {
    pub fn resume(number: u64, checkpoint: ScrubCheckpoint, now: Time) -> Self {
        Self {
            number,
            checkpoint,
            sent: checkpoint,
            chunk: checkpoint.pending,
            assumes_repairs: true,
            done: false,
            report_at: now.after(REPORT_INTERVAL),
            save_at: now,
            save_interval: REPORT_INTERVAL,
        }
    }

    pub fn number(&self) -> u64 {
        self.number
    }

    /// The lowest chunk that is not complete.
    pub fn position(&self) -> ChunkIndex {
        self.checkpoint.next_chunk
    }

    pub fn is_done(&self) -> bool {
        self.done
    }

    pub fn deadline(&self) -> Time {
        self.report_at
    }

    /// The counts of the chunk at the position.
    pub fn chunk_mut(&mut self) -> &mut ScrubCounts {
        &mut self.chunk
    }

    /// Completes all chunks below `position`.
    pub fn advance(&mut self, position: ChunkIndex) {
        let checkpoint = &mut self.checkpoint;
        if position > checkpoint.next_chunk {
            let chunk = std::mem::take(&mut self.chunk);
            checkpoint.next_chunk = position;
            checkpoint.totals = checkpoint.totals.saturating_add(chunk);
            checkpoint.pending = ScrubCounts::default();
        }
    }

    /// Stops tracking the chunk's repairs. Its next check shows which of them succeeded.
    pub fn abandon_repairs(&mut self) {
        (self.chunk, self.assumes_repairs) = (self.checkpoint.pending, true);
    }

    /// Records a first or repeated check of the chunk. The repairs in `found` are only planned.
    pub fn on_checked(&mut self, found: ScrubCounts) {
        let (mut repaired, mut restored) = (self.chunk.repaired_blocks, self.chunk.restored_blocks);
        if std::mem::take(&mut self.assumes_repairs) {
            repaired = repaired.saturating_sub(found.repaired_blocks);
            restored = restored.saturating_sub(found.restored_blocks);
        }
        self.chunk = ScrubCounts {
            bad_blocks: self.chunk.bad_blocks.max(found.bad_blocks),
            differing_blocks: self.chunk.differing_blocks.max(found.differing_blocks),
            repaired_blocks: repaired,
            restored_blocks: restored,
            ..found
        };
        self.checkpoint.pending = ScrubCounts {
            repaired_blocks: repaired.saturating_add(found.repaired_blocks),
            restored_blocks: restored.saturating_add(found.restored_blocks),
            ..self.chunk
        };
    }

    /// Sends the report and the checkpoint that are due.
    pub fn poll(&mut self, cx: &mut Context) {
        if cx.now() < self.report_at {
            return;
        }
        self.send_report(cx);
        if !self.is_saved(cx) {
            self.send_checkpoint(cx);
        } else if cx.now() >= self.save_at {
            self.save_interval = SAVE_INTERVAL_MAX.min(2 * self.save_interval);
            self.save_at = cx.after(self.save_interval);
            self.save(cx);
        }
    }

    /// Sends a checkpoint if the state has changed and the cluster records checkpoints.
    pub fn save(&mut self, cx: &mut Context) {
        if self.checkpoint != self.sent && cx.view().scrub_checkpoint.is_some() {
            self.checkpoint.sequence = self.sent.sequence.saturating_add(1);
            self.sent = self.checkpoint;
            self.send_checkpoint(cx);
        }
    }

    /// Whether Raft has every checkpoint that was sent.
    pub fn is_saved(&self, cx: &Context) -> bool {
        let saved = cx.view().scrub_checkpoint.as_ref();
        saved.is_none_or(|saved| saved.sequence >= self.sent.sequence)
    }

    pub fn finish(&mut self, cx: &mut Context) {
        self.done = true;
        self.send_report(cx);
    }

    fn send_checkpoint(&self, cx: &mut Context) {
        cx.request_metadata(MetadataRequest::SaveScrub {
            epoch: cx.epoch(),
            number: self.number,
            checkpoint: Box::new(self.sent),
        });
    }

    fn send_report(&mut self, cx: &mut Context) {
        let size_bytes = cx.view().size_bytes;
        let (interval, progress_permille) = match self.done {
            true => (FINAL_REPORT_INTERVAL, 1000),
            false => (
                REPORT_INTERVAL,
                self.checkpoint.progress_permille(size_bytes),
            ),
        };
        self.report_at = cx.after(interval);
        let counts = self.checkpoint.totals.saturating_add(self.chunk);
        let report = ScrubReport {
            number: self.number,
            done: self.done,
            progress_permille,
            verified_bytes: counts.verified_bytes,
            bad_blocks: counts.bad_blocks,
            repaired_blocks: counts.repaired_blocks,
            differing_blocks: counts.differing_blocks,
            restored_blocks: counts.restored_blocks,
            unmended_blocks: counts.unmended_blocks,
            skipped_chunks: counts.skipped_chunks,
        };
        let epoch = cx.epoch();
        cx.request_metadata(MetadataRequest::ReportScrub { epoch, report });
    }
}
