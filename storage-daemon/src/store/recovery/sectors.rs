//! Loading the index from sectors: all of them, or those of the checkpoint's intent.
//!
//! Invariants:
//! - Of two data pages for one logical page and layer, the higher generation wins.
//! - A block that is both packed and in a data page stays in both. The WAL still holds it, and its
//!   write-back drops one.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use ashlar_proto::ids::Version;

use super::checkpoint::{Intent, PageOwners};
use crate::format::{
    Fingerprint, Fragment, Geometry, PAGE_SECTOR_BYTES, PackSector, PageSector, PageState, Sector,
};
use crate::store::device::Device;
use crate::store::index::replica::Replica;
use crate::store::index::sector_cache::SECTORS_PER_BLOCK;
use crate::store::index::{Index, PageKey, Slot};

/// The state of a scan.
#[derive(Default)]
pub(super) struct SectorScan {
    /// `None` for a full scan.
    intent: Option<Intent>,
    page_high_water: u32,
    /// Of the data pages in a full scan, by physical page.
    generations: Vec<u64>,
    /// The same for the few pages of an intent.
    intent_generations: BTreeMap<u32, u64>,
    corrupt: Vec<u32>,
    losers: Vec<u32>,
}

impl SectorScan {
    pub(super) fn new(page_high_water: u32, intent: Option<Intent>) -> Self {
        let generations = match intent {
            Some(_) => Vec::new(),
            None => vec![0; page_high_water as usize],
        };
        Self {
            intent,
            generations,
            page_high_water,
            ..Self::default()
        }
    }

    /// The runs of pages whose sectors must be read.
    pub(super) fn runs(&self, geometry: Geometry) -> Vec<Range<u32>> {
        let Some(intent) = &self.intent else {
            return geometry.runs(0..self.page_high_water).collect();
        };
        let firsts: BTreeSet<u32> = intent
            .pages
            .keys()
            .map(|page| page - page % SECTORS_PER_BLOCK)
            .collect();
        firsts
            .into_iter()
            .map(|first| first..first + SECTORS_PER_BLOCK)
            .collect()
    }

    pub(super) fn corrupt(&self) -> &[u32] {
        &self.corrupt
    }

    /// The owners of the intent's pages. Ends the scan.
    pub(super) fn take_owners(&mut self) -> PageOwners {
        self.intent.take().unwrap_or_default().pages
    }

    /// The slots of the replicas with a corrupt sector. `None` if a sector's owner is unknown.
    pub(super) fn victims(&self, owners: &PageOwners) -> Option<BTreeSet<Slot>> {
        let mut victims = BTreeSet::new();
        for page in &self.corrupt {
            victims.extend(owners.get(page)?);
        }
        Some(victims)
    }

    /// Pages whose sectors must be marked free.
    pub(super) fn to_fix(&self) -> impl Iterator<Item = u32> {
        self.corrupt.iter().chain(&self.losers).copied()
    }

    /// Takes the sectors of a run. `bytes` is empty if they are unreadable.
    pub(super) fn on_read(
        &mut self,
        device: &mut Device,
        index: &mut Index,
        pages: Range<u32>,
        bytes: &[u8],
    ) {
        let mut sectors = bytes.as_chunks::<PAGE_SECTOR_BYTES>().0.iter();
        for page in pages {
            let bytes = sectors.next().map_or(&[][..], |sector| sector);
            if self
                .intent
                .as_ref()
                .is_some_and(|intent| !intent.pages.contains_key(&page))
            {
                continue;
            }
            if Sector::verify(bytes, page, device.salt).is_err() {
                self.corrupt.push(page);
                continue;
            }
            device.sector_generation = device
                .sector_generation
                .max(PageSector::generation_of(bytes));
            match Sector::of_verified(bytes, page) {
                Sector::Page(sector) if sector.state == PageState::Free => {}
                Sector::Page(sector) => self.on_data_page(index, &sector),
                Sector::Pack(sector) => self.on_pack(index, &sector),
            }
        }
    }

    /// The replica and key of a fragment, unless the replica is dropped or the checkpoint has it.
    fn owner<'a>(
        &self,
        index: &'a mut Index,
        replica: u64,
        chunk: u32,
        fragment: Fragment,
    ) -> Option<(&'a mut Replica, PageKey)> {
        let key = PageKey {
            slot: *index.by_number.get(&replica)?,
            chunk,
            layer: fragment.layer,
            page: fragment.page,
        };
        let is_wanted = self
            .intent
            .as_ref()
            .is_none_or(|intent| intent.keys.contains(&key));
        Some((index.by_slot_mut(key.slot).filter(|_| is_wanted)?, key))
    }

    fn generation(&mut self, page: u32) -> &mut u64 {
        self.generations
            .get_mut(page as usize)
            .unwrap_or_else(|| self.intent_generations.entry(page).or_default())
    }

    fn on_data_page(&mut self, index: &mut Index, s: &PageSector) {
        let fragment = Fragment::data_page(s.layer.0, s.page, s.physical, &s.blocks);
        let Some((replica, key)) = self.owner(index, s.replica, s.chunk.0, fragment) else {
            return;
        };
        let mut fingerprint = Fingerprint::of_blocks(key.block(0).block, &s.blocks);
        if let Some(other) = replica.home(key) {
            if *self.generation(other) > s.generation {
                return self.losers.push(s.physical);
            }
            self.losers.push(other);
            let mut packed = replica.fragments(key);
            packed.retain(|f| f.is_packed());
            replica
                .chunks
                .of(key.chunk)
                .replace(key.layer, key.page, &packed);
            fingerprint = Fingerprint::UNKNOWN;
        }
        *self.generation(s.physical) = s.generation;
        let highest = s.blocks.iter().map(|b| b.version).max().unwrap_or_default();
        insert(replica, key.chunk, fragment, highest, fingerprint);
    }

    fn on_pack(&self, index: &mut Index, s: &PackSector) {
        for (slot, block) in s.used() {
            let fragment = Fragment::packed(s.physical, slot, block);
            if let Some((replica, _)) = self.owner(index, s.replica, block.chunk, fragment) {
                insert(
                    replica,
                    block.chunk,
                    fragment,
                    block.stored.version,
                    Fingerprint::of_block(block.block, &block.stored),
                );
            }
        }
    }
}

fn insert(
    replica: &mut Replica,
    chunk: u32,
    fragment: Fragment,
    highest: Version,
    fingerprint: Fingerprint,
) {
    replica.home_highest = replica.home_highest.max(highest);
    let chunk = replica.note(chunk, fragment.layer, highest);
    chunk.insert(fragment);
    chunk.adjust_fingerprint(fingerprint);
}
