//! Write-back planning: turns WAL records into per-page changes.
//!
//! Invariants:
//! - A superseded record is skipped. The tail passes it only after the superseding batch (at or
//!   below `wait`) is durable.
//! - Requests arrive between the planning of two batches. A page is therefore marked `allocating`
//!   together with its batch, while `wait` and tombstones are evaluated after the last batch.
//! - A block that a freed record hid stays hidden: if a later batch erased it, this pass erases it
//!   from the data page. That batch may hold only a tombstone, which hides nothing newer, and a
//!   rebuild can lower versions (R7).

use std::ops::Range;

use ashlar_proto::ids::{BLOCKS_PER_PAGE, Version};

use super::budget::TickBudget;
use super::page_plans::{Adoption, BlockPlan, Plans};
use super::policy::pages_in;
use super::{Pass, Stage};
use crate::format::{RecordKind, bits};
use crate::store::api::StoreCommand;
use crate::store::contents::Contents;
use crate::store::contents::watermarks::append_watermarks;
use crate::store::device::Device;
use crate::store::index::{BlockKey, Index, NO_PAGE, PageKey, PageRef, Place, pages_of};
use crate::store::load::Load;
use crate::store::wal::BatchInfo;

impl Pass {
    /// Continues planning, and advances the stage when done.
    pub(super) fn plan(
        &mut self,
        load: Load,
        device: &mut Device,
        contents: &mut Contents,
        budget: &mut TickBudget,
        out: &mut Vec<StoreCommand>,
    ) {
        let end = self.end;
        let mut seen = Vec::new();
        while let Some(batch) = contents.wal.batches().get(self.planned)
            && batch.sequence <= end
        {
            if !budget.try_spend(load, device, pages_in(&contents.index, batch)) {
                return;
            }
            self.plan_batch(
                &contents.index,
                &contents.wal.batches()[self.planned],
                &mut seen,
            );
            for key in seen.drain(..) {
                self.mark_unallocated(&mut contents.index, key);
            }
            self.planned += 1;
        }
        // Re-logged records may span several batches. Every superseding record so far is at or
        // below the last of them.
        self.plan_tombstones(device, contents, out);
        self.plan_repairs(contents);
        self.pages.sort();
        append_watermarks(device, contents, end, out);
        let marked = contents.wal.marker() >= end;
        if !marked {
            contents.wal.force_batch();
        }
        let open = !contents.wal.open_is_empty();
        if open {
            contents.wal.request_close();
        }
        self.wait = contents.wal.newest_sequence();
        self.stage = if marked { Stage::Place } else { Stage::Marker };
    }

    /// Plans a batch's live records and adds their pages to `seen`.
    fn plan_batch(&mut self, index: &Index, batch: &BatchInfo, seen: &mut Vec<PageKey>) {
        for record in &batch.records {
            let Some(&slot) = index.by_number.get(&record.replica) else {
                if let RecordKind::Redirect { physical, .. } = record.kind {
                    self.orphans.push(physical);
                }
                continue;
            };
            let (chunk, layer) = (record.range.chunk.0, record.layer.0);
            let key = |block| BlockKey {
                slot,
                chunk,
                layer,
                block,
            };
            match &record.kind {
                RecordKind::Watermark { .. } | RecordKind::Uncover(_) => continue,
                RecordKind::Trim | RecordKind::TrimChunks(_) => {
                    self.touched.extend(
                        record
                            .ranges()
                            .map(|(range, _)| (slot, layer, range.chunk.0)),
                    );
                }
                RecordKind::Redirect {
                    physical,
                    checksums,
                } => {
                    let page = key(record.range.first).page();
                    let current = index.pages.get(&page).map_or(NO_PAGE, |r| r.redirect);
                    if current == *physical {
                        let adopt = Adoption {
                            physical: *physical,
                            version: record.version,
                            checksums: *checksums,
                        };
                        self.pages.of(page).adopt = Some(adopt);
                        self.adopted = self.adopted.max(record.version);
                    } else if index.by_slot(slot).and_then(|r| r.home(page)) != Some(*physical) {
                        // If an interrupted pass had adopted it, it would be freed like any data
                        // page.
                        self.dead.push(*physical);
                    }
                }
                RecordKind::Data(_)
                | RecordKind::Erase
                | RecordKind::Bad
                | RecordKind::BadUnversioned => {}
            }
            // Client writes and tombstones never hide a newer version.
            let replica = index.by_slot(slot);
            let version = match record.kind {
                RecordKind::Erase => Version::ZERO,
                _ => record.version,
            };
            let hides_newer = !record.is_trim()
                && replica.is_some_and(|r| version < r.home_highest.max(self.adopted));
            for (range, _) in record.ranges() {
                let chunk = range.chunk.0;
                let mut pages = pages_of(range.first, range.end());
                if record.is_trim() {
                    pages &= replica
                        .and_then(|r| r.chunks.get(chunk))
                        .map_or(0, |c| c.occupied(layer..=layer));
                }
                for page in bits(pages).map(|page| PageKey {
                    slot,
                    chunk,
                    layer,
                    page,
                }) {
                    let Some(logged) = index.pages.get(&page) else {
                        continue;
                    };
                    let first = page.block(0).block;
                    let blocks =
                        range.first.max(first)..range.end().min(first + BLOCKS_PER_PAGE as u16);
                    seen.push(page);
                    plan_blocks(&mut self.pages, page, blocks.clone(), logged, batch);
                    if hides_newer {
                        plan_absent(
                            &mut self.pages,
                            page,
                            blocks,
                            logged,
                            (batch.sequence, self.end),
                        );
                    }
                }
            }
        }
    }

    /// Marks a page that this pass will allocate, before another write can reach it.
    fn mark_unallocated(&self, index: &mut Index, key: PageKey) {
        let replica = index.by_slot(key.slot);
        if let Some(plan) = self.pages.find(key)
            && plan.adopt.is_none()
            && replica.is_some_and(|r| plan.written() & !r.placed_blocks(key) != 0)
            && let Some(logged) = index.pages.get_mut(&key)
        {
            logged.allocating = true;
        }
    }
}

/// Plans the blocks in `range` whose newest state is in `batch`.
pub(super) fn plan_blocks(
    plans: &mut Plans,
    page: PageKey,
    range: Range<u16>,
    logged: &PageRef,
    batch: &BatchInfo,
) {
    let first = range.start % BLOCKS_PER_PAGE as u16;
    let wanted = (((1u32 << range.len()) - 1) << first) as u16;
    let (adopted, entries) = logged.of_batch(batch.sequence);
    let mut entries = entries.filter(|&(b, _)| wanted & 1 << b != 0).peekable();
    let adopted = adopted & wanted;
    if adopted == 0 && entries.peek().is_none() {
        return;
    }
    let plan = plans.of(page);
    if adopted != 0 {
        plan.adopted = (plan.adopted.0 | adopted, batch.sequence);
    }
    for (block, o) in entries {
        let (version, checksum) = (o.version, o.checksum);
        let what = match o.place {
            Place::Wal(index) => BlockPlan::Data {
                log_offset: batch.data_offset(index),
                version,
                checksum,
            },
            // Staged pages have no per-block entries.
            Place::Page(_) => continue,
            Place::Erased => BlockPlan::Erased,
            Place::Bad => BlockPlan::Bad { version, checksum },
            Place::BadUnversioned => BlockPlan::BadUnversioned { version },
        };
        // Two records of one batch can cover the same block (an erasure and its tombstone).
        if plan.blocks.iter().all(|(b, _, _)| *b != block) {
            plan.blocks.push((block, batch.sequence, what));
        }
    }
}

/// Plans the erasure of blocks in `range` that `batch` hid and a batch after `end` erased.
fn plan_absent(
    plans: &mut Plans,
    page: PageKey,
    range: Range<u16>,
    logged: &PageRef,
    (batch, end): (u64, u64),
) {
    for block in logged.erased_after(end) {
        if !range.contains(&page.block(block).block) {
            continue;
        }
        let plan = plans.of(page);
        if plan.blocks.iter().all(|(b, _, _)| *b != block) {
            plan.blocks.push((block, batch, BlockPlan::Erased));
        }
    }
}
