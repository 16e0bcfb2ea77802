//! The event log across a feature level's rise and a restart.

use super::views::view;
use super::*;
use crate::model::{Command, Feature, Operation, RequestKey};
use crate::reports::Events;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn events_wait_for_their_feature_level_survive_a_restart_and_cost_nothing_at_idle() {
    let mut cluster = Cluster::start(1).await;
    cluster.keep_alive(1..=3);
    cluster.populate().await;
    let requests = async |cluster: &Cluster| {
        let found: Events = view(&mut cluster.client(1), "events?kind=request").await;
        Vec::from_iter(found.events.into_iter().map(|e| (e.name, e.count)))
    };
    let expected = [("CreatePool".to_owned(), 1)];
    assert_eq!(requests(&cluster).await, expected);

    let cx = cluster.members[&1].member.context.clone();
    assert_eq!(cx.consensus.state().events().revision(), 0);
    let operation = Operation::RaiseLevel {
        level: Feature::Events.level(),
        release: String::new(),
    };
    let request = RequestKey::generate();
    let raised = cx.consensus.propose(Command { request, operation }).await;
    assert!(raised.is_ok());
    eventually("the commit", || async {
        cx.consensus.outbox().batch().is_none().then_some(())
    })
    .await;
    let index = cx.consensus.cluster().last_applied;
    crate::reconcilers::cluster::events::commit(&cx.consensus).await;
    assert_eq!(cx.consensus.cluster().last_applied, index);

    drop(cx);
    cluster.kill(1).await;
    cluster.start_member(1).await;
    cluster.leader().await;
    assert_eq!(requests(&cluster).await, expected);
}
