//! Write-back I/O: reads the WAL and sectors, and writes data and then sectors.
//!
//! Invariants:
//! - Only blocks that the WAL still holds are changed in place.
//! - The overlay hides a page until it is committed.
//! - Unreadable WAL data or page metadata is marked bad only after the verdict of `Rereads`.

use ashlar_platform::disk::{DiskCommand, Persistence};
use ashlar_platform::invariant;
use ashlar_platform::mutants::Mutant;
use ashlar_proto::ids::BLOCK_SIZE;
use smallvec::SmallVec;

use super::policy::{paused_until, queue_depth};
use super::sweep::{GAP_BLOCKS_MAX, steps::has_intact_sector};
use super::{Kind, Pass, Stage, WalRead};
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

/// Maximum sector blocks per request of a pass, and of a sweep.
const RUN_BLOCKS_MAX: u32 = 8;
const SWEEP_RUN_BLOCKS_MAX: u32 = 64;

/// No sector read starts while so many blocks are being read.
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
            && let Some(first) = self.to_load.pop()
        {
            let (limit, mut end) = (self.run_limit(device, first), first + 1);
            let gap = self.gap_max();
            while let Some(next) =
                (self.to_load).pop_if(|next| (end..limit.min(end + gap + 1)).contains(next))
            {
                end = next + 1;
            }
            for block in first..end {
                contents.cache.forget_unread(block);
                if contents.cache.pin(block) {
                    self.pinned.push(block);
                } else {
                    self.missing.insert(block);
                }
            }
            self.requests += u32::from(self.missing.range(first..end).next().is_some());
            loader.load_run(device, &contents.cache, first..end, out);
        }
        let loaded = self.missing.is_empty() && self.to_load.is_empty();
        if loaded && self.unread.is_empty() && self.outstanding == 0 {
            self.reads.sort_by_key(|r| (r.offset, r.length));
            self.stage = Stage::Write;
        }
    }

    /// The unchanged sector blocks that a run may span at a time.
    fn gap_max(&self) -> u32 {
        if self.kind == Kind::Settle {
            GAP_BLOCKS_MAX
        } else {
            0
        }
    }

    /// The end of the longest run from this sector block.
    fn run_limit(&self, device: &Device, first: u32) -> u32 {
        let max = match self.kind {
            Kind::Settle => SWEEP_RUN_BLOCKS_MAX,
            Kind::Free | Kind::Copy => RUN_BLOCKS_MAX,
        };
        let contiguous = device.geometry.contiguous_from(first * SECTORS_PER_BLOCK);
        first + (contiguous / SECTORS_PER_BLOCK).clamp(1, max)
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
        let mut pages = std::mem::take(&mut self.pages);
        let next = pages
            .get_mut(self.built)
            .map(|(key, plan)| match self.kind {
                _ if plan.is_settled => {}
                Kind::Copy => self.copy_page(device, &contents.index, key, plan),
                Kind::Settle if !has_intact_sector(contents, key) => {}
                Kind::Free | Kind::Settle => self.build_page(device, contents, key, plan),
            });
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
        let first = first / SECTORS_PER_BLOCK;
        let (limit, mut end) = (self.run_limit(device, first), first + 1);
        let may_span =
            |block| contents.cache.is_intact(block) || Mutant::WritesUnreadGap.is_active();
        while let Some(next) = self.dirty.first().map(|page| page / SECTORS_PER_BLOCK)
            && next < limit.min(end + self.gap_max() + 1)
            && (end..next).all(may_span)
        {
            end = next + 1;
            self.dirty.pop_first();
        }
        let run = first * SECTORS_PER_BLOCK..end * SECTORS_PER_BLOCK;
        let mut copy = contents.wal.buffer(run.len() * PAGE_SECTOR_BYTES);
        for sector in run.clone().map_while(|page| contents.cache.peek(page)) {
            copy.extend_from_slice(sector);
        }
        invariant!(
            copy.len() == run.len() * PAGE_SECTOR_BYTES,
            "the sectors of a run are cached"
        );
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
            self.requests += 1;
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
