//! Allocated blocks of a snapshot, and changes between two snapshots (docs/internals/snapshots.md,
//! S10).
//!
//! Invariants:
//! - A block has changed if its versions differ or only one snapshot has data. Trimmed and
//!   unwritten blocks are equal.
//! - Only pages in the layers between the snapshots are examined, so the cost is proportional to
//!   the change.
//! - A response ends between chunks: after [`CHUNKS_PER_PART`] chunks, or soon after
//!   [`RUNS_PER_PART`] runs or [`LOOKUPS_PER_PART`] lookups.

use ashlar_proto::ids::{BLOCKS_PER_PAGE, BlockRange, ChunkIndex, SnapshotNumber, VolumeId};
use ashlar_proto::wire::BlockState;
use smallvec::SmallVec;

use super::{LOOKUPS_PER_PART, ListStop, Listed, chunks_of};
use crate::format::Superblock;
use crate::store::api::{BlockListOrder, BlockRun, BlockRuns, StoreError, StoreReply};
use crate::store::contents::Contents;
use crate::store::contents::resolve::Resolved;
use crate::store::index::replica::Replica;
use crate::store::index::{BlockKey, Index, Slot};

/// Maximum chunks per response.
pub(crate) const CHUNKS_PER_PART: usize = 16;

/// Runs after which a part ends.
const RUNS_PER_PART: usize = 4096;

/// The two numbers to be compared, as reads name them.
#[derive(Clone, Copy)]
struct Span {
    newer: u32,
    older: Option<u32>,
}

impl Span {
    /// Validates that both snapshots of a request are readable.
    fn of(order: &BlockListOrder, replica: &Replica) -> Result<Self, StoreError> {
        let readable = |number: u32| replica.canonical(number) == number;
        let span = Self {
            newer: read_number(order.snapshot),
            older: order.base.map(read_number),
        };
        if order.snapshot.0 == 0 || order.base.is_some_and(|base| base >= order.snapshot) {
            return Err(StoreError::Invalid(
                "snapshot must be nonzero and newer than the base",
            ));
        }
        if !readable(span.newer) || !span.older.is_none_or(readable) {
            return Err(StoreError::SnapshotGone);
        }
        Ok(span)
    }
}

/// The number at which a snapshot is read (S9).
fn read_number(snapshot: SnapshotNumber) -> u32 {
    match snapshot {
        SnapshotNumber::HEAD => snapshot.0,
        SnapshotNumber(n) => n.saturating_sub(1),
    }
}

/// Whether a block reads as zeroes.
fn is_hole(found: &Resolved) -> bool {
    matches!(found.state, BlockState::Absent | BlockState::Tombstone)
}

fn differ(newer: &Resolved, older: &Resolved) -> bool {
    match (is_hole(newer), is_hole(older)) {
        (true, true) => false,
        (false, false) => newer.version != older.version || newer.unversioned || older.unversioned,
        _ => true,
    }
}

/// Adds a block to the last run, or begins another.
fn push_block(runs: &mut Vec<BlockRun>, chunk: u32, block: u16, data: bool) {
    if let Some(last) = runs.last_mut()
        && last.data == data
        && last.range.end() == block
    {
        last.range.count += 1;
        return;
    }
    let range = BlockRange {
        chunk: ChunkIndex(chunk),
        first: block,
        count: 1,
    };
    runs.push(BlockRun { range, data });
}

pub(super) fn list_blocks(
    superblock: &Superblock,
    contents: &mut Contents,
    volume: VolumeId,
    order: &BlockListOrder,
) -> Listed {
    let replica = contents.index.replica(volume);
    // Treat a damaged replica as missing.
    let damage = superblock.damage_incarnation;
    let replica = replica.filter(|r| r.header.sound >= damage);
    let replica = replica.ok_or(ListStop::Refuse(StoreError::UnknownVolume))?;
    let span = Span::of(order, replica).map_err(ListStop::Refuse)?;
    let group = (order.group.0, order.group_count);
    let (slot, mut chunks) = chunks_of(&contents.index, volume, group, None, order.from.0)?;
    let after = (chunks.len() > CHUNKS_PER_PART).then(|| chunks[CHUNKS_PER_PART]);
    chunks.truncate(CHUNKS_PER_PART);
    let mut runs = Vec::new();
    let lookups_max = contents.lookups() + LOOKUPS_PER_PART;
    let stop = |runs, next: Option<u32>| {
        let next = next.map(ChunkIndex);
        Ok(StoreReply::Blocks(BlockRuns { runs, next }))
    };
    for (seen, chunk) in chunks.into_iter().enumerate() {
        if runs.len() >= RUNS_PER_PART || contents.lookups() >= lookups_max {
            return stop(runs, Some(chunk));
        }
        match chunk_runs(contents, slot, chunk, span) {
            Ok(found) => runs.extend(found),
            Err(need) if seen == 0 => return Err(ListStop::Sectors(need)),
            Err(_) => return stop(runs, Some(chunk)),
        }
    }
    stop(runs, after)
}

/// Pages of a chunk in which blocks may differ.
fn pages_between(index: &Index, slot: Slot, chunk: u32, span: Span) -> u64 {
    let floor = span.older.map_or(0, |older| older.saturating_add(1));
    let own = index
        .by_slot(slot)
        .filter(|_| floor <= span.newer)
        .into_iter()
        .flat_map(|r| r.held(chunk, floor..=span.newer));
    let own = own.fold(0, |all, (_, pages)| all | pages);
    match span.older {
        // What is inherited is the same at both numbers, unless a layer between them hides it.
        Some(_) => own,
        None => own | index.inherited_pages(slot, chunk),
    }
}

/// The runs of a chunk, ascending; or sectors to read first.
fn chunk_runs(
    contents: &mut Contents,
    slot: Slot,
    chunk: u32,
    span: Span,
) -> Result<Vec<BlockRun>, SmallVec<[u32; 8]>> {
    let mut need: SmallVec<[u32; 8]> = SmallVec::new();
    let mut runs: Vec<BlockRun> = Vec::new();
    let mut pages = pages_between(&contents.index, slot, chunk, span);
    while pages != 0 {
        let page = pages.trailing_zeros() as u16;
        pages &= pages - 1;
        let first = page * BLOCKS_PER_PAGE as u16;
        for block in first..first + BLOCKS_PER_PAGE as u16 {
            match data_if_changed(contents, slot, chunk, block, span) {
                Err(sectors) => {
                    need.push(sectors);
                    break;
                }
                Ok(Some(data)) => push_block(&mut runs, chunk, block, data),
                Ok(None) => {}
            }
        }
    }
    if need.is_empty() { Ok(runs) } else { Err(need) }
}

/// Whether a changed block has data; `None` if it did not change.
fn data_if_changed(
    contents: &mut Contents,
    slot: Slot,
    chunk: u32,
    block: u16,
    span: Span,
) -> Result<Option<bool>, u32> {
    let key = |layer| BlockKey {
        slot,
        chunk,
        layer,
        block,
    };
    let (newer, _) = contents.find_at_or_below(key(span.newer))?;
    let changed = match span.older {
        None => !is_hole(&newer),
        Some(older) => differ(&newer, &contents.find_at_or_below(key(older))?.0),
    };
    Ok(changed.then_some(!is_hole(&newer)))
}
