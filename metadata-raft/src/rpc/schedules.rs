//! Schedule RPCs, and the poll of backup workers. `reconcilers::schedule` starts the runs.

use std::collections::{BTreeSet, HashMap};
use std::time::{Duration, Instant};

use ashlar_platform::input::url;
use ashlar_proto::class_schedule;
use ashlar_proto::ids::{SnapshotId, VolumeId};
use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::unstable::control::CancelRunRequest;
use ashlar_proto::unstable::retention::{ClassRule, KeepFor};
use ashlar_proto::unstable::settings::RESTORED_FROM;
use tonic::Status;

use super::convert::{self, volume_id};
use crate::clock::unix_ms;
use crate::consensus::fault::{Fault, refusal_status};
use crate::context::Context;
use crate::cron::Times;
use crate::model::{
    Action, BackupTarget, Command, Feature, KEEP_MAX, Operation, Outcome, Proposal, Run, Schedule,
    ScheduleId, State, Target, UpdateSchedule, no_such_schedule, validate,
};

pub(crate) async fn create_schedule(
    cx: &Context,
    request: pb::CreateScheduleRequest,
) -> Result<pb::Schedule, Fault> {
    create(cx, request, KeepFor::default()).await
}

pub(crate) async fn create(
    cx: &Context,
    request: pb::CreateScheduleRequest,
    keep_for: KeepFor,
) -> Result<pb::Schedule, Fault> {
    let schedule = schedule(&request)?;
    check_level(cx, &request.cron)?;
    let key = convert::request_key(&request.request_id)?;
    let proposal = if keep_for.is_none() {
        Proposal::new(key, Operation::CreateSchedule(schedule))
    } else {
        require_ages(cx)?;
        Proposal::new(key, Action::CreateSchedule(Box::new(schedule), keep_for))
    };
    cx.consensus.propose(proposal).await?;
    one_schedule(cx, &request.name)
}

pub(crate) async fn list_schedules(
    cx: &Context,
    request: pb::ListSchedulesRequest,
) -> Result<pb::ListSchedulesResponse, Fault> {
    cx.consensus.linearize().await?;
    if !request.name.is_empty() {
        let schedules = vec![one_schedule(cx, &request.name)?];
        return Ok(pb::ListSchedulesResponse { schedules });
    }
    let state = cx.consensus.state();
    let schedules = state.schedules().iter().map(|s| message(&state, s));
    Ok(pb::ListSchedulesResponse {
        schedules: schedules.collect(),
    })
}

pub(crate) async fn update_schedule(
    cx: &Context,
    request: pb::UpdateScheduleRequest,
) -> Result<pb::Schedule, Fault> {
    change(cx, request, None).await
}

/// Without `keep_for`, the schedule's ages stay.
pub(super) async fn change(
    cx: &Context,
    request: pb::UpdateScheduleRequest,
    keep_for: Option<KeepFor>,
) -> Result<pb::Schedule, Fault> {
    let update = update(&request)?;
    check_level(cx, &request.cron)?;
    let key = convert::request_key(&request.request_id)?;
    let proposal = match keep_for {
        None => Proposal::new(key, Operation::UpdateSchedule(update)),
        Some(keep_for) => {
            require_ages(cx)?;
            Proposal::new(key, Action::UpdateSchedule(update, keep_for))
        }
    };
    cx.consensus.propose(proposal).await?;
    one_schedule(cx, &request.name)
}

pub(crate) async fn pause_schedule(
    cx: &Context,
    request: pb::PauseScheduleRequest,
) -> Result<pb::Schedule, Fault> {
    let command = Command {
        request: convert::request_key(&request.request_id)?,
        operation: Operation::PauseSchedule {
            name: request.name.clone(),
            paused: request.paused,
            now_unix_ms: unix_ms(),
        },
    };
    cx.consensus.propose(command).await?;
    one_schedule(cx, &request.name)
}

pub(crate) async fn delete_schedule(
    cx: &Context,
    request: pb::DeleteScheduleRequest,
) -> Result<pb::DeleteScheduleResponse, Fault> {
    let command = Command {
        request: convert::request_key(&request.request_id)?,
        operation: Operation::DeleteSchedule(request.name),
    };
    cx.consensus.propose(command).await?;
    Ok(pb::DeleteScheduleResponse {})
}

/// The run's task records the end, and the next poll releases its worker (J2).
pub(crate) async fn cancel_run(
    cx: &Context,
    request: CancelRunRequest,
) -> Result<pb::Schedule, Fault> {
    const WAIT: Duration = Duration::from_secs(2);
    const PAUSE: Duration = Duration::from_millis(100);
    let id = request.run.unwrap_or_default();
    let is_unfinished = |schedule: &Schedule| {
        let outcome = schedule.last.as_ref().map(|run| &run.outcome);
        (&schedule.id.0[..], schedule.runs) == (&id.schedule_id[..], id.number)
            && matches!(outcome, Some(Outcome::Waiting | Outcome::Running))
    };
    cx.consensus.linearize().await?;
    let began = Instant::now();
    while (cx.consensus.state().schedules().get(&request.name)).is_some_and(is_unfinished) {
        if began.elapsed() >= WAIT {
            return Err(Status::unavailable("the run has not ended yet; try again").into());
        }
        // Repeated, because a new leader may not have adopted the run yet.
        cx.leader.backup_runs().cancel(&id);
        tokio::time::sleep(PAUSE).await;
    }
    one_schedule(cx, &request.name)
}

pub(crate) async fn poll_backup_runs(
    cx: &Context,
    mut request: pb::PollBackupRunsRequest,
) -> Result<pb::PollBackupRunsResponse, Fault> {
    /// Bounds the work of one poll. A worker holds at most 64 runs and their predecessors.
    const HELD_MAX: usize = 1000;
    validate::text("worker", &request.worker)?;
    if request.held.len() > HELD_MAX {
        return Err(Status::invalid_argument(format!("held: more than {HELD_MAX} runs")).into());
    }
    cx.leader.backup_keys.add(request.keys.unwrap_or_default());
    // An isolated leader must not keep idle workers from finding its successor. It still renews
    // leases, in case quorum returns in the same term (J4).
    if !cx.consensus.role().in_touch {
        request.capacity = 0;
        cx.leader.backup_runs().poll(&request, Instant::now());
        return Err(Fault::NotLeader);
    }
    let mut assigned = cx.leader.backup_runs().poll(&request, Instant::now());
    let term = cx.consensus.role().leading_term;
    match term.and_then(|term| cx.leader.backup_keys.confirmed(term)) {
        // J13. A later poll returns the same jobs.
        None => assigned.clear(),
        keys => assigned.iter_mut().for_each(|job| job.known_keys = keys),
    }
    if !request.held.is_empty() {
        cx.consensus.linearize().await?;
    }
    let state = cx.consensus.state();
    let released = request.held.into_iter().filter_map(|held| {
        let id = held.id?;
        let has_ended = match state.schedules().iter().find(|s| id.schedule_id == s.id.0) {
            Some(schedule) => schedule.runs != id.number || !schedule.is_running(),
            // A request, or the run of a deleted schedule, which would leave its snapshots behind.
            None => held.result.is_some(),
        };
        let is_declined = held.result.is_some_and(|result| result.declined);
        (has_ended || is_declined).then_some(id)
    });
    Ok(pb::PollBackupRunsResponse {
        assigned,
        released: released.collect(),
    })
}

fn one_schedule(cx: &Context, name: &str) -> Result<pb::Schedule, Fault> {
    let state = cx.consensus.state();
    let found = state.schedules().get(name);
    let found = found.ok_or_else(|| refusal_status(no_such_schedule(name)))?;
    Ok(message(&state, found))
}

/// An older leader would silently never run a schedule whose expression it cannot parse.
fn check_level(cx: &Context, cron: &str) -> Result<(), Status> {
    if !Times::parse(cron).is_ok_and(|times| times.is_extended()) {
        return Ok(());
    }
    let (state, subject) = (
        cx.consensus.state(),
        "cron: a time zone or a step such as 0/6",
    );
    state
        .require(Feature::CronExtensions, subject)
        .map_err(refusal_status)
}

/// An older leader would apply the count alone.
fn require_ages(cx: &Context) -> Result<(), Status> {
    let supported = (cx.consensus.state()).require(Feature::Retention, "retention by age");
    supported.map_err(refusal_status)
}

/// Validates the class schedules among a volume's new labels (J10).
pub(crate) fn check_class_schedules(
    cx: &Context,
    labels: &HashMap<String, String>,
) -> Result<(), Status> {
    for label in class_schedule::LABELS {
        let Some(value) = labels.get(label) else {
            continue;
        };
        let invalid = |why: &str| Status::invalid_argument(format!("{label}: {why}"));
        let schedule = ClassRule::parse(value)
            .ok_or_else(|| invalid("expected CRON;KEEP[,KEEP_FOR];NAMESPACE"))?;
        check_times(schedule.cron, unix_ms()).map_err(|status| invalid(status.message()))?;
        if !(1..=KEEP_MAX).contains(&schedule.keep) {
            return Err(invalid(&format!(
                "the number to keep must be between 1 and {KEEP_MAX}"
            )));
        }
        let supported = cx.consensus.state().require(Feature::ClassSchedules, label);
        supported.map_err(refusal_status)?;
        // A backup must be restorable. Its volume gets the schedule when the level rises.
        if !schedule.keep_for.is_none() && !labels.contains_key(RESTORED_FROM) {
            require_ages(cx)?;
        }
    }
    Ok(())
}

fn check_times(cron: &str, now_unix_ms: u64) -> Result<(), Status> {
    let times = Times::parse(cron);
    let times = times.map_err(|e| Status::invalid_argument(format!("cron: {e}")))?;
    match times.next(now_unix_ms) {
        Some(_) => Ok(()),
        None => Err(Status::invalid_argument(
            "cron: the expression never matches (such as February 31)",
        )),
    }
}

fn target(volume: &[u8], labels: &HashMap<String, String>) -> Result<Target, Status> {
    match (volume.is_empty(), labels.is_empty()) {
        (false, true) => Ok(Target::Volume(volume_id(volume)?)),
        (true, _) => Ok(Target::Labels(convert::labels(labels.clone()))),
        (false, false) => Err(Status::invalid_argument(
            "labels: specify either a volume or labels",
        )),
    }
}

fn update(request: &pb::UpdateScheduleRequest) -> Result<UpdateSchedule, Status> {
    let now_unix_ms = unix_ms();
    let (cron, volume, labels) = (&request.cron, &request.volume_id, &request.labels);
    if !cron.is_empty() {
        check_times(cron, now_unix_ms)?;
    }
    let has_target = !volume.is_empty() || !labels.is_empty();
    Ok(UpdateSchedule {
        name: request.name.clone(),
        cron: Some(cron.clone()).filter(|cron| !cron.is_empty()),
        target: has_target.then(|| target(volume, labels)).transpose()?,
        keep: Some(request.keep).filter(|keep| *keep > 0),
        now_unix_ms,
    })
}

fn schedule(request: &pb::CreateScheduleRequest) -> Result<Schedule, Status> {
    let invalid = |what: &str| Status::invalid_argument(what.to_owned());
    let now = unix_ms();
    check_times(&request.cron, now)?;
    let target = target(&request.volume_id, &request.labels)?;
    let backup = (!request.backup_url.is_empty()).then(|| BackupTarget {
        url: request.backup_url.clone(),
        key_file: request.backup_key_file.clone(),
    });
    if url::redact(&request.backup_url) != request.backup_url {
        return Err(invalid(
            "backup_url: must not contain credentials, a query or a fragment",
        ));
    }
    if backup.is_none() && !request.backup_key_file.is_empty() {
        return Err(invalid("backup_key_file: requires backup_url"));
    }
    Ok(Schedule {
        id: ScheduleId(uuid::Uuid::now_v7().into_bytes()),
        name: request.name.clone(),
        cron: request.cron.clone(),
        target,
        keep: request.keep,
        backup,
        paused: false,
        created_unix_ms: now,
        dealt_unix_ms: now,
        last: None,
        skipped: None,
        succeeded_unix_ms: 0,
        runs: 0,
        failures: 0,
        skips: 0,
    })
}

pub(super) fn message(state: &State, schedule: &Schedule) -> pb::Schedule {
    let (volume, labels) = match &schedule.target {
        Target::Volume(id) => (Some(*id), None),
        Target::Labels(labels) => (None, Some(labels.clone())),
    };
    let name = |id: VolumeId| {
        state
            .volume(id)
            .filter(|v| !v.hidden)
            .map(|v| v.name.clone())
    };
    let next = Times::parse(&schedule.cron)
        .ok()
        .filter(|_| !schedule.paused)
        .and_then(|times| times.next(schedule.dealt_at(unix_ms())));
    let backup = schedule.backup.clone();
    pb::Schedule {
        schedule_id: schedule.id.0.to_vec(),
        name: schedule.name.clone(),
        cron: schedule.cron.clone(),
        volume_id: volume.map(VolumeId::to_vec).unwrap_or_default(),
        volume_name: volume.and_then(name).unwrap_or_default(),
        labels: labels.unwrap_or_default().into_iter().collect(),
        keep: schedule.keep,
        backup_url: backup
            .as_ref()
            .map(|b| url::redact(&b.url))
            .unwrap_or_default(),
        backup_key_file: backup.map(|b| b.key_file).unwrap_or_default(),
        paused: schedule.paused,
        created_unix_ms: schedule.created_unix_ms,
        next_unix_ms: next.unwrap_or(0),
        last: schedule.last.as_ref().map(run),
        skipped: schedule.skipped.as_ref().map(run),
        succeeded_unix_ms: schedule.succeeded_unix_ms,
        runs: schedule.runs,
        failures: schedule.failures,
        skips: schedule.skips,
        verification: state
            .verification(schedule.id)
            .map(|found| pb::BackupVerification {
                unix_ms: found.unix_ms,
                bytes: found.bytes,
                until_ms: found.until_ms,
                problem: found.problem.clone(),
            }),
    }
}

fn run(run: &Run) -> pb::ScheduleRun {
    use pb::ScheduleOutcome as To;
    let (outcome, message) = match &run.outcome {
        Outcome::Running => (To::Running, ""),
        Outcome::Done => (To::Done, ""),
        Outcome::Failed(why) => (To::Failed, why.as_str()),
        Outcome::Skipped(why) => (To::Skipped, why.as_str()),
        Outcome::Waiting => (To::Running, "waiting for a backup worker"),
    };
    pb::ScheduleRun {
        due_unix_ms: run.due_unix_ms,
        began_unix_ms: run.began_unix_ms,
        ended_unix_ms: run.ended_unix_ms,
        outcome: outcome.into(),
        message: message.to_owned(),
    }
}

/// Takes out the volumes of which no snapshot can be taken now; an error says which and why.
pub(crate) fn leave_out(
    state: &State,
    volumes: &mut Vec<(VolumeId, String)>,
) -> Result<(), String> {
    let mut reasons = Vec::new();
    volumes.retain(|(id, _)| {
        let volume = state.volume(*id);
        let refusal = volume.and_then(|v| state.check_may_reserve(v).err());
        // Another snapshot, perhaps of another schedule, ends soon.
        let refusal = refusal.filter(|_| !volume.is_some_and(|v| v.is_snapshot_pending()));
        reasons.extend(refusal.iter().map(|r| r.message.clone()));
        refusal.is_none()
    });
    match reasons.is_empty() {
        true => Ok(()),
        false => Err(reasons.join("; ")),
    }
}

/// How a run ended that was cut off after it had taken its snapshots; `None`: it had not come so far. There is one group of a run, of one point
/// in time: a volume that could not be in it has none, and is named, but for those that came later.
pub(crate) fn ended_before(
    state: &State,
    schedule: &Schedule,
    request: &pb::CreateSnapshotsRequest,
    due_unix_ms: u64,
) -> Option<Result<(), String>> {
    let snapshots = state.snapshots();
    let (group, _) = snapshots.group_by_name(&request.group_name)?;
    let ours = snapshots.of_group(group, SnapshotId::NIL);
    let ours = ours.filter(|s| schedule.took(s));
    let taken: BTreeSet<VolumeId> = ours.map(|s| s.volume).collect();
    if taken.is_empty() {
        return None;
    }
    let wanted = request.items.iter();
    let wanted = wanted.filter_map(|i| state.volume(VolumeId::from_slice(&i.volume_id)?));
    let missing = wanted.filter(|v| !taken.contains(&v.id) && v.created_unix_ms <= due_unix_ms);
    let missing: Vec<_> = missing.map(|v| v.name.as_str()).collect();
    Some(match missing.is_empty() {
        true => Ok(()),
        false => Err(format!(
            "the run was interrupted after taking its snapshots, which include none of {}",
            missing.join(", ")
        )),
    })
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use ashlar_proto::ids::{
        ClientId, DiskId, Epoch, GroupIndex, Incarnation, NodeId, PoolId, ReplicaState,
        SnapshotGroupId,
    };

    use super::*;
    use crate::leader::liveness::tests::registered;
    use crate::model::{
        self, ChangeReplicas, CommitSnapshot, CreateVolume, Labels, NewSnapshot, OpenVolume, Pool,
        PoolSpec, ReplicaChange, RequestKey, ReserveSnapshots, SnapshotGroup,
    };
    use crate::reconcilers::schedule::tests::hourly;

    fn create(n: u8, created_unix_ms: u64) -> Operation {
        Operation::CreateVolume(CreateVolume {
            volume: VolumeId([n; 16]),
            name: format!("v{n}"),
            size_bytes: 4096,
            pool: PoolId([3; 16]),
            replicas: 1,
            min_replicas: 1,
            groups: vec![vec![DiskId([2; 16])]],
            labels: Labels::new(),
            created_unix_ms,
        })
    }

    /// Volumes 1 and 2; nobody has the first, and nobody closed it cleanly.
    fn one_unsettled() -> State {
        let (disk, pool) = (DiskId([2; 16]), PoolId([3; 16]));
        let mut state = registered(NodeId([1; 16]), disk);
        let client = ClientId([4; 16]);
        let made = ReplicaChange {
            group: GroupIndex(0),
            disk,
            state: ReplicaState::InSync,
            incarnation: Incarnation(1),
        };
        let operations = [
            Operation::CreatePool(Pool {
                id: pool,
                name: "p".to_owned(),
                spec: PoolSpec::default(),
            }),
            create(1, 0),
            create(2, 0),
            Operation::OpenVolume(OpenVolume {
                volume: VolumeId([1; 16]),
                client,
                node: NodeId::NIL,
                client_name: String::new(),
                force: false,
            }),
            Operation::ChangeReplicas(ChangeReplicas {
                volume: VolumeId([1; 16]),
                client,
                epoch: Epoch(1),
                changes: vec![made],
            }),
            Operation::CloseVolume {
                volume: VolumeId([1; 16]),
                client,
                epoch: Epoch(2),
                clean: false,
            },
        ];
        for operation in operations {
            let request = RequestKey::generate();
            model::apply(&mut state, &Command { request, operation }).unwrap();
        }
        state
    }

    #[test]
    fn a_volume_of_which_no_snapshot_can_be_taken_is_left_out_and_named() {
        let state = one_unsettled();
        let mut all: Vec<_> = state.volumes().map(|v| (v.id, v.name.clone())).collect();
        let left_out = leave_out(&state, &mut all).unwrap_err();
        assert!(left_out.contains("volume v1"), "{left_out}");
        assert_eq!(all, [(VolumeId([2; 16]), "v2".to_owned())]);
        assert_eq!(leave_out(&state, &mut all), Ok(()));
    }

    /// A member stopped after it had taken the snapshots of a run. Meanwhile one volume can be had again, and another one came.
    #[test]
    fn a_run_that_is_begun_again_with_other_volumes_takes_no_second_group() {
        let mut state = one_unsettled();
        let run = |state: &mut State, operation| {
            let request = RequestKey::generate();
            model::apply(state, &Command { request, operation }).unwrap();
        };
        let schedule = hourly(0);
        let labels = schedule.snapshot_labels();
        let wanted = |volumes: &[u8]| pb::CreateSnapshotsRequest {
            request_id: Vec::new(),
            items: (volumes.iter())
                .map(|n| pb::CreateSnapshotItem {
                    name: format!("run-v{n}"),
                    volume_id: vec![*n; 16],
                    labels: labels.clone().into_iter().collect(),
                })
                .collect(),
            group_name: "run".to_owned(),
            must_be_new: false,
            freeze_wait_seconds: 0,
        };
        assert_eq!(ended_before(&state, &schedule, &wanted(&[2]), 0), None);
        let snapshot = SnapshotId([5; 16]);
        let reserve = ReserveSnapshots {
            snapshots: vec![NewSnapshot {
                id: snapshot,
                name: "run-v2".to_owned(),
                volume: VolumeId([2; 16]),
                labels: labels.clone(),
            }],
            group: Some(SnapshotGroup {
                id: SnapshotGroupId([6; 16]),
                name: "run".to_owned(),
            }),
            created_unix_ms: 1,
        };
        run(&mut state, Operation::ReserveSnapshots(reserve));
        assert_eq!(
            ended_before(&state, &schedule, &wanted(&[2]), 0),
            None,
            "pending"
        );
        let holder = None;
        let commit = CommitSnapshot { snapshot, holder };
        run(&mut state, Operation::CommitSnapshots(vec![commit]));
        run(&mut state, create(3, 9));
        assert_eq!(
            ended_before(&state, &schedule, &wanted(&[2, 3]), 8),
            Some(Ok(()))
        );
        let ended = ended_before(&state, &schedule, &wanted(&[1, 2, 3]), 8).unwrap();
        assert!(ended.unwrap_err().ends_with("none of v1"));
    }

    #[test]
    fn a_time_that_never_comes_is_refused() {
        let asked = |cron: &str| pb::CreateScheduleRequest {
            name: "nightly".into(),
            cron: cron.into(),
            labels: [("app".to_owned(), "db".to_owned())].into(),
            keep: 1,
            ..Default::default()
        };
        schedule(&asked("0 3 29 2 *")).unwrap();
        assert!(schedule(&asked("0 3 31 2 *")).is_err());
    }

    #[test]
    fn credentials_in_a_url_are_refused_and_never_shown() {
        let secret = "s3://KEY:12/secret@bucket/a";
        let request = |url: &str| pb::CreateScheduleRequest {
            cron: "0 3 * * *".into(),
            backup_url: url.into(),
            ..Default::default()
        };
        assert!(schedule(&request(secret)).is_err());
        // Release 0.1.0 stored such URLs.
        let mut stored = schedule(&request("s3://bucket/a")).unwrap();
        stored.backup.as_mut().unwrap().url = secret.into();
        let shown = message(&State::default(), &stored);
        assert_eq!(shown.backup_url, "s3://bucket/a");
    }
}
