//! The unfinished operations of a volume, as a pure function of the leader's view. `advice` says
//! what each waits for.
//!
//! Invariants:
//! - Waits are derived from the state, so no operation can forget to publish or withdraw one.
//! - Finding them builds no text and plans no placement: it runs for every volume.

use std::time::Duration;

use ashlar_proto::ids::{DiskId, ReplicaState, SnapshotId};

use super::status::is_attachment_stuck;
use super::volume::{Fault, Status, fault, lacks_slots, redundancy};
use crate::leader::liveness::View;
use crate::leader::onsets::WaitKey;
use crate::model::{Service, SnapshotState, Volume};
use crate::planner::DiskView as _;

/// What waits, the most urgent first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Operation {
    Open,
    Io,
    Writes,
    Attachment,
    Publish,
    Export,
    Replacement,
    Rebuild,
    Drain,
    Move,
    Migration,
    Revert,
    Snapshot,
    SnapshotDeletion,
    Flatten,
    Scrub,
}

impl Operation {
    pub const ALL: [Self; 16] = [
        Self::Open,
        Self::Io,
        Self::Writes,
        Self::Attachment,
        Self::Publish,
        Self::Export,
        Self::Replacement,
        Self::Rebuild,
        Self::Drain,
        Self::Move,
        Self::Migration,
        Self::Revert,
        Self::Snapshot,
        Self::SnapshotDeletion,
        Self::Flatten,
        Self::Scrub,
    ];

    /// The name in JSON, metrics and text.
    pub fn name(self) -> &'static str {
        match self {
            Self::Open => "open",
            Self::Io => "io",
            Self::Writes => "writes",
            Self::Attachment => "attachment",
            Self::Publish => "publish",
            Self::Export => "export",
            Self::Replacement => "replacement",
            Self::Rebuild => "rebuild",
            Self::Drain => "drain",
            Self::Move => "move",
            Self::Migration => "migration",
            Self::Revert => "revert",
            Self::Snapshot => "snapshot",
            Self::SnapshotDeletion => "snapshot-deletion",
            Self::Flatten => "flatten",
            Self::Scrub => "scrub",
        }
    }
}

/// An operation of a volume, or of its replicas on one disk.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Wait {
    pub operation: Operation,
    pub disk: Option<DiskId>,
}

impl Wait {
    pub fn key(self) -> WaitKey {
        (self.operation.name(), self.disk)
    }

    /// For how long it has lasted: as recorded in Raft or reported, and at least as `observed`.
    pub fn lasted(
        self,
        view: &View<'_>,
        volume: &Volume,
        observed: Duration,
        now_unix_ms: u64,
    ) -> Duration {
        let state = view.state;
        let since = |unix_ms: u64| Duration::from_millis(now_unix_ms.saturating_sub(unix_ms));
        let troubles = || view.troubles(volume).map(|(_, trouble)| trouble);
        let known = match self.operation {
            Operation::Open => troubles().filter_map(|t| t.opening()).max(),
            Operation::Io => troubles().map(|t| t.stall).max(),
            Operation::Attachment => (state.writer(volume))
                .and_then(|primary| view.liveness.client_silence(view.now, primary.client)),
            Operation::Publish => (view.liveness.consumers.refused(view.now, volume))
                .map(|refused| refused.lasted(view.now)),
            Operation::Replacement => self.disk.and_then(|disk| view.disk_offline_for(disk)),
            Operation::Migration => state.migration(volume.id).map(|m| since(m.begun_unix_ms)),
            Operation::Scrub => state.scrub(volume.id).running.map(since),
            _ => None,
        };
        known.unwrap_or_default().max(observed)
    }
}

/// The waits of a volume, which may be hidden, the most urgent first.
pub(crate) fn of(view: &View<'_>, volume: &Volume) -> Vec<Wait> {
    let state = view.state;
    let status = redundancy(view, volume).status;
    let troubles = || view.troubles(volume).map(|(_, trouble)| trouble);
    let is_stalled = troubles().any(|t| t.is_stalled());
    let is_short = status == Status::Waiting || lacks_slots(view, volume);
    let mut snapshots = state.snapshots().of_volume(volume.id, SnapshotId::NIL);
    let consumers = &view.liveness.consumers;
    let whole = [
        (Operation::Open, troubles().any(|t| t.opening().is_some())),
        (
            Operation::Io,
            status == Status::Unavailable || (is_stalled && !is_short),
        ),
        (Operation::Writes, is_short),
        (Operation::Attachment, is_attachment_stuck(view, volume)),
        (
            Operation::Publish,
            consumers.refused(view.now, volume).is_some(),
        ),
        (
            Operation::Export,
            consumers.unserved_share(view.now, volume.id).is_some(),
        ),
        (Operation::Migration, state.migration(volume.id).is_some()),
        (Operation::Revert, volume.reverting.is_some()),
        (Operation::Snapshot, volume.is_snapshot_pending()),
        (
            Operation::SnapshotDeletion,
            snapshots.any(|s| matches!(s.state, SnapshotState::Deleting { .. })),
        ),
        (Operation::Flatten, state.is_to_flatten(volume)),
        (Operation::Scrub, state.running_scrub(volume.id) != 0),
    ];
    let whole = whole.into_iter().filter(|(_, waits)| *waits);
    let mut waits: Vec<_> = whole
        .map(|(operation, _)| Wait {
            operation,
            disk: None,
        })
        .collect();
    for (_, replica) in volume.all_replicas() {
        let disk = replica.disk;
        let is_draining = || matches!(state.disk_service(disk), Service::Draining { .. });
        let operation = if replica.leaving_for.is_some() {
            Operation::Move
        } else if !view.alive(disk) {
            Operation::Replacement
        } else if is_draining() {
            Operation::Drain
        } else if replica.state != ReplicaState::InSync
            || fault(view, volume, replica) == Some(Fault::RolledBack)
        {
            Operation::Rebuild
        } else {
            continue;
        };
        let disk = Some(disk);
        waits.push(Wait { operation, disk });
    }
    waits.sort_unstable();
    waits.dedup();
    waits
}
