//! Replicas that were rebuilt since the last complete scrub of their volume.
//!
//! Such a replica repeats whatever its source had lost, so a scrub does not count it as a second
//! witness (docs/internals/rebuild.md, "Scrub").

use std::collections::{BTreeMap, BTreeSet};

use ashlar_proto::ids::{DiskId, ReplicaState, VolumeId};

use super::image::Record;
use super::volume::Volume;

/// Their disks, by volume.
#[derive(Clone, Default, Debug)]
pub(super) struct Rebuilt(BTreeMap<VolumeId, BTreeSet<DiskId>>);

impl Rebuilt {
    pub(super) fn of(&self, volume: VolumeId) -> impl Iterator<Item = DiskId> {
        self.0.get(&volume).into_iter().flatten().copied()
    }

    /// Adds the replicas that a change of a volume promotes, and drops the disks that it leaves.
    pub(super) fn follow(&mut self, before: &Volume, after: &Volume) {
        let was_rebuilding = |group: usize, disk: DiskId| {
            let mut members = before.groups.get(group).into_iter().flatten();
            members.any(|r| r.disk == disk && r.state == ReplicaState::Rebuilding)
        };
        let promoted = after
            .all_replicas()
            .filter(|(group, r)| r.state == ReplicaState::InSync && was_rebuilding(*group, r.disk));
        let mut disks = self.0.remove(&after.id).unwrap_or_default();
        disks.extend(promoted.map(|(_, replica)| replica.disk));
        disks.retain(|disk| after.all_replicas().any(|(_, r)| r.disk == *disk));
        self.restore(after.id, disks);
    }

    /// A scrub found the replicas equal or made them so, or the volume is gone.
    pub(super) fn clear(&mut self, volume: VolumeId) {
        self.0.remove(&volume);
    }

    /// The records for a Raft snapshot.
    pub(super) fn records(&self) -> impl Iterator<Item = Record> {
        self.0
            .iter()
            .map(|(v, disks)| Record::Rebuilt(*v, disks.clone()))
    }

    pub(super) fn restore(&mut self, volume: VolumeId, disks: BTreeSet<DiskId>) {
        if !disks.is_empty() {
            self.0.insert(volume, disks);
        }
    }
}
