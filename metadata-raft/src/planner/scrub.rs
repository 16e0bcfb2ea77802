//! Which volumes are due for a scrub (R8).
//!
//! Invariants:
//! - A volume is due when its last complete scrub, or its creation, lies an interval back; those that wait longest come first.
//! - A time far ahead was told by a clock that was wrong, and counts for nothing: else no scrub would begin until it comes.
//! - Only volumes that have data on disks and that somebody holds, or a storage daemon may hold for it.
//! - At most [`RUNNING_MAX`] that can go on are under way: what waits for a client to leave, is held by one that is gone, or in vain, or has lost all
//!   copies of a group, perhaps for ever, does not keep others from theirs.

use std::time::Duration;

use ashlar_proto::ids::VolumeId;

use super::{DiskView, offline_rebuild};
use crate::model::{AHEAD_MS, State, Volume};

/// Scrubs under way in the whole cluster.
pub const RUNNING_MAX: usize = 32;

/// What is known of the scrubs of all volumes.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Plan {
    /// To be begun now, in order.
    pub begin: Vec<VolumeId>,
    /// Under way.
    pub running: usize,
    /// Volumes that wait for their turn, or for a client to leave.
    pub overdue: usize,
    /// The longest time that a volume went without, in ms.
    pub age_ms_max: u64,
    /// Blocks that the last scrubs could not mend.
    pub unmended_blocks: u64,
}

/// The latest of some times, in ms, that may have come.
fn latest(times: [u64; 2], now_unix_ms: u64) -> u64 {
    let soon = now_unix_ms.saturating_add(AHEAD_MS);
    let come = times.into_iter().filter(|t| *t <= soon);
    come.max().unwrap_or(0)
}

/// Whether somebody who is there holds it, or a storage daemon may; and whether there is a copy of every group.
fn can_be_scrubbed(state: &State, volume: &Volume, view: &dyn DiskView) -> bool {
    let is_held = match &volume.holder {
        Some(holder) => view.holder_lives(holder),
        None => state.maintenance(volume).obstacle.is_none(),
    };
    volume.opened_once && is_held && offline_rebuild::good_copies(volume, view) > 0
}

/// Looks at every volume. `interval`: `None`: nothing is begun. `in_vain` says that daemons hold a volume, and nothing comes of it.
pub fn plan(
    state: &State,
    view: &dyn DiskView,
    now_unix_ms: u64,
    interval: Option<Duration>,
    in_vain: impl Fn(VolumeId) -> bool,
) -> Plan {
    let mut plan = Plan::default();
    let mut due = Vec::new();
    let mut active = 0;
    for volume in state.volumes().filter(|v| v.opened_once) {
        let scrub = state.scrub(volume.id);
        // Since then it is without a complete one.
        let since = latest([scrub.ended_unix_ms, volume.created_unix_ms], now_unix_ms);
        plan.age_ms_max = plan.age_ms_max.max(now_unix_ms.saturating_sub(since));
        plan.unmended_blocks += scrub.counts.unmended_blocks;
        if scrub.running.is_some() {
            plan.running += 1;
            let goes_on = can_be_scrubbed(state, volume, view) && !in_vain(volume.id);
            active += usize::from(goes_on);
            continue;
        }
        let Some(interval) = interval else { continue };
        let from = latest([since, scrub.stopped_unix_ms], now_unix_ms);
        if now_unix_ms.saturating_sub(from) < interval.as_millis() as u64 {
            continue;
        }
        plan.overdue += 1;
        if can_be_scrubbed(state, volume, view) {
            due.push((from, volume.id));
        }
    }
    due.sort_unstable();
    let room = RUNNING_MAX.saturating_sub(active);
    plan.begin = due.into_iter().take(room).map(|(_, id)| id).collect();
    plan
}
