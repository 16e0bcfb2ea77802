//! Registration and removal of nodes and disks, and feature levels.

use std::sync::{Arc, Barrier};

use ashlar_proto::ids::ClientId;
use openraft::async_runtime::WatchReceiver as _;

use super::*;
use crate::reconcilers::cluster::node_gc;
use crate::server::tests::volumes::modify::reach_the_second_level;
use crate::workflows::upgrade::LevelSurvey;

async fn names(client: &MetadataClient<Channel>) -> Vec<String> {
    let request = pb::ListNodesRequest {};
    let nodes = client.clone().list_nodes(request).await.unwrap();
    let nodes = nodes.into_inner().nodes.into_iter();
    let mut names: Vec<_> = nodes.map(|n| n.name).collect();
    names.sort();
    names
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_is_removed_by_people_and_after_a_long_absence() {
    let cluster = Cluster::start(1).await;
    cluster.populate().await;
    let mut client = cluster.client(1);
    reach_the_second_level(&client, 3).await;
    let worker = pb::RegisterNodeRequest {
        request_id: request(),
        name: "worker".into(),
        ..Default::default()
    };
    // Meanwhile somebody looks at repairs, and the loop that notes them waits. It holds up no command.
    let (member, gate) = (
        cluster.members[&1].member.clone(),
        Arc::new(Barrier::new(2)),
    );
    let (looked_at, inside) = (member.clone(), gate.clone());
    let looks = std::thread::spawn(move || {
        let _repairs = looked_at.context.leader.relocations.last();
        inside.wait();
        inside.wait();
    });
    gate.wait();
    member.context.leader.hints.relocate.notify_one();
    let first = client.register_node(worker.clone()).await;
    gate.wait();
    looks.join().unwrap();
    let node_id = first.unwrap().into_inner().node_id;
    let remove = |node_id| pb::RemoveNodeRequest {
        request_id: request(),
        node_id,
    };
    let refused = client.remove_node(remove(id(1))).await.unwrap_err();
    assert_eq!(refused.code(), Code::FailedPrecondition);
    assert!(refused.message().contains("disk remove"), "{refused}");
    client.remove_node(remove(node_id.clone())).await.unwrap();
    assert_eq!(names(&client).await, ["node-1", "node-2", "node-3"]);

    let again = client.register_node(worker).await.unwrap();
    assert_eq!(again.into_inner().node_id, node_id);
    let member = cluster.members[&1].member.clone();
    let after = Some(Duration::from_secs(1));
    let forgetting = tokio::spawn(node_gc::run(member.context.clone(), after));
    eventually("the worker is forgotten", || async {
        (names(&client).await == ["node-1", "node-2", "node-3"]).then_some(())
    })
    .await;
    forgetting.abort();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_feature_level_waits_for_clients_and_those_that_are_older_open_nothing_then() {
    let cluster = Cluster::start(1).await;
    cluster.populate().await;
    let mut client = cluster.client(1);
    let volume = create(&mut client, "v").await.unwrap();
    let by = |who, speaks_level| pb::OpenVolumeRequest {
        speaks_level,
        ..open(&volume, who)
    };
    client.open_volume(by(1, 1)).await.unwrap();
    // Everybody else speaks the second one.
    beat(&mut client).await;
    let member = &cluster.members[&1].member;
    let survey = async || LevelSurvey::take(&member.context).await;
    assert_eq!(survey().await.automatic_level(), None);
    let oldest = ClientId([1; 16]);
    let oldest = format!("client test ({oldest}) of volume v supports only level 1");
    assert_eq!(survey().await.waiting_for(2), [oldest]);

    // Its next release goes on.
    let report = pb::ReportActivityRequest {
        client_id: id(1),
        speaks_level: 2,
        ..Default::default()
    };
    client.report_activity(report).await.unwrap();
    assert!(survey().await.waiting_for(2).is_empty());
    reach_the_second_level(&client, 3).await;
    let refused = client.open_volume(by(2, 1)).await.unwrap_err();
    assert_eq!(refused.code(), Code::FailedPrecondition);
    assert!(refused.message().contains("feature level 2"), "{refused}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_is_placed_on_a_disk_that_was_replaced_while_its_daemon_was_stopped() {
    let cluster = Cluster::start(1).await;
    cluster.populate().await;
    let mut client = cluster.client(1);
    let (old, new) = (id(101), id(111));
    let disk = pb::RegisterDiskRequest {
        request_id: request(),
        disk_id: new.clone(),
        node_id: id(1),
        data_address: "127.0.0.1:2".into(),
        capacity_bytes: 1 << 30,
        incarnation: 1,
        ..Default::default()
    };
    client.register_disk(disk).await.unwrap();
    // The old one was told of a moment ago.
    beat(&mut client).await;
    let mut told = heartbeat(1, Vec::new());
    told.disks[0].disk_id = new.clone();
    told.own_disks = Some(pb::OwnDisks {
        disk_ids: vec![new.clone()],
    });
    assert!(client.heartbeat(told).await.unwrap().into_inner().known);

    let volume = create(&mut client, "v").await.unwrap();
    let replicas = volume.groups[0].replicas.iter();
    let mut disks: Vec<_> = replicas.map(|r| r.disk_id.clone()).collect();
    disks.sort();
    assert_eq!(disks, [id(102), id(103), new]);
    let listed = client.list_disks(pb::ListDisksRequest::default()).await;
    let listed = listed.unwrap().into_inner().disks;
    let found = listed.iter().find(|d| d.disk_id == old).unwrap();
    assert!(!found.alive && !found.failed && !found.takes_replicas);
    let pools = client.list_pools(pb::ListPoolsRequest::default()).await;
    let pools = pools.unwrap().into_inner().pools;
    assert_eq!(pools[0].capacity_bytes, 3 << 30);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_stood_still_takes_no_disk_for_dead() {
    let cluster = Cluster::start(1).await;
    cluster.populate().await;
    cluster.keep_alive([]);
    // As if it had done nothing since, and so heard nobody.
    let stopped = Instant::now() - Duration::from_secs(10);
    cluster.members[&1]
        .member
        .context
        .leader
        .liveness()
        .begin(stopped);
    create(&mut cluster.client(1), "v").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_too_long_for_the_log_never_gets_there() {
    let cluster = Cluster::start(1).await;
    cluster.populate().await;
    let with = |labels| pb::RegisterNodeRequest {
        request_id: request(),
        node_id: id(9),
        name: "node-9".into(),
        labels,
        speaks_level: 2,
        ..Default::default()
    };
    let raft = cluster.members[&1].member.context.consensus.raft();
    let last = || raft.metrics().borrow_watched().last_log_index;
    eventually("nothing else is written, either", || async {
        let before = last();
        let long = [("a".to_owned(), "b".repeat(1 << 20))];
        let registered = cluster.client(1).register_node(with(long.into())).await;
        assert_eq!(registered.unwrap_err().code(), Code::InvalidArgument);
        (last() == before).then_some(())
    })
    .await;
    let most = (0..64).map(|n| (format!("{n:0320}"), "b".repeat(320)));
    let longest = with(most.collect());
    cluster.client(1).register_node(longest).await.unwrap();
}
