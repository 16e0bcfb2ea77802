//! Schedules, as the leader carries them out.

use ashlar_proto::ids::VolumeId;
use ashlar_proto::labels::SNAPSHOT_SPACE_LIMIT;

use super::*;
use crate::context::Context;
use crate::model::{
    Action, Command, Feature, Operation, Outcome, RequestKey, Run, Schedule, ScheduleId, Target,
};
use crate::reconcilers::schedule::snapshot::execute;
use crate::reconcilers::schedule::tests::hourly;

const HOUR_MS: u64 = 3_600_000;

async fn propose(cx: &Context, operation: Operation) {
    let request = RequestKey::generate();
    let response = cx.consensus.propose(Command { request, operation });
    assert!(response.await.is_ok());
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
    client.set_volume_labels(label).await.unwrap();
    let cx = &cluster.members[&1].member.context;
    let (level, release) = (Feature::Retention.level(), "test".into());
    propose(cx, Operation::RaiseLevel { level, release }).await;
    // It is not due for half an hour, so the test starts every run.
    let start_ms = crate::clock::unix_ms();
    let stored = Schedule {
        cron: format!("{} * * * *", (start_ms / 60_000 + 30) % 60),
        target: Target::Volume(VolumeId::from_slice(&volume.volume_id).unwrap()),
        keep: 1,
        ..hourly(start_ms)
    };
    let (id, ages) = (stored.id, "hourly=1h".parse().unwrap());
    propose(
        cx,
        Action::CreateSchedule(Box::new(stored), ages).operation(),
    )
    .await;
    let (mut left, mut history) = (0, Vec::new());
    for hour in 1..=6 {
        for node in 1..=3 {
            let mut report = heartbeat(node, vec![volume.volume_id.clone()]);
            report.disks[0].volume_bytes = vec![left as u64 * volume.size_bytes];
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
