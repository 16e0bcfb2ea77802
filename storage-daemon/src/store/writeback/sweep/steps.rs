//! The work of a sweep's steps on single pages (docs/internals/store.md, SW2 to SW7).
//!
//! Invariant: a step changes only blocks that a durable WAL record hides.

use ashlar_platform::mutants::Mutant;
use ashlar_proto::ids::BLOCKS_PER_PAGE;
use ashlar_proto::wire::block_checksum;

use crate::format::{Fragment, RecordKind, bits};
use crate::store::contents::Contents;
use crate::store::device::Device;
use crate::store::index::sector_cache::data_page_in;
use crate::store::index::{Index, Marks, NO_PAGE, PageKey, pages_of};
use crate::store::load::Load;
use crate::store::wal::BatchInfo;
use crate::store::writeback::budget::TickBudget;
use crate::store::writeback::page_plans::{BlockPlan, PagePlan};
use crate::store::writeback::plan::plan_blocks;
use crate::store::writeback::{Pass, Stage};

impl Pass {
    /// Continues to plan the plain blocks of its batches.
    pub(in crate::store::writeback) fn plan_copy(
        &mut self,
        load: Load,
        device: &Device,
        contents: &Contents,
        budget: &mut TickBudget,
    ) {
        while let Some(batch) = contents.wal.batches().get(self.planned)
            && batch.sequence <= self.end
        {
            if !budget.try_spend(load, device, batch.records.len()) {
                return;
            }
            self.plan_plain(&contents.index, batch);
            self.planned += 1;
        }
        self.pages.sort();
        self.stage = Stage::Place;
    }

    fn plan_plain(&mut self, index: &Index, batch: &BatchInfo) {
        for record in &batch.records {
            let slot = match (&record.kind, index.by_number.get(&record.replica)) {
                (RecordKind::Watermark { .. }, _) | (_, None) => continue,
                (RecordKind::Data(_), Some(slot)) => *slot,
                _ => {
                    self.left_to_passes += 1;
                    continue;
                }
            };
            let (range, chunk, layer) = (record.range, record.range.chunk.0, record.layer.0);
            for page in bits(pages_of(range.first, range.end())) {
                let key = PageKey {
                    slot,
                    chunk,
                    layer,
                    page,
                };
                if let Some(logged) = index.pages.get(&key)
                    && (logged.redirect == NO_PAGE || Mutant::SweepsRedirected.is_active())
                    && sole_data_page(index, key).is_some()
                {
                    let first = key.block(0).block;
                    let blocks =
                        range.first.max(first)..range.end().min(first + BLOCKS_PER_PAGE as u16);
                    plan_blocks(&mut self.pages, key, blocks, logged, batch);
                } else {
                    self.left_to_passes += 1;
                }
            }
        }
    }

    /// Queues the writes of a page's intact blocks, and drops the others from the plan.
    pub(in crate::store::writeback) fn copy_page(
        &mut self,
        device: &Device,
        index: &Index,
        key: PageKey,
        plan: &mut PagePlan,
    ) {
        let home = sole_data_page(index, key);
        plan.blocks.sort_unstable_by_key(|(block, ..)| *block);
        plan.blocks.retain(|&mut (block, _, what)| {
            if let BlockPlan::Data {
                log_offset,
                checksum,
                ..
            } = what
                && let Some((home, data)) = home.zip(self.data_at(log_offset))
                && block_checksum(&data) == checksum
            {
                self.queue_block(device.geometry.block_offset(home.physical, block), data);
                return true;
            }
            Mutant::MarksUnverified.is_active()
        });
    }

    /// Continues to plan the copied blocks of its pages.
    pub(in crate::store::writeback) fn plan_settle(
        &mut self,
        load: Load,
        device: &Device,
        index: &Index,
        budget: &mut TickBudget,
    ) {
        while let Some(&(_, key)) = self.swept.get(self.planned) {
            if !budget.try_spend(load, device, 1) {
                return;
            }
            self.planned += 1;
            if let Some(logged) = index.pages.get(&key).filter(|page| page.marks.copied != 0) {
                let blocks = bits(logged.marks.copied).filter_map(|block| {
                    let entry = logged.get(block)?;
                    let (version, checksum) = (entry.version, entry.checksum);
                    Some((block, entry.batch, BlockPlan::Copied { version, checksum }))
                });
                self.pages.of(key).blocks = blocks.collect();
            }
        }
        self.stage = Stage::Place;
    }
}

/// The data page of a page that has no other fragment in its layer.
fn sole_data_page(index: &Index, key: PageKey) -> Option<Fragment> {
    match index.by_slot(key.slot)?.fragments(key)[..] {
        [fragment] if !fragment.is_packed() && fragment.blocks != 0 => Some(fragment),
        _ => None,
    }
}

/// Whether the cached sector of a plain page is what the index expects.
pub(crate) fn has_intact_sector(
    Contents { index, cache, .. }: &mut Contents,
    key: PageKey,
) -> bool {
    let Some((replica, home)) = index.by_slot(key.slot).zip(sole_data_page(index, key)) else {
        return false;
    };
    let (sector, owner) = (
        cache.verified(home.physical),
        (replica.header.replica, key.chunk),
    );
    matches!(sector, Ok(Some(bytes)) if data_page_in(bytes, owner, home).is_some())
}

/// Marks the planned blocks that no record has replaced. Returns the page and its physical number.
pub(crate) fn mark_copied(
    index: &mut Index,
    key: PageKey,
    plan: &PagePlan,
) -> Option<(u32, PageKey)> {
    let logged = index.pages.get_mut(&key)?;
    for &(block, batch, _) in &plan.blocks {
        if logged.get(block).is_some_and(|entry| entry.batch == batch)
            || Mutant::MarksSuccessor.is_active()
        {
            logged.marks.copied |= 1 << block;
        }
    }
    Some((sole_data_page(index, key)?.physical, key))
}

/// Ends the rewrite of a page. Its step planned every block that is still marked as copied.
pub(crate) fn mark_settled(index: &mut Index, key: PageKey) {
    index.rewrites.remove(&key);
    if let Some(logged) = index.pages.get_mut(&key) {
        logged.marks.settled = logged.marks.copied;
    }
}

/// Takes what a sweep has done out of a page's plan.
#[inline]
pub(crate) fn apply_marks(plan: &mut PagePlan, marks: Marks) {
    if marks.copied == 0 {
        return;
    }
    let settled = if Mutant::SkipsCopied.is_active() {
        marks.copied
    } else {
        marks.settled
    };
    plan.is_settled = plan.tombstones.is_empty();
    for (block, _, what) in &mut plan.blocks {
        plan.is_settled &= settled & 1 << *block != 0;
        if let BlockPlan::Data {
            version, checksum, ..
        } = *what
            && marks.copied & 1 << *block != 0
        {
            *what = BlockPlan::Copied { version, checksum };
        }
    }
}
