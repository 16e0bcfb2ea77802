//! Offline rebuild reconciler: has storage daemons attach volumes that no client writes, to rebuild
//! or scrub them. `planner::offline_rebuild` chooses; `leader::maintenance` holds the orders.

use std::sync::Arc;
use std::time::Duration;

use ashlar_platform::planted::{PlantedBug, planted};

use crate::consensus::role::leads;
use crate::context::Context;
use crate::model::Volume;

/// Pause between rounds.
const PERIOD: Duration = Duration::from_secs(1);

/// Runs for the life of the member.
pub async fn run(cx: Arc<Context>) {
    let mut role = cx.consensus.watch_role();
    while leads(&mut role).await {
        let progress = |volume: &Volume| progress_bytes(&cx, volume);
        if !planted(PlantedBug::NoOfflineRebuild) {
            cx.with_view(|_, view| cx.leader.maintenance.plan(view, progress));
        }
        tokio::select! {
            () = tokio::time::sleep(PERIOD) => {}
            _ = role.changed() => {}
        }
        if role.borrow().leading_term.is_none() {
            cx.leader.maintenance.end_term();
        }
    }
}

/// Bytes that the volume's rebuilds and scrub have compared. It changes while they progress.
fn progress_bytes(cx: &Context, volume: &Volume) -> u64 {
    let scrubbed = cx.leader.scrubs.verified_bytes(volume.id);
    let board = cx.leader.io_stats.lock();
    let disks = volume.disks().into_iter();
    let rebuilds = disks.filter_map(|disk| board.rebuild(disk, volume.id));
    rebuilds.fold(scrubbed, |sum, r| sum.wrapping_add(r.bytes_compared))
}
