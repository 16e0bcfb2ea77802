//! Record append: adds a record to the open batch and applies it to the index in one step.
//!
//! The caller must have passed admission.

use std::ops::Range;

use ashlar_platform::clock::Time;
use ashlar_proto::ids::{BLOCKS_PER_PAGE, BlockRange, ChunkIndex, SnapshotNumber, Version};
use ashlar_proto::wire::{self, BlockState, Checksums};
use bytes::Bytes;
use smallvec::smallvec;

use super::Contents;
use super::resolve::Resolved;
use crate::format::{Record, RecordKind};
use crate::store::api::StoreStats;
use crate::store::index::{BlockKey, Overlay, PAGE, PageKey, Place, Slot};
use crate::store::request::Staged;

impl Contents {
    /// Appends blocks `at..end` of a write, with their data.
    pub(crate) fn append_run(
        &mut self,
        stats: &mut StoreStats,
        slot: Slot,
        number: u64,
        write: &wire::Write,
        layer: u32,
        Range { start: at, end }: Range<u16>,
    ) {
        let (batch, first) = (self.wal.next_sequence(), self.wal.next_data_block());
        let reserved = self.allocator.reserved();
        for i in at..end {
            let key = BlockKey {
                slot,
                chunk: write.range.chunk.0,
                layer,
                block: write.range.first + i,
            };
            let entry = Overlay {
                batch,
                version: write.version,
                checksum: write.checksums[usize::from(i)],
                place: Place::Wal(first + u32::from(i - at)),
            };
            self.index.apply_data(key, entry, &mut self.allocator);
        }
        let packs = || {
            self.index.format.has_packs()
                && self
                    .index
                    .by_slot(slot)
                    .is_some_and(|r| r.is_above_snapshot(layer))
        };
        if self.allocator.reserved() > reserved && packs() {
            // Packing returns most of the reservation.
            self.wal.mark_releasing();
        }
        self.wal.push_blocks(write, at, end);
        stats.log_blocks += u64::from(end - at);
        let range = BlockRange {
            chunk: write.range.chunk,
            first: write.range.first + at,
            count: end - at,
        };
        let checksums = &write.checksums[usize::from(at)..usize::from(end)];
        self.wal.push(Record {
            replica: number,
            range,
            layer: SnapshotNumber(layer),
            version: write.version,
            kind: RecordKind::Data(Checksums::from_slice(checksums)),
        });
    }

    /// Appends the record of a staged page.
    pub(crate) fn append_redirect(
        &mut self,
        stats: &mut StoreStats,
        slot: Slot,
        number: u64,
        (chunk, layer): (ChunkIndex, SnapshotNumber),
        staged: &Staged,
        checksums: [u32; PAGE],
    ) {
        let Staged {
            page,
            version,
            physical,
            ..
        } = *staged;
        let key = PageKey {
            slot,
            chunk: chunk.0,
            layer: layer.0,
            page,
        };
        let origin = (self.wal.next_sequence(), version);
        let allocator = &mut self.allocator;
        let had_place = self
            .index
            .apply_redirect(key, origin, physical, &checksums, allocator);
        if had_place {
            self.wal.mark_releasing();
        }
        stats.redirected_pages += 1;
        self.wal.push(Record {
            replica: number,
            range: BlockRange {
                chunk,
                first: key.block(0).block,
                count: BLOCKS_PER_PAGE as u16,
            },
            layer,
            version,
            kind: RecordKind::Redirect {
                physical,
                checksums,
            },
        });
    }

    pub(crate) fn append_trim(
        &mut self,
        now: Time,
        slot: Slot,
        number: u64,
        range: BlockRange,
        layer: SnapshotNumber,
        version: Version,
    ) {
        self.wal.mark_new_data();
        self.wal.mark_releasing();
        self.wal.note_write(now);
        let batch = self.wal.next_sequence();
        self.index.apply_trim(slot, range, layer, version, batch);
        let kind = RecordKind::Trim;
        self.wal.push(Record {
            replica: number,
            range,
            layer,
            version,
            kind,
        });
        self.wal.count_trim(match self.stores_tombstones() {
            true => 0,
            false => self.index.logged_tombstones(),
        });
    }

    /// Erases blocks of a page from one layer, with their tombstones of at least `version`.
    pub(crate) fn append_erase(
        &mut self,
        key: PageKey,
        number: u64,
        mut blocks: u16,
        version: Version,
    ) {
        let batch = self.wal.next_sequence();
        while blocks != 0 {
            let first = blocks.trailing_zeros() as u8;
            let count = (blocks >> first).trailing_ones() as u8;
            for index in first..first + count {
                self.index.apply_erase(key.block(index), batch, version);
                blocks &= !(1 << index);
            }
            self.wal.mark_releasing();
            self.wal.push(Record {
                replica: number,
                range: BlockRange {
                    chunk: ChunkIndex(key.chunk),
                    first: key.block(first).block,
                    count: count.into(),
                },
                layer: SnapshotNumber(key.layer),
                version,
                kind: RecordKind::Erase,
            });
        }
    }

    /// Appends a copy of a block under `key`. Missing or corrupt data makes it bad.
    pub(crate) fn append_moved(
        &mut self,
        stats: &mut StoreStats,
        key: BlockKey,
        number: u64,
        r: &Resolved,
        bytes: Option<Bytes>,
    ) {
        let range = BlockRange {
            chunk: ChunkIndex(key.chunk),
            first: key.block,
            count: 1,
        };
        let layer = SnapshotNumber(key.layer);
        let batch = self.wal.next_sequence();
        let good = bytes.filter(|b| crc32c::crc32c(b) == r.checksum);
        let (place, kind) = match (r.state, good) {
            (BlockState::Data, Some(bytes)) => {
                let place = Place::Wal(self.wal.next_data_block());
                self.wal.push_block(&[&bytes]);
                stats.log_blocks += 1;
                (place, RecordKind::Data(smallvec![r.checksum]))
            }
            (BlockState::Data, None) => {
                stats.checksum_errors += 1;
                (Place::Bad, RecordKind::Bad)
            }
            _ if r.unversioned => (Place::BadUnversioned, RecordKind::BadUnversioned),
            _ => (Place::Bad, RecordKind::Bad),
        };
        let entry = Overlay {
            batch,
            version: r.version,
            checksum: r.checksum,
            place,
        };
        self.index.apply_data(key, entry, &mut self.allocator);
        self.wal.push(Record {
            replica: number,
            range,
            layer,
            version: r.version,
            kind,
        });
    }
}
