//! Selection of replicas to move to other disks.
//!
//! A disk is *lost* if it has failed or its node has been offline for the replacement time; the
//! caller decides. A disk is *draining* on an operator's request (`model::drain`), or while its
//! file cannot be restored (F4). Moves follow the same rules as manual ones. The new replica is
//! rebuilt (R7), and the old one is removed once no out-of-sync replica needs it.
//!
//! Invariants:
//! - The order is: lost disks and `last_replica`, targets without space or without a disk, draining
//!   disks, `departure`, `family`, `anti_affinity`, `sets`, `zone_spread`, `migrate`, `spread`.
//!   `locality` and `rebalance` wait while any of these waits. `full_disk` comes last, and never waits.
//! - Groups with the fewest live in-sync replicas come first, and clones after all other volumes.
//!   Ids break ties.
//! - A parent moves before its clones, and its old replica is kept until they have left
//!   (docs/internals/snapshots.md, C6 and C8). Below feature level 7 it leaves a live disk last.
//! - A group without a live in-sync replica is skipped. The lost disk may have its only data.
//! - A replica gets another successor only if the current one must move too.
//! - Volumes that must not change now wait without using any cap.
//! - Caps limit rebuilds per cluster and per disk, including planned ones. Non-urgent moves have a
//!   lower cap, so that they delay a repair only briefly.

pub mod anti_affinity;
pub(crate) mod departure;
pub(crate) mod family;
mod full_disk;
pub(crate) mod last_replica;
pub mod locality;
pub mod migrate;
pub mod rebalance;
mod sets;
mod spread;
mod zone_spread;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use ashlar_proto::ids::{DiskId, ReplicaState, VolumeId};

use self::family::Parents;
use self::rebalance::Balancing;
use super::placement::replacement::{Place, Placer};
use super::{DiskView, rebuild};
use crate::model::{Feature, Group, Operation, Refusal, Replica, Service, State, Volume};

/// Rebuilds at a time.
#[derive(Clone, Copy, Debug)]
pub struct Caps {
    /// Of what is lost.
    pub lost: rebuild::Caps,
    /// Of what is there as long as it takes.
    pub calm: rebuild::Caps,
}

impl Default for Caps {
    fn default() -> Self {
        Self {
            lost: rebuild::Caps::default(),
            calm: rebuild::Caps {
                cluster: 32,
                disk: 4,
            },
        }
    }
}

/// Why a replica moves.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reason {
    /// Its disk is lost, or is offline while its group has too few other replicas.
    Lost,
    /// Its disk is too full to bring it into sync, or went away before it had anything.
    /// Or it is out of sync, on a node that reaches no source.
    Stranded,
    /// Its disk is to be emptied.
    Drained,
    /// Another one of its group is in the same failure domain.
    Separated,
    /// Its volume goes to another pool.
    Migrated,
    /// It has moved, and nobody needs it any more where it was kept for clones.
    Released,
    /// Its volume is used on another node, and wants a replica there.
    Near,
    /// Its disk is much fuller than another.
    Balanced,
}

/// A replica that moves.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Move {
    /// Its volume.
    pub volume: VolumeId,
    /// Where it is.
    pub from: DiskId,
    /// Where it goes.
    pub to: DiskId,
    /// Why.
    pub reason: Reason,
}

impl Move {
    /// The command.
    pub fn operation(&self) -> Operation {
        Operation::MoveReplica {
            volume: self.volume,
            from: self.from,
            to: self.to,
        }
    }
}

/// What to do now.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct MovePlan {
    /// In the order in which it is to be done.
    pub moves: Vec<Move>,
    /// Replicas that need another disk and get none, and why.
    pub unplaced: Vec<Unplaced>,
    /// Replicas that wait: because of the caps, because their clones are to leave first, because too many of the volume move, or because it
    /// has to stay as it is for now.
    pub waiting: usize,
    /// Migrating or spreading volumes of which a replica moves now.
    pub under_way: usize,
    /// For volumes that have arrived in another pool.
    pub arrived: Vec<Operation>,
    /// Commands that start the move of some of a disk's groups, or cancel a move.
    pub spread: Vec<Operation>,
}

/// A replica for which there is no disk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Unplaced {
    /// Its volume.
    pub volume: VolumeId,
    /// The disk that it has to leave.
    pub disk: DiskId,
    /// Why none will do.
    pub reason: String,
}

/// A replica that has to leave, and how many good copies its worst group has beside what is lost.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Leaving {
    good: usize,
    is_clone: bool,
    volume: VolumeId,
    disk: DiskId,
}

impl Leaving {
    fn new(volume: &Volume, disk: DiskId, view: &dyn DiskView) -> Self {
        Self {
            good: good_copies(volume, disk, view),
            is_clone: volume.parent.is_some(),
            volume: volume.id,
            disk,
        }
    }
}

/// A rebuild waits this long for a target whose node reaches no other.
const ISOLATED_MAX: Duration = Duration::from_secs(60);

/// Good copies that a clone is to begin with.
const CLONE_COPIES: usize = 2;

/// Replicas looked at in vain in a round: when so many disks have enough to do, the others wait for the next.
const CROWDED_MAX: usize = 256;

/// Plans one round; volumes that are `kept` stay as they are, and without `balancing` nothing is separated or spread, or moves from overfull disks or to who uses it.
pub fn plan(
    state: &State,
    view: &dyn DiskView,
    caps: Caps,
    lost: impl Fn(DiskId) -> bool,
    kept: impl Fn(VolumeId) -> bool,
    balancing: Option<&mut Balancing>,
) -> MovePlan {
    plan_families(state, view, caps, lost, kept, balancing, None)
}

/// Likewise. With `parents`, clones wait for their parents and follow them.
pub(crate) fn plan_families(
    state: &State,
    view: &dyn DiskView,
    caps: Caps,
    lost: impl Fn(DiskId) -> bool,
    kept: impl Fn(VolumeId) -> bool,
    mut balancing: Option<&mut Balancing>,
    parents: Option<&mut Parents>,
) -> MovePlan {
    let evacuated = state
        .disks()
        .map(|d| d.id)
        .filter(|d| view.must_evacuate(*d));
    let draining: BTreeSet<_> = state
        .draining()
        .chain(evacuated)
        .filter(|d| !lost(*d))
        .collect();
    let unfit = |disk| lost(disk) || draining.contains(&disk);
    let all_lost: Vec<_> = state.disks().map(|d| d.id).filter(|d| lost(*d)).collect();
    let mut failed = spread::failed_moves(state, view, unfit);
    failed.retain(|(id, _)| !kept(*id));
    let kept = |id| kept(id) || failed.iter().any(|(volume, _)| *volume == id);
    let placer = Placer::new(state, view, caps.lost.disk);
    let rebuilding = placer.rebuilding();
    let mut round = Round {
        state,
        view,
        kept: &kept,
        placer,
        budget: caps.lost.cluster.saturating_sub(rebuilding),
        handled: BTreeSet::new(),
        parents: parents.filter(|_| state.supports(Feature::FamilyMoves)),
        about_to_move: BTreeSet::new(),
        plan: MovePlan::default(),
    };
    let mut urgent = leaving(state, view, all_lost, &unfit, |_, _| true);
    urgent.append(&mut last_replica::find(state, view, &unfit, &urgent));
    round.empty(urgent, Reason::Lost);
    round.empty(unbegun(state, view, &unfit), Reason::Stranded);
    round.empty(stranded(state, view, &unfit), Reason::Stranded);
    round.empty(isolated(state, view, &unfit), Reason::Stranded);
    let begun = u32::try_from(round.plan.moves.len()).unwrap_or(u32::MAX);
    round.release();
    let calm = caps.calm.cluster.saturating_sub(rebuilding);
    round.budget = round.budget.min(calm.saturating_sub(begun));
    round.placer.set_per_disk(caps.calm.disk);
    round.empty(
        leaving(state, view, draining.iter().copied(), &unfit, |_, _| true),
        Reason::Drained,
    );
    round.empty(departure::find(state, view, &unfit), Reason::Drained);
    round.follow_parents();
    if let Some(balancing) = balancing.as_deref_mut() {
        let separating = &mut balancing.separating;
        let found = separating.look(state, view, &unfit, anti_affinity::LOOKED_AT);
        round.empty(in_one_domain(state, view, &found), Reason::Separated);
        round.separate_sets();
        round.spread_over_zones();
    }
    let Round {
        mut placer,
        mut budget,
        mut plan,
        ..
    } = round;
    migrate::plan(state, view, &mut placer, &kept, &mut budget, &mut plan);
    plan.spread.extend(
        failed
            .iter()
            .map(|&(volume, to)| Operation::CancelMove { volume, to }),
    );
    if balancing.is_some() {
        spread::plan(state, view, &mut placer, kept, budget, &mut plan);
    }
    let busy = plan.waiting > 0 || !plan.moves.is_empty() || !plan.spread.is_empty();
    let Some(balancing) = balancing else {
        return plan;
    };
    if !busy {
        let mut moves = locality::plan(state, &mut placer, budget, &balancing.settled);
        if moves.is_empty() {
            moves = rebalance::plan(state, view, &mut placer, budget, unfit, kept, balancing);
        }
        plan.moves.extend(moves);
    }
    full_disk::plan(state, view, &mut placer, unfit, kept, budget, &mut plan);
    plan
}

/// Whether a clone of a volume had better wait until replicas have moved, as it gets none that leaves its disk (docs/internals/snapshots.md, C6). Nobody waits
/// for what is lost.
///
/// # Errors
/// It had.
pub fn check_may_clone(state: &State, view: &dyn DiskView, volume: &Volume) -> Result<(), Refusal> {
    // It would lie in two pools until an operator moves it, too.
    let migrates = state.migration(volume.id).is_some();
    let is_good = |r: &&Replica| r.state == ReplicaState::InSync && view.alive(r.disk);
    let gains = |group: &Group| {
        let stay = group.iter().filter(is_good);
        let stay = stay.filter(|r| r.leaving_for.is_none()).count();
        let mut leave = group.iter().filter(is_good);
        let leaves = leave.any(|r| r.leaving_for.is_some() && !r.is_succeeded(group));
        leaves && (migrates || stay < CLONE_COPIES)
    };
    if volume.groups.iter().any(gains) {
        return Err(Refusal::precondition(format!(
            "cannot clone volume {}: an in-sync replica is being moved to another disk, and the \
             clone would lack it; retry when the move completes (`ashlar volume show {}`)",
            volume.name, volume.name
        )));
    }
    Ok(())
}

/// Whether a replica may get another disk: clones need it where it is while that lives (C6). One that has a successor may get another one, and stays for them.
///
/// # Errors
/// The refusal, which names them.
pub fn check_may_move(
    state: &State,
    view: &dyn DiskView,
    volume: &Volume,
    disk: DiskId,
) -> Result<(), Refusal> {
    match view.alive(disk) && volume.stays_on(disk) {
        true => state.check_may_leave(volume, disk),
        false => Ok(()),
    }
}

struct Round<'a> {
    state: &'a State,
    view: &'a dyn DiskView,
    kept: &'a dyn Fn(VolumeId) -> bool,
    placer: Placer<'a>,
    budget: u32,
    /// Replicas that a more urgent reason has already covered.
    handled: BTreeSet<(VolumeId, DiskId)>,
    parents: Option<&'a mut Parents>,
    /// Volumes with a move that this round has planned or postponed.
    about_to_move: BTreeSet<VolumeId>,
    plan: MovePlan,
}

impl Round<'_> {
    /// Ends moves of which the former replica was only kept for clones that have left by now. Not while a good copy is away, which nobody may have noticed: the
    /// former one could be the last that lives.
    fn release(&mut self) {
        let (state, kept) = (self.state, self.kept);
        for volume in state.lingering().filter(|v| !kept(v.id)) {
            let ended = self.releasable(volume);
            self.plan.moves.extend(ended.map(|(from, to)| Move {
                volume: volume.id,
                from,
                to,
                reason: Reason::Released,
            }));
        }
    }

    /// A move whose old replica can go now.
    fn releasable(&self, volume: &Volume) -> Option<(DiskId, DiskId)> {
        let ended = self.state.move_to_end(volume);
        ended.filter(|_| !misses_a_replica(volume, self.view))
    }

    /// Adds a move that the placer has counted.
    fn push(&mut self, volume: VolumeId, from: DiskId, to: DiskId, reason: Reason) {
        self.budget -= 1;
        self.about_to_move.insert(volume);
        self.plan.moves.push(Move {
            volume,
            from,
            to,
            reason,
        });
    }

    /// Cancels the move of a replica that may stay where it is, if its target has become too full.
    /// The partial copy would otherwise keep that disk full. Returns whether it did.
    fn cancel(&mut self, volume: &Volume, from: DiskId) -> bool {
        let (state, view) = (self.state, self.view);
        let may_stay = view.alive(from)
            && !view.must_evacuate(from)
            && !matches!(state.disk_service(from), Service::Draining { .. })
            && state.disk_departure(from).is_none()
            && state.migration(volume.id).is_none();
        if !may_stay || !state.supports(Feature::Splits) {
            return false;
        }
        let target = volume.all_replicas().find(|(g, target)| {
            let source = state.cancellable(volume.id, &volume.groups[*g], target.disk);
            source.is_some_and(|r| r.disk == from) && rebuild::is_stranded(state, view, target)
        });
        let Some(to) = target.map(|(_, target)| target.disk) else {
            return false;
        };
        // The command cancels every move to that disk.
        let mut leaving = volume
            .all_replicas()
            .filter(|(_, r)| r.leaving_for == Some(to));
        let is_optional = leaving.all(|(_, r)| r.disk == from && r.state == ReplicaState::InSync);
        if is_optional {
            let volume = volume.id;
            self.plan.spread.push(Operation::CancelMove { volume, to });
        }
        is_optional
    }

    fn is_away(&self, disk: DiskId) -> bool {
        !self.view.alive(disk) && !self.view.is_gone(disk)
    }

    /// The same order, but with each clone after all replicas of its ancestors. A replica may repeat.
    fn parents_first(&self, leaving: &BTreeSet<Leaving>) -> Vec<Leaving> {
        let mut by_volume = BTreeMap::<VolumeId, Vec<Leaving>>::new();
        for one in leaving {
            by_volume.entry(one.volume).or_default().push(*one);
        }
        let parent = |id: &VolumeId| self.shared_parent(self.state.volume(*id)?);
        let mut ordered = Vec::new();
        for one in leaving {
            let ancestors: Vec<_> = std::iter::successors(parent(&one.volume), parent).collect();
            ordered.extend(
                ancestors
                    .iter()
                    .rev()
                    .filter_map(|id| by_volume.remove(id))
                    .flatten(),
            );
            ordered.push(*one);
        }
        ordered
    }

    fn empty(&mut self, leaving: BTreeSet<Leaving>, reason: Reason) {
        let mut crowded = 0;
        for one in self.parents_first(&leaving) {
            let Some(volume) = self.state.volume(one.volume) else {
                continue;
            };
            if !self.handled.insert((one.volume, one.disk)) {
                continue;
            }
            // Its clones on that disk leave first, or others of its replicas arrive.
            let blocked = (self.kept)(one.volume)
                || volume.is_crowded(one.disk)
                || (self.parents.is_none()
                    && check_may_move(self.state, self.view, volume, one.disk).is_err());
            if blocked || self.budget == 0 || crowded >= CROWDED_MAX {
                self.about_to_move.insert(one.volume);
                self.plan.waiting += 1;
                continue;
            }
            let wanted = match self.state.disk_service(one.disk) {
                Service::Draining { to } => to,
                Service::InUse | Service::Cordoned => None,
            };
            let place = self.place_or_await_parent(volume, one.disk, wanted);
            // An offline replica that this round releases may be all that is in its way.
            let is_released = |(from, _)| !self.view.alive(from);
            if !matches!(place, Some(Place::Nowhere(_)))
                || self.releasable(volume).is_some_and(is_released)
            {
                self.about_to_move.insert(one.volume);
            }
            let Some(place) = place else {
                self.plan.waiting += 1;
                continue;
            };
            match place {
                Place::On(to) => self.push(one.volume, one.disk, to, reason),
                Place::Crowded => {
                    crowded += 1;
                    self.plan.waiting += 1;
                }
                // Nothing was made there yet, and the disk may be back in a moment.
                Place::Nowhere(_) if reason == Reason::Stranded && self.is_away(one.disk) => {
                    self.handled.remove(&(one.volume, one.disk));
                }
                Place::Nowhere(_)
                    if reason == Reason::Stranded && self.cancel(volume, one.disk) => {}
                Place::Nowhere(refusal) => self.plan.unplaced.push(Unplaced {
                    volume: one.volume,
                    disk: one.disk,
                    reason: match reason == Reason::Separated {
                        true => format!(
                            "it shares a failure domain with another replica: {}",
                            refusal.message
                        ),
                        false => refusal.message,
                    },
                }),
            }
        }
    }
}

/// Replicas of which nothing was made yet: of volumes that nobody ever opened, on disks that are away, and others on disks that are gone. The rest waits for such
/// a disk, so that only what changed is copied when it comes back. These would wait for nothing, and a new volume with them, as it may have too few others.
fn unbegun(
    state: &State,
    view: &dyn DiskView,
    unfit: &impl Fn(DiskId) -> bool,
) -> BTreeSet<Leaving> {
    let disks = state.disks().map(|d| d.id);
    let away = disks.filter(|d| !view.alive(*d) && !unfit(*d));
    let has_nothing = |volume: &Volume, at: &Replica| {
        let mut there = volume.all_replicas().filter(|(_, r)| r.disk == at.disk);
        let is_empty = view.is_gone(at.disk) && view.replica_bytes(at.disk, volume.id) == 0;
        volume.is_unmade() || (is_empty && there.all(|(_, r)| r.was_never_complete()))
    };
    leaving(state, view, away, unfit, has_nothing)
}

/// Replicas that were never whole, on living disks that are too full for them by now. Nothing else would free such a disk: what is still
/// to come keeps it from being balanced.
fn stranded(
    state: &State,
    view: &dyn DiskView,
    unfit: &impl Fn(DiskId) -> bool,
) -> BTreeSet<Leaving> {
    let disks = state.disks().map(|d| d.id);
    let full =
        disks.filter(|d| view.alive(*d) && !unfit(*d) && !rebuild::has_room(state, view, *d));
    let is_stranded = |_: &Volume, r: &Replica| rebuild::is_stranded(state, view, r);
    leaving(state, view, full, unfit, is_stranded)
}

/// Out-of-sync replicas on nodes that reach no source. In-sync ones stay: only their own node
/// reports the fault (docs/internals/health.md, H5).
fn isolated(
    state: &State,
    view: &dyn DiskView,
    unfit: &impl Fn(DiskId) -> bool,
) -> BTreeSet<Leaving> {
    let disks = state.disks().map(|d| d.id);
    let disks = disks.filter(|d| view.isolated_for(*d) >= Some(ISOLATED_MAX));
    let disks = disks.filter(|d| view.alive(*d) && !unfit(*d));
    let is_behind = |volume: &Volume, at: &Replica| {
        let mut there = volume.all_replicas().filter(|(_, r)| r.disk == at.disk);
        there.all(|(_, r)| r.state != ReplicaState::InSync)
    };
    leaving(state, view, disks, unfit, is_behind)
}

/// Replicas that `separate` found, in order of danger.
fn in_one_domain(
    state: &State,
    view: &dyn DiskView,
    found: &[(VolumeId, DiskId)],
) -> BTreeSet<Leaving> {
    let leaving = found
        .iter()
        .filter_map(|&(volume, disk)| Some(Leaving::new(state.volume(volume)?, disk, view)));
    leaving.collect()
}

/// Replicas that have to leave these disks, in order of danger: of the volumes that have such a one there.
fn leaving(
    state: &State,
    view: &dyn DiskView,
    disks: impl IntoIterator<Item = DiskId>,
    unfit: &impl Fn(DiskId) -> bool,
    such: impl Fn(&Volume, &Replica) -> bool,
) -> BTreeSet<Leaving> {
    let mut all = BTreeSet::new();
    for disk in disks {
        for id in state.volumes_on(disk) {
            let has_such = |v: &&Arc<Volume>| {
                let mut replicas = v.all_replicas();
                replicas.any(|(_, r)| r.disk == disk && such(v, r))
            };
            let Some(volume) = state.volume(id).filter(has_such) else {
                continue;
            };
            let disk = leaves(volume, disk, unfit);
            all.extend(disk.map(|disk| Leaving::new(volume, disk, view)));
        }
    }
    let unmade = |id| state.volume(id).is_some_and(|v| v.is_unmade());
    all.retain(|one| one.good > 0 || unmade(one.volume));
    all
}

/// The disk that a replica has to leave because `disk` is no place for it: itself, or the one that it was to take over from.
fn leaves(volume: &Volume, disk: DiskId, unfit: impl Fn(DiskId) -> bool) -> Option<DiskId> {
    let replicas = || volume.groups.iter().filter(|g| has(g, disk)).flatten();
    // Where several leave for the same disk, as some only stay for clones, they move together, and the first stands for all.
    let former = |of: DiskId| {
        let former = replicas().find(|r| r.leaving_for == Some(of));
        former.map(|r| r.disk)
    };
    if let Some(former) = former(disk) {
        return match volume.has_taken_over(disk) {
            false => Some(former),
            // It moves by itself, but not before the former one is gone, or only there for clones.
            true => volume.has_settled_on(disk).then_some(disk),
        };
    }
    replicas().filter(|r| r.disk == disk).find_map(|r| {
        let Some(to) = r.leaving_for else {
            return Some(disk);
        };
        let moves_on = !unfit(to) || volume.has_taken_over(to);
        former(to).filter(|_| !moves_on)
    })
}

/// Whether a volume is fully in sync and has no other operation, as an optional move requires.
fn is_steady(state: &State, volume: &Volume) -> bool {
    let mut replicas = volume.all_replicas();
    replicas.all(|(_, r)| r.state == ReplicaState::InSync && r.leaving_for.is_none())
        && state.migration(volume.id).is_none()
        && volume.reverting.is_none()
        && !volume.is_snapshot_pending()
}

/// Whether an in-sync replica that stays is offline.
fn misses_a_replica(volume: &Volume, view: &dyn DiskView) -> bool {
    volume.groups.iter().any(|group| {
        let mut staying = group.iter().filter(|r| !r.is_succeeded(group));
        staying.any(|r| r.state == ReplicaState::InSync && !view.alive(r.disk))
    })
}

fn has(group: &Group, disk: DiskId) -> bool {
    group.iter().any(|r| r.disk == disk)
}

/// Living replicas in sync of the group that has fewest, of those with a replica on this disk; that one counts, too, while it lives.
pub(super) fn good_copies(volume: &Volume, disk: DiskId, view: &dyn DiskView) -> usize {
    let groups = volume.groups.iter().filter(|g| has(g, disk));
    let good = groups.map(|g| {
        g.iter()
            .filter(|r| r.state == ReplicaState::InSync && view.alive(r.disk))
            .count()
    });
    good.min().unwrap_or(0)
}
