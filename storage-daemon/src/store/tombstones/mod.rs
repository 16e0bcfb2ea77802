//! The tombstone table, which holds tombstones outside the WAL (docs/internals/store.md,
//! "Tombstones").
//!
//! The table is a log of added and removed ranges. Only write-back passes append to it. An *image*
//! repeats all stored tombstones over several passes, and then replaces the blocks before it.
//!
//! Invariants:
//! - The table, less the pending removals of `Trims`, equals the stored tombstones in memory.
//! - The superblock update that advances the WAL tail also names the new blocks. Pages are freed
//!   only after that.
//! - No pass waits for a page. Without one the table is *starved*, and its changes stay in the WAL.

pub(super) mod records;

use ashlar_platform::buffer::AlignedBuffer;
use ashlar_platform::clock::Time;
use ashlar_proto::ids::BLOCKS_PER_PAGE;
use bytes::Bytes;

use crate::format::{
    ENTRY_BYTES, IO_BLOCK, Record, TABLE_BLOCK_RECORDS, TableRoot, encode_table_block,
};
use crate::store::contents::Contents;
use crate::store::contents::admission::logged_tombstones_max;
use crate::store::device::Device;
use crate::store::index::reviews::ReviewAt;
use crate::store::index::{Index, Slot};
use crate::store::load::Load;
use crate::store::space::allocator::Allocator;
use records::RecordList;

/// An image begins when the table has twice the blocks that it needs, and this many more.
const SLACK_BLOCKS: u64 = 32;

/// A step of an image has at least this many records, so that it wastes under half of its blocks.
const STEP_RECORDS_MIN: usize = 2 * TABLE_BLOCK_RECORDS;

/// Chunks after which a step ends, if it has that many records and keeps up with the changes.
const STEP_CHUNKS_MAX: usize = 16 * 1024;

/// So many of the table's pages do not count as used, so that a trimmed disk reports no usage.
const UNCOUNTED_PAGES: u32 = 16;

/// An image in progress.
#[derive(Clone, Copy)]
struct Image {
    /// The position in `pages` of its first block's page.
    start: usize,
    /// The next (slot, span).
    cursor: (Slot, u32),
}

/// The replacement of a table with a corrupt block.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Repair {
    Due,
    /// The image in progress began in a later page.
    Running,
}

/// The pages and the write position of the table.
#[derive(Default)]
pub(crate) struct TombstoneTable {
    /// Empty without a table.
    pages: Vec<u32>,
    blocks: u32,
    checksum: u32,
    wal_sequence: u64,
    image: Option<Image>,
    repair: Option<Repair>,
    /// Pages to free when the running pass ends.
    retired: Vec<u32>,
    /// The pages that the last append lacked; 0 unless the table is starved.
    wanted: u32,
    /// Pages that were taken ahead of client writes, because the WAL's share is filling.
    spare: Vec<u32>,
    /// A review or an image waits for the next pass.
    has_work: bool,
}

impl TombstoneTable {
    /// Continues the table that recovery has loaded.
    pub(crate) fn resume(root: TableRoot, pages: Vec<u32>) -> Self {
        Self {
            pages,
            blocks: root.blocks,
            checksum: root.checksum,
            wal_sequence: root.wal_sequence,
            ..Self::default()
        }
    }

    /// The root as of the last append.
    pub(crate) fn root(&self) -> Option<TableRoot> {
        let first = *self.pages.first()?;
        let root = TableRoot::new(first, self.blocks, self.checksum, self.wal_sequence);
        Some(root)
    }

    /// The allocated pages that do not count as used.
    pub(crate) fn uncounted_pages(&self) -> u32 {
        UNCOUNTED_PAGES.min((self.pages.len() + self.retired.len() + self.spare.len()) as u32)
    }

    pub(crate) fn is_starved(&self) -> bool {
        self.wanted > 0
    }

    /// Has an image replace the table that starts at this page. Returns false if one already has,
    /// or is about to.
    pub(crate) fn mark_corrupt(&mut self, first_page: u32) -> bool {
        let is_new = self.pages.first() == Some(&first_page) && self.repair.is_none();
        if is_new {
            self.repair = Some(Repair::Due);
        }
        is_new
    }

    /// Begins an image in a new page, if that leaves room for so many records. An image keeps the
    /// earlier blocks of its first page, so empty blocks fill the current one. Returns their writes.
    fn begin_repair(
        &mut self,
        device: &Device,
        allocator: &mut Allocator,
        records: usize,
    ) -> Vec<(u64, Bytes)> {
        let pages = 1 + self.pages_for(records);
        if !self.has_pages(allocator, pages) {
            self.wanted = pages;
            return Vec::new();
        }
        self.repair = Some(Repair::Running);
        self.image = Some(Image {
            start: self.pages.len(),
            cursor: (Slot::FIRST, 0),
        });
        self.add_page(allocator);
        let unused = self.blocks % BLOCKS_PER_PAGE..BLOCKS_PER_PAGE;
        unused.map(|_| self.encode(device, &[])).collect()
    }

    fn add_page(&mut self, allocator: &mut Allocator) {
        let page = self.spare.pop().or_else(|| allocator.allocate_unreserved());
        self.pages.push(page.expect("has_pages found the pages"));
    }

    /// The pages that an append of so many records allocates.
    fn pages_for(&self, records: usize) -> u32 {
        if records == 0 {
            return 0;
        }
        let blocks = self.blocks as usize + records.div_ceil(TABLE_BLOCK_RECORDS);
        (blocks / BLOCKS_PER_PAGE as usize + 1 - self.pages.len()) as u32
    }

    fn has_pages(&self, allocator: &Allocator, count: u32) -> bool {
        let count = count.saturating_sub(self.spare.len() as u32);
        count == 0 || (allocator.can_reserve(count) && allocator.ready() >= count)
    }

    /// Whether so many records can be appended. If not, the table is starved until they could be.
    pub(crate) fn make_room(&mut self, allocator: &Allocator, records: usize) -> bool {
        let pages = self.pages_for(records);
        let has_room = self.has_pages(allocator, pages);
        if !has_room {
            self.wanted = pages;
        }
        has_room
    }

    /// Gives up all pages. The table must hold no tombstone that is still needed.
    pub(crate) fn clear(&mut self) {
        self.retired.append(&mut self.pages);
        (self.blocks, self.image, self.repair) = (0, None, None);
    }

    /// Appends a pass's changes, for which there is room, and a step of an image. `index` must
    /// include the changes, and the removals of all batches up to `wal_sequence`. Returns the writes.
    pub(crate) fn append(
        &mut self,
        device: &Device,
        (index, allocator): (&Index, &mut Allocator),
        mut records: Vec<Record>,
        wal_sequence: u64,
    ) -> Vec<(u64, Bytes)> {
        self.wal_sequence = wal_sequence;
        let mut writes = match self.repair {
            Some(Repair::Due) => self.begin_repair(device, allocator, records.len()),
            Some(Repair::Running) | None => Vec::new(),
        };
        let mut obsolete = 0;
        if self.is_image_due(index, allocator) {
            let Image { start, cursor } = self.image.unwrap_or(Image {
                start: self.pages.len() - 1,
                cursor: (Slot::FIRST, 0),
            });
            let (step, next) = image_step(device, index, cursor, records.len());
            if self.has_pages(allocator, self.pages_for(records.len() + step.len())) {
                records.extend(step);
                self.image = next.map(|cursor| Image { start, cursor });
                obsolete = if next.is_none() { start } else { 0 };
                self.repair
                    .take_if(|repair| *repair == Repair::Running && next.is_none());
            } else {
                self.wanted = self.pages_for(records.len() + step.len());
            }
        }
        for _ in 0..self.pages_for(records.len()) {
            self.add_page(allocator);
        }
        let blocks = records.chunks(TABLE_BLOCK_RECORDS);
        writes.extend(blocks.map(|records| self.encode(device, records)));
        self.retired.extend(self.pages.drain(..obsolete));
        self.blocks -= obsolete as u32 * BLOCKS_PER_PAGE;
        writes
    }

    /// Returns the next block and its offset on the disk.
    fn encode(&mut self, device: &Device, records: &[Record]) -> (u64, Bytes) {
        let page_of = |block: u32| self.pages[(block / BLOCKS_PER_PAGE) as usize];
        let (page, next_page) = (page_of(self.blocks), page_of(self.blocks + 1));
        let slot = (self.blocks % BLOCKS_PER_PAGE) as u8;
        let mut block = AlignedBuffer::zeroed(IO_BLOCK);
        self.checksum =
            encode_table_block(&mut block, records, self.checksum, next_page, device.salt);
        self.blocks += 1;
        (device.geometry.block_offset(page, slot), block.freeze())
    }

    fn is_image_due(&self, index: &Index, allocator: &Allocator) -> bool {
        let needed = index
            .stored_tombstones()
            .div_ceil(TABLE_BLOCK_RECORDS as u64);
        let pages = (2 * needed / u64::from(BLOCKS_PER_PAGE)) as u32 + 1;
        self.image.is_some()
            || (u64::from(self.blocks) > 2 * needed + SLACK_BLOCKS && allocator.can_reserve(pages))
    }

    /// When an idle store starts a pass for the table's sake.
    #[inline]
    pub(crate) fn deadline(load: Load, device: &Device, contents: &Contents) -> Option<Time> {
        let wal = &contents.wal;
        let waits = contents.table.has_work
            && load.ready
            && !load.writing_back
            && !wal.is_write_back_requested();
        waits.then(|| wal.last_write().after(device.config.idle_write_back))
    }

    /// Ends a starvation, and requests the passes that the table needs. Runs before queued writes
    /// can take the pages that a pass has freed.
    #[inline]
    pub(crate) fn pump(load: Load, device: &Device, contents: &mut Contents) {
        if !load.ready || load.writing_back {
            return;
        }
        let mut is_due = contents.table.is_starved() && Self::feed(contents);
        if std::mem::take(&mut contents.index.table_needs_check) {
            is_due |= Self::check(contents);
        }
        if is_due || Self::deadline(load, device, contents).is_some_and(|at| at <= device.now) {
            if contents.wal.batches().is_empty() {
                contents.wal.force_batch();
            }
            contents.wal.request_write_back();
            contents.table.has_work = false;
        }
    }

    /// Returns true if the starved table has its pages now.
    fn feed(contents: &mut Contents) -> bool {
        let is_urgent = is_share_filling(contents);
        let Contents {
            table,
            index,
            allocator,
            ..
        } = contents;
        while is_urgent
            && table.spare.len() < table.wanted as usize
            && let Some(page) = allocator.allocate_unreserved()
        {
            table.spare.push(page);
        }
        if !table.has_pages(allocator, table.wanted) {
            return false;
        }
        table.wanted = 0;
        for replica in index.replicas.iter_mut().flatten() {
            replica.trims.reviews.wake();
        }
        true
    }

    /// Looks for work. Returns true if it frees space or repairs the table, and so must not wait for
    /// an idle store.
    fn check(contents: &mut Contents) -> bool {
        let (table, index) = (&mut contents.table, &mut contents.index);
        let mut is_urgent = index.stored_tombstones() == 0 && !table.pages.is_empty();
        is_urgent |= table.repair.is_some() && !table.is_starved();
        table.has_work = !table.is_starved() && table.is_image_due(index, &contents.allocator);
        for replica in index.replicas.iter_mut().flatten() {
            table.has_work |= replica.trims.reviews.is_due(replica.review_time());
            if !replica.trims.reviews.is_due(ReviewAt::Once) {
                replica.backlog.awaits_reviews = false;
            }
            is_urgent |= replica.backlog.awaits_reviews;
        }
        is_urgent
    }

    /// Frees the pages that the durable superblock no longer names.
    pub(crate) fn on_pass_finished(contents: &mut Contents) {
        if !is_share_filling(contents) {
            contents.table.retired.append(&mut contents.table.spare);
        }
        for page in contents.table.retired.drain(..) {
            contents.allocator.release(page);
        }
        contents.index.table_needs_check = true;
    }
}

fn is_share_filling(contents: &Contents) -> bool {
    contents.index.logged_tombstones() > logged_tombstones_max(&contents.wal) / 2
}

/// The stored tombstones of some spans from a cursor on, and the cursor after them. A step has at
/// least twice the pass's `changes`, so that an image ends however fast they arrive.
fn image_step(
    device: &Device,
    index: &Index,
    (first_slot, mut from): (Slot, u32),
    changes: usize,
) -> (Vec<Record>, Option<(Slot, u32)>) {
    let records_min = STEP_RECORDS_MIN.max(2 * changes);
    let records_max = device.config.checkpoint_step_bytes / ENTRY_BYTES;
    let (mut list, mut chunks) = (RecordList::new(true), 0);
    for slot in index.slots_from(first_slot) {
        while let Some(replica) = index.by_slot(slot)
            && let Some(span) = replica.trims.next_span(from)
        {
            let records = list.records.len();
            if records >= records_min && (records >= records_max || chunks >= STEP_CHUNKS_MAX) {
                return (list.records, Some((slot, span)));
            }
            for (layer, chunk) in replica.trims.stored_in(span) {
                let tombstones = replica.trims.get(chunk, layer).unwrap_or_default();
                for e in tombstones.iter().filter(|e| e.is_stored()) {
                    list.trim((replica.header.replica, layer, chunk), e);
                }
                chunks += 1;
            }
            from = span + 1;
        }
        from = 0;
    }
    (list.records, None)
}
