//! Maintenance orders: which storage daemon attaches which volume for an offline rebuild or scrub.
//!
//! Each heartbeat response carries all orders of its node. A daemon closes volumes that are no
//! longer listed.
//!
//! Invariants:
//! - A leader sends no orders before its first round. Daemons then keep their attachments.
//! - A reserved volume gets no maintenance attachment, and its replicas do not move while it is
//!   detached: a restarted client removes its device if the epoch has changed.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use ashlar_proto::ids::{NodeId, VolumeId};
use ashlar_proto::rpc::metadata as pb;

use super::liveness::View;
use crate::model::{Job, State, Volume};
use crate::planner::offline_rebuild::attempts::Unreached;
use crate::planner::offline_rebuild::{self, Caps, Orders, Turns};

/// A new leader does not know which clients are restarting. It orders no new maintenance attachment
/// for this long, so that they can reattach.
const NEW_LEADER_DELAY: Duration = Duration::from_secs(5);

/// Lifetime of a request for a clean close.
const SETTLE_FOR: Duration = Duration::from_secs(60);

/// The current orders and reservations.
#[derive(Default)]
pub struct MaintenanceBoard(Mutex<Board>);

impl MaintenanceBoard {
    fn lock(&self) -> MutexGuard<'_, Board> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Requests that a daemon open a detached volume and close it cleanly.
    pub(crate) fn await_closed(&self, volume: VolumeId) {
        let until = Instant::now() + SETTLE_FOR;
        self.lock().awaited.insert(volume, until);
    }

    /// Withdraws the request of [`Self::await_closed`].
    pub(crate) fn stop_awaiting(&self, volume: VolumeId) {
        self.lock().awaited.remove(&volume);
    }

    /// Whether the volume's maintenance makes no progress.
    pub(crate) fn is_stalled(&self, volume: VolumeId) -> bool {
        self.lock().turns.in_vain(volume).is_some()
    }

    /// Whether a detached volume may be awaiting its restarted client. That client checks by the
    /// epoch that the volume was not used, and every replica move would change the epoch.
    pub(crate) fn keeps_epoch(&self, volume: &Volume) -> bool {
        let is_free = volume.holder.is_none();
        is_free && self.lock().is_reserved(volume.id, false, Instant::now())
    }

    /// Replaces the orders. `progress` returns a number that changes while a volume is worked on.
    pub fn plan(&self, view: &View<'_>, progress: impl Fn(&Volume) -> u64) {
        let (state, now) = (view.state, view.now);
        let mut board = self.lock();
        board.reserved.retain(|_, until| now < *until);
        board.awaited.retain(|_, until| now < *until);
        if board.orders.is_none() {
            board.leads_since = Some(now);
            board.turns = Turns::default();
        }
        let before = board.orders.take().unwrap_or_default();
        board.turns.look(state, now, &before, progress);
        let is_reserved = |id: VolumeId| {
            let is_held = state.volume(id).is_some_and(|v| v.holder.is_some());
            board.is_reserved(id, is_held, now)
        };
        let caps = Caps::default();
        let mut next = offline_rebuild::plan(state, view, caps, &before, &board.turns, is_reserved);
        let unsettled = board.awaited.keys().copied();
        let unsettled = unsettled.filter(|id| !is_reserved(*id));
        let turns = &board.turns;
        offline_rebuild::add(state, view, caps, &before, turns, unsettled, &mut next);
        for (node, volumes) in &next {
            for volume in volumes.iter().filter(|v| !has(&before, *node, **v)) {
                tracing::info!(%volume, %node, "ordering a maintenance attachment for a volume without a writer");
            }
        }
        board.orders = Some(next);
    }

    /// Sends no orders until the next plan.
    pub fn end_term(&self) {
        self.lock().orders = None;
    }

    /// The orders for a node's heartbeat response.
    pub fn orders_for(&self, state: &State, node: NodeId) -> Option<pb::CareOrders> {
        let board = self.lock();
        let ordered = board.orders.as_ref()?.get(&node);
        let volumes = ordered.into_iter().flatten();
        let volumes = volumes.filter_map(|id| state.volume(*id));
        let volumes = volumes.filter_map(|v| {
            let maintenance = state.maintenance(v);
            let job = maintenance.due();
            // An unpublish waits for the clean close (W12), so a longer job resumes after it.
            let is_revoking = maintenance.is_due(Job::Fence) && board.awaited.contains_key(&v.id);
            // Skip work that completed since the last round.
            (v.is_in_care() || job.is_some()).then(|| pb::Care {
                volume_id: v.id.to_vec(),
                volume_name: v.name.clone(),
                first_open: !v.opened_once,
                only_open: is_revoking || !matches!(job, Some(Job::Rebuild | Job::Scrub)),
            })
        });
        Some(pb::CareOrders {
            volumes: volumes.collect(),
        })
    }

    /// Records the replicas that a daemon cannot reach. Returns whether they must stay in sync.
    pub fn vetoes_exclusion(&self, view: &View<'_>, report: &Unreached) -> bool {
        let mut board = self.lock();
        let awaited = board.awaited.contains_key(&report.volume);
        board
            .turns
            .spares(view.state, view, report, awaited, view.now)
    }

    /// Reserves a volume for a client, and withdraws any order for it.
    pub fn reserve(&self, volume: VolumeId, until: Instant) {
        let mut board = self.lock();
        let known = board.reserved.entry(volume).or_insert(until);
        *known = until.max(*known);
        for volumes in board.orders.iter_mut().flat_map(BTreeMap::values_mut) {
            volumes.remove(&volume);
        }
    }
}

#[derive(Default)]
struct Board {
    /// `None`: not planned yet.
    orders: Option<Orders>,
    /// Outcomes of earlier orders.
    turns: Turns,
    /// Expiry of each reservation for a client.
    reserved: BTreeMap<VolumeId, Instant>,
    /// Expiry of each request for a clean close.
    awaited: BTreeMap<VolumeId, Instant>,
    /// Time of this term's first plan.
    leads_since: Option<Instant>,
}

impl Board {
    /// Whether daemons must not attach the volume now.
    fn is_reserved(&self, volume: VolumeId, is_held: bool, now: Instant) -> bool {
        let since = self.leads_since.map(|since| now.duration_since(since));
        let is_new_leader = !is_held && since.is_none_or(|since| since < NEW_LEADER_DELAY);
        is_new_leader || self.reserved.contains_key(&volume)
    }
}

fn has(orders: &Orders, node: NodeId, volume: VolumeId) -> bool {
    orders.get(&node).is_some_and(|v| v.contains(&volume))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_leader_gives_daemons_only_what_one_of_them_has_already() {
        let (volume, now) = (VolumeId([7; 16]), Instant::now());
        let mut board = Board::default();
        assert!(board.is_reserved(volume, false, now));
        board.leads_since = Some(now);
        let later = |s| now + Duration::from_secs(s);
        let alone = |board: &Board, is_held| {
            [0, 4, 5].map(|s| board.is_reserved(volume, is_held, later(s)))
        };
        assert_eq!(alone(&board, false), [true, true, false]);
        assert_eq!(alone(&board, true), [false; 3]);
        board.reserved.insert(volume, later(60));
        assert_eq!(alone(&board, true), [true; 3]);
    }
}
