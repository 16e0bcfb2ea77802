//! Completion of interrupted membership changes.
//!
//! Raft changes the membership in two steps. Between them it needs a quorum of both the old and the
//! new voters. If the caller disappears after the first step, nothing retries the request, so the
//! leader takes the second step itself.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver as _;
use openraft::{BasicNode, ChangeMembers};

use crate::context::Context;
use crate::raft::types::MemberId;

/// The pause before each attempt.
const SECOND_STEP_AFTER: Duration = Duration::from_secs(1);

/// Runs for the life of the member.
pub(crate) async fn run(cx: Arc<Context>) {
    let mut metrics = cx.consensus.raft().server_metrics();
    loop {
        if !has_unfinished_change(&cx) {
            if metrics.changed().await.is_err() {
                return;
            }
            continue;
        }
        tokio::time::sleep(SECOND_STEP_AFTER).await;
        let _guard = cx.consensus.membership_lock().lock().await;
        if !has_unfinished_change(&cx) {
            continue;
        }
        // An empty change moves to the target of the first step.
        let change: ChangeMembers<MemberId, BasicNode> =
            ChangeMembers::AddVoterIds(BTreeSet::new());
        match cx.consensus.raft().change_membership(change, false).await {
            Ok(_) => tracing::info!("completed an interrupted membership change"),
            Err(error) => tracing::warn!(%error, "cannot complete the membership change yet"),
        }
    }
}

/// Whether this member leads and a joint configuration is committed and still current.
fn has_unfinished_change(cx: &Context) -> bool {
    let metrics = cx.consensus.raft().server_metrics();
    let metrics = metrics.borrow_watched();
    let members = &metrics.membership_config;
    metrics.current_leader == Some(cx.consensus.id())
        && members.get_joint_config().len() > 1
        && *members == metrics.committed_membership_config
}
