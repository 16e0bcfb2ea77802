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
        // This also ages the conditions while no reader asks for them.
        let overview = (!awaits_reports(&cx)).then(|| overview(&cx));
        let is_early = overview.is_none();
        if let Some(overview) = overview.filter(|_| cx.consensus.role().in_touch) {
            cx.consensus.vitals().hear_overview(pb::Overview {
                unix_ms: overview.unix_ms,
                json: serde_json::to_vec(&overview).unwrap_or_default(),
            });
        }
        let pause = if is_early { RETRY_PERIOD } else { PERIOD };
        reconciler.pause(pause, None).await;
    }
}
