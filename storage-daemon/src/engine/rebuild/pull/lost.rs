//! Blocks that are corrupt or unreadable at the source (docs/internals/rebuild.md, "Corrupt
//! sources").
//!
//! Invariant: a pull skips them and fails at its end, until every source has been tried and
//! [`PATIENCE`] has passed. A skipped block still differs, so the next pull requests it again.

use std::time::Duration;

use ashlar_platform::clock::Time;
use ashlar_platform::planted::{PlantedBug, planted};
use ashlar_proto::ids::DiskId;
use ashlar_proto::wire::{BlockState, PullState};

use super::{Pull, PullFailure};
use crate::store::PullBlock;

/// How long read errors may be transient.
const PATIENCE: Duration = Duration::from_secs(60);

/// The corrupt blocks of one pull, and what earlier pulls of its group found.
#[derive(Default)]
pub(super) struct CorruptBlocks {
    count: u64,
    /// No source has them, so this pull stores them as corrupt.
    are_lost: bool,
    /// When the first was found since the last complete pull.
    since: Option<Time>,
    /// The blocks that each pull of the last round skipped, in order. Any other failure empties this.
    skipped: Vec<(DiskId, u64)>,
}

impl CorruptBlocks {
    pub(super) fn count(&self) -> u64 {
        self.count
    }

    /// Counts the corrupt blocks, and returns the blocks to store.
    pub(super) fn filter(&mut self, mut blocks: Vec<PullBlock>, now: Time) -> Vec<PullBlock> {
        blocks.retain(|block| {
            if block.state != BlockState::Bad {
                return true;
            }
            self.count += 1;
            self.since.get_or_insert(now);
            self.are_stored()
        });
        blocks
    }

    /// Fails if a block was skipped.
    pub(super) fn check_complete(&self) -> Result<(), PullFailure> {
        if self.count > 0 && !self.are_stored() {
            return Err(PullFailure::Unknown);
        }
        Ok(())
    }

    fn are_stored(&self) -> bool {
        self.are_lost || planted(PlantedBug::PullCopiesCorruption)
    }
}

impl Pull {
    /// Takes over what the previous pull of the same group found.
    pub fn follow(&mut self, earlier: &Self) {
        if earlier.state == PullState::Complete {
            return;
        }
        let (own, previous) = (&self.order.start, &earlier.order.start);
        let corrupt = &mut self.corrupt;
        corrupt.since = earlier.corrupt.since;
        if earlier.failure != Some(PullFailure::Unknown)
            || previous.rebuild_epoch != own.rebuild_epoch
        {
            return;
        }
        corrupt.skipped = earlier.corrupt.skipped.clone();
        corrupt
            .skipped
            .push((previous.source, earlier.corrupt.count));
        // The primary names the sources in turn, so one that returns has completed a round.
        let Some(at) = corrupt
            .skipped
            .iter()
            .position(|(disk, _)| *disk == own.source)
        else {
            return;
        };
        let (_, own_count) = corrupt.skipped[at];
        // Earlier sources missed their turn, so they are no longer in sync.
        corrupt.skipped.drain(..=at);
        let is_best = corrupt.skipped.iter().all(|(_, count)| own_count <= *count);
        let has_lasted = |since| self.answered_at.since(since) >= PATIENCE;
        corrupt.are_lost = is_best && corrupt.since.is_some_and(has_lasted);
    }
}
