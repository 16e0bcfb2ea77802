//! Ends reverts, restores and imports whose process is gone (docs/internals/locks.md, O5).
//!
//! Invariants:
//! - Every step names the lock that this leader saw abandoned, so it cannot affect a later one.
//! - A child process owns its lock like any other, and continues after a change of leader.

use std::collections::BTreeMap;
use std::future::pending;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ashlar_proto::ids::{SnapshotId, VolumeId};
use ashlar_proto::unstable::lock::ROLL_BACK_AFTER;
use tokio::task::JoinHandle;

use crate::context::Context;
use crate::model::lock::Remedy;
use crate::model::{Action, Feature, Proposal, RequestKey};
use crate::reconcilers::child;
use crate::reconcilers::pacing::Reconciler;

const PERIOD: Duration = Duration::from_secs(2);
const CHILDREN_MAX: usize = 4;

/// Runs for the life of the member.
pub(crate) async fn run(cx: Arc<Context>) {
    let mut reconciler = Reconciler::periodic(&cx.consensus);
    let mut children = BTreeMap::<VolumeId, JoinHandle<()>>::new();
    while reconciler.next_round().await {
        children.retain(|_, child| !child.is_finished());
        for (volume, lock_epoch, remedy) in due(&cx) {
            match (remedy, lock_epoch) {
                (Remedy::Discard, _) => {
                    let action = Action::DiscardLocked { volume, lock_epoch };
                    let proposal = Proposal::new(RequestKey::generate(), action);
                    // If the lock or the leader has changed, the next round looks again.
                    let _ = cx.consensus.propose(proposal).await;
                }
                (Remedy::RollBack(snapshot) | Remedy::Complete(snapshot), Some(epoch))
                    if children.len() < CHILDREN_MAX && !children.contains_key(&volume) =>
                {
                    let child = revert(cx.clone(), volume, snapshot, epoch);
                    children.insert(volume, tokio::spawn(child));
                }
                _ => {}
            }
        }
        reconciler.pause(PERIOD, None).await;
    }
    children.values().for_each(JoinHandle::abort);
}

fn due(cx: &Context) -> Vec<(VolumeId, Option<u64>, Remedy)> {
    {
        let state = cx.consensus.state();
        cx.leader.liveness().locks.update(&state, Instant::now());
        if !state.supports(Feature::LockOwners) {
            return Vec::new();
        }
    }
    cx.with_view(|state, view| {
        let volumes = state.volumes();
        let abandoned = volumes.filter(|v| view.lock_abandoned_for(v) >= Some(ROLL_BACK_AFTER));
        let due = abandoned.filter_map(|volume| {
            let epoch = state.lock(volume.id).map(|lock| lock.epoch);
            Some((volume.id, epoch, state.remedy(volume)?))
        });
        due.collect()
    })
}

async fn revert(cx: Arc<Context>, volume: VolumeId, snapshot: SnapshotId, lock_epoch: u64) {
    tracing::warn!(%volume, %snapshot, "the process that locked a volume is gone; reverting the volume");
    let mut command = child::ashlar(&cx, cx.peers.tls().map(|tls| tls.directory()));
    command.args(["snapshot", "end-abandoned"]);
    command.args([snapshot.to_string(), lock_epoch.to_string()]);
    let exit = child::run(command, "rollback", pending(), Duration::ZERO).await;
    let Some(exit) = exit.filter(|exit| !exit.is_success) else {
        return;
    };
    tracing::warn!(%volume, "cannot revert the volume: {}", exit.text);
    cx.leader.liveness().locks.set_failure(volume, exit.text);
    // A child that fails before it takes the lock over leaves the lock due.
    tokio::time::sleep(ROLL_BACK_AFTER).await;
}
