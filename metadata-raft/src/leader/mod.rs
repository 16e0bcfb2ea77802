//! The leader's in-memory state, which RPC handlers and reconcilers share.
//!
//! Invariants:
//! - Nothing here is in the Raft log. A new leader rebuilds it from heartbeats and reports.
//! - Nothing here proposes a command or calls a handler or a reconciler.
//! - Lock order: replicated state, liveness, maintenance board, then at most one other board.

pub(crate) mod backup_keys;
pub(crate) mod backup_runs;
pub(crate) mod backup_workers;
pub(crate) mod client_search;
pub(crate) mod freezes;
pub(crate) mod held_points;
pub(crate) mod io_stats;
pub mod liveness;
pub(crate) mod maintenance;
pub(crate) mod mirror_reports;
pub(crate) mod onsets;
pub(crate) mod pending_snapshots;
pub(crate) mod pods;
pub(crate) mod relocations;
pub(crate) mod removals;
pub(crate) mod scrubs;
pub(crate) mod sharers;
pub(crate) mod ticket_issuer;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use ashlar_proto::ids::{ClientId, DiskId, VolumeId};
use ashlar_proto::rpc::metadata::BackupRunResult;
use tokio::sync::Notify;

use self::backup_runs::BackupRuns;
use self::client_search::ClientSearch;
use self::io_stats::IoStatsBoard;
use self::liveness::{Liveness, View};
use self::maintenance::MaintenanceBoard;
use self::mirror_reports::MirrorReports;
use self::onsets::Onsets;
use self::pending_snapshots::PendingSnapshots;
use self::relocations::RelocationBoard;
use self::scrubs::ScrubBoard;
use self::sharers::SharerBoard;
use crate::model::State;
use crate::planner::DiskView as _;

/// The leader's boards. Each has its own lock.
#[derive(Default)]
pub(crate) struct LeaderState {
    liveness: Mutex<Liveness>,
    backup_runs: Mutex<BackupRuns>,
    pub backup_keys: backup_keys::BackupKeys,
    pub maintenance: MaintenanceBoard,
    pub relocations: RelocationBoard,
    pub removals: removals::Removals,
    pub scrubs: ScrubBoard,
    pub sharers: SharerBoard,
    pub snapshots: PendingSnapshots,
    pub client_search: ClientSearch,
    pub io_stats: IoStatsBoard,
    pub onsets: Onsets,
    pub freezes: freezes::FreezeBoard,
    pub pods: pods::PodBoard,
    pub held_points: held_points::HeldPoints,
    pub mirror_reports: MirrorReports,
    /// The last listing of the default repository, and when it arrived.
    pub backup_list: Mutex<Option<(Instant, BackupRunResult)>>,
    refused_schedules: Mutex<BTreeMap<String, String>>,
    unscheduled: Mutex<BTreeSet<VolumeId>>,
    pub hints: Hints,
}

/// Wake-ups of reconcilers. A hint only starts the next round sooner.
#[derive(Default)]
pub(crate) struct Hints {
    pub rebuild: Notify,
    pub relocate: Notify,
    pub ticket_keys: Notify,
}

impl LeaderState {
    /// Locks the liveness data, after discounting any time in which this process was stalled.
    pub fn liveness(&self) -> MutexGuard<'_, Liveness> {
        let mut liveness = self.liveness.lock().unwrap_or_else(PoisonError::into_inner);
        liveness.look(Instant::now());
        liveness
    }

    pub fn backup_runs(&self) -> MutexGuard<'_, BackupRuns> {
        self.backup_runs
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// The class schedules that could not be created, by name, with the reasons.
    pub fn refused_schedules(&self) -> MutexGuard<'_, BTreeMap<String, String>> {
        (self.refused_schedules.lock()).unwrap_or_else(PoisonError::into_inner)
    }

    /// The volumes that have lost their class's backup schedule, and may still have its snapshot.
    pub fn unscheduled(&self) -> MutexGuard<'_, BTreeSet<VolumeId>> {
        (self.unscheduled.lock()).unwrap_or_else(PoisonError::into_inner)
    }

    pub fn is_disk_alive(&self, state: &State, disk: DiskId) -> bool {
        let view = View {
            state,
            liveness: &self.liveness(),
            now: Instant::now(),
        };
        view.alive(disk)
    }

    /// Whether a multi-attach client has stopped sending keep-alives to this leader.
    pub fn is_sharer_unreachable(&self, volume: VolumeId, client: ClientId) -> bool {
        let listening = self.liveness().listening_since();
        self.sharers.is_unreachable(volume, client, listening)
    }
}
