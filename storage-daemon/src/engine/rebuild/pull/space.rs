//! A pull on a nearly full disk (docs/internals/rebuild.md, "Space").
//!
//! | Stage | Ends when |
//! |---|---|
//! | Copying | a merge finds no space, or only the reserve |
//! | Freeing | all removals are applied, and the rest is measured; no data is read |
//! | Waiting | the rest fits, and Copying starts again; or the pull fails after [`RECLAIM_TIMEOUT`] |
//!
//! Invariants:
//! - A pull allocates from the reserve only if its measured rest fits.
//! - A pull returns to Copying at most once, so a shortage always reaches the primary.

use std::collections::BTreeMap;
use std::time::Duration;

use ashlar_platform::clock::Time;
use ashlar_platform::mutants::{PlantedBug, planted};
use ashlar_proto::ids::{BLOCK_SIZE, BLOCKS_PER_PAGE, PAGE_SIZE, SnapshotNumber};
use ashlar_proto::wire::{BlockState, Entry};

use super::{Pull, PullCommand, PullFailure};
use crate::store::StoreError;

/// The reserve is one part in this many of a disk. The leader places no replica beyond it either.
const RESERVE_PART: u64 = 20;
/// How long a pull waits for write-back to release the pages that it has freed.
const RECLAIM_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Later pulls reuse a measurement for this long, and for ten times as long as it took.
const MEASUREMENT_LIFE: Duration = Duration::from_secs(10);

/// The bytes of a disk that rebuilds leave to the writes of clients.
pub fn reserve_of(capacity_bytes: u64) -> u64 {
    capacity_bytes / RESERVE_PART
}

/// The answer to [`PullCommand::CheckSpace`].
#[derive(Clone, Copy, Debug)]
pub struct FreeSpace {
    /// Without the bytes that other pulls count on.
    pub bytes: u64,
    /// The disk has in-sync replicas.
    pub serves_clients: bool,
}

/// The blocks that a chunk lacks, by layer and page.
#[derive(Default)]
pub struct MissingPages(BTreeMap<(SnapshotNumber, u16), MissingBlocks>);

#[derive(Default)]
struct MissingBlocks {
    count: u64,
    /// The target has the page, and keeps it.
    has_page: bool,
}

impl MissingPages {
    /// Counts a block of the source that the pull would have to place.
    pub fn add(&mut self, source: &Entry, target: Option<&Entry>, is_fetched: bool) {
        let is_stored = |e: &Entry| matches!(e.state, BlockState::Data | BlockState::Bad);
        if is_stored(source) {
            let key = (source.at.snapshot, source.at.block / BLOCKS_PER_PAGE as u16);
            let page = self.0.entry(key).or_default();
            page.has_page |= target.is_some_and(is_stored);
            page.count += u64::from(is_fetched);
        }
    }

    /// Less than half a page is packed in the layers from `packed_from` on.
    fn bytes(&self, packed_from: Option<SnapshotNumber>) -> u64 {
        let new = self.0.iter().filter(|(_, p)| !p.has_page && p.count > 0);
        new.map(|((layer, _), page)| {
            let is_packed = packed_from.is_some_and(|from| *layer >= from)
                && page.count < u64::from(BLOCKS_PER_PAGE / 2);
            match is_packed {
                true => page.count * BLOCK_SIZE as u64,
                false => PAGE_SIZE as u64,
            }
        })
        .sum()
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Stage {
    #[default]
    Copying,
    Freeing {
        since: Time,
    },
    Waiting {
        poll_at: Time,
        until: Time,
    },
}

#[derive(Default)]
pub(super) struct Space {
    stage: Stage,
    /// The bytes that the rest of the pull needs, as far as measured.
    needed: u64,
    measured_until: Option<Time>,
    /// Blocks that merges without data have changed.
    removed: u64,
    has_restarted: bool,
    may_use_reserve: bool,
}

impl Space {
    pub(super) fn is_freeing(&self) -> bool {
        matches!(self.stage, Stage::Freeing { .. })
    }

    pub(super) fn poll_at(&self) -> Option<Time> {
        match self.stage {
            Stage::Waiting { poll_at, .. } => Some(poll_at),
            Stage::Copying | Stage::Freeing { .. } => None,
        }
    }

    pub(super) fn on_removed(&mut self, blocks: u32) {
        self.removed += u64::from(blocks);
    }

    /// Takes over the measurement of a failed pull of the same rebuild.
    pub(super) fn follow(&mut self, earlier: &Self) {
        (self.needed, self.measured_until) = (earlier.needed, earlier.measured_until);
    }
}

impl Pull {
    /// Whether data may be merged while the disk has so many free bytes.
    pub fn may_allocate(&self, free_bytes: u64) -> bool {
        free_bytes > self.order.reserve_bytes
            || self.space.may_use_reserve
            || planted(PlantedBug::PullTakesReserve)
    }

    /// The free bytes that this pull was promised.
    pub fn claimed_bytes(&self) -> u64 {
        match self.running() && self.space.may_use_reserve {
            true => self.space.needed,
            false => 0,
        }
    }

    /// A merge was refused for lack of space.
    pub(super) fn on_no_space(&mut self, now: Time, out: &mut Vec<PullCommand>) {
        if self.space.stage != Stage::Copying {
            return;
        }
        if self.space.has_restarted || planted(PlantedBug::PullNeverFreesFirst) {
            return self.fail(PullFailure::Store(StoreError::NoSpace), out);
        }
        if self.space.measured_until.is_some_and(|until| now < until) {
            return self.await_space(now, out);
        }
        self.space.stage = Stage::Freeing { since: now };
        (self.space.needed, self.space.measured_until) = (0, None);
        self.rewind(self.done_below());
        self.disconnect(out);
        self.connect(now, out);
    }

    pub(super) fn measure(&mut self, missing: &MissingPages) {
        self.space.needed += missing.bytes(self.target_info.packed_from);
    }

    /// Whether the rest cannot fit even if each removed block frees a page.
    pub(super) fn cannot_fit(&self) -> bool {
        self.space.needed > self.order.reserve_bytes + self.space.removed * PAGE_SIZE as u64
    }

    /// `is_measured`: every chunk was counted.
    pub(super) fn end_freeing(&mut self, is_measured: bool, now: Time, out: &mut Vec<PullCommand>) {
        if let Stage::Freeing { since } = self.space.stage {
            let life = MEASUREMENT_LIFE.max(now.since(since) * 10);
            self.space.measured_until = Some(now.after(life));
        }
        if !is_measured {
            self.space.needed = u64::MAX;
        }
        self.await_space(now, out);
    }

    fn await_space(&mut self, now: Time, out: &mut Vec<PullCommand>) {
        let until = match self.space.removed {
            0 => now,
            _ => now.after(RECLAIM_TIMEOUT),
        };
        self.space.stage = Stage::Waiting {
            poll_at: now,
            until,
        };
        self.rewind(self.done_below());
        self.disconnect(out);
        out.push(PullCommand::CheckSpace);
    }

    /// The answer to [`PullCommand::CheckSpace`].
    pub fn on_free_space(&mut self, free: FreeSpace, now: Time, out: &mut Vec<PullCommand>) {
        let Stage::Waiting { until, .. } = self.space.stage else {
            return;
        };
        if !self.running() {
            return;
        }
        let (needed, target) = (self.space.needed, self.target_info);
        let may_use_reserve =
            target.was_in_sync || target.is_urgent || !free.serves_clients || needed == 0;
        if needed <= free.bytes && (may_use_reserve || free.bytes > self.order.reserve_bytes) {
            self.space = Space {
                needed,
                has_restarted: true,
                may_use_reserve,
                ..Space::default()
            };
            self.start_over();
            self.connect(now, out);
        } else if now < until {
            let poll_at = now.after(POLL_INTERVAL);
            self.space.stage = Stage::Waiting { poll_at, until };
        } else {
            self.fail(PullFailure::Store(StoreError::NoSpace), out);
        }
    }
}
