//! Target choice when a disk has replicas of several groups of one volume.
//!
//! Invariants:
//! - One disk takes all of them if possible. With few nodes, one takes what it can, and the rest is
//!   placed afterwards.
//! - A replica keeps its successor until all groups have one. The replacement of a lost successor
//!   must take everything that remains.

use ashlar_proto::ids::DiskId;

use super::replacement::{Place, Placer};
use crate::model::Volume;

impl Placer<'_> {
    /// Finds a disk for what a volume has on `from`, or for some groups of it; `wanted` if it will do.
    pub fn place(&mut self, volume: &Volume, from: DiskId, wanted: Option<DiskId>) -> Place {
        if let Some(place) = self.place_beside_parent(volume, from, wanted, true) {
            return place;
        }
        let groups = volume.groups_to_move(from);
        let mut place = self.place_groups(volume, &groups, from, wanted);
        if groups.len() > 1 && volume.stays_on(from) {
            for group in groups.chunks(1) {
                if matches!(place, Place::Nowhere(_)) {
                    place = self.place_groups(volume, group, from, wanted);
                }
            }
        }
        place
    }
}
