//! Dashboard views through a follower.

use serde::de::DeserializeOwned;

use super::*;
use crate::dashboard::view::{
    Health, HealthReport, History, Nodes, Overview, Rebuilds, Usage, Volumes,
};

pub(super) async fn view<T: DeserializeOwned>(
    client: &mut MetadataClient<Channel>,
    path: &str,
) -> T {
    let (path, query) = path.split_once('?').unwrap_or((path, ""));
    let request = pb::GetViewRequest {
        path: format!("v1/{path}"),
        query: query.into(),
    };
    let view = client.get_view(request).await.unwrap().into_inner();
    serde_json::from_slice(&view.json).unwrap()
}

fn report(client: u8, volume: &pb::Volume) -> pb::ReportActivityRequest {
    pb::ReportActivityRequest {
        client_id: id(client),
        period_ms: 2000,
        volumes: vec![pb::VolumeActivity {
            volume_id: volume.volume_id.clone(),
            writes: 100,
            write_us: 100_000,
            write_p99_us: 5000,
            ..Default::default()
        }],
        speaks_level: 2,
        certificate: None,
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_tells_what_the_leader_knows() {
    let cluster = Cluster::start(3).await;
    cluster.populate().await;
    let mut client = cluster.client(cluster.follower().await);
    let busy = create(&mut client, "busy").await.unwrap();
    create(&mut client, "idle").await.unwrap();
    client.open_volume(open(&busy, 1)).await.unwrap();
    let interval = client.report_activity(report(1, &busy)).await.unwrap();
    assert!(interval.into_inner().interval_ms >= 1000);
    // Somebody who does not have the volume says nothing of it.
    client.report_activity(report(9, &busy)).await.unwrap();

    let found: Volumes = view(&mut client, "volumes?sort=iops&page_size=1").await;
    assert_eq!((found.total, found.volumes.len()), (2, 1));
    let volume = &found.volumes[0];
    assert_eq!((volume.name.as_str(), volume.health), ("busy", Health::Ok));
    assert_eq!(
        (volume.activity.write_iops, volume.activity.write_ms),
        (50.0, 1.0)
    );
    assert_eq!(volume.replicas.len(), 3);
    let found: Volumes = view(&mut client, "volumes?state=detached").await;
    assert_eq!(found.volumes[0].name, "idle");

    let now: Overview = view(&mut client, "overview").await;
    assert_eq!(
        (now.leader_id, now.members.len()),
        (cluster.leader().await, 3)
    );
    assert_eq!((now.volumes.ok, now.volumes.attached), (2, 1));
    let nodes: Nodes = view(&mut client, "nodes").await;
    assert!(nodes.nodes.len() > 1 && nodes.nodes.iter().all(|n| n.disks.len() == 1));
    let rebuilds: Rebuilds = view(&mut client, "rebuilds").await;
    assert_eq!(rebuilds.total, 0);
    let usage: Usage = view(&mut client, "usage?by=team").await;
    assert_eq!((usage.rows.len(), usage.rows[0].volumes), (1, 2));
    assert_eq!(usage.rows[0].provisioned_bytes, 6 << 20);
    let _: History = view(&mut client, "history?since=5").await;

    for (path, code) in [
        ("v1/nothing", Code::NotFound),
        ("v1/nodes?x=1", Code::InvalidArgument),
    ] {
        let (path, query) = path.split_once('?').unwrap_or((path, ""));
        let request = pb::GetViewRequest {
            path: path.into(),
            query: query.into(),
        };
        assert_eq!(client.get_view(request).await.unwrap_err().code(), code);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_certificates_of_daemons_and_clients_are_reported_until_they_are_renewed() {
    let cluster = Cluster::start(1).await;
    cluster.keep_alive(1..=3);
    cluster.populate().await;
    let mut client = cluster.client(1);
    let volume = create(&mut client, "v").await.unwrap();
    client.open_volume(open(&volume, 1)).await.unwrap();
    for (remaining_seconds, expected) in [
        (60, vec![("AshlarCertificateExpires", 2)]),
        (0, vec![("AshlarCertificateExpired", 2)]),
        (3600, vec![]),
    ] {
        let certificate = Some(pb::CertificateValidity {
            remaining_seconds,
            lifetime_seconds: 3600,
        });
        let beat = pb::HeartbeatRequest {
            certificate,
            ..heartbeat(1, Vec::new())
        };
        let activity = pb::ReportActivityRequest {
            certificate,
            ..report(1, &volume)
        };
        client.heartbeat(beat).await.unwrap();
        client.report_activity(activity).await.unwrap();
        let health: HealthReport = view(&mut client, "health").await;
        let found = health.alerts.iter().map(|a| (a.name.as_str(), a.count));
        let found = found.filter(|(name, _)| name.contains("Certificate"));
        assert_eq!(Vec::from_iter(found), expected);
    }
}
