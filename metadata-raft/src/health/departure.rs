//! Whether a node may leave (docs/internals/operator.md, N2).
//!
//! Invariant: it fails closed. Only a replica that H1 proves, on a node that stays, counts.

use ashlar_proto::ids::{DiskId, NodeId, ReplicaState};

use super::status::{disk_name, node_name, volume_name};
use super::volume::{describe, fault};
use crate::leader::liveness::View;
use crate::model::{Departure, Group, Replica, Volume};
use crate::planner::DiskView as _;
use crate::planner::placement::replacement::place_move;
use crate::planner::relocation::departure::replicas_needed;

/// Why the node must stay, or `None` if every volume can do without it.
pub(crate) fn obstacle(view: &View<'_>, node: NodeId) -> Option<String> {
    let state = view.state;
    let mut in_use = state
        .disks_of(node)
        .filter(|disk| state.disk_use(*disk).replicas > 0);
    if let Some(why) = in_use.find_map(|disk| missing_file(view, disk)) {
        return Some(why);
    }
    // The leader is not waiting for such a disk either.
    let is_given_up = |disk: DiskId| view.is_gone(disk) || view.liveness.disk(disk).failed;
    for disk in state.disks_of(node).filter(|disk| !is_given_up(*disk)) {
        let volumes = state.volumes_on(disk).filter_map(|id| state.volume(id));
        for volume in volumes.filter(|volume| !volume.is_unmade()) {
            let mut groups = volume.groups.iter();
            if let Some(why) = groups.find_map(|group| shortage(view, volume, group, disk, node)) {
                return Some(format!("volume {} {why}", volume_name(state, volume)));
            }
        }
    }
    None
}

fn shortage(
    view: &View<'_>,
    volume: &Volume,
    group: &Group,
    disk: DiskId,
    node: NodeId,
) -> Option<String> {
    let own = group.iter().find(|replica| replica.disk == disk)?;
    let needed = replicas_needed(view.state, volume, disk);
    // An offline disk adds nothing now, but it may hold the last copy.
    let needed = match view.alive(disk) {
        true => needed,
        false => needed.min(usize::from(own.state == ReplicaState::InSync)),
    };
    let node_of = |replica: &Replica| view.state.disk(replica.disk).map(|disk| disk.node);
    let others = group.iter().filter(|r| node_of(r) != Some(node));
    let doubts: Vec<_> = others.map(|r| doubt(view, volume, r)).collect();
    let proved = doubts.iter().filter(|doubt| doubt.is_none()).count();
    if proved >= needed {
        return None;
    }
    let cause = match doubts.into_iter().flatten().next() {
        Some(doubt) => doubt,
        None if !view.alive(disk) => "its only replica is on an offline disk here".to_owned(),
        None => match place_move(view.state, view, volume, disk) {
            Ok(_) => "its replica is about to move".to_owned(),
            Err(refusal) => format!("its replica cannot move: {}", refusal.message),
        },
    };
    Some(format!(
        "needs {needed} in-sync replica(s) on other nodes and has {proved}: {cause}"
    ))
}

/// Why a replica cannot be counted on.
fn doubt(view: &View<'_>, volume: &Volume, replica: &Replica) -> Option<String> {
    if let Some(fault) = fault(view, volume, replica) {
        return Some(describe(view, replica.disk, fault));
    }
    if let Some(why) = missing_file(view, replica.disk) {
        return Some(why);
    }
    let node = view.state.disk(replica.disk)?.node;
    let is_leaving = matches!(
        view.state.departure(node),
        Some(Departure::Approved | Departure::Deleted)
    );
    is_leaving.then(|| format!("node {} was drained first", node_name(view, node)))
}

/// A restart could erase such a disk (docs/internals/disk-files.md, F3).
fn missing_file(view: &View<'_>, disk: DiskId) -> Option<String> {
    view.is_file_missing(disk).then(|| {
        let name = disk_name(view, disk);
        format!("disk file {name} was deleted or replaced, and is not restored yet")
    })
}
