//! Outcomes of maintenance attachments, and the replica exclusions that daemons may make.
//!
//! A daemon may reach the leader but not the other disks. No client waits for it, so a live replica
//! stays in sync and another daemon tries (docs/internals/rebuild.md, "Maintenance attachments").
//!
//! Invariants:
//! - A live in-sync replica becomes stale only if most of the volume's daemons cannot reach it. A
//!   tie suffices once all have tried and a request is waiting. The group must keep a replica that
//!   does not meet this condition, or in a full partition one daemon could exclude the others.
//! - After a failed attempt the volume backs off, longer each time. This limits new epochs and lets
//!   the daemon close first. If a request is waiting, the close suffices.
//! - Unreachable disks are remembered until the volume makes progress.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use ashlar_platform::planted::{PlantedBug, planted};
use ashlar_proto::ids::{ClientId, DiskId, NodeId, ReplicaState, VolumeId};

use super::{Orders, nodes_with};
use crate::model::{Replica, State, Volume};
use crate::planner::DiskView;

/// A volume for which nothing was done in so long is held in vain.
const TURN: Duration = Duration::from_secs(60);
/// A daemon that does not reach a living replica tries for so long.
const PATIENCE: Duration = Duration::from_secs(3);
/// Then nobody holds the volume for so long. It doubles each time, up to [`TURN`].
const REST: Duration = Duration::from_secs(2);
/// Once something is done for a volume, what daemons did not reach is forgotten when none gave up for so long.
const KEPT_FOR: Duration = Duration::from_secs(300);

/// What a daemon wants to have excluded because it does not reach it.
#[derive(Clone, Debug)]
pub struct Unreached {
    /// The volume that it holds.
    pub volume: VolumeId,
    /// Itself.
    pub client: ClientId,
    /// Disks, and for how long they were silent.
    pub disks: Vec<(DiskId, Duration)>,
}

/// What became of orders.
#[derive(Default, Debug)]
pub struct Turns {
    /// When it looked last.
    looked: Option<Instant>,
    /// Of volumes that are to be held: since when nothing was done for them, and how much had been by then.
    current: BTreeMap<VolumeId, (Instant, u64)>,
    /// When volumes were last held in vain, and where.
    in_vain: BTreeMap<VolumeId, (Instant, NodeId)>,
    /// Volumes that daemons gave up.
    given_up: BTreeMap<VolumeId, GivenUp>,
}

#[derive(Debug)]
struct GivenUp {
    /// Living disks that each daemon did not reach when it last said so; none: it held the volume in vain, and said nothing.
    unreached: BTreeMap<NodeId, BTreeSet<DiskId>>,
    /// When the last one gave up, and where.
    last: (Instant, NodeId),
    /// For how long nobody holds the volume since.
    rest: Duration,
}

impl GivenUp {
    /// Whether more daemons do not reach a disk than do, or as many. That of its own node counts as one that does until it says otherwise.
    fn is_lost(&self, state: &State, disk: DiskId, or_as_many: bool) -> bool {
        let told = || self.unreached.values().filter(|disks| !disks.is_empty());
        let without = told().filter(|disks| disks.contains(&disk)).count();
        let node = state.disk(disk).map(|d| d.node);
        let own = node.and_then(|node| self.unreached.get(&node));
        let is_unheard = own.is_none_or(BTreeSet::is_empty);
        let with = told().count() - without + usize::from(is_unheard);
        without + usize::from(or_as_many) > with
    }

    /// Whether every group that has a replica on one of these disks keeps another one in sync that is not lost itself.
    fn leaves_good_ones(
        &self,
        state: &State,
        view: &dyn DiskView,
        volume: &Volume,
        disks: &BTreeSet<DiskId>,
    ) -> bool {
        let stays = |r: &Replica| {
            let is_good = r.state == ReplicaState::InSync && view.alive(r.disk);
            is_good && !disks.contains(&r.disk) && !self.is_lost(state, r.disk, false)
        };
        let groups = volume.groups.iter();
        let mut shrunk = groups.filter(|g| g.iter().any(|r| disks.contains(&r.disk)));
        shrunk.all(|g| g.iter().any(stays))
    }
}

impl Turns {
    /// Looks again at what was ordered. `done` changes as something is done for a volume.
    pub fn look(
        &mut self,
        state: &State,
        now: Instant,
        orders: &Orders,
        done: impl Fn(&Volume) -> u64,
    ) {
        self.looked = Some(now);
        let before = std::mem::take(&mut self.current);
        let held = orders
            .iter()
            .flat_map(|(node, ids)| ids.iter().map(move |id| (*node, *id)));
        let held = held.filter_map(|(node, id)| Some((node, state.volume(id)?)));
        for (node, volume) in held {
            let (by_now, mut since) = (done(volume), now);
            match before.get(&volume.id) {
                Some((at, by_then)) if *by_then == by_now => since = *at,
                Some(_) => drop(self.in_vain.remove(&volume.id)),
                None => {}
            }
            if now.duration_since(since) >= TURN {
                self.in_vain.insert(volume.id, (now, node));
                // It had its turn like those that gave up, although it did not say what it does not reach: perhaps it reaches nothing to go on with.
                if let Some(given_up) = self.given_up.get_mut(&volume.id) {
                    given_up.unreached.entry(node).or_default();
                }
                since = now;
            }
            self.current.insert(volume.id, (since, by_now));
        }
        let is_left = |id: &VolumeId| {
            let volume = state.volume(*id);
            volume.is_some_and(|v| v.is_in_care() || state.maintenance(v).due().is_some())
        };
        self.in_vain.retain(|id, _| is_left(id));
        let in_vain = &self.in_vain;
        let is_recent = |given_up: &GivenUp| now.duration_since(given_up.last.0) < KEPT_FOR;
        self.given_up.retain(|id, given_up| {
            is_left(id) && (is_recent(given_up) || in_vain.contains_key(id))
        });
    }

    /// When a volume was last held in vain, and where.
    pub fn in_vain(&self, volume: VolumeId) -> Option<(Instant, NodeId)> {
        self.in_vain.get(&volume).copied()
    }

    /// Whether nobody is to hold a volume now, as a daemon has just given it up.
    pub(in crate::planner) fn rests(&self, volume: VolumeId) -> bool {
        let given_up = self.given_up.get(&volume);
        let looked = self.looked.zip(given_up);
        looked.is_some_and(|(now, given_up)| now.duration_since(given_up.last.0) < given_up.rest)
    }

    /// Whether the daemon that holds a volume has just given it up, and is to leave.
    pub(in crate::planner) fn is_being_left(&self, volume: &Volume) -> bool {
        let holder = volume.holder.as_ref().filter(|_| volume.is_in_care());
        let both = holder.zip(self.given_up.get(&volume.id));
        both.is_some_and(|(h, given_up)| h.node == given_up.last.1) && self.rests(volume.id)
    }

    /// Whether the daemon of a node has given a volume up, or held in vain what others gave up.
    pub(in crate::planner) fn has_given_up(&self, volume: VolumeId, node: NodeId) -> bool {
        let given_up = self.given_up.get(&volume);
        given_up.is_some_and(|g| g.unreached.contains_key(&node))
    }

    /// Whether replicas stay in sync although a daemon which cares for their volume does not reach them. If it has tried for long enough, the next one
    /// is to have its turn. `awaited`: somebody waits until the volume is closed.
    pub fn spares(
        &mut self,
        state: &State,
        view: &dyn DiskView,
        asked: &Unreached,
        awaited: bool,
        now: Instant,
    ) -> bool {
        let volume = state.volume(asked.volume).filter(|v| v.is_in_care());
        let held = volume.and_then(|v| Some((v, v.holder.as_ref()?)));
        let Some((volume, holder)) = held.filter(|(_, h)| h.client == asked.client) else {
            return false;
        };
        let is_good = |disk: DiskId| {
            let mut replicas = volume.all_replicas().map(|(_, r)| r);
            replicas.any(|r| r.disk == disk && r.state == ReplicaState::InSync)
        };
        let mut living = asked.disks.clone();
        living.retain(|(disk, _)| is_good(*disk) && view.alive(*disk));
        if planted(PlantedBug::CareExcludesLiving) {
            return false;
        }
        if living.is_empty() {
            let is_excluded = |disk| asked.disks.iter().any(|(asked, _)| *asked == disk);
            return stranded_disks(view, volume, is_excluded).is_some();
        }
        if living.iter().any(|(_, silent)| *silent < PATIENCE) {
            return true;
        }
        let given_up = self.given_up.entry(volume.id).or_insert(GivenUp {
            unreached: BTreeMap::new(),
            last: (now, holder.node),
            rest: Duration::ZERO,
        });
        let nodes = nodes_with(state, view, volume, |_| true);
        let disks: BTreeSet<DiskId> = living.into_iter().map(|(disk, _)| disk).collect();
        // Who has no living replica any more says nothing about those that there are.
        given_up.unreached.retain(|node, _| nodes.contains(node));
        given_up.unreached.insert(holder.node, disks.clone());
        let had_turns = nodes.iter().all(|n| given_up.unreached.contains_key(n));
        let is_lost = |disk: &DiskId| given_up.is_lost(state, *disk, awaited && had_turns);
        if disks.iter().all(is_lost) && given_up.leaves_good_ones(state, view, volume, &disks) {
            return false;
        }
        // It asks again until it hears that it is to leave.
        let (at, node) = given_up.last;
        if node != holder.node || now.duration_since(at) >= given_up.rest {
            given_up.last = (now, holder.node);
            given_up.rest = (given_up.rest * 2).clamp(REST, TURN);
            self.in_vain.insert(volume.id, given_up.last);
        }
        true
    }
}

/// The disks on which an exclusion would leave a group in sync, if no other node reaches them.
pub(crate) fn stranded_disks(
    view: &dyn DiskView,
    volume: &Volume,
    is_excluded: impl Fn(DiskId) -> bool,
) -> Option<Vec<DiskId>> {
    volume.groups.iter().find_map(|group| {
        let in_sync = group.iter().filter(|r| r.state == ReplicaState::InSync);
        let (gone, left): (Vec<DiskId>, Vec<DiskId>) =
            in_sync.map(|r| r.disk).partition(|disk| is_excluded(*disk));
        let are_doubted = left.iter().all(|disk| view.is_doubted(*disk));
        (!gone.is_empty() && !left.is_empty() && are_doubted).then_some(left)
    })
}
