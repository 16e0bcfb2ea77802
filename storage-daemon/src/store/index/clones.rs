//! Links from a clone's replica to its parent's on the same disk (docs/internals/snapshots.md, C3
//! to C6).
//!
//! Invariants:
//! - A link names a lower replica number, so links form no cycle. It is durable before creation is
//!   acknowledged, and can only be removed.
//! - A replica's own blocks and tombstones hide inherited blocks, regardless of version. A block
//!   over an inherited one therefore becomes a tombstone, never absent.
//! - Inherited blocks belong to the lowest canonical layer and keep the parent's versions. A
//!   parent's tombstone counts as absent. The clone's writes are always newer, even than an unknown
//!   version.
//! - A replica with linked clones is not dropped.

use ashlar_proto::descriptor::{ReplicaDescriptor, VolumeDescriptor};
use ashlar_proto::ids::{ChunkIndex, DiskId, Epoch, Incarnation, ReplicaState, SnapshotNumber};
use ashlar_proto::wire::FenceLink;
use smallvec::SmallVec;

use super::replica::{Flatten, Replica};
use super::{Index, Slot};
use crate::format::{Link, ReplicaHeader, Superblock};
use crate::store::api::StoreError;

/// The source of a clone's inherited blocks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Base {
    /// Slot of the parent's replica.
    pub(crate) slot: Slot,
    /// The parent's snapshot: its layers below are seen.
    pub(crate) number: u32,
}

impl Index {
    /// The base of a header's link; `None` if the parent's replica is not there.
    pub(crate) fn base_of(&self, link: &Link) -> Option<Base> {
        let slot = *self.by_number.get(&link.replica)?;
        let number = link.parent.number.0;
        Some(Base { slot, number })
    }

    /// The replicas that a replica inherits from, nearest first, each with the number at which it
    /// is seen.
    pub(crate) fn bases(&self, slot: Slot) -> SmallVec<[Base; 2]> {
        let mut bases = SmallVec::new();
        let mut at = self.by_slot(slot).and_then(|r| r.base);
        while let Some(base) = at {
            bases.push(base);
            at = self.by_slot(base.slot).and_then(|r| r.base);
        }
        bases
    }

    /// Whether some replica is linked to that in a slot.
    pub(crate) fn has_clones(&self, slot: Slot) -> bool {
        let mut replicas = self.replicas.iter().flatten();
        replicas.any(|r| r.base.is_some_and(|b| b.slot == slot))
    }

    /// The pages of a chunk of which something may be inherited: a bit for each.
    pub(crate) fn inherited_pages(&self, slot: Slot, chunk: u32) -> u64 {
        self.bases(slot).iter().fold(0, |mask, base| {
            let chunk = self.by_slot(base.slot).and_then(|r| r.chunks.get(chunk));
            mask | chunk.map_or(0, |c| c.occupied(0..=base.number.saturating_sub(1)))
        })
    }

    /// Whether something may yet come to lie beneath what a replica has of a chunk (C5): a replica
    /// that it inherits from was not whole, is being made whole again, or is of other groups only.
    /// Disks have one replica for all groups, and get those at different times. Where a clone
    /// inherits nothing it may be the source of another replica that does.
    pub(crate) fn inherits_unsettled(
        &self,
        slot: Slot,
        chunk: ChunkIndex,
        own: &Superblock,
    ) -> bool {
        let mut at = self.by_slot(slot);
        let has_parent = |d: &VolumeDescriptor| d.parent.is_some();
        if at.is_some_and(|r| r.base.is_none() && r.descriptor.as_ref().is_some_and(has_parent)) {
            return true;
        }
        while let Some((replica, base)) = at.and_then(|r| Some((r, r.base?))) {
            let whole = replica.header.link.is_some_and(|l| l.whole);
            let parent = self.by_slot(base.slot);
            let settled = parent.is_some_and(|p| {
                let descriptor = p.descriptor.as_ref();
                p.header.rebuild_epoch == Epoch(0)
                    && p.header.sound >= own.damage_incarnation
                    && descriptor.is_none_or(|d| has_chunk(d, chunk, own.disk))
            });
            if !(whole && settled) {
                return true;
            }
            at = parent;
        }
        false
    }

    /// Sets the link of a new replica. Unless it will be rebuilt, it inherits the parent's damage.
    pub(crate) fn plan_link(
        &self,
        header: &mut ReplicaHeader,
        wanted: Option<FenceLink>,
    ) -> Result<(), StoreError> {
        let Some(wanted) = wanted else {
            return Ok(());
        };
        let parent = self.replica(wanted.parent.volume);
        let Some(parent) = parent.filter(|p| p.watermark >= wanted.floor) else {
            return if wanted.required {
                Err(StoreError::NoParent)
            } else {
                Ok(())
            };
        };
        header.link = Some(Link {
            replica: parent.header.replica,
            parent: wanted.parent,
            whole: wanted.whole,
        });
        // A rebuild detects missing blocks. Without one the clone relies on the parent, which may
        // be incomplete while it is itself rebuilding.
        if header.rebuild_epoch == Epoch(0) {
            let sound = match parent.header.rebuild_epoch {
                Epoch(0) => parent.header.sound,
                _ => Incarnation(0),
            };
            header.sound = header.sound.min(sound);
        }
        Ok(())
    }

    /// Resolves all links after the slots are loaded. Returns true if an undamaged clone has lost
    /// its parent.
    pub(crate) fn resolve_links(&mut self, superblock: &Superblock) -> bool {
        let mut lost = false;
        for slot in self.slots() {
            let link = self.by_slot(slot).and_then(|r| r.header.link);
            let Some(link) = link else { continue };
            let base = self.base_of(&link);
            if let Some(replica) = self.by_slot_mut(slot) {
                replica.base = base;
                if base.is_none() {
                    lost |= replica.header.sound >= superblock.damage_incarnation;
                    tracing::error!(
                        volume = %replica.header.volume, parent = %link.parent.volume,
                        "a clone's parent replica is missing from this disk; the clone's replica must be rebuilt"
                    );
                }
            }
        }
        lost
    }

    /// Whether no inherited layer has been coalesced with a later one (S9).
    pub(crate) fn inherits_intact(&self, replica: &Replica) -> bool {
        let mut base = replica.base;
        while let Some(b) = base {
            let Some(parent) = self.by_slot(b.slot) else {
                return false;
            };
            let seen = SnapshotNumber(b.number.saturating_sub(1));
            if parent.layers.canonical(seen) != seen {
                return false;
            }
            base = parent.base;
        }
        true
    }

    /// Chunks left to flatten: the maximum over all ancestors, since their chunks may overlap.
    pub(super) fn inherited_left(&self, replica: &Replica) -> u64 {
        let Some(Flatten::Chunk(from)) = replica.flatten else {
            return 0;
        };
        let bases = self.bases(replica.slot);
        let counts = bases.iter().filter_map(|base| {
            let parent = self.by_slot(base.slot)?;
            let theirs = parent.chunks.range(from..);
            Some(theirs.filter(|(_, c)| c.has_below(base.number)).count() as u64)
        });
        counts.max().unwrap_or(0)
    }

    pub(crate) fn next_inherited_chunk(&self, slot: Slot, from: u32) -> Option<u32> {
        let bases = self.bases(slot);
        let firsts = bases.iter().filter_map(|base| {
            let parent = self.by_slot(base.slot)?;
            let mut theirs = parent.chunks.range(from..);
            theirs
                .find(|(_, c)| c.has_below(base.number))
                .map(|(i, _)| i)
        });
        firsts.min()
    }

    pub(crate) fn set_flatten(&mut self, slot: Slot, state: Flatten) {
        if let Some(replica) = self.by_slot_mut(slot) {
            replica.flatten = Some(state);
        }
    }
}

/// Whether the replica on a disk is in sync in the group of a chunk.
fn has_chunk(volume: &VolumeDescriptor, chunk: ChunkIndex, disk: DiskId) -> bool {
    let group = chunk.0 as usize % volume.groups.len().max(1);
    let has = |r: &ReplicaDescriptor| r.disk == disk && r.state == ReplicaState::InSync;
    volume.groups.get(group).is_some_and(|g| g.iter().any(has))
}
