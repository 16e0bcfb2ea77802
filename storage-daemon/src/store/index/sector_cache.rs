//! Cache of page sectors, in 4 KiB blocks of eight.
//!
//! Blocks stay *raw*, in their on-disk encoding, while the budget allows. Beyond it they are
//! compressed, and only then evicted.
//!
//! Invariants:
//! - A block is raw or compressed, never both. Only intact, unpinned blocks are compressed.
//! - A cached block matches the disk or is about to be written. Blocks with writes in flight are
//!   pinned.
//! - A sector that failed verification stays corrupt until it is rewritten.
//! - An unreadable block counts as missing until it is proved to be lost. Only client reads treat
//!   it as corrupt before that.
//! - The cache exceeds its budget if one request needs more (a chunk with hundreds of layers).

use std::time::Duration;

use ashlar_platform::clock::Time;
use ashlar_platform::invariant;
use ashlar_platform::prefetch::prefetch;
use ashlar_proto::ids::{BLOCK_SIZE, PAGE_SIZE};

use super::clock::Clock;
use super::sector_codec::Compressed;
use super::working_set::WorkingSet;
use crate::format::{
    Fragment, PAGE_SECTOR_BYTES, PackSector, PageBlock, PageSector, Sector, StoredState,
};

/// Sectors in a cached block.
pub(crate) const SECTORS_PER_BLOCK: u32 = (BLOCK_SIZE / PAGE_SECTOR_BYTES) as u32;

/// What a block costs beside its bytes: its entry, its position and its allocation.
const OVERHEAD_BYTES: usize = 64;

/// What a raw block costs.
const RAW_BYTES: usize = BLOCK_SIZE + OVERHEAD_BYTES;

/// What a compressed block typically costs.
const COMPRESSED_BYTES: usize = 1300;

/// A full cache compresses one in so many new blocks, and drops the others. Most reads of a very large
/// disk miss, and would otherwise pay for a compression that serves no hit.
const ADMISSION_INTERVAL: u64 = 8;

/// Fewest raw blocks that are kept whatever the budget says: more than nearly every request needs.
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
    bytes: Box<[u8; BLOCK_SIZE]>,
    /// Bit set: the sector verified.
    valid: u8,
    /// It was compressed before, so it needs no admission.
    was_compressed: bool,
    pins: u32,
    reading: Reading,
}

impl Slot {
    fn is_intact(&self) -> bool {
        self.valid == u8::MAX
    }

    #[inline]
    fn is_doubted(&self, now: Time, is_client_read: bool) -> bool {
        match self.reading {
            Reading::Done => false,
            // Write-back has accepted the verdict.
            _ if self.pins > 0 => false,
            Reading::Failed => !is_client_read,
            Reading::GivenUp(at) => at.after(GIVEN_UP_TIME) < now,
        }
    }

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

/// The state of a cache that is too small for the data in use, on a busy disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct CacheShortage {
    /// The misses of client reads, as a share of the requests to the device.
    pub(crate) miss_percent: u32,
    /// The data whose sector blocks are in use.
    pub(crate) active_bytes: u64,
    pub(crate) cache_bytes: u64,
    /// Whole MiB.
    pub(crate) needed_cache_bytes: u64,
}

/// See the module.
pub(crate) struct SectorCache {
    raw: Clock<Slot>,
    /// The number of pinned blocks.
    pinned: usize,
    /// The unpinned raw blocks that are kept in any case.
    capacity: usize,
    compressed: Clock<Compressed>,
    compressed_bytes: usize,
    budget: usize,
    /// The last sector that was restored from a compressed block, and its page.
    restored: (Option<u32>, [u8; PAGE_SECTOR_BYTES]),
    /// The new blocks that have asked for admission.
    candidates: u64,
    salt: u32,
    /// The time of the current event.
    pub(crate) now: Time,
    /// Set during the lookups of a client read.
    pub(crate) is_client_read: bool,
    /// Set if that read is of a volume's head, unlike those of scrubs, rebuilds and backups.
    pub(crate) is_head_read: bool,
    pub(crate) working_set: WorkingSet,
    pub(crate) hits: u64,
    pub(crate) misses: u64,
}

impl SectorCache {
    pub(crate) fn new(budget: usize) -> Self {
        Self {
            raw: Clock::new(),
            pinned: 0,
            capacity: BLOCKS_MIN,
            compressed: Clock::new(),
            compressed_bytes: 0,
            budget,
            restored: (None, [0; PAGE_SECTOR_BYTES]),
            candidates: 0,
            salt: 0,
            now: Time(0),
            is_client_read: false,
            is_head_read: false,
            working_set: WorkingSet::default(),
            hits: 0,
            misses: 0,
        }
    }

    /// The size that the data in use needs, if its misses are costly.
    pub(crate) fn shortage(&self) -> Option<CacheShortage> {
        let thrashing = self.working_set.thrashing?;
        let measured = self.compressed_bytes.checked_div(self.compressed.len());
        let needed = thrashing.blocks * measured.unwrap_or(COMPRESSED_BYTES) as u64
            + (self.capacity * RAW_BYTES) as u64;
        (needed > self.budget as u64).then(|| CacheShortage {
            miss_percent: thrashing.miss_percent,
            active_bytes: thrashing.blocks * u64::from(SECTORS_PER_BLOCK) * PAGE_SIZE as u64,
            cache_bytes: self.budget as u64,
            // The margin is for the sampling error and for pinned blocks.
            needed_cache_bytes: (needed + needed / 8).next_multiple_of(1 << 20),
        })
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
        match self.raw.peek(block) {
            Some(slot) => !slot.is_doubted(self.now, self.is_client_read),
            None => self.compressed.peek(block).is_some(),
        }
    }

    /// Whether a block is raw, and all its sectors verify.
    pub(crate) fn is_intact(&self, block: u32) -> bool {
        self.raw.peek(block).is_some_and(Slot::is_intact)
    }

    pub(crate) fn sector(&mut self, page: u32) -> Lookup<'_> {
        let block = page / SECTORS_PER_BLOCK;
        if let Some(slot) = self.raw.get(block)
            && !slot.is_doubted(self.now, self.is_client_read)
        {
            self.hits += 1;
            return match slot.valid & 1 << (page % SECTORS_PER_BLOCK) {
                0 => Lookup::Corrupt,
                _ => Lookup::Sector(slot.sector(page)),
            };
        }
        let Some(compressed) = self.compressed.get(block) else {
            self.misses += 1;
            return Lookup::Missing;
        };
        self.hits += 1;
        let (last, bytes) = &mut self.restored;
        if last.replace(page) != Some(page) {
            compressed.sector(page, self.salt, bytes);
        }
        Lookup::Sector(bytes)
    }

    fn slot_of(&self, page: u32) -> Option<&Slot> {
        self.raw.peek(page / SECTORS_PER_BLOCK)
    }

    /// Has the processor fetch what says where a page's sector is.
    pub(crate) fn prefetch_slot(&self, page: u32) {
        if let Some(slot) = self.slot_of(page) {
            prefetch(slot);
        }
    }

    /// Where a page's raw sector is, whether it verifies or not. That counts as no use of it.
    pub(crate) fn peek(&self, page: u32) -> Option<&[u8]> {
        Some(self.slot_of(page)?.sector(page))
    }

    /// Adds a block that was read; `None` bytes: the device could not read it.
    pub(crate) fn insert(&mut self, block: u32, bytes: Option<&[u8]>, salt: u32) {
        if self.raw.peek(block).is_some() || self.compressed.peek(block).is_some() {
            return;
        }
        self.salt = salt;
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
            bytes: copy,
            valid,
            was_compressed: false,
            pins: 0,
            reading: match bytes {
                Some(_) => Reading::Done,
                None => Reading::Failed,
            },
        };
        self.shrink();
        self.raw.insert(block, slot);
    }

    /// Makes room for one more raw block.
    fn shrink(&mut self) {
        while (self.raw.len() + 1) * RAW_BYTES + self.compressed_bytes > self.budget {
            if self.raw.len() - self.pinned >= self.capacity
                && let Some((block, slot)) = self.raw.evict(|slot| slot.pins == 0)
            {
                let room = self.budget.saturating_sub(self.capacity * RAW_BYTES);
                self.candidates += 1;
                let is_admitted = slot.was_compressed
                    || self.compressed_bytes + (self.pinned + 1) * RAW_BYTES < room
                    || (room > 0 && self.candidates.is_multiple_of(ADMISSION_INTERVAL));
                if is_admitted && slot.is_intact() {
                    let compressed = Compressed::new(&slot.bytes);
                    self.compressed_bytes += compressed.len() + OVERHEAD_BYTES;
                    self.compressed.insert(block, compressed);
                    self.restored.0 = None;
                }
            } else if let Some((_, compressed)) = self.compressed.evict(|_| true) {
                self.compressed_bytes -= compressed.len() + OVERHEAD_BYTES;
            } else {
                return;
            }
        }
    }

    /// Keeps a block raw until it is unpinned. Returns false if it must be read first.
    pub(crate) fn pin(&mut self, block: u32) -> bool {
        if let Some(compressed) = self.compressed.remove(block) {
            self.compressed_bytes -= compressed.len() + OVERHEAD_BYTES;
            if let Some(bytes) = compressed.expand(block, self.salt) {
                let slot = Slot {
                    bytes,
                    valid: u8::MAX,
                    was_compressed: true,
                    pins: 0,
                    reading: Reading::Done,
                };
                self.shrink();
                self.raw.insert(block, slot);
            }
        }
        let Some(slot) = self.raw.get(block) else {
            return false;
        };
        self.pinned += usize::from(slot.pins == 0);
        slot.pins += 1;
        true
    }

    pub(crate) fn unpin(&mut self, block: u32) {
        if let Some(slot) = self.raw.get(block).filter(|slot| slot.pins > 0) {
            slot.pins -= 1;
            self.pinned -= usize::from(slot.pins == 0);
        }
    }

    /// Replaces a sector of a pinned block.
    pub(crate) fn update(&mut self, sector: &Sector, salt: u32) {
        let slot = self.raw.get(sector.physical() / SECTORS_PER_BLOCK);
        invariant!(
            slot.as_ref().is_some_and(|slot| slot.pins > 0),
            "a changed sector is pinned"
        );
        if let Some(slot) = slot {
            let index = sector.physical() % SECTORS_PER_BLOCK;
            let at = index as usize * PAGE_SECTOR_BYTES;
            sector.encode_into(&mut slot.bytes[at..at + PAGE_SECTOR_BYTES], salt);
            slot.valid |= 1 << index;
            slot.reading = Reading::Done;
        }
    }

    /// Records that an unreadable block is lost.
    pub(crate) fn give_up(&mut self, block: u32) {
        if let Some(slot) = self
            .raw
            .get(block)
            .filter(|slot| slot.reading != Reading::Done)
        {
            slot.reading = Reading::GivenUp(self.now);
        }
    }

    /// Forgets a block that could not be read, so that it is tried again before it is overwritten.
    pub(crate) fn forget_unread(&mut self, block: u32) {
        if (self.raw.peek(block))
            .is_some_and(|slot| slot.reading != Reading::Done && slot.pins == 0)
        {
            self.raw.remove(block);
        }
    }

    /// The bytes of a raw block, to be written.
    pub(crate) fn bytes(&self, block: u32) -> Option<&[u8]> {
        self.raw.peek(block).map(|slot| &slot.bytes[..])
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
        let page = fragment.physical;
        let found = (self.verified(page))
            .map(|sector| sector.and_then(|bytes| block_in(bytes, owner, fragment, index)));
        match (self.is_head_read, &found) {
            (true, Ok(_)) => self.working_set.on_hit(page),
            (true, Err(_)) => self.working_set.on_miss(page),
            (false, _) => {}
        }
        found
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
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use ashlar_platform::sim::Rng;
    use ashlar_proto::ids::{ChunkIndex, Version, VolumeId};

    use super::*;
    use crate::format::PageState;

    /// A page of a 64 GiB volume that was overwritten four times at random.
    fn aged(physical: u32, rng: &mut Rng) -> Sector {
        Sector::Page(PageSector {
            state: PageState::Owned,
            replica: 1,
            volume: VolumeId([1; 16]),
            chunk: ChunkIndex(rng.below(1 << 14) as u32),
            blocks: std::array::from_fn(|_| PageBlock {
                version: Version::new(2, rng.below(1 << 26)),
                checksum: rng.below(1 << 32) as u32,
                state: StoredState::Data,
            }),
            ..PageSector::free(physical, rng.below(1 << 26))
        })
    }

    /// 64 GiB of data and 128 MiB of cache, at a scale of 1 to 128.
    #[test]
    fn a_cache_of_a_quarter_of_the_sectors_serves_four_in_five_lookups() {
        const PAGES: u32 = 8192;
        let mut cache = SectorCache {
            budget: 1 << 20,
            ..SectorCache::tiny(BLOCKS_MIN / 128)
        };
        let (mut rng, mut disk) = (Rng::new(1), vec![[0; PAGE_SECTOR_BYTES]; PAGES as usize]);
        for (page, bytes) in (0..).zip(&mut disk) {
            aged(page, &mut rng).encode_into(bytes, 3);
        }
        let mut misses = 0;
        for lookup in 0..20_000 {
            let page = rng.below(PAGES.into()) as u32;
            let (block, first) = (page / 8, page as usize / 8 * 8);
            if !cache.contains(block) {
                misses += u32::from(lookup >= 10_000);
                cache.insert(block, Some(disk[first..first + 8].as_flattened()), 3);
            }
            assert_eq!(cache.verified(page), Ok(Some(&disk[page as usize][..])));
            if lookup % 16 == 0 {
                let sector = aged(page, &mut rng);
                sector.encode_into(&mut disk[page as usize], 3);
                assert!(cache.pin(block));
                cache.update(&sector, 3);
                assert_eq!(
                    cache.bytes(block),
                    Some(disk[first..first + 8].as_flattened())
                );
                cache.unpin(block);
            }
            assert!(cache.raw.len() * BLOCK_SIZE + cache.compressed_bytes <= cache.budget);
        }
        assert!(misses <= 2000, "{misses}");
    }

    /// Reads pages at random for 10 s, and returns the number of misses.
    fn read_at_random(
        cache: &mut SectorCache,
        disk: &[[u8; PAGE_SECTOR_BYTES]],
        rng: &mut Rng,
    ) -> u32 {
        let mut misses = 0;
        cache.is_head_read = true;
        cache.working_set.advance(cache.now);
        for _ in 0..disk.len() {
            let page = rng.below(disk.len() as u64) as u32;
            let fragment = Fragment::data_page(0, 0, page, &[]);
            while let Err(block) = cache.stored_block((1, 0), fragment, 0) {
                let sectors = &disk[block as usize * 8..][..8];
                cache.insert(block, Some(sectors.as_flattened()), 3);
                cache.working_set.on_request();
                misses += 1;
            }
            cache.working_set.on_request();
        }
        cache.now = cache.now.after(Duration::from_secs(10));
        cache.working_set.advance(cache.now);
        misses
    }

    #[test]
    fn the_size_that_a_shortage_names_ends_the_misses() {
        let (mut rng, mut disk) = (Rng::new(1), vec![[0; PAGE_SECTOR_BYTES]; 16384]);
        for (page, bytes) in (0..).zip(&mut disk) {
            aged(page, &mut rng).encode_into(bytes, 3);
        }
        let cache_of = |budget| SectorCache {
            budget,
            ..SectorCache::tiny(8)
        };
        let mut small = cache_of(256 << 10);
        for _ in 0..2 {
            read_at_random(&mut small, &disk, &mut rng);
        }
        let shortage = small.shortage().unwrap();
        assert_eq!(shortage.active_bytes, 1 << 30);
        assert!((45..50).contains(&shortage.miss_percent), "{shortage:?}");
        assert_eq!(shortage.needed_cache_bytes, 3 << 20);

        let mut raised = cache_of(3 << 20);
        let misses = read_at_random(&mut raised, &disk, &mut rng);
        assert!(misses <= 2048, "each block misses once: {misses}");
        assert_eq!(raised.shortage(), None);
    }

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
        assert!(c.raw.len() <= c.capacity + 1);
        assert!(
            matches!(c.sector(8 * 2999), Lookup::Corrupt),
            "sectors of other pages do not verify"
        );
        assert!(matches!(c.sector(8), Lookup::Missing));
    }
}
