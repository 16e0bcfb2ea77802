//! Progress of running scrubs. A new leader shows their checkpoints until the next report.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use ashlar_proto::ids::VolumeId;
use ashlar_proto::rpc::metadata as pb;

use crate::model::State;
use crate::planner::scrub::Plan;

/// The scrub interval, the last plan and the progress reports.
#[derive(Default)]
pub struct ScrubBoard(Mutex<Board>);

impl ScrubBoard {
    fn lock(&self) -> MutexGuard<'_, Board> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn set_interval(&self, interval: Option<Duration>) {
        self.lock().interval = interval;
    }

    /// The scrub interval; 0 if periodic scrubs are off.
    pub fn interval_seconds(&self) -> u64 {
        self.lock().interval.map_or(0, |i| i.as_secs().max(1))
    }

    /// Records a round's plan, and drops the progress of scrubs that no longer run.
    pub fn record_round(&self, state: &State, plan: Plan) {
        let mut board = self.lock();
        board
            .progress
            .retain(|id, report| state.running_scrub(*id) == report.number);
        board.last = plan;
    }

    /// Records an accepted report. The final one removes the entry.
    pub fn record_report(&self, volume: VolumeId, report: pb::ScrubReport) {
        let mut board = self.lock();
        if report.done {
            board.progress.remove(&volume);
        } else {
            board.progress.insert(volume, report);
        }
    }

    /// The latest report of a volume's running scrub, or else its checkpoint.
    pub fn progress(&self, state: &State, volume: VolumeId) -> Option<pb::ScrubReport> {
        let report = self.lock().progress.get(&volume).copied();
        let number = state.running_scrub(volume);
        report.filter(|r| r.number == number).or_else(|| {
            let saved = state.scrub_checkpoint(volume).filter(|c| c.sequence > 0)?;
            let size_bytes = state.volume(volume)?.size_bytes;
            Some(pb::ScrubReport {
                number,
                progress_permille: saved.progress_permille(size_bytes).into(),
                ..saved.totals.into()
            })
        })
    }

    /// Discards all progress, because further reports go to another leader.
    pub fn end_term(&self) {
        self.lock().progress.clear();
    }

    /// The plan of the last round.
    pub(crate) fn last(&self) -> Plan {
        self.lock().last.clone()
    }

    /// Bytes that the volume's running scrub has verified so far.
    pub(crate) fn verified_bytes(&self, volume: VolumeId) -> u64 {
        let board = self.lock();
        board.progress.get(&volume).map_or(0, |r| r.verified_bytes)
    }
}

#[derive(Default)]
struct Board {
    interval: Option<Duration>,
    progress: BTreeMap<VolumeId, pb::ScrubReport>,
    last: Plan,
}
