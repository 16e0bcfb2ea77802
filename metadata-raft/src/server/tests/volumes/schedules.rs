//! Schedules, as the leader carries them out.

use ashlar_proto::class_schedule::SNAPSHOT_LABEL;
use ashlar_proto::ids::VolumeId;
use ashlar_proto::labels::SNAPSHOT_SPACE_LIMIT;
use ashlar_proto::unstable::settings::RESTORED_FROM;

use super::*;
use crate::context::Context;
use crate::health::{cluster_health, rules};
use crate::model::{
    Command, Feature, Operation, Outcome, RequestKey, Run, Schedule, ScheduleId, Target,
};
use crate::reconcilers::schedule::snapshot::execute;
use crate::reconcilers::schedule::tests::hourly;

const HOUR_MS: u64 = 3_600_000;

async fn propose(cx: &Context, operation: Operation) {
    let request = RequestKey::generate();
    let response = cx.consensus.propose(Command { request, operation });
    assert!(response.await.is_ok());
}

async fn raise(cx: &Context, level: u32) {
    let release = "test".into();
    propose(cx, Operation::RaiseLevel { level, release }).await;
}

/// Returns the outcome of a run, and the number of snapshots that are left.
async fn run(
    cx: &Context,
    schedule: ScheduleId,
    due_unix_ms: u64,
    began_unix_ms: u64,
) -> (Result<(), String>, usize) {
    for outcome in [Outcome::Running, Outcome::Done] {
        let run = Run {
            due_unix_ms,
            began_unix_ms,
            ended_unix_ms: 0,
            outcome,
        };
        propose(cx, Operation::RecordRun { schedule, run }).await;
    }
    let schedule = cx.consensus.state().schedules().by_id(schedule).cloned();
    let done = execute(cx, &schedule.unwrap(), due_unix_ms).await;
    let state = cx.consensus.state();
    (
        done,
        state.snapshots().iter().filter(|s| s.is_shown()).count(),
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn of_a_deleted_volume_nothing_is_left_after_as_many_runs_as_are_kept() {
    let cluster = Cluster::start(1).await;
    cluster.populate().await;
    let mut client = cluster.client(1);
    let volume = create(&mut client, "v").await.unwrap();
    let id = VolumeId::from_slice(&volume.volume_id).unwrap();
    let cx = &cluster.members[&1].member.context;
    // It is never due, so the test starts every run.
    let stored = Schedule {
        cron: "0 0 30 2 *".to_owned(),
        target: Target::Volume(id),
        ..hourly(0)
    };
    propose(cx, Operation::CreateSchedule(stored.clone())).await;
    for (runs, expected) in [(1, 1), (2, 2), (3, 2), (4, 1), (5, 0)] {
        if runs == 3 {
            let delete = pb::DeleteVolumeRequest {
                request_id: request(),
                volume_id: volume.volume_id.clone(),
            };
            client.delete_volume(delete).await.unwrap();
        }
        let (done, left) = run(cx, stored.id, runs * HOUR_MS, runs * HOUR_MS).await;
        assert_eq!(done.is_ok(), runs < 3, "{done:?}");
        assert_eq!(left, expected, "after {runs}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_schedule_at_the_space_limit_expires_snapshots_and_then_resumes() {
    let cluster = Cluster::start(1).await;
    cluster.populate().await;
    let mut client = cluster.client(1);
    let volume = create(&mut client, "v").await.unwrap();
    let label = pb::SetVolumeLabelsRequest {
        request_id: request(),
        volume_id: volume.volume_id.clone(),
        set: [(SNAPSHOT_SPACE_LIMIT.to_owned(), "150%".to_owned())].into(),
        remove: Vec::new(),
    };
    let cx = &cluster.members[&1].member.context;
    raise(cx, Feature::Retention.level()).await;
    client.set_volume_labels(label).await.unwrap();
    // It is not due for half an hour, so the test starts every run.
    let start_ms = crate::clock::unix_ms();
    let hourly = pb::CreateScheduleRequest {
        name: "hourly".into(),
        cron: format!("{} * * * *", (start_ms / 60_000 + 30) % 60),
        volume_id: volume.volume_id.clone(),
        keep: 1,
        ..Default::default()
    };
    let created = crate::rpc::schedules::create(cx, hourly, "hourly=1h".parse().unwrap());
    assert!(created.await.is_ok());
    let id = cx.consensus.state().schedules().get("hourly").unwrap().id;
    let (mut left, mut history) = (0, Vec::new());
    for hour in 1..=6 {
        for node in 1..=3 {
            let mut report = heartbeat(node, vec![volume.volume_id.clone()]);
            report.disks[0].volume_bytes = vec![left as u64 * volume.size_bytes];
            report.speaks_level = Feature::Retention.level();
            client.heartbeat(report).await.unwrap();
        }
        // The reconciler would repeat a run that began on time.
        let due_ms = start_ms + hour * 60_000;
        let done;
        (done, left) = run(cx, id, due_ms, start_ms + hour * HOUR_MS).await;
        assert!(
            done.as_ref()
                .err()
                .is_none_or(|why| why.contains("the limit is")),
            "{done:?}"
        );
        history.push((done.is_ok(), left));
    }
    let (taken, refused) = (true, false);
    assert_eq!(history[..2], [(taken, 1), (taken, 2)]);
    assert_eq!(history[2..5], [(refused, 2), (refused, 2), (refused, 1)]);
    assert_eq!(history[5], (taken, 2));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_schedule_is_a_condition_until_the_level_allows_its_ages() {
    let cluster = Cluster::start(1).await;
    cluster.populate().await;
    let (mut client, cx) = (cluster.client(1), &cluster.members[&1].member.context);
    raise(cx, Feature::Retention.level() - 1).await;
    let labels = [
        (RESTORED_FROM, "backup"),
        (SNAPSHOT_LABEL, "@yearly;1,daily=30d;shop"),
    ];
    let restored = pb::CreateVolumeRequest {
        request_id: request(),
        name: "v".into(),
        size_bytes: 1 << 20,
        pool: "p".into(),
        labels: labels
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .into(),
        ..Default::default()
    };
    client.create_volume(restored).await.unwrap();
    let subject = || {
        let mut alerts = cluster_health(cx).alerts.into_iter();
        alerts
            .find(|alert| alert.name == rules::SCHEDULE.name)?
            .subjects
            .pop()
    };
    let named = eventually("the condition", || async { subject() }).await;
    assert!(
        named.contains("not created: retention by age needs feature level 10"),
        "{named}"
    );
    raise(cx, Feature::Retention.level()).await;
    eventually("its end", || async { subject().is_none().then_some(()) }).await;
    assert!(!cx.consensus.state().schedules().is_empty());
}
