//! Settings in labels: an invalid one is refused, and one that an earlier release stored is harmless.

use std::collections::HashMap;

use ashlar_proto::ids::VolumeId;
use ashlar_proto::labels::{FREEZE, SNAPSHOT_SPACE_LIMIT};
use ashlar_proto::unstable::settings::RESTORED_FROM;
use pb::create_volume_request::Source;

use super::snapshots::{create_snapshots, item, take, used};
use super::*;
use crate::model::{Command, Feature, LabelVolume, Operation, RequestKey};

const MISTYPED: (&str, &str) = (SNAPSHOT_SPACE_LIMIT, "10GiBB");

fn labels(pairs: &[(&str, &str)]) -> HashMap<String, String> {
    let owned = pairs.iter().map(|(k, v)| ((*k).into(), (*v).into()));
    owned.collect()
}

/// Commits a command without the checks of its handler.
async fn commit(cluster: &Cluster, operation: Operation) {
    let request = RequestKey::generate();
    let consensus = &cluster.members[&1].member.context.consensus;
    assert!(
        consensus
            .propose(Command { request, operation })
            .await
            .is_ok()
    );
}

async fn start() -> (Cluster, MetadataClient<Channel>, pb::Volume) {
    let cluster = Cluster::start(1).await;
    cluster.populate().await;
    let mut client = cluster.client(1);
    let volume = used(&mut client, "v").await;
    let (level, release) = (Feature::Weights.level(), "test".into());
    commit(&cluster, Operation::RaiseLevel { level, release }).await;
    (cluster, client, volume)
}

fn label(volume: &pb::Volume, set: &[(&str, &str)]) -> pb::SetVolumeLabelsRequest {
    pb::SetVolumeLabelsRequest {
        request_id: request(),
        volume_id: volume.volume_id.clone(),
        set: labels(set),
        remove: Vec::new(),
    }
}

fn new_volume(name: &str, set: &[(&str, &str)]) -> pb::CreateVolumeRequest {
    pb::CreateVolumeRequest {
        request_id: request(),
        name: name.into(),
        size_bytes: 1 << 20,
        pool: "p".into(),
        labels: labels(set),
        ..Default::default()
    }
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(result: Result<T, tonic::Status>, parts: &[&str]) {
    let status = result.unwrap_err();
    assert_eq!(status.code(), Code::InvalidArgument, "{status}");
    assert!(
        parts.iter().all(|p| status.message().contains(p)),
        "{status}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_invalid_setting_is_refused_wherever_it_is_set() {
    let (_cluster, mut client, volume) = start().await;
    let valid = label(&volume, &[(SNAPSHOT_SPACE_LIMIT, "150%")]);
    client.set_volume_labels(valid).await.unwrap();
    let of_volume = Some(Source::VolumeId(volume.volume_id.clone()));
    for (pair, advice) in [
        (MISTYPED, "such as 50Gi"),
        (("ashlar.io/cross-zone-reads", "yes"), "true, false"),
        (("ashlar.io/wieght", "400"), "use ashlar.io/weight"),
    ] {
        let parts = [pair.0, pair.1, advice];
        let labeled = client.set_volume_labels(label(&volume, &[pair])).await;
        assert_refused(labeled, &parts);
        for (source, restore) in [(None, false), (None, true), (of_volume.clone(), false)] {
            let create = pb::CreateVolumeRequest {
                source,
                restore,
                ..new_volume("new", &[pair])
            };
            assert_refused(client.create_volume(create).await, &parts);
        }
    }
    let modify = pb::ModifyVolumeRequest {
        request_id: request(),
        volume_id: volume.volume_id.clone(),
        weight: Some(1001),
        ..Default::default()
    };
    let parts = ["ashlar.io/weight", "1001", "1 to 1000"];
    assert_refused(client.modify_volume(modify).await, &parts);
    let snapshot = pb::CreateSnapshotItem {
        labels: labels(&[(FREEZE, "no")]),
        ..item(&volume, "s")
    };
    let taken = create_snapshots(&mut client, take(vec![snapshot], "")).await;
    assert_refused(taken, &[FREEZE, "true, false"]);
    let stored = get(&mut client, "v").await.unwrap().labels;
    assert_eq!(stored, labels(&[(SNAPSHOT_SPACE_LIMIT, "150%")]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_volume_with_stored_invalid_settings_stays_usable() {
    let (cluster, mut client, volume) = start().await;
    let stored = [MISTYPED, ("ashlar.io/wieght", "400")];
    let change = LabelVolume {
        volume: VolumeId::from_slice(&volume.volume_id).unwrap(),
        remove: BTreeSet::new(),
        set: labels(&stored).into_iter().collect(),
    };
    commit(&cluster, Operation::LabelVolume(change)).await;

    let taken = create_snapshots(&mut client, take(vec![item(&volume, "s")], "")).await;
    let snapshot = taken.unwrap().remove(0).snapshot_id;
    let clone = |name, source| pb::CreateVolumeRequest {
        source: Some(source),
        ..new_volume(name, &stored)
    };
    for copy in [
        new_volume("v", &stored),
        clone("of-snapshot", Source::SnapshotId(snapshot)),
        clone("of-volume", Source::VolumeId(volume.volume_id.clone())),
        pb::CreateVolumeRequest {
            restore: true,
            ..new_volume("restored", &[MISTYPED, (RESTORED_FROM, "1")])
        },
    ] {
        let created = client.create_volume(copy.clone()).await.unwrap();
        assert_eq!(created.into_inner().labels, copy.labels);
    }
    let standby = pb::StandbyVolume {
        volume_id: id(50),
        name: "standby".into(),
        size_bytes: 1 << 20,
        labels: labels(&stored),
        ..Default::default()
    };
    let adopt = pb::AdoptMirrorRequest {
        request_id: request(),
        mirror_id: id(51),
        name: "m".into(),
        settings: Some(pb::MirrorSettings {
            interval_seconds: 60,
            bytes_per_second: 0,
        }),
        volumes: vec![standby],
    };
    client.adopt_mirror(adopt).await.unwrap();
    let standby = get(&mut client, "standby").await.unwrap();
    assert_eq!(standby.labels, labels(&stored));

    let (other, valid) = (("team", "a"), (SNAPSHOT_SPACE_LIMIT, "10GiB"));
    client
        .set_volume_labels(label(&volume, &[other]))
        .await
        .unwrap();
    let correction = pb::SetVolumeLabelsRequest {
        remove: vec![stored[1].0.into()],
        ..label(&volume, &[valid])
    };
    let corrected = client.set_volume_labels(correction).await.unwrap();
    assert_eq!(corrected.into_inner().labels, labels(&[other, valid]));
}
