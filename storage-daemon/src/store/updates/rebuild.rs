//! Application of pulled blocks at a rebuild target (R7).
//!
//! Invariants:
//! - Each block is decided when it is applied. Local blocks of the rebuild's epoch compete by
//!   version. For older ones the source is authoritative, even if it has a lower version or no
//!   block.
//! - Erasing a clone's block would expose an inherited one, so a tombstone is written instead (C5).
//! - Tombstones are written as ranges. Single blocks could need a thousand times the space and
//!   stall the rebuild.

use ashlar_platform::planted::{PlantedBug, planted};
use ashlar_proto::ids::{BLOCK_SIZE, BlockRange, ChunkIndex, Epoch, SnapshotNumber, Version};
use ashlar_proto::wire::{self, BlockState};
use smallvec::{SmallVec, smallvec};

use super::trim::join_pulled_tombstones;
use crate::format::{ENTRY_BYTES, Record, RecordKind};
use crate::store::api::{
    PullBlock, StoreCommand, StoreConfig, StoreError, StoreReply, StoreRequest,
};
use crate::store::contents::Contents;
use crate::store::contents::admission::{admit_tombstone, admit_wal};
use crate::store::device::Device;
use crate::store::index::tombstones::Extent;
use crate::store::index::{BlockKey, Index, Overlay, PAGE, PageKey, Place, Slot};
use crate::store::request::{Ack, Answer, Staged, Stop};
use crate::store::snapshots::flatten::Flattener;

/// A local block to replace.
struct Chosen {
    /// Its position in the request.
    at: usize,
    /// Where it goes. All blocks of a page and class go to one layer.
    key: BlockKey,
    /// Version of the tombstone to write.
    tombstone: Option<Version>,
    /// The tombstone is newer than all local state, so no erasure is needed.
    suffices: bool,
    /// Other layers of its class to erase it from.
    stale: SmallVec<[u32; 2]>,
}

/// The lowest version of the tombstones that a pulled block removes.
fn removes_from(block: &PullBlock) -> Version {
    match block.state {
        BlockState::Data | BlockState::Bad => block.version,
        BlockState::Absent | BlockState::Tombstone => Version::ZERO,
    }
}

/// Whether a local block of this version competes by version. Otherwise the source is
/// authoritative.
pub(crate) fn wins_by_version(version: Version, rebuild: Epoch) -> bool {
    let newer = version.epoch >= rebuild;
    (newer || planted(PlantedBug::PullByVersion)) && !planted(PlantedBug::PullUndoesNewer)
}

fn block_range(chunk: ChunkIndex, first: u16) -> BlockRange {
    BlockRange {
        chunk,
        first,
        count: 1,
    }
}

/// The tombstones to write. Adjacent blocks of one layer and version form a range.
fn tombstones_of(
    chunk: ChunkIndex,
    blocks: &[PullBlock],
    apply: &[Chosen],
) -> Vec<(BlockRange, SnapshotNumber, Version)> {
    let mut ranges: Vec<(BlockRange, SnapshotNumber, Version)> = Vec::new();
    for c in apply {
        let Some(version) = c.tombstone else { continue };
        let (block, layer) = (blocks[c.at].block, blocks[c.at].snapshot);
        match ranges.last_mut() {
            Some((range, l, v)) if range.end() == block && (*l, *v) == (layer, version) => {
                range.count += 1;
            }
            _ => ranges.push((block_range(chunk, block), layer, version)),
        }
    }
    ranges
}

/// Validates pulled blocks, including their checksums.
pub(crate) fn check_pull(blocks: &[PullBlock]) -> Result<(), StoreError> {
    let data = blocks
        .iter()
        .filter(|b| b.state == BlockState::Data)
        .count();
    if blocks.len() > wire::MAX_ENTRIES || data > wire::MAX_DATA_BLOCKS as usize {
        return Err(StoreError::Invalid("too many blocks"));
    }
    for b in blocks {
        let bytes = if b.state == BlockState::Data {
            BLOCK_SIZE
        } else {
            0
        };
        let versioned = match b.state {
            BlockState::Bad => true,
            state => b.version.is_zero() == (state == BlockState::Absent),
        };
        if u32::from(b.block) >= ashlar_proto::ids::BLOCKS_PER_CHUNK
            || b.data.len() != bytes
            || !versioned
        {
            return Err(StoreError::Invalid(
                "pulled block has a bad index, length or version",
            ));
        }
        if b.state == BlockState::Data && wire::block_checksum(&b.data) != b.checksum {
            return Err(StoreError::Checksum);
        }
    }
    Ok(())
}

/// Applies a `PullApply`. Removes the pages that it uses from `staged`.
pub(super) fn apply_pull(
    device: &mut Device,
    contents: &mut Contents,
    flattener: &Flattener,
    tag: u64,
    request: &StoreRequest,
    staged: &mut Vec<Staged>,
    out: &mut Vec<StoreCommand>,
) -> Stop {
    let StoreRequest::PullApply {
        volume,
        rebuild_epoch,
        chunk,
        blocks,
    } = request
    else {
        return Stop::Refuse(StoreError::Invalid("not a pull"));
    };
    let Some(replica) = contents.index.replica(*volume) else {
        return Stop::Refuse(StoreError::UnknownVolume);
    };
    let (slot, number) = (replica.slot, replica.header.replica);
    if !flattener.revisit(&mut contents.index, slot, chunk.0) {
        return Stop::Blocked;
    }
    let (apply, behind) = match choose_blocks(contents, slot, *rebuild_epoch, *chunk, blocks) {
        Ok(judged) => judged,
        Err(need) => return Stop::Sectors(need),
    };
    let reply = StoreReply::Pulled {
        applied: apply.len() as u32,
    };
    let ack = Ack {
        tag,
        answer: Answer::Other(Box::new(reply)),
        durable: false,
    };
    if apply.is_empty() {
        contents.wal.ack_after(device, behind, ack, out);
        return Stop::Done;
    }
    let complete = |s: &Staged| apply.iter().filter(|c| s.covers(c.at)).count() == PAGE;
    let whole: SmallVec<[Staged; 4]> = staged.iter().copied().filter(complete).collect();
    let trims = tombstones_of(*chunk, blocks, &apply);
    if let Err(stop) = admit_pull(
        &device.config,
        contents,
        (slot, chunk.0),
        blocks,
        &apply,
        trims.len(),
        &whole,
    ) {
        return stop;
    }
    staged.retain(|s| !whole.contains(s));
    for c in &apply {
        if let Some(page) = whole.iter().find(|page| page.at == c.at) {
            append_staged(device, contents, c.key, number, blocks, page);
        }
        for &layer in &c.stale {
            contents.append_erase(
                PageKey {
                    layer,
                    ..c.key.page()
                },
                number,
                1 << c.key.index(),
                removes_from(&blocks[c.at]),
            );
        }
        if !(c.suffices || whole.iter().any(|s| s.settles(c.at, blocks))) {
            append_pulled(
                device,
                contents,
                c.key,
                number,
                *rebuild_epoch,
                &blocks[c.at],
            );
        }
    }
    for (range, layer, version) in trims {
        contents.append_trim(device.now, slot, number, range, layer, version);
    }
    let applied = apply.iter().map(|c| &blocks[c.at]);
    join_pulled_tombstones(device, contents, (slot, number), *chunk, applied);
    contents.wal.push_ack(ack);
    Stop::Done
}

/// Returns the blocks to replace, and the newest batch that the local state depends on.
fn choose_blocks(
    contents: &mut Contents,
    slot: Slot,
    rebuild_epoch: Epoch,
    chunk: ChunkIndex,
    blocks: &[PullBlock],
) -> Result<(Vec<Chosen>, u64), SmallVec<[u32; 8]>> {
    // In a clone's lowest layer, absence needs a tombstone to hide inherited blocks.
    let replica = contents.index.by_slot(slot);
    let lowest = replica.and_then(|r| r.base.map(|_| r.canonical(0)));
    let mut need: SmallVec<[u32; 8]> = SmallVec::new();
    let mut apply = Vec::new();
    let mut behind = 0;
    for (at, b) in blocks.iter().enumerate() {
        let key = BlockKey {
            slot,
            chunk: chunk.0,
            layer: b.snapshot.0,
            block: b.block,
        };
        match contents.resolve_in_class(key) {
            Err(sectors) => need.push(sectors),
            Ok(local) => {
                behind = behind.max(local.batch);
                // Keep a valid local block that is corrupt at the source.
                let sound = local.state == BlockState::Data && !local.unversioned;
                if b.state == BlockState::Bad && sound && local.version == b.version {
                    continue;
                }
                let own = wins_by_version(local.version, rebuild_epoch) && !local.unversioned;
                let version = match local.unversioned {
                    true => Version::ZERO,
                    false => local.version,
                };
                // Two unknown versions need not be equal, and outdated data may lie in place.
                let may_be_outdated = local.unversioned && local.batch == 0;
                let differs = (local.state, version) != (b.state, b.version) || may_be_outdated;
                let hides = b.state == BlockState::Absent && Some(b.snapshot.0) == lowest;
                if hides && local.state == BlockState::Tombstone {
                    continue;
                }
                if (own && b.version > local.version) || (!own && differs) {
                    // The bound of an unknown version may exceed future writes. The tombstone need
                    // not exceed it, since the block is also erased.
                    let tombstone = match b.state {
                        BlockState::Tombstone => Some(b.version),
                        _ => hides.then(|| version.max(Version::new(0, 1))),
                    };
                    // A WAL entry may hide a higher version in the data page.
                    let suffices = b.state == BlockState::Tombstone
                        && local.batch == 0
                        && !local.unversioned
                        && local.version < b.version;
                    let key = contents
                        .index
                        .target(key.page(), u16::MAX)
                        .key
                        .block(key.index());
                    let stale = match suffices {
                        true => SmallVec::new(),
                        false => contents.index.rival_layers(key, removes_from(b)),
                    };
                    apply.push(Chosen {
                        at,
                        key,
                        tombstone,
                        suffices,
                        stale,
                    });
                }
            }
        }
    }
    if need.is_empty() {
        Ok((apply, behind))
    } else {
        Err(need)
    }
}

/// Checks WAL space and free pages. Staged pages need only a record each.
fn admit_pull(
    config: &StoreConfig,
    contents: &Contents,
    (slot, chunk): (Slot, u32),
    blocks: &[PullBlock],
    apply: &[Chosen],
    trims: usize,
    whole: &[Staged],
) -> Result<(), Stop> {
    let mut data = 0;
    // The record of a page is as large as three others.
    let mut records = trims + 3 * whole.len();
    let mut pages: SmallVec<[PageKey; 16]> = SmallVec::new();
    for c in apply {
        let b = &blocks[c.at];
        records += 1 + c.stale.len();
        let stored = matches!(b.state, BlockState::Data | BlockState::Bad);
        if !stored || whole.iter().any(|s| s.settles(c.at, blocks)) {
            continue;
        }
        data += u32::from(b.state == BlockState::Data);
        let key = c.key.page();
        let has_page = whole.iter().any(|s| s.page == key.page);
        if !has_page && contents.index.needs_reservation(key, 1 << c.key.index()) {
            pages.push(key);
        }
    }
    pages.sort_unstable();
    pages.dedup();
    if !contents.allocator.can_reserve(pages.len() as u32) {
        return Err(Stop::Refuse(StoreError::NoSpace));
    }
    let cuts = tombstone_splits(&contents.index, slot, chunk, blocks, apply);
    admit_tombstone(contents, (trims + cuts) as u64)?;
    admit_wal(config, &contents.wal, records * (ENTRY_BYTES + 4), data)
}

/// Number of existing tombstone ranges that the request splits without adding its own, or removes
/// from the tombstone table.
fn tombstone_splits(
    index: &Index,
    slot: Slot,
    chunk: u32,
    blocks: &[PullBlock],
    apply: &[Chosen],
) -> usize {
    let replica = index.by_slot(slot);
    let covering = |layer, block| Some(replica?.trims.newest(chunk, layer..=layer, block)?.1);
    let mut uncovered: Vec<(u32, u16)> = Vec::new();
    for c in apply {
        let b = &blocks[c.at];
        uncovered.extend(c.stale.iter().map(|layer| (*layer, b.block)));
        // A newer block does not split a tombstone.
        let ends = |e: Extent| e.version >= b.version;
        if c.tombstone.is_none() && covering(c.key.layer, b.block).is_some_and(ends) {
            uncovered.push((c.key.layer, b.block));
        }
    }
    uncovered.sort_unstable();
    let runs = uncovered.chunk_by(|a, b| a.0 == b.0 && a.1 + 1 == b.1);
    let inside = |run: &&[(u32, u16)]| {
        let ((layer, first), (_, last)) = (run[0], run[run.len() - 1]);
        covering(layer, first).is_some_and(|e| e.first < first && last + 1 < e.end)
            || (first..=last).any(|block| covering(layer, block).is_some_and(|e| e.is_stored()))
    };
    runs.filter(inside).count()
}

/// Appends the record of a staged page of pulled blocks.
fn append_staged(
    device: &mut Device,
    contents: &mut Contents,
    key: BlockKey,
    number: u64,
    blocks: &[PullBlock],
    staged: &Staged,
) {
    contents.wal.mark_new_data();
    contents.wal.note_write(device.now);
    let page = &blocks[staged.at..staged.at + PAGE];
    let checksums = std::array::from_fn(|block| page[block].checksum);
    contents.append_redirect(
        &mut device.stats,
        key.slot,
        number,
        (ChunkIndex(key.chunk), SnapshotNumber(key.layer)),
        staged,
        checksums,
    );
}

fn append_pulled(
    device: &mut Device,
    contents: &mut Contents,
    key: BlockKey,
    number: u64,
    rebuild: Epoch,
    b: &PullBlock,
) {
    contents.wal.mark_new_data();
    contents.wal.note_write(device.now);
    let range = block_range(ChunkIndex(key.chunk), b.block);
    let batch = contents.wal.next_sequence();
    let (layer, version) = (SnapshotNumber(key.layer), b.version);
    if b.state == BlockState::Data {
        let place = Place::Wal(contents.wal.next_data_block());
        let entry = Overlay {
            batch,
            version,
            checksum: b.checksum,
            place,
        };
        contents
            .index
            .apply_data(key, entry, &mut contents.allocator);
        contents.wal.push_block(&[&b.data]);
        device.stats.log_blocks += 1;
        let kind = RecordKind::Data(smallvec![b.checksum]);
        contents.wal.push(Record {
            replica: number,
            range,
            layer,
            version,
            kind,
        });
        return;
    }
    if b.state == BlockState::Bad {
        // The source may not know the version. Every write since the rebuild began is newer.
        let (version, place, kind) = if version.is_zero() {
            let bound = Version::new(rebuild.0, 0);
            (bound, Place::BadUnversioned, RecordKind::BadUnversioned)
        } else {
            (version, Place::Bad, RecordKind::Bad)
        };
        let entry = Overlay {
            batch,
            version,
            checksum: 0,
            place,
        };
        contents
            .index
            .apply_data(key, entry, &mut contents.allocator);
        contents.wal.push(Record {
            replica: number,
            range,
            layer,
            version,
            kind,
        });
        return;
    }
    // The source is authoritative even over a higher version. Erase first; any tombstone follows.
    contents.append_erase(key.page(), number, 1 << key.index(), Version::ZERO);
}
