//! Admission control: checks for WAL space and free pages.
//!
//! Invariants:
//! - Every block in the WAL has a data page, a pack slot, a staged page or a reservation.
//! - The last free pages are kept for first writes. Staging an overwrite frees the old page only
//!   after write-back, so on a nearly full disk overwrites go through the WAL.
//! - Tombstone records take a bounded share of the WAL, because write-back logs them again
//!   if the disk has no tombstone table or no page for it.

use std::ops::Range;

use ashlar_proto::ids::BLOCK_SIZE;
use ashlar_proto::wire;

use super::Contents;
use crate::format::ENTRY_BYTES;
use crate::store::api::{StoreConfig, StoreError};
use crate::store::index::placement::Target;
use crate::store::index::{Index, PAGE, PageKey, Slot};
use crate::store::request::{Staged, Stop};
use crate::store::wal::Wal;

/// Tombstone records may fill 1/N of the WAL.
const TOMBSTONE_LOG_SHARE: u64 = 16;

/// The part of a write that lies in one page.
pub(crate) struct WritePart {
    /// Positions of its blocks in the write.
    pub(crate) places: Range<usize>,
    /// The bitmap of its accepted blocks.
    pub(crate) blocks: u16,
    pub(crate) target: Target,
}

/// Splits a write by page, and chooses the layer of each. `is_accepted` takes a block's position.
#[inline]
pub(crate) fn parts_of(
    index: &Index,
    slot: Slot,
    write: &wire::Write,
    is_accepted: impl Fn(usize) -> bool,
) -> impl Iterator<Item = WritePart> {
    let (first, end) = (
        usize::from(write.range.first),
        usize::from(write.range.end()),
    );
    let (chunk, layer) = (write.range.chunk.0, write.snapshot.0);
    (first / PAGE..end.div_ceil(PAGE)).map(move |page| {
        let places = (page * PAGE).max(first) - first..((page + 1) * PAGE).min(end) - first;
        let accepted = places.clone().filter(|at| is_accepted(*at));
        let blocks = accepted.fold(0, |all, at| all | 1 << ((first + at) % PAGE));
        let target = index.target(
            PageKey {
                slot,
                chunk,
                layer,
                page: page as u8,
            },
            blocks,
        );
        WritePart {
            places,
            blocks,
            target,
        }
    })
}

/// The number of runs of consecutive blocks in a bitmap. Each takes a record.
pub(crate) fn runs_in(blocks: u16) -> usize {
    (blocks & !(blocks << 1)).count_ones() as usize
}

/// Upper bound on the bytes of a write's records.
fn record_bytes(records: usize, blocks: usize) -> usize {
    records * (ENTRY_BYTES + 4) + blocks * 4
}

/// Whether to stage the whole pages of a write.
pub(crate) fn may_redirect(contents: &Contents, slot: Slot, write: &wire::Write) -> bool {
    let (mut whole, mut beside, mut replaces) = (0, 0, false);
    for WritePart {
        places,
        blocks,
        target,
    } in parts_of(&contents.index, slot, write, |_| true)
    {
        let key = target.key;
        if places.len() == PAGE {
            whole += 1;
            replaces |= contents.index.has_place(key);
        } else {
            beside += u32::from(contents.index.needs_reservation(key, blocks));
        }
    }
    let blocks = write.range.count;
    let record_bytes = record_bytes(2 * whole as usize + 2, blocks.into());
    // A write too large for the WAL must be staged.
    let has_pages = match replaces && !exceeds_wal(&contents.wal, record_bytes, blocks.into()) {
        true => contents.allocator.can_replace(whole + beside),
        false => contents.allocator.can_reserve(whole + beside),
    };
    has_pages && contents.allocator.ready() >= whole
}

/// Checks WAL space and free pages for the accepted, unstaged blocks of a write.
pub(crate) fn admit_write(
    config: &StoreConfig,
    contents: &Contents,
    parts: &[WritePart],
    staged: &[Staged],
) -> Result<(), Stop> {
    // Skip the exact count if the worst case fits.
    if !contents.allocator.can_reserve(parts.len() as u32) {
        let needs_page = |part: &&WritePart| {
            staged.iter().all(|s| s.page != part.target.key.page)
                && contents
                    .index
                    .needs_reservation(part.target.key, part.blocks)
        };
        if !contents
            .allocator
            .can_reserve(parts.iter().filter(needs_page).count() as u32)
        {
            return Err(Stop::OutOfPages);
        }
    }
    let (mut records, mut blocks) = (0, 0);
    for part in parts {
        let erasures = part
            .target
            .shadowing
            .iter()
            .map(|(_, blocks)| runs_in(*blocks));
        records += runs_in(part.blocks) + erasures.sum::<usize>();
        blocks += part.blocks.count_ones() as usize;
    }
    admit_wal(
        config,
        &contents.wal,
        record_bytes(records, blocks),
        (blocks - staged.len() * PAGE) as u32,
    )
}

/// Whether a request is too large even for an empty WAL.
#[inline]
fn exceeds_wal(wal: &Wal, record_bytes: usize, data_blocks: u32) -> bool {
    let bytes = record_bytes as u64 + u64::from(data_blocks + 2) * BLOCK_SIZE as u64;
    bytes > wal.bytes / 3
}

#[inline]
pub(crate) fn admit_wal(
    config: &StoreConfig,
    wal: &Wal,
    record_bytes: usize,
    data_blocks: u32,
) -> Result<(), Stop> {
    if exceeds_wal(wal, record_bytes, data_blocks) {
        return Err(Stop::Refuse(StoreError::Invalid(
            "request is too large for this disk's WAL",
        )));
    }
    let fits = wal.admits(record_bytes, data_blocks, config.batch_bytes_max);
    if fits { Ok(()) } else { Err(Stop::Blocked) }
}

/// The most tombstone records that may wait in the WAL.
pub(crate) fn logged_tombstones_max(wal: &Wal) -> u64 {
    wal.bytes / TOMBSTONE_LOG_SHARE / (2 * ENTRY_BYTES as u64)
}

/// Checks that write-back could log `count` more tombstone ranges again. If not, the request waits
/// for write-back to move the others to the table.
pub(crate) fn admit_tombstone(contents: &Contents, count: u64) -> Result<(), Stop> {
    // A new range can split an old one: each counts twice.
    let (more, max) = (2 * count, logged_tombstones_max(&contents.wal));
    if count == 0 || contents.index.logged_tombstones() + more <= max {
        Ok(())
    } else if more > max || !contents.index.format.has_tombstone_table() {
        Err(Stop::Refuse(StoreError::NoSpace))
    } else if contents.stores_tombstones() {
        Err(Stop::Blocked)
    } else {
        Err(Stop::OutOfPages)
    }
}
