//! Blocks that are corrupt or unreadable at the source (docs/internals/rebuild.md, "Corrupt
//! sources").
//!
//! Invariants:
//! - A local block stays only if it is proved to be current. Otherwise it is skipped, and the pull
//!   fails at its end. A skipped block still differs, so the next pull requests it again.
//! - A block is stored as corrupt only after every source has lacked it, and its [`Doubt`] has
//!   lasted long enough.

use std::collections::BTreeMap;
use std::time::Duration;

use ashlar_platform::clock::Time;
use ashlar_platform::mutants::{PlantedBug, planted};
use ashlar_proto::ids::{BLOCKS_PER_CHUNK, ChunkIndex, DiskId, Epoch};
use ashlar_proto::wire::{BlockState, PullState};

use super::{Pull, PullFailure};
use crate::store::{Damage, PullBlock, wins_by_version};

/// How long a corrupt block is awaited, because a scrub or another replica may repair it.
const CORRUPT_PATIENCE: Duration = Duration::from_secs(60);
/// How long an unreadable block is awaited, because a move drops its source after the promotion.
const UNREADABLE_PATIENCE: Duration = Duration::from_secs(3600);
/// After this long without a pull, the wait starts again.
const MEMORY: Duration = Duration::from_secs(600);
/// Chunks whose skipped blocks are recorded one by one, in 128 bytes each.
const CHUNKS_MAX: usize = 8192;

/// Why a block is skipped, in ascending order of what is at stake.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
enum Doubt {
    /// The local block is bad in the same way. Only another source can help.
    #[default]
    BadHere,
    /// Neither side has the current data.
    Corrupt,
    /// A device may still have the current data.
    Unreadable,
    /// The local block is intact, and the source cannot yet show whether it is current.
    Unproved,
}

/// A set of blocks, regardless of their layers. Beyond its bound it contains too many.
#[derive(Clone, Default)]
struct BlockSet {
    chunks: BTreeMap<ChunkIndex, [u64; BLOCKS_PER_CHUNK as usize / 64]>,
    all_from: Option<ChunkIndex>,
}

impl BlockSet {
    fn insert(&mut self, chunk: ChunkIndex, block: u16) {
        if self.chunks.len() < CHUNKS_MAX || self.chunks.contains_key(&chunk) {
            self.chunks.entry(chunk).or_default()[usize::from(block / 64)] |= 1 << (block % 64);
        } else {
            self.all_from = Some(self.all_from.map_or(chunk, |from| from.min(chunk)));
        }
    }

    fn contains(&self, chunk: ChunkIndex, block: u16) -> bool {
        let word = self.chunks.get(&chunk).map(|w| w[usize::from(block / 64)]);
        word.is_some_and(|word| word & 1 << (block % 64) != 0)
            || self.all_from.is_some_and(|from| chunk >= from)
    }
}

/// A pull that compared everything, and skipped some blocks.
#[derive(Clone, Copy)]
struct Attempt {
    source: DiskId,
    skipped: u64,
    doubt: Doubt,
}

/// The corrupt blocks of one pull, and what earlier pulls of its group found.
#[derive(Default)]
pub(super) struct CorruptBlocks {
    skipped: u64,
    stored: u64,
    /// The highest doubt about a skipped block.
    doubt: Doubt,
    /// The blocks that this pull skipped.
    doubtful: BlockSet,
    /// Those that the last attempt of this rebuild skipped. It left every other block current.
    doubtful_before: Option<BlockSet>,
    /// When the first was skipped since the last complete pull.
    since: Option<Time>,
    /// The attempts of the last round, in order. Any other failure empties this.
    round: Vec<Attempt>,
    /// Set if every source had its turn: the round's highest doubt, and how long it has lasted.
    exhausted: Option<(Doubt, Duration)>,
    /// A source had a bad block since the last complete pull.
    found_any: bool,
}

impl CorruptBlocks {
    fn is_doubtful(&self, chunk: ChunkIndex, block: u16) -> bool {
        let before = self.doubtful_before.as_ref();
        before.is_none_or(|set| set.contains(chunk, block))
    }

    /// Fails if a block was skipped.
    pub(super) fn check_complete(&self) -> Result<(), PullFailure> {
        match self.skipped {
            0 => Ok(()),
            _ => Err(PullFailure::Unknown),
        }
    }

    /// `is_urgent`: writes are waiting for this rebuild.
    fn has_waited(&self, doubt: Doubt, is_urgent: bool) -> bool {
        self.exhausted
            .is_some_and(|(of_round, waited)| match doubt.max(of_round) {
                Doubt::BadHere => true,
                Doubt::Unproved => false,
                Doubt::Unreadable if !is_urgent => waited >= UNREADABLE_PATIENCE,
                Doubt::Unreadable | Doubt::Corrupt => waited >= CORRUPT_PATIENCE,
            })
    }
}

/// Compares a bad block of the source with the local one. `None`: the local block stays.
/// `is_confirmed`: an earlier pull of this rebuild made the local block equal to its source's.
fn doubt_about(
    source: &PullBlock,
    local: &PullBlock,
    rebuild: Epoch,
    is_confirmed: bool,
) -> Option<Doubt> {
    let is_newer = wins_by_version(local.version, rebuild) && local.version > source.version;
    if is_newer {
        return None;
    }
    let at_source = Damage::decode(source.checksum);
    let (is_unknown, is_same) = (source.version.is_zero(), local.version == source.version);
    if local.state == BlockState::Bad {
        let here = Damage::decode(local.checksum);
        let may_be_current = is_unknown || local.version.is_zero();
        if here == Damage::Unreadable && may_be_current {
            return Some(Doubt::Unreadable);
        }
        if is_same && at_source != Damage::Unreadable {
            return Some(Doubt::BadHere);
        }
    } else if is_confirmed || (is_same && !is_unknown) {
        return None;
    } else if is_unknown
        && local.state == BlockState::Data
        && !planted(PlantedBug::PullOverwritesIntact)
    {
        if at_source == Damage::unverified(&local.data) || planted(PlantedBug::PullKeepsUnproved) {
            return None;
        }
        if matches!(at_source, Damage::Unreadable | Damage::Unspecified) {
            return Some(Doubt::Unproved);
        }
    }
    Some(match at_source {
        Damage::Unreadable => Doubt::Unreadable,
        Damage::Unspecified | Damage::Corrupt | Damage::Unverified(_) => Doubt::Corrupt,
    })
}

impl Pull {
    /// Takes the bad blocks of a read at the source, and the same read of the local store. Returns
    /// the blocks to store as corrupt.
    pub(super) fn judge_bad_blocks(
        &mut self,
        chunk: ChunkIndex,
        mut bad: Vec<PullBlock>,
        local: &[PullBlock],
        now: Time,
    ) -> Vec<PullBlock> {
        let (rebuild, is_urgent) = (self.order.start.rebuild_epoch, self.target_info.is_urgent);
        let corrupt = &mut self.corrupt;
        corrupt.found_any = true;
        bad.retain(|source| {
            let is_doubtful = corrupt.is_doubtful(chunk, source.block);
            let doubt = match local.binary_search_by_key(&source.block, |b| b.block) {
                Ok(at) => doubt_about(source, &local[at], rebuild, !is_doubtful),
                Err(_) => Some(Doubt::Unproved),
            };
            let Some(doubt) = doubt else {
                return false;
            };
            let is_lost = is_doubtful && corrupt.has_waited(doubt, is_urgent);
            if is_lost || planted(PlantedBug::PullCopiesCorruption) {
                corrupt.stored += 1;
                return true;
            }
            corrupt.skipped += 1;
            corrupt.doubt = corrupt.doubt.max(doubt);
            corrupt.since.get_or_insert(now);
            corrupt.doubtful.insert(chunk, source.block);
            false
        });
        bad
    }

    /// Blocks that this pull stored as corrupt, because no source has them.
    pub fn lost_blocks(&self) -> u64 {
        self.corrupt.stored
    }

    /// Whether the pull skipped an intact local block that may be the only current copy.
    pub fn has_unproved_blocks(&self) -> bool {
        self.corrupt.doubt == Doubt::Unproved
    }

    /// Whether a source had a bad block, in this pull or in the failed ones before it.
    pub fn found_corruption(&self) -> bool {
        self.corrupt.found_any
    }

    /// Takes over what the previous pull of the same group found out about corrupt blocks.
    pub(super) fn follow_corruption(&mut self, earlier: &Self) {
        let (own, previous) = (&self.order.start, &earlier.order.start);
        let (corrupt, before) = (&mut self.corrupt, &earlier.corrupt);
        let is_recent = self.answered_at.since(earlier.answered_at) < MEMORY;
        if earlier.state == PullState::Complete || !is_recent {
            return;
        }
        (corrupt.since, corrupt.found_any) = (before.since, before.found_any);
        if previous.rebuild_epoch != own.rebuild_epoch {
            return;
        }
        if earlier.failure != Some(PullFailure::Unknown) {
            corrupt.doubtful_before = before.doubtful_before.clone();
            return;
        }
        corrupt.doubtful_before = Some(before.doubtful.clone());
        corrupt.round = before.round.clone();
        corrupt.round.push(Attempt {
            source: previous.source,
            skipped: before.skipped,
            doubt: before.doubt,
        });
        // The primary names the sources in turn, so one that returns has completed a round.
        let Some(at) = corrupt.round.iter().position(|a| a.source == own.source) else {
            return;
        };
        let last = corrupt.round[at];
        // Earlier sources missed their turn, so they are no longer in sync.
        corrupt.round.drain(..=at);
        if corrupt.round.iter().all(|a| last.skipped <= a.skipped) {
            let doubts = corrupt.round.iter().map(|a| a.doubt);
            let doubt = doubts.fold(last.doubt, Doubt::max);
            corrupt.exhausted = corrupt.since.map(|at| (doubt, self.answered_at.since(at)));
        }
    }
}
