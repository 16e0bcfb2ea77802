//! Concurrent volume creation.

use super::*;
use super::{modify, snapshots};

fn wish(name: &str) -> pb::CreateVolumeRequest {
    pb::CreateVolumeRequest {
        request_id: request(),
        name: name.into(),
        size_bytes: 1 << 20,
        ..Default::default()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_volume_and_a_snapshot_wait_for_no_confirmation_that_reads_need() {
    let cluster = Cluster::start(1).await;
    cluster.populate().await;
    let mut client = cluster.client(1);
    let member = cluster.members[&1].member.clone();
    let holds = tokio::spawn({
        let member = member.clone();
        async move { member.context.consensus.hold_reads().await }
    });
    eventually("reads wait", || async {
        let read = tokio::time::timeout(
            Duration::from_millis(100),
            member.context.consensus.linearize(),
        );
        read.await.err()
    })
    .await;
    beat(&mut client).await;
    let made = create(&mut client, "v").await.unwrap();
    // Nor does a snapshot.
    let other = create(&mut client, "other").await.unwrap();
    let ask = snapshots::take(vec![snapshots::item(&other, "s")], "");
    let taken = snapshots::create_snapshots(&mut client, ask).await;
    assert_eq!(taken.unwrap().len(), 1);
    // That it is there already is a read.
    holds.abort();
    let again = create(&mut client, "v").await.unwrap();
    assert_eq!(again, made);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_volume_that_must_be_new_is_made_by_one_request() {
    let cluster = Cluster::start(1).await;
    cluster.populate().await;
    let mut client = cluster.client(1);
    for (round, name) in ["first-level", "second-level"].into_iter().enumerate() {
        if round > 0 {
            modify::reach_the_second_level(&client, 3).await;
        }
        let ask = pb::CreateVolumeRequest {
            must_be_new: true,
            ..wish(name)
        };
        let made = client.create_volume(ask.clone()).await.unwrap();
        let again = client.create_volume(ask.clone()).await.unwrap();
        assert_eq!(made.get_ref().volume_id, again.get_ref().volume_id);
        let other = pb::CreateVolumeRequest {
            request_id: request(),
            ..ask
        };
        let refused = client.create_volume(other).await.unwrap_err();
        assert_eq!(refused.code(), Code::AlreadyExists, "{refused}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_name_the_only_pool_is_taken() {
    let cluster = Cluster::start(1).await;
    cluster.populate().await;
    let mut client = cluster.client(1);
    let made = client.create_volume(wish("v")).await.unwrap().into_inner();
    assert_eq!(made.pool, "p");
    let second = pb::CreatePoolRequest {
        request_id: request(),
        name: "q".into(),
        spec: None,
    };
    client.create_pool(second).await.unwrap();
    let refused = client.create_volume(wish("w")).await.unwrap_err();
    assert_eq!(refused.code(), Code::NotFound, "{refused}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn neither_a_volume_nor_its_copy_grows_beyond_what_fits_on_disks() {
    let cluster = Cluster::start(1).await;
    cluster.populate().await;
    let mut client = cluster.client(1);
    let volume = create(&mut client, "v").await.unwrap();
    let size_bytes = 65 << 30;
    let grow = pb::ResizeVolumeRequest {
        request_id: request(),
        volume_id: volume.volume_id.clone(),
        size_bytes,
    };
    let source = pb::create_volume_request::Source::VolumeId(volume.volume_id);
    let copy = pb::CreateVolumeRequest {
        size_bytes,
        source: Some(source),
        ..wish("copy")
    };
    let refusals = [
        client.resize_volume(grow).await.unwrap_err(),
        client.create_volume(copy).await.unwrap_err(),
    ];
    for refused in refusals {
        assert_eq!(refused.code(), Code::ResourceExhausted, "{refused}");
        let says = "must fit on one disk of its pool";
        assert!(refused.message().contains(says), "{refused}");
    }
}
