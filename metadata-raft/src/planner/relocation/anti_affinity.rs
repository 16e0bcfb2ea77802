//! Anti-affinity: separates replicas of a group that share a failure domain. This happens when a
//! disk changes nodes or devices, a node changes zones, or a pool changes its failure domain.
//!
//! Invariants:
//! - Only fully in-sync volumes on live, schedulable disks move. Others have more urgent work.
//! - Each move goes to a domain that the group does not use, so moves terminate.
//! - If no other domain has space, the replica stays and is reported.
//! - A round scans only some volumes and remembers its findings. A full scan of a large cluster
//!   takes minutes.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_proto::ids::{DiskId, PoolId, VolumeId};

use super::is_steady;
use crate::model::{Replica, State, Volume};
use crate::planner::DiskView;

/// Volumes looked at in a round.
pub(in crate::planner) const LOOKED_AT: usize = 4096;
/// Volumes of a pool that are remembered: each costs a look at every disk in each round. Others are found when these are separated. Where that
/// cannot be, for want of other domains, it is so in one pool, and keeps no other one from it.
pub(in crate::planner) const FOUND_MAX: usize = 256;

/// What was found so far, in the leader's memory.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Separating {
    /// Where the next round goes on; NIL: at the beginning.
    after: VolumeId,
    found: BTreeSet<VolumeId>,
}

impl Separating {
    /// Looks at the next `count` volumes, and again at what was found before: the replicas that are to leave their disks, one for each volume.
    pub(in crate::planner) fn look(
        &mut self,
        state: &State,
        view: &dyn DiskView,
        unfit: &impl Fn(DiskId) -> bool,
        count: usize,
    ) -> Vec<(VolumeId, DiskId)> {
        let mut of_pools = BTreeMap::<PoolId, usize>::new();
        let mut leaving = Vec::new();
        let before = std::mem::take(&mut self.found);
        for volume in before.iter().filter_map(|id| state.volume(*id)) {
            if let Some(disk) = to_leave(state, view, unfit, volume) {
                *of_pools.entry(volume.pool).or_default() += 1;
                leaving.push((volume.id, disk));
            }
        }
        let (mut looked, mut last) = (0, VolumeId::NIL);
        for volume in state.volumes_after(self.after).take(count) {
            (looked, last) = (looked + 1, volume.id);
            let of_pool = of_pools.entry(volume.pool).or_default();
            if *of_pool < FOUND_MAX
                && !before.contains(&volume.id)
                && let Some(disk) = to_leave(state, view, unfit, volume)
            {
                *of_pool += 1;
                leaving.push((volume.id, disk));
            }
        }
        self.after = if looked < count { VolumeId::NIL } else { last };
        self.found = leaving.iter().map(|(volume, _)| *volume).collect();
        leaving
    }
}

/// The disk of a replica that shares a failure domain with another one, and may leave.
fn to_leave(
    state: &State,
    view: &dyn DiskView,
    unfit: &impl Fn(DiskId) -> bool,
    volume: &Volume,
) -> Option<DiskId> {
    let level = state.pool(volume.pool)?.spec.failure_domain;
    let is_fit = |r: &Replica| view.alive(r.disk) && !unfit(r.disk);
    let may_move = is_steady(state, volume) && volume.groups.iter().flatten().all(is_fit);
    if !may_move {
        return None;
    }
    volume.groups.iter().find_map(|group| {
        let domains = group.iter().map(|r| state.domain_of(level, r.disk));
        let domains: Vec<_> = domains.collect();
        let is_shared = |at: &usize| domains.iter().filter(|d| **d == domains[*at]).count() > 1;
        let mut shared = (0..group.len()).rev().filter(is_shared);
        // Clones may need one of them where it is.
        let found = shared.find(|at| state.check_may_leave(volume, group[*at].disk).is_ok());
        found.map(|at| group[at].disk)
    })
}
