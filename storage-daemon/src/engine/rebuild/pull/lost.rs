//! Blocks that are corrupt or unreadable at the source (docs/internals/rebuild.md, "Corrupt
//! sources").
//!
//! Invariant: a pull skips them and fails at its end, until every source has been tried and
//! [`PATIENCE`] has passed. A skipped block still differs, so the next pull requests it again.

use std::collections::BTreeMap;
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
    /// The blocks that each source's last pull skipped. Any other failure empties this.
    skipped: BTreeMap<DiskId, u64>,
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
            .insert(previous.source, earlier.corrupt.count);
        // The primary names the sources in turn, so one that returns has completed a round.
        let is_best = corrupt.skipped.get(&own.source) == corrupt.skipped.values().min();
        let has_lasted = |since| self.answered_at.since(since) >= PATIENCE;
        corrupt.are_lost = is_best && corrupt.since.is_some_and(has_lasted);
    }
}
