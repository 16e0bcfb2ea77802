//! Moves that a waiting drain needs (docs/internals/operator.md, N3).
//!
//! Invariant: a replica moves only if waiting cannot help, because its group has too few others on
//! nodes that stay. So a reboot of one node moves nothing but last replicas.

use std::collections::BTreeSet;

use ashlar_proto::ids::{DiskId, NodeId};

use super::{Leaving, has, leaving};
use crate::model::{Departure, Group, Replica, State, Volume};
use crate::planner::DiskView;
use crate::planner::placement::affinity::pinned_at;

/// The in-sync replicas that a group must keep while the node of `disk` is away on purpose.
pub(crate) fn replicas_needed(state: &State, volume: &Volume, disk: DiskId) -> usize {
    // Its pod is away too, so nothing waits for the volume (Y2).
    if pinned_at(state, volume, disk).is_some() {
        return usize::from(volume.replicas > 1);
    }
    let for_writes = if volume.hidden {
        1
    } else {
        volume.min_replicas
    };
    usize::from(for_writes.max(if volume.replicas >= 3 { 2 } else { 1 }))
}

/// The replicas that keep the drains of their nodes from being approved.
pub(super) fn find(
    state: &State,
    view: &dyn DiskView,
    unfit: &impl Fn(DiskId) -> bool,
) -> BTreeSet<Leaving> {
    let departures = state.departures().iter();
    let draining = departures.filter(|(_, departure)| **departure == Departure::Draining);
    let nodes = draining.filter_map(|(name, _)| state.node_by_name(name));
    let disks = nodes.flat_map(|node| state.disks_of(node.id));
    let disks = disks.filter(|disk| view.alive(*disk));
    leaving(state, view, disks, unfit, |volume, replica| {
        must_leave(state, view, volume, replica.disk)
    })
}

/// A clone leaves with its parent, which could not move before it (C6).
fn must_leave(state: &State, view: &dyn DiskView, volume: &Volume, disk: DiskId) -> bool {
    let Some(node) = state.disk(disk).map(|disk| disk.node) else {
        return false;
    };
    let stays = |replica: &&Replica| stays(state, view, replica.destination(), node);
    let is_short = |group: &Group| {
        let staying = group.iter().filter(stays).map(Replica::destination);
        staying.collect::<BTreeSet<_>>().len() < replicas_needed(state, volume, disk)
    };
    let parent = volume.parent.filter(|_| volume.inherits_on(disk));
    let parent = parent.and_then(|parent| state.volume(parent.volume));
    (!volume.is_unmade() && volume.groups.iter().any(|g| has(g, disk) && is_short(g)))
        || parent.is_some_and(|parent| must_leave(state, view, parent, disk))
}

/// Whether a replica on `disk` can be expected to serve once `node` has left. An offline one either
/// returns or is replaced. One on a drained node that keeps running does neither.
fn stays(state: &State, view: &dyn DiskView, disk: DiskId, node: NodeId) -> bool {
    let lingers = state.disk_departure(disk) == Some(Departure::Approved) && view.alive(disk);
    !lingers && state.disk(disk).is_some_and(|disk| disk.node != node)
}
