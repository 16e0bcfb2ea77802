//! Scheduled snapshots and their retention.
//!
//! Invariants:
//! - Snapshots are named after the due time, so a retried run creates no duplicates, even if it
//!   selects other volumes.
//! - Retention deletes only snapshots with the schedule's label, after the new ones exist or a
//!   space limit has refused them.

use std::time::{Duration, Instant};

use ashlar_proto::ids::VolumeId;
use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::unstable::unresponsive;
use tonic::Code;

use super::selection::select;
use crate::clock::unix_ms;
use crate::consensus::fault::Fault;
use crate::context::Context;
use crate::model::retention::AfterRun;
use crate::model::{RequestKey, Schedule, Target, notable, validate};
use crate::rpc::retention::held_points;
use crate::rpc::schedules::ended_before;
use crate::rpc::snapshot::{create_snapshots, delete_snapshots};
use crate::workflows::freeze;

/// Snapshot attempts per run. Busy clients may fail to quiesce writes in time.
const TRIES: u32 = 3;
const TRY_PAUSE: Duration = Duration::from_secs(5);

/// Executes a run. `schedule` must have been read after the run was recorded.
pub(crate) async fn execute(
    cx: &Context,
    schedule: &Schedule,
    due_unix_ms: u64,
) -> Result<(), String> {
    let selection = select(cx, schedule).await?;
    snapshots(cx, schedule, due_unix_ms, &selection.volumes).await?;
    selection.failure.map_or(Ok(()), Err)
}

/// Takes the snapshots, if there are volumes, and applies retention.
async fn snapshots(
    cx: &Context,
    schedule: &Schedule,
    due_unix_ms: u64,
    volumes: &[(VolumeId, String)],
) -> Result<(), String> {
    let base = base_name(schedule, due_unix_ms);
    let several = matches!(schedule.target, Target::Labels(_));
    let labels = schedule.snapshot_labels();
    let items = volumes.iter().map(|(volume, name)| pb::CreateSnapshotItem {
        name: if several {
            format!("{base}-{name}")
        } else {
            base.clone()
        },
        volume_id: volume.to_vec(),
        labels: labels.clone().into_iter().collect(),
    });
    let request = pb::CreateSnapshotsRequest {
        request_id: RequestKey::generate().0.to_vec(),
        items: items.collect(),
        group_name: if several { base } else { String::new() },
        must_be_new: false,
        freeze_wait_seconds: freeze::WAIT_MAX.as_secs() as u32,
    };
    let before = ended_before(&cx.consensus.state(), schedule, &request, due_unix_ms);
    let mut at_limit = Vec::new();
    let outcome = match before {
        None if !volumes.is_empty() => take(cx, request, &mut at_limit).await?.map_or(Ok(()), Err),
        before => before.unwrap_or(Ok(())),
    };
    retain(cx, schedule, at_limit).await?;
    outcome
}

/// Pause while a file system is being synced.
const SYNC_PAUSE: Duration = Duration::from_millis(100);

/// Returns why some volumes were left out, if any were (J14). Adds those over their snapshot space
/// limit to `at_limit`.
async fn take(
    cx: &Context,
    mut request: pb::CreateSnapshotsRequest,
    at_limit: &mut Vec<VolumeId>,
) -> Result<Option<String>, String> {
    let mut synced_by = Instant::now() + freeze::WAIT_MAX + TRY_PAUSE;
    let (mut tries, mut left_out, began) = (1, None::<String>, Instant::now());
    loop {
        let status = match create_snapshots(cx, request.clone()).await {
            Err(Fault::Status(status)) => status,
            other => return other.map(|_| left_out).map_err(describe),
        };
        let silent = unresponsive::of(&status);
        let is_last_try = tries == TRIES || status.code() != Code::Aborted;
        let is_at_limit = status.code() == Code::ResourceExhausted && !silent.is_empty();
        if is_at_limit || (is_last_try && (1..request.items.len()).contains(&silent.len())) {
            at_limit.extend(silent.iter().filter(|_| is_at_limit));
            (request.items).retain(|item| silent.iter().all(|id| item.volume_id != id.0));
            let earlier = left_out.map(|why| why + "; ").unwrap_or_default();
            (tries, left_out) = (1, Some(earlier + status.message()));
            if request.items.is_empty() {
                return Ok(left_out);
            }
            synced_by = Instant::now() + freeze::WAIT_MAX + TRY_PAUSE;
            continue;
        }
        let pause = match status.code() {
            Code::Unavailable if Instant::now() < synced_by => SYNC_PAUSE,
            _ if unresponsive::is_busy(&status) && began.elapsed() < unresponsive::BUSY_WAIT => {
                TRY_PAUSE / 4
            }
            Code::Aborted if tries < TRIES => {
                tracing::info!(%status, "retrying a scheduled snapshot");
                tries += 1;
                TRY_PAUSE
            }
            _ => return Err(status.message().to_owned()),
        };
        tokio::time::sleep(pause).await;
    }
}

/// Deletes the schedule's expired snapshots.
async fn retain(cx: &Context, schedule: &Schedule, at_limit: Vec<VolumeId>) -> Result<(), String> {
    let Some(held) = held_points(cx) else {
        return Ok(());
    };
    let run = AfterRun { at_limit, held };
    let outdated = (cx.consensus.state()).outdated_after_run(schedule.id, &run);
    for part in outdated.chunks(validate::BATCH_MAX) {
        let seen = notable::expired(&cx.consensus.state(), schedule, part, unix_ms());
        let request = pb::DeleteSnapshotsRequest {
            request_id: RequestKey::generate().0.to_vec(),
            snapshot_ids: part.iter().map(|s| s.to_vec()).collect(),
        };
        delete_snapshots(cx, request).await.map_err(describe)?;
        cx.consensus.outbox().add(seen);
    }
    Ok(())
}

/// For example `name-20261127-0300`.
pub(super) fn base_name(schedule: &Schedule, due_unix_ms: u64) -> String {
    let time = i64::try_from(due_unix_ms).ok();
    let time = time
        .and_then(chrono::DateTime::from_timestamp_millis)
        .unwrap_or_default();
    format!("{}-{}", schedule.name, time.format("%Y%m%d-%H%M"))
}

fn describe(fault: Fault) -> String {
    match fault {
        Fault::NotLeader => "this member lost leadership".to_owned(),
        Fault::Status(status) => status.message().to_owned(),
    }
}
