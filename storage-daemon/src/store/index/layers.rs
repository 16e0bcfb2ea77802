//! Application of the layer list (docs/internals/snapshots.md, S7).
//!
//! Invariants:
//! - A request is canonicalized again on every attempt. This is safe because the set of canonical
//!   layers only shrinks.

use ashlar_platform::mutants::{PlantedBug, planted};
use ashlar_proto::ids::{SnapshotNumber, Version};
use ashlar_proto::layers::LayerList;

use super::replica::Replica;
use super::{Index, Slot};
use crate::format::Superblock;
use crate::store::api::{LayerProgress, PullBlock, StoreRequest};
use crate::store::wal::Wal;

impl Index {
    /// Replaces an update's layer numbers with canonical ones.
    #[inline]
    pub(crate) fn canonicalize_layers(&self, request: &mut StoreRequest) {
        let volume = match request {
            StoreRequest::Write { volume, .. }
            | StoreRequest::Trim { volume, .. }
            | StoreRequest::PullApply { volume, .. } => *volume,
            _ => return,
        };
        let Some(replica) = self.replica(volume) else {
            return;
        };
        let list = &replica.layers;
        match request {
            StoreRequest::Write { write, .. } => {
                write.snapshot = list.canonical(write.snapshot);
            }
            StoreRequest::Trim { trim, .. } => trim.snapshot = list.canonical(trim.snapshot),
            StoreRequest::PullApply { blocks, .. } => canonicalize_pulled(list, blocks),
            _ => {}
        }
    }

    /// Progress of every replica, sorted by volume.
    pub(crate) fn layer_progress(&self, superblock: &Superblock) -> Vec<LayerProgress> {
        let is_damaged = |r: &Replica| {
            r.header.sound < superblock.damage_incarnation
                && !planted(PlantedBug::CorruptReplicasUnreported)
        };
        let replicas = self.replicas.iter().flatten().map(|r| LayerProgress {
            volume: r.header.volume,
            revision: r.layers.revision,
            chunks_left: r.backlog.left(),
            inherits: r.base.is_some(),
            inherited_left: self.inherited_left(r),
            pages: r.pages(),
            watermark: if is_damaged(r) {
                Version::ZERO
            } else {
                r.watermark
            },
        });
        let mut all: Vec<_> = replicas.collect();
        all.sort_by_key(|p| p.volume);
        all
    }

    /// Finds the coalescing work of all replicas after recovery.
    pub(crate) fn find_garbage(&mut self) {
        for slot in self.slots() {
            let chunks = self
                .by_slot(slot)
                .into_iter()
                .flat_map(|r| r.chunks.iter())
                .map(|(chunk, _)| chunk);
            let found: Vec<u32> = chunks
                .filter(|chunk| !self.fragmented_pages(slot, *chunk).is_empty())
                .collect();
            if let Some(replica) = self.by_slot_mut(slot) {
                replica.backlog.add_garbage(found);
            }
        }
    }

    /// Installs a newer, durable layer list, and schedules the work on the classes that it joins.
    pub(crate) fn adopt_layers(&mut self, slot: Slot, list: LayerList, wal: &mut Wal) {
        let Some(replica) = self.by_slot_mut(slot) else {
            return;
        };
        if let Some(descriptor) = &mut replica.descriptor {
            descriptor.layers = list.clone();
        }
        if replica.backlog.left() == 0 {
            replica.bounds.compact(&replica.layers);
        }
        let old = std::mem::replace(&mut replica.layers, list);
        let Some((first, last)) = retired_numbers(&old, &replica.layers) else {
            return;
        };
        let joined = replica.oldest_of_class(first)..=replica.canonical(last);
        let split = replica
            .chunks
            .iter()
            .filter(|(_, chunk)| chunk.split_pages(joined.clone()) != 0);
        replica.backlog.add_garbage(split.map(|(index, _)| index));
        // Write-back applies tombstones to their whole class.
        if replica.trims.len() > 0 {
            replica.backlog.await_write_back(wal.request_write_back());
        }
        if replica.trims.stored() > 0 {
            replica.trims.review_all();
            replica.backlog.awaits_reviews = true;
        }
    }
}

/// Canonicalizes pulled blocks. Among duplicates the highest version wins.
fn canonicalize_pulled(list: &LayerList, blocks: &mut Vec<PullBlock>) {
    let mut changed = false;
    for b in blocks.iter_mut() {
        let name = list.canonical(b.snapshot);
        changed |= name != b.snapshot;
        b.snapshot = name;
    }
    if changed {
        blocks.sort_by(|a, b| {
            let place = (a.snapshot, a.block).cmp(&(b.snapshot, b.block));
            place.then(b.version.cmp(&a.version))
        });
        blocks.dedup_by_key(|b| (b.snapshot, b.block));
    }
}

/// The lowest and highest snapshot numbers that separate classes in `old` but not in `new`.
fn retired_numbers(old: &LayerList, new: &LayerList) -> Option<(u32, u32)> {
    let settled_since = (old.settled.0..new.settled.0).map(|number| SnapshotNumber(number + 1));
    let numbers = old.live.iter().copied().chain(settled_since);
    let mut retired = numbers.filter(|number| new.live.binary_search(number).is_err());
    let first = retired.next()?;
    Some((first.0, retired.next_back().unwrap_or(first).0))
}
