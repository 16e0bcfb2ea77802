//! Records of runs in the Raft log. Functions return `None` if a proposal fails: the reconciler's
//! next round, or the next leader, then continues from the replicated state.

use ashlar_proto::rpc::metadata as pb;

use crate::clock::unix_ms;
use crate::context::Context;
use crate::leader::backup_runs::End;
use crate::model::{
    Command, Feature, Operation, Outcome, RequestKey, Run, Schedule, ScheduleId, Verification,
};

/// Length limit of a stored failure message.
pub(super) const MESSAGE_BYTES_MAX: usize = 500;
/// Stored message prefix by which any leader recognizes a run to retry (J6). Do not reword it.
pub(super) const NO_WORKER: &str = "no backup worker is available";
/// The same for a run that every worker declined (J12).
pub(super) const DECLINED: &str = "no worker can open the repository";

pub(super) fn current(cx: &Context, id: ScheduleId) -> Option<Schedule> {
    cx.consensus.state().schedules().by_id(id).cloned()
}

pub(super) async fn record(cx: &Context, schedule: &Schedule, run: &Run) -> Option<()> {
    tracing::info!(schedule = schedule.name, ?run, "recording a scheduled run");
    let command = Command {
        request: RequestKey::generate(),
        operation: Operation::RecordRun {
            schedule: schedule.id,
            run: run.clone(),
        },
    };
    cx.consensus.propose(command).await.ok().map(drop)
}

/// If this fails, the next run verifies the same share and reports the same backups.
pub(super) async fn record_verification(
    cx: &Context,
    schedule: &Schedule,
    found: &pb::BackupVerification,
) {
    if !cx.consensus.state().supports(Feature::BackupVerification) {
        return;
    }
    let verification = Verification {
        until_ms: found.until_ms,
        unix_ms: unix_ms(),
        bytes: found.bytes,
        problem: clipped(&found.problem),
    };
    let command = Command {
        request: RequestKey::generate(),
        operation: Operation::RecordVerification(schedule.id, verification),
    };
    let _ = cx.consensus.propose(command).await;
}

/// Where the share of the current run begins.
pub(super) fn verified_until_ms(cx: &Context, schedule: &Schedule) -> u64 {
    let state = cx.consensus.state();
    state
        .verification(schedule.id)
        .map_or(schedule.succeeded_unix_ms, |last| last.until_ms)
}

pub(super) async fn begin(cx: &Context, schedule: &Schedule, due_unix_ms: u64) -> Option<Run> {
    let outcome = match schedule.backup {
        Some(_) if cx.consensus.state().supports(Feature::QueuedRuns) => Outcome::Waiting,
        _ => Outcome::Running,
    };
    let run = Run {
        due_unix_ms,
        began_unix_ms: unix_ms(),
        ended_unix_ms: 0,
        outcome,
    };
    record(cx, schedule, &run).await.map(|()| run)
}

pub(super) async fn skip(
    cx: &Context,
    schedule: &Schedule,
    due_unix_ms: u64,
    reason: &str,
) -> Option<()> {
    let now = unix_ms();
    let run = Run {
        due_unix_ms,
        began_unix_ms: now,
        ended_unix_ms: now,
        outcome: Outcome::Skipped(reason.to_owned()),
    };
    record(cx, schedule, &run).await
}

pub(super) async fn finish(cx: &Context, schedule: &Schedule, run: &Run, end: &End) -> Option<()> {
    let outcome = match end {
        End::Done => Outcome::Done,
        End::Failed(message) | End::Interrupted(message) => Outcome::Failed(clipped(message)),
        End::Declined(reasons) => Outcome::Failed(clipped(&format!("{DECLINED}: {reasons}"))),
        End::NoWorker => Outcome::Failed(format!(
            "{NO_WORKER}: start `ashlar backup worker`, or set the chart's backups.enabled and \
             check the backup pod; the backup role needs all storage daemons upgraded"
        )),
    };
    if let Outcome::Failed(why) = &outcome {
        tracing::warn!(
            schedule = schedule.name,
            why,
            "a scheduled run failed; see `ashlar schedule show`"
        );
    }
    record(
        cx,
        schedule,
        &Run {
            ended_unix_ms: unix_ms(),
            outcome,
            ..run.clone()
        },
    )
    .await
}

pub(super) fn clipped(text: &str) -> String {
    let mut end = text.len().min(MESSAGE_BYTES_MAX);
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    text[..end].to_owned()
}
