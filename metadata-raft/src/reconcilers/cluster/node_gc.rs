//! Deregistration of departed nodes, as in an autoscaled cluster (`planner::node_gc`).
//!
//! Invariants:
//! - A new leader continues the count, but first gives every node time to register.
//! - A mistake is harmless: a live node repeats its registration.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::consensus::role::leads;
use crate::context::Context;
use crate::model::RequestKey;
use crate::planner::node_gc;
use crate::workflows::node_removal::forget_node;

/// Longest pause between rounds.
const PERIOD_MAX: Duration = Duration::from_secs(60);

/// A node without a storage daemon registers every 10 minutes.
const REGISTERED_WITHIN: Duration = Duration::from_secs(900);

/// Deregisters nodes that have been offline for `after`. `None` disables it.
pub(crate) async fn run(cx: Arc<Context>, after: Option<Duration>) {
    let Some(after) = after else { return };
    let mut role = cx.consensus.watch_role();
    let period = (after / 4).min(PERIOD_MAX);
    while leads(&mut role).await {
        let led_for = cx.leader.liveness().led_for(Instant::now());
        if led_for >= after.min(REGISTERED_WITHIN) {
            round(&cx, after).await;
        }
        tokio::select! {
            () = tokio::time::sleep(period) => {}
            _ = role.changed() => {}
        }
    }
}

async fn round(cx: &Context, after: Duration) {
    let gone = cx.with_view(|state, view| {
        node_gc::plan(state, after, |node| {
            view.liveness.node_outage(view.now, node)
        })
    });
    for node in gone {
        let forgotten = forget_node(cx, RequestKey::generate(), node.id).await;
        if forgotten.is_err() {
            // The feature level is too low, there is no quorum, or the node is in use again.
            return;
        }
        let (name, id) = (node.name, node.id);
        tracing::info!(node = name, %id, "deregistered an offline node that has no disks or volumes");
    }
}
