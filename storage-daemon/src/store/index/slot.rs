//! The number of a replica slot, which the index issues.
//!
//! Invariant: a [`Slot`] exists on the disk, but may be free or have a later replica. Work that
//! outlasts a replica's drop also keeps the replica's number, which is never reused.

use super::Index;
use super::replica::Replica;
use crate::format::Geometry;

/// A replica's place in the index and in the disk's slot area.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default, Debug)]
pub(crate) struct Slot(u32);

impl Slot {
    /// The start of a walk over all slots.
    pub(crate) const FIRST: Self = Self(0);

    #[inline]
    pub(crate) fn number(self) -> u32 {
        self.0
    }

    /// Its offset on the disk, in bytes.
    pub(crate) fn offset(self, geometry: &Geometry) -> u64 {
        geometry.slot_offset(self.0)
    }

    #[inline]
    pub(super) fn position(self) -> usize {
        self.0 as usize
    }
}

impl Index {
    /// The slot with this number, if the disk has so many.
    pub(crate) fn slot(&self, number: u32) -> Option<Slot> {
        ((number as usize) < self.replicas.len()).then_some(Slot(number))
    }

    /// All slots in ascending order, including the free ones.
    pub(crate) fn slots(&self) -> impl Iterator<Item = Slot> + use<> {
        self.slots_from(Slot::FIRST)
    }

    pub(crate) fn slots_from(&self, first: Slot) -> impl Iterator<Item = Slot> + use<> {
        (first.0..self.replicas.len() as u32).map(Slot)
    }

    /// All replicas in round-robin order, in which the one in `last` comes last.
    pub(crate) fn replicas_after(&self, last: Option<Slot>) -> impl Iterator<Item = &Replica> {
        let next = last.map_or(0, |slot| slot.position() + 1);
        let (before, after) = self.replicas.split_at(next.min(self.replicas.len()));
        after.iter().chain(before).flatten().map(Box::as_ref)
    }
}
