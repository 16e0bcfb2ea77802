//! The order in which a metadata scrub reads the structures, and the check of each.
//!
//! Invariants:
//! - Each structure's usual writer repairs it from memory. A read that races with a write therefore
//!   costs at most a needless rewrite. Only the secret, which never changes, is copied from the disk.
//! - A walk ends under any load: it ignores the frames, blocks and batches that are appended later.

use ashlar_proto::disk_secret::{self, SECRET_LEN};
use ashlar_proto::ids::PAGE_SIZE;

use crate::format::{
    ChainReader, IO_BLOCK, PAGE_SECTOR_BYTES, ReplicaHeader, SECRET_OFFSETS, SUPERBLOCK_OFFSETS,
    Sector, Superblock, TableReader, decode_batch,
};
use crate::store::api::StoreCommand;
use crate::store::checkpoint::Checkpointer;
use crate::store::contents::Contents;
use crate::store::device::io_queue::IoOwner;
use crate::store::device::superblock::SuperblockAction;
use crate::store::device::{Device, block_of};
use crate::store::index::Slot;
use crate::store::index::sector_cache::SECTORS_PER_BLOCK;
use crate::store::replica_slots::ReplicaSlots;

/// Sectors per read: 256 KiB.
const WINDOW_PAGES: u32 = 512;

/// The owners of the structures.
pub(crate) struct Structures<'a> {
    pub(crate) device: &'a mut Device,
    pub(crate) contents: &'a mut Contents,
    pub(crate) slots: &'a mut ReplicaSlots,
    pub(crate) checkpointer: &'a mut Checkpointer,
}

/// The replica number and header generation of a slot; `None` if it is free.
type SlotVersion = Option<(u64, u64)>;

/// The position of a round.
pub(super) enum Walk {
    Superblock(usize),
    FirstSecret,
    /// With the first copy, if that is intact.
    SecondSecret(Option<[u8; SECRET_LEN]>),
    /// Before the slot with this number, if there is one.
    NextSlot(u32),
    /// With the slot's version when the read was submitted.
    Headers(Slot, SlotVersion),
    Body(Slot, SlotVersion),
    Table(TableReader),
    /// With the page of the first frame.
    Checkpoint(ChainReader, u32),
    Wal {
        sequence: u64,
        last: u64,
    },
    /// A window with a fault is read again up to `suspect_to`, one block at a time.
    Sectors {
        first: u32,
        end: u32,
        suspect_to: u32,
    },
}

impl Walk {
    pub(super) const START: Self = Self::Superblock(0);

    /// The offset and length of the next read, or `None` at the end.
    pub(super) fn next_read(
        &mut self,
        device: &Device,
        contents: &Contents,
    ) -> Option<(u64, usize)> {
        let geometry = &device.geometry;
        loop {
            *self = match self {
                Self::Superblock(copy) => match SUPERBLOCK_OFFSETS.get(*copy) {
                    Some(offset) => return Some((*offset, IO_BLOCK)),
                    None => Self::FirstSecret,
                },
                Self::FirstSecret => return Some((SECRET_OFFSETS[0], IO_BLOCK)),
                Self::SecondSecret(_) => return Some((SECRET_OFFSETS[1], IO_BLOCK)),
                Self::NextSlot(number) => match contents.index.slot(*number) {
                    Some(slot) => Self::Headers(slot, None),
                    None => Self::table(device, contents),
                },
                Self::Headers(slot, version) => {
                    *version = slot_version(contents, *slot);
                    return Some((slot.offset(geometry), 2 * IO_BLOCK));
                }
                Self::Body(slot, version) => match contents.index.by_slot(*slot) {
                    Some(replica) if replica.has_body() => {
                        *version = slot_version(contents, *slot);
                        let area = ReplicaHeader::body_offset(replica.header.body_area);
                        let length =
                            (replica.header.body_bytes as usize).next_multiple_of(IO_BLOCK);
                        return Some((slot.offset(geometry) + area, length));
                    }
                    _ => Self::NextSlot(slot.number() + 1),
                },
                Self::Table(reader) => match reader.next_read() {
                    Some((page, length)) => return Some((geometry.page_offset(page), length)),
                    None => Self::checkpoint(device, contents),
                },
                Self::Checkpoint(reader, _) => match reader.next_page() {
                    Some(page) => return Some((geometry.page_offset(page), PAGE_SIZE)),
                    None => Self::wal(contents),
                },
                Self::Wal { sequence, last } => {
                    let batches = contents.wal.batches();
                    let next = batches.get(batches.partition_point(|b| b.sequence < *sequence));
                    if let Some(batch) = next.filter(|b| b.sequence <= *last) {
                        *sequence = batch.sequence;
                        let length = batch.header_blocks as usize * IO_BLOCK;
                        return Some((geometry.log_offset + batch.offset, length));
                    }
                    Self::Sectors {
                        first: 0,
                        end: 0,
                        suspect_to: 0,
                    }
                }
                Self::Sectors {
                    first,
                    end,
                    suspect_to,
                } => {
                    let pages = if first < suspect_to {
                        SECTORS_PER_BLOCK
                    } else {
                        WINDOW_PAGES
                    };
                    let limit = first
                        .saturating_add(pages)
                        .min(contents.allocator.high_water());
                    let run = geometry.runs(*first..limit).next()?;
                    *end = run.end;
                    return Some((
                        geometry.sector_offset(*first),
                        run.len() * PAGE_SECTOR_BYTES,
                    ));
                }
            };
        }
    }

    fn table(device: &Device, contents: &Contents) -> Self {
        let (root, high_water) = (
            device.superblock.tombstones,
            device.superblock.page_high_water,
        );
        root.and_then(|root| TableReader::new(root, device.salt, high_water).ok())
            .map_or_else(|| Self::checkpoint(device, contents), Self::Table)
    }

    fn checkpoint(device: &Device, contents: &Contents) -> Self {
        let Some(root) = device.superblock.checkpoint else {
            return Self::wal(contents);
        };
        let reader = ChainReader::new(root, device.salt, device.superblock.page_high_water);
        Self::Checkpoint(reader, root.first_page)
    }

    fn wal(contents: &Contents) -> Self {
        Self::Wal {
            sequence: 0,
            last: contents.wal.durable(),
        }
    }

    /// Checks the last read, and advances. `bytes` is empty if it failed. Returns the name of a
    /// structure whose repair it has requested.
    pub(super) fn check(
        &mut self,
        s: &mut Structures<'_>,
        bytes: &[u8],
        out: &mut Vec<StoreCommand>,
    ) -> Option<&'static str> {
        match *self {
            Self::Superblock(copy) => {
                *self = Self::Superblock(copy + 1);
                s.repair_superblock(bytes).then_some("superblock")
            }
            Self::FirstSecret => {
                *self = Self::SecondSecret(s.secret_in(bytes));
                None
            }
            Self::SecondSecret(first) => {
                *self = Self::NextSlot(0);
                let (copy, secret) = match (first, s.secret_in(bytes)) {
                    (None, Some(secret)) => (0, secret),
                    (Some(secret), None) => (1, secret),
                    _ => return None,
                };
                let (offset, block) = (SECRET_OFFSETS[copy], block_of(&secret));
                s.device.io.write_block(IoOwner::Secret, offset, block, out);
                Some("secret")
            }
            // It has no read: `next_read` passes it.
            Self::NextSlot(_) => None,
            Self::Headers(slot, version) => {
                *self = Self::Body(slot, None);
                let is_intact = ReplicaHeader::COPIES.into_iter().all(|at| {
                    let copy = bytes.get(at as usize..).unwrap_or_default();
                    ReplicaHeader::decode(copy, s.device.salt)
                        .is_ok_and(|h| version_of(&h) == version)
                });
                (!is_intact && s.repair_slot(slot, version)).then_some("slot header")
            }
            Self::Body(slot, version) => {
                *self = Self::NextSlot(slot.number() + 1);
                let header = &s.contents.index.by_slot(slot)?.header;
                let body = bytes.get(..header.body_bytes as usize);
                let is_intact = body.is_some_and(|b| crc32c::crc32c(b) == header.body_checksum);
                (!is_intact && s.repair_slot(slot, version)).then_some("descriptor")
            }
            Self::Table(ref mut reader) => {
                reader.accept(bytes).err()?;
                let is_current = s.contents.table.mark_corrupt(reader.pages()[0]);
                s.contents.index.table_needs_check |= is_current;
                *self = Self::checkpoint(s.device, s.contents);
                is_current.then_some("tombstone table")
            }
            Self::Checkpoint(ref mut reader, first_page) => {
                reader.accept(bytes).err()?;
                *self = Self::wal(s.contents);
                s.checkpointer
                    .mark_corrupt(first_page)
                    .then_some("checkpoint")
            }
            Self::Wal { sequence, last } => {
                *self = Self::Wal {
                    sequence: sequence + 1,
                    last,
                };
                s.repair_batch(sequence, bytes)
                    .then_some("WAL batch header")
            }
            Self::Sectors {
                ref mut first,
                end,
                ref mut suspect_to,
            } => {
                let mut sectors = bytes.as_chunks::<PAGE_SECTOR_BYTES>().0.iter();
                let is_corrupt = |page: &u32| {
                    Sector::verify(
                        sectors.next().map_or(&[][..], |sector| sector),
                        *page,
                        s.device.salt,
                    )
                    .is_err()
                };
                let corrupt: Vec<u32> = (*first..end).filter(is_corrupt).collect();
                if !corrupt.is_empty() && first >= suspect_to {
                    *suspect_to = end;
                    return None;
                }
                *first = end;
                s.contents.corrupt_sectors.extend(&corrupt);
                (!corrupt.is_empty()).then_some("page sector")
            }
        }
    }
}

/// Each `repair_` method returns whether a repair was needed.
impl Structures<'_> {
    fn repair_superblock(&mut self, bytes: &[u8]) -> bool {
        let writer = &mut self.device.superblock_writer;
        let is_corrupt = writer.is_idle() && Superblock::decode(bytes).is_err();
        if is_corrupt {
            writer.request(SuperblockAction::Scrub);
        }
        is_corrupt
    }

    fn secret_in(&self, bytes: &[u8]) -> Option<[u8; SECRET_LEN]> {
        let secret = bytes.first_chunk::<SECRET_LEN>().copied();
        secret.filter(|secret| disk_secret::has(self.device.superblock.disk, secret))
    }

    fn repair_slot(&mut self, slot: Slot, version: SlotVersion) -> bool {
        slot_version(self.contents, slot) == version && self.slots.mark_corrupt(slot)
    }

    /// Write-back takes a batch's records from memory, and moves the tail past it.
    fn repair_batch(&mut self, sequence: u64, bytes: &[u8]) -> bool {
        let found = decode_batch(bytes, self.device.salt).map(|(header, _)| header.chain);
        let wal = &mut self.contents.wal;
        let is_corrupt = wal.batch(sequence).is_some_and(|b| found != Ok(b.chain));
        if is_corrupt {
            wal.request_write_back();
        }
        is_corrupt
    }
}

fn slot_version(contents: &Contents, slot: Slot) -> SlotVersion {
    version_of(&contents.index.by_slot(slot)?.header)
}

fn version_of(header: &ReplicaHeader) -> SlotVersion {
    (header.replica != 0).then_some((header.replica, header.generation))
}
