//! Tombstones in write-back. Those of freed records are purged, or moved to the tombstone table. A
//! disk without a table, or without a page for it, logs them again.
//!
//! Invariants:
//! - A pass erases the blocks under its tombstones from every layer of their class.
//! - Planning gives a kept tombstone its new backing. A purged one stays until the pass finishes.
//! - The table gets all pending removals or none, so one WAL sequence tells which `Uncover` records
//!   it includes. The records that caused them are at or below `wait`.
//! - A run is logged again as one record, so `Trims::logged` bounds the records.

use std::collections::BTreeSet;

use ashlar_platform::mutants::{PlantedBug, planted};
use smallvec::smallvec;

use super::Pass;
use super::purge::Verdict;
use crate::format::{ENTRY_BYTES, bits};
use crate::store::api::StoreCommand;
use crate::store::contents::Contents;
use crate::store::device::Device;
use crate::store::index::reviews::ReviewAt;
use crate::store::index::tombstones::{Extent, STORED};
use crate::store::index::trims::RUN_CHUNKS;
use crate::store::index::{Index, PageKey, Slot};
use crate::store::tombstones::records::RecordList;

/// A pass reviews spans until it has seen so many chunks, and pages beneath their tombstones.
const REVIEW_COST_MAX: u32 = 8192;

/// The tombstones of one layer of a chunk: (slot, layer, chunk).
pub(super) type TrimKey = (Slot, u32, u32);

impl Pass {
    /// Decides on the tombstones of the freed records, and on stored ones that are due for review.
    pub(super) fn plan_tombstones(
        &mut self,
        device: &mut Device,
        contents: &mut Contents,
        out: &mut Vec<StoreCommand>,
    ) {
        let reviewed = self.select_reviews(&mut contents.index);
        self.touched.extend(&reviewed);
        let (index, superblock) = (&contents.index, &device.superblock);
        let decide =
            |key: &TrimKey| Verdict::of(index, superblock, *key, self.end, reviewed.contains(key));
        let verdicts: Vec<Verdict> = self.touched.iter().filter_map(decide).collect();
        for verdict in &verdicts {
            self.erase_beneath(index, verdict);
        }
        if !(index.format.has_tombstone_table() && self.store(device, contents, &verdicts)) {
            self.relog(device, contents, &verdicts, out);
        }
    }

    /// The stored tombstones that are due, and those that a freed record may have superseded.
    fn select_reviews(&self, index: &mut Index) -> BTreeSet<TrimKey> {
        let mut keys = BTreeSet::new();
        for &(slot, own, chunk) in &self.touched {
            if let Some(replica) = index.by_slot(slot) {
                let class = replica.trims.of(chunk, replica.class_of(own));
                let others = class
                    .filter(|(layer, list)| *layer != own && list.iter().any(Extent::is_stored));
                keys.extend(others.map(|(layer, _)| (slot, layer, chunk)));
            }
        }
        let mut cost = 0;
        for replica in index.replicas.iter_mut().flatten() {
            let now = replica.review_time();
            while cost < REVIEW_COST_MAX
                && let Some(span) = replica.trims.reviews.pop_due(now)
            {
                cost += 1;
                for (layer, chunk) in replica.trims.stored_in(span) {
                    let stored = replica.chunks.get(chunk);
                    let pages = stored.map_or(0, |c| c.occupied(replica.class_of(layer)));
                    cost += 1 + pages.count_ones();
                    keys.insert((replica.slot, layer, chunk));
                }
            }
        }
        keys
    }

    /// Adds the tombstones to every page beneath them.
    fn erase_beneath(&mut self, index: &Index, verdict: &Verdict) {
        let (slot, own, chunk) = verdict.key;
        let found = index.by_slot(slot);
        let Some((replica, stored)) = found.and_then(|r| Some((r, r.chunks.get(chunk)?))) else {
            return;
        };
        let class = replica.class_of(own);
        let occupied = stored.occupied(class.clone());
        // The pass that stored a tombstone has applied it to its own layer.
        let kept = verdict.kept.iter().map(|e| (e, e.is_stored()));
        for (e, skips_own) in kept.chain(verdict.purged.iter().map(|e| (e, false))) {
            for page in bits(e.pages() & occupied) {
                for layer in stored.layers_of(page, class.clone()) {
                    let key = PageKey {
                        slot,
                        chunk,
                        layer,
                        page,
                    };
                    let exists = replica.placed_blocks(key) != 0 || self.pages.find(key).is_some();
                    if exists && !(skips_own && layer == own) {
                        self.pages.of(key).tombstones.push(*e);
                    }
                }
            }
        }
    }

    /// Queues the table's writes. Returns false, and changes no tombstone, if it lacks pages.
    fn store(&mut self, device: &Device, contents: &mut Contents, verdicts: &[Verdict]) -> bool {
        let Contents {
            index,
            allocator,
            table,
            wal,
            ..
        } = contents;
        let mut list = RecordList::new(true);
        if index.stored_tombstones() == 0 {
            table.clear();
            index.clear_removals();
        }
        for replica in index.replicas.iter().flatten() {
            let removals = replica.trims.removals();
            for (layer, chunk, e) in removals.filter(|_| !planted(PlantedBug::TableKeepsRemoved)) {
                list.uncover((replica.header.replica, layer, chunk), e);
            }
        }
        for verdict in verdicts {
            let at = (verdict.replica, verdict.key.1, verdict.key.2);
            for e in verdict.purged.iter().filter(|e| e.is_stored()) {
                list.uncover(at, e);
            }
            for e in verdict.kept.iter().filter(|e| !e.is_stored()) {
                list.trim(at, e);
            }
        }
        if !table.make_room(allocator, list.records.len()) {
            return false;
        }
        index.clear_removals();
        for verdict in verdicts {
            let (slot, layer, chunk) = verdict.key;
            // `finish` forgets the tombstones of the freed batches.
            index.edit_tombstones(slot, chunk, layer, |list| {
                list.rebase(|e| match (has(&verdict.kept, e), has(&verdict.purged, e)) {
                    (true, _) => STORED,
                    (_, true) => self.end,
                    _ => e.batch,
                })
            });
            schedule_review(index, verdict, verdict.review);
        }
        if index.stored_tombstones() == 0 {
            table.clear();
        } else {
            let sequence = wal.newest_sequence();
            let writes = table.append(device, (index, allocator), list.records, sequence);
            let writes = writes.into_iter().map(|(at, block)| (at, smallvec![block]));
            self.writes.extend(writes);
        }
        true
    }

    /// Logs the kept tombstones and the pending removals of the freed records again. Stored
    /// tombstones stay as they are.
    fn relog(
        &self,
        device: &mut Device,
        contents: &mut Contents,
        verdicts: &[Verdict],
        out: &mut Vec<StoreCommand>,
    ) {
        let Contents { index, wal, .. } = contents;
        let mut list = RecordList::new(index.format.has_chunk_trims());
        for verdict in verdicts {
            for e in verdict.kept.iter().filter(|e| !e.is_stored()) {
                list.trim((verdict.replica, verdict.key.1, verdict.key.2), e);
            }
            if verdict.kept.iter().any(Extent::is_stored) {
                schedule_review(index, verdict, verdict.review);
            }
            if verdict.purged.iter().any(Extent::is_stored) {
                schedule_review(index, verdict, Some(ReviewAt::Wake));
            }
        }
        for replica in index.replicas.iter().flatten() {
            let removals = replica.trims.removals();
            for (layer, chunk, e) in removals.filter(|(_, _, e)| e.batch <= self.end) {
                list.uncover((replica.header.replica, layer, chunk), e);
            }
        }
        let chunk_of = |r: &crate::format::Record| (r.replica, r.layer, r.range.chunk, r.is_trim());
        // The ranges of a chunk go to one batch, so that adjacent ones can join.
        for records in list.records.chunk_by(|a, b| chunk_of(a) == chunk_of(b)) {
            wal.make_room_for(device, records.len() * ENTRY_BYTES + 8, out);
            let (first, batch) = (&records[0], wal.next_sequence());
            let (slot, layer) = (index.by_number[&first.replica], first.layer.0);
            let is_listed = |e: &Extent| {
                let found = records.binary_search_by_key(&e.first, |r| r.range.first);
                found.is_ok()
            };
            let backing = |e: &Extent| if is_listed(e) { batch } else { e.batch };
            for chunk in first.ranges().map(|(range, _)| range.chunk.0) {
                if first.is_trim() {
                    index.edit_tombstones(slot, chunk, layer, |list| list.rebase(backing));
                } else {
                    index.edit_trims(slot, |trims| {
                        trims.edit_removals(chunk, layer, |list| list.rebase(backing))
                    });
                }
            }
            records.iter().for_each(|record| wal.push(record.clone()));
        }
    }
}

/// Whether a list in block order has a tombstone.
fn has(list: &[Extent], e: &Extent) -> bool {
    list.binary_search_by_key(&e.first, |e| e.first).is_ok()
}

fn schedule_review(index: &mut Index, verdict: &Verdict, at: Option<ReviewAt>) {
    let (slot, _, chunk) = verdict.key;
    if let Some((replica, at)) = index.by_slot_mut(slot).zip(at) {
        replica.trims.reviews.schedule(chunk / RUN_CHUNKS, at);
    }
}
