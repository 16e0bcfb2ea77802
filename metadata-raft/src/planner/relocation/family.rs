//! Moves that keep a clone beside its parent (docs/internals/snapshots.md, C8).
//!
//! Invariants:
//! - The parent moves first, and its old replica stays until the clones have followed.
//! - A clone waits for a parent's rebuild until that stalls. Then it gets a full copy.
//! - It waits long for a queued or postponed parent only while no disk could start that copy.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use ashlar_proto::ids::{DiskId, ReplicaState, VolumeId};

use super::{Reason, Round, Unplaced, misses_a_replica};
use crate::model::{Departure, Group, Replica, State, Volume};
use crate::planner::placement::replacement::Place;
use crate::planner::{DiskView, rebuild};

/// Longer than the eviction of the parent's client and a failed maintenance attachment.
const STALL_MAX: Duration = Duration::from_secs(180);

/// A clone waits this long for a parent that is queued or postponed.
const QUEUED_MAX: Duration = Duration::from_secs(600);

/// The parents that are being rebuilt or awaited, in the leader's memory.
#[derive(Default, Debug)]
pub(crate) struct Parents {
    progress: BTreeMap<VolumeId, Progress>,
    /// The replicas of clones that waited in the last round, with their parents.
    followers: BTreeMap<(VolumeId, DiskId), VolumeId>,
}

#[derive(Debug)]
struct Progress {
    /// On each incoming disk. A postponed parent has none.
    bytes: BTreeMap<DiskId, u64>,
    changed: Instant,
    /// When it last changed, or was queued behind other rebuilds.
    active: Instant,
    is_stalled: bool,
    is_overdue: bool,
}

/// The replicas that clones can link to only later: new ones that can be rebuilt or whose disk is
/// offline, and those on a drained node. Such a disk or node either returns or is replaced.
fn incoming<'a>(
    state: &'a State,
    view: &'a dyn DiskView,
    volume: &'a Volume,
) -> impl Iterator<Item = &'a Replica> {
    let has_sources = volume.groups.iter().all(|g| rebuild::sources(g, view) > 0);
    let replicas = volume.groups.iter().flatten();
    replicas.filter(move |r| {
        let is_offline = !view.alive(r.disk) && !view.is_gone(r.disk);
        let is_rebuilt = r.is_new() && (is_offline || rebuild::can_begin(state, view, r));
        let is_drained = matches!(
            state.disk_departure(r.disk),
            Some(Departure::Approved | Departure::Deleted)
        );
        has_sources && r.leaving_for.is_none() && (is_rebuilt || is_drained)
    })
}

impl Parents {
    pub fn update(&mut self, state: &State, view: &dyn DiskView, now: Instant) {
        let before = std::mem::take(&mut self.progress);
        let awaited: BTreeSet<_> = std::mem::take(&mut self.followers).into_values().collect();
        let parents: BTreeSet<_> = state
            .clones()
            .filter_map(|id| Some(state.volume(id)?.parent?.volume))
            .collect();
        for parent in parents.into_iter().filter_map(|id| state.volume(id)) {
            let bytes: BTreeMap<_, _> = incoming(state, view, parent)
                .map(|r| (r.disk, view.replica_bytes(r.disk, parent.id)))
                .collect();
            if bytes.is_empty() && !awaited.contains(&parent.id) {
                continue;
            }
            let is_queued = bytes
                .iter()
                .all(|(disk, bytes)| *bytes == 0 && view.rebuilds_run(*disk));
            let unchanged = before.get(&parent.id).filter(|p| p.bytes == bytes);
            let changed = unchanged.map_or(now, |p| p.changed);
            let active = unchanged
                .filter(|p| p.is_stalled || !is_queued)
                .map_or(now, |p| p.active);
            let progress = Progress {
                bytes,
                changed,
                active,
                is_stalled: now.duration_since(active) >= STALL_MAX,
                is_overdue: now.duration_since(changed) >= QUEUED_MAX,
            };
            self.progress.insert(parent.id, progress);
        }
    }

    /// The replicas of clones that wait for their parents.
    pub fn followers(&self) -> BTreeSet<(VolumeId, DiskId)> {
        self.followers.keys().copied().collect()
    }
}

impl Round<'_> {
    /// The parent with which a clone shares blocks, and is to keep sharing them.
    pub(super) fn shared_parent(&self, clone: &Volume) -> Option<VolumeId> {
        let shares =
            clone.all_replicas().any(|(_, r)| r.inherits) && !self.state.is_asked_to_flatten(clone);
        self.parents
            .as_ref()
            .and(clone.parent)
            .filter(|_| shares)
            .map(|parent| parent.volume)
    }

    /// Places a replica. `None` if its parent is about to get a replica that it could link to.
    pub(super) fn place_or_await_parent(
        &mut self,
        volume: &Volume,
        from: DiskId,
        wanted: Option<DiskId>,
    ) -> Option<Place> {
        let parent = self.shared_parent(volume);
        let progress = parent.and_then(|id| self.parents.as_ref()?.progress.get(&id));
        let is_arriving = progress.is_some_and(|p| !p.bytes.is_empty() && !p.is_stalled);
        let Some(parent) = parent.filter(|id| is_arriving || self.about_to_move.contains(id))
        else {
            return Some(self.placer.place(volume, from, wanted));
        };
        let is_overdue = progress.is_some_and(|p| p.is_overdue);
        let mut moves = self.plan.moves.iter();
        if is_overdue
            && !moves.any(|one| one.volume == parent && !matches!(one.reason, Reason::Released))
            && let Some(idle) = self.idle_disk(volume, from, wanted)
        {
            return Some(self.placer.place(volume, from, Some(idle)));
        }
        // Where the parent has only some of the groups, the others would be copied for good.
        let place = self
            .placer
            .place_beside_parent(volume, from, wanted, is_overdue);
        if let (None, Some(parents)) = (&place, &mut self.parents) {
            parents.followers.insert((volume.id, from), parent);
        }
        place
    }

    /// A disk on which a full copy of a replica would fit, and start at once.
    fn idle_disk(
        &mut self,
        volume: &Volume,
        from: DiskId,
        wanted: Option<DiskId>,
    ) -> Option<DiskId> {
        let bytes = self.placer.whole_bytes(volume, from);
        let fitting = self
            .placer
            .fitting(volume, &volume.groups_to_move(from), from)
            .ok()?;
        let mut disks = fitting.iter().filter(|c| c.holds(bytes)).map(|c| c.disk.id);
        disks.find(|disk| {
            wanted.is_none_or(|wanted| wanted == *disk)
                && !self.view.rebuilds_run(*disk)
                && !self.placer.is_crowded(*disk)
        })
    }

    /// Moves the clones for which alone a parent's replaced replica is kept on an online disk.
    pub(super) fn follow_parents(&mut self) {
        let (state, view) = (self.state, self.view);
        for parent in state.lingering() {
            let left: Vec<_> = parent
                .disks()
                .into_iter()
                .filter(|d| view.alive(*d) && has_left(parent, *d))
                .collect();
            for clone in state
                .clones_of(parent.id, None)
                .filter_map(|id| state.volume(id))
            {
                let from = left
                    .iter()
                    .find(|d| clone.inherits_on(**d) && clone.stays_on(**d));
                if let Some(&from) = from.filter(|_| self.shared_parent(clone).is_some()) {
                    self.follow(clone, parent, from);
                }
            }
        }
    }

    fn follow(&mut self, clone: &Volume, parent: &Volume, from: DiskId) {
        let volume = clone.id;
        let is_busy =
            self.about_to_move.contains(&volume) || (self.kept)(volume) || clone.is_crowded(from);
        if self.budget == 0 || is_busy || !clone.has_arrived() {
            return;
        }
        // A migration must end, if need be with a full copy. A passing obstacle is no need.
        let mut disks = parent.disks().into_iter();
        let must_leave = self.state.migrates_with_parent(clone)
            && disks.all(|d| self.view.alive(d) && self.state.check_may_return(clone, d).is_ok());
        let (place, reason) = match must_leave {
            true => (Some(self.placer.place(clone, from, None)), Reason::Migrated),
            false => (
                self.placer.place_beside_parent(clone, from, None, true),
                Reason::Drained,
            ),
        };
        match place {
            Some(Place::On(to)) => self.push(volume, from, to, reason),
            Some(Place::Nowhere(refusal)) => self.plan.unplaced.push(Unplaced {
                volume,
                disk: from,
                reason: refusal.message,
            }),
            Some(Place::Crowded) | None => {}
        }
    }
}

/// Whether all of a volume's replicas on a disk have a successor in sync.
fn has_left(volume: &Volume, disk: DiskId) -> bool {
    let stays = |group: &Group| {
        group
            .iter()
            .any(|r| r.disk == disk && !r.is_succeeded(group))
    };
    !volume.groups.iter().any(stays)
}

/// The attached volumes whose replaced, in-sync replica can go once their primary holds its writes.
pub(crate) fn to_release<'a>(
    state: &'a State,
    view: &'a dyn DiskView,
) -> impl Iterator<Item = VolumeId> {
    let volumes = state.lingering().filter(|volume| {
        let is_served =
            !volume.is_in_care() && volume.holder.as_ref().is_some_and(|h| view.holder_lives(h));
        let is_rebuilding = volume
            .all_replicas()
            .any(|(_, r)| r.state == ReplicaState::Rebuilding);
        is_served
            && !is_rebuilding
            && !misses_a_replica(volume, view)
            && state.move_to_end(volume).is_none()
            && state.has_moves_to_end(volume)
    });
    volumes.map(|volume| volume.id)
}
