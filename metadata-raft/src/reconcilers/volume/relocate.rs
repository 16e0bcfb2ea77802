//! Relocation reconciler: moves replicas off lost, draining and overfull disks, to other pools, and
//! to their clients' nodes (`planner::relocation`).
//!
//! Invariants:
//! - Its state only paces moves and suppresses repeated warnings.
//! - A new leader gives every node time to report before it considers a disk lost.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use ashlar_platform::planted::{PlantedBug, planted};
use ashlar_proto::ids::{DiskId, VolumeId};
use ashlar_proto::rpc::metadata as pb;

use crate::consensus::fault::Fault;
use crate::context::Context;
use crate::model::{Action, Command, Feature, MoveGroups, Operation, Proposal, RequestKey};
use crate::planner::relocation::family::{self, Parents};
use crate::planner::relocation::locality::Stays;
use crate::planner::relocation::rebalance::Balancing;
use crate::planner::relocation::{self, Caps, MovePlan, Reason};
use crate::reconcilers::pacing::Reconciler;
use crate::workflows::removal::{scrub_before_release, while_held};

/// Longest pause between rounds. It also follows a round that only rebalanced, so that heartbeats
/// can report the effect.
const PERIOD_MAX: Duration = Duration::from_secs(5);

/// Pause between rounds while moves are queued or running.
const PERIOD_BUSY: Duration = Duration::from_millis(500);

/// A rebalanced volume is not rebalanced again for this long.
const RESTS_FOR: Duration = Duration::from_secs(600);

/// Pause after a failed attempt to release a replica. Each holds the volume's writes.
const RELEASE_PAUSE: Duration = Duration::from_secs(30);

/// Unplaced replicas listed in `GetRepairs`.
const UNPLACED_MAX: usize = 100;

/// Time for every live node to report its disk usage.
const HEARD_ALL_AFTER: Duration = Duration::from_secs(15);

/// A disk is lost once its node has been offline for `replace_after`. A volume with local placement
/// follows its client after `local_after`.
pub async fn run(cx: Arc<Context>, replace_after: Duration, local_after: Duration) {
    let mut reconciler = Reconciler::periodic(&cx.consensus);
    let period = (replace_after / 4).clamp(Duration::from_millis(250), PERIOD_MAX);
    let mut round = Round {
        local_after,
        ..Round::default()
    };
    while reconciler.next_round().await {
        let led_for = cx.leader.liveness().led_for(Instant::now());
        let away = (led_for >= replace_after.min(HEARD_ALL_AFTER)).then_some(replace_after);
        let busy = round.run(&cx, away, led_for >= HEARD_ALL_AFTER).await;
        let pause = if busy {
            period.min(PERIOD_BUSY)
        } else {
            period
        };
        reconciler
            .pause(pause, Some(&cx.leader.hints.relocate))
            .await;
    }
}

#[derive(Default)]
struct Round {
    /// Unplaced replicas that were already logged.
    reported: BTreeSet<(VolumeId, DiskId)>,
    balancing: Balancing,
    parents: Parents,
    /// When each volume was last paused in vain to release a replica.
    released: BTreeMap<VolumeId, Instant>,
    /// Where volumes with local placement are attached.
    stays: Stays,
    /// Time on one node before a replica follows.
    local_after: Duration,
    /// When each volume was last rebalanced.
    balanced: BTreeMap<VolumeId, Instant>,
}

impl Round {
    /// A disk is lost after being offline for `away`; with `None`, only if it reports a failure.
    /// Returns whether more work is due soon.
    async fn run(&mut self, cx: &Context, away: Option<Duration>, heard_all: bool) -> bool {
        let now = Instant::now();
        self.balanced
            .retain(|_, at| now.duration_since(*at) < RESTS_FOR);
        self.balancing.resting = self.balanced.keys().copied().collect();
        let mut balancing = heard_all.then_some(&mut self.balancing);
        let (stays, local_after) = (&mut self.stays, self.local_after);
        let plan = cx.with_view(|state, view| {
            let settled = stays.look(state, now, local_after);
            if let Some(balancing) = &mut balancing {
                balancing.settled = settled;
            }
            let lost = |disk| view.is_lost(disk, away) && !planted(PlantedBug::LostDisksKept);
            let kept = |id: VolumeId| {
                let volume = state.volume(id);
                volume.is_some_and(|v| cx.leader.maintenance.keeps_epoch(v))
            };
            self.parents.update(state, view, now);
            let parents = Some(&mut self.parents);
            relocation::plan_families(state, view, Caps::default(), lost, kept, balancing, parents)
        });
        publish(cx, &plan);
        cx.leader
            .relocations
            .publish_followers(self.parents.followers());
        let unplaced: BTreeSet<_> = plan.unplaced.iter().map(|u| (u.volume, u.disk)).collect();
        self.reported.retain(|key| unplaced.contains(key));
        for one in plan.unplaced {
            if self.reported.insert((one.volume, one.disk)) {
                let (volume, disk, reason) = (one.volume, one.disk, one.reason);
                tracing::warn!(%volume, %disk, reason, "a replica must move off its disk, but no other disk is eligible");
            }
        }
        let mut busy = plan.waiting + plan.under_way > 0;
        for operation in plan.arrived {
            tracing::info!(?operation, "volume finished migrating to its pool");
            let command = Command {
                request: RequestKey::generate(),
                operation,
            };
            // If the volume or the leader has changed, the next round plans again.
            let _ = cx.consensus.propose(command).await;
        }
        for one in plan.moves {
            let is_unscrubbed =
                one.reason == Reason::Released && !scrub_before_release(cx, one.volume).await;
            // The volume may have been closed since the plan.
            if is_unscrubbed || keeps_epoch(cx, one.volume) {
                busy = true;
                continue;
            }
            let (volume, from, to, reason) = (one.volume, one.from, one.to, one.reason);
            tracing::info!(%volume, %from, %to, ?reason, "moving a replica");
            let command = Command {
                request: RequestKey::generate(),
                operation: one.operation(),
            };
            match cx.consensus.propose(command).await {
                Ok(_) if reason == Reason::Balanced => drop(self.balanced.insert(volume, now)),
                Ok(_) => {
                    // A later removal needs its own scrub.
                    cx.leader.removals.forget(volume);
                    busy = true;
                }
                // The volume changed or cannot move. Continue with the others.
                Err(Fault::Status(status)) => {
                    tracing::debug!(%status, "cannot move the replica now");
                }
                // The leadership or the quorum was lost.
                Err(_) => return false,
            }
        }
        for operation in plan.spread {
            busy = true;
            if let Operation::MoveGroups(MoveGroups { volume, .. })
            | Operation::CancelMove { volume, .. } = operation
                && keeps_epoch(cx, volume)
            {
                continue;
            }
            tracing::info!(
                ?operation,
                "spreading a volume's replica groups, or cancelling a move"
            );
            let request = RequestKey::generate();
            match cx.consensus.propose(Command { request, operation }).await {
                Ok(_) => {}
                Err(Fault::Status(status)) => {
                    tracing::debug!(%status, "cannot move the groups now")
                }
                Err(_) => return false,
            }
        }
        self.release_attached(cx, now).await || busy
    }

    /// Removes one replica that an attached volume kept for its clones. Returns whether any is due.
    async fn release_attached(&mut self, cx: &Context, now: Instant) -> bool {
        self.released
            .retain(|_, at| now.duration_since(*at) < RELEASE_PAUSE);
        let due: Vec<_> = cx.with_view(|state, view| {
            let found =
                family::to_release(state, view).filter(|id| !self.released.contains_key(id));
            found
                .filter(|_| state.supports(Feature::FamilyMoves))
                .collect()
        });
        for &volume in &due {
            if !scrub_before_release(cx, volume).await {
                continue;
            }
            let end = |held| {
                let action = Action::EndMoves { volume, held };
                cx.consensus
                    .propose(Proposal::new(RequestKey::generate(), action))
            };
            match while_held(cx, volume, end).await {
                Ok(_) => cx.leader.removals.forget(volume),
                Err(Fault::Status(status)) => {
                    self.released.insert(volume, now);
                    tracing::debug!(%volume, %status, "cannot remove a replaced replica now");
                }
                Err(_) => return false,
            }
            break;
        }
        !due.is_empty()
    }
}

/// Publishes a plan's queued and unplaced replicas.
fn publish(cx: &Context, plan: &MovePlan) {
    let count = |n: usize| u32::try_from(n).unwrap_or(u32::MAX);
    let unplaced = plan.unplaced.iter().take(UNPLACED_MAX);
    let state = cx.consensus.state();
    let unplaced = unplaced.map(|u| pb::Unplaced {
        volume_id: u.volume.to_vec(),
        volume_name: state
            .volume(u.volume)
            .map(|v| v.name.clone())
            .unwrap_or_default(),
        disk_id: u.disk.to_vec(),
        reason: u.reason.clone(),
    });
    let repairs = pb::Repairs {
        rebuilding: 0,
        waiting: count(plan.waiting),
        unplaced_total: count(plan.unplaced.len()),
        unplaced: unplaced.collect(),
    };
    drop(state);
    cx.leader.relocations.publish(repairs);
}

/// Whether the volume is reserved for a restarting client.
pub(crate) fn keeps_epoch(cx: &Context, id: VolumeId) -> bool {
    let state = cx.consensus.state();
    state
        .volume(id)
        .is_some_and(|v| cx.leader.maintenance.keeps_epoch(v))
}
