//! Snapshots that this member is taking.
//!
//! Invariants:
//! - A snapshot is registered from before its reservation until its call ends. Any other pending
//!   snapshot is abandoned and may be cancelled.
//! - A report counts for one snapshot and number only. A retry keeps the id, and has a new number.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use ashlar_proto::ids::{ClientId, Epoch, SnapshotId, SnapshotNumber};
use ashlar_proto::layers::REPORT_TIME;
use tokio::sync::Notify;
use tokio::sync::futures::Notified;

/// A primary that has reported that it holds its writes.
type Reporter = (ClientId, Epoch);
/// The last report for each snapshot.
type Reports = BTreeMap<SnapshotId, Option<(SnapshotNumber, Reporter)>>;

/// Snapshots that calls on this member are taking, with the primaries' reports.
#[derive(Default)]
pub struct PendingSnapshots {
    reports: Mutex<Reports>,
    reported: Notify,
    gc_hint: Notify,
    /// Lifts the time limit for reports, so that a test does not depend on the machine's speed.
    #[cfg(test)]
    pub(crate) patient: std::sync::atomic::AtomicBool,
}

impl PendingSnapshots {
    fn reports(&self) -> MutexGuard<'_, Reports> {
        self.reports.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// How long primaries have to report.
    pub fn report_time(&self) -> Duration {
        #[cfg(test)]
        if self.patient.load(std::sync::atomic::Ordering::Relaxed) {
            return 60 * REPORT_TIME;
        }
        REPORT_TIME
    }

    /// Completes at the first report after this call.
    pub fn next_report(&self) -> Notified<'_> {
        self.reported.notified()
    }

    /// Wakes the `snapshot_gc` reconciler.
    pub fn gc_hint(&self) -> &Notify {
        &self.gc_hint
    }

    /// Registers snapshots until the guard is dropped.
    pub fn begin(&self, ids: Vec<SnapshotId>) -> PendingGuard<'_> {
        self.reports().extend(ids.iter().map(|id| (*id, None)));
        PendingGuard { pending: self, ids }
    }

    /// Records a primary's report. It is ignored if no call waits for the snapshot.
    pub fn report(&self, id: SnapshotId, number: SnapshotNumber, reporter: Reporter) {
        if let Some(report) = self.reports().get_mut(&id) {
            *report = Some((number, reporter));
        }
        self.reported.notify_waiters();
    }

    /// Whether a call of this member waits for a snapshot.
    pub fn contains(&self, id: SnapshotId) -> bool {
        self.reports().contains_key(&id)
    }

    /// The last report for a snapshot, if it is for this number.
    pub fn reporter(&self, id: SnapshotId, number: SnapshotNumber) -> Option<Reporter> {
        let (reported, reporter) = self.reports().get(&id).copied()??;
        (reported == number).then_some(reporter)
    }
}

/// Deregisters its snapshots when the call returns or is cancelled.
pub struct PendingGuard<'a> {
    pending: &'a PendingSnapshots,
    ids: Vec<SnapshotId>,
}

impl Drop for PendingGuard<'_> {
    fn drop(&mut self) {
        let mut reports = self.pending.reports();
        for id in &self.ids {
            reports.remove(id);
        }
        drop(reports);
        self.pending.gc_hint.notify_one();
    }
}
