//! Spreading of a volume's groups over more disks (docs/internals/groups.md, G3).
//!
//! A disk's *load* is the part of it that its groups of one volume can fill.
//!
//! Invariants:
//! - A volume has one move at a time, and none while it is migrating or being repaired. Replicas
//!   that are stale on a full disk do move, because nothing else would repair them.
//! - A move lowers the higher of two loads, or relieves a disk that is over its provisioning limit.
//!   No target goes over its limit, so the moves end.

use std::cmp::Reverse;

use ashlar_proto::ids::{DiskId, GroupIndex, ReplicaState, VolumeId};

use super::{MovePlan, Unplaced};
use crate::model::{Disk, Feature, Group, MoveGroups, Operation, Replica, State, Volume, validate};
use crate::planner::placement::Candidate;
use crate::planner::placement::replacement::Placer;
use crate::planner::{DiskView, rebuild};

/// The load of a full disk.
const FULL: u128 = 1_000_000;
/// Groups spread above this load. The rest of the disk is left for snapshots and other volumes.
const LOAD_MAX: u128 = FULL / 2;

/// Plans one round of at most `budget` moves. Volumes that are `kept` stay as they are.
pub(super) fn plan(
    state: &State,
    view: &dyn DiskView,
    placer: &mut Placer<'_>,
    kept: impl Fn(VolumeId) -> bool,
    mut budget: u32,
    plan: &mut MovePlan,
) {
    for volume in striped(state).filter(|v| !v.hidden) {
        let sources = overloaded_disks(state, volume);
        if sources.is_empty() {
            continue;
        }
        if volume.is_moving() || plan.moves.iter().any(|m| m.volume == volume.id) {
            plan.under_way += 1;
            continue;
        }
        if budget == 0 || kept(volume.id) || !may_spread(state, view, volume) {
            continue;
        }
        for source in sources {
            if let Err(refusal) = state.check_may_leave(volume, source.id) {
                if load(volume, source, volume.groups_on(source.id)) > FULL {
                    plan.unplaced.push(Unplaced {
                        volume: volume.id,
                        disk: source.id,
                        reason: refusal.message,
                    });
                }
            } else if let Some(command) = relieve(state, placer, volume, source) {
                budget = budget.saturating_sub(command.groups.len() as u32);
                plan.spread.push(Operation::MoveGroups(command));
                break;
            }
        }
    }
}

/// Moves of some of a disk's groups whose target can no longer take them, as (volume, target).
/// Replacing that target would instead move all groups off the source.
pub(super) fn failed_moves(
    state: &State,
    view: &dyn DiskView,
    unfit: impl Fn(DiskId) -> bool,
) -> Vec<(VolumeId, DiskId)> {
    let failed = striped(state)
        .filter(|v| v.is_moving())
        .filter_map(|volume| {
            let (_, target) = volume.all_replicas().find(|(g, target)| {
                let source = state.cancellable(volume.id, &volume.groups[*g], target.disk);
                source.is_some_and(|r| volume.stays_on(r.disk) && !unfit(r.disk))
                    && (unfit(target.disk)
                        || view.is_gone(target.disk)
                        || rebuild::is_stranded(state, view, target))
            })?;
            Some((volume.id, target.disk))
        });
    failed.collect()
}

/// Whether moving all groups from one disk to another would join groups that must spread again.
pub(super) fn would_undo(volume: &Volume, from: DiskId, to: &Disk) -> bool {
    let there = volume.groups_on(to.id);
    there > 0 && load(volume, to, there + volume.groups_on(from)) > LOAD_MAX
}

/// The volumes whose groups can move separately.
fn striped(state: &State) -> impl Iterator<Item = &Volume> {
    let is_enabled = state.supports(Feature::Splits);
    state
        .volumes()
        .map(|v| &**v)
        .filter(move |v| is_enabled && v.groups.len() > 1)
}

fn load(volume: &Volume, disk: &Disk, groups: u64) -> u128 {
    u128::from(volume.share_bytes()) * u128::from(groups) * FULL
        / u128::from(disk.capacity_bytes.max(1))
}

/// Whether a disk is over its provisioning limit even after `moved` groups have left.
fn is_over_limit(state: &State, volume: &Volume, disk: &Disk, moved: u64) -> bool {
    let provisioned = state.disk_use(disk.id).provisioned_bytes - moved * volume.share_bytes();
    state
        .home(volume)
        .is_some_and(|pool| provisioned > pool.spec.provision_limit(disk.capacity_bytes))
}

/// Whether a disk should give up another group after `moved` have left.
fn is_overloaded(state: &State, volume: &Volume, disk: &Disk, moved: u64) -> bool {
    let left = volume.groups_on(disk.id) - moved;
    left > 1 && (load(volume, disk, left) > LOAD_MAX || is_over_limit(state, volume, disk, moved))
}

/// The most loaded comes first.
fn overloaded_disks<'a>(state: &'a State, volume: &Volume) -> Vec<&'a Disk> {
    let disks = volume.disks().into_iter().filter_map(|d| state.disk(d));
    let mut disks: Vec<_> = disks
        .filter(|d| is_overloaded(state, volume, d, 0) && !volume.is_crowded(d.id))
        .collect();
    disks.sort_by_cached_key(|d| Reverse(load(volume, d, volume.groups_on(d.id))));
    disks
}

fn may_spread(state: &State, view: &dyn DiskView, volume: &Volume) -> bool {
    let is_settled = |r: &Replica| {
        view.alive(r.disk) && (is_in_sync(r) || rebuild::is_full(state, view, r.disk))
    };
    volume.groups.iter().flatten().all(is_settled)
        && state.migration(volume.id).is_none()
        && volume.reverting.is_none()
        && !volume.is_snapshot_pending()
}

fn is_in_sync(replica: &Replica) -> bool {
    replica.state == ReplicaState::InSync
}

/// The groups that may leave a disk.
fn movable_groups(volume: &Volume, from: DiskId) -> impl Iterator<Item = (usize, &Group)> {
    let here = move || volume.all_replicas().filter(move |(_, r)| r.disk == from);
    let linked = here().find(|(_, r)| r.inherits).map(|(g, _)| g);
    here().filter_map(move |(g, replica)| {
        let group = &volume.groups[g];
        // An in-sync replica would stay until the others have caught up.
        let would_stay = is_in_sync(replica) && !group.iter().all(is_in_sync);
        (Some(g) != linked && !would_stay).then_some((g, group))
    })
}

/// Chooses the least loaded target, and the groups that go there.
fn relieve(
    state: &State,
    placer: &mut Placer<'_>,
    volume: &Volume,
    source: &Disk,
) -> Option<MoveGroups> {
    let (from, share) = (source.id, volume.share_bytes());
    let count = volume.groups_on(from);
    let bytes = placer.whole_bytes(volume, from) / count;
    let may_add_disk = volume.disks().len() < validate::DISKS_MAX;
    let (mut groups, mut to) = (Vec::new(), None);
    for (g, group) in movable_groups(volume, from) {
        let moved = groups.len() as u64;
        if !is_overloaded(state, volume, source, moved) {
            break;
        }
        let load_after =
            |c: &Candidate<'_>| load(volume, c.disk, volume.groups_on(c.disk.id) + moved + 1);
        let helps = |c: &Candidate<'_>| match to {
            // Overloading the target with further groups would copy them twice.
            Some(to) => c.disk.id == to && load_after(c) <= LOAD_MAX,
            None => {
                load_after(c) < load(volume, source, count)
                    || is_over_limit(state, volume, source, 0)
            }
        };
        let targets = placer.fitting(volume, &[group], from).ok()?;
        let target = targets
            .iter()
            .filter(|c| c.holds(bytes) && !placer.is_crowded(c.disk.id) && helps(c))
            .filter(|c| (may_add_disk && c.is_welcome()) || volume.groups_on(c.disk.id) > 0)
            .min_by_key(|c| (load_after(c), c.fill(share), c.disk.id));
        if let Some(target) = target {
            placer.count(target.disk.id, share, bytes);
            groups.push(GroupIndex(g as u32));
            to = Some(target.disk.id);
        }
    }
    Some(MoveGroups {
        volume: volume.id,
        epoch: volume.epoch,
        groups,
        from,
        to: to?,
    })
}
