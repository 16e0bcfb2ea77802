//! Selection of stale replicas to rebuild.
//!
//! Invariants:
//! - A rebuild starts once its disk is live, within the caps. Volumes with the fewest in-sync
//!   replicas come first.
//! - One command starts all rebuilds of a volume, because each new epoch interrupts the others (R7).
//! - No full rebuild starts on a nearly full disk.
//! - Volumes without a primary are left to `offline_rebuild`.
//! - Groups without a live in-sync replica are skipped. They would rank first and block all others.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ashlar_proto::ids::{DiskId, GroupIndex, ReplicaState, VolumeId};

use super::DiskView;
use super::placement::is_below;
use crate::model::{Group, Operation, Replica, State, Volume};

/// Rebuilds at a time.
#[derive(Clone, Copy, Debug)]
pub struct Caps {
    /// In the whole cluster.
    pub cluster: u32,
    /// Onto one disk.
    pub disk: u32,
}

impl Default for Caps {
    fn default() -> Self {
        Self {
            cluster: 128,
            disk: 32,
        }
    }
}

/// Rebuilds under way, as far as they count for the caps.
///
/// Those of a holder that is gone do not, nor those without a living copy to read from, or onto a disk that is away. They stand still until
/// somebody else has the volume, or the disk is back, which may never come, and all other replicas would wait for them. For the same reason
/// those onto a disk that clients do not reach, or that is full, count there only.
pub(super) struct Load {
    /// In the whole cluster.
    pub cluster: u32,
    disks: BTreeMap<DiskId, u32>,
}

impl Load {
    /// As it is now.
    pub fn new(state: &State, view: &dyn DiskView) -> Self {
        let mut load = Self {
            cluster: 0,
            disks: BTreeMap::new(),
        };
        let lives = |v: &&Arc<Volume>| v.holder.as_ref().is_some_and(|h| view.holder_lives(h));
        let groups = state.rebuilds().filter(lives).flat_map(|v| &v.groups);
        for replica in groups.filter(|g| sources(g, view) > 0).flatten() {
            if replica.state == ReplicaState::Rebuilding && view.alive(replica.disk) {
                let gets_on =
                    view.rebuilds_run(replica.disk) && has_room(state, view, replica.disk);
                load.cluster += u32::from(gets_on);
                *load.disks.entry(replica.disk).or_default() += 1;
            }
        }
        load
    }

    /// Onto one disk.
    pub fn onto(&self, disk: DiskId) -> u32 {
        self.disks.get(&disk).copied().unwrap_or(0)
    }
}

/// No whole replica is built on a disk that is fuller than this. The daemon stops its pull there
/// (docs/internals/rebuild.md, "Space").
pub(super) const FULL_PERCENT: u64 = 95;
/// A disk that is fuller than this may lack the pages for a replica to catch up.
const BRIMFUL_PERCENT: u64 = 99;
/// Volumes looked at per disk and round, so that a round is bounded.
const VOLUMES_PER_DISK_MAX: usize = 4096;

/// What to do now.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct RepairPlan {
    /// `BeginRebuild` commands.
    pub operations: Vec<Operation>,
    /// What they are about, each volume and disk once, for the back-off.
    pub begun: Vec<(VolumeId, DiskId)>,
    /// Disks onto which nothing was being rebuilt before: from now on they are to tell of it.
    pub first_on: Vec<DiskId>,
}

/// Plans one round. `ready` says whether a replica's back-off is over.
pub fn plan(
    state: &State,
    view: &dyn DiskView,
    caps: Caps,
    ready: impl Fn(VolumeId, DiskId) -> bool,
) -> RepairPlan {
    let load = Load::new(state, view);
    let mut budget = caps.cluster.saturating_sub(load.cluster);
    let mut per_disk = BTreeMap::<DiskId, u32>::new();
    let mut plan = RepairPlan::default();
    if budget == 0 {
        return plan;
    }
    let mut waiting = BTreeSet::new();
    for disk in state.disks().filter(|d| view.alive(d.id)) {
        let volumes = state.repairable_on(disk.id);
        let volumes = volumes.filter_map(|id| Some((good_copies(state.volume(id)?, view)?, id)));
        waiting.extend(volumes.take(VOLUMES_PER_DISK_MAX));
    }
    for (_, id) in waiting {
        if budget == 0 {
            break;
        }
        let Some(volume) = state.volume(id) else {
            continue;
        };
        let mut replicas = Vec::new();
        let has_source = |group: usize| sources(&volume.groups[group], view) > 0;
        for (group, replica) in volume.all_replicas() {
            let wanted = replica.state == ReplicaState::Stale
                && has_source(group)
                && can_begin(state, view, replica)
                && ready(id, replica.disk);
            let planned = per_disk
                .entry(replica.disk)
                .or_insert_with(|| load.onto(replica.disk));
            if wanted && budget > 0 && *planned < caps.disk {
                if *planned == 0 {
                    plan.first_on.push(replica.disk);
                }
                *planned += 1;
                budget -= 1;
                replicas.push((
                    GroupIndex(u32::try_from(group).unwrap_or(u32::MAX)),
                    replica.disk,
                ));
                // One back-off for all groups that the disk has.
                let begun = (id, replica.disk);
                if !plan.begun.contains(&begun) {
                    plan.begun.push(begun);
                }
            }
        }
        if !replicas.is_empty() {
            plan.operations.push(Operation::BeginRebuild {
                volume: id,
                epoch: volume.epoch,
                replicas,
            });
        }
    }
    plan
}

/// Whether the disk of a replica that is behind lives, and is not too full for it.
pub(super) fn can_begin(state: &State, view: &dyn DiskView, replica: &Replica) -> bool {
    // Each failed attempt would restart the rebuild of its successor (R7).
    let is_replaced = replica.leaving_for.is_some_and(|to| view.alive(to))
        && !has_room(state, view, replica.disk);
    view.alive(replica.disk) && !is_stranded(state, view, replica) && !is_replaced
}

/// Whether a replica that was never whole lies on a disk that became too full for it. One that was only catches up.
pub(super) fn is_stranded(state: &State, view: &dyn DiskView, replica: &Replica) -> bool {
    replica.is_new() && !has_room(state, view, replica.disk)
}

/// Whether a whole replica may be built on a disk.
pub(super) fn has_room(state: &State, view: &dyn DiskView, disk: DiskId) -> bool {
    is_used_below(state, view, disk, FULL_PERCENT)
}

/// Whether a disk may have no page left for what a replica there lacks.
pub(super) fn is_full(state: &State, view: &dyn DiskView, disk: DiskId) -> bool {
    !is_used_below(state, view, disk, BRIMFUL_PERCENT)
}

fn is_used_below(state: &State, view: &dyn DiskView, disk: DiskId, percent: u64) -> bool {
    let capacity = state.disk(disk).map_or(0, |d| d.capacity_bytes);
    is_below(view.used_bytes(disk), capacity, percent)
}

/// Living replicas in sync of the volume's worst group among those that a rebuild helps; `None`: there is none.
fn good_copies(volume: &Volume, view: &dyn DiskView) -> Option<usize> {
    let stale = |r: &Replica| r.state == ReplicaState::Stale;
    let groups = volume.groups.iter().filter(|g| g.iter().any(stale));
    groups.map(|g| sources(g, view)).filter(|n| *n > 0).min()
}

/// Living replicas in sync of a group: what others can be rebuilt from.
pub(super) fn sources(group: &Group, view: &dyn DiskView) -> usize {
    let good = |r: &&Replica| r.state == ReplicaState::InSync && view.alive(r.disk);
    group.iter().filter(good).count()
}
