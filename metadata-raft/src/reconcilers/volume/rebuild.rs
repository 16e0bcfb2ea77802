//! Rebuild reconciler: starts rebuilds of stale replicas on live disks (`planner::rebuild`).
//!
//! Invariant: its only state is the back-off, which is safe to lose.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ashlar_proto::ids::{DiskId, VolumeId};

use crate::context::Context;
use crate::health::{Status, redundancy};
use crate::model::{Command, RequestKey};
use crate::planner::rebuild::{self, Caps};
use crate::reconcilers::pacing::{RESYNC_PERIOD, Reconciler};

/// Pause between rounds while a replica can be rebuilt.
const PERIOD: Duration = Duration::from_millis(250);

/// Bounds of the back-off for a replica that keeps going stale.
const BACKOFF_MIN: Duration = Duration::from_millis(500);

const BACKOFF_MAX: Duration = Duration::from_secs(30);

/// Longest back-off while writes wait for the replica. On full disks, each allocating write may
/// exclude the only replica with space (docs/internals/replication.md, "Full disks"), so trims
/// would advance only once per back-off.
const BACKOFF_MISSED_MAX: Duration = Duration::from_secs(1);

/// The back-off resets after this time without a rebuild.
const FORGET_AFTER: Duration = Duration::from_secs(120);

struct Attempt {
    /// Number of earlier attempts.
    tries: u32,
    began: Instant,
}

impl Attempt {
    /// Whether the back-off has passed. `is_missed`: writes currently wait for the replica.
    fn is_over(&self, now: Instant, is_missed: bool) -> bool {
        let most = match is_missed {
            true => BACKOFF_MISSED_MAX,
            false => BACKOFF_MAX,
        };
        let pause = BACKOFF_MIN.saturating_mul(1 << self.tries.min(8));
        now.saturating_duration_since(self.began) >= pause.min(most)
    }
}

/// Runs for the life of the member.
pub async fn run(cx: Arc<Context>) {
    let mut reconciler = Reconciler::following_state(&cx.consensus);
    let mut attempts = BTreeMap::<(VolumeId, DiskId), Attempt>::new();
    while reconciler.next_round().await {
        round(&cx, &mut attempts).await;
        let idle = !cx.consensus.state().has_repairable();
        let period = if idle { RESYNC_PERIOD } else { PERIOD };
        reconciler
            .pause(period, Some(&cx.leader.hints.rebuild))
            .await;
    }
}

async fn round(cx: &Context, attempts: &mut BTreeMap<(VolumeId, DiskId), Attempt>) {
    let now = Instant::now();
    attempts.retain(|_, a| now.saturating_duration_since(a.began) < FORGET_AFTER);
    let plan = cx.with_view(|state, view| {
        let is_missed = |id| {
            let volume = state.volume(id);
            volume.is_some_and(|v| redundancy(view, v).status == Status::Waiting)
        };
        let ready = |volume, disk| {
            let last = attempts.get(&(volume, disk));
            last.is_none_or(|a| a.is_over(now, is_missed(volume)))
        };
        rebuild::plan(state, view, Caps::default(), ready)
    });
    for disk in plan.first_on {
        cx.leader.liveness().expect_rebuild(now, disk);
    }
    for key in plan.begun {
        let tries = attempts.get(&key).map_or(0, |a| a.tries + 1);
        attempts.insert(key, Attempt { tries, began: now });
    }
    for operation in plan.operations {
        tracing::info!(?operation, "starting a rebuild");
        if cx
            .consensus
            .propose(Command {
                request: RequestKey::generate(),
                operation,
            })
            .await
            .is_err()
        {
            // The leadership or the quorum was lost, or the volume changed. The next round retries.
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_that_cannot_be_written_waits_for_no_long_pause() {
        let began = Instant::now();
        let pause = |tries, is_missed| {
            let last = Attempt { tries, began };
            let after = [499, 500, 999, 1000, 29_999, 30_000].map(Duration::from_millis);
            let over = after.map(|after| last.is_over(began + after, is_missed));
            over.iter().filter(|over| !**over).count()
        };
        assert_eq!([0, 1, 6, 99].map(|tries| pause(tries, false)), [1, 3, 5, 5]);
        assert_eq!([0, 1, 6, 99].map(|tries| pause(tries, true)), [1, 3, 3, 3]);
    }
}
