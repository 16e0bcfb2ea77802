//! Snapshot garbage collection. It cancels abandoned reservations, removes fully deleted snapshots,
//! deletes the snapshots of failed clone requests, and unlinks flattened clones.
//!
//! Invariant: the loop has no state. Cancelling a committed snapshot has no effect.

use std::sync::Arc;
use std::time::Duration;

use crate::context::Context;
use crate::leader::liveness::View;
use crate::leader::liveness::layers::{self, Left};
use crate::model::{Action, Feature, Mutation, Operation, Proposal, RequestKey, State, validate};
use crate::reconcilers::pacing::{RESYNC_PERIOD, Reconciler};

/// Pause between rounds while a snapshot is pending or deleting.
const PERIOD: Duration = Duration::from_millis(500);

/// Runs for the life of the member.
pub async fn run(cx: Arc<Context>) {
    let mut reconciler = Reconciler::following_state(&cx.consensus);
    while reconciler.next_round().await {
        let looked = round(&cx).await;
        let busy = !looked || cx.consensus.state().snapshots().is_busy();
        let period = if busy { PERIOD } else { RESYNC_PERIOD };
        reconciler
            .pause(period, Some(cx.leader.snapshots.gc_hint()))
            .await;
    }
}

/// Returns whether every command that it proposed was committed.
async fn round(cx: &Context) -> bool {
    let (abandoned, done, left_over, cuts) = cx.with_view(|state, view| {
        let snapshots = state.snapshots();
        let pending = snapshots.pending();
        let abandoned = pending.filter(|id| !cx.leader.snapshots.contains(*id));
        let nothing_left = |s: &&Arc<_>| layers::left(state, view.liveness, s) == Left::default();
        let done = snapshots.deleting().filter(nothing_left).map(|s| s.id);
        let for_clones = snapshots.for_clones();
        let left_over = for_clones.filter(|id| !cx.leader.snapshots.contains(*id));
        (
            abandoned.take(validate::BATCH_MAX).collect::<Vec<_>>(),
            done.take(validate::BATCH_MAX).collect::<Vec<_>>(),
            left_over.take(validate::BATCH_MAX).collect::<Vec<_>>(),
            parent_cuts(state, view),
        )
    });
    let operations = [
        (!abandoned.is_empty()).then_some(Operation::CancelSnapshots(abandoned)),
        (!done.is_empty()).then_some(Operation::ForgetSnapshots(done)),
        (!left_over.is_empty()).then_some(Operation::DeleteSnapshots(left_over)),
    ];
    let mutations = operations.into_iter().flatten().map(Mutation::from);
    for mutation in mutations.chain(cuts) {
        tracing::info!(operation = ?mutation, "cleaning up snapshots");
        let proposal = Proposal::new(RequestKey::generate(), mutation);
        if cx.consensus.propose(proposal).await.is_err() {
            // The leadership or the quorum was lost.
            return false;
        }
    }
    true
}

/// Commands that unlink the clones that every disk has reported as flattened.
pub(crate) fn parent_cuts(state: &State, view: &View<'_>) -> Vec<Mutation> {
    let clones = state.clones().filter_map(|id| state.volume(id));
    let cut = clones.filter_map(|clone| {
        let parent = clone.parent.filter(|_| clone.opened_once)?;
        let left = layers::inherited(view.liveness, clone);
        let (volume, epoch) = (clone.id, clone.epoch);
        (left == Left::default()).then(|| match state.supports(Feature::FamilyMoves) {
            true => Action::CutParent {
                volume,
                parent,
                epoch,
            }
            .into(),
            false => Operation::CutParent { volume, parent }.into(),
        })
    });
    cut.take(validate::BATCH_MAX).collect()
}
