//! `storage-daemon check`: a read-only, offline consistency check of a disk.
//!
//! Invariants:
//! - No on-disk structure is trusted. Each must decode and agree with the others.
//! - After an unclean shutdown, states that recovery resolves (docs/internals/store.md,
//!   "Crash cases") are only counted. After a clean shutdown they are problems.
//! - Blocks that the store has marked bad are counted, but are not problems.

mod checkpoint;
mod sectors;
mod tombstones;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::Path;

use ashlar_platform::disk::DiskFile;
use ashlar_proto::ids::{BLOCK_SIZE, BLOCKS_PER_PAGE, PAGE_SIZE};
use ashlar_proto::layers::LayerList;
use bytes::Bytes;
use serde::Serialize;

use crate::error::DiskError;
use crate::format::{
    Body, IO_BLOCK, PAGE_SECTOR_BYTES, RecordKind, ReplicaHeader, SLOT_BYTES, SUPERBLOCK_OFFSETS,
    Superblock, decode_batch, decode_body, peek_header_blocks, salt_of,
};

/// Problems that are listed; all are counted.
const LISTED_MAX: usize = 100;

/// Something that can be read like a disk.
pub trait Image {
    /// Its bytes.
    fn size(&self) -> u64;
    /// Some of them.
    ///
    /// # Errors
    /// What the device says, or that there are none.
    fn read(&self, offset: u64, length: usize) -> Result<Bytes, String>;
}

impl Image for DiskFile {
    fn size(&self) -> u64 {
        DiskFile::size(self)
    }

    fn read(&self, offset: u64, length: usize) -> Result<Bytes, String> {
        self.read_at(offset, length).map_err(|e| e.to_string())
    }
}

impl Image for [u8] {
    fn size(&self) -> u64 {
        self.len() as u64
    }

    fn read(&self, offset: u64, length: usize) -> Result<Bytes, String> {
        let bytes = self.get(offset as usize..).and_then(|b| b.get(..length));
        let bytes = bytes.ok_or_else(|| "beyond the end".to_owned())?;
        Ok(Bytes::copy_from_slice(bytes))
    }
}

/// What a check found.
#[derive(Debug, Default, Serialize)]
pub struct CheckReport {
    /// Number of contradictions.
    pub problem_count: u64,
    /// The first of them.
    pub problems: Vec<String>,
    /// Closed by a graceful stop.
    pub clean: bool,
    /// Leftovers of a crash that the next opening puts right.
    pub left_to_recovery: u64,
    /// Replicas.
    pub replicas: u64,
    /// Log batches in the chain.
    pub batches: u64,
    /// Pages that are a replica's home.
    pub owned_pages: u64,
    /// Pages that only the log names.
    pub logged_pages: u64,
    /// Pages below the high-water mark that nobody uses.
    pub free_pages: u64,
    /// Pages of layers that are still to be merged.
    pub unmerged_pages: u64,
    /// Blocks with data at home.
    pub data_blocks: u64,
    /// Of these and of the log's, verified.
    pub verified_blocks: u64,
    /// Blocks that the store knows to be bad.
    pub known_bad_blocks: u64,
    /// Of the owned pages, those that are packs.
    pub packed_pages: u64,
    /// Of the free pages, those that hold the index checkpoint.
    pub checkpoint_pages: u64,
    /// Of the free pages, those that hold the tombstone table.
    pub tombstone_pages: u64,
}

impl CheckReport {
    /// Whether nothing contradicts anything.
    pub fn sound(&self) -> bool {
        self.problem_count == 0
    }

    fn problem(&mut self, text: impl Into<String>) {
        self.problem_count += 1;
        if self.problems.len() < LISTED_MAX {
            self.problems.push(text.into());
        }
    }

    /// Something that a crash leaves, and a clean close does not.
    fn leftover(&mut self, text: impl Into<String>) {
        if self.clean {
            self.problem(text);
        } else {
            self.left_to_recovery += 1;
        }
    }
}

/// A page of a layer of a chunk of a replica.
type Place = (u64, u32, u32, u8);

/// Checks a file or device that nobody serves.
///
/// # Errors
/// If it cannot be opened, or somebody else has it. What it holds is never an error.
pub fn check(path: &Path, data: bool) -> Result<CheckReport, DiskError> {
    let disk = crate::disk_file::open_at_rest(path)?;
    Ok(check_image(&disk, data))
}

/// Checks what is on a disk; with `data` also what its pages hold.
pub fn check_image(image: &(impl Image + ?Sized), data: bool) -> CheckReport {
    let mut report = CheckReport::default();
    let Some(superblock) = superblock(image, &mut report) else {
        return report;
    };
    let mut check = Check {
        image,
        salt: salt_of(superblock.disk),
        superblock,
        data,
        report,
        replicas: BTreeMap::new(),
        redirects: BTreeMap::new(),
        logged: BTreeSet::new(),
        chunks: BTreeMap::new(),
    };
    check.slots();
    check.log();
    check.sectors();
    check.ownership();
    let table = check.tombstones();
    check.checkpoint(&table);
    check.report
}

fn superblock(image: &(impl Image + ?Sized), report: &mut CheckReport) -> Option<Superblock> {
    let mut copies = Vec::new();
    for offset in SUPERBLOCK_OFFSETS {
        let bytes = image.read(offset, IO_BLOCK);
        match bytes.and_then(|b| Superblock::decode(&b).map_err(|e| e.to_string())) {
            Ok(copy) => copies.push(copy),
            Err(error) => report.problem(format!("superblock at {offset}: {error}")),
        }
    }
    copies.sort_by_key(|s| s.generation);
    let newest = copies.pop()?;
    report.clean = newest.clean;
    if copies.iter().any(|s| s.generation != newest.generation) {
        report.leftover("the superblock's copies differ");
    }
    let g = newest.geometry;
    let end = g.pages_offset + u64::from(g.base_page_count) * PAGE_SIZE as u64;
    let sectors_end = g.sectors_offset + u64::from(g.base_page_count) * PAGE_SECTOR_BYTES as u64;
    let slots_end = g.slots_offset + u64::from(g.slot_count) * SLOT_BYTES as u64;
    let in_order = slots_end <= g.sectors_offset
        && sectors_end <= g.log_offset
        && g.log_offset + g.log_bytes <= g.pages_offset
        && end <= g.size_bytes
        && g.size_bytes <= image.size();
    if !in_order || newest.page_high_water > g.page_count || newest.tail_offset > g.log_bytes {
        report.problem("the superblock's layout does not fit the disk");
        return None;
    }
    Some(newest)
}

struct Replica {
    header: ReplicaHeader,
    layers: LayerList,
}

struct Check<'a, I: ?Sized> {
    image: &'a I,
    superblock: Superblock,
    salt: u32,
    data: bool,
    report: CheckReport,
    replicas: BTreeMap<u64, Replica>,
    /// Fresh pages that log records name, and for whom.
    redirects: BTreeMap<u32, Place>,
    /// Pages with records in the log.
    logged: BTreeSet<Place>,
    /// What the sectors say.
    chunks: sectors::Chunks,
}

impl<I: Image + ?Sized> Check<'_, I> {
    fn slots(&mut self) {
        let mut volumes = BTreeSet::new();
        for slot in 0..self.superblock.geometry.slot_count {
            let offset =
                self.superblock.geometry.slots_offset + u64::from(slot) * SLOT_BYTES as u64;
            let bytes = match self.image.read(offset, SLOT_BYTES) {
                Ok(bytes) => bytes,
                Err(error) => {
                    self.report.problem(format!("slot {slot}: {error}"));
                    continue;
                }
            };
            let copies = ReplicaHeader::COPIES
                .map(|at| ReplicaHeader::decode(&bytes[at as usize..], self.salt));
            for (index, copy) in copies.iter().enumerate() {
                if let Err(error) = copy {
                    self.report
                        .problem(format!("slot {slot}, copy {index}: {error}"));
                }
            }
            let [a, b] = copies.map(Result::ok);
            if let (Some(a), Some(b)) = (&a, &b)
                && a != b
            {
                // A crash while a change was written; the newer one counts, until the next change.
                self.report.left_to_recovery += 1;
            }
            let newest = [a, b].into_iter().flatten().max_by_key(|h| h.generation);
            let Some(header) = newest.filter(|h| h.replica != 0) else {
                continue;
            };
            let layers = self.body(slot, &header, &bytes);
            if header.replica >= self.superblock.next_replica {
                self.report.problem(format!(
                    "slot {slot}: replica number {} was never assigned",
                    header.replica
                ));
            }
            if !volumes.insert(header.volume) {
                self.report.problem(format!(
                    "slot {slot}: a second replica of {}",
                    header.volume
                ));
            }
            let number = header.replica;
            let replica = Replica { header, layers };
            if self.replicas.insert(number, replica).is_some() {
                self.report.problem(format!(
                    "slot {slot}: replica number {number} is assigned twice"
                ));
            }
            self.report.replicas += 1;
        }
    }

    /// The layer list of a slot's body, which is checked.
    fn body(&mut self, slot: u32, header: &ReplicaHeader, bytes: &[u8]) -> LayerList {
        if header.body_bytes == 0 {
            return LayerList::default();
        }
        let start = ReplicaHeader::body_offset(header.body_area) as usize;
        let body = bytes
            .get(start..)
            .and_then(|b| b.get(..header.body_bytes as usize))
            .filter(|b| crc32c::crc32c(b) == header.body_checksum)
            .ok_or_else(|| "does not match its checksum".to_owned())
            .and_then(|b| decode_body(b).map_err(|e| e.to_string()));
        match body {
            Ok(Body { descriptor, layers }) => {
                if descriptor.is_some_and(|d| d.volume != header.volume) {
                    self.report.problem(format!(
                        "slot {slot}: the configuration belongs to another volume"
                    ));
                }
                layers
            }
            Err(error) => {
                self.report
                    .problem(format!("slot {slot}: the configuration: {error}"));
                LayerList::default()
            }
        }
    }

    fn log(&mut self) {
        let s = &self.superblock;
        let (mut at, mut chain, mut last) = (s.tail_offset, s.tail_chain, s.tail_sequence);
        let mut durable = s.durable_sequence;
        let mut suspects: Vec<(u64, String)> = Vec::new();
        // A log cannot hold more batches than blocks.
        for _ in 0..s.geometry.log_bytes / IO_BLOCK as u64 {
            let Some((place, header, records)) = [at, 0].into_iter().find_map(|place| {
                let (header, records) = self.batch(place)?;
                let continues = header.previous_sequence == last
                    && header.previous_chain == chain
                    && header.sequence > last;
                continues.then_some((place, header, records))
            }) else {
                break;
            };
            (chain, last) = (header.chain, header.sequence);
            durable = durable.max(header.durable_sequence);
            at = place + header.total_bytes();
            self.report.batches += 1;
            let data_at = place + u64::from(header.header_blocks) * IO_BLOCK as u64;
            let mut index = 0;
            for record in &records {
                if let RecordKind::Data(checksums) = &record.kind {
                    for sum in checksums {
                        let at = data_at + index * BLOCK_SIZE as u64;
                        let offset = self.superblock.geometry.log_offset + at;
                        if !self.matches(offset, *sum) {
                            let text =
                                format!("a block of log batch {last} does not match its checksum");
                            suspects.push((last, text));
                        }
                        index += 1;
                    }
                }
                self.record(last, record, &mut suspects);
            }
        }
        if durable > last {
            self.report.problem(format!(
                "the log ends at batch {last}, but batch {durable} was durable"
            ));
        }
        for (batch, text) in suspects {
            // Above what is known to be durable it is a torn write.
            if batch <= durable {
                self.report.problem(text);
            } else {
                self.report.leftover(text);
            }
        }
    }

    fn batch(
        &self,
        place: u64,
    ) -> Option<(crate::format::BatchHeader, Vec<crate::format::Record>)> {
        let (start, end) = (
            self.superblock.geometry.log_offset,
            self.superblock.geometry.log_bytes,
        );
        if place + IO_BLOCK as u64 > end {
            return None;
        }
        let first = self.image.read(start + place, IO_BLOCK).ok()?;
        let length = peek_header_blocks(&first, self.salt)? * IO_BLOCK;
        if place + length as u64 > end {
            return None;
        }
        let bytes = self.image.read(start + place, length).ok()?;
        let (header, records) = decode_batch(&bytes, self.salt).ok()?;
        (place + header.total_bytes() <= end).then_some((header, records))
    }

    fn record(
        &mut self,
        batch: u64,
        record: &crate::format::Record,
        suspects: &mut Vec<(u64, String)>,
    ) {
        if record.is_trim()
            || matches!(
                record.kind,
                RecordKind::Watermark { .. } | RecordKind::Uncover(_)
            )
        {
            return;
        }
        let per_page = BLOCKS_PER_PAGE as u16;
        let pages = record.range.first / per_page..=(record.range.end() - 1) / per_page;
        let place = |page: u16| {
            (
                record.replica,
                record.range.chunk.0,
                record.layer.0,
                page as u8,
            )
        };
        self.logged.extend(pages.clone().map(place));
        let RecordKind::Redirect {
            physical,
            checksums,
        } = &record.kind
        else {
            return;
        };
        if *physical >= self.superblock.page_high_water {
            suspects.push((
                batch,
                format!("log batch {batch} references page {physical}, which was never used"),
            ));
            return;
        }
        if self
            .redirects
            .insert(*physical, place(*pages.start()))
            .is_some()
        {
            self.report
                .problem(format!("page {physical} is referenced by two log records"));
        }
        // An interrupted write-back may have changed it in place already.
        if self.data && self.report.clean {
            for (i, sum) in checksums.iter().enumerate() {
                if !self.matches(
                    self.superblock.geometry.block_offset(*physical, i as u8),
                    *sum,
                ) {
                    suspects.push((
                        batch,
                        format!(
                            "block {i} of redirected page {physical} does not match its checksum"
                        ),
                    ));
                }
            }
        }
    }

    fn matches(&mut self, offset: u64, checksum: u32) -> bool {
        self.report.verified_blocks += 1;
        let bytes = self.image.read(offset, BLOCK_SIZE);
        bytes.is_ok_and(|b| crc32c::crc32c(&b) == checksum)
    }
}

impl fmt::Display for CheckReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "{} replicas, {} log batches; pages: {} allocated ({} to be merged), {} only in \
             the log, {} free",
            self.replicas,
            self.batches,
            self.owned_pages,
            self.unmerged_pages,
            self.logged_pages,
            self.free_pages
        )?;
        writeln!(
            f,
            "{} blocks in data pages; {} blocks verified, {} known corrupt",
            self.data_blocks, self.verified_blocks, self.known_bad_blocks
        )?;
        writeln!(
            f,
            "{} packs; {} pages of index checkpoint, {} of tombstones",
            self.packed_pages, self.checkpoint_pages, self.tombstone_pages
        )?;
        if !self.clean {
            writeln!(
                f,
                "not closed cleanly: recovery will resolve {} incomplete updates at the next open",
                self.left_to_recovery
            )?;
        }
        for problem in &self.problems {
            writeln!(f, "PROBLEM: {problem}")?;
        }
        let more = self.problem_count - self.problems.len() as u64;
        if more > 0 {
            writeln!(f, "and {more} more problems")?;
        }
        if self.sound() {
            writeln!(f, "no problems found")?;
        }
        Ok(())
    }
}
