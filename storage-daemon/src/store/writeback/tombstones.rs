//! Tombstones in write-back. They exist only in the WAL, so those of freed records are either
//! purged or logged again.
//!
//! Invariants:
//! - A pass erases the blocks under its tombstones from every layer of their class.
//! - R9 allows purging a tombstone that is at or below `forget_below` and hides nothing that
//!   outlives the pass.
//! - A tombstone under a newer one of its class is redundant.
//! - A run is logged again as one record, so `Trims::len` bounds the records.

use ashlar_platform::planted::{PlantedBug, planted};
use ashlar_proto::ids::{BLOCKS_PER_CHUNK, BlockRange, ChunkIndex, Epoch, SnapshotNumber, Version};
use smallvec::SmallVec;

use super::Pass;
use crate::format::{ENTRY_BYTES, Record, RecordKind, Superblock, bits};
use crate::store::api::StoreCommand;
use crate::store::contents::Contents;
use crate::store::device::Device;
use crate::store::index::chunk::ALL_LAYERS;
use crate::store::index::replica::Replica;
use crate::store::index::tombstones::Extent;
use crate::store::index::trims::RUN_CHUNKS;
use crate::store::index::{Index, PageKey};

/// The tombstones of one layer of a chunk: (slot, layer, chunk).
pub(super) type TrimKey = (u32, u32, u32);

impl Pass {
    /// Adds the tombstones of the freed records to every page beneath them.
    pub(super) fn plan_tombstones(&mut self, index: &Index) {
        for &(slot, layer, chunk) in &self.touched {
            let Some(replica) = index.by_slot(slot) else {
                continue;
            };
            let (Some(stored), Some(list)) =
                (replica.chunks.get(chunk), replica.trims.get(chunk, layer))
            else {
                continue;
            };
            let class = replica.class_of(layer);
            let occupied = stored.occupied(class.clone());
            let freed = list.iter().filter(|e| e.batch <= self.end);
            for (e, page) in
                freed.flat_map(|e| bits(e.pages() & occupied).map(move |page| (e, page)))
            {
                for layer in stored.layers_of(page, class.clone()) {
                    let key = PageKey {
                        slot,
                        chunk,
                        layer,
                        page,
                    };
                    if replica.placed_blocks(key) != 0 || self.pages.find(key).is_some() {
                        self.pages.of(key).tombstones.push(*e);
                    }
                }
            }
        }
    }

    /// Logs the tombstones again that cannot be purged yet.
    pub(super) fn relog_tombstones(
        &self,

        device: &mut Device,
        contents: &mut Contents,
        out: &mut Vec<StoreCommand>,
    ) {
        let touched: Vec<TrimKey> = self.touched.iter().copied().collect();
        let span_of = |&(slot, layer, chunk): &TrimKey| (slot, layer, chunk / RUN_CHUNKS);
        for span in touched.chunk_by(|a, b| span_of(a) == span_of(b)) {
            let (slot, layer, _) = span[0];
            let mut runs = Vec::new();
            for &key in span {
                let records = self.kept_tombstones(&contents.index, &device.superblock, key);
                match &records[..] {
                    [] => {}
                    [whole]
                        if contents.index.format_2
                            && u32::from(whole.range.count) == BLOCKS_PER_CHUNK =>
                    {
                        join(&mut runs, whole)
                    }
                    _ => {
                        contents
                            .wal
                            .make_room_for(device, records.len() * ENTRY_BYTES, out);
                        let batch = contents.wal.next_sequence();
                        let is_kept = |e: &Extent| {
                            records
                                .binary_search_by_key(&e.first, |r| r.range.first)
                                .is_ok()
                        };
                        contents.index.edit_tombstones(slot, key.2, layer, |list| {
                            list.rebase(self.end, batch, is_kept)
                        });
                        records
                            .into_iter()
                            .for_each(|record| contents.wal.push(record));
                    }
                }
            }
            for run in runs {
                contents.wal.make_room_for(device, run.encoded_bytes(), out);
                let batch = contents.wal.next_sequence();
                for (range, _) in run.ranges() {
                    contents
                        .index
                        .edit_tombstones(slot, range.chunk.0, layer, |list| {
                            list.rebase(self.end, batch, |_| true)
                        });
                }
                contents.wal.push(run);
            }
        }
    }

    /// A record for each tombstone of a freed record that must stay, in block order.
    fn kept_tombstones(
        &self,
        index: &Index,
        superblock: &Superblock,
        key: TrimKey,
    ) -> SmallVec<[Record; 1]> {
        let (slot, layer, chunk) = key;
        let Some((replica, list)) = index
            .by_slot(slot)
            .and_then(|r| Some((r, r.trims.get(chunk, layer)?)))
        else {
            return SmallVec::new();
        };
        // A rebuild may still deliver older blocks to this replica or its ancestors.
        let below = match replica.header.rebuild_epoch {
            Epoch(0) if !index.inherits_unsettled(slot, ChunkIndex(chunk), superblock) => {
                replica.forget_below
            }
            _ => Version::ZERO,
        };
        // Classes above count as well: until all replicas have one list, an older block may bear a
        // higher number.
        let class = replica.class_of(layer);
        let held = replica
            .chunks
            .get(chunk)
            .into_iter()
            .flat_map(|c| c.held(ALL_LAYERS));
        let others = held.filter(|(layer, _)| !class.contains(layer));
        let occupied = others.fold(index.inherited_pages(slot, chunk), |all, (_, pages)| {
            all | pages
        });
        let shadows = replica
            .trims
            .shadowed(chunk, layer..=layer)
            .any(|(_, batch)| batch > self.end);
        let is_kept = |e: &&Extent| {
            let is_settled = e.version <= below
                && e.pages() & occupied == 0
                && !self.hides_later_record(index, replica, key, e);
            let is_needed = shadows || !(is_settled || is_superseded(replica, key, e));
            is_needed && !planted(PlantedBug::TombstonesForgotten)
        };
        let kept = list.iter().filter(|e| e.batch <= self.end).filter(is_kept);
        kept.map(|e| Record {
            replica: replica.header.replica,
            range: BlockRange {
                chunk: ChunkIndex(chunk),
                first: e.first,
                count: e.end - e.first,
            },
            layer: SnapshotNumber(layer),
            version: e.version,
            kind: RecordKind::Trim,
        })
        .collect()
    }

    /// Whether a tombstone hides a block that a batch after this pass logged in another layer.
    fn hides_later_record(
        &self,
        index: &Index,
        replica: &Replica,
        (slot, own, chunk): TrimKey,
        e: &Extent,
    ) -> bool {
        let logged = replica
            .chunks
            .get(chunk)
            .into_iter()
            .flat_map(|c| c.logged())
            .filter(|(layer, _)| *layer != own);
        let mut keys = logged.flat_map(|(layer, pages)| {
            bits(pages & e.pages()).map(move |page| PageKey {
                slot,
                chunk,
                layer,
                page,
            })
        });
        keys.any(|key| {
            index.pages.get(&key).is_some_and(|page| {
                let covered = bits(page.written())
                    .filter(|at| (e.first..e.end).contains(&key.block(*at).block));
                covered
                    .filter_map(|at| page.get(at))
                    .any(|o| o.batch > self.end && o.version < e.version)
            })
        })
    }
}

/// Whether newer tombstones of the same class cover all of one.
fn is_superseded(replica: &Replica, (_, layer, chunk): TrimKey, e: &Extent) -> bool {
    let mut block = e.first;
    while block < e.end {
        match replica.trims.newest(chunk, replica.class_of(layer), block) {
            Some((_, newer)) if newer.version > e.version => block = newer.end,
            _ => return false,
        }
    }
    true
}

/// Adds the trim of a whole chunk to the runs of lower chunks in its span.
fn join(runs: &mut Vec<Record>, whole: &Record) {
    for run in runs.iter_mut() {
        let bit = whole.range.chunk.0 - run.range.chunk.0;
        if let RecordKind::TrimChunks(chunks) = &mut run.kind
            && run.version.epoch == whole.version.epoch
            && run.version.sequence.0.checked_add(bit.into()) == Some(whole.version.sequence.0)
        {
            *chunks |= 1 << bit;
            return;
        }
    }
    runs.push(Record {
        kind: RecordKind::TrimChunks(1),
        ..whole.clone()
    });
}
