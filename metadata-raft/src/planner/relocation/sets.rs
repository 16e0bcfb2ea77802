//! Moves that bring the volumes of a set into different failure domains
//! (docs/internals/affinity.md, Y4).
//!
//! Invariants:
//! - Each move goes to a domain with fewer of the set's other instances, and puts no disk under
//!   pressure. Only such pressure, or its user, takes a volume to one with more. So moves terminate.
//! - A volume does not leave the node that it is pinned to, or on which it is local.

use ashlar_proto::ids::DiskId;

use super::{Reason, Round, spread};
use crate::model::Volume;

/// Volumes for which a round looks at every disk.
const TRIED_MAX: usize = 256;

impl Round<'_> {
    pub(super) fn separate_sets(&mut self) {
        let mut volumes = Vec::from_iter(self.placer.sets().volumes());
        volumes.retain(|volume| self.placer.sets().colocated_with(volume).is_some());
        // The smallest copy ends a collision as well as any.
        volumes.sort_by_cached_key(|volume| {
            let disks = volume.disks().into_iter();
            let bytes = disks.map(|disk| self.view.replica_bytes(disk, volume.id));
            bytes.sum::<u64>()
        });
        let mut tried = 0;
        for volume in volumes {
            for from in volume.disks() {
                if tried < TRIED_MAX
                    && self.budget > 0
                    && self.may_spread(volume, from)
                    && !self.is_local(volume, from)
                {
                    tried += usize::from(self.leave_rivals(volume, from));
                }
            }
        }
    }

    /// Whether a replica is, or may again be, on the node of a client that wants it there.
    fn is_local(&self, volume: &Volume, disk: DiskId) -> bool {
        let node = self.state.disk(disk).and_then(|d| self.state.node(d.node));
        let mut published = volume.publications.keys();
        let is_used_elsewhere = published.next().is_some_and(|used| {
            node.is_some_and(|node| node.name != *used) && published.next().is_none()
        });
        volume.wants_local() && !is_used_elsewhere
    }

    /// Returns whether it looked for a target.
    fn leave_rivals(&mut self, volume: &Volume, from: DiskId) -> bool {
        let rivals = self.placer.rivals(volume);
        let domain = self.placer.sets().domain(volume, from);
        let here = domain.map_or(0, |domain| rivals.count(&domain));
        if here == 0 {
            return false;
        }
        let share = volume.share_bytes() * volume.groups_on(from);
        let bytes = self.placer.whole_bytes(volume, from);
        let groups = volume.groups_to_move(from);
        let fitting = self.placer.fitting(volume, &groups, from);
        let targets = fitting.iter().flatten().filter(|c| {
            let is_free = c.is_welcome() && !self.placer.is_crowded(c.disk.id);
            is_free
                && c.has_room(share)
                && c.holds(bytes)
                && !c.is_under_pressure(share, bytes)
                && rivals.count(&c.domain) < here
                && !spread::would_undo(volume, from, c.disk)
        });
        let best = targets.min_by_key(|c| (rivals.count(&c.domain), c.fill(share), c.disk.id));
        if let Some(to) = best.map(|target| target.disk.id) {
            self.placer.count(to, share, bytes);
            self.placer.record_move(volume, from, to);
            self.push(volume.id, from, to, Reason::Separated);
        }
        true
    }
}
