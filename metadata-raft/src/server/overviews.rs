//! The leader's periodic overview of the cluster, which every member keeps for a time without a
//! leader (docs/internals/health.md, H10).

use std::sync::Arc;
use std::time::Duration;

use ashlar_proto::rpc::raft as pb;

use crate::context::Context;
use crate::health::awaits_reports;
use crate::reconcilers::pacing::Reconciler;
use crate::rpc::views::overview::overview;

const PERIOD: Duration = Duration::from_secs(10);
const RETRY_PERIOD: Duration = Duration::from_secs(1);

/// Runs for the life of the member.
pub(super) async fn run(cx: Arc<Context>) {
    let mut reconciler = Reconciler::periodic(&cx.consensus);
    while reconciler.next_round().await {
        let is_early = awaits_reports(&cx);
        if !is_early {
            refresh(&cx).await;
        }
        let pause = if is_early { RETRY_PERIOD } else { PERIOD };
        reconciler.pause(pause, None).await;
    }
}

/// Makes an overview, and keeps it if a quorum responds afterwards. A leader that is cut off misses
/// the heartbeats of all nodes before it misses its quorum.
pub(super) async fn refresh(cx: &Context) {
    // This also ages the conditions while no reader asks for them.
    let overview = overview(cx);
    if cx.consensus.linearize().await.is_ok() {
        cx.consensus.vitals().hear_overview(pb::Overview {
            unix_ms: overview.unix_ms,
            json: serde_json::to_vec(&overview).unwrap_or_default(),
        });
    }
}
