//! Exclusive and shared space of a volume's head and snapshots.
//!
//! Space is counted per *place*: a 64 KiB position in a chunk, for which each class
//! (docs/internals/snapshots.md, S7) has a data page or some pack slots. Deleting a snapshot
//! coalesces its class with the next.
//!
//! Invariants:
//! - Space is counted as if coalescing and write-back had finished. An idle volume's figures are
//!   stable, and a snapshot's exclusive space is what deleting it frees, in pages and pack slots.
//! - Sectors are read only if bitmaps are inconclusive: for pages that are partly trimmed or in the
//!   WAL.
//! - A response ends between places, soon after [`LOOKUPS_PER_PART`] lookups, regardless of volume
//!   size and snapshot count.

use std::collections::BTreeSet;

use ashlar_proto::ids::{
    BLOCK_SIZE, BLOCKS_PER_PAGE, CHUNK_SIZE, GroupIndex, PAGE_SIZE, PAGES_PER_CHUNK,
    SnapshotNumber, VolumeId,
};
use ashlar_proto::wire::BlockState;
use smallvec::{SmallVec, smallvec};

use super::changed_blocks::CHUNKS_PER_PART;
use super::{ListStop, Listed, chunks_of};
use crate::format::Superblock;
use crate::store::api::{StoreError, StoreReply};
use crate::store::contents::Contents;
use crate::store::contents::sector_loader::SECTORS_MAX;
use crate::store::index::chunk::{ALL_LAYERS, Layers};
use crate::store::index::packs::DENSE_BLOCKS;
use crate::store::index::replica::Replica;
use crate::store::index::{BlockKey, Index, NO_PAGE, PageKey, Slot};

/// Lookup budget of one response.
const LOOKUPS_PER_PART: usize = 8192;

/// What [`crate::store::StoreRequest::CountSpace`] counts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SpaceOrder {
    /// Only chunks of this group...
    pub group: GroupIndex,
    /// ...of so many.
    pub group_count: u32,
    /// First byte of the volume, a multiple of 64 KiB.
    pub from: u64,
}

/// What the head or a snapshot holds.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct SpaceShare {
    /// [`SnapshotNumber::HEAD`]: the volume as it is now.
    pub snapshot: SnapshotNumber,
    /// Bytes that come free if the snapshot is deleted; of the head: those written since the newest
    /// snapshot.
    pub unique_bytes: u64,
    /// Bytes of the other places that it shows data in.
    pub shared_bytes: u64,
}

/// What a part of a volume holds.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct SpacePart {
    /// Of the layer list under which it was counted.
    pub revision: u64,
    /// Of the live snapshots, ascending, and last of the head.
    pub shares: Vec<SpaceShare>,
    /// All that the volume has on the disk, each page once; what a clone inherits is its parent's.
    pub total_bytes: u64,
    /// Of that, what comes free if all snapshots are deleted.
    pub snapshots_bytes: u64,
    /// Where the next part begins; `None`: this was the last.
    pub next: Option<u64>,
}

/// Block bitmaps of a place in one class.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
struct Blocks {
    data: u16,
    /// Trimmed.
    hidden: u16,
    /// Those of `data` that are in a data page.
    paged: u16,
}

impl Blocks {
    fn put(&mut self, index: u8, state: BlockState) {
        match state {
            BlockState::Absent => {}
            BlockState::Tombstone => self.hidden |= 1 << index,
            BlockState::Data | BlockState::Bad => self.data |= 1 << index,
        }
    }

    /// What is seen of these and of lower ones beneath them.
    fn over(self, lower: Self) -> Self {
        let open = !(self.data | self.hidden);
        Self {
            data: self.data | lower.data & open,
            hidden: 0,
            paged: self.paged | lower.paged & open,
        }
    }

    /// The space that they take, in blocks.
    fn size(self) -> i64 {
        let is_page = self.paged != 0 || self.data.count_ones() >= DENSE_BLOCKS;
        i64::from(if is_page {
            BLOCKS_PER_PAGE
        } else {
            self.data.count_ones()
        })
    }
}

/// The layers of a chunk that share a canonical layer.
struct Class {
    /// Position, in the layer list, of the first snapshot that shows them; one past the last: only
    /// the head does.
    at: usize,
    /// Their lowest and highest numbers.
    floor: u32,
    top: u32,
}

/// A place as each class has it, ascending.
struct Place {
    inherited: Blocks,
    own: SmallVec<[Blocks; 4]>,
}

/// Space counted so far, in blocks.
struct Count {
    /// That each snapshot holds alone, and last the head.
    unique: Vec<i64>,
    /// For each snapshot, the change in visible space from the previous one.
    more: Vec<i64>,
    total: i64,
    /// That would be left without snapshots.
    left: i64,
    places: usize,
    looks: usize,
}

impl Count {
    fn new(snapshots: usize) -> Self {
        Self {
            unique: vec![0; snapshots + 1],
            more: vec![0; snapshots + 1],
            total: 0,
            left: 0,
            places: 0,
            looks: 0,
        }
    }

    fn add(&mut self, classes: &[Class], place: &Place) {
        let head = self.unique.len() - 1;
        // What is seen from a class, and what of it is the volume's own.
        let (mut seen, mut own) = (place.inherited, Blocks::default());
        self.more[0] += seen.size();
        // What the class just below has; the position of the one just above that.
        let (mut lower, mut next) = (Blocks::default(), 0);
        for (class, here) in classes.iter().zip(&place.own) {
            let before = seen.size();
            (seen, own) = (here.over(seen), here.over(own));
            self.more[class.at] += seen.size() - before;
            self.total += here.size();
            if class.at != next {
                lower = Blocks::default();
            }
            if class.at > 0 {
                let merged = here.over(lower).size();
                self.unique[class.at - 1] += lower.size() + here.size() - merged;
            }
            if class.at == head {
                self.unique[head] += here.size();
            }
            (lower, next) = (*here, class.at + 1);
        }
        self.left += own.size();
        self.places += 1;
    }

    fn shares(&self, live: &[SnapshotNumber]) -> Vec<SpaceShare> {
        let numbers = live.iter().copied().chain([SnapshotNumber::HEAD]);
        let counted = self.unique.iter().zip(&self.more);
        let mut shown = 0i64;
        numbers
            .zip(counted)
            .map(|(snapshot, (unique, more))| {
                shown += *more;
                SpaceShare {
                    snapshot,
                    unique_bytes: bytes(*unique),
                    // Exclusive pages are a subset of the visible places.
                    shared_bytes: bytes(shown - unique.max(&0)),
                }
            })
            .collect()
    }
}

/// A saving is negative where packed blocks would gather into a data page. That counts as none.
fn bytes(blocks: i64) -> u64 {
    blocks.max(0) as u64 * BLOCK_SIZE as u64
}

/// The classes that have something of a chunk, ascending.
fn classes_of(layers: BTreeSet<u32>, live: &[SnapshotNumber]) -> SmallVec<[Class; 4]> {
    let mut classes: SmallVec<[Class; 4]> = SmallVec::new();
    for layer in layers {
        let at = live.partition_point(|n| n.0 <= layer);
        if classes.last().is_none_or(|c| c.at != at) {
            classes.push(Class {
                at,
                floor: at.checked_sub(1).map_or(0, |below| live[below].0),
                top: live.get(at).map_or(u32::MAX, |n| n.0 - 1),
            });
        }
    }
    classes
}

/// Derives the blocks in some layers from the index. `None` if that is inconclusive.
fn outline(replica: &Replica, key: PageKey, layers: Layers) -> Option<Blocks> {
    let mut found = Blocks::default();
    if let Some(chunk) = replica.chunks.get(key.chunk) {
        if chunk
            .logged_layers(key.page, layers.clone())
            .next()
            .is_some()
        {
            return None;
        }
        found.data = chunk
            .fragments(key.page, layers.clone())
            .fold(0, |all, f| all | f.blocks);
    }
    let first = key.block(0).block;
    for (_, list) in replica.trims.of(key.chunk, layers) {
        match list.covered(first, first + BLOCKS_PER_PAGE as u16) {
            0 => {}
            BLOCKS_PER_PAGE if found.data == 0 => found.hidden = u16::MAX,
            _ => return None,
        }
    }
    Some(found)
}

/// Whether a class has, or will get, a data page for a place.
fn has_data_page(index: &Index, key: PageKey, class: &Class) -> bool {
    let Some(replica) = index.by_slot(key.slot) else {
        return false;
    };
    let packs = index.format.has_packs() && replica.is_above_snapshot(class.floor);
    let layers = replica
        .chunks
        .get(key.chunk)
        .map(|c| c.layers_of(key.page, class.floor..=class.top));
    layers.into_iter().flatten().any(|layer| {
        let key = PageKey { layer, ..key };
        replica.home(key).is_some()
            || index.pages.get(&key).is_some_and(|page| {
                page.redirect != NO_PAGE || (!packs && (page.reserved || page.allocating))
            })
    })
}

pub(super) fn count_space(
    superblock: &Superblock,
    contents: &mut Contents,
    volume: VolumeId,
    order: &SpaceOrder,
) -> Listed {
    let replica = contents.index.replica(volume);
    // Treat a damaged replica as missing.
    let damage = superblock.damage_incarnation;
    let replica = replica.filter(|r| r.header.sound >= damage);
    let replica = replica.ok_or(ListStop::Refuse(StoreError::UnknownVolume))?;
    let (revision, live) = (replica.layers.revision, replica.layers.live.clone());
    let first = u32::try_from(order.from / CHUNK_SIZE)
        .map_err(|_| ListStop::Refuse(StoreError::Invalid("start offset is out of range")))?;
    let group = (order.group.0, order.group_count);
    let (slot, mut chunks) = chunks_of(&contents.index, volume, group, None, first)?;
    let offset =
        |chunk: u32, page: u8| u64::from(chunk) * CHUNK_SIZE + u64::from(page) * PAGE_SIZE as u64;
    let after = chunks.get(CHUNKS_PER_PART);
    let mut next = after.map(|chunk| offset(*chunk, 0));
    chunks.truncate(CHUNKS_PER_PART);
    let mut count = Count::new(live.len());
    for chunk in chunks {
        let from = match chunk == first {
            true => (order.from % CHUNK_SIZE / PAGE_SIZE as u64) as u8,
            false => 0,
        };
        if let Some(page) = count_chunk(contents, (slot, chunk), from, &live, &mut count)? {
            next = Some(offset(chunk, page));
            break;
        }
    }
    Ok(StoreReply::Space(SpacePart {
        revision,
        shares: count.shares(&live),
        total_bytes: bytes(count.total),
        snapshots_bytes: bytes(count.total - count.left),
        next,
    }))
}

/// Counts a chunk from page `from`. Returns the page to resume at, if unfinished.
fn count_chunk(
    contents: &mut Contents,
    (slot, chunk): (Slot, u32),
    from: u8,
    live: &[SnapshotNumber],
    count: &mut Count,
) -> Result<Option<u8>, ListStop> {
    let held = contents
        .index
        .by_slot(slot)
        .into_iter()
        .flat_map(|r| r.held(chunk, ALL_LAYERS));
    let classes = classes_of(held.map(|(layer, _)| layer).collect(), live);
    let mut need: SmallVec<[u32; 8]> = SmallVec::new();
    let mut left = None;
    for page in from..PAGES_PER_CHUNK as u8 {
        if count.looks >= LOOKUPS_PER_PART || need.len() >= SECTORS_MAX {
            left = Some(page);
            break;
        }
        let key = PageKey {
            slot,
            chunk,
            layer: 0,
            page,
        };
        match inspect_place(contents, key, &classes, &mut count.looks) {
            Ok(place) if need.is_empty() => count.add(&classes, &place),
            Ok(_) => {}
            // Return the partial count first.
            Err(_) if count.places > 0 => return Ok(Some(page)),
            // Batch the sector reads of further places.
            Err(sectors) => need.extend(sectors),
        }
    }
    if need.is_empty() {
        Ok(left)
    } else {
        Err(ListStop::Sectors(need))
    }
}

/// Inspects a place in all classes, or returns the sector blocks to load.
fn inspect_place(
    contents: &mut Contents,
    key: PageKey,
    classes: &[Class],
    looks: &mut usize,
) -> Result<Place, SmallVec<[u32; 8]>> {
    *looks += 1 + classes.len();
    let mut place = match outline_place(&contents.index, key, classes) {
        Some(place) => place,
        None => {
            *looks += (1 + classes.len()) * BLOCKS_PER_PAGE as usize;
            resolve_place(contents, key, classes)?
        }
    };
    place.inherited.paged = place.inherited.data;
    for (class, blocks) in classes.iter().zip(&mut place.own) {
        if blocks.data != 0 && has_data_page(&contents.index, key, class) {
            blocks.paged = blocks.data;
        }
    }
    Ok(place)
}

/// Inspects a place using only the index. One inconclusive class makes it `None`.
fn outline_place(index: &Index, key: PageKey, classes: &[Class]) -> Option<Place> {
    let mut inherited = Blocks::default();
    for base in index.bases(key.slot).iter().rev() {
        inherited = outline(
            index.by_slot(base.slot)?,
            key,
            0..=base.number.saturating_sub(1),
        )?
        .over(inherited);
    }
    let replica = index.by_slot(key.slot)?;
    let own = classes
        .iter()
        .map(|class| outline(replica, key, class.floor..=class.top));
    Some(Place {
        inherited,
        own: own.collect::<Option<_>>()?,
    })
}

/// Inspects a place block by block.
fn resolve_place(
    contents: &mut Contents,
    key: PageKey,
    classes: &[Class],
) -> Result<Place, SmallVec<[u32; 8]>> {
    let mut need: SmallVec<[u32; 8]> = SmallVec::new();
    let mut place = Place {
        inherited: Blocks::default(),
        own: smallvec![Blocks::default(); classes.len()],
    };
    for index in 0..BLOCKS_PER_PAGE as u8 {
        let block = key.block(index);
        match contents.inherited(block) {
            Ok(found) => place.inherited.put(index, found.state),
            Err(sectors) => need.push(sectors),
        }
        for (class, blocks) in classes.iter().zip(&mut place.own) {
            let layer = class.top;
            match contents.find_own(BlockKey { layer, ..block }, class.floor) {
                Ok((found, _)) => blocks.put(index, found.state),
                Err(sectors) => need.push(sectors),
            }
        }
    }
    need.sort_unstable();
    need.dedup();
    if need.is_empty() {
        Ok(place)
    } else {
        Err(need)
    }
}
