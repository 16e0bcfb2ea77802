//! Staging: whole pages of writes and rebuilds (R7) go straight to free pages and are logged
//! afterwards.
//!
//! Through the WAL they would be written twice and read once, and other writes would wait for its
//! space.
//!
//! Invariants:
//! - A staged page is on the device before a record references it, so no batch waits for it while
//!   clients write.
//! - Versions are compared when the request is applied. If a block is rejected, its page is freed
//!   and the other blocks go through the WAL.
//! - No block of a staged page is older than its record. Write-back may adopt the page while a
//!   later batch trims a block, and that trim must be newer than the data page.
//! - Staged pages belong to one request, which frees the unused ones on every exit path.

use ashlar_platform::disk::{DiskCommand, Persistence};
use ashlar_proto::ids::{BLOCK_SIZE, BLOCKS_PER_PAGE, ChunkIndex, PAGE_SIZE, Version, VolumeId};
use ashlar_proto::wire::{self, BlockState};
use bytes::Bytes;
use rustc_hash::FxHashMap;
use smallvec::SmallVec;

use super::rebuild::check_pull;
use super::write::check_write;
use crate::store::api::{PullBlock, StoreCommand, StoreConfig, StoreError, StoreRequest};
use crate::store::contents::Contents;
use crate::store::contents::admission::may_redirect;
use crate::store::device::Device;
use crate::store::device::io_queue::IoOwner;
use crate::store::index::{BlockKey, Index, PAGE, Slot};
use crate::store::request::{Pending, Staged, slice_payload};
use crate::store::space::allocator::Allocator;

/// Minimum blocks of a staged page that share its record's version. The others are logged
/// separately, so below this the WAL alone is cheaper.
const ALIKE_MIN: usize = 12;

/// Requests whose pages are being written, each with its outstanding write count.
#[derive(Default)]
pub(crate) struct Staging {
    waiting: FxHashMap<u64, (Pending, u32)>,
    next: u64,
}

impl Staging {
    pub(crate) fn is_idle(&self) -> bool {
        self.waiting.is_empty()
    }

    pub(crate) fn take_tags(&mut self) -> impl Iterator<Item = u64> {
        self.waiting.drain().map(|(_, (p, _))| p.tag)
    }

    /// Counts a completed write. Returns the request once all its pages are on the device.
    pub(crate) fn on_written(&mut self, id: u64) -> Option<Pending> {
        let (_, missing) = self.waiting.get_mut(&id)?;
        *missing -= 1;
        if *missing > 0 {
            return None;
        }
        self.waiting.remove(&id).map(|(p, _)| p)
    }

    /// Validates an update and allocates its whole pages, as space allows.
    pub(super) fn allocate(
        &self,
        config: &StoreConfig,
        contents: &mut Contents,
        p: &mut Pending,
    ) -> Result<(), StoreError> {
        match &p.request {
            StoreRequest::Write { volume, write, .. } => {
                check_write(write)?;
                if usize::from(write.range.count) >= PAGE {
                    p.staged = self.allocate_for_write(config, contents, *volume, write);
                }
            }
            StoreRequest::Repair { write, .. } => check_write(write)?,
            StoreRequest::PullApply {
                volume,
                chunk,
                blocks,
                ..
            } => {
                check_pull(blocks)?;
                p.staged = self.allocate_for_rebuild(config, contents, *volume, *chunk, blocks);
            }
            _ => {}
        }
        Ok(())
    }

    /// The slot of a replica for which pages may be staged now.
    fn staging_slot(&self, config: &StoreConfig, index: &Index, volume: VolumeId) -> Option<Slot> {
        let has_room = self.waiting.len() < config.queue_requests_max;
        let replica = index.replica(volume).filter(|_| has_room)?;
        Some(replica.slot)
    }

    /// Allocates all whole pages of a write, or none.
    fn allocate_for_write(
        &self,
        config: &StoreConfig,
        contents: &mut Contents,
        volume: VolumeId,
        write: &wire::Write,
    ) -> Vec<Staged> {
        let slot = self.staging_slot(config, &contents.index, volume);
        if !slot.is_some_and(|slot| may_redirect(contents, slot, write)) {
            return Vec::new();
        }
        let (first, end) = (write.range.first.into(), write.range.end().into());
        let whole = usize::div_ceil(first, PAGE)..usize::div_euclid(end, PAGE);
        let staged = whole.map_while(|page| {
            Some(Staged {
                at: page * PAGE - first,
                page: page as u8,
                version: write.version,
                physical: contents.allocator.allocate_unreserved()?,
            })
        });
        staged.collect()
    }

    fn allocate_for_rebuild(
        &self,
        config: &StoreConfig,
        contents: &mut Contents,
        volume: VolumeId,
        chunk: ChunkIndex,
        blocks: &[PullBlock],
    ) -> Vec<Staged> {
        let mut staged = Vec::new();
        let Some(slot) = self.staging_slot(config, &contents.index, volume) else {
            return staged;
        };
        for (at, version) in whole_pages(blocks) {
            let key = BlockKey {
                slot,
                chunk: chunk.0,
                layer: blocks[at].snapshot.0,
                block: blocks[at].block,
            }
            .page();
            let key = contents.index.target(key, u16::MAX).key;
            // Replace an existing page only if the disk has spare space.
            if !(contents.index.needs_reservation(key, u16::MAX) || contents.allocator.has_spare())
            {
                continue;
            }
            let Some(physical) = contents.allocator.allocate_unreserved() else {
                break;
            };
            staged.push(Staged {
                at,
                page: key.page,
                version,
                physical,
            });
        }
        staged
    }

    /// Writes a request's staged pages, adjacent ones in one command, and holds it until they
    /// complete.
    pub(super) fn write(&mut self, device: &mut Device, p: Pending, out: &mut Vec<StoreCommand>) {
        let mut writes = 0;
        let geometry = device.geometry;
        let adjacent = |a: &Staged, b: &Staged| {
            a.physical + 1 == b.physical && geometry.contiguous_from(a.physical) > 1
        };
        for run in p.staged.chunk_by(adjacent) {
            let data = data_of(&p.request, run);
            let token = device.io.token(IoOwner::Staged(self.next));
            out.push(StoreCommand::Disk(DiskCommand::Write {
                until: Persistence::Device,
                token,
                offset: device.geometry.page_offset(run[0].physical),
                data,
            }));
            writes += 1;
        }
        self.waiting.insert(self.next, (p, writes));
        self.next += 1;
    }
}

/// The lowest version in a page, if enough blocks have it.
fn common_version(page: &[PullBlock]) -> Option<Version> {
    let lowest = page.iter().map(|b| b.version).min()?;
    let alike = page.iter().filter(|b| b.version == lowest).count();
    (alike >= ALIKE_MIN).then_some(lowest)
}

/// The position and version of each whole page among pulled blocks.
fn whole_pages(blocks: &[PullBlock]) -> SmallVec<[(usize, Version); 4]> {
    let mut found = SmallVec::new();
    // Sorted blocks of a single layer keep their positions when canonicalized.
    let ordered = blocks
        .windows(2)
        .all(|pair| pair[0].snapshot == pair[1].snapshot && pair[0].block < pair[1].block);
    let mut at = 0;
    while ordered && at + PAGE <= blocks.len() {
        let page = &blocks[at..at + PAGE];
        let (first, last) = (page[0].block, page[PAGE - 1].block);
        let whole = first.is_multiple_of(BLOCKS_PER_PAGE as u16)
            && usize::from(last - first) == PAGE - 1
            && page.iter().all(|b| b.state == BlockState::Data);
        let version = if whole { common_version(page) } else { None };
        at += match version {
            Some(version) => {
                found.push((at, version));
                PAGE
            }
            None => 1,
        };
    }
    found
}

/// The data of some staged pages of a request; those of a write follow each other in it.
fn data_of(request: &StoreRequest, run: &[Staged]) -> SmallVec<[Bytes; 4]> {
    let mut data = SmallVec::new();
    match request {
        StoreRequest::Write { write, .. } => {
            let (start, length) = (run[0].at * BLOCK_SIZE, run.len() * PAGE_SIZE);
            slice_payload(&write.data, start, length, &mut data);
        }
        StoreRequest::PullApply { blocks, .. } => {
            let pages = run.iter().flat_map(|s| &blocks[s.at..s.at + PAGE]);
            data.extend(pages.map(|b| b.data.clone()));
        }
        _ => {}
    }
    data
}

/// Frees the staged pages that contain a rejected block.
pub(super) fn unstage_superseded(
    allocator: &mut Allocator,
    staged: &mut Vec<Staged>,
    accepted: &[bool],
) {
    let is_superseded = |s: &mut Staged| accepted[s.at..s.at + PAGE].contains(&false);
    for page in staged.extract_if(.., is_superseded) {
        allocator.release(page.physical);
    }
}

#[cfg(test)]
mod tests {
    use ashlar_proto::ids::SnapshotNumber;

    use super::*;

    /// Blocks with these versions, from a place on.
    fn merge(first: u16, versions: &[u64]) -> Vec<PullBlock> {
        let block = |(block, version): (u16, &u64)| PullBlock {
            snapshot: SnapshotNumber(0),
            block,
            state: BlockState::Data,
            version: Version::new(1, *version),
            checksum: 0,
            data: Bytes::new(),
        };
        (first..).zip(versions).map(block).collect()
    }

    #[test]
    fn a_page_is_whole_if_all_of_it_is_there_and_most_of_one_version() {
        let found = |blocks: &[PullBlock]| whole_pages(blocks).into_vec();
        let mut versions = [5; 40];
        (versions[1], versions[4], versions[6], versions[18]) = (1, 8, 9, 7);
        let most = Version::new(1, 5);
        // From block 14 on: the first whole page begins at the third place.
        assert_eq!(found(&merge(14, &versions)), [(2, most), (18, most)]);
        versions[4] = 4;
        assert_eq!(found(&merge(14, &versions)), [(18, most)], "one is older");
        let apart: Vec<u64> = (0..16).map(|i| if i % 3 == 0 { i } else { 5 }).collect();
        assert!(found(&merge(0, &apart)).is_empty());
        let mut blocks = merge(0, &[5; 32]);
        blocks[20].state = BlockState::Tombstone;
        assert_eq!(found(&blocks), [(0, most)]);
        blocks.remove(3);
        assert!(found(&blocks).is_empty());
    }
}
