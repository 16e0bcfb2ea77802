//! Assignment of maintenance attachments to storage daemons.
//!
//! Rebuilds (R7) and scrubs (R8) need a primary. For a detached or read-only (R10) volume, a daemon
//! takes that role. Some volumes need only one open: clones without replicas that are to be
//! flattened or have a snapshot, and, on request, volumes that were not closed cleanly, including
//! multi-attach ones (docs/internals/multi-attach.md, W12).
//!
//! Invariants:
//! - A volume must need maintenance (`State::maintenance`) and have a live in-sync replica
//!   in every group, so that the open completes.
//! - A volume keeps its one daemon while that is live and makes progress (`attempts`). Daemons with
//!   an in-sync replica are chosen, unless all of them have failed.
//! - Volumes at most risk come first, within the caps. Stalled volumes come last, in rotation, and
//!   use at most half of a daemon's slots: their open may be waiting for an offline replica (R1).

pub mod attempts;

use std::collections::{BTreeMap, BTreeSet};

use ashlar_proto::ids::{NodeId, ReplicaState, VolumeId};

use super::relocation::last_replica::REPLACE_AFTER;
use super::{DiskView, rebuild};
use crate::model::{Job, Replica, State, Volume};

pub use self::attempts::Turns;

/// Volumes held at a time.
#[derive(Clone, Copy, Debug)]
pub struct Caps {
    /// In the whole cluster.
    pub cluster: usize,
    /// By one daemon.
    pub node: usize,
    /// By one daemon, when there is nothing to rebuild, only a scrub to be carried out.
    pub scrubs: usize,
}

impl Default for Caps {
    fn default() -> Self {
        Self {
            cluster: 128,
            node: 8,
            scrubs: 2,
        }
    }
}

/// Comes after every volume of which something is to be rebuilt.
const ONLY_TO_OPEN: usize = usize::MAX - 1;
/// Comes last.
const ONLY_A_SCRUB: usize = usize::MAX;

/// Volumes looked at in a round, so that it is bounded; what is done makes room for others.
const VOLUMES_MAX: usize = 65_536;

/// Who holds what.
pub type Orders = BTreeMap<NodeId, BTreeSet<VolumeId>>;

/// Plans one round; `before`: of the last one. `wanted` says that somebody wants the volume now: it is left alone.
pub fn plan(
    state: &State,
    view: &dyn DiskView,
    caps: Caps,
    before: &Orders,
    turns: &Turns,
    wanted: impl Fn(VolumeId) -> bool,
) -> Orders {
    let mut candidates = BTreeSet::new();
    let wanted = |id: VolumeId| wanted(id) || turns.rests(id);
    let in_vain = |id: VolumeId| turns.in_vain(id).map(|(at, _)| at);
    let due = |id, job| {
        state
            .volume(id)
            .filter(|v| !wanted(id) && state.maintenance(v).is_due(job))
    };
    for id in state.neglected().take(VOLUMES_MAX) {
        let volume = due(id, Job::Rebuild);
        if let Some(good) = volume.and_then(|v| rebuildable(state, v, view)) {
            candidates.insert((in_vain(id), good, id));
        }
    }
    for id in state.unmade_clones() {
        // An open that is due for an unclean close is no longer due once a daemon has begun it.
        let is_begun = |v: &Volume| v.is_in_care() && node_of(before, id).is_some();
        let volume = due(id, Job::Open).or(state.volume(id).filter(|v| !wanted(id) && is_begun(v)));
        if volume.is_some_and(|v| can_only_be_held(state, v, view)) {
            candidates.insert((in_vain(id), ONLY_TO_OPEN, id));
        }
    }
    for id in state.scrubbing() {
        let volume = due(id, Job::Scrub);
        if volume.is_some_and(|v| can_only_be_held(state, v, view)) {
            candidates.insert((in_vain(id), ONLY_A_SCRUB, id));
        }
    }
    let (mut orders, mut ordered) = (Orders::new(), 0);
    // Those of a daemon that has enough to do are passed over: they may be many, and for long.
    for (in_vain, good, id) in candidates {
        if ordered >= caps.cluster {
            break;
        }
        let cap = match in_vain {
            _ if good == ONLY_A_SCRUB => caps.scrubs,
            Some(_) => caps.node.div_ceil(2),
            None => caps.node,
        };
        if let Some(volume) = state.volume(id) {
            ordered += usize::from(order(state, view, volume, cap, before, turns, &mut orders));
        }
    }
    orders
}

/// Adds to a round volumes that somebody waits for, as nobody has them and nobody closed them cleanly.
pub fn add(
    state: &State,
    view: &dyn DiskView,
    caps: Caps,
    before: &Orders,
    turns: &Turns,
    awaited: impl Iterator<Item = VolumeId>,
    orders: &mut Orders,
) {
    for volume in awaited.filter_map(|id| state.volume(id)) {
        if turns.is_being_left(volume) {
            // Nobody waits for longer than that.
            continue;
        }
        let is_begun = volume.is_in_care() && node_of(before, volume.id).is_some();
        let is_ordered = node_of(orders, volume.id).is_some();
        let maintenance = state.maintenance(volume);
        let is_needed = is_begun || maintenance.is_due(Job::Open) || maintenance.is_due(Job::Fence);
        if is_needed && !is_ordered && good_copies(volume, view) > 0 {
            order(state, view, volume, caps.node, before, turns, orders);
        }
    }
}

/// Lets a daemon hold a volume, if it has room for it: the one that has it, else the one that was to have it, else one with a good copy. Who held it
/// in vain does so again only if there is no other, and all others after it in turn; who gave it up comes last. Whether one does.
fn order(
    state: &State,
    view: &dyn DiskView,
    volume: &Volume,
    cap: usize,
    before: &Orders,
    turns: &Turns,
    orders: &mut Orders,
) -> bool {
    let idle = turns.in_vain(volume.id).map(|(_, node)| node);
    let gave_up = |node: &NodeId| turns.has_given_up(volume.id, *node);
    let all = || nodes_with(state, view, volume, |_| true);
    let mut nodes = nodes_with(state, view, volume, |r| r.state == ReplicaState::InSync);
    if nodes.iter().all(gave_up) {
        nodes = all();
    }
    if nodes.len() > 1 {
        nodes.retain(|node| Some(*node) != idle);
    }
    let holds = volume.holder.as_ref().map(|h| h.node);
    let mut keeps = holds.into_iter().chain(node_of(before, volume.id));
    let load = |node: &NodeId| orders.get(node).map_or(0, BTreeSet::len);
    // Also without a good copy, and when it is forgotten why: its rebuild would begin anew elsewhere.
    let gets_on = |node: &NodeId| Some(*node) != idle && all().contains(node);
    let kept = keeps.find(|node| nodes.contains(node) || gets_on(node));
    let has_room = |node: &NodeId| load(node) < cap;
    let free = nodes.iter().copied().filter(has_room);
    let node = match (kept, idle) {
        (Some(node), _) => Some(node).filter(has_room),
        (None, Some(idle)) => free.min_by_key(|node| (gave_up(node), *node < idle, *node)),
        (None, None) => free.min_by_key(|node| (gave_up(node), load(node))),
    };
    node.is_some_and(|node| orders.entry(node).or_default().insert(volume.id))
}

/// The node whose daemon is to hold a volume.
fn node_of(orders: &Orders, volume: VolumeId) -> Option<NodeId> {
    let mut all = orders.iter();
    let found = all.find(|(_, volumes)| volumes.contains(&volume));
    found.map(|(node, _)| *node)
}

/// The copies in sync of the worst group, if something can be rebuilt now.
pub(super) fn rebuildable(state: &State, volume: &Volume, view: &dyn DiskView) -> Option<usize> {
    let mut replicas = volume.all_replicas().map(|(_, r)| r);
    // A lost replica cannot be replaced while its predecessor stays. An open excludes it.
    let blocks = |r: &Replica| {
        view.offline_for(r.disk) >= REPLACE_AFTER
            && volume.has_taken_over(r.disk)
            && !volume.has_settled_on(r.disk)
    };
    replicas.find(|r| match r.state {
        ReplicaState::InSync => blocks(r),
        ReplicaState::Stale | ReplicaState::Rebuilding => rebuild::can_begin(state, view, r),
    })?;
    Some(good_copies(volume, view)).filter(|good| *good > 0)
}

/// Whether somebody can hold the volume, and has nothing to rebuild then: what is behind may be away for ever.
fn can_only_be_held(state: &State, volume: &Volume, view: &dyn DiskView) -> bool {
    good_copies(volume, view) > 0 && rebuildable(state, volume, view).is_none()
}

/// Living copies in sync of the worst group.
pub(crate) fn good_copies(volume: &Volume, view: &dyn DiskView) -> usize {
    let good = volume.groups.iter().map(|g| rebuild::sources(g, view));
    good.min().unwrap_or(0)
}

/// Nodes with living replicas of a volume of a certain kind.
pub(super) fn nodes_with(
    state: &State,
    view: &dyn DiskView,
    volume: &Volume,
    kind: impl Fn(&Replica) -> bool,
) -> BTreeSet<NodeId> {
    let replicas = volume.all_replicas().map(|(_, r)| r);
    replicas
        .filter(|r| kind(r) && view.alive(r.disk))
        .filter_map(|r| state.disk(r.disk).map(|d| d.node))
        .collect()
}
