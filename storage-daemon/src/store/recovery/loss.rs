//! Marking the blocks of pages whose sectors are corrupt (docs/internals/salvage.md).

use ashlar_proto::ids::{BLOCK_SIZE, BLOCKS_PER_PAGE, PAGE_SIZE};
use ashlar_proto::wire::{Loss, block_checksum};

use super::Recovery;
use crate::format::{Geometry, LossRecord};

impl Recovery {
    pub(super) fn read_orphans(&mut self, geometry: &Geometry) {
        let pages = self.scan.corrupt();
        self.is_unbounded |= pages.len() * BLOCKS_PER_PAGE as usize > LossRecord::MARKS_MAX;
        if !self.is_unbounded {
            let read = |page: &u32| (0, geometry.page_offset(*page), PAGE_SIZE as u64);
            self.reads.extend(pages.iter().map(read));
        }
    }

    pub(super) fn on_orphan(&mut self, bytes: Option<&[u8]>) {
        let bytes = bytes.unwrap_or_default();
        self.is_unbounded |= bytes.len() != PAGE_SIZE;
        let checksums = bytes
            .as_chunks::<BLOCK_SIZE>()
            .0
            .iter()
            .map(|block| block_checksum(block));
        self.loss.marks.extend(checksums.map(Loss::mark));
    }
}
