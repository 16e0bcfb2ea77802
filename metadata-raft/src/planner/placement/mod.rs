//! Placement and group count of new volumes. `replacement` places moved replicas.
//!
//! Invariants:
//! - Replicas of a group never share a failure domain.
//! - Disks are ineligible if cordoned, draining, outside the pool, nearly full ([`FULL_PERCENT`])
//!   or at their provisioning limit.
//! - An offline disk gets a replica only if no online one can, and only beyond the replicas that
//!   writes need. The volume is then degraded like those that existed before the outage.
//! - A departing node gets a replica only if no other can. Once its drain is approved, it counts
//!   as offline.
//! - The least filled disk wins ([`Candidate::fill`]). Each choice counts at once, which spreads a
//!   volume's groups.
//! - A volume uses no more disks than its client can connect to.
//! - A disk without a free replica slot comes last. The volume lacks that replica until a slot is
//!   free.

pub(crate) mod affinity;
pub(super) mod groups;
pub mod growth;
pub(crate) mod migration_space;
pub mod replacement;
pub mod replica_count;
pub(crate) mod zones;

use std::collections::BTreeSet;
use std::sync::Arc;

use ashlar_proto::ids::{DiskId, NodeId};

use self::zones::{Zone, zone_of};
use super::{DiskView, rebuild};
use crate::model::{
    Departure, Disk, Domain, Group, PoolSpec, Refusal, Service, State, Volume, ZONE_LABEL,
    ZoneSpread, share_bytes, validate,
};

/// Bytes for which a volume gets one group.
const BYTES_PER_GROUP: u64 = 64 << 30;
/// A volume that is no larger has one group, however small its disks are.
const ONE_GROUP_MAX: u64 = 16 << 30;
/// A group begins with at most this part of a typical disk, so that the volume can grow without moving data.
const PART_OF_DISK: u64 = 16;

/// What to place.
#[derive(Clone, Debug)]
pub struct Wish<'a> {
    /// The pool's specification.
    pub pool: &'a PoolSpec,
    /// The volume's size.
    pub size_bytes: u64,
    /// Replicas per group.
    pub replicas: u8,
    /// Number of groups; 0: chosen.
    pub groups: u32,
    /// A node that should have one replica of each group.
    pub preferred: Option<NodeId>,
    /// Without a replica of each group there the volume is not placed.
    pub require_preferred: bool,
}

/// Nothing is placed on a disk that is fuller than this.
pub const FULL_PERCENT: u64 = 90;
/// From here on used space weighs more.
const NEARLY_FULL: u64 = 800_000;

/// A disk that is considered.
#[derive(Clone)]
pub(super) struct Candidate<'a> {
    pub(super) disk: &'a Disk,
    /// Shared, as candidates are copied for each replica that moves.
    pub(super) domain: Arc<Domain>,
    pub(super) zone: Zone<'a>,
    /// By its replicas: it does not swing with what is being written.
    pub(super) used: u64,
    /// Also by writes that are in the log, and, for replicas that move, by others that are still to come.
    occupied: u64,
    pub(super) provisioned: u64,
    pub(super) limit: u64,
    /// Volumes of which it can still get replicas, at the least.
    places: u32,
    is_online: bool,
    is_departing: bool,
}

/// What is placed on a disk, or about to be.
#[derive(Clone, Copy, Default)]
pub(super) struct Placed {
    pub(super) provisioned: u64,
    pub(super) bytes: u64,
    pub(super) replicas: u32,
}

impl<'a> Candidate<'a> {
    pub(super) fn new(
        state: &'a State,
        view: &dyn DiskView,
        spec: &PoolSpec,
        disk: &'a Disk,
    ) -> Option<Self> {
        let node = state.node(disk.node)?;
        if !spec.selects(disk, node) {
            return None;
        }
        Some(Self {
            disk,
            domain: Arc::new(state.domain_on(spec.failure_domain, disk, node)),
            zone: node.labels.get(ZONE_LABEL).map(String::as_str),
            used: view.settled_bytes(disk.id),
            occupied: view.used_bytes(disk.id),
            provisioned: state.disk_use(disk.id).provisioned_bytes,
            limit: spec.provision_limit(disk.capacity_bytes),
            places: places(state, view, disk.id),
            is_online: is_present(state, view, disk.id),
            is_departing: state.disk_departure(disk.id).is_some(),
        })
    }

    /// Whether it has as many replicas as it can hold.
    pub(super) fn is_taken(&self) -> bool {
        self.places == 0
    }

    /// Whether it is a target for a move that is not needed.
    pub(super) fn is_welcome(&self) -> bool {
        !self.is_taken() && !self.is_departing
    }

    /// Orders disks before their fill does: lower is better.
    fn reluctance(&self) -> (bool, bool) {
        (self.is_taken(), self.is_departing)
    }

    /// How full the disk would be with `more` bytes provisioned, in millionths: the mean of used and provisioned bytes relative to
    /// what is allowed, and more than that when it becomes nearly full. It grows with both. Compared, never shown.
    pub(super) fn fill(&self, more: u64) -> u64 {
        let millionths = |part: u64, whole: u64| match part.checked_mul(1_000_000) {
            Some(part) => part / whole.max(1),
            None => u64::try_from(u128::from(part) * 1_000_000 / u128::from(whole.max(1)))
                .unwrap_or(u64::MAX),
        };
        let used = millionths(self.used, self.disk.capacity_bytes);
        let provisioned = millionths(self.provisioned.saturating_add(more), self.limit);
        let hurry = used.saturating_sub(NEARLY_FULL).saturating_mul(2);
        (used.saturating_add(provisioned) / 2).saturating_add(hurry)
    }

    /// [`Self::fill`] with other provisioned and used bytes.
    pub(super) fn with(&self, provisioned: impl Fn(u64) -> u64, used: impl Fn(u64) -> u64) -> u64 {
        let changed = Self {
            provisioned: provisioned(self.provisioned),
            used: used(self.used),
            ..self.clone()
        };
        changed.fill(0)
    }

    /// Whether the disk would be near the end of its space or its provisioning limit, with so many
    /// more bytes provisioned and used.
    pub(super) fn is_under_pressure(&self, provisioned: u64, used: u64) -> bool {
        let percent = NEARLY_FULL / 10_000;
        !is_below(
            self.used.saturating_add(used),
            self.disk.capacity_bytes,
            percent,
        ) || !is_below(
            self.provisioned.saturating_add(provisioned),
            self.limit,
            percent,
        )
    }

    /// It gets more.
    pub(super) fn place(&mut self, more: Placed) {
        self.provisioned = self.provisioned.saturating_add(more.provisioned);
        self.occupied = self.occupied.saturating_add(more.bytes);
        self.places = self.places.saturating_sub(more.replicas);
    }

    /// Whether it is not too full for a whole replica when that has so many bytes.
    pub(super) fn holds(&self, bytes: u64) -> bool {
        let used = self.occupied.saturating_add(bytes);
        is_below(used, self.disk.capacity_bytes, rebuild::FULL_PERCENT)
    }

    /// Whether it is neither nearly full nor, with `more` bytes, over its provisioning limit.
    pub(super) fn has_room(&self, more: u64) -> bool {
        self.provisioned.saturating_add(more) <= self.limit
            && is_below(self.occupied, self.disk.capacity_bytes, FULL_PERCENT)
    }
}

/// Volumes of which a disk can still get replicas. What it has of one takes one place, however many groups that are: they are told apart only where it
/// matters.
fn places(state: &State, view: &dyn DiskView, disk: DiskId) -> u32 {
    /// More than one round moves to a disk, so that no round exhausts the low estimate.
    const ENOUGH: u32 = 64;
    let (most, replicas) = (view.replicas_max(disk), state.disk_use(disk).replicas);
    if most.saturating_sub(replicas) > ENOUGH {
        return most - replicas;
    }
    let volumes = state.volumes_on(disk).take(most as usize).count();
    most.saturating_sub(u32::try_from(volumes).unwrap_or(u32::MAX))
}

fn is_schedulable(state: &State, view: &dyn DiskView, disk: DiskId) -> bool {
    state.disk_service(disk) == Service::InUse && !view.must_evacuate(disk)
}

fn is_present(state: &State, view: &dyn DiskView, disk: DiskId) -> bool {
    view.alive(disk) && state.disk_departure(disk) != Some(Departure::Approved)
}

/// The living disks of a pool that are in service.
pub(super) fn candidates<'a>(
    state: &'a State,
    view: &dyn DiskView,
    spec: &PoolSpec,
) -> Vec<Candidate<'a>> {
    let disks = state.disks();
    disks
        .filter(|d| is_present(state, view, d.id) && is_schedulable(state, view, d.id))
        .filter_map(|disk| Candidate::new(state, view, spec, disk))
        .collect()
}

/// The schedulable disks of a pool, including offline ones.
fn schedulable<'a>(state: &'a State, view: &dyn DiskView, spec: &PoolSpec) -> Vec<Candidate<'a>> {
    let disks = state.disks().filter(|d| is_schedulable(state, view, d.id));
    disks
        .filter_map(|disk| Candidate::new(state, view, spec, disk))
        .collect()
}

fn count_domains<'a>(candidates: impl Iterator<Item = &'a Candidate<'a>>) -> usize {
    candidates.map(|c| &c.domain).collect::<BTreeSet<_>>().len()
}

/// Once a volume is on as many disks as it may be on, no others are considered.
fn bound_disks(candidates: &mut Vec<Candidate<'_>>, used: &BTreeSet<DiskId>) {
    if used.len() >= validate::DISKS_MAX {
        candidates.retain(|c| used.contains(&c.disk.id));
    }
}

/// Whether new replicas may be placed on a disk, as far as that does not depend on what they are.
pub fn takes_replicas(state: &State, view: &dyn DiskView, disk: &Disk) -> bool {
    view.alive(disk.id)
        && is_schedulable(state, view, disk.id)
        && is_below(view.used_bytes(disk.id), disk.capacity_bytes, FULL_PERCENT)
}

/// Whether a lack of space keeps a pool from placing a volume. A lack of live failure domains does
/// not count.
pub fn is_full(state: &State, view: &dyn DiskView, spec: &PoolSpec) -> bool {
    let candidates = candidates(state, view, spec);
    let all: BTreeSet<_> = candidates.iter().map(|c| &c.domain).collect();
    let with_room = candidates.iter().filter(|c| c.has_room(1));
    let with_room: BTreeSet<_> = with_room.map(|c| &c.domain).collect();
    with_room.len() < all.len().min(usize::from(spec.replicas))
}

/// Whether less than so many per cent are used.
pub(super) fn is_below(used: u64, capacity: u64, percent: u64) -> bool {
    u128::from(used) * 100 < u128::from(capacity) * u128::from(percent)
}

/// Number of groups for a volume on disks of these capacities: one per 64 GiB, at most one per disk and 64. Where disks are small there are more, so that
/// it can grow, but not more than it takes to use all disks. Whatever the number of disks, a group takes at most half of a typical
/// one, so that adding disks can make room for it.
pub fn group_count(size_bytes: u64, replicas: u8, mut capacities: Vec<u64>) -> usize {
    let disks = capacities.len();
    let typical = match disks {
        0 => 0,
        _ => *capacities.select_nth_unstable(disks / 2).1,
    };
    let groups_of = |share| usize::try_from(size_bytes.div_ceil(share)).unwrap_or(usize::MAX);
    let by_size = groups_of(BYTES_PER_GROUP).min(disks);
    let share = (typical / PART_OF_DISK).clamp(ONE_GROUP_MAX, BYTES_PER_GROUP);
    let to_grow = groups_of(share).min(disks / usize::from(replicas.max(1)));
    let to_fit = groups_of((typical / 2).max(ONE_GROUP_MAX));
    by_size
        .max(to_grow)
        .max(to_fit)
        .clamp(1, validate::GROUPS_MAX)
}

/// Chooses online disks for every group.
pub fn place(
    state: &State,
    view: &dyn DiskView,
    wish: &Wish<'_>,
) -> Result<Vec<Vec<DiskId>>, Refusal> {
    place_degraded(state, view, wish, wish.replicas)
}

/// Chooses the disks of every group, of which at least `min_online` are online.
pub(crate) fn place_degraded(
    state: &State,
    view: &dyn DiskView,
    wish: &Wish<'_>,
    min_online: u8,
) -> Result<Vec<Vec<DiskId>>, Refusal> {
    place_in_zones(state, view, wish, min_online, ZoneSpread::Off)
}

/// Likewise, with the pool's preference for zones.
pub(crate) fn place_in_zones(
    state: &State,
    view: &dyn DiskView,
    wish: &Wish<'_>,
    min_online: u8,
    spread: ZoneSpread,
) -> Result<Vec<Vec<DiskId>>, Refusal> {
    let mut candidates = schedulable(state, view, wish.pool);
    zones::ignore_unless(spread, &mut candidates);
    let (replicas, domain) = (wish.replicas, domain_name(wish.pool));
    let domains = count_domains(candidates.iter());
    if domains < usize::from(replicas) {
        return Err(Refusal::exhausted(format!(
            "{replicas} replicas need as many {domain}s with schedulable disks, but the pool has \
             {domains}; add or uncordon disks, request fewer replicas, or create a pool with \
             another failure domain"
        )));
    }
    let online = count_domains(candidates.iter().filter(|c| c.is_online));
    if online < usize::from(min_online) {
        return Err(Refusal::exhausted(format!(
            "{replicas} replicas need at least {min_online} {domain}s with online, schedulable \
             disks, but the pool has {online}; bring the offline disks back (`ashlar disk list`), \
             or add disks"
        )));
    }
    // With enough online domains, a lack of space is reported and not hidden by an offline disk.
    if online >= usize::from(replicas) {
        candidates.retain(|c| c.is_online);
    }
    let count = match wish.groups {
        0 => {
            let capacities = candidates.iter().map(|c| c.disk.capacity_bytes);
            group_count(wish.size_bytes, wish.replicas, capacities.collect())
        }
        asked => usize::try_from(asked).unwrap_or(usize::MAX),
    };
    if count > validate::GROUPS_MAX {
        return Err(Refusal::invalid(format!(
            "groups: at most {} are allowed",
            validate::GROUPS_MAX
        )));
    }
    let share = share_bytes(wish.size_bytes, count);
    let mut groups = Vec::with_capacity(count);
    let mut used = BTreeSet::new();
    for _ in 0..count {
        let mut group = Vec::with_capacity(usize::from(wish.replicas));
        let (mut taken, mut zones) = (BTreeSet::new(), Vec::new());
        for index in 0..wish.replicas {
            let preferred = if index == 0 { wish.preferred } else { None };
            let chosen = choose(&candidates, &taken, &zones, share, preferred);
            let Some(chosen) = chosen.filter(|at| index >= min_online || candidates[*at].is_online)
            else {
                return Err(no_room(wish, share));
            };
            if index == 0 && !on_required_node(&candidates[chosen], wish) {
                return Err(Refusal::exhausted(format!(
                    "no online disk of the pool on the preferred node has space for a replica of \
                     {share} bytes; add a disk there, request a smaller size, or do not require \
                     that node"
                )));
            }
            let chosen = &mut candidates[chosen];
            chosen.provisioned = chosen.provisioned.saturating_add(share);
            taken.insert(Domain::clone(&chosen.domain));
            zones.push(chosen.zone);
            group.push(chosen.disk.id);
            used.insert(chosen.disk.id);
            bound_disks(&mut candidates, &used);
        }
        groups.push(group);
    }
    Ok(groups)
}

pub(super) fn domain_name(spec: &PoolSpec) -> &'static str {
    match spec.failure_domain {
        crate::model::FailureDomain::Node => "node",
        crate::model::FailureDomain::Zone => "zone",
        crate::model::FailureDomain::Disk => "device",
    }
}

fn no_room(wish: &Wish<'_>, share: u64) -> Refusal {
    Refusal::exhausted(format!(
        "no space for {} replicas of {share} bytes in different {}s, on schedulable disks that \
         are less than {FULL_PERCENT} % full and provisioned to at most {} % of their capacity; \
         add disks to the pool, request a smaller size, or raise the pool's over-provisioning",
        wish.replicas,
        domain_name(wish.pool),
        wish.pool.overprovision_percent
    ))
}

fn on_required_node(chosen: &Candidate<'_>, wish: &Wish<'_>) -> bool {
    !wish.require_preferred || wish.preferred == Some(chosen.disk.node)
}

/// The least filled candidate outside of the domains that are taken that can hold another replica, on the preferred node if possible.
fn choose(
    candidates: &[Candidate<'_>],
    taken: &BTreeSet<Domain>,
    zones: &[Zone<'_>],
    share: u64,
    preferred: Option<NodeId>,
) -> Option<usize> {
    candidates
        .iter()
        .enumerate()
        .filter(|(_, c)| !taken.contains(&*c.domain) && c.has_room(share))
        .min_by_key(|(_, c)| {
            let far = Some(c.disk.node) != preferred;
            let neighbors = zones.iter().filter(|zone| **zone == c.zone).count();
            (
                !c.is_online,
                c.reluctance(),
                far,
                neighbors,
                c.fill(share),
                c.disk.id,
            )
        })
        .map(|(index, _)| index)
}

/// Chooses disks for more replicas of a volume; each counts at once.
pub(super) struct Additions<'a> {
    state: &'a State,
    candidates: Vec<Candidate<'a>>,
    /// The volume's disks.
    used: BTreeSet<DiskId>,
    wish: Wish<'a>,
    share: u64,
}

impl<'a> Additions<'a> {
    /// For groups of so many replicas.
    pub(super) fn new(
        state: &'a State,
        view: &dyn DiskView,
        volume: &Volume,
        replicas: u8,
    ) -> Result<Self, Refusal> {
        let pool = state
            .home(volume)
            .ok_or_else(|| Refusal::internal("the volume's pool is missing"))?;
        let wish = Wish {
            pool: &pool.spec,
            size_bytes: volume.size_bytes,
            replicas,
            groups: 0,
            preferred: None,
            require_preferred: false,
        };
        let used = volume.disks().into_iter().collect();
        let mut candidates = candidates(state, view, &pool.spec);
        zones::ignore_unless(state.zone_spread(pool.id), &mut candidates);
        candidates.retain(|c| state.check_may_return(volume, c.disk.id).is_ok());
        bound_disks(&mut candidates, &used);
        Ok(Self {
            state,
            candidates,
            used,
            wish,
            share: volume.share_bytes(),
        })
    }

    /// The disks of a group, and those for the replicas that it lacks.
    pub(super) fn fill(&mut self, group: &Group) -> Result<Vec<DiskId>, Refusal> {
        let mut disks: Vec<DiskId> = group.iter().map(|r| r.disk).collect();
        let level = self.wish.pool.failure_domain;
        let mut taken: BTreeSet<Domain> = disks
            .iter()
            .filter_map(|d| self.state.domain_of(level, *d))
            .collect();
        let mut zones: Vec<_> = disks.iter().map(|d| zone_of(self.state, *d)).collect();
        while disks.len() < usize::from(self.wish.replicas) {
            let chosen = choose(&self.candidates, &taken, &zones, self.share, None);
            let chosen = chosen.ok_or_else(|| no_room(&self.wish, self.share))?;
            let chosen = &mut self.candidates[chosen];
            chosen.provisioned = chosen.provisioned.saturating_add(self.share);
            taken.insert(Domain::clone(&chosen.domain));
            zones.push(chosen.zone);
            disks.push(chosen.disk.id);
            self.used.insert(chosen.disk.id);
            bound_disks(&mut self.candidates, &self.used);
        }
        Ok(disks)
    }
}
