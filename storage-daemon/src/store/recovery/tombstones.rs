//! Loading the tombstone table.
//!
//! Invariants:
//! - A table is used whole or not at all. A part could hold tombstones that a later block removed,
//!   and write-back would erase valid data beneath them.
//! - Losing the table is damage, because trimmed data would otherwise reappear unnoticed.
//! - An unreadable table is not lost. The open fails before it writes, and can be repeated.

use std::collections::BTreeMap;

use ashlar_proto::ids::Version;

use super::{Recovery, Step};
use crate::format::{FormatError, Record, RecordKind, TableReader};
use crate::store::api::StoreError;
use crate::store::contents::Contents;
use crate::store::device::Device;
use crate::store::index::tombstones::STORED;
use crate::store::index::trims::Trims;
use crate::store::index::{Index, Slot};
use crate::store::tombstones::TombstoneTable;

/// The table as far as it is read.
pub(super) struct TableLoader {
    reader: TableReader,
    /// The tombstones and their highest version, by replica slot.
    replicas: BTreeMap<Slot, (Trims, Version)>,
    is_unreadable: bool,
}

impl TableLoader {
    fn apply(&mut self, index: &Index, record: &Record) {
        let Some(slot) = index.by_number.get(&record.replica) else {
            return;
        };
        let (trims, highest) = self.replicas.entry(*slot).or_default();
        for (range, version) in record.ranges() {
            trims.edit(range.chunk.0, record.layer.0, true, |list| {
                if record.is_trim() {
                    *highest = version.max(*highest);
                    list.insert(range.first, range.end(), version, STORED);
                } else {
                    list.cut(range.first, range.end(), |_| true);
                }
            });
        }
    }
}

impl Recovery {
    pub(super) fn begin_table(&mut self, device: &mut Device) {
        let Some(root) = device.superblock.tombstones else {
            return;
        };
        match TableReader::new(root, device.salt, device.superblock.page_high_water) {
            Ok(reader) => {
                self.table = Some(TableLoader {
                    reader,
                    replicas: BTreeMap::new(),
                    is_unreadable: false,
                });
            }
            Err(error) => self.discard_table(device, error),
        }
    }

    /// Reads the next page, or goes on to the index.
    pub(super) fn continue_table(&mut self, device: &Device) -> Result<Step, StoreError> {
        if self.table.as_ref().is_some_and(|table| table.is_unreadable) {
            return Err(StoreError::Damaged("the tombstone table is unreadable"));
        }
        let Some((page, length)) = self.table.as_ref().and_then(|t| t.reader.next_read()) else {
            self.begin_index(device);
            return Ok(Step::Checkpoint);
        };
        let offset = device.geometry.page_offset(page);
        self.reads.push_back((0, offset, length as u64));
        Ok(Step::Tombstones)
    }

    pub(super) fn on_table_page(
        &mut self,
        device: &mut Device,
        index: &Index,
        bytes: Option<&[u8]>,
    ) {
        let Some(table) = &mut self.table else {
            return;
        };
        let Some(bytes) = bytes else {
            table.is_unreadable = true;
            return;
        };
        match table.reader.accept(bytes) {
            Ok(records) => records.iter().for_each(|record| table.apply(index, record)),
            Err(error) => self.discard_table(device, error),
        }
    }

    pub(super) fn table_pages(&self) -> &[u32] {
        self.table.as_ref().map_or(&[], |t| t.reader.pages())
    }

    pub(super) fn discard_table(&mut self, device: &mut Device, error: FormatError) {
        tracing::error!(disk = %device.superblock.disk, %error, "the tombstone table is corrupt");
        (self.table, device.superblock.tombstones) = (None, None);
        (self.damage, self.loss.layering) = (true, true);
    }

    /// Gives the replicas their stored tombstones, less the removals that wait in the WAL. These come
    /// before replay, or a removed tombstone could shadow an older one that replaced it.
    pub(super) fn install_table(&mut self, device: &Device, contents: &mut Contents) {
        let Some((table, root)) = self.table.as_mut().zip(device.superblock.tombstones) else {
            return;
        };
        contents.table = TombstoneTable::resume(root, table.reader.pages().to_vec());
        contents.index.table_needs_check = true;
        for (slot, (mut loaded, highest)) in std::mem::take(&mut table.replicas) {
            loaded.review_all();
            contents.index.edit_trims(slot, |trims| *trims = loaded);
            if let Some(replica) = contents.index.by_slot_mut(slot) {
                replica.highest = replica.highest.max(highest);
            }
        }
        let batches = self.found.iter();
        for found in batches.filter(|found| found.header.sequence > root.wal_sequence) {
            for record in &found.records {
                if let RecordKind::Uncover(_) = record.kind
                    && let Some(&slot) = contents.index.by_number.get(&record.replica)
                {
                    contents.index.edit_trims(slot, |trims| {
                        for (range, _) in record.ranges() {
                            trims.replay_removal(range, record.layer.0, found.header.sequence);
                        }
                    });
                }
            }
        }
    }
}
