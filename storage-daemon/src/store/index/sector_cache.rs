//! Cache of page sectors, in 4 KiB blocks of eight, in their on-disk encoding.
//!
//! Invariants:
//! - A cached block matches the disk or is about to be written. Blocks with writes in flight are
//!   pinned.
//! - A sector that failed verification stays corrupt until it is rewritten.
//! - An unreadable block counts as missing until it is proved to be lost. Only client reads treat
//!   it as corrupt before that.
//! - The cache exceeds its budget if one request needs more (a chunk with hundreds of layers).

use std::time::Duration;

use ashlar_platform::clock::Time;
use ashlar_platform::prefetch::prefetch;
use ashlar_proto::ids::BLOCK_SIZE;
use rustc_hash::FxHashMap;

use crate::format::{
    Fragment, PAGE_SECTOR_BYTES, PackSector, PageBlock, PageSector, Sector, StoredState,
};

/// Sectors in a cached block.
pub(crate) const SECTORS_PER_BLOCK: u32 = (BLOCK_SIZE / PAGE_SECTOR_BYTES) as u32;

/// Fewest blocks that are kept whatever the budget says: more than nearly every request needs.
const BLOCKS_MIN: usize = 1024;

/// So long it is believed that a block cannot be read: longer than any step takes that began with that.
const GIVEN_UP_TIME: Duration = Duration::from_secs(60);

/// Whether the device could read a block.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reading {
    /// It could, or the block was written since.
    Done,
    /// It could not, so far.
    Failed,
    /// It could not, however often it was tried until then.
    GivenUp(Time),
}

struct Slot {
    block: u32,
    bytes: Box<[u8; BLOCK_SIZE]>,
    /// Bit set: the sector verified.
    valid: u8,
    recent: bool,
    pins: u32,
    reading: Reading,
}

impl Slot {
    /// The bytes of one of its pages' sector.
    fn sector(&self, page: u32) -> &[u8] {
        let at = (page % SECTORS_PER_BLOCK) as usize * PAGE_SECTOR_BYTES;
        &self.bytes[at..at + PAGE_SECTOR_BYTES]
    }
}

/// What the cache knows of a page's sector.
pub(crate) enum Lookup<'a> {
    /// Read it first.
    Missing,
    /// It does not verify.
    Corrupt,
    /// Its verified bytes.
    Sector(&'a [u8]),
}

/// See the module.
pub(crate) struct SectorCache {
    slots: Vec<Slot>,
    by_block: FxHashMap<u32, u32>,
    capacity: usize,
    hand: usize,
    /// The time of the current event.
    pub(crate) now: Time,
    /// Set during the lookups of a client read.
    pub(crate) is_client_read: bool,
    pub(crate) hits: u64,
    pub(crate) misses: u64,
}

impl SectorCache {
    pub(crate) fn new(budget: usize) -> Self {
        // A block costs its bytes, its slot and its entry in the map.
        let capacity = (budget / (BLOCK_SIZE + 64)).max(BLOCKS_MIN);
        Self {
            slots: Vec::new(),
            by_block: FxHashMap::default(),
            capacity,
            hand: 0,
            now: Time(0),
            is_client_read: false,
            hits: 0,
            misses: 0,
        }
    }

    /// A request that has read `asked` blocks needs so many more. If that is twice what there is room for, some of them are
    /// evicted before the others have come: then there has to be more room, or it would read for ever.
    pub(crate) fn make_room(&mut self, asked: &mut usize, more: usize) {
        *asked += more;
        if *asked > 2 * self.capacity {
            *asked = 0;
            self.capacity += self.capacity / 2;
        }
    }

    /// Whether a block is there, and need not be read again.
    pub(crate) fn contains(&self, block: u32) -> bool {
        let at = self.by_block.get(&block);
        at.is_some_and(|&at| !self.is_doubted(at))
    }

    fn is_doubted(&self, at: u32) -> bool {
        let slot = &self.slots[at as usize];
        match slot.reading {
            Reading::Done => false,
            // Write-back has accepted the verdict.
            _ if slot.pins > 0 => false,
            Reading::Failed => !self.is_client_read,
            Reading::GivenUp(at) => at.after(GIVEN_UP_TIME) < self.now,
        }
    }

    pub(crate) fn sector(&mut self, page: u32) -> Lookup<'_> {
        let slot = self.by_block.get(&(page / SECTORS_PER_BLOCK)).copied();
        let Some(slot) = slot.filter(|&at| !self.is_doubted(at)) else {
            self.misses += 1;
            return Lookup::Missing;
        };
        self.hits += 1;
        let slot = &mut self.slots[slot as usize];
        slot.recent = true;
        let index = page % SECTORS_PER_BLOCK;
        if slot.valid & (1 << index) == 0 {
            return Lookup::Corrupt;
        }
        Lookup::Sector(slot.sector(page))
    }

    fn slot_of(&self, page: u32) -> Option<&Slot> {
        let at = self.by_block.get(&(page / SECTORS_PER_BLOCK))?;
        self.slots.get(*at as usize)
    }

    /// Has the processor fetch what says where a page's sector is.
    pub(crate) fn prefetch_slot(&self, page: u32) {
        if let Some(slot) = self.slot_of(page) {
            prefetch(slot);
        }
    }

    /// Where a page's sector is, whether it verifies or not. That counts as no use of it.
    pub(crate) fn peek(&self, page: u32) -> Option<&[u8]> {
        Some(self.slot_of(page)?.sector(page))
    }

    /// Adds a block that was read; `None` bytes: the device could not read it.
    pub(crate) fn insert(&mut self, block: u32, bytes: Option<&[u8]>, salt: u32) {
        if self.by_block.contains_key(&block) {
            return;
        }
        let mut copy = Box::new([0; BLOCK_SIZE]);
        let mut valid = 0;
        if let Some(bytes) = bytes.filter(|b| b.len() == BLOCK_SIZE) {
            copy.copy_from_slice(bytes);
            for index in 0..SECTORS_PER_BLOCK {
                let at = index as usize * PAGE_SECTOR_BYTES;
                let sector = &copy[at..at + PAGE_SECTOR_BYTES];
                if Sector::verify(sector, block * SECTORS_PER_BLOCK + index, salt).is_ok() {
                    valid |= 1 << index;
                }
            }
        }
        let slot = Slot {
            block,
            bytes: copy,
            valid,
            recent: true,
            pins: 0,
            reading: match bytes {
                Some(_) => Reading::Done,
                None => Reading::Failed,
            },
        };
        match self.victim() {
            Some(at) => {
                self.by_block.remove(&self.slots[at].block);
                self.slots[at] = slot;
                self.by_block.insert(block, at as u32);
            }
            None => {
                self.by_block.insert(block, self.slots.len() as u32);
                self.slots.push(slot);
            }
        }
    }

    /// Second chance over what is not pinned; `None`: grow.
    fn victim(&mut self) -> Option<usize> {
        if self.slots.len() < self.capacity {
            return None;
        }
        for _ in 0..2 * self.slots.len() {
            self.hand = (self.hand + 1) % self.slots.len();
            let slot = &mut self.slots[self.hand];
            if slot.pins == 0 && !slot.recent {
                return Some(self.hand);
            }
            slot.recent = false;
        }
        None
    }

    pub(crate) fn pin(&mut self, block: u32) {
        if let Some(&at) = self.by_block.get(&block) {
            self.slots[at as usize].pins += 1;
        }
    }

    pub(crate) fn unpin(&mut self, block: u32) {
        if let Some(&at) = self.by_block.get(&block) {
            let slot = &mut self.slots[at as usize];
            slot.pins = slot.pins.saturating_sub(1);
        }
    }

    /// Replaces a sector of a block that is present.
    pub(crate) fn update(&mut self, sector: &Sector, salt: u32) {
        if let Some(&at) = self.by_block.get(&(sector.physical() / SECTORS_PER_BLOCK)) {
            let slot = &mut self.slots[at as usize];
            let index = sector.physical() % SECTORS_PER_BLOCK;
            let at = index as usize * PAGE_SECTOR_BYTES;
            sector.encode_into(&mut slot.bytes[at..at + PAGE_SECTOR_BYTES], salt);
            slot.valid |= 1 << index;
            slot.reading = Reading::Done;
        }
    }

    /// Records that an unreadable block is lost.
    pub(crate) fn give_up(&mut self, block: u32) {
        if let Some(&at) = self.by_block.get(&block)
            && self.slots[at as usize].reading != Reading::Done
        {
            self.slots[at as usize].reading = Reading::GivenUp(self.now);
        }
    }

    /// Forgets a block that could not be read, so that it is tried again before it is overwritten.
    pub(crate) fn forget_unread(&mut self, block: u32) {
        let Some(&at) = self.by_block.get(&block) else {
            return;
        };
        let slot = &self.slots[at as usize];
        if slot.reading != Reading::Done && slot.pins == 0 {
            self.by_block.remove(&block);
            self.slots.swap_remove(at as usize);
            if let Some(moved) = self.slots.get(at as usize) {
                self.by_block.insert(moved.block, at);
            }
        }
    }

    /// The bytes of a block that is present, to be written.
    pub(crate) fn bytes(&self, block: u32) -> Option<&[u8]> {
        self.by_block
            .get(&block)
            .map(|&at| &self.slots[at as usize].bytes[..])
    }

    /// The verified sector of a page, or `None` if it is corrupt. An error is the sector block to load.
    #[inline]
    pub(crate) fn verified(&mut self, page: u32) -> Result<Option<&[u8]>, u32> {
        match self.sector(page) {
            Lookup::Missing => Err(page / SECTORS_PER_BLOCK),
            Lookup::Corrupt => Ok(None),
            Lookup::Sector(bytes) => Ok(Some(bytes)),
        }
    }

    /// Like [`block_in`], with the cached sector.
    #[inline]
    pub(crate) fn stored_block(
        &mut self,
        owner: (u64, u32),
        fragment: Fragment,
        index: u8,
    ) -> Result<Option<PageBlock>, u32> {
        Ok(self
            .verified(fragment.physical)?
            .and_then(|bytes| block_in(bytes, owner, fragment, index)))
    }
}

/// The metadata of a block in a fragment of a replica's chunk. `None` if the sector names another
/// owner or lacks the block, as after a lost write.
#[inline]
pub(crate) fn block_in(
    bytes: &[u8],
    (replica, chunk): (u64, u32),
    fragment: Fragment,
    index: u8,
) -> Option<PageBlock> {
    let (stored, is_own) = match PackSector::owner_of(bytes) {
        Some(owner) => {
            let slot = fragment.slot_of(index);
            let packed = PackSector::slot_of(bytes, slot.into());
            (
                packed.stored,
                (owner, packed.chunk) == (replica, chunk)
                    && Fragment::packed(fragment.physical, slot, &packed) == fragment,
            )
        }
        None => (
            PageSector::block_of(bytes, index.into()),
            !fragment.is_packed()
                && PageSector::owner_of(bytes) == (replica, chunk, fragment.layer, fragment.page),
        ),
    };
    (is_own && stored.state != StoredState::Absent).then_some(stored)
}

/// All blocks of a data page, if its sector has exactly those that the index expects.
#[inline]
pub(crate) fn data_page_in(
    bytes: &[u8],
    (replica, chunk): (u64, u32),
    fragment: Fragment,
) -> Option<[PageBlock; super::PAGE]> {
    let is_own = PackSector::owner_of(bytes).is_none()
        && !fragment.is_packed()
        && PageSector::owner_of(bytes) == (replica, chunk, fragment.layer, fragment.page);
    let bytes = bytes
        .first_chunk::<PAGE_SECTOR_BYTES>()
        .filter(|_| is_own)?;
    let (mut blocks, mut present) = ([PageBlock::default(); super::PAGE], 0);
    for (index, block) in blocks.iter_mut().enumerate() {
        let stored = PageSector::block_of(bytes, index);
        if stored.state != StoredState::Absent {
            *block = stored;
            present |= 1 << index;
        }
    }
    (present == fragment.blocks).then_some(blocks)
}

#[cfg(test)]
impl SectorCache {
    /// An empty cache with less room than any has.
    pub(crate) fn tiny(blocks: usize) -> Self {
        Self {
            capacity: blocks,
            ..Self::new(0)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pinned_blocks_stay_and_others_make_room() {
        let mut c = SectorCache::new(0);
        let mut bytes = vec![0; BLOCK_SIZE];
        for i in 0..8 {
            PageSector::free(i, 1).encode_into(&mut bytes[i as usize * 512..], 3);
        }
        c.insert(0, Some(&bytes), 3);
        c.pin(0);
        for block in 1..3000 {
            c.insert(block, Some(&bytes), 3);
        }
        assert!(matches!(c.sector(7), Lookup::Sector(_)));
        assert!(c.slots.len() <= c.capacity);
        assert!(
            matches!(c.sector(8 * 2999), Lookup::Corrupt),
            "sectors of other pages do not verify"
        );
        assert!(matches!(c.sector(8), Lookup::Missing));
    }
}
