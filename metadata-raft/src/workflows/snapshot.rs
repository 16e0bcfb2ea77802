//! The snapshot protocol: reserve numbers, wait until the primaries hold their writes, and commit
//! (docs/internals/snapshots.md, S1, S3, S4).
//!
//! Invariants:
//! - Numbers are committed only if every primary reported within half the hold time after the
//!   reservation was proposed, by a clock that also runs during suspend.
//! - Any other outcome cancels the reservation, here or in the `snapshot_gc` reconciler.
//! - A daemon first reconciles a detached volume that was not closed cleanly (S4).

use std::time::{Duration, Instant};

use ashlar_platform::clock::{self, Time};
use ashlar_proto::ids::{SnapshotId, VolumeId};
use ashlar_proto::unstable::unresponsive;
use tokio::sync::broadcast;
use tonic::{Code, Status};

use super::maintenance::settle;
use crate::consensus::fault::{Fault, unexpected};
use crate::context::Context;
use crate::leader::pending_snapshots::PendingGuard;
use crate::model::{Answer, Command, CommitSnapshot, Operation, RequestKey, SnapshotState};
use crate::raft::state_machine::Changes;

/// Volumes named in a message.
const NAMED_MAX: usize = 5;

/// Longest wait for other snapshots of the same volumes, each of which takes some milliseconds.
const PENDING_TIMEOUT: Duration = Duration::from_secs(3);

/// Attempts of a request that fails because its volumes are opened, closed or reconfigured.
const ATTEMPTS_MAX: u32 = 3;

/// The state of a reservation's primaries.
enum Progress {
    /// All hold their writes.
    Held(Vec<CommitSnapshot>),
    /// Descriptions of the volumes whose primaries have not reported.
    Waiting(Vec<String>),
    /// The reservation can no longer be committed.
    Lost(String),
}

/// Reserves numbers and commits them under the caller's key, or finds identical snapshots. The
/// guard protects snapshots for a clone from garbage collection. Snapshots of one volume are
/// serialized, because schedules are often due in the same minute.
pub(crate) async fn take_snapshots(
    cx: &Context,
    key: RequestKey,
    ids: Vec<SnapshotId>,
    reserve: Operation,
) -> Result<(Vec<SnapshotId>, PendingGuard<'_>), Fault> {
    let wished = reserve
        .reservation()
        .into_iter()
        .flat_map(|wish| &wish.snapshots);
    let volumes: Vec<VolumeId> = wished.map(|s| s.volume).collect();
    let (began, mut attempts) = (Instant::now(), 0);
    loop {
        await_none_pending(cx, &volumes, began).await;
        attempts += 1;
        match try_take(cx, key, ids.clone(), reserve.clone()).await {
            // A primary changed, or another waiting request came first.
            Err(Fault::Status(status))
                if unresponsive::is_busy(&status)
                    && began.elapsed() < PENDING_TIMEOUT.max(cx.leader.snapshots.report_time())
                    && (attempts < ATTEMPTS_MAX || is_any_pending(cx, &volumes)) => {}
            result => return result,
        }
    }
}

fn is_any_pending(cx: &Context, volumes: &[VolumeId]) -> bool {
    let state = cx.consensus.state();
    let mut found = volumes.iter().filter_map(|id| state.volume(*id));
    found.any(|v| v.is_snapshot_pending())
}

/// Waits while a snapshot of one of the volumes is being taken.
pub(crate) async fn await_none_pending(cx: &Context, volumes: &[VolumeId], began: Instant) {
    let mut changes = cx.consensus.shared().subscribe();
    while is_any_pending(cx, volumes) {
        let left = PENDING_TIMEOUT.saturating_sub(began.elapsed());
        if left.is_zero() {
            return;
        }
        // The next iteration checks the state in any case.
        let _ = tokio::time::timeout(left, changes.recv()).await;
    }
}

async fn try_take(
    cx: &Context,
    key: RequestKey,
    ids: Vec<SnapshotId>,
    reserve: Operation,
) -> Result<(Vec<SnapshotId>, PendingGuard<'_>), Fault> {
    if let Some(wish) = reserve.reservation() {
        let is_retry = cx.consensus.state().existing_snapshots(wish).is_some();
        if !is_retry {
            let volumes = wish.snapshots.iter().map(|s| s.volume);
            settle(cx, volumes.collect()).await;
        }
    }
    let taking = cx.leader.snapshots.begin(ids.clone());
    let changes = cx.consensus.shared().subscribe();
    let began = clock::now();
    // The names make the reservation idempotent. The caller's key is for the commit.
    let command = Command {
        request: RequestKey::generate(),
        operation: reserve,
    };
    let answer = cx.consensus.propose(command).await?;
    let Answer::Snapshots(reserved) = answer else {
        return Err(unexpected(&answer));
    };
    if reserved != ids {
        return Ok((reserved, taking));
    }
    let reserved_after = clock::now().since(began);
    let commits = match await_held(cx, &ids, began, changes).await {
        Ok(commits) => commits,
        Err(why) => {
            let status = unresponsive::put(Status::aborted(why), &unheld(cx, &ids));
            cancel_snapshots(cx, ids).await;
            return Err(status.into());
        }
    };
    let command = Command {
        request: key,
        operation: Operation::CommitSnapshots(commits),
    };
    let held_after = clock::now().since(began);
    let committed = cx.consensus.propose(command).await;
    match committed {
        Ok(Answer::Snapshots(ids)) => {
            let committed_after = clock::now().since(began);
            tracing::debug!(
                ?reserved_after,
                ?held_after,
                ?committed_after,
                "took snapshots"
            );
            Ok((ids, taking))
        }
        Ok(other) => Err(unexpected(&other)),
        Err(Fault::Status(status)) if status.code() == Code::Aborted => {
            cancel_snapshots(cx, ids).await;
            Err(Fault::Status(status))
        }
        // The outcome is unknown, or another member leads.
        Err(fault) => Err(fault),
    }
}

/// Cancels a reservation. On failure, `snapshot_gc` of this or the next leader does it.
pub(crate) async fn cancel_snapshots(cx: &Context, ids: Vec<SnapshotId>) {
    let command = Command {
        request: RequestKey::generate(),
        operation: Operation::CancelSnapshots(ids),
    };
    if cx.consensus.propose(command).await.is_err() {
        cx.leader.snapshots.gc_hint().notify_one();
    }
}

/// Waits until all primaries hold their writes, or returns the reason to abort.
pub(crate) async fn await_held(
    cx: &Context,
    ids: &[SnapshotId],
    began: Time,
    mut changes: broadcast::Receiver<Changes>,
) -> Result<Vec<CommitSnapshot>, String> {
    let report_time = cx.leader.snapshots.report_time();
    loop {
        let reported = cx.leader.snapshots.next_report();
        tokio::pin!(reported);
        reported.as_mut().enable();
        let progress = hold_progress(cx, ids);
        let passed = clock::now().since(began);
        let in_time = passed < report_time;
        match progress {
            Progress::Held(commits) if in_time => return Ok(commits),
            Progress::Held(_) => {
                return Err(
                    "the clients paused their writes too late for a consistent snapshot; try again"
                        .to_owned(),
                );
            }
            Progress::Lost(why) => return Err(why),
            Progress::Waiting(volumes) if !in_time => {
                return Err(format!(
                    "not all clients paused their writes in time: no response for {}; try again. \
                     If this persists, check that those clients are running and support snapshots",
                    some_of(&volumes)
                ));
            }
            Progress::Waiting(_) => {}
        }
        tokio::select! {
            () = reported => {}
            // Lagging is harmless, because the next iteration reads the state.
            change = changes.recv() => {
                if matches!(change, Err(broadcast::error::RecvError::Closed)) {
                    return Err("this member is stopping; try again".to_owned());
                }
            }
            () = tokio::time::sleep(report_time.saturating_sub(passed)) => {}
        }
    }
}

/// The volumes of a reservation whose primaries have not reported.
fn unheld(cx: &Context, ids: &[SnapshotId]) -> Vec<VolumeId> {
    let is_waiting = |id: &&SnapshotId| matches!(hold_progress(cx, &[**id]), Progress::Waiting(_));
    let volume = |id: &SnapshotId| cx.consensus.state().snapshots().get(*id).map(|s| s.volume);
    ids.iter().filter(is_waiting).filter_map(volume).collect()
}

fn hold_progress(cx: &Context, ids: &[SnapshotId]) -> Progress {
    let state = cx.consensus.state();
    let mut commits = Vec::with_capacity(ids.len());
    let mut waiting = Vec::new();
    for id in ids {
        let snapshot = state.snapshots().get(*id);
        let pending = snapshot.filter(|s| s.state == SnapshotState::Pending);
        let volume = pending.and_then(|s| state.volume(s.volume));
        let Some(volume) = volume else {
            return Progress::Lost(
                "the snapshot was cancelled, because a volume was opened concurrently; try again"
                    .to_owned(),
            );
        };
        let holder = match &volume.holder {
            None if volume.is_at_rest() => None,
            None => {
                return Progress::Lost(format!(
                    "volume {} lost its client while the snapshot was being taken; try again when \
                     it is attached again",
                    volume.name
                ));
            }
            Some(holder) => {
                let current = (holder.client, volume.epoch);
                if cx.leader.snapshots.reporter(*id, volume.snapshot) != Some(current) {
                    waiting.push(format!("{} ({})", volume.name, holder.client_name));
                    continue;
                }
                Some(current)
            }
        };
        commits.push(CommitSnapshot {
            snapshot: *id,
            holder,
        });
    }
    if waiting.is_empty() {
        Progress::Held(commits)
    } else {
        Progress::Waiting(waiting)
    }
}

fn some_of(names: &[String]) -> String {
    let mut text = names[..names.len().min(NAMED_MAX)].join(", ");
    if let more @ 1.. = names.len().saturating_sub(NAMED_MAX) {
        text.push_str(&format!(" and {more} more"));
    }
    text
}
