//! The command for a resize, which splits groups that become too large (docs/internals/groups.md).
//!
//! Invariant: a split may take disks over their provisioning limit, but only if the pool has room
//! for the groups to spread.

use std::collections::BTreeMap;

use ashlar_proto::ids::{CHUNK_SIZE, DiskId};

use super::{ONE_GROUP_MAX, candidates, schedulable};
use crate::model::{Feature, Operation, PoolSpec, Refusal, State, Volume, share_bytes, validate};
use crate::planner::DiskView;

/// Plans a resize.
///
/// # Errors
/// The volume would not fit in its pool, or clones keep it on disks that are too small.
pub fn plan(
    state: &State,
    view: &dyn DiskView,
    volume: &Volume,
    size_bytes: u64,
) -> Result<Operation, Refusal> {
    validate::size("size_bytes", size_bytes)?;
    let may_split = state.supports(Feature::Splits) && size_bytes > volume.size_bytes;
    if may_split
        && !defers_split(state, volume, size_bytes)
        && let Some(pool) = state.home(volume)
        && let Some(groups) = split_count(state, view, &pool.spec, volume, size_bytes)
    {
        state.check_groups_fit(volume, size_bytes, groups)?;
        check_spread(
            state,
            view,
            &pool.spec,
            volume,
            share_bytes(size_bytes, groups),
            groups as u64,
        )?;
        return Ok(Operation::SplitVolume {
            volume: volume.id,
            revision: volume.revision,
            size_bytes,
            groups: groups as u32,
        });
    }
    state.check_growth(volume.id, size_bytes)?;
    Ok(Operation::ResizeVolume {
        volume: volume.id,
        size_bytes,
    })
}

/// Whether the first split can wait. It would keep older programs from listing the blocks of the
/// existing snapshots (G5).
fn defers_split(state: &State, volume: &Volume, size_bytes: u64) -> bool {
    let has_snapshots = !volume.layers.live.is_empty() || volume.is_snapshot_pending();
    let share = share_bytes(size_bytes, volume.groups.len());
    let mut disks = volume.disks().into_iter().filter_map(|d| state.disk(d));
    has_snapshots
        && !state.was_split(volume.id)
        && disks.all(|d| share <= d.capacity_bytes)
        && state.check_growth(volume.id, size_bytes).is_ok()
        && state.check_room_to_grow(volume, size_bytes).is_ok()
}

/// The new group count; `None` if it stays.
fn split_count(
    state: &State,
    view: &dyn DiskView,
    spec: &PoolSpec,
    volume: &Volume,
    size_bytes: u64,
) -> Option<usize> {
    let own = volume
        .all_replicas()
        .filter_map(|(_, r)| state.disk(r.disk));
    let smallest = own.map(|d| d.capacity_bytes).min()? / CHUNK_SIZE * CHUNK_SIZE;
    let mut capacities: Vec<u64> = candidates(state, view, spec)
        .iter()
        .map(|c| c.disk.capacity_bytes)
        .collect();
    capacities.sort_unstable();
    let median = *capacities.get(capacities.len() / 2).unwrap_or(&smallest);
    let disk_bytes = median.min(smallest);
    let mut groups = volume.groups.len();
    if share_bytes(size_bytes, groups) <= (median / 2).max(ONE_GROUP_MAX).min(disk_bytes) {
        return None;
    }
    while share_bytes(size_bytes, groups) > disk_bytes / 4 && groups * 2 <= validate::GROUPS_MAX {
        groups *= 2;
    }
    (groups > volume.groups.len()).then_some(groups)
}

/// Checks that so many groups of `share` bytes can either stay on their disks or move to others.
fn check_spread(
    state: &State,
    view: &dyn DiskView,
    spec: &PoolSpec,
    volume: &Volume,
    share: u64,
    groups: u64,
) -> Result<(), Refusal> {
    let before = |disk: DiskId| volume.groups_on(disk) * volume.share_bytes();
    let mut must_spread = false;
    for disk in volume.disks().into_iter().filter_map(|d| state.disk(d)) {
        let after = volume.groups_on(disk.id) * (groups / volume.groups.len() as u64) * share;
        let others = state.disk_use(disk.id).provisioned_bytes - before(disk.id);
        let is_over_limit = others + after > spec.provision_limit(disk.capacity_bytes);
        must_spread |= is_over_limit;
        if (is_over_limit || after > disk.capacity_bytes)
            && state.check_may_leave(volume, disk.id).is_err()
        {
            return Err(Refusal::precondition(format!(
                "size_bytes: volume {} would outgrow disk {}, and its clones keep it there; run \
                 `ashlar volume flatten` on them first",
                volume.name, disk.id
            )));
        }
    }
    let mut places = BTreeMap::<_, u64>::new();
    // Offline disks count: their groups spread when they return or are replaced.
    for candidate in schedulable(state, view, spec) {
        let others = candidate.provisioned - before(candidate.disk.id);
        *places.entry(candidate.domain).or_default() +=
            candidate.limit.saturating_sub(others) / share;
    }
    // A failure domain takes at most one replica of each group.
    let places: u64 = places.into_values().map(|count| count.min(groups)).sum();
    let needed = groups * u64::from(volume.replicas);
    if must_spread && places < needed {
        return Err(Refusal::exhausted(format!(
            "size_bytes: volume {} would need {needed} replicas of {share} bytes, and its pool has \
             space for {places}; add disks to the pool, request a smaller size, or raise the \
             pool's over-provisioning",
            volume.name
        )));
    }
    Ok(())
}
