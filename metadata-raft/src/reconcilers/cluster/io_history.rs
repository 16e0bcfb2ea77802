//! Periodic sampling of I/O statistics on the leader.

use std::sync::Arc;
use std::time::Instant;

use crate::clock::unix_ms;
use crate::consensus::role::leads;
use crate::context::Context;
use crate::leader::io_stats::SAMPLE_PERIOD;
use crate::planner::DiskView as _;

/// Runs for the life of the member.
pub async fn run(cx: Arc<Context>) {
    let mut role = cx.consensus.watch_role();
    let mut term = None;
    while leads(&mut role).await {
        let leading = role.borrow_and_update().leading_term;
        let now = Instant::now();
        if term != leading {
            term = leading;
            cx.leader.io_stats.begin_term(now);
            cx.leader.onsets.clear();
        } else {
            sample(&cx, now);
        }
        let _ =
            tokio::time::timeout(SAMPLE_PERIOD, role.wait_for(|r| r.leading_term != leading)).await;
    }
}

fn sample(cx: &Context, now: Instant) {
    cx.with_view(|state, view| {
        let used = state.disks().map(|d| view.used_bytes(d.id)).sum();
        let mut board = cx.leader.io_stats.lock();
        board.sample(now, unix_ms(), state, used);
    });
}
