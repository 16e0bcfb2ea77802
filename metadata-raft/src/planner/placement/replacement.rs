//! Choice of target disks for moved replicas.
//!
//! Invariants:
//! - The rules for new volumes apply, and the least filled disk wins, within rounding.
//! - The whole replica must fit beside the disk's other incoming replicas, or none might complete.
//!   For a clone this includes inherited data, unless the disk has its parent's.
//! - Each choice counts at once for later ones.
//! - A choice examines only the few least filled disks.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_proto::ids::{DiskId, NodeId, PoolId, ReplicaState};

use super::affinity::{Rivals, Sets, pinned_at};
use super::zones::{self, Zone, neighbors, zone_of};
use super::{Candidate, Placed, candidates, takes_replicas};
use crate::model::{Departure, Domain, Group, Pool, Refusal, Replica, State, Volume};
use crate::planner::DiskView;
use crate::planner::rebuild::{self, Load};

/// Where a replica moves to.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Place {
    /// To this disk; it counts at once.
    On(DiskId),
    /// There are disks that will do, but all have as much to do as they may.
    Crowded,
    /// There is none.
    Nowhere(Refusal),
}

/// Bytes of one group that a volume's replicas on a disk show: their own, and what they inherit there (docs/internals/snapshots.md, C4).
pub(super) fn group_bytes(
    state: &State,
    view: &dyn DiskView,
    volume: &Volume,
    disk: DiskId,
) -> u64 {
    let own = |v: &Volume| view.replica_bytes(disk, v.id) / v.groups_on(disk).max(1);
    let (mut at, mut inherited) = (volume, 0_u64);
    while at.inherits_on(disk)
        && let Some(parent) = at.parent.and_then(|p| state.volume(p.volume))
    {
        // Either may have split its groups since.
        let whole = own(parent).saturating_mul(parent.groups.len() as u64);
        inherited = inherited.saturating_add(whole / volume.groups.len() as u64);
        at = parent;
    }
    // Its ancestors have other snapshots, too, and what was written to them since.
    own(volume).saturating_add(inherited.min(volume.share_bytes()))
}

/// Whether the parent keeps, on this disk, chunks of one of a clone's `count` groups.
fn has_chunks(parent: &Volume, disk: DiskId, group: usize, count: usize) -> bool {
    let common = count.min(parent.groups.len());
    let mut related = parent
        .all_replicas()
        .filter(|(g, _)| g % common == group % common);
    related
        .any(|(_, r)| r.disk == disk && r.state == ReplicaState::InSync && r.leaving_for.is_none())
}

/// Bytes of a whole copy of what a volume has on a disk, as far as its replicas tell.
fn whole_bytes(state: &State, view: &dyn DiskView, volume: &Volume, disk: DiskId) -> u64 {
    let disks = volume.disks().into_iter();
    let largest = disks.map(|d| group_bytes(state, view, volume, d)).max();
    largest.unwrap_or(0).saturating_mul(volume.groups_on(disk))
}

/// Bytes that are still to come to disks, with replicas that were never whole and can be built.
fn coming(state: &State, view: &dyn DiskView) -> BTreeMap<DiskId, u64> {
    let has_source = |g: &&Group| rebuild::sources(g, view) > 0;
    // Those that a daemon holds are among both.
    let used = state.rebuilds().filter(|v| !state.needs_care(v));
    let unused = state.neglected().filter_map(|id| state.volume(id));
    let mut sums = BTreeMap::new();
    for volume in used.chain(unused) {
        let replicas = volume.groups.iter().filter(has_source).flatten();
        let disks: BTreeSet<DiskId> = replicas.filter(|r| r.is_new()).map(|r| r.disk).collect();
        for disk in disks {
            let groups = volume.groups_on(disk);
            let there = group_bytes(state, view, volume, disk).saturating_mul(groups);
            let whole = whole_bytes(state, view, volume, disk);
            let sum: &mut u64 = sums.entry(disk).or_default();
            *sum = sum.saturating_add(whole.saturating_sub(there));
        }
    }
    sums
}

/// What a pool has for replicas that move.
struct Offer<'a> {
    /// In the order of identities, with what was placed so far.
    disks: Vec<Candidate<'a>>,
    /// The same disks in the order in which replicas go to them.
    order: BTreeSet<Turn>,
    /// The highest provisioning limit of any of them.
    limit_max: u64,
    /// Failure domains with a disk that has any room.
    domains: BTreeSet<Domain>,
    /// Likewise.
    zones: BTreeSet<Zone<'a>>,
}

/// A disk's place in the order: [`Candidate::reluctance`], [`Candidate::fill`] as it is, and where it is in the list.
type Turn = ((bool, bool), u64, usize);

/// By so much [`Candidate::fill`] may grow more than [`Offer::least_growth`] says where the limit is the highest, as its parts are rounded down.
const ROUNDED: u64 = 1;

impl<'a> Offer<'a> {
    fn new(mut disks: Vec<Candidate<'a>>) -> Self {
        disks.sort_unstable_by_key(|c| c.disk.id);
        let free = disks.iter().filter(|c| c.has_room(0));
        Self {
            zones: free.clone().map(|c| c.zone).collect(),
            domains: free.map(|c| Domain::clone(&c.domain)).collect(),
            limit_max: disks.iter().map(|c| c.limit).max().unwrap_or(0),
            order: (0..disks.len()).map(|at| turn(&disks, at)).collect(),
            disks,
        }
    }

    fn position(&self, disk: DiskId) -> Option<usize> {
        self.disks.binary_search_by_key(&disk, |c| c.disk.id).ok()
    }

    fn place(&mut self, disk: DiskId, more: Placed) {
        let Some(at) = self.position(disk) else {
            return;
        };
        self.order.remove(&turn(&self.disks, at));
        self.disks[at].place(more);
        self.order.insert(turn(&self.disks, at));
    }

    /// Whether there is room in other domains. When a zone of three is gone there is none for a replica of every volume: a look at each disk for each of
    /// them would keep the leader from everything else.
    fn goes_beyond(&self, taken: &[Domain]) -> bool {
        self.domains.iter().any(|domain| !taken.contains(domain))
    }

    /// The least that a disk's [`Candidate::fill`] grows by with `share` more bytes.
    fn least_growth(&self, share: u64) -> u64 {
        let growth = u128::from(share) * 1_000_000 / u128::from(self.limit_max.max(1)) / 2;
        u64::try_from(growth).unwrap_or(u64::MAX)
    }
}

fn turn(disks: &[Candidate<'_>], at: usize) -> Turn {
    (disks[at].reluctance(), disks[at].fill(0), at)
}

/// Where a replica that moves may go.
struct Bounds<'a> {
    pool: &'a Pool,
    /// Disks that have one of its groups.
    present: Vec<DiskId>,
    /// The failure domains in which others of these stay.
    taken: Vec<Domain>,
}

/// Chooses disks for replicas that move, one after the other: what it placed counts for what comes next.
pub struct Placer<'a> {
    state: &'a State,
    view: &'a dyn DiskView,
    load: Load,
    /// Rebuilds onto one disk at a time.
    per_disk: u32,
    /// See [`coming`].
    coming: Option<BTreeMap<DiskId, u64>>,
    pools: BTreeMap<PoolId, Offer<'a>>,
    placed: BTreeMap<DiskId, Placed>,
    /// Collected when a volume of a set is first placed.
    sets: Option<Sets<'a>>,
}

impl<'a> Placer<'a> {
    /// Nothing placed yet.
    pub fn new(state: &'a State, view: &'a dyn DiskView, per_disk: u32) -> Self {
        Self {
            state,
            view,
            load: Load::new(state, view),
            per_disk,
            coming: None,
            pools: BTreeMap::new(),
            placed: BTreeMap::new(),
            sets: None,
        }
    }

    pub(in crate::planner) fn sets(&mut self) -> &mut Sets<'a> {
        let state = self.state;
        self.sets.get_or_insert_with(|| Sets::new(state))
    }

    pub(in crate::planner) fn rivals(&mut self, volume: &Volume) -> Rivals<'a> {
        match Sets::is_member(volume) {
            true => self.sets().rivals(volume),
            false => Rivals::default(),
        }
    }

    /// Lets the later choices for a volume's set see a move.
    pub(in crate::planner) fn record_move(&mut self, volume: &Volume, from: DiskId, to: DiskId) {
        if Sets::is_member(volume) {
            self.sets().record_move(volume, from, to);
        }
    }

    /// Rebuilds under way in the cluster.
    pub(in crate::planner) fn rebuilding(&self) -> u32 {
        self.load.cluster
    }

    /// Changes how many rebuilds onto one disk there may be from now on.
    pub fn set_per_disk(&mut self, per_disk: u32) {
        self.per_disk = per_disk;
    }

    /// Finds a disk for what these groups of a volume have on `from`; `wanted` if it will do.
    pub(in crate::planner) fn place_groups(
        &mut self,
        volume: &Volume,
        groups: &[&Group],
        from: DiskId,
        wanted: Option<DiskId>,
    ) -> Place {
        let bounds = match self.bounds(volume, groups, from) {
            Ok(bounds) => bounds,
            Err(refusal) => return Place::Nowhere(refusal),
        };
        let (share, bytes) = (volume.share_bytes(), self.whole_bytes(volume, from));
        self.offer(bounds.pool);
        let (pin, rivals) = (pinned_at(self.state, volume, from), self.rivals(volume));
        // First the node that it is pinned to, then the domains with the fewest of its set.
        let on_pin = pin.map(|node| (Some(node), usize::MAX));
        let by_rivals = rivals.levels().into_iter().map(|most| (None, most));
        let mut preferences = on_pin.into_iter().chain(by_rivals);
        let found = self.offered(&bounds).and_then(|offer| {
            let crowding = |zone| {
                groups
                    .iter()
                    .map(|g| neighbors(self.state, g, from, zone))
                    .sum::<usize>()
            };
            let levels: BTreeSet<_> = offer.zones.iter().map(|zone| crowding(*zone)).collect();
            preferences.find_map(|(node, rivals_max)| {
                levels.iter().find_map(|most| {
                    self.first(offer, share, wanted, |c| {
                        let is_preferred = node.is_none_or(|node| node == c.disk.node)
                            && rivals.count(&c.domain) <= rivals_max
                            && (levels.len() == 1 || crowding(c.zone) <= *most);
                        (is_preferred || Some(c.disk.id) == wanted)
                            && c.holds(bytes)
                            && self.may_get(&bounds, volume, c)
                    })
                })
            })
        });
        match found {
            Some(Place::On(disk)) => {
                self.count(disk, share, bytes);
                self.record_move(volume, from, disk);
                Place::On(disk)
            }
            Some(place) => place,
            None => Place::Nowhere(Refusal::exhausted(format!(
                "no online disk of pool {} outside the other replicas' failure domains has enough \
                 space; add or uncordon a disk (`ashlar node list`, `ashlar disk list`), raise \
                 the pool's over-provisioning, or specify a target disk",
                bounds.pool.name
            ))),
        }
    }

    /// Finds a disk on which a clone's replica would inherit, and so needs only its own bytes (C8).
    /// With `may_copy`, it is enough that one of the moving groups inherits.
    pub(in crate::planner) fn place_beside_parent(
        &mut self,
        clone: &Volume,
        from: DiskId,
        wanted: Option<DiskId>,
        may_copy: bool,
    ) -> Option<Place> {
        let (state, view) = (self.state, self.view);
        let parent = state.volume(clone.parent?.volume)?;
        let pool = state.home(clone)?;
        self.offer(pool);
        let linked = clone.disks().into_iter().filter(|d| clone.inherits_on(*d));
        let own = linked
            .map(|d| view.replica_bytes(d, clone.id) / clone.groups_on(d))
            .max()?;
        let (offer, is_first) = (self.pools.get(&pool.id)?, clone.stays_on(from));
        let moving = clone
            .all_replicas()
            .filter(|(_, r)| r.disk == from && (r.leaving_for.is_none() || !is_first));
        let moving = moving
            .filter_map(|(g, _)| Some((g, self.bounds(clone, &[&clone.groups[g]], from).ok()?)));
        let moving: Vec<_> = moving.collect();
        let full = self.whole_bytes(clone, from) / clone.groups_on(from).max(1);
        // A drain may begin just after the parent has arrived. The two then leave together.
        let draining = |disk: DiskId| {
            let is_draining = |disk| state.disk_departure(disk) == Some(Departure::Draining);
            let record = state
                .disk(disk)
                .filter(|d| takes_replicas(state, view, d))?;
            let mut candidate = Candidate::new(state, view, &pool.spec, record)?;
            candidate.place(self.placed_on(disk));
            (is_draining(disk) && !is_draining(from)).then_some(candidate)
        };
        let rank = |disk: DiskId| {
            let offered = offer.position(disk).map(|at| offer.disks[at].clone());
            let target = &offered.or_else(|| draining(disk))?;
            // The command moves every group that the disk can take.
            let taken = moving
                .iter()
                .filter(|(_, bounds)| self.may_get(bounds, clone, target));
            let (shared, copied): (Vec<_>, Vec<_>) =
                taken.partition(|(g, _)| has_chunks(parent, disk, *g, clone.groups.len()));
            let is_complete = is_first || shared.len() + copied.len() == moving.len();
            let bytes = own * shared.len() as u64 + full * copied.len() as u64;
            let inherits = !shared.is_empty() && (may_copy || copied.is_empty());
            (is_complete && inherits && !target.is_taken() && target.holds(bytes)).then_some((
                copied.len(),
                disk,
                bytes,
            ))
        };
        let disks = parent.disks().into_iter();
        let disks =
            disks.filter(|d| state.would_inherit(clone, *d) && wanted.is_none_or(|w| w == *d));
        let (_, disk, bytes) = disks.filter_map(rank).min()?;
        if self.is_crowded(disk) {
            return Some(Place::Crowded);
        }
        self.count(disk, clone.share_bytes(), bytes);
        Some(Place::On(disk))
    }

    /// Where a replica of `share` bytes goes among the disks that will do, if there are any: to `wanted` if possible, else to the least filled.
    fn first(
        &self,
        offer: &Offer<'a>,
        share: u64,
        wanted: Option<DiskId>,
        will_do: impl Fn(&Candidate<'a>) -> bool,
    ) -> Option<Place> {
        let growth = offer.least_growth(share).saturating_add(ROUNDED);
        let wanted_at = wanted.and_then(|disk| offer.position(disk));
        let first = wanted_at.map(|at| turn(&offer.disks, at));
        let turns = first.into_iter().chain(offer.order.iter().copied());
        let (mut best, mut any) = (None::<((bool, bool), bool, u64, DiskId)>, false);
        for (reluctance, fill, at) in turns {
            let least = (reluctance, true, fill.saturating_add(growth));
            if best.is_some_and(|(taken, other, most, _)| (taken, other, most) <= least) {
                // Those that follow are no better.
                break;
            }
            let candidate = &offer.disks[at];
            if !will_do(candidate) {
                continue;
            }
            any = true;
            let disk = candidate.disk.id;
            if !self.is_crowded(disk) {
                let other = Some(disk) != wanted;
                let rank = (candidate.reluctance(), other, candidate.fill(share), disk);
                best = Some(best.map_or(rank, |best| best.min(rank)));
            }
        }
        match best {
            Some((_, _, _, disk)) => Some(Place::On(disk)),
            None => any.then_some(Place::Crowded),
        }
    }

    /// Bytes of a whole copy of what a volume has on a disk.
    pub(in crate::planner) fn whole_bytes(&self, volume: &Volume, disk: DiskId) -> u64 {
        whole_bytes(self.state, self.view, volume, disk)
    }

    /// The disks that may get what these groups of a volume have on `from`, with what was placed so far.
    pub(in crate::planner) fn fitting(
        &mut self,
        volume: &Volume,
        groups: &[&Group],
        from: DiskId,
    ) -> Result<Vec<Candidate<'a>>, Refusal> {
        self.fitting_near(volume, groups, from, None)
    }

    /// Likewise. The disks of the node `near`, which uses the volume, fit whatever else of its set they have.
    pub(in crate::planner) fn fitting_near(
        &mut self,
        volume: &Volume,
        groups: &[&Group],
        from: DiskId,
        near: Option<NodeId>,
    ) -> Result<Vec<Candidate<'a>>, Refusal> {
        let bounds = self.bounds(volume, groups, from)?;
        self.offer(bounds.pool);
        let (pin, rivals) = (pinned_at(self.state, volume, from), self.rivals(volume));
        let domain = self.state.domain_of(bounds.pool.spec.failure_domain, from);
        let rivals_max = domain.map_or(0, |domain| rivals.count(&domain));
        let disks = self.offered(&bounds).into_iter().flat_map(|o| &o.disks);
        // Only a disk under pressure gives up a replica at the cost of a zone, or of its set.
        let is_urgent = disks
            .clone()
            .any(|c| c.disk.id == from && c.is_under_pressure(0, 0));
        let keeps_affinity = |c: &&Candidate<'_>| {
            let is_excused = is_urgent || near == Some(c.disk.node);
            pin.is_none_or(|node| node == c.disk.node)
                && (is_excused || rivals.count(&c.domain) <= rivals_max)
        };
        let keeps_zones = !is_urgent && disks.clone().any(|c| c.zone.is_some());
        let (state, own) = (self.state, zone_of(self.state, from));
        let crowds = |zone| {
            groups
                .iter()
                .any(|g| neighbors(state, g, from, zone) > neighbors(state, g, from, own))
        };
        let fits =
            disks.filter(|c| self.may_get(&bounds, volume, c) && !(keeps_zones && crowds(c.zone)));
        Ok(fits.filter(keeps_affinity).cloned().collect())
    }

    /// Whether a schedulable online disk could take the replica on `from` if it had space.
    pub(in crate::planner) fn has_eligible_disk(&mut self, volume: &Volume, from: DiskId) -> bool {
        volume.groups_to_move(from).chunks(1).any(|group| {
            self.bounds(volume, group, from).is_ok_and(|bounds| {
                let mut disks = self.offer(bounds.pool).disks.iter();
                disks.any(|c| {
                    !bounds.present.contains(&c.disk.id) && !bounds.taken.contains(&c.domain)
                })
            })
        })
    }

    fn bounds(
        &self,
        volume: &Volume,
        groups: &[&Group],
        from: DiskId,
    ) -> Result<Bounds<'a>, Refusal> {
        let state = self.state;
        let pool = state
            .home(volume)
            .ok_or_else(|| Refusal::internal("the volume's pool is missing"))?;
        let mut taken = BTreeSet::new();
        let mut present = Vec::new();
        for &group in groups {
            // What was to take over from that one goes, too, when it gets another successor, and is in nobody's way: there may be no other domain.
            let leaving = group.iter().find(|r| r.disk == from);
            let destination = leaving.map(Replica::destination);
            for replica in group {
                present.push(replica.disk);
                let goes = Some(replica.destination()) == destination;
                if !goes && !replica.is_succeeded(group) {
                    taken.extend(state.domain_of(pool.spec.failure_domain, replica.disk));
                }
            }
        }
        Ok(Bounds {
            pool,
            present,
            taken: taken.into_iter().collect(),
        })
    }

    /// What there is within bounds, if there is anything.
    fn offered(&self, bounds: &Bounds<'_>) -> Option<&Offer<'a>> {
        let offer = self.pools.get(&bounds.pool.id);
        offer.filter(|offer| offer.goes_beyond(&bounds.taken))
    }

    fn may_get(&self, bounds: &Bounds<'_>, volume: &Volume, candidate: &Candidate<'_>) -> bool {
        let disk = candidate.disk.id;
        !bounds.present.contains(&disk)
            && !bounds.taken.contains(&candidate.domain)
            && candidate.has_room(volume.share_bytes())
            && self.view.isolated_for(disk).is_none()
            && self.state.check_may_return(volume, disk).is_ok()
    }

    /// The disks of a pool that replicas may be placed on, with what was placed so far.
    pub(in crate::planner) fn disks(&mut self, pool: &'a Pool) -> Vec<Candidate<'a>> {
        self.offer(pool).disks.clone()
    }

    fn offer(&mut self, pool: &'a Pool) -> &Offer<'a> {
        let (state, view, placed) = (self.state, self.view, &self.placed);
        let coming = self.coming.get_or_insert_with(|| coming(state, view));
        let offer = self.pools.entry(pool.id);
        offer.or_insert_with(|| {
            let mut disks = candidates(state, view, &pool.spec);
            zones::ignore_unless(state.zone_spread(pool.id), &mut disks);
            // Or two draining nodes would exchange their replicas.
            disks.retain(|c| state.disk_departure(c.disk.id) != Some(Departure::Draining));
            for candidate in &mut disks {
                let disk = candidate.disk.id;
                candidate.place(Placed {
                    bytes: coming.get(&disk).copied().unwrap_or(0),
                    ..Placed::default()
                });
                candidate.place(placed.get(&disk).copied().unwrap_or_default());
            }
            Offer::new(disks)
        })
    }

    fn placed_on(&self, disk: DiskId) -> Placed {
        self.placed.get(&disk).copied().unwrap_or_default()
    }

    pub(in crate::planner) fn is_crowded(&self, disk: DiskId) -> bool {
        self.load.onto(disk) + self.placed_on(disk).replicas >= self.per_disk
    }

    /// A replica that may come to have `share` bytes, and has so many now, goes to a disk.
    pub(in crate::planner) fn count(&mut self, disk: DiskId, share: u64, bytes: u64) {
        let more = Placed {
            provisioned: share,
            bytes,
            replicas: 1,
        };
        let placed = self.placed.entry(disk).or_default();
        placed.provisioned = placed.provisioned.saturating_add(share);
        placed.bytes = placed.bytes.saturating_add(bytes);
        placed.replicas += 1;
        for offer in self.pools.values_mut() {
            offer.place(disk, more);
        }
    }
}

/// Chooses the disk to which a volume's replica moves.
pub fn place_move(
    state: &State,
    view: &dyn DiskView,
    volume: &Volume,
    from: DiskId,
) -> Result<DiskId, Refusal> {
    match Placer::new(state, view, u32::MAX).place(volume, from, None) {
        Place::On(disk) => Ok(disk),
        Place::Crowded => Err(Refusal::internal("the placement was deferred unexpectedly")),
        Place::Nowhere(refusal) => Err(refusal),
    }
}
