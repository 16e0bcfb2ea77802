//! Forced promotion over gRPC: liveness checks, preview and record.

use super::modify::reach_the_second_level;
use super::*;

fn promote(volume: &pb::Volume, disk: u8, accept: bool) -> pb::PromoteReplicaRequest {
    pb::PromoteReplicaRequest {
        request_id: request(),
        volume_id: volume.volume_id.clone(),
        disk_id: id(disk),
        accept_data_loss: accept,
        requested_by: "ann@desk".into(),
        ..Default::default()
    }
}

/// A cluster of the second feature level with a volume "v" that nobody has any more, and whose third replica was left behind.
pub(in crate::server::tests) async fn with_one_behind()
-> (Cluster, MetadataClient<Channel>, pb::Volume) {
    let cluster = Cluster::start(1).await;
    cluster.populate().await;
    let mut client = cluster.client(1);
    reach_the_second_level(&client, 3).await;
    let volume = create(&mut client, "v").await.unwrap();
    leave_one_behind(&mut client, &volume).await;
    (cluster, client, volume)
}

/// Records all three replicas, leaves the third one behind, and goes away.
pub(in crate::server::tests) async fn leave_one_behind(
    client: &mut MetadataClient<Channel>,
    volume: &pb::Volume,
) {
    let opened = client.open_volume(open(volume, 1)).await.unwrap();
    let mut epoch = opened.into_inner().volume.unwrap().epoch;
    let in_sync = (101..=103).map(|disk| (disk, pb::ReplicaState::InSync));
    for (disk, state) in in_sync.chain([(103, pb::ReplicaState::Stale)]) {
        let change = pb::ReplicaChange {
            group: 0,
            disk_id: id(disk),
            state: state.into(),
            incarnation: 5,
            silent_ms: 0,
        };
        let change = pb::ChangeReplicasRequest {
            request_id: request(),
            volume_id: volume.volume_id.clone(),
            client_id: id(1),
            epoch,
            changes: vec![change],
            ticket: Vec::new(),
        };
        let changed = client.change_replicas(change).await.unwrap().into_inner();
        assert!(changed.applied, "{}", changed.reason);
        epoch = changed.volume.unwrap().epoch;
    }
}

/// Only this node is heard of, until the others are dead.
async fn alone(cluster: &Cluster, beat: &pb::HeartbeatRequest) {
    cluster.keep_alive([beat.node_id[0]]);
    eventually("the others are dead", || async {
        let mut client = cluster.client(1);
        client.heartbeat(beat.clone()).await.unwrap();
        let nodes = client.list_nodes(pb::ListNodesRequest {}).await.unwrap();
        let nodes = nodes.into_inner().nodes;
        let dead = |n: &&pb::Node| n.node_id != beat.node_id && !n.alive;
        (nodes.iter().filter(dead).count() == 2).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_is_promoted_only_when_every_good_one_is_away() {
    let cluster = Cluster::start(1).await;
    cluster.populate().await;
    let mut client = cluster.client(1);
    let volume = create(&mut client, "v").await.unwrap();
    leave_one_behind(&mut client, &volume).await;
    let refused = async |request: pb::PromoteReplicaRequest, because: &str| {
        let mut client = cluster.client(1);
        let status = client.promote_replica(request).await.unwrap_err();
        assert_eq!(status.code(), Code::FailedPrecondition, "{status}");
        assert!(status.message().contains(because), "{status}");
    };
    for n in 1..=3 {
        client.heartbeat(heartbeat(n, Vec::new())).await.unwrap();
    }
    refused(
        promote(&volume, 103, true),
        "has an in-sync replica of group 0 and was online",
    )
    .await;
    refused(promote(&volume, 103, false), "has an in-sync replica").await;

    alone(&cluster, &heartbeat(3, Vec::new())).await;
    refused(promote(&volume, 103, true), "does not report").await;
    let mut holds = heartbeat(3, vec![volume.volume_id.clone()]);
    holds.disks[0].volume_bytes = vec![8192];
    alone(&cluster, &holds).await;
    refused(promote(&volume, 101, true), "is in sync in group 0").await;
    refused(promote(&volume, 103, true), "--end-holder").await;
    let expected_epoch = 1;
    let outdated = pb::PromoteReplicaRequest {
        expected_epoch,
        ..promote(&volume, 103, true)
    };
    refused(outdated, "review the possible data loss").await;
    let absent = client.promote_replica(promote(&volume, 99, true)).await;
    assert_eq!(absent.unwrap_err().code(), Code::NotFound);

    // What would be done is said, and nothing is.
    let before = get(&mut client, "v").await.unwrap();
    let said = client.promote_replica(promote(&volume, 103, false)).await;
    let said = said.unwrap().into_inner();
    assert!(!said.applied && said.volume.as_ref() == Some(&before));
    let part = &said.parts[0];
    assert_eq!((part.epoch, part.groups_total), (before.epoch, 1));
    assert_eq!(part.attached_by, ["test"]);
    let group = &part.groups[0];
    // As somebody holds the volume, a rebuild was begun, in vain.
    assert_ne!(group.was(), pb::ReplicaState::InSync);
    assert_eq!(group.used_bytes, 8192);
    assert!(!group.never_complete && group.others.len() == 2);
    for other in &group.others {
        assert!(!other.alive && other.silent_ms >= 2000 && !other.node_name.is_empty());
        assert_eq!(other.state(), pb::ReplicaState::InSync);
    }
    assert_eq!(get(&mut client, "v").await.unwrap(), before);

    let accepted = pb::PromoteReplicaRequest {
        end_holders: true,
        expected_epoch: before.epoch,
        ..promote(&volume, 103, true)
    };
    let done = client.promote_replica(accepted.clone()).await;
    let done = done.unwrap().into_inner();
    assert!(done.applied);
    let after = get(&mut client, "v").await.unwrap();
    assert_eq!(done.volume.as_ref(), Some(&after));
    assert_eq!(
        (after.epoch, after.holder.clone()),
        (before.epoch + 1, None)
    );
    let promotion = &after.promotions[0];
    assert_eq!(
        (promotion.disk_id.clone(), promotion.by.as_str()),
        (id(103), "ann@desk")
    );
    assert_eq!(promotion.lost_disk_ids, [id(101), id(102)]);
    let again = client.promote_replica(accepted).await.unwrap();
    assert_eq!(again.into_inner().volume, Some(after.clone()));
    refused(promote(&volume, 103, true), "is in sync in group 0").await;
    refused(promote(&volume, 102, true), "has an in-sync replica").await;

    // Away, too: then the next one may be promoted, if it is there.
    alone(&cluster, &heartbeat(2, Vec::new())).await;
    refused(promote(&volume, 101, true), "is offline").await;
    let unchanged = get(&mut client, "v").await.unwrap();
    assert_eq!(unchanged.revision, after.revision);
}
