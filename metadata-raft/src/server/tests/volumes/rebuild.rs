//! Rebuilds that an operator requests.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_requests_and_the_leader_start_one_rebuild() {
    let cluster = Cluster::start(1).await;
    cluster.populate().await;
    let mut client = cluster.client(1);
    let volume = create(&mut client, "v").await.unwrap();
    let opened = client.open_volume(open(&volume, 1)).await.unwrap();
    let epoch = opened.into_inner().volume.unwrap().epoch;
    let exclude = pb::ChangeReplicasRequest {
        request_id: request(),
        volume_id: volume.volume_id.clone(),
        client_id: id(1),
        epoch,
        changes: vec![pb::ReplicaChange {
            disk_id: id(101),
            state: pb::ReplicaState::Stale.into(),
            ..Default::default()
        }],
        ..Default::default()
    };
    let excluded = client.change_replicas(exclude).await.unwrap();
    assert!(excluded.into_inner().applied);
    let requests = (0..8).map(|_| {
        let mut client = client.clone();
        let rebuild = pb::RebuildReplicaRequest {
            request_id: request(),
            volume_id: volume.volume_id.clone(),
            disk_id: id(101),
        };
        async move { client.rebuild_replica(rebuild).await }
    });
    for response in futures::future::join_all(requests).await {
        assert_eq!(response.unwrap().into_inner().epoch, epoch + 2);
    }
}
