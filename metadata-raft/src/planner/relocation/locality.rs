//! Data locality: moves replicas to the node of their volume's client (`placement: local`).
//!
//! Invariants:
//! - Hysteresis: the volume must stay attached on one node for a while. Short-lived pods move no
//!   data.
//! - Each move gives a group its first local replica, and `rebalance` never undoes it, so moves
//!   terminate.
//! - Only fully in-sync volumes move, one disk at a time and with normal redundancy. All groups on
//!   a disk move together; if they conflict, some groups of a large volume stay remote.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use ashlar_proto::ids::{NodeId, VolumeId};

use super::{Move, Reason, is_steady, spread};
use crate::model::{State, Volume, attacher_id};
use crate::planner::placement::replacement::Placer;

/// Where volumes are used, and since when, in the leader's memory.
#[derive(Default, Debug)]
pub struct Stays(BTreeMap<VolumeId, (NodeId, Instant)>);

impl Stays {
    /// Looks again: volumes that have been used on a node for `after`.
    pub fn look(
        &mut self,
        state: &State,
        now: Instant,
        after: Duration,
    ) -> BTreeMap<VolumeId, NodeId> {
        let mut known = std::mem::take(&mut self.0);
        for (volume, node) in state.drawn() {
            let before = known.remove(&volume).filter(|(n, _)| *n == node);
            let since = before.map_or(now, |(_, since)| since);
            self.0.insert(volume, (node, since));
        }
        let settled = self.0.iter();
        let settled = settled.filter(|(_, (_, since))| now.duration_since(*since) >= after);
        settled.map(|(v, (node, _))| (*v, *node)).collect()
    }
}

/// Plans one round of at most `budget` moves for volumes that are used on these nodes.
pub(in crate::planner) fn plan<'a>(
    state: &'a State,
    placer: &mut Placer<'a>,
    budget: u32,
    settled: &BTreeMap<VolumeId, NodeId>,
) -> Vec<Move> {
    // A client may still go by the identity that its node had before a storage daemon came there.
    let known = state.nodes().map(|n| (attacher_id(&n.name), n.id));
    let known: BTreeMap<NodeId, NodeId> = known.collect();
    let mut moves = Vec::new();
    for (id, node) in settled {
        if moves.len() >= budget as usize {
            break;
        }
        let node = known.get(node).unwrap_or(node);
        let volume = state.volume(*id).filter(|v| is_steady(state, v));
        moves.extend(volume.and_then(|v| nearer(state, placer, v, *node)));
    }
    moves
}

/// A move that gives a group its near copy.
fn nearer<'a>(
    state: &'a State,
    placer: &mut Placer<'a>,
    volume: &Volume,
    node: NodeId,
) -> Option<Move> {
    let is_near = |disk| state.disk(disk).is_some_and(|d| d.node == node);
    let share = volume.share_bytes();
    let far = volume.groups.iter();
    for replica in far.filter(|g| !g.iter().any(|r| is_near(r.disk))).flatten() {
        let from = replica.disk;
        if state.check_may_leave(volume, from).is_err() {
            continue;
        }
        let Ok(fits) = placer.fitting_near(volume, &volume.groups_to_move(from), from, Some(node))
        else {
            continue;
        };
        // Without room for all of it it would have to leave again, for ever.
        let bytes = placer.whole_bytes(volume, from);
        let near = fits.iter().filter(|c| c.disk.node == node);
        let near = near.filter(|c| c.holds(bytes) && c.is_welcome());
        let near = near.filter(|c| {
            c.has_room(share * volume.groups_on(from)) && !spread::would_undo(volume, from, c.disk)
        });
        let near = near.filter(|c| !placer.is_crowded(c.disk.id));
        if let Some(best) = near.min_by_key(|c| (c.fill(share), c.disk.id)) {
            let to = best.disk.id;
            placer.count(to, share, bytes);
            return Some(Move {
                volume: volume.id,
                from,
                to,
                reason: Reason::Near,
            });
        }
    }
    None
}
