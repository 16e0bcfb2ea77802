//! Trims (R9).
//!
//! Invariants:
//! - A trim reads no data pages. Its tombstone hides all older versions.
//! - A restored tombstone also erases a block of unknown version, as any repair replaces one.
//! - On a disk without a page for the tombstone table, the last quarter of the WAL's tombstone share
//!   is for trims that free a page (docs/internals/store.md, "Tombstones").

use ashlar_platform::planted::{PlantedBug, planted};
use ashlar_proto::ids::{BLOCKS_PER_PAGE, BlockRange, ChunkIndex, Version, VolumeId};
use ashlar_proto::wire::{self, BlockState, WriteOutcome};
use smallvec::{SmallVec, smallvec};

use crate::format::ENTRY_BYTES;
use crate::store::api::{PullBlock, StoreCommand, StoreError, StoreReply};
use crate::store::contents::Contents;
use crate::store::contents::admission::{admit_tombstone, admit_wal, logged_tombstones_max};
use crate::store::device::Device;
use crate::store::index::replica::Replica;
use crate::store::index::{BlockKey, Slot, pages_of};
use crate::store::request::{Ack, Answer, Stop, range_is_valid, respond};

pub(super) fn apply_trim(
    device: &Device,
    contents: &mut Contents,
    tag: u64,
    volume: VolumeId,
    trim: &wire::Trim,
    client: bool,
    out: &mut Vec<StoreCommand>,
) -> Stop {
    if !range_is_valid(trim.range) || trim.version.is_zero() {
        return Stop::Refuse(StoreError::Invalid("bad block range or zero version"));
    }
    let Some(replica) = contents.index.replica(volume) else {
        return Stop::Refuse(StoreError::UnknownVolume);
    };
    let (slot, number) = (replica.slot, replica.header.replica);
    if client && trim.version <= replica.watermark {
        respond(out, tag, Ok(StoreReply::Written(WriteOutcome::Superseded)));
        return Stop::Done;
    }
    if contents.table.is_starved()
        && contents.index.logged_tombstones() > logged_tombstones_max(&contents.wal) / 4 * 3
        && !frees_page(replica, trim)
    {
        return Stop::OutOfPages;
    }
    if let Err(stop) = admit_tombstone(contents, 1) {
        return stop;
    }
    let key = BlockKey {
        slot,
        chunk: trim.range.chunk.0,
        layer: trim.snapshot.0,
        block: trim.range.first,
    };
    let (mut erased, mut bound) = (SmallVec::<[u32; 2]>::new(), Version::ZERO);
    if !client && trim.range.count == 1 {
        match contents.resolve_own_class(key) {
            Err(sectors) => return Stop::Sectors(smallvec![sectors]),
            Ok(found) if found.unversioned => {
                bound = found.version;
                erased = contents.index.rival_layers(key, bound);
                erased.push(key.layer);
            }
            Ok(_) => {}
        }
    }
    let bytes = ENTRY_BYTES + erased.len() * (ENTRY_BYTES + 4);
    if let Err(stop) = admit_wal(&device.config, &contents.wal, bytes, 0) {
        return stop;
    }
    for layer in erased {
        let page = BlockKey { layer, ..key }.page();
        contents.append_erase(page, number, 1 << key.index(), bound);
    }
    if !planted(PlantedBug::TrimsIgnored) {
        contents.append_trim(
            device.now,
            slot,
            number,
            trim.range,
            trim.snapshot,
            trim.version,
        );
    }
    let answer = Answer::Written(WriteOutcome::Applied);
    contents.wal.push_ack(Ack {
        tag,
        answer,
        durable: trim.durable,
    });
    Stop::Done
}

/// Whether a trim covers a whole page in which its class has data.
fn frees_page(replica: &Replica, trim: &wire::Trim) -> bool {
    let page = BLOCKS_PER_PAGE as u16;
    let first = trim.range.first.next_multiple_of(page);
    let end = trim.range.end() / page * page;
    let stored = replica.chunks.get(trim.range.chunk.0);
    let occupied = stored.map_or(0, |c| c.occupied(replica.class_of(trim.snapshot.0)));
    first < end && occupied & pages_of(first, end) != 0
}

/// Extends tombstones beneath the newer data that a pull has just applied, in block order.
///
/// A source lists a tombstone only where it is visible, so the target gets one piece per gap
/// between later writes. This joins the pieces again. It changes no read, and is skipped if the WAL
/// has no room.
pub(super) fn join_pulled_tombstones<'a>(
    device: &Device,
    contents: &mut Contents,
    (slot, number): (Slot, u64),
    chunk: ChunkIndex,
    applied: impl Iterator<Item = &'a PullBlock>,
) {
    if !contents.stores_tombstones() || contents.index.tombstones() == 0 {
        return;
    }
    let data: Vec<&PullBlock> = applied.filter(|b| b.state == BlockState::Data).collect();
    for run in data.chunk_by(|a, b| a.snapshot == b.snapshot && a.block + 1 == b.block) {
        let (layer, first, count) = (run[0].snapshot, run[0].block, run.len() as u16);
        let replica = contents.index.by_slot(slot);
        let version = replica
            .and_then(|r| {
                r.trims
                    .get(chunk.0, layer.0)?
                    .split_at(first, first + count)
            })
            .filter(|version| run.iter().all(|b| b.version > *version));
        if let Some(version) = version
            && admit_tombstone(contents, 1).is_ok()
            && contents.wal.admits(ENTRY_BYTES, 0, usize::MAX)
        {
            let range = BlockRange {
                chunk,
                first,
                count,
            };
            contents.append_trim(device.now, slot, number, range, layer, version);
        }
    }
}
