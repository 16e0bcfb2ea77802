//! Schedules, as the leader carries them out.

use ashlar_proto::ids::VolumeId;

use super::snapshots::snapshots;
use super::*;
use crate::model::{Command, Operation, Outcome, RequestKey, Run, Schedule, Target};
use crate::reconcilers::schedule::snapshot::execute;
use crate::reconcilers::schedule::tests::hourly;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn of_a_deleted_volume_nothing_is_left_after_as_many_runs_as_are_kept() {
    let cluster = Cluster::start(1).await;
    cluster.populate().await;
    let mut client = cluster.client(1);
    let volume = create(&mut client, "v").await.unwrap();
    let id = VolumeId::from_slice(&volume.volume_id).unwrap();
    let cx = &cluster.members[&1].member.context;
    let propose = async |operation| {
        let request = RequestKey::generate();
        let response = cx.consensus.propose(Command { request, operation });
        assert!(response.await.is_ok());
    };
    // It is never due, so the test starts every run.
    let stored = Schedule {
        cron: "0 0 30 2 *".to_owned(),
        target: Target::Volume(id),
        ..hourly(0)
    };
    propose(Operation::CreateSchedule(stored.clone())).await;
    for (runs, left) in [(1, 1), (2, 2), (3, 2), (4, 1), (5, 0)] {
        if runs == 3 {
            let delete = pb::DeleteVolumeRequest {
                request_id: request(),
                volume_id: volume.volume_id.clone(),
            };
            client.delete_volume(delete).await.unwrap();
        }
        let due_unix_ms = runs * 3_600_000;
        for outcome in [Outcome::Running, Outcome::Done] {
            let run = Run {
                due_unix_ms,
                began_unix_ms: due_unix_ms,
                ended_unix_ms: 0,
                outcome,
            };
            let schedule = stored.id;
            propose(Operation::RecordRun { schedule, run }).await;
        }
        let schedule = cx.consensus.state().schedules().by_id(stored.id).cloned();
        let done = execute(cx, &schedule.unwrap(), due_unix_ms).await;
        assert_eq!(done.is_ok(), runs < 3, "{done:?}");
        let mut all = snapshots(&mut client).await;
        all.retain(|s| s.state() == pb::SnapshotState::Ready);
        assert_eq!(all.len(), left, "after {runs}");
    }
}
