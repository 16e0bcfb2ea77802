//! The in-memory index: replicas, and the *overlay* of blocks whose newest state is in the WAL.
//!
//! Invariants:
//! - An overlay entry always hides the block in the data page. It is removed only after write-back,
//!   when its record is freed.
//! - A record's effect does not depend on data page contents, so replay uses the same `apply_*`
//!   methods.
//! - The overlay is keyed by page: one lookup per page, and one entry for a staged page. A page
//!   without entries is not in the map. `PageRef::reserved` stands for one reserved page.
//! - A page that write-back is allocating keeps its reservation until then and never needs a
//!   second.
//! - A chunk knows which of its pages have overlay entries.

mod backlog;
mod bounds;
pub(super) mod chunk;
mod chunks;
mod clock;
mod clones;
mod layers;
pub(super) mod packs;
mod page_map;
mod page_table;
pub(super) mod placement;
pub(super) mod prefetch;
pub(super) mod replica;
pub(super) mod reviews;
pub(super) mod sector_cache;
mod sector_codec;
mod slot;
pub(super) mod tombstones;
pub(super) mod trims;
mod working_set;

use std::collections::hash_map::Entry;

use ashlar_platform::invariant;
use ashlar_platform::mutants::Mutant;
use ashlar_proto::ids::{
    BLOCKS_PER_PAGE, BlockRange, ChunkIndex, SnapshotNumber, Version, VolumeId,
};
use rustc_hash::{FxHashMap, FxHashSet};
use smallvec::SmallVec;

use crate::format::{Fingerprint, Format, bits};
use crate::store::space::allocator::Allocator;
use crate::store::writeback::page_plans::PagePlan;
use page_map::PageMap;
use replica::Replica;
pub(crate) use slot::Slot;
use tombstones::Tombstones;
use trims::Trims;

/// No physical page.
pub(crate) const NO_PAGE: u32 = u32::MAX;

/// Blocks of a page.
pub(crate) const PAGE: usize = BLOCKS_PER_PAGE as usize;

/// The pages that the blocks `first..end` lie in: a bit for each.
pub(crate) fn pages_of(first: u16, end: u16) -> u64 {
    let per_page = BLOCKS_PER_PAGE as u16;
    let (first, last) = (first / per_page, (end - 1) / per_page);
    (u64::MAX >> (63 - (last - first))) << first
}

/// A block of a layer of a chunk of the replica in a slot.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
pub(crate) struct BlockKey {
    pub(crate) slot: Slot,
    pub(crate) chunk: u32,
    pub(crate) layer: u32,
    pub(crate) block: u16,
}

impl BlockKey {
    /// Its place within its page.
    #[inline]
    pub(crate) fn index(self) -> u8 {
        (self.block % BLOCKS_PER_PAGE as u16) as u8
    }

    #[inline]
    pub(crate) fn page(self) -> PageKey {
        let page = (self.block / BLOCKS_PER_PAGE as u16) as u8;
        PageKey {
            slot: self.slot,
            chunk: self.chunk,
            layer: self.layer,
            page,
        }
    }
}

/// A page likewise.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
pub(crate) struct PageKey {
    pub(crate) slot: Slot,
    pub(crate) chunk: u32,
    pub(crate) layer: u32,
    pub(crate) page: u8,
}

impl PageKey {
    #[inline]
    pub(crate) fn block(self, index: u8) -> BlockKey {
        let block = u16::from(self.page) * BLOCKS_PER_PAGE as u16 + u16::from(index);
        BlockKey {
            slot: self.slot,
            chunk: self.chunk,
            layer: self.layer,
            block,
        }
    }
}

/// Where the newest state of a block in the log is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Place {
    /// This data block of its batch.
    Wal(u32),
    /// In a fresh page that is not home yet.
    Page(u32),
    /// The block is absent in this layer.
    Erased,
    /// Its data in the log is rotten.
    Bad,
    /// Rotten, and its version is an upper bound.
    BadUnversioned,
}

/// Newest state of a block that is in the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Overlay {
    pub(crate) batch: u64,
    pub(crate) version: Version,
    pub(crate) checksum: u32,
    pub(crate) place: Place,
}

/// A redirected write of a whole page.
#[derive(Clone, Debug)]
struct Whole {
    /// Blocks whose newest state it is, a bit each; never 0.
    live: u16,
    batch: u64,
    version: Version,
    physical: u32,
    checksums: [u32; BLOCKS_PER_PAGE as usize],
}

/// Bitmaps of the overlay entries of a page that a sweep has written back (SW6).
#[derive(Clone, Copy, Debug)]
pub(crate) struct Marks {
    /// The data page has their data.
    pub(crate) copied: u16,
    /// Its sector describes them, too.
    pub(crate) settled: u16,
}

impl Marks {
    pub(crate) const NONE: Self = Self {
        copied: 0,
        settled: 0,
    };

    fn clear(&mut self, block: u8) {
        self.copied &= !(1 << block);
        self.settled &= !(1 << block);
    }
}

/// What the overlay holds of one page.
#[derive(Clone, Debug)]
pub(crate) struct PageRef {
    pub(crate) reserved: bool,
    /// Write-back is about to give it a home: the promise is its, or kept already.
    pub(crate) allocating: bool,
    /// Newest fresh page of a redirected write, or `NO_PAGE`.
    pub(crate) redirect: u32,
    pub(crate) marks: Marks,
    whole: Option<Box<Whole>>,
    /// By block; none that `whole` has.
    blocks: SmallVec<[(u8, Overlay); 1]>,
}

impl PageRef {
    const EMPTY: Self = Self {
        reserved: false,
        allocating: false,
        redirect: NO_PAGE,
        marks: Marks::NONE,
        whole: None,
        blocks: SmallVec::new_const(),
    };

    pub(crate) fn get(&self, block: u8) -> Option<Overlay> {
        if let Some((_, entry)) = self.blocks.iter().find(|(b, _)| *b == block) {
            return Some(*entry);
        }
        let whole = self.whole.as_deref()?;
        (whole.live & 1 << block != 0).then(|| Overlay {
            batch: whole.batch,
            version: whole.version,
            checksum: whole.checksums[usize::from(block)],
            place: Place::Page(whole.physical),
        })
    }

    fn put(&mut self, block: u8, entry: Overlay) {
        if !Mutant::OverwriteKeepsMarks.is_active() {
            self.marks.clear(block);
        }
        match self.blocks.iter_mut().find(|(b, _)| *b == block) {
            Some((_, old)) => *old = entry,
            None => {
                self.bury(block);
                self.blocks.push((block, entry));
            }
        }
    }

    /// The redirected write is no longer a block's newest state.
    fn bury(&mut self, block: u8) {
        if let Some(whole) = &mut self.whole {
            whole.live &= !(1 << block);
            if whole.live == 0 {
                self.whole = None;
            }
        }
    }

    /// The blocks whose newest state is in a batch: those of its redirected write, a bit each, and the others.
    pub(crate) fn of_batch(&self, batch: u64) -> (u16, impl Iterator<Item = (u8, Overlay)>) {
        let whole = self.whole.as_deref().filter(|w| w.batch == batch);
        let entries = self.blocks.iter().filter(move |(_, o)| o.batch == batch);
        (whole.map_or(0, |w| w.live), entries.copied())
    }

    /// The bitmap of the blocks whose newest state needs space.
    pub(crate) fn written(&self) -> u16 {
        let whole = self.whole.as_ref().map_or(0, |whole| whole.live);
        self.blocks
            .iter()
            .fold(whole, |all, (block, _)| all | 1 << block)
            & !self.erased()
    }

    fn erased(&self) -> u16 {
        self.erased_after(0).fold(0, |all, block| all | 1 << block)
    }

    /// The blocks that a batch after this one made absent.
    pub(crate) fn erased_after(&self, batch: u64) -> impl Iterator<Item = u8> {
        let entries = self.blocks.iter().filter(move |(_, o)| o.batch > batch);
        let erased = entries.filter(|(_, o)| o.place == Place::Erased);
        erased.map(|(block, _)| *block)
    }

    /// Drops what was planned, each entry if it is still that of its batch.
    fn retire(&mut self, plan: &PagePlan) {
        for (block, batch, _) in &plan.blocks {
            let same = |(b, o): &(u8, Overlay)| b == block && o.batch == *batch;
            if let Some(at) = self.blocks.iter().position(same) {
                self.blocks.swap_remove(at);
                self.marks.clear(*block);
            }
        }
        let (adopted, batch) = plan.adopted;
        if let Some(whole) = &mut self.whole
            && whole.batch == batch
        {
            whole.live &= !adopted;
            if whole.live == 0 {
                self.whole = None;
            }
        }
    }

    fn is_empty(&self) -> bool {
        self.whole.is_none() && self.blocks.is_empty()
    }

    /// Whether it has a page, or is about to get it, also if it has no home.
    fn has_place(&self) -> bool {
        self.allocating || self.redirect != NO_PAGE
    }

    /// Whether it will have a page without another promise, also if it has no home.
    fn is_provided_for(&self) -> bool {
        self.reserved || self.has_place()
    }
}

/// A page whose cached sectors write-back has changed ahead of the index.
#[derive(Clone, Copy)]
pub(crate) struct Rewrite {
    /// The fingerprint of the fragments that the index still lists.
    pub(crate) before: Fingerprint,
    /// The bitmap of the blocks that lose their pack slots.
    pub(crate) unpacked: u16,
}

/// See the module.
#[derive(Default)]
pub(crate) struct Index {
    pub(crate) replicas: Vec<Option<Box<Replica>>>,
    pub(crate) by_volume: FxHashMap<VolumeId, Slot>,
    pub(crate) by_number: FxHashMap<u64, Slot>,
    pub(crate) pages: PageMap<PageRef>,
    /// The sums of [`Trims::len`], [`Trims::stored`] and [`Trims::logged`].
    tombstones: u64,
    stored_tombstones: u64,
    logged_tombstones: u64,
    /// Something has changed that may give the tombstone table work.
    pub(crate) table_needs_check: bool,
    pub(crate) rewrites: FxHashMap<PageKey, Rewrite>,
    /// Counts the pages that write-back has committed.
    pub(crate) commits: u64,
    /// The format that the disk durably has.
    pub(crate) format: Format,
}

impl Index {
    pub(crate) fn replica(&self, volume: VolumeId) -> Option<&Replica> {
        self.by_slot(*self.by_volume.get(&volume)?)
    }

    pub(crate) fn replica_mut(&mut self, volume: VolumeId) -> Option<&mut Replica> {
        let slot = *self.by_volume.get(&volume)?;
        self.by_slot_mut(slot)
    }

    #[inline]
    pub(crate) fn by_slot(&self, slot: Slot) -> Option<&Replica> {
        self.replicas.get(slot.position())?.as_deref()
    }

    #[inline]
    pub(crate) fn by_slot_mut(&mut self, slot: Slot) -> Option<&mut Replica> {
        self.replicas.get_mut(slot.position())?.as_deref_mut()
    }

    pub(crate) fn add(&mut self, replica: Replica) {
        let slot = replica.slot;
        self.by_volume.insert(replica.header.volume, slot);
        self.by_number.insert(replica.header.replica, slot);
        if self.replicas.len() <= slot.position() {
            self.replicas.resize_with(slot.position() + 1, || None);
        }
        self.replicas[slot.position()] = Some(Box::new(replica));
    }

    /// Takes a replica out with everything that the overlay holds of it; returns its pages.
    pub(crate) fn remove(&mut self, slot: Slot, allocator: &mut Allocator) -> Vec<u32> {
        self.edit_trims(slot, |trims| *trims = Trims::default());
        let Some(replica) = self
            .replicas
            .get_mut(slot.position())
            .and_then(Option::take)
        else {
            return Vec::new();
        };
        self.by_volume.remove(&replica.header.volume);
        self.by_number.remove(&replica.header.replica);
        let fragments = replica
            .chunks
            .values()
            .flat_map(|chunk| chunk.all_fragments());
        let mut packs = FxHashSet::default();
        let pages = fragments
            .filter(|f| !f.is_packed() || packs.insert(f.physical))
            .map(|f| f.physical)
            .collect();
        self.pages.retain(|k, r| {
            if k.slot == slot && r.reserved {
                allocator.unreserve();
            }
            k.slot != slot
        });
        pages
    }

    /// Whether logging these blocks of a page needs a page that is not reserved yet.
    pub(crate) fn needs_reservation(&self, key: PageKey, blocks: u16) -> bool {
        if self.pages.get(&key).is_some_and(PageRef::is_provided_for) {
            return false;
        }
        let Some(replica) = self.by_slot(key.slot) else {
            return true;
        };
        let unpacked = self
            .rewrites
            .get(&key)
            .map_or(0, |rewrite| rewrite.unpacked);
        replica.home(key).is_none() && blocks & (!replica.placed_blocks(key) | unpacked) != 0
    }

    /// Drops the reservations that replay made for blocks which later records erased. An interrupted
    /// write-back may have freed only a pack slot for them.
    pub(crate) fn drop_unused_reservations(&mut self, allocator: &mut Allocator) {
        for (key, page) in self.pages.iter_mut().filter(|(_, page)| page.reserved) {
            let replica = self.replicas[key.slot.position()].as_deref();
            if replica.is_some_and(|r| page.written() & !r.placed_blocks(*key) == 0) {
                page.reserved = false;
                allocator.unreserve();
            }
        }
    }

    /// Changes the tombstones of one layer of a chunk.
    pub(crate) fn edit_tombstones(
        &mut self,
        slot: Slot,
        chunk: u32,
        layer: u32,
        change: impl FnOnce(&mut Tombstones),
    ) {
        let join = self.format.has_chunk_trims();
        self.edit_trims(slot, |trims| trims.edit(chunk, layer, join, change));
    }

    /// Changes a replica's tombstones, and keeps the disk's sums.
    pub(crate) fn edit_trims(&mut self, slot: Slot, change: impl FnOnce(&mut Trims)) {
        if let Some(Some(replica)) = self.replicas.get_mut(slot.position()) {
            let trims = &mut replica.trims;
            invariant!(
                self.tombstones >= trims.len()
                    && self.stored_tombstones >= trims.stored()
                    && self.logged_tombstones >= trims.logged(),
                "the disk's sums include every replica's tombstones"
            );
            self.tombstones -= trims.len();
            self.stored_tombstones -= trims.stored();
            self.logged_tombstones -= trims.logged();
            change(trims);
            self.tombstones += trims.len();
            self.stored_tombstones += trims.stored();
            self.logged_tombstones += trims.logged();
        }
    }

    pub(crate) fn tombstones(&self) -> u64 {
        self.tombstones
    }

    /// The records that write-back would log again without a table.
    pub(crate) fn logged_tombstones(&self) -> u64 {
        self.logged_tombstones
    }

    /// The number of ranges and runs in the tombstone table.
    pub(crate) fn stored_tombstones(&self) -> u64 {
        self.stored_tombstones
    }

    /// The table now includes all pending removals.
    pub(crate) fn clear_removals(&mut self) {
        for slot in self.slots() {
            self.edit_trims(slot, Trims::clear_removals);
        }
    }

    /// Wakes the reviews of a replica whose slot is changing, and of its clones (C5).
    pub(crate) fn wake_reviews(&mut self, changed: Slot) {
        self.table_needs_check = true;
        for slot in self.slots() {
            if self.by_slot(slot).is_some_and(|r| r.trims.stored() > 0)
                && (slot == changed || self.bases(slot).iter().any(|base| base.slot == changed))
            {
                self.edit_trims(slot, |trims| trims.reviews.wake());
            }
        }
    }

    /// Whether a page is on the disk, or about to be. If all of it gets another place, this one is free only when write-back has passed.
    pub(crate) fn has_place(&self, key: PageKey) -> bool {
        let logged = self.pages.get(&key);
        logged.is_some_and(PageRef::has_place)
            || self
                .by_slot(key.slot)
                .is_some_and(|r| r.home(key).is_some())
    }

    /// The newest state of a block that is in the log.
    pub(crate) fn overlay(&self, key: BlockKey) -> Option<Overlay> {
        self.pages.get(&key.page())?.get(key.index())
    }

    fn page_ref(&mut self, key: PageKey) -> &mut PageRef {
        self.pages.entry(key).or_insert(PageRef::EMPTY)
    }

    /// A Data record (or one block of it) takes effect.
    pub(crate) fn apply_data(&mut self, key: BlockKey, entry: Overlay, allocator: &mut Allocator) {
        let has_home = self.mark_logged(key.page(), entry.version);
        self.uncover(key, 1, entry.version);
        let needs_page = !has_home && self.needs_reservation(key.page(), 1 << key.index());
        let page = self.page_ref(key.page());
        page.put(key.index(), entry);
        if needs_page {
            allocator.reserve();
            page.reserved = true;
        }
    }

    /// Notes an overlay entry of this version in a page. Returns whether the page has a data page.
    #[inline]
    fn mark_logged(&mut self, key: PageKey, version: Version) -> bool {
        let Some(replica) = self.by_slot_mut(key.slot) else {
            return false;
        };
        let chunk = replica.note(key.chunk, replica.canonical(key.layer), version);
        chunk.mark_logged(key.layer, key.page);
        chunk.has_home(key.layer, key.page)
    }

    /// Removes a layer's tombstones of at least `version` from some blocks.
    #[inline]
    fn uncover(&mut self, first: BlockKey, count: u16, version: Version) {
        let BlockKey {
            slot, chunk, layer, ..
        } = first;
        for block in first.block..first.block + count {
            let covering = self
                .by_slot(slot)
                .and_then(|r| r.trims.newest(chunk, layer..=layer, block));
            if covering.is_some_and(|(_, e)| e.version >= version) {
                let range = BlockRange {
                    chunk: ChunkIndex(chunk),
                    first: block,
                    count: 1,
                };
                self.edit_trims(slot, |trims| trims.note_removals(range, layer, |_| true));
                self.edit_tombstones(slot, chunk, layer, |list| {
                    list.cut(block, block + 1, |_| true)
                });
            }
        }
    }

    /// A Redirect record takes effect. Says whether the page had a place before.
    pub(crate) fn apply_redirect(
        &mut self,
        key: PageKey,
        (batch, version): (u64, Version),
        physical: u32,
        checksums: &[u32; BLOCKS_PER_PAGE as usize],
        allocator: &mut Allocator,
    ) -> bool {
        let page = self.page_ref(key);
        let had_place = page.has_place();
        page.blocks.clear();
        page.marks = Marks::NONE;
        page.whole = Some(Box::new(Whole {
            live: u16::MAX,
            batch,
            version,
            physical,
            checksums: *checksums,
        }));
        page.redirect = physical;
        if !page.allocating && std::mem::take(&mut page.reserved) {
            allocator.unreserve();
        }
        let has_home = self.mark_logged(key, version);
        self.uncover(key.block(0), BLOCKS_PER_PAGE as u16, version);
        had_place || has_home
    }

    /// An Erase record takes effect on one block, and on its tombstones of at least `version`.
    pub(crate) fn apply_erase(&mut self, key: BlockKey, batch: u64, version: Version) {
        let entry = Overlay {
            batch,
            version: Version::ZERO,
            checksum: 0,
            place: Place::Erased,
        };
        self.page_ref(key.page()).put(key.index(), entry);
        self.mark_logged(key.page(), Version::ZERO);
        self.uncover(key, 1, version);
    }

    /// A Trim record takes effect. Log entries that it beats become erasures: they go on hiding a home
    /// block whose version may be higher (R7 can lower versions).
    pub(crate) fn apply_trim(
        &mut self,
        slot: Slot,
        range: BlockRange,
        layer: SnapshotNumber,
        version: Version,
        batch: u64,
    ) {
        let Some(replica) = self.replicas[slot.position()].as_deref_mut() else {
            return;
        };
        let (chunk, layer) = (range.chunk.0, layer.0);
        replica.highest = replica.highest.max(version);
        replica.trims.note_if_shadowed(range, layer, version, batch);
        let logged = replica
            .chunks
            .get(chunk)
            .and_then(|c| c.logged().find(|(number, _)| *number == layer));
        let pages = logged.map_or(0, |(_, pages)| pages) & pages_of(range.first, range.end());
        self.edit_trims(slot, |trims| {
            trims.note_removals(range, layer, |e| e.version < version)
        });
        self.edit_tombstones(slot, chunk, layer, |list| {
            list.insert(range.first, range.end(), version, batch)
        });
        let erased = Overlay {
            batch,
            version: Version::ZERO,
            checksum: 0,
            place: Place::Erased,
        };
        for key in bits(pages).map(|page| PageKey {
            slot,
            chunk,
            layer,
            page,
        }) {
            let Some(page) = self.pages.get_mut(&key) else {
                continue;
            };
            for index in bits(page.written()) {
                let is_trimmed = range.blocks().contains(&key.block(index).block);
                if is_trimmed && page.get(index).is_some_and(|o| o.version < version) {
                    page.put(index, erased);
                }
            }
        }
    }

    /// Write-back is done with a page: what was planned of it leaves the overlay.
    pub(crate) fn retire(
        &mut self,
        key: PageKey,
        plan: &PagePlan,
        has_home: bool,
        allocator: &mut Allocator,
    ) {
        self.commits += 1;
        let was_rewritten = self.rewrites.remove(&key).is_some();
        let Entry::Occupied(mut entry) = self.pages.entry(key) else {
            return;
        };
        let page = entry.get_mut();
        page.allocating = false;
        if was_rewritten {
            page.marks = Marks::NONE;
        }
        if plan.adopt.as_ref().map(|a| a.physical) == Some(page.redirect) {
            page.redirect = NO_PAGE;
        }
        page.retire(plan);
        if (has_home || page.is_empty()) && std::mem::take(&mut page.reserved) {
            allocator.unreserve();
        }
        if page.is_empty() {
            entry.remove();
            if let Some(chunk) = self
                .by_slot_mut(key.slot)
                .and_then(|r| r.chunks.get_mut(key.chunk))
            {
                chunk.clear_logged(key.layer, key.page);
            }
        }
    }
}
