//! Recovery: opens a disk and classifies any damage.
//!
//! ```text
//! Superblocks -> Slots -> Bodies -> Wal -> Scan -> Pages -> Tombstones -> Checkpoint -> Sectors
//!             -> Orphans -> (replay) -> Superblock -> Fix -> Seal
//! ```
//!
//! It reads the used part of the WAL, or all of it after a crash, and the index checkpoint. Without
//! a checkpoint it reads all sectors below the high-water mark.
//!
//! Invariants:
//! - The WAL is walked along the header chain from the superblock's tail. Valid headers and the
//!   superblock supply the marker. At or below it, a checksum mismatch makes a block bad. Above it,
//!   the first invalid batch ends the WAL.
//! - A missing batch at or below the marker, or a corrupt sector, slot or descriptor, is damage:
//!   the incarnation changes, and every replica that it may concern is damaged until repaired. No
//!   rollback is silent, and corrupt space is reused only after the damage is recorded durably.
//! - Unreadable data above the marker may have been acknowledged, so losing it changes the
//!   incarnation.
//! - A new durable batch, the seal, follows the last accepted one before the store is ready.
//!   Discarded batches can then never be accepted.

mod checkpoint;
mod index;
mod loss;
mod replay;
mod sectors;
mod slots;
mod tombstones;
mod wal;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use ashlar_proto::wire::Loss;
use bytes::Bytes;

use crate::format::{
    BatchHeader, FormatError, IO_BLOCK, LossRecord, PageSector, Record, ReplicaHeader,
    SUPERBLOCK_OFFSETS, Sector, Superblock, salt_of,
};
use crate::store::api::{StoreCommand, StoreError, StoreIdentity};
use crate::store::checkpoint::Checkpointer;
use crate::store::contents::Contents;
use crate::store::device::io_queue::IoOwner;
use crate::store::device::losses::Losses;
use crate::store::device::superblock::SuperblockAction;
use crate::store::device::sync::SyncAction;
use crate::store::device::{Device, block_of};
use crate::store::index::sector_cache::{SECTORS_PER_BLOCK, SectorCache};
use crate::store::index::{Index, Slot};
use slots::{SlotFixes, write_slots};

/// Reads in flight.
const READS_IN_FLIGHT: u32 = 16;

/// Bytes of a sequential read.
const WINDOW: u64 = 1 << 20;

/// Marks the read of one slot header or batch header.
const SINGLE: u64 = 1 << 63;

#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
enum Step {
    #[default]
    Start,
    Superblocks,
    Slots,
    Bodies,
    Wal,
    Scan,
    Pages,
    Tombstones,
    Checkpoint,
    Sectors,
    Orphans,
    Superblock,
    FixRead,
    FixWrite,
    FixSync,
    Seal,
    SealSync,
}

/// A batch found in the WAL.
struct Found {
    header: BatchHeader,
    records: Vec<Record>,
    offset: u64,
    /// Data blocks that do not match.
    bad: BTreeSet<u32>,
    /// The batch's data could not be read.
    unreadable: bool,
}

/// A read in flight.
struct PendingRead {
    id: u64,
    offset: u64,
    length: u64,
    is_reread: bool,
}

/// The recovery state machine.
#[derive(Default)]
pub(crate) struct Recovery {
    disk_bytes: u64,
    boot_id: [u8; 16],
    step: Step,
    outstanding: u32,
    /// Reads to submit: (ID, offset, length).
    reads: VecDeque<(u64, u64, u64)>,
    asked: BTreeMap<u64, PendingRead>,
    next_read: u64,
    superblocks: Vec<(Superblock, Option<LossRecord>)>,
    format_error: Option<FormatError>,
    slots: SlotFixes,
    bodies: BTreeMap<Slot, ReplicaHeader>,
    loader: Option<checkpoint::CheckpointLoader>,
    checkpointer: Checkpointer,
    table: Option<tombstones::TableLoader>,
    scan: sectors::SectorScan,
    /// The pages that the index and the checkpoint use.
    owned: index::PageSet,
    /// WAL offset of the walk.
    at: u64,
    wrapped: bool,
    window_at: u64,
    window: Bytes,
    /// Requested length of `window`.
    window_length: u64,
    /// The header of the batch that would be next cannot be read.
    end_unreadable: bool,
    /// Offset and length of the last failed window.
    unreadable: Option<(u64, u64)>,
    found: Vec<Found>,
    highest_sequence: u64,
    /// Highest durability claim in any header, including rejected batches.
    marker: u64,
    evidence: bool,
    bad_pages: BTreeSet<usize>,
    /// What a discarded checkpoint knew of the pages of its intent.
    owners: checkpoint::PageOwners,
    /// The slots of replicas that have lost a sector, their headers or their descriptor.
    victims: BTreeSet<Slot>,
    damage: bool,
    loss: Loss,
    /// The damage may exceed `loss`.
    is_unbounded: bool,
    /// Something above the marker is lost that may have been acknowledged.
    lost: bool,
    bad_blocks: u64,
    changed: bool,
    seal: u64,
    kept: BTreeSet<u32>,
}

impl Recovery {
    /// Keeps repaired pages allocated if WAL records or the tombstone table reference them.
    fn keep_named(&mut self, named: &BTreeSet<u32>) {
        self.kept = self.scan.to_fix().filter(|p| named.contains(p)).collect();
    }

    pub(crate) fn new(disk_bytes: u64, boot_id: [u8; 16]) -> Self {
        Self {
            disk_bytes,
            boot_id,
            ..Self::default()
        }
    }

    pub(crate) fn disk_bytes(&self) -> u64 {
        self.disk_bytes
    }

    pub(crate) fn on_repair_written(&mut self) {
        self.outstanding -= 1;
    }

    /// Submits queued reads, and advances when a step is complete.
    pub(super) fn pump(
        &mut self,
        device: &mut Device,
        contents: &mut Contents,
        out: &mut Vec<StoreCommand>,
    ) -> Result<(), StoreError> {
        loop {
            while self.outstanding < READS_IN_FLIGHT {
                let Some((id, offset, length)) = self.reads.pop_front() else {
                    break;
                };
                self.outstanding += 1;
                let number = self.next_read;
                self.next_read += 1;
                let asked = PendingRead {
                    id,
                    offset,
                    length,
                    is_reread: false,
                };
                self.asked.insert(number, asked);

                let length = length as usize;
                device
                    .io
                    .read(IoOwner::Recovery(number), offset, length, out);
            }
            if self.outstanding > 0 || !self.reads.is_empty() {
                break;
            }
            if !self.next_step(device, contents, out)? {
                break;
            }
        }
        Ok(())
    }

    /// Starts the next step. Returns false to wait for an event.
    fn next_step(
        &mut self,
        device: &mut Device,
        contents: &mut Contents,

        out: &mut Vec<StoreCommand>,
    ) -> Result<bool, StoreError> {
        self.step = match self.step {
            Step::Start => {
                for (id, offset) in SUPERBLOCK_OFFSETS.into_iter().enumerate() {
                    self.reads.push_back((id as u64, offset, IO_BLOCK as u64));
                }
                Step::Superblocks
            }
            Step::Superblocks => {
                self.adopt_superblock(device, contents)?;
                for slot in contents.index.slots() {
                    let at = slot.offset(&device.geometry);
                    self.reads
                        .push_back((slot.number().into(), at, 2 * IO_BLOCK as u64));
                }
                Step::Slots
            }
            Step::Slots => {
                for (slot, header) in &self.bodies {
                    let at = slot.offset(&device.geometry)
                        + ReplicaHeader::body_offset(header.body_area);
                    let length = u64::from(header.body_bytes).next_multiple_of(IO_BLOCK as u64);
                    self.reads.push_back((slot.number().into(), at, length));
                }
                Step::Bodies
            }
            Step::Bodies => {
                self.at = device.superblock.tail_offset;
                self.window_at = u64::MAX;
                self.highest_sequence = device.superblock.tail_sequence;
                Step::Wal
            }
            Step::Wal => {
                if self.walk_wal(device) {
                    return Ok(true);
                }
                self.begin_search(device);
                Step::Scan
            }
            Step::Scan => {
                self.truncate_wal(&device.superblock);
                self.read_fresh_pages(device)?;
                Step::Pages
            }
            Step::Pages => {
                self.begin_table(device);
                Step::Tombstones
            }
            Step::Tombstones => self.continue_table(device)?,
            Step::Checkpoint => self.continue_checkpoint(device, &mut contents.index),
            Step::Sectors => {
                if !self.finish_index(device, &mut contents.index) {
                    return Ok(true);
                }
                self.read_orphans(&device.geometry);
                Step::Orphans
            }
            Step::Orphans => {
                self.replay(device, contents)?;
                self.renew_superblock(device, &mut contents.index);
                device.superblock_writer.request(SuperblockAction::Recovery);
                device.sync.mark_dirty();
                self.step = Step::Superblock;
                return Ok(false);
            }
            Step::FixRead => {
                self.write_fixes(device, &mut contents.cache, out);
                self.step = Step::FixWrite;
                // A sync follows even if nothing was repaired.
                if self.outstanding > 0 {
                    return Ok(false);
                }
                Step::FixWrite
            }
            Step::FixWrite => {
                self.step = Step::FixSync;
                device.sync.request_after_write(SyncAction::Recovery);
                return Ok(false);
            }
            Step::Seal => {
                if contents.wal.completed() < self.seal {
                    if !contents.wal.open_is_empty() && !contents.wal.has_room() {
                        // A valid WAL always reserves space for the seal.
                        return Err(StoreError::Damaged(
                            "no WAL space for the recovery batch; the superblock or WAL is corrupt",
                        ));
                    }
                    contents.wal.request_close();
                    contents.wal.submit_batch(device, out);
                    return Ok(false);
                }
                self.step = Step::SealSync;
                device.sync.request_after_write(SyncAction::Recovery);
                return Ok(false);
            }
            Step::Superblock | Step::FixSync | Step::SealSync => return Ok(false),
        };
        Ok(true)
    }

    /// Continues after a sync or superblock update. Returns the identity when recovery is complete.
    pub(super) fn on_durable(
        &mut self,
        device: &Device,
        contents: &mut Contents,
    ) -> Option<StoreIdentity> {
        match self.step {
            Step::Superblock => {
                let mut blocks: Vec<u32> =
                    self.scan.to_fix().map(|p| p / SECTORS_PER_BLOCK).collect();
                blocks.sort_unstable();
                self.step = Step::FixRead;

                for same in blocks.chunk_by(|a, b| a == b) {
                    let block = same[0];
                    if same.len() == SECTORS_PER_BLOCK as usize {
                        contents.cache.insert(block, None, device.salt);
                        contents.cache.pin(block);
                        continue;
                    }
                    let at = device.geometry.sector_block_offset(block);
                    self.reads.push_back((block.into(), at, IO_BLOCK as u64));
                }
            }
            Step::FixSync => {
                self.step = Step::Seal;
                self.seal = contents.wal.next_sequence();
                contents.wal.force_batch();
                let kept = std::mem::take(&mut self.kept);
                for page in self.scan.to_fix().filter(|p| !kept.contains(p)) {
                    contents.allocator.release(page);
                }
            }
            Step::SealSync => {
                return Some(StoreIdentity {
                    cluster: device.superblock.cluster,
                    disk: device.superblock.disk,
                    incarnation: device.superblock.incarnation,
                    incarnation_changed: self.changed,
                    damaged: self.damage,
                    bad_blocks: self.bad_blocks,
                });
            }
            _ => {}
        }
        None
    }

    pub(super) fn on_read(
        &mut self,
        device: &mut Device,
        contents: &mut Contents,
        number: u64,
        bytes: Option<Bytes>,
    ) {
        let Some(mut asked) = self.asked.remove(&number) else {
            return;
        };
        if bytes.is_none() && !asked.is_reread {
            let (offset, length) = (asked.offset, asked.length as usize);
            asked.is_reread = true;
            self.asked.insert(number, asked);
            return device.reread(IoOwner::Recovery(number), offset, length);
        }
        let id = asked.id;
        self.outstanding -= 1;
        match self.step {
            Step::Superblocks => match bytes.as_deref().map(Superblock::decode) {
                Some(Ok(s)) => {
                    let loss = bytes.as_deref().and_then(LossRecord::decode);
                    self.superblocks.push((s, loss));
                }
                Some(Err(error)) => self.format_error = Some(error),
                None => {}
            },
            Step::Slots => self.on_slot(device, &mut contents.index, id, bytes.as_deref()),
            Step::Bodies => self.on_body(&mut contents.index, id, bytes.as_deref()),
            Step::Tombstones => self.on_table_page(device, &contents.index, bytes.as_deref()),
            Step::Checkpoint => self.on_frame(device, &mut contents.index, bytes.as_deref()),
            Step::Sectors => self.on_sectors(device, &mut contents.index, id, bytes.as_deref()),
            Step::Orphans => self.on_orphan(bytes.as_deref()),
            Step::Wal => self.on_window(bytes),
            Step::Scan => self.on_scan(device, id, bytes.as_deref()),
            Step::Pages => self.on_fresh_page(id, bytes.as_deref()),
            Step::FixRead => {
                contents
                    .cache
                    .insert(id as u32, bytes.as_deref(), device.salt);
                // Pin until written: the repairs may exceed the cache size.
                contents.cache.pin(id as u32);
            }
            _ => {}
        }
    }

    fn adopt_superblock(
        &mut self,
        device: &mut Device,
        contents: &mut Contents,
    ) -> Result<(), StoreError> {
        let newest = self.superblocks.drain(..).max_by_key(|(s, _)| s.generation);
        let Some((superblock, loss)) = newest else {
            return Err(match self.format_error {
                Some(FormatError::Version(v)) => StoreError::FormatVersion(v),
                Some(FormatError::Magic) => StoreError::NotFormatted("no superblock"),
                _ => StoreError::Damaged("both superblocks are unreadable"),
            });
        };
        if superblock.geometry.size_bytes > self.disk_bytes {
            return Err(StoreError::Damaged(
                "the disk is smaller than when it was formatted",
            ));
        }
        device.geometry = superblock.geometry;
        device.salt = salt_of(superblock.disk);
        contents.reset(&superblock, device.salt);
        device.superblock = superblock;
        device.losses = Losses::new(loss);
        Ok(())
    }

    /// Replays the accepted batches and restores the WAL's sequence numbers.
    fn replay(&mut self, device: &mut Device, contents: &mut Contents) -> Result<(), StoreError> {
        let marker = self.marker;
        if let Some(cut) = self.bad_pages.first() {
            self.found.truncate(*cut);
        }
        let last = self
            .found
            .last()
            .map_or(device.superblock.tail_sequence, |f| f.header.sequence);
        let floor = self
            .highest_sequence
            .max(device.superblock.durable_sequence)
            .max(marker);
        self.replay_wal(device, contents)?;
        contents
            .wal
            .finish_replay(last, marker, device.superblock.durable_sequence, floor + 1);
        Ok(())
    }

    fn renew_superblock(&mut self, device: &mut Device, index: &mut Index) {
        self.is_unbounded |= index.resolve_links(&device.superblock) | detect_rollback(device);
        self.damage |= self.is_unbounded;
        let is_confined = !self.damage && !self.victims.is_empty();
        self.damage |= is_confined;
        let rebooted = device.superblock.boot_id != self.boot_id && !device.superblock.clean;
        if rebooted || self.damage || self.lost {
            // The step depends on the boot: a node that is restored from an image and boots again
            // must not arrive at an incarnation that it had after the image was taken (R12).
            device.superblock.incarnation.0 += 1 + u64::from(crc32c::crc32c(&self.boot_id) >> 8);
            self.changed = true;
        }
        if is_confined {
            self.spare_intact_replicas(&device.superblock, index);
        }
        if self.damage {
            let found = (!self.is_unbounded).then(|| std::mem::take(&mut self.loss));
            let replicas = index.replicas.iter().flatten().map(Box::as_ref);
            device.losses.add(&device.superblock, replicas, found);
            device.superblock.damage_incarnation = device.superblock.incarnation;
            tracing::error!(
                disk = %device.superblock.disk,
                corrupt_pages = self.scan.corrupt().len(),
                corrupt_slots = self.slots.corrupt(),
                "the disk lost durable data; the affected replicas must be repaired from other disks"
            );
        }
        device.superblock.boot_id = self.boot_id;
        device.superblock.clean = false;
    }

    /// Frees superseded and corrupt sectors, and repairs slots.
    fn write_fixes(
        &mut self,
        device: &mut Device,
        cache: &mut SectorCache,
        out: &mut Vec<StoreCommand>,
    ) {
        device.sector_generation += 1;
        let mut blocks: BTreeSet<u32> = BTreeSet::new();
        for page in self.scan.to_fix() {
            cache.update(
                &Sector::Page(PageSector::free(page, device.sector_generation)),
                device.salt,
            );
            blocks.insert(page / SECTORS_PER_BLOCK);
        }
        for block in blocks {
            cache.unpin(block);
            if let Some(bytes) = cache.bytes(block).map(block_of) {
                let offset = device.geometry.sector_block_offset(block);
                self.outstanding += 1;
                device.io.write_block(IoOwner::Fix, offset, bytes, out);
            }
        }
        let writes = write_slots(device, &mut self.slots, out);
        self.outstanding += writes;
    }
}

/// Returns true if the superblock is older than `StoreConfig::generation_min`. The generation then
/// continues from that minimum, to exceed all earlier images.
fn detect_rollback(device: &mut Device) -> bool {
    let (found, had) = (device.superblock.generation, device.config.generation_min);
    if found < had {
        tracing::error!(disk = %device.superblock.disk, found, had,
                "the disk is older than it was when last used: an old image was restored, or the device lost durable writes");
        device.superblock.generation = had;
    }
    found < had
}
