//! The schedule reconciler, which starts due runs and resumes those of a previous leader.
//!
//! Invariants:
//! - A run is committed before it starts, and its task ends with the leader's term.
//! - An interrupted run is retried only if it began on time. Otherwise a run that crashes its
//!   process could repeat forever.
//! - Of the due times missed without a leader, the newest is run if it is within [`CATCH_UP`]. A
//!   due time during the previous run is recorded as skipped.

mod backup;
pub(crate) mod classes;
pub(crate) mod local_worker;
mod record;
mod selection;
pub(crate) mod snapshot;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::task::JoinHandle;

use self::record::{DECLINED, NO_WORKER};
use super::pacing::{RESYNC_PERIOD, Reconciler};
use crate::clock::unix_ms;
use crate::context::Context;
use crate::cron::Times;
use crate::leader::backup_runs::End;
use crate::model::{Outcome, Run, Schedule, ScheduleId};

/// Interval between rounds while there are schedules.
const PERIOD: Duration = Duration::from_secs(1);
/// Maximum delay of a missed or retried run.
const CATCH_UP: Duration = Duration::from_secs(6 * 3600);
/// A run that begins later than this is not on time.
const LATE: Duration = Duration::from_secs(90);

/// The action that a schedule needs. Numbers are due times in Unix milliseconds.
#[derive(Debug)]
enum Due {
    Begin(u64),
    /// The due time is too long ago.
    Missed(u64),
    /// The previous run is still in progress.
    Overlaps(u64),
    /// A started run has no task on this leader.
    Orphaned(Run),
    /// A queued run has no task on this leader.
    Queued(Run),
}

type Tasks = BTreeMap<ScheduleId, JoinHandle<()>>;

/// Runs for the life of the member.
pub async fn run(cx: Arc<Context>) {
    let mut reconciler = Reconciler::following_state(&cx.consensus);
    let mut tasks = Tasks::new();
    while reconciler.next_round().await {
        tasks.retain(|_, task| !task.is_finished());
        round(&cx, &mut tasks).await;
        let is_idle = cx.consensus.state().schedules().is_empty();
        let period = if is_idle { RESYNC_PERIOD } else { PERIOD };
        reconciler.pause(period, None).await;
    }
}

/// Stops early if this member loses its leadership or quorum.
async fn round(cx: &Arc<Context>, tasks: &mut Tasks) -> Option<()> {
    let term = cx.consensus.role().leading_term?;
    if actions(cx, tasks).is_empty() {
        return None;
    }
    // Only a confirmed state shows all the runs that a previous leader recorded.
    cx.consensus.linearize().await.ok()?;
    for (schedule, due) in actions(cx, tasks) {
        let (run, is_orphaned) = match due {
            Due::Begin(due) => (record::begin(cx, &schedule, due).await?, false),
            Due::Queued(run) => (run, false),
            Due::Orphaned(run) => (run, true),
            Due::Missed(due) => {
                let reason = "the cluster had no leader for hours after the due time";
                record::skip(cx, &schedule, due, reason).await?;
                continue;
            }
            Due::Overlaps(due) => {
                let reason = match schedule.last.as_ref().map(|run| &run.outcome) {
                    Some(Outcome::Waiting) => {
                        "the previous run still waited for a backup worker; see \
                         `ashlar schedule list` for the runs that occupy them"
                    }
                    _ => {
                        "the previous run was still in progress; run the schedule less often, or \
                         `ashlar schedule cancel` a run that is stuck"
                    }
                };
                record::skip(cx, &schedule, due, reason).await?;
                continue;
            }
        };
        let (cx, id, mut role) = (cx.clone(), schedule.id, cx.consensus.watch_role());
        let task = tokio::spawn(async move {
            tokio::select! {
                biased;
                _ = role.wait_for(|role| role.leading_term != Some(term) || role.stopping) => {}
                _ = drive(&cx, id, run, is_orphaned) => {}
            }
        });
        tasks.insert(id, task);
    }
    Some(())
}

fn actions(cx: &Context, tasks: &Tasks) -> Vec<(Schedule, Due)> {
    let has_worker = cx.leader.backup_runs().has_worker(Instant::now());
    let arrival = cx.leader.backup_runs().last_arrival();
    let (state, now) = (cx.consensus.state(), unix_ms());
    let arrival = arrival.map_or(0, |at| now.saturating_sub(at.elapsed().as_millis() as u64));
    let actions = state.schedules().iter().filter_map(|schedule| {
        let has_task = tasks.contains_key(&schedule.id);
        let retry = awaits_worker(schedule, now, arrival).filter(|_| has_worker && !has_task);
        let action = due(schedule, now, has_task).or(retry.map(Due::Begin))?;
        Some((schedule.clone(), action))
    });
    actions.collect()
}

/// Takes a recorded run, and its retries, to a recorded end.
async fn drive(cx: &Context, id: ScheduleId, mut run: Run, mut is_orphaned: bool) -> Option<()> {
    loop {
        let schedule = record::current(cx, id)?;
        let end = match (&schedule.backup, is_orphaned) {
            (Some(_), false) => backup::dispatch(cx, &schedule, &run).await?,
            (Some(_), true) => backup::adopt(cx, &schedule).await,
            (None, false) => match snapshot::execute(cx, &schedule, run.due_unix_ms).await {
                Ok(()) => End::Done,
                Err(message) => End::Failed(message),
            },
            (None, true) => End::Interrupted("the leader changed during the run".to_owned()),
        };
        record::finish(cx, &schedule, &run, &end).await?;
        let schedule = record::current(cx, id)?;
        if !matches!(end, End::Interrupted(_)) || !may_retry(&schedule, &run, unix_ms()) {
            return Some(());
        }
        run = record::begin(cx, &schedule, run.due_unix_ms).await?;
        is_orphaned = false;
    }
}

/// The due time of a run that failed for lack of a worker, and can still be retried (J6). A declined
/// run needs a worker that has arrived since it began (J12).
fn awaits_worker(schedule: &Schedule, now_unix_ms: u64, arrival_unix_ms: u64) -> Option<u64> {
    let run = schedule.last.as_ref().filter(|_| !schedule.paused)?;
    let Outcome::Failed(why) = &run.outcome else {
        return None;
    };
    let had_no_worker = why.starts_with(NO_WORKER)
        || (why.starts_with(DECLINED) && arrival_unix_ms > run.began_unix_ms);
    let late = Duration::from_millis(now_unix_ms.saturating_sub(run.due_unix_ms));
    (had_no_worker && late <= CATCH_UP).then_some(run.due_unix_ms)
}

/// Whether an interrupted run is retried.
fn may_retry(schedule: &Schedule, run: &Run, now_unix_ms: u64) -> bool {
    let since_due = |at: u64| Duration::from_millis(at.saturating_sub(run.due_unix_ms));
    !schedule.paused && since_due(run.began_unix_ms) <= LATE && since_due(now_unix_ms) <= CATCH_UP
}

/// The action that a schedule needs now, if anything.
fn due(schedule: &Schedule, now_unix_ms: u64, running: bool) -> Option<Due> {
    if let Some(run) = schedule.last.as_ref().filter(|_| !running) {
        match run.outcome {
            Outcome::Running => return Some(Due::Orphaned(run.clone())),
            Outcome::Waiting => return Some(Due::Queued(run.clone())),
            Outcome::Done | Outcome::Failed(_) | Outcome::Skipped(_) => {}
        }
    }
    if schedule.paused {
        return None;
    }
    let times = Times::parse(&schedule.cron).ok()?;
    let first = times.next(schedule.dealt_at(now_unix_ms))?;
    if first > now_unix_ms {
        return None;
    }
    let newest = times.newest(now_unix_ms).unwrap_or(first).max(first);
    if running {
        return Some(Due::Overlaps(newest));
    }
    let late = Duration::from_millis(now_unix_ms.saturating_sub(newest));
    if late > CATCH_UP {
        return Some(Due::Missed(newest));
    }
    if late > LATE {
        tracing::info!(
            schedule = schedule.name,
            ?late,
            "catching up on a missed run"
        );
    }
    Some(Due::Begin(newest))
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
pub(crate) mod tests {
    use ashlar_proto::ids::VolumeId;

    use super::record::{MESSAGE_BYTES_MAX, clipped};
    use super::snapshot::base_name;
    use super::*;
    use crate::model::Target;

    const MINUTE: u64 = 60_000;
    const HOUR: u64 = 60 * MINUTE;

    pub(crate) fn hourly(dealt_unix_ms: u64) -> Schedule {
        Schedule {
            id: ScheduleId([1; 16]),
            name: "hourly".to_owned(),
            cron: "0 * * * *".to_owned(),
            target: Target::Volume(VolumeId([2; 16])),
            keep: 3,
            backup: None,
            paused: false,
            created_unix_ms: 0,
            dealt_unix_ms,
            last: None,
            skipped: None,
            succeeded_unix_ms: 0,
            runs: 0,
            failures: 0,
            skips: 0,
        }
    }

    /// A run of the first hour that is not over.
    fn begun(began_unix_ms: u64, outcome: Outcome) -> Run {
        Run {
            due_unix_ms: HOUR,
            began_unix_ms,
            ended_unix_ms: 0,
            outcome,
        }
    }

    #[test]
    fn due_times_are_served_once_made_up_for_or_skipped() {
        let schedule = hourly(10 * HOUR + 1);
        assert!(due(&schedule, 11 * HOUR - 1, false).is_none());
        assert!(matches!(due(&schedule, 11 * HOUR, false), Some(Due::Begin(t)) if t == 11 * HOUR));
        // Several were missed: the newest is made up for.
        let late = due(&schedule, 15 * HOUR + 59 * MINUTE, false);
        assert!(matches!(late, Some(Due::Begin(t)) if t == 15 * HOUR));
        assert!(
            matches!(due(&schedule, 11 * HOUR, true), Some(Due::Overlaps(t)) if t == 11 * HOUR)
        );
        let paused = Schedule {
            paused: true,
            ..schedule.clone()
        };
        assert!(due(&paused, 20 * HOUR, false).is_none());
        let daily = Schedule {
            cron: "0 3 * * *".to_owned(),
            ..hourly(HOUR)
        };
        assert!(matches!(due(&daily, 8 * HOUR, false), Some(Due::Begin(t)) if t == 3 * HOUR));
        assert!(matches!(due(&daily, 10 * HOUR, false), Some(Due::Missed(t)) if t == 3 * HOUR));
    }

    #[test]
    fn a_clock_that_was_ahead_stops_no_schedule() {
        let schedule = hourly(365 * 24 * HOUR);
        assert!(due(&schedule, 11 * HOUR - 1, false).is_none());
        assert!(matches!(due(&schedule, 11 * HOUR, false), Some(Due::Begin(t)) if t == 11 * HOUR));
    }

    #[test]
    fn a_started_run_without_a_task_is_orphaned() {
        let schedule = Schedule {
            last: Some(begun(HOUR, Outcome::Running)),
            ..hourly(HOUR)
        };
        assert!(matches!(
            due(&schedule, HOUR + MINUTE, false),
            Some(Due::Orphaned(_))
        ));
        assert!(due(&schedule, HOUR + MINUTE, true).is_none());
    }

    #[test]
    fn a_queued_run_stays_queued_across_leaders() {
        let schedule = Schedule {
            last: Some(begun(HOUR, Outcome::Waiting)),
            ..hourly(HOUR)
        };
        for hours in [1, 9, 100] {
            let found = due(&schedule, hours * HOUR + MINUTE, false);
            assert!(matches!(found, Some(Due::Queued(_))), "{found:?}");
        }
        let found = due(&schedule, 2 * HOUR, true);
        assert!(matches!(found, Some(Due::Overlaps(_))));
    }

    #[test]
    fn a_run_that_began_on_time_is_retried() {
        let run = |began_unix_ms| begun(began_unix_ms, Outcome::Running);
        let schedule = hourly(HOUR);
        assert!(may_retry(&schedule, &run(HOUR + 500), 3 * HOUR));
        assert!(!may_retry(&schedule, &run(HOUR + 500), 8 * HOUR));
        // That was the second time, or it had been missed before.
        assert!(!may_retry(&schedule, &run(HOUR + 2 * MINUTE), 3 * HOUR));
        let paused = Schedule {
            paused: true,
            ..schedule
        };
        assert!(!may_retry(&paused, &run(HOUR), HOUR + MINUTE));
    }

    #[test]
    fn only_a_recent_run_without_a_worker_awaits_one() {
        let failed = |why: &str| Schedule {
            last: Some(begun(HOUR, Outcome::Failed(why.to_owned()))),
            ..hourly(HOUR)
        };
        assert_eq!(awaits_worker(&failed(NO_WORKER), 7 * HOUR, 0), Some(HOUR));
        assert_eq!(awaits_worker(&failed(NO_WORKER), 8 * HOUR, 0), None);
        assert_eq!(awaits_worker(&failed("wrong key"), HOUR, HOUR + 1), None);
        let declined = |arrival| awaits_worker(&failed(DECLINED), 2 * HOUR, arrival);
        assert_eq!([HOUR, HOUR + 1].map(declined), [None, Some(HOUR)]);
    }

    #[test]
    fn messages_are_cut_at_a_character() {
        let text = "ä".repeat(MESSAGE_BYTES_MAX);
        assert_eq!(clipped(&text), "ä".repeat(MESSAGE_BYTES_MAX / 2));
        let schedule = hourly(0);
        assert_eq!(base_name(&schedule, 27 * HOUR), "hourly-19700102-0300");
        assert_eq!(clipped("x"), "x");
        assert!(Times::parse(&schedule.cron).is_ok_and(|t| t.next(0).unwrap() == HOUR));
    }
}
