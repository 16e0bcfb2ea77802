//! The leader's side of a scheduled backup: queue the run, start it on the worker that claims it,
//! and wait for its end.

use std::time::{Duration, Instant};

use ashlar_proto::rpc::metadata as pb;

use super::record::{current, record, record_verification, verified_until_ms};
use super::selection::{Selection, select};
use crate::context::Context;
use crate::leader::backup_runs::{BackupRuns, End};
use crate::model::{Outcome, Run, Schedule};

const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Has a worker execute a run. Returns `None` if the schedule was deleted or a proposal failed.
pub(super) async fn dispatch(cx: &Context, schedule: &Schedule, run: &Run) -> Option<End> {
    let tracked = Tracked::new(cx, schedule, BackupRuns::enqueue);
    let id = &tracked.id;
    let claimed = tracked.wait(|runs| match runs.end(id, Instant::now()) {
        Some(end) => Some(Err(end)),
        None => runs.worker(id).map(|name| Ok(name.to_owned())),
    });
    match claimed.await {
        Ok(worker) => tracing::info!(schedule = schedule.name, worker, "backup run claimed"),
        Err(end) => return Some(end),
    }
    // J1: commit before the worker learns of the run.
    if run.outcome == Outcome::Waiting {
        record(
            cx,
            schedule,
            &Run {
                outcome: Outcome::Running,
                ..run.clone()
            },
        )
        .await?;
    }
    // The schedule may have changed while the run was queued.
    let schedule = current(cx, schedule.id)?;
    let selection = select(cx, &schedule).await;
    match selection.and_then(|selection| job(&schedule, selection)) {
        Ok(mut job) => {
            job.verified_until_ms = verified_until_ms(cx, &schedule);
            job.keep = cx.consensus.state().count_for_older_worker(schedule.id);
            cx.leader.backup_runs().start(id, job);
        }
        Err(message) => return Some(End::Failed(message)),
    }
    Some(tracked.end(&schedule).await)
}

/// Waits for the end of a run that a previous leader started (J4).
pub(super) async fn adopt(cx: &Context, schedule: &Schedule) -> End {
    Tracked::new(cx, schedule, BackupRuns::adopt)
        .end(schedule)
        .await
}

fn run_id(schedule: &Schedule) -> pb::BackupRunId {
    pb::BackupRunId {
        schedule_id: schedule.id.0.to_vec(),
        number: schedule.runs,
    }
}

fn job(schedule: &Schedule, selection: Selection) -> Result<pb::BackupJob, String> {
    let (volumes, failure) = (selection.volumes, selection.failure.unwrap_or_default());
    let Some(target) = schedule.backup.clone().filter(|_| !volumes.is_empty()) else {
        return Err(failure);
    };
    Ok(pb::BackupJob {
        id: Some(run_id(schedule)),
        schedule: schedule.name.clone(),
        volume_ids: volumes.iter().map(|(id, _)| id.to_vec()).collect(),
        repository_url: target.url,
        key_file: target.key_file,
        keep: schedule.keep,
        // Otherwise an unmounted file system would silently get a new repository on the local disk.
        create_repository: schedule.succeeded_unix_ms == 0,
        skipped_volumes: failure,
        request: None,
        known_keys: None,
        verified_until_ms: 0,
    })
}

/// A run's entry in [`BackupRuns`], which is removed on drop.
struct Tracked<'a> {
    cx: &'a Context,
    id: pb::BackupRunId,
}

impl<'a> Tracked<'a> {
    fn new(
        cx: &'a Context,
        schedule: &Schedule,
        add: fn(&mut BackupRuns, pb::BackupRunId, Instant),
    ) -> Self {
        let id = run_id(schedule);
        add(&mut cx.leader.backup_runs(), id.clone(), Instant::now());
        Self { cx, id }
    }

    async fn end(&self, schedule: &Schedule) -> End {
        let end = self.wait(|runs| runs.end(&self.id, Instant::now())).await;
        let found = self.cx.leader.backup_runs().verification(&self.id);
        if let Some(found) = found {
            record_verification(self.cx, schedule, &found).await;
        }
        end
    }

    async fn wait<T>(&self, check: impl Fn(&BackupRuns) -> Option<T>) -> T {
        loop {
            if let Some(found) = check(&self.cx.leader.backup_runs()) {
                return found;
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }
}

impl Drop for Tracked<'_> {
    fn drop(&mut self) {
        self.cx.leader.backup_runs().remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use ashlar_proto::ids::VolumeId;

    use super::*;
    use crate::model::BackupTarget;
    use crate::reconcilers::schedule::tests::hourly;

    #[test]
    fn only_runs_before_the_first_success_create_the_repository() {
        for (succeeded_unix_ms, creates) in [(0, true), (1, false)] {
            let backup = Some(BackupTarget {
                url: "file:///mnt/nfs".to_owned(),
                key_file: String::new(),
            });
            let schedule = Schedule {
                backup,
                succeeded_unix_ms,
                ..hourly(0)
            };
            let volumes = vec![(VolumeId([2; 16]), "v".to_owned())];
            let job = job(
                &schedule,
                Selection {
                    volumes,
                    failure: None,
                },
            )
            .unwrap();
            assert_eq!((job.create_repository, job.keep), (creates, 3));
            assert_eq!(job.repository_url, "file:///mnt/nfs");
        }
    }
}
