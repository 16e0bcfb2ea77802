//! Checks of the tombstone table: its chain, its records and the ownership of its pages.

use std::collections::BTreeSet;

use super::{Check, Image};
use crate::format::{TableReader, TableRoot};

impl<I: Image + ?Sized> Check<'_, I> {
    /// Returns the table's pages.
    pub(super) fn tombstones(&mut self) -> BTreeSet<u32> {
        let Some(root) = self.superblock.tombstones else {
            return BTreeSet::new();
        };
        let pages = self.read_table(root).unwrap_or_else(|error| {
            self.report.problem(format!(
                "tombstone table: {error}; the replicas on this disk need a rebuild"
            ));
            BTreeSet::new()
        });
        self.report.tombstone_pages = pages.len() as u64;
        let fragments = self.chunks.values().flat_map(|chunk| &chunk.fragments);
        let owned = fragments.map(|f| f.physical);
        for page in owned.chain(self.redirects.keys().copied()) {
            if pages.contains(&page) {
                self.report.problem(format!(
                    "page {page} holds both data and the tombstone table"
                ));
            }
        }
        pages
    }

    fn read_table(&self, root: TableRoot) -> Result<BTreeSet<u32>, String> {
        let mut reader = TableReader::new(root, self.salt, self.superblock.page_high_water)
            .map_err(|error| error.to_string())?;
        while let Some((page, length)) = reader.next_read() {
            let offset = self.superblock.geometry.page_offset(page);
            let records = reader
                .accept(&self.image.read(offset, length)?)
                .map_err(|error| format!("page {page}: {error}"))?;
            let assigned = 1..self.superblock.next_replica;
            if let Some(record) = records.iter().find(|r| !assigned.contains(&r.replica)) {
                let number = record.replica;
                return Err(format!("replica number {number} was never assigned"));
            }
        }
        let pages: BTreeSet<u32> = reader.pages().iter().copied().collect();
        if pages.len() < reader.pages().len() {
            return Err("its chain visits a page twice".to_owned());
        }
        Ok(pages)
    }
}
