//! Paginated listings of block versions, for reconciliation (R2) and rebuild (R7).
//!
//! Invariants:
//! - A listing is sent once every record it may show would survive a process crash.
//! - A response ends at a chunk whose sectors are not cached. Only the first chunk waits for its
//!   sectors, which guarantees progress. Digests also read ahead, so a rebuild does not wait at
//!   every chunk.
//! - A response ends soon after [`LOOKUPS_PER_PART`] lookups, even with hundreds of snapshots.
//! - Reconciliation skips inherited blocks: they were durable on all replicas when the clone was
//!   created.

pub(super) mod accounting;
mod changed_blocks;
mod digests;

use std::collections::BTreeMap;

use ashlar_proto::ids::{
    BLOCKS_PER_CHUNK, BLOCKS_PER_PAGE, ChunkIndex, SnapshotNumber, Version, VolumeId,
};
use ashlar_proto::wire::{BlockState, Cursor, Entries, Entry, Loss, MAX_ENTRIES};
use smallvec::SmallVec;

use crate::format::bits;
use crate::store::api::{StoreCommand, StoreError, StoreReply, StoreRequest};
use crate::store::contents::Contents;
use crate::store::contents::sector_loader::SectorLoader;
use crate::store::device::Device;
use crate::store::index::chunk::ALL_LAYERS;
use crate::store::index::replica::Replica;
use crate::store::index::{BlockKey, Index, PageKey, Slot};
use crate::store::request::{Ack, Answer, Pending, respond};
use accounting::count_space;
use changed_blocks::list_blocks;

/// Maximum chunks per response.
pub(crate) const CHUNKS_PER_PART: usize = 64;

/// Lookup budget of one response: the cost of that many full single-layer chunks.
pub(crate) const LOOKUPS_PER_PART: u64 = CHUNKS_PER_PART as u64 * BLOCKS_PER_CHUNK as u64;

/// A reply, or the reason why there is none yet.
pub(crate) type Listed = Result<StoreReply, ListStop>;

pub(crate) enum ListStop {
    Refuse(StoreError),
    Sectors(SmallVec<[u32; 8]>),
}

pub(super) fn execute_listing(
    device: &mut Device,
    contents: &mut Contents,
    loader: &mut SectorLoader,
    p: Pending,
    out: &mut Vec<StoreCommand>,
) {
    let listed = match &p.request {
        StoreRequest::Collect { volume, collect } => {
            let (volume, c) = (*volume, *collect);
            let group = (c.group.0, c.group_count);
            list_entries(contents, volume, group, Some(c.watermark), c.from, true)
        }
        StoreRequest::Digest { volume, digest } if digest.chunk == Loss::CHUNK => {
            let replica = contents.index.replica(*volume);
            let loss = replica.and_then(|r| device.losses.report(&device.superblock, r));
            Ok(StoreReply::Entries(Loss::to_listing(loss.as_ref())))
        }
        StoreRequest::Digest { volume, digest } => {
            let from = Cursor {
                chunk: digest.chunk,
                ..digest.from
            };
            list_entries(contents, *volume, (0, 1), None, from, false)
        }
        StoreRequest::ChunkDigests { volume, digests } => {
            let (volume, d) = (*volume, *digests);
            digests::list_digests(contents, volume, (d.group.0, d.group_count), d.from.0)
        }
        StoreRequest::ListBlocks { volume, order } => {
            let (volume, order) = (*volume, *order);
            list_blocks(&device.superblock, contents, volume, &order)
        }
        StoreRequest::CountSpace { volume, order } => {
            let (volume, order) = (*volume, *order);
            count_space(&device.superblock, contents, volume, &order)
        }
        _ => Err(ListStop::Refuse(StoreError::Invalid("not a listing"))),
    };
    match listed {
        Err(ListStop::Refuse(error)) => respond(out, p.tag, Err(error)),
        Err(ListStop::Sectors(blocks)) => loader.park(device, contents, p, blocks, out),
        Ok(reply) => {
            let newest = contents.wal.newest_sequence();
            if newest == contents.wal.next_sequence() {
                contents.wal.request_close();
            }
            contents.wal.ack_after(
                device,
                newest,
                Ack {
                    tag: p.tag,
                    answer: Answer::Other(Box::new(reply)),
                    durable: false,
                },
                out,
            );
        }
    }
}

/// Chunks of a group from `from` on that may have something above `above`.
fn chunks_of(
    index: &Index,
    volume: VolumeId,
    group: (u32, u32),
    above: Option<Version>,
    from: u32,
) -> Result<(Slot, Vec<u32>), ListStop> {
    let replica = index
        .replica(volume)
        .ok_or(ListStop::Refuse(StoreError::UnknownVolume))?;
    if replica.base.is_some() && !index.inherits_intact(replica) {
        return Err(ListStop::Refuse(StoreError::SnapshotGone));
    }
    if group.1 == 0 || group.0 >= group.1 {
        return Err(ListStop::Refuse(StoreError::Invalid(
            "group is out of range",
        )));
    }
    let of_group = |i: &u32| *i % group.1 == group.0;
    let own = replica.chunks.range(from..);
    let own = own.filter(|(i, c)| of_group(i) && above.is_none_or(|w| c.highest() > w));
    let mut chunks: Vec<u32> = own.map(|(i, _)| i).take(CHUNKS_PER_PART + 1).collect();
    chunks.extend(replica.trims.chunks(
        from,
        above.unwrap_or_default(),
        of_group,
        CHUNKS_PER_PART + 1,
    ));
    if above.is_none() && replica.base.is_some() {
        for base in index.bases(replica.slot) {
            let parent = index.by_slot(base.slot);
            let theirs = parent.into_iter().flat_map(|p| p.chunks.range(from..));
            let theirs = theirs.filter(|(i, c)| of_group(i) && c.has_below(base.number));
            chunks.extend(theirs.map(|(i, _)| i).take(CHUNKS_PER_PART + 1));
        }
    }
    chunks.sort_unstable();
    chunks.dedup();
    chunks.truncate(CHUNKS_PER_PART + 1);
    Ok((replica.slot, chunks))
}

/// Bitmaps of pages by canonical layer.
type PagesByClass = BTreeMap<u32, u64>;

/// Groups bitmaps of a chunk's pages by class. Inherited pages, if wanted, are in the lowest.
fn by_class(
    index: &Index,
    replica: &Replica,
    chunk: u32,
    own: impl Iterator<Item = (u32, u64)>,
    inherited: bool,
) -> PagesByClass {
    let inherited = inherited.then(|| (0, index.inherited_pages(replica.slot, chunk)));
    let mut classes = PagesByClass::new();
    for (layer, pages) in own.chain(inherited) {
        *classes.entry(replica.canonical(layer)).or_default() |= pages;
    }
    classes
}

/// Every (canonical layer, block) of a chunk that is not absent, ascending from a layer on. Once
/// there are `most`, the layers above are left out.
fn chunk_entries(
    contents: &mut Contents,
    (slot, chunk): (Slot, u32),
    inherited: bool,
    from: SnapshotNumber,
    most: usize,
) -> Result<Vec<Entry>, SmallVec<[u32; 8]>> {
    let Some(replica) = contents.index.by_slot(slot) else {
        return Ok(Vec::new());
    };
    let mut classes = by_class(
        &contents.index,
        replica,
        chunk,
        replica.held(chunk, ALL_LAYERS),
        inherited,
    );
    page_entries(
        contents,
        (slot, chunk),
        &classes.split_off(&from.0),
        inherited,
        most,
    )
}

/// Like [`chunk_entries`], for the given pages.
fn page_entries(
    contents: &mut Contents,
    (slot, chunk): (Slot, u32),
    classes: &PagesByClass,
    inherited: bool,
    most: usize,
) -> Result<Vec<Entry>, SmallVec<[u32; 8]>> {
    let mut need: SmallVec<[u32; 8]> = SmallVec::new();
    let mut entries = Vec::new();
    for (&layer, &pages) in classes {
        if entries.len() >= most {
            break;
        }
        for page in bits(pages) {
            let page = PageKey {
                slot,
                chunk,
                layer,
                page,
            };
            for index in 0..BLOCKS_PER_PAGE as u8 {
                match entry_of(contents, page.block(index), inherited) {
                    Ok(entry) => entries.extend(entry),
                    Err(sectors) => {
                        need.push(sectors);
                        break;
                    }
                }
            }
        }
    }
    if need.is_empty() {
        Ok(entries)
    } else {
        Err(need)
    }
}

/// The entry for a block of a canonical layer, or `None` if it is absent.
fn entry_of(contents: &mut Contents, key: BlockKey, inherited: bool) -> Result<Option<Entry>, u32> {
    let found = match inherited {
        true => contents.resolve_in_class(key)?,
        false => contents.resolve_own_class(key)?,
    };
    let entry = Entry {
        at: Cursor {
            chunk: ChunkIndex(key.chunk),
            snapshot: SnapshotNumber(key.layer),
            block: key.block,
        },
        state: found.state,
        version: match found.unversioned {
            true => Version::ZERO,
            false => found.version,
        },
        checksum: match found.state {
            BlockState::Data => found.checksum,
            _ => 0,
        },
    };
    Ok((found.state != BlockState::Absent).then_some(entry))
}

fn list_entries(
    contents: &mut Contents,
    volume: VolumeId,
    group: (u32, u32),
    above: Option<Version>,
    from: Cursor,
    many: bool,
) -> Listed {
    let (slot, mut chunks) = chunks_of(&contents.index, volume, group, above, from.chunk.0)?;
    if !many {
        chunks.retain(|c| *c == from.chunk.0);
    }
    let mut entries: Vec<Entry> = Vec::new();
    // Allow for entries of the first layer that precede the cursor.
    let most = match above {
        None => MAX_ENTRIES + BLOCKS_PER_CHUNK as usize,
        Some(_) => usize::MAX,
    };
    let lookups_max = contents.lookups() + LOOKUPS_PER_PART;
    for (seen, chunk) in chunks.iter().enumerate() {
        let here = Cursor {
            chunk: ChunkIndex(*chunk),
            ..Cursor::default()
        };
        let stop = |entries, next| {
            Ok(StoreReply::Entries(Entries {
                entries,
                next: Some(next),
            }))
        };
        if seen == CHUNKS_PER_PART || contents.lookups() >= lookups_max {
            return stop(entries, here);
        }
        let first = match *chunk == from.chunk.0 {
            true => from.snapshot,
            false => SnapshotNumber(0),
        };
        let listed = match chunk_entries(contents, (slot, *chunk), above.is_none(), first, most) {
            Ok(listed) => listed,
            Err(need) if seen == 0 => return Err(ListStop::Sectors(need)),
            Err(_) => return stop(entries, here),
        };
        if !many && from == here {
            digests::refresh_fingerprint(contents, slot, *chunk);
        }
        let wanted = listed.into_iter().filter(|e| {
            // A block of unknown version may be above the watermark.
            e.at >= from && above.is_none_or(|w| e.version > w || e.version.is_zero())
        });
        for e in wanted {
            if entries.len() == MAX_ENTRIES {
                return stop(entries, e.at);
            }
            entries.push(e);
        }
    }
    Ok(StoreReply::Entries(Entries {
        entries,
        next: None,
    }))
}
