//! Maintenance orders in heartbeats, and reservations for clients.

use ashlar_proto::ids::{ClientId, Epoch, VolumeId};

use super::force_promote::{leave_one_behind, with_one_behind};
use super::*;
use crate::model::{Command, Operation, RequestKey};

/// What the daemons are to hold: nodes and names.
async fn orders(client: &mut MetadataClient<Channel>) -> Vec<(u8, String)> {
    let mut all = Vec::new();
    for n in 1..=3 {
        let beat = pb::HeartbeatRequest {
            speaks_level: 2,
            ..heartbeat(n, Vec::new())
        };
        let answer = client.heartbeat(beat).await.unwrap();
        let orders = answer.into_inner().care.unwrap_or_default();
        all.extend(orders.volumes.into_iter().map(|v| (n, v.volume_name)));
    }
    all
}

/// The names alone.
pub(in crate::server::tests) async fn ordered(client: &mut MetadataClient<Channel>) -> Vec<String> {
    let orders = orders(client).await.into_iter();
    orders.map(|(_, name)| name).collect()
}

/// The same, once they are to hold anything.
async fn first_ordered(cluster: &Cluster) -> Vec<String> {
    eventually("an order", || async {
        let names = ordered(&mut cluster.client(1)).await;
        (!names.is_empty()).then_some(names)
    })
    .await
}

/// Closes a volume cleanly. Meanwhile a rebuild may begin, which makes an epoch.
async fn close(cluster: &Cluster, name: &str, by: u8, returns: bool) -> pb::Volume {
    let closed = eventually("closed", || async {
        let mut client = cluster.client(1);
        let found = get(&mut client, name).await.unwrap();
        let close = pb::CloseVolumeRequest {
            request_id: request(),
            volume_id: found.volume_id,
            client_id: id(by),
            epoch: found.epoch,
            clean: true,
            sharer_id: Vec::new(),
            returns,
        };
        client.close_volume(close).await.ok()
    });
    closed.await.into_inner()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_daemon_cares_beside_readers_and_one_that_returns_stays_among_them() {
    let (cluster, mut client, volume) = with_one_behind().await;
    close(&cluster, "v", 1, false).await;
    let opening = |by: u8, mode: pb::AttachMode| pb::OpenVolumeRequest {
        mode: mode.into(),
        ..open(&volume, by)
    };
    let read = opening(7, pb::AttachMode::ReadOnly);
    client.open_volume(read).await.unwrap();
    assert_eq!(close(&cluster, "v", 7, true).await.readers.len(), 1);
    assert_eq!(first_ordered(&cluster).await, ["v"]);
    let care = opening(9, pb::AttachMode::Care);
    let held = client.open_volume(care).await.unwrap().into_inner();
    assert!(held.previous_clean);
    assert_eq!(held.volume.unwrap().carer.unwrap().client_id, id(9));
    // Another reader does not have to wait until it leaves.
    let read = opening(8, pb::AttachMode::ReadOnly);
    let joined = client.open_volume(read).await.unwrap().into_inner();
    let joined = joined.volume.unwrap();
    assert!(joined.holder.is_none() && joined.carer.is_some());
    assert_eq!(joined.readers.len(), 2);
    let write = opening(1, pb::AttachMode::Exclusive);
    let refused = client.open_volume(write).await.unwrap_err();
    assert!(refused.message().contains("read-only"), "{refused}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_volume_whose_client_returns_is_left_alone() {
    let cluster = Cluster::start(1).await;
    cluster.populate().await;
    let mut client = cluster.client(1);
    for (name, returns) in [("expected", true), ("left", false)] {
        beat(&mut client).await;
        let volume = create(&mut client, name).await.unwrap();
        leave_one_behind(&mut client, &volume).await;
        close(&cluster, name, 1, returns).await;
    }
    // What was closed first would have been ordered first.
    assert_eq!(first_ordered(&cluster).await, ["left"]);

    // Nor does a replica of it leave its disk.
    let before = get(&mut client, "expected").await.unwrap();
    register(&mut client, 4).await;
    let drain = pb::SetServiceRequest {
        request_id: request(),
        part: Some(pb::set_service_request::Part::DiskId(id(101))),
        service: pb::Service::Draining.into(),
        ..Default::default()
    };
    client.set_service(drain).await.unwrap();
    // What was created first would have been moved first.
    eventually("a move", || async {
        let mut client = cluster.client(1);
        beat(&mut client).await;
        client.heartbeat(heartbeat(4, Vec::new())).await.unwrap();
        let left = get(&mut client, "left").await.unwrap();
        let mut replicas = left.groups.iter().flat_map(|g| &g.replicas);
        replicas.any(|r| r.disk_id == id(104)).then_some(())
    })
    .await;
    let after = get(&mut client, "expected").await.unwrap();
    assert_eq!(after.epoch, before.epoch);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_daemon_stands_in_for_a_client_that_was_set_aside_until_it_is_back() {
    let (cluster, mut client, volume) = with_one_behind().await;
    let lasting = |since| pb::OpenVolumeRequest {
        lasting: true,
        since,
        ..open(&volume, 1)
    };
    let has = get(&mut client, "v").await.unwrap().holder.unwrap().epoch;
    let asked = Instant::now();
    let opened = client.open_volume(lasting(has)).await.unwrap().into_inner();
    let granted = opened.volume.unwrap().holder.unwrap();
    assert!(granted.lasting);
    // It has told of no volume yet, and is there nevertheless.
    let (now, leader) = (Instant::now(), &cluster.members[&1].member);
    let silence = leader
        .context
        .leader
        .liveness()
        .client_silence(now, ClientId([1; 16]));
    assert!(silence.unwrap() <= now - asked, "{silence:?}");
    // Meanwhile a rebuild may begin, which makes an epoch.
    eventually("set aside", || async {
        let found = get(&mut cluster.client(1), "v").await.unwrap();
        let operation = Operation::SetAside {
            volume: VolumeId::from_slice(&found.volume_id).unwrap(),
            client: ClientId::from_slice(&id(1)).unwrap(),
            epoch: Epoch(found.epoch),
        };
        let request = RequestKey::generate();
        let command = Command { request, operation };
        cluster.members[&1]
            .member
            .context
            .consensus
            .propose(command)
            .await
            .ok()
    })
    .await;
    assert_eq!(first_ordered(&cluster).await, ["v"]);
    let care = pb::OpenVolumeRequest {
        mode: pb::AttachMode::Care.into(),
        ..open(&volume, 9)
    };
    let held = client.open_volume(care.clone()).await.unwrap().into_inner();
    let held = held.volume.unwrap();
    assert!(held.holder_absent && held.holder.unwrap() == granted);
    assert_eq!(held.carer.unwrap().client_id, id(9));
    let change = eventually("an exclusion", || async {
        let mut client = cluster.client(1);
        let lost = pb::ReplicaChange {
            group: 0,
            disk_id: id(102),
            state: pb::ReplicaState::Stale.into(),
            incarnation: 5,
            silent_ms: 0,
        };
        let change = pb::ChangeReplicasRequest {
            request_id: request(),
            volume_id: volume.volume_id.clone(),
            client_id: id(9),
            epoch: get(&mut client, "v").await.unwrap().epoch,
            changes: vec![lost],
            ticket: Vec::new(),
        };
        let changed = client.change_replicas(change.clone()).await.unwrap();
        changed.into_inner().applied.then_some(change)
    })
    .await;
    // It does not leave for somebody who does not get the volume.
    let refused = client.open_volume(open(&volume, 2)).await.unwrap_err();
    assert!(refused.message().contains("attached"), "{refused}");
    assert!(get(&mut client, "v").await.unwrap().carer.is_some());
    // Its process leaves, and the next one finds the volume as its own.
    assert!(close(&cluster, "v", 1, true).await.holder_absent);
    let wrong = client.open_volume(lasting(granted.epoch + 1)).await;
    assert_eq!(wrong.unwrap_err().code(), Code::FailedPrecondition);
    let back = client.open_volume(lasting(granted.epoch)).await.unwrap();
    let back = back.into_inner().volume.unwrap();
    assert!(!back.holder_absent && back.carer.is_none());
    assert_eq!(back.holder.unwrap().epoch, back.epoch);
    // To the daemon an old answer would say that nobody is away.
    let opened = client.open_volume(care).await.map(drop);
    let changed = client.change_replicas(change).await.map(drop);
    for late in [opened, changed] {
        assert_eq!(late.unwrap_err().code(), Code::FailedPrecondition);
    }
}

/// A daemon did not reach a disk for some time, or found that it is of no use: whether it is excluded.
async fn excludes(cluster: &Cluster, by: u8, disk: u8, silent_ms: u32) -> bool {
    eventually("an answer for the present epoch", || async {
        let mut client = cluster.client(1);
        beat(&mut client).await;
        let volume = get(&mut client, "v").await.unwrap();
        let change = pb::ReplicaChange {
            group: 0,
            disk_id: id(disk),
            state: pb::ReplicaState::Stale.into(),
            incarnation: 0,
            silent_ms,
        };
        let change = pb::ChangeReplicasRequest {
            request_id: request(),
            volume_id: volume.volume_id,
            client_id: id(by),
            epoch: volume.epoch,
            changes: vec![change],
            ticket: Vec::new(),
        };
        let answer = client.change_replicas(change).await.unwrap().into_inner();
        // A rebuild may have begun, which makes an epoch.
        let is_current = answer.applied || answer.volume.unwrap().epoch == volume.epoch;
        is_current.then_some(answer.applied)
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_daemon_does_not_exclude_what_lives_and_another_one_has_its_turn() {
    let cluster = Cluster::start(1).await;
    cluster.populate().await;
    let mut client = cluster.client(1);
    let volume = create(&mut client, "v").await.unwrap();
    leave_one_behind(&mut client, &volume).await;
    close(&cluster, "v", 1, false).await;
    for (node, other, silent_ms) in [(1, 102, 5000), (2, 101, 0)] {
        let next = eventually("an order", || async {
            orders(&mut cluster.client(1)).await.pop()
        });
        assert_eq!(next.await, (node, "v".to_owned()));
        let care = pb::OpenVolumeRequest {
            mode: pb::AttachMode::Care.into(),
            node_id: id(node),
            ..open(&volume, 10 + node)
        };
        client.open_volume(care).await.unwrap();
        let is_excluded = excludes(&cluster, 10 + node, other, silent_ms).await;
        assert_eq!(is_excluded, silent_ms == 0);
        if !is_excluded {
            eventually("it is to leave", || async {
                let left = orders(&mut cluster.client(1)).await;
                left.is_empty().then_some(())
            })
            .await;
        }
        close(&cluster, "v", 10 + node, false).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_claim_that_a_disk_is_gone_is_refused_before_the_leader_gives_it_up() {
    let cluster = Cluster::start(1).await;
    cluster.populate().await;
    let mut client = cluster.client(1);
    let volume = create(&mut client, "v").await.unwrap();
    leave_one_behind(&mut client, &volume).await;
    let for_good = ashlar_proto::volume::SILENT_FOR_GOOD;
    assert!(!excludes(&cluster, 1, 102, for_good).await);
    assert!(excludes(&cluster, 1, 102, for_good - 1).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_client_counts_as_reachable_from_its_open() {
    let cluster = Cluster::start(1).await;
    cluster.populate().await;
    let mut client = cluster.client(1);
    let volume = create(&mut client, "v").await.unwrap();
    let asked = Instant::now();
    client.open_volume(open(&volume, 1)).await.unwrap();
    let (now, leader) = (Instant::now(), &cluster.members[&1].member.context.leader);
    let silence = leader.liveness().client_silence(now, ClientId([1; 16]));
    assert!(silence.unwrap() <= now - asked, "{silence:?}");
}
