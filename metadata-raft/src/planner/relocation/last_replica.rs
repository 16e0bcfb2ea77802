//! Early replacement of offline replicas in groups that are about to lose data or accept no writes.
//!
//! The replacement time spares a rebooting node a full copy. That is a poor trade once a group is
//! below `min_replicas`, or down to one of three replicas.
//!
//! Invariants:
//! - A group gets only as many early replacements as end the emergency, counting the rebuilds that
//!   can already run. Its other replicas wait for the replacement time.
//! - These are ordinary moves: the offline replica stays in its group until its successor is in
//!   sync.

use std::collections::BTreeSet;
use std::time::Duration;

use ashlar_proto::ids::{DiskId, ReplicaState};

use super::{Leaving, has, leaving};
use crate::model::{Group, Replica, State, Volume};
use crate::planner::{DiskView, rebuild};

/// The time that a disk is offline before this applies. It covers a daemon's restart.
pub(crate) const REPLACE_AFTER: Duration = Duration::from_secs(30);

/// Whether a group that has a replica on the disk needs another one at once.
pub(in crate::planner) fn is_urgent(
    state: &State,
    view: &dyn DiskView,
    volume: &Volume,
    disk: DiskId,
) -> bool {
    let needed = volume
        .min_replicas
        .max(if volume.replicas >= 3 { 2 } else { 1 });
    let counts = |r: &&Replica| match r.state {
        ReplicaState::InSync => view.alive(r.disk),
        ReplicaState::Stale | ReplicaState::Rebuilding => rebuild::can_begin(state, view, r),
    };
    let is_short = |group: &Group| group.iter().filter(counts).count() < usize::from(needed);
    volume.has_content() && volume.groups.iter().any(|g| has(g, disk) && is_short(g))
}

/// At most one replica per volume that leaves early. Volumes that have `lost` replicas to replace
/// are left to those.
pub(super) fn find(
    state: &State,
    view: &dyn DiskView,
    unfit: &impl Fn(DiskId) -> bool,
    lost: &BTreeSet<Leaving>,
) -> BTreeSet<Leaving> {
    let is_overdue = |disk: DiskId| view.offline_for(disk) >= REPLACE_AFTER;
    let disks = state.disks().map(|d| d.id).filter(|d| is_overdue(*d));
    let unfit = |disk| unfit(disk) || is_overdue(disk);
    let mut found = leaving(state, view, disks, &unfit, |volume, replica| {
        is_urgent(state, view, volume, replica.disk)
    });
    let mut volumes: BTreeSet<_> = lost.iter().map(|one| one.volume).collect();
    found.retain(|one| volumes.insert(one.volume));
    found
}
