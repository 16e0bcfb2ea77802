//! Replicas that were rebuilt since the last complete scrub of their volume.
//!
//! Such a replica repeats whatever its source had lost, so a scrub does not count it as a second
//! witness (docs/internals/rebuild.md, "Scrub").

use std::collections::BTreeSet;

use ashlar_proto::ids::{DiskId, ReplicaState};

use super::volume::Volume;

/// Adds the replicas that a change of a volume promotes, and drops the disks that it leaves.
pub(super) fn follow(disks: &mut BTreeSet<DiskId>, before: &Volume, after: &Volume) {
    let was_rebuilding = |group: usize, disk: DiskId| {
        let mut members = before.groups.get(group).into_iter().flatten();
        members.any(|r| r.disk == disk && r.state == ReplicaState::Rebuilding)
    };
    let promoted = after
        .all_replicas()
        .filter(|(group, r)| r.state == ReplicaState::InSync && was_rebuilding(*group, r.disk));
    disks.extend(promoted.map(|(_, replica)| replica.disk));
    disks.retain(|disk| after.all_replicas().any(|(_, r)| r.disk == *disk));
}
