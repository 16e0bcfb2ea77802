//! Moves that spread replicas over more zones, as after the outage of one.
//!
//! Invariants:
//! - A move leaves one group less crowded and none more, so moves terminate. Rebalancing undoes one
//!   only for a disk under pressure, and no target comes under pressure.
//! - Only volumes that are fully in sync move. A clone follows its parent instead (`family`).

use std::collections::BTreeSet;

use ashlar_proto::ids::DiskId;

use super::{Reason, Round, is_steady, misses_a_replica, spread};
use crate::model::{FailureDomain, Volume};
use crate::planner::placement::zones::{Zone, neighbors, zone_of};

/// Replicas per pool for which a round looks at every disk.
const TRIED_MAX: usize = 256;

impl Round<'_> {
    pub(super) fn spread_over_zones(&mut self) {
        let state = self.state;
        for pool in state
            .pools()
            .filter(|p| p.spec.failure_domain != FailureDomain::Zone)
        {
            let disks = self.placer.disks(pool).into_iter();
            let zones: BTreeSet<_> = disks
                .filter(|c| !c.is_under_pressure(0, 0))
                .filter_map(|c| c.zone)
                .collect();
            if zones.is_empty() {
                continue;
            }
            let mut tried = 0;
            for volume in state.volumes().filter(|v| v.pool == pool.id) {
                for from in volume.disks() {
                    let could_gain = zones
                        .iter()
                        .any(|zone| self.gains(volume, from, Some(zone)));
                    if could_gain
                        && tried < TRIED_MAX
                        && self.budget > 0
                        && self.may_spread(volume, from)
                    {
                        tried += 1;
                        self.move_apart(volume, from);
                    }
                }
            }
        }
    }

    /// Whether a move to `zone` helps a group, and harms none.
    fn gains(&self, volume: &Volume, from: DiskId, zone: Zone<'_>) -> bool {
        let (state, own) = (self.state, zone_of(self.state, from));
        let groups = volume.groups.iter().filter(|g| super::has(g, from));
        let mut changes =
            groups.map(|g| neighbors(state, g, from, zone).cmp(&neighbors(state, g, from, own)));
        zone.is_some() && changes.clone().any(|c| c.is_lt()) && changes.all(|c| c.is_le())
    }

    pub(super) fn may_spread(&self, volume: &Volume, from: DiskId) -> bool {
        let is_busy = self.about_to_move.contains(&volume.id) || (self.kept)(volume.id);
        !is_busy
            && !volume.inherits_on(from)
            && is_steady(self.state, volume)
            && !misses_a_replica(volume, self.view)
    }

    fn move_apart(&mut self, volume: &Volume, from: DiskId) {
        let share = volume.share_bytes() * volume.groups_on(from);
        let bytes = self.placer.whole_bytes(volume, from);
        let fitting = self
            .placer
            .fitting(volume, &volume.groups_to_move(from), from);
        let targets = fitting.iter().flatten().filter(|c| {
            let has_space = c.holds(bytes) && !c.is_under_pressure(share, bytes);
            let is_free = c.is_welcome() && !self.placer.is_crowded(c.disk.id);
            has_space
                && is_free
                && self.gains(volume, from, c.zone)
                && !spread::would_undo(volume, from, c.disk)
        });
        if let Some(target) = targets.min_by_key(|c| (c.fill(share), c.disk.id)) {
            self.placer.count(target.disk.id, share, bytes);
            self.push(volume.id, from, target.disk.id, Reason::Separated);
        }
    }
}
