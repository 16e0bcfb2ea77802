//! Space allocation in write-back: a data page, or pack slots for a sparse page above a snapshot.
//!
//! Invariants:
//! - Packs take only unreserved pages, and a packed page keeps its reservation while it has overlay
//!   entries. Write-back can therefore always fall back to a data page.

use std::collections::BTreeSet;

use super::budget::TickBudget;
use super::page_plans::{BlockPlan, PagePlan};
use super::sweep::steps::apply_marks;
use super::{Kind, Pass};
use crate::format::{Fragment, bits};
use crate::store::contents::Contents;
use crate::store::device::Device;
use crate::store::index::PageKey;
use crate::store::index::packs::DENSE_BLOCKS;
use crate::store::index::sector_cache::SECTORS_PER_BLOCK;
use crate::store::load::Load;

/// A packed block takes 12 bytes of memory. A disk packs at most one per page, or this many.
const PACKED_BLOCKS_MIN: u64 = 1 << 20;

/// Whether a new pass may pack blocks.
pub(super) fn may_pack(contents: &Contents) -> bool {
    let packed = contents
        .index
        .replicas
        .iter()
        .flatten()
        .map(|r| r.packs.blocks());
    contents.index.format.has_packs()
        && packed.sum::<u64>() < PACKED_BLOCKS_MIN.max(contents.allocator.page_count().into())
}

impl Pass {
    /// Allocates space and collects the reads that the pages need. Returns false if deferred or
    /// waiting for the high-water mark.
    pub(super) fn place_pages(
        &mut self,
        load: Load,
        device: &Device,
        contents: &mut Contents,
        budget: &mut TickBudget,
    ) -> bool {
        while let Some((key, plan)) = self.pages.get_mut(self.placed) {
            if !budget.try_spend(load, device, 1) {
                return false;
            }
            let logged = contents.index.pages.get(&key);
            if let Some(page) = logged.filter(|_| self.repairs.is_empty()) {
                apply_marks(plan, page.marks);
            }
            if plan.is_settled {
                self.placed += 1;
                continue;
            }
            if logged.is_some_and(|page| page.allocating) {
                let packed = self
                    .may_pack
                    .then(|| allocate_slots(contents, key, plan, &mut self.new_packs))
                    .flatten();
                if packed
                    .or_else(|| allocate_page(contents, key, plan))
                    .is_none()
                {
                    return false;
                }
            }
            let old = contents
                .index
                .by_slot(key.slot)
                .map(|r| r.fragments(key))
                .unwrap_or_default();
            let pages = old.iter().chain(&plan.slots).map(|f| f.physical);
            let pages = pages
                .chain(plan.adopt.as_ref().map(|a| a.physical))
                .chain(plan.allocated);
            if self.kind != Kind::Copy {
                self.to_load
                    .extend(pages.map(|page| page / SECTORS_PER_BLOCK));
            }
            let offsets = plan.blocks.iter().filter_map(|(_, _, b)| match b {
                BlockPlan::Data { log_offset, .. } => Some(*log_offset),
                _ => None,
            });
            self.offsets.extend(offsets);
            self.placed += 1;
        }
        true
    }
}

fn allocate_page(contents: &mut Contents, key: PageKey, plan: &mut PagePlan) -> Option<()> {
    let logged = contents.index.pages.get_mut(&key)?;
    plan.allocated = Some(match logged.reserved {
        true => contents.allocator.allocate_reserved()?,
        false => contents.allocator.allocate_unreserved()?,
    });
    logged.reserved = false;
    Some(())
}

/// `None` if the page is not sparse, or no pack has room.
fn allocate_slots(
    contents: &mut Contents,
    key: PageKey,
    plan: &mut PagePlan,
    new_packs: &mut BTreeSet<u32>,
) -> Option<()> {
    let logged = contents
        .index
        .pages
        .get(&key)
        .filter(|page| page.reserved)?
        .written();
    let replica = contents
        .index
        .by_slot_mut(key.slot)
        .filter(|r| r.is_above_snapshot(key.layer))?;
    let packed = replica.placed_blocks(key);
    let new = plan.written() & !packed;
    if (packed | new | logged).count_ones() >= DENSE_BLOCKS {
        return None;
    }
    if replica.packs.free_slots() < new.count_ones().into() {
        let physical = contents.allocator.allocate_unreserved()?;
        replica.packs.add(physical, 0);
        new_packs.insert(physical);
    }
    let slots = bits(new).map_while(|index| {
        let (physical, slot) = replica.packs.allocate()?;
        Some(Fragment {
            page: key.page,
            layer: key.layer,
            slot,
            blocks: 1 << index,
            physical,
        })
    });
    plan.slots = slots.collect();
    Some(())
}
