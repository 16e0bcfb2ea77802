//! The rewrite of one page: its new blocks, their data writes and their cached sectors.
//!
//! Invariants:
//! - Only blocks that the WAL holds change place. They go to the data page if there is one.
//! - A block keeps its pack slot while a later record counts on it, even if it is erased. That
//!   record hides it.

use ashlar_platform::mutants::{PlantedBug, planted};
use ashlar_proto::ids::{ChunkIndex, SnapshotNumber, Version};
use ashlar_proto::wire::block_checksum;
use bytes::Bytes;
use smallvec::smallvec;

use super::page_plans::{BlockPlan, PagePlan};
use super::{Outcome, Pass};
use crate::format::{
    CheckpointChange, CheckpointEntry, Fingerprint, Fragment, PackSector, PackedBlock, PageBlock,
    PageSector, PageState, Sector, StoredState, bits,
};
use crate::store::contents::Contents;
use crate::store::damage::{DATA_IN_PLACE, casts_doubt};
use crate::store::device::Device;
use crate::store::index::replica::{Fragments, Replica};
use crate::store::index::sector_cache::{SectorCache, block_in, data_page_in};
use crate::store::index::{PAGE, PageKey, Rewrite};

/// A logical page during its rewrite. Arrays are by block.
#[derive(Default)]
struct Draft {
    blocks: [PageBlock; PAGE],
    /// `None` for a block in the data page.
    slots: [Option<Fragment>; PAGE],
    /// The data to write.
    data: [Option<Bytes>; PAGE],
}

impl Draft {
    /// Reads the page from its fragments, and returns their fingerprint too.
    fn load(
        cache: &mut SectorCache,
        replica: &Replica,
        key: PageKey,
        fragments: &[Fragment],
        bound: Version,
    ) -> (Self, Fingerprint) {
        let (mut draft, mut sum) = (Self::default(), Fingerprint::default());
        for &fragment in fragments {
            let sector = cache.verified(fragment.physical).ok().flatten();
            let owner = (replica.header.replica, key.chunk);
            if fragments.len() == 1
                && let Some(blocks) = sector.and_then(|bytes| data_page_in(bytes, owner, fragment))
            {
                draft.blocks = blocks;
                return (draft, Fingerprint::of_blocks(key.block(0).block, &blocks));
            }
            for index in bits(fragment.blocks) {
                let read = sector.and_then(|bytes| block_in(bytes, owner, fragment, index));
                sum = sum
                    + read.map_or(Fingerprint::UNKNOWN, |b| {
                        Fingerprint::of_block(key.block(index).block, &b)
                    });
                let (block, at) = (
                    read.unwrap_or_else(|| lost_block(bound, sector.is_none())),
                    usize::from(index),
                );
                if draft.blocks[at].state == StoredState::Absent
                    || block.version > draft.blocks[at].version
                {
                    draft.blocks[at] = block;
                    draft.slots[at] = fragment.is_packed().then_some(fragment);
                }
            }
        }
        (draft, sum)
    }

    fn apply_tombstones(&mut self, replica: &Replica, key: PageKey, plan: &PagePlan) {
        for e in &plan.tombstones {
            for (at, block) in (key.block(0).block..).zip(0..PAGE) {
                if !(e.first..e.end).contains(&at) {
                    continue;
                }
                if self.blocks[block].version < e.version {
                    (self.blocks[block], self.data[block]) = (PageBlock::default(), None);
                } else if self.blocks[block].state == StoredState::BadUnversioned
                    && casts_doubt(replica, e.version)
                {
                    self.blocks[block].checksum = 0;
                }
            }
        }
    }

    /// What a pack slot of this page will hold.
    fn packed_in(&self, key: PageKey, fragment: Fragment) -> Option<PackedBlock> {
        let at = fragment.blocks.trailing_zeros() as usize;
        let stored = self.blocks[at];
        let block = PackedBlock {
            chunk: key.chunk,
            layer: key.layer,
            block: key.block(at as u8).block,
            stored,
        };
        (self.slots[at] == Some(fragment) && stored.state != StoredState::Absent).then_some(block)
    }

    /// What the data page will hold.
    fn unpacked(&self) -> [PageBlock; PAGE] {
        std::array::from_fn(|at| {
            if self.slots[at].is_none() {
                self.blocks[at]
            } else {
                PageBlock::default()
            }
        })
    }
}

impl Pass {
    pub(super) fn build_page(
        &mut self,
        device: &mut Device,
        contents: &mut Contents,
        key: PageKey,
        plan: &PagePlan,
    ) {
        let Contents { index, cache, .. } = contents;
        let Some(replica) = index.by_slot(key.slot) else {
            return;
        };
        let old = replica.fragments(key);
        let old_home = old.iter().find(|f| !f.is_packed()).map(|f| f.physical);
        let home = plan
            .adopt
            .as_ref()
            .map(|a| a.physical)
            .or(old_home)
            .or(plan.allocated);
        let slots: Fragments = old
            .iter()
            .chain(&plan.slots)
            .copied()
            .filter(Fragment::is_packed)
            .collect();
        if home.is_none() && slots.is_empty() {
            return;
        }
        let bound = self.stored_before(replica);
        let (mut draft, before) = Draft::load(cache, replica, key, &old, bound);
        let stored = draft.blocks;
        self.apply_records(
            device,
            &mut draft,
            plan,
            if home.is_some() { &[] } else { &slots },
        );
        draft.apply_tombstones(replica, key, plan);
        if home.is_none()
            && !planted(PlantedBug::PackSlotFreedEarly)
            && let Some(logged) = index.pages.get(&key)
        {
            let later = bits(logged.written())
                .filter(|at| logged.get(*at).is_some_and(|o| o.batch > self.end));
            for at in later.map(usize::from) {
                if draft.blocks[at].state == StoredState::Absent {
                    draft.blocks[at] = stored[at];
                }
            }
        }
        self.has_packs |= !slots.is_empty();
        let first = key.block(0).block;
        // With several fragments, `before` also covers hidden blocks.
        let after = match old.len() == 1 && before != Fingerprint::UNKNOWN {
            true => before.after_change(first, &stored, &draft.blocks),
            false => Fingerprint::of_blocks(first, &draft.blocks),
        };
        if plan.adopt.is_none()
            && plan.blocks.is_empty()
            && after == before
            && draft.blocks == stored
        {
            return;
        }
        self.queue_data(device, &mut draft, home);
        if let Some(physical) = old_home.filter(|_| old_home == home) {
            cache.working_set.on_overwrite(physical);
        }

        device.sector_generation += 1;
        let difference = match planted(PlantedBug::FingerprintKept) {
            false => after - before,
            true => Fingerprint::default(),
        };
        let mut outcome = Outcome::new(key, difference);
        for physical in home
            .into_iter()
            .chain(old_home.filter(|old| Some(*old) != home))
        {
            let blocks = if Some(physical) == home {
                draft.unpacked()
            } else {
                Default::default()
            };
            let fragment = Fragment::data_page(key.layer, key.page, physical, &blocks);
            outcome.push(fragment, fragment.blocks != 0);
            self.put_sector(
                device,
                cache,
                &page_sector(device, replica, key, physical, blocks),
            );
        }
        for fragment in slots {
            let block = draft.packed_in(key, fragment);
            outcome.push(fragment, block.is_some());
            self.put_slot(device, cache, replica, fragment, block.unwrap_or_default());
        }

        let highest = draft
            .blocks
            .iter()
            .map(|b| b.version)
            .max()
            .unwrap_or(Version::ZERO);
        let change = CheckpointChange::Page {
            layer: key.layer,
            page: key.page,
            highest,
            before,
            after,
        };
        let fragments = outcome.fragments.clone();
        self.intent.get_or_insert_default().push(&CheckpointEntry {
            replica: replica.header.replica,
            chunk: key.chunk,
            change,
            fragments,
        });
        let unpacked = outcome.vacated.iter().fold(0, |all, f| all | f.blocks);
        index.rewrites.insert(key, Rewrite { before, unpacked });
        if let Some(replica) = index.by_slot_mut(key.slot) {
            replica.home_highest = replica.home_highest.max(highest);
        }
        self.outcomes.push_back(outcome);
    }

    /// Bounds the versions in the sectors that this pass has not changed. Its own pages must not
    /// count, or a lost block could seem newer than a tombstone of this pass.
    fn stored_before(&mut self, replica: &Replica) -> Version {
        let known = self.stored_before.filter(|(slot, _)| *slot == replica.slot);
        let first = (replica.slot, replica.home_highest);
        self.stored_before.insert(known.unwrap_or(first)).1
    }

    /// Applies the planned records. A block goes to its slot among `slots`, or to the data page.
    fn apply_records(
        &self,
        device: &mut Device,
        draft: &mut Draft,
        plan: &PagePlan,
        slots: &[Fragment],
    ) {
        let block = |state, version, checksum| PageBlock {
            version,
            checksum,
            state,
        };
        if let Some(adopted) = &plan.adopt {
            draft.blocks = adopted
                .checksums
                .map(|checksum| block(StoredState::Data, adopted.version, checksum));
            draft.slots = [None; PAGE];
        }
        for &(index, _, what) in &plan.blocks {
            let at = usize::from(index);
            draft.slots[at] = slots.iter().copied().find(|f| f.has(index));
            draft.blocks[at] = match what {
                BlockPlan::Erased => PageBlock::default(),
                BlockPlan::Copied { version, checksum } => {
                    block(StoredState::Data, version, checksum)
                }
                BlockPlan::Bad { version, checksum } => block(StoredState::Bad, version, checksum),
                BlockPlan::BadUnversioned { version } => {
                    block(StoredState::BadUnversioned, version, 0)
                }
                BlockPlan::Data {
                    log_offset,
                    version,
                    checksum,
                } => {
                    draft.data[at] = self
                        .data_at(log_offset)
                        .filter(|d| block_checksum(d) == checksum);
                    let is_lost = draft.data[at].is_none();
                    device.stats.checksum_errors += u64::from(is_lost);
                    block(
                        if is_lost {
                            StoredState::Bad
                        } else {
                            StoredState::Data
                        },
                        version,
                        checksum,
                    )
                }
            };
        }
    }

    /// Queues the data writes.
    fn queue_data(&mut self, device: &Device, draft: &mut Draft, home: Option<u32>) {
        for (index, (data, slot)) in (0..).zip(draft.data.iter_mut().zip(draft.slots)) {
            let Some(data) = data.take() else { continue };
            let place = slot
                .map(|f| (f.physical, f.slot))
                .or(home.map(|physical| (physical, index)));
            let (physical, slot) =
                place.expect("placement gives every logged block a page or a slot");
            self.queue_block(device.geometry.block_offset(physical, slot), data);
        }
    }

    /// Adjacent blocks share a write.
    pub(super) fn queue_block(&mut self, offset: u64, data: Bytes) {
        match self.writes.back_mut() {
            Some((start, run)) if *start + (run.len() * data.len()) as u64 == offset => {
                run.push(data)
            }
            _ => self.writes.push_back((offset, smallvec![data])),
        }
    }

    fn put_slot(
        &mut self,
        device: &Device,
        cache: &mut SectorCache,
        replica: &Replica,
        fragment: Fragment,
        block: PackedBlock,
    ) {
        let mut pack = self.load_pack(cache, replica, fragment.physical);
        if std::mem::replace(&mut pack.slots[usize::from(fragment.slot)], block) == block
            && pack.generation != 0
        {
            return;
        }
        pack.generation = device.sector_generation;
        let sector = match pack.used().count() {
            0 => Sector::Page(PageSector::free(pack.physical, pack.generation)),
            _ => Sector::Pack(pack),
        };
        self.put_sector(device, cache, &sector);
    }

    /// The sector of one of a replica's packs. It has generation 0 if the disk does not have it.
    fn load_pack(
        &mut self,
        cache: &mut SectorCache,
        replica: &Replica,
        physical: u32,
    ) -> PackSector {
        let mut pack = PackSector {
            physical,
            replica: replica.header.replica,
            ..PackSector::default()
        };
        if self.new_packs.remove(&physical) {
            return pack;
        }
        let sector = cache.verified(physical).ok().flatten();
        match sector.map(|bytes| Sector::of_verified(bytes, physical)) {
            Some(Sector::Pack(found)) if found.replica == pack.replica => return found,
            // This pass has emptied it.
            _ if self.dirty.contains(&physical) => {}
            _ => self.mark_lost(replica, &mut pack, sector.is_none()),
        }
        pack
    }

    /// Replaces a corrupt or stale pack sector. Its blocks must stay marked as lost, or older layers
    /// would show through. Only the index knows them.
    fn mark_lost(&mut self, replica: &Replica, pack: &mut PackSector, is_corrupt: bool) {
        let bound = self.stored_before(replica);
        for (chunk, stored) in replica.chunks.iter() {
            for Fragment {
                page,
                layer,
                slot,
                blocks,
                ..
            } in stored
                .all_fragments()
                .filter(|f| f.physical == pack.physical)
            {
                let block = u16::from(page) * PAGE as u16 + blocks.trailing_zeros() as u16;
                pack.slots[usize::from(slot)] = PackedBlock {
                    chunk,
                    layer,
                    block,
                    stored: lost_block(bound, is_corrupt),
                };
                let unknown = Fingerprint::UNKNOWN;
                stored.set_fingerprint(unknown);
                self.intent.get_or_insert_default().push(&CheckpointEntry {
                    replica: pack.replica,
                    chunk,
                    change: CheckpointChange::Page {
                        layer,
                        page,
                        highest: replica.home_highest,
                        before: unknown,
                        after: unknown,
                    },
                    fragments: stored
                        .fragments(page, layer..=layer)
                        .filter(|f| f.blocks != 0)
                        .collect(),
                });
            }
        }
    }

    fn put_sector(&mut self, device: &Device, cache: &mut SectorCache, sector: &Sector) {
        cache.update(sector, device.salt);
        self.dirty.insert(sector.physical());
    }
}

/// Stands for a block whose sector is corrupt, or else stale. The write of a stale sector was lost,
/// and perhaps that of the data too.
fn lost_block(bound: Version, is_corrupt: bool) -> PageBlock {
    PageBlock {
        version: bound,
        checksum: if is_corrupt { DATA_IN_PLACE } else { 0 },
        state: StoredState::BadUnversioned,
    }
}

fn page_sector(
    device: &Device,
    replica: &Replica,
    key: PageKey,
    physical: u32,
    blocks: [PageBlock; PAGE],
) -> Sector {
    let sector = PageSector {
        state: PageState::Owned,
        physical,
        replica: replica.header.replica,
        volume: replica.header.volume,
        chunk: ChunkIndex(key.chunk),
        layer: SnapshotNumber(key.layer),
        page: key.page,
        generation: device.sector_generation,
        blocks,
    };
    Sector::Page(if sector.is_empty() {
        PageSector::free(physical, sector.generation)
    } else {
        sector
    })
}
