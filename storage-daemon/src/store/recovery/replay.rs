//! WAL replay: applies the accepted batches to the index, in order.
//!
//! Invariants:
//! - Replay uses the same `apply_*` methods as requests and reads no data pages.
//! - A page that an accepted record references is in use until the record is freed, even if
//!   superseded.
//! - Records of dropped replicas are ignored, but their batches remain until write-back.
//! - A staged page has one record and no other owner, since it is reused only after that record is
//!   freed. A disk that violates this is rejected unmodified.

use std::collections::BTreeSet;

use super::{Found, Recovery};
use crate::format::{Record, RecordKind};
use crate::store::api::{StoreError, StoreStats};
use crate::store::contents::Contents;
use crate::store::device::Device;
use crate::store::index::{BlockKey, Index, Overlay, Place};
use crate::store::wal::BatchInfo;

impl Recovery {
    pub(super) fn replay_wal(
        &mut self,
        device: &mut Device,
        contents: &mut Contents,
    ) -> Result<(), StoreError> {
        let mut named: BTreeSet<u32> = BTreeSet::new();
        let mut at = device.superblock.tail_offset;
        self.install_table(device, contents);
        contents.wal.begin_replay(at, device.superblock.tail_chain);
        for found in std::mem::take(&mut self.found) {
            let skipped = if found.offset == at {
                0
            } else {
                device.geometry.log_bytes - at
            };
            let total = found.header.total_bytes();
            let mut data_index = 0;
            for record in &found.records {
                if !self.has_own_page(&contents.index, record, &mut named) {
                    return Err(StoreError::Damaged(
                        "a page has two owners; the WAL or page metadata is corrupt",
                    ));
                }
                self.replay_record(&mut device.stats, contents, &found, record, data_index);
                data_index += record.data_blocks();
            }
            at = found.offset + total;

            contents.wal.append(BatchInfo {
                sequence: found.header.sequence,
                offset: found.offset,
                used: skipped + total,
                header_blocks: found.header.header_blocks,
                data_blocks: found.header.data_blocks,
                chain: found.header.chain,
                records: found.records,
            });
        }
        let fixed: BTreeSet<u32> = self.scan.to_fix().collect();
        for page in 0..device.superblock.page_high_water {
            if !self.owned.contains(page) && !named.contains(&page) && !fixed.contains(&page) {
                contents.allocator.release(page);
            }
        }
        named.extend(self.table_pages());
        self.keep_named(&named);

        contents
            .allocator
            .set_borrowed(self.checkpointer.pages().len() as u32);
        contents
            .index
            .drop_unused_reservations(&mut contents.allocator);
        contents.index.find_garbage();

        Ok(())
    }

    /// Returns false if the record references a staged page that has another owner.
    fn has_own_page(&self, index: &Index, record: &Record, named: &mut BTreeSet<u32>) -> bool {
        let RecordKind::Redirect { physical, .. } = record.kind else {
            return true;
        };
        let home = index.by_number.get(&record.replica).and_then(|&slot| {
            let key = BlockKey {
                slot,
                chunk: record.range.chunk.0,
                layer: record.layer.0,
                block: record.range.first,
            };
            index.by_slot(slot)?.home(key.page())
        });
        let owned = self.owned.contains(physical);
        named.insert(physical) && (!owned || home == Some(physical))
    }

    fn replay_record(
        &mut self,
        stats: &mut StoreStats,
        contents: &mut Contents,
        found: &Found,
        record: &Record,
        data_index: u32,
    ) {
        let batch = found.header.sequence;
        let Some(&slot) = contents.index.by_number.get(&record.replica) else {
            return;
        };
        let (chunk, layer) = (record.range.chunk.0, record.layer.0);
        let key = |block| BlockKey {
            slot,
            chunk,
            layer,
            block,
        };
        // The layer's class may have grown since, and hold an older copy in a higher layer.
        if let RecordKind::Data(_)
        | RecordKind::Redirect { .. }
        | RecordKind::Bad
        | RecordKind::BadUnversioned = record.kind
            && let Some(replica) = contents.index.by_slot_mut(slot)
        {
            replica.bounds.raise(layer, record.version);
        }
        match &record.kind {
            RecordKind::Data(checksums) => {
                for (i, checksum) in checksums.iter().enumerate() {
                    let index = data_index + i as u32;
                    let bad = found.bad.contains(&index);
                    self.bad_blocks += u64::from(bad);
                    stats.checksum_errors += u64::from(bad);
                    let entry = Overlay {
                        batch,
                        version: record.version,
                        checksum: *checksum,
                        place: if bad { Place::Bad } else { Place::Wal(index) },
                    };
                    let key = key(record.range.first + i as u16);
                    contents
                        .index
                        .apply_data(key, entry, &mut contents.allocator);
                }
            }
            RecordKind::Redirect {
                physical,
                checksums,
            } => {
                let (page, origin) = (key(record.range.first).page(), (batch, record.version));
                contents.index.apply_redirect(
                    page,
                    origin,
                    *physical,
                    checksums,
                    &mut contents.allocator,
                );
            }
            RecordKind::Trim | RecordKind::TrimChunks(_) => {
                for (range, version) in record.ranges() {
                    contents
                        .index
                        .apply_trim(slot, range, record.layer, version, batch);
                }
            }
            // `install_table` has applied it.
            RecordKind::Uncover(_) => {}
            RecordKind::Erase => {
                for block in record.range.blocks() {
                    contents
                        .index
                        .apply_erase(key(block), batch, record.version);
                }
            }
            RecordKind::Bad | RecordKind::BadUnversioned => {
                let place = match record.kind {
                    RecordKind::Bad => Place::Bad,
                    _ => Place::BadUnversioned,
                };
                let entry = Overlay {
                    batch,
                    version: record.version,
                    checksum: 0,
                    place,
                };
                for block in record.range.blocks() {
                    contents
                        .index
                        .apply_data(key(block), entry, &mut contents.allocator);
                }
            }
            RecordKind::Watermark {
                forget_below,
                highest,
            } => {
                if let Some(replica) = contents.index.by_slot_mut(slot) {
                    replica.watermark = replica.watermark.max(record.version);
                    replica.forget_below = *forget_below;
                    replica.highest = replica.highest.max(*highest);
                    replica.watermark_batch = batch;
                }
            }
        }
    }
}
