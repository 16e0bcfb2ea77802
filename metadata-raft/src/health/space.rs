//! What uses the space of disks.
//!
//! Invariant: the parts sum to the used space in the disks' last reports.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use ashlar_platform::input::size;
use ashlar_proto::ids::VolumeId;

use super::status::volume_name;
use crate::leader::liveness::View;
use crate::model::Disk;
use crate::planner::DiskView as _;
use crate::reports::{Space, SpaceUser};

/// Users that a condition names, and clones that a user does.
const NAMED_MAX: usize = 3;

/// Divides the used space of some disks, and lists up to `limit` users.
pub(crate) fn of<'a>(
    view: &View<'_>,
    disks: impl Iterator<Item = &'a Disk>,
    limit: usize,
) -> Space {
    let (state, mut space) = (view.state, Space::default());
    let mut by_volume = BTreeMap::<VolumeId, u64>::new();
    for disk in disks.filter(|disk| !view.is_gone(disk.id)) {
        let (capacity, used) = view.space(disk);
        let report = view.liveness.disk(disk.id);
        space.capacity_bytes += capacity;
        space.used_bytes += used;
        if !view.alive(disk.id) {
            space.offline_free_bytes += capacity.saturating_sub(used);
        }
        space.overhead_bytes += used.saturating_sub(report.settled_bytes);
        for (id, bytes) in &report.volumes {
            let mut replicas = state.volume(*id).into_iter().flat_map(|v| v.all_replicas());
            match replicas.any(|(_, replica)| replica.disk == disk.id) {
                true => *by_volume.entry(*id).or_default() += bytes,
                false => space.leftover_bytes += bytes,
            }
        }
    }
    let mut users = Vec::from_iter(by_volume);
    users.sort_by_key(|(_, bytes)| Reverse(*bytes));
    for (id, used_bytes) in users {
        let Some(volume) = state.volume(id) else {
            continue;
        };
        let (kind, sum) = match (volume.hidden, state.trash_entry(id)) {
            (false, _) => ("volume", &mut space.volume_bytes),
            (true, Some(_)) => ("trash", &mut space.trash_bytes),
            (true, None) => ("deleted", &mut space.deleted_bytes),
        };
        *sum += used_bytes;
        if used_bytes > 0 && space.largest.len() < limit {
            let snapshots = state.snapshots().of_volume(id, Default::default());
            let clones = state.clones_of(id, None).filter_map(|id| state.volume(id));
            let clones = clones
                .take(NAMED_MAX)
                .map(|clone| volume_name(state, clone));
            space.largest.push(SpaceUser {
                id: id.to_string(),
                name: volume.name.clone(),
                claim: volume.claim(),
                kind: kind.to_owned(),
                snapshots: snapshots.filter(|s| s.is_listed()).count() as u64,
                clones: clones.collect(),
                used_bytes,
            });
        }
    }
    space
}

/// A sentence that names the largest users of some disks, with a leading space; or nothing.
pub(super) fn advice<'a>(view: &View<'_>, disks: impl Iterator<Item = &'a Disk>) -> String {
    let space = of(view, disks, NAMED_MAX);
    let named = space.largest.iter().filter_map(|user| {
        let name = volume_name(view.state, view.state.volume(user.id.parse().ok()?)?);
        Some(format!("{name} with {}", size::format(user.used_bytes)))
    });
    match named.collect::<Vec<_>>().join(", ") {
        none if none.is_empty() => none,
        all => format!(" The largest on the full disks: {all}. See `ashlar cluster space`."),
    }
}
