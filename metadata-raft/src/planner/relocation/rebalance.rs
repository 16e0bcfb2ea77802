//! Rebalancing of disks within a pool, by used and provisioned space ([`Candidate::fill`]).
//!
//! Invariants:
//! - Hysteresis: it starts when the fullest and emptiest disks differ by [`BEGIN_AT`], and ends
//!   below [`END_AT`] or when no move helps.
//! - A move leaves both disks emptier than the source was, and closer together, normally each by
//!   at least [`GAIN`]. The sorted fills strictly decrease, so it cannot oscillate.
//! - A disk has one outgoing and one incoming move at most, and none while it has orphaned
//!   replicas, so that its reported usage is accurate.
//! - Usage excludes reservations of in-flight writes. A moved volume rests for a while.
//! - Failure domains apply. A volume stays if it is degraded, moving, being reverted, has a clone
//!   that inherits on the disk, has local placement or is migrating.
//! - A clone's new replica shares nothing with its parent. So a clone moves only if at least half
//!   of its data is its own, or to relieve a disk.
//! - A disk under pressure ([`Candidate::is_under_pressure`]) is relieved by any move that does not
//!   put the target under pressure, however small the gain and even if the volume rests.
//! - A replica that is stale because its disk is full does move, to a disk with space for all that
//!   it lacks.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_proto::ids::{DiskId, NodeId, PoolId, ReplicaState, VolumeId};

use super::anti_affinity::Separating;
use super::{Move, Reason, spread};
use crate::model::{Group, Replica, State, Volume};
use crate::planner::placement::Candidate;
use crate::planner::placement::replacement::Placer;
use crate::planner::{DiskView, rebuild};

/// Fills differ by so much (in millionths) before anything moves.
pub const BEGIN_AT: u64 = 100_000;
/// They are alike when they differ by less.
pub const END_AT: u64 = 50_000;
/// What a move has to gain.
const GAIN: u64 = 10_000;
/// Disks, the fullest first, and replicas of each that are looked at in a round.
const SOURCES_MAX: usize = 32;
const REPLICAS_MAX: usize = 512;

/// What balancing and separating remember, in the leader's memory.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Balancing {
    /// Pools that are being balanced.
    pools: BTreeSet<PoolId>,
    /// Volumes that were moved a short time ago and stay: whatever else changes, none is carried around.
    pub resting: BTreeSet<VolumeId>,
    /// Volumes that want a replica where they are used, and have been used there for long (`near`).
    pub settled: BTreeMap<VolumeId, NodeId>,
    /// Volumes with replicas that share a failure domain.
    pub separating: Separating,
}

/// Plans one round of at most `budget` moves; nothing comes from or goes to disks that are `unfit`, and volumes that are `kept` stay.
pub fn plan<'a>(
    state: &'a State,
    view: &dyn DiskView,
    placer: &mut Placer<'a>,
    budget: u32,
    unfit: impl Fn(DiskId) -> bool,
    kept: impl Fn(VolumeId) -> bool,
    balancing: &mut Balancing,
) -> Vec<Move> {
    balancing.pools.retain(|pool| state.pool(*pool).is_some());
    let mut moves = Vec::new();
    // What is under way shows in no figure yet.
    let mut busy = None;
    for pool in state.pools() {
        let mut disks = placer.disks(pool);
        disks.retain(|c| !unfit(c.disk.id));
        disks.sort_by_key(|c| (c.fill(0), c.disk.id));
        let (Some(emptiest), Some(fullest)) = (disks.first(), disks.last()) else {
            continue;
        };
        let emptiest = emptiest.fill(0);
        let apart = fullest.fill(0) - emptiest;
        let active = if balancing.pools.contains(&pool.id) {
            apart >= END_AT
        } else {
            apart >= BEGIN_AT
        };
        if !active {
            balancing.pools.remove(&pool.id);
            continue;
        }
        balancing.pools.insert(pool.id);
        let busy = busy.get_or_insert_with(|| disks_of_moves(state));
        for source in disks.iter().rev().take(SOURCES_MAX) {
            let few = source.fill(0) < emptiest + END_AT;
            if few || moves.len() >= budget as usize {
                break;
            }
            let id = source.disk.id;
            if busy.contains(&id) || state.garbage_on(id).next().is_some() {
                continue;
            }
            let resting = &balancing.resting;
            // Two moves of one volume could choose the same failure domain.
            let kept = |id| kept(id) || moves.iter().any(|m: &Move| m.volume == id);
            if let Some(to) = best(state, view, placer, (pool.id, source), busy, resting, kept) {
                busy.extend([to.from, to.to]);
                moves.push(to);
            }
        }
    }
    moves
}

/// The move away from a disk that gains most.
fn best(
    state: &State,
    view: &dyn DiskView,
    placer: &mut Placer<'_>,
    (pool, source): (PoolId, &Candidate<'_>),
    busy: &BTreeSet<DiskId>,
    resting: &BTreeSet<VolumeId>,
    kept: impl Fn(VolumeId) -> bool,
) -> Option<Move> {
    let from = source.disk.id;
    let before = source.fill(0);
    let is_under_pressure = source.is_under_pressure(0, 0);
    let mut best = None;
    for id in state.volumes_on(from).take(REPLICAS_MAX) {
        let volume = state.volume(id).filter(|v| v.pool == pool && !kept(id));
        let Some(volume) = volume.filter(|v| may_move(state, view, v, from)) else {
            continue;
        };
        let share = volume.share_bytes() * volume.groups_on(from);
        let used = view.replica_bytes(from, id);
        let whole = placer.whole_bytes(volume, from);
        let is_mostly_shared = volume.inherits_on(from) && used < whole.saturating_sub(used);
        let stays = resting.contains(&id) || is_mostly_shared;
        if stays && !is_under_pressure {
            continue;
        }
        let left = source.with(
            |bytes| bytes.saturating_sub(share),
            |u| u.saturating_sub(used),
        );
        let Ok(targets) = placer.fitting(volume, &volume.groups_to_move(from), from) else {
            continue;
        };
        let targets = targets.iter().filter(|c| !busy.contains(&c.disk.id));
        let targets = targets.filter(|c| c.holds(whole) && c.is_welcome());
        let targets =
            targets.filter(|c| c.has_room(share) && !spread::would_undo(volume, from, c.disk));
        let target = targets.min_by_key(|c| (c.fill(share), c.disk.id));
        let Some(target) = target.filter(|t| !placer.is_crowded(t.disk.id)) else {
            continue;
        };
        let got = target.with(|b| b.saturating_add(share), |u| u.saturating_add(whole));
        let gain = match is_under_pressure && !target.is_under_pressure(share, whole) {
            true => 1,
            false if stays => continue,
            false => GAIN,
        };
        let helps = got + gain <= before
            && left + gain <= before
            && left.abs_diff(got) + gain <= before.saturating_sub(target.fill(0));
        let key = (left.max(got), id);
        if helps && best.as_ref().is_none_or(|(k, _)| key < *k) {
            let to = target.disk.id;
            let reason = Reason::Balanced;
            let volume = id;
            best = Some((
                key,
                Move {
                    volume,
                    from,
                    to,
                    reason,
                },
            ));
        }
    }
    best.map(|(_, to)| to)
}

/// Whether a volume may be moved from a disk.
fn may_move(state: &State, view: &dyn DiskView, volume: &Volume, from: DiskId) -> bool {
    let is_good = |r: &Replica| r.state == ReplicaState::InSync;
    let is_relieved = rebuild::is_full(state, view, from);
    let waits_for_room =
        |r: &Replica| is_relieved && !r.is_new() && rebuild::is_full(state, view, r.disk);
    // A good one would be kept there, for those that are behind.
    let would_stay =
        |g: &Group| g.iter().any(|r| r.disk == from && is_good(r)) && !g.iter().all(is_good);
    let whole = volume
        .all_replicas()
        .all(|(_, r)| (is_good(r) || waits_for_room(r)) && r.leaving_for.is_none())
        && !volume.groups.iter().any(would_stay);
    let alone = state.check_may_leave(volume, from).is_ok();
    let free = state.migration(volume.id).is_none() && !volume.wants_local();
    whole && alone && free && volume.reverting.is_none() && !volume.is_snapshot_pending()
}

/// Disks that a replica leaves, or that are still to get one. Where one is behind that was whole, and perhaps stays so for long, little will
/// change, and nothing on the volume's other disks.
fn disks_of_moves(state: &State) -> BTreeSet<DiskId> {
    let replicas = state.volumes().flat_map(|v| v.all_replicas());
    let moving = replicas.filter(|(_, r)| r.leaving_for.is_some() || r.is_new());
    moving.map(|(_, r)| r.disk).collect()
}
