//! Write-back I/O: reads the WAL and sectors, and writes data and then sectors.
//!
//! Invariants:
//! - Only blocks that the WAL still holds are changed in place.
//! - The overlay hides a page until it is committed.
//! - Unreadable WAL data or page metadata is marked bad only after the verdict of `Rereads`.

use ashlar_platform::disk::{DiskCommand, Persistence};
use ashlar_proto::ids::BLOCK_SIZE;
use smallvec::SmallVec;

use super::policy::{paused_until, queue_depth};
use super::{Pass, Stage, WalRead};
use crate::format::PAGE_SECTOR_BYTES;
use crate::store::api::StoreCommand;
use crate::store::contents::Contents;
use crate::store::contents::sector_loader::SectorLoader;
use crate::store::device::Device;
use crate::store::device::io_queue::IoOwner;

use crate::store::index::sector_cache::SECTORS_PER_BLOCK;
use crate::store::load::Load;
use crate::store::wal::Wal;

/// Writes by which a refill exceeds the queue depth. Replacing each completed write at once would
/// cost a device notification per write.
const REFILL_WRITES: u32 = 12;

/// Maximum sectors per write.
const SECTORS_MAX: u32 = 64;

/// Maximum sector reads in flight.
const READS_IN_FLIGHT_MAX: usize = 32;

/// Maximum size of a WAL read.
const READ_BYTES_MAX: u64 = 1 << 20;

/// Largest gap that a WAL read spans to save a command.
const READ_GAP_MAX: u64 = 64 * 1024;

impl Pass {
    pub(super) fn plan_loading(&mut self) {
        self.to_load.sort_unstable_by(|a, b| b.cmp(a));
        self.to_load.dedup();
        let mut offsets = std::mem::take(&mut self.offsets);
        offsets.sort_unstable();
        for offset in offsets {
            let block = BLOCK_SIZE as u64;
            if let Some(last) = self.reads.last_mut()
                && offset <= last.offset + last.length + READ_GAP_MAX
                && offset + block <= last.offset + READ_BYTES_MAX
            {
                last.length = last.length.max(offset + block - last.offset);
                continue;
            }
            self.reads.push(WalRead {
                offset,
                length: block,
                data: None,
                is_reread: false,
            });
        }
        self.unread = 0..self.reads.len() as u32;
    }

    pub(super) fn load(
        &mut self,
        load: Load,
        device: &mut Device,
        contents: &mut Contents,
        loader: &mut SectorLoader,
        out: &mut Vec<StoreCommand>,
    ) {
        self.read_wal(load, device, &contents.wal, out);
        while self.missing.len() < READS_IN_FLIGHT_MAX + device.rereads.waiting()
            && let Some(block) = self.to_load.pop()
        {
            contents.cache.forget_unread(block);
            if contents.cache.contains(block) {
                contents.cache.pin(block);
                self.pinned.push(block);
            } else {
                loader.load(device, &contents.cache, block, out);
                self.missing.insert(block);
            }
        }
        let loaded = self.missing.is_empty() && self.to_load.is_empty();
        if loaded && self.unread.is_empty() && self.outstanding == 0 {
            self.reads.sort_by_key(|r| (r.offset, r.length));
            self.stage = Stage::Write;
        }
    }

    /// Reads the WAL at a limited depth. Reading it all at once would occupy the device or CPUs for
    /// tens of milliseconds.
    fn read_wal(
        &mut self,
        load: Load,
        device: &mut Device,
        wal: &Wal,
        out: &mut Vec<StoreCommand>,
    ) {
        while self.outstanding < queue_depth(load, &device.config, wal) / 2
            && paused_until(load, device).is_none()
            && let Some(index) = self.unread.next()
        {
            self.outstanding += 1;
            submit_wal_read(device, index, &self.reads[index as usize], out);
        }
    }

    /// Builds the next writes of the current stage. Returns false when there are none.
    fn build_more(&mut self, device: &mut Device, contents: &mut Contents) -> bool {
        if self.stage == Stage::Sectors {
            return self.build_sector_write(device, contents);
        }
        let pages = std::mem::take(&mut self.pages);
        let next = pages
            .get(self.built)
            .map(|(key, plan)| self.build_page(device, contents, key, plan));
        self.pages = pages;
        self.built += usize::from(next.is_some());
        next.is_some()
    }

    /// Builds one write of adjacent changed sectors.
    fn build_sector_write(&mut self, device: &Device, contents: &mut Contents) -> bool {
        let Some(&first) = self.dirty.first() else {
            return false;
        };
        // Whole blocks: single sectors are slower, even on a device that accepts them.
        let block_end = |page: u32| (page + 1).next_multiple_of(SECTORS_PER_BLOCK);
        let mut run = block_end(first) - SECTORS_PER_BLOCK..block_end(first);
        let limit = run
            .start
            .saturating_add(device.geometry.contiguous_from(run.start).min(SECTORS_MAX))
            .max(run.end);
        while let Some(end) = self.dirty.first().map(|page| block_end(*page))
            && end <= limit.min(run.end.saturating_add(SECTORS_PER_BLOCK))
        {
            run.end = end;
            self.dirty.pop_first();
        }
        let mut copy = contents.wal.buffer(run.len() * PAGE_SECTOR_BYTES);
        // The pass has pinned them all.
        for sector in run.clone().map_while(|page| contents.cache.peek(page)) {
            copy.extend_from_slice(sector);
        }
        self.writes.push_back((
            device.geometry.sector_offset(run.start),
            SmallVec::from_iter([copy.freeze()]),
        ));
        true
    }

    pub(super) fn issue_writes(
        &mut self,
        load: Load,
        device: &mut Device,
        contents: &mut Contents,
        out: &mut Vec<StoreCommand>,
    ) {
        let depth = queue_depth(load, &device.config, &contents.wal);
        if self.outstanding >= depth {
            return;
        }
        while self.outstanding < depth + REFILL_WRITES {
            // Build lazily, to keep the thread responsive.
            while self.writes.is_empty() && self.build_more(device, contents) {}
            if self.writes.is_empty() || !device.pacer.take() {
                return;
            }
            let Some((offset, data)) = self.writes.pop_front() else {
                return;
            };
            self.outstanding += 1;
            let token = device.io.token(IoOwner::WriteBackWrite);
            out.push(StoreCommand::Disk(DiskCommand::Write {
                until: Persistence::Device,
                token,
                offset,
                data,
            }));
        }
    }
}

pub(super) fn submit_wal_read(
    device: &mut Device,
    index: u32,
    read: &WalRead,
    out: &mut Vec<StoreCommand>,
) {
    out.push(StoreCommand::Disk(DiskCommand::Read {
        token: device.io.token(IoOwner::WriteBackRead(index)),
        offset: device.geometry.log_offset + read.offset,
        length: read.length as usize,
    }));
}
