//! First inputs for [`crate::metadata`] and [`crate::daemon`]: each procedure with an empty message, and good requests about what is there.

use ashlar_platform::level;
use ashlar_proto::rpc::daemon as node;
use ashlar_proto::rpc::daemon::storage_daemon_server;
use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::rpc::metadata::metadata_server;
use metadata_raft::model::IMAGE_VERSION;
use prost::Message;

use crate::grpc::{part, procedures};
use crate::{join, store};

fn id(n: u8) -> Vec<u8> {
    vec![n; 16]
}

/// As in `seeds::raft`: the volume in use, its holder, and the copy of its snapshot.
const VOLUME: u8 = 7;
const CLIENT: u8 = 5;
const COPY: u8 = 8;
const SNAPSHOT: u8 = 1;

fn ask(method: &str, message: &impl Message) -> Vec<u8> {
    part(metadata_server::SERVICE_NAME, method, message)
}

/// Inputs of a list of parts, and one for each procedure.
fn inputs(service: &str, parts: Vec<Vec<u8>>) -> Vec<Vec<u8>> {
    let empty = (0..procedures(service).len()).map(|place| join([[place as u8]]));
    let together = parts.chunks(8).map(join);
    let alone = parts.iter().map(|part| join([part]));
    empty.chain(alone).chain(together).collect()
}

fn nodes() -> Vec<Vec<u8>> {
    let status = pb::DiskStatus {
        disk_id: id(1),
        used_bytes: 1 << 20,
        capacity_bytes: 1 << 40,
        incarnation: 1,
        volumes: vec![id(VOLUME)],
        volume_bytes: vec![1 << 20],
        layers: vec![pb::ReplicaLayers {
            volume_id: id(VOLUME),
            revision: 1,
            ..Default::default()
        }],
        rebuilds: vec![pb::RebuildPace::default()],
        ..Default::default()
    };
    vec![
        ask(
            "RegisterNode",
            &pb::RegisterNodeRequest {
                node_id: id(6),
                name: "node-6".into(),
                labels: [("zone".to_owned(), "b".to_owned())].into(),
                admin_address: "127.0.0.1:1".into(),
                speaks_level: level::LEVEL,
                ..Default::default()
            },
        ),
        ask(
            "RegisterDisk",
            &pb::RegisterDiskRequest {
                disk_id: id(6),
                node_id: id(6),
                data_address: "127.0.0.1:2".into(),
                capacity_bytes: 1 << 40,
                incarnation: 1,
                ..Default::default()
            },
        ),
        ask(
            "Heartbeat",
            &pb::HeartbeatRequest {
                node_id: id(1),
                disks: vec![status],
                ticket_keys: vec![vec![3; 32]],
                speaks_level: level::LEVEL,
                own_disks: Some(pb::OwnDisks {
                    disk_ids: vec![id(1)],
                }),
                ..Default::default()
            },
        ),
        ask(
            "SetService",
            &pb::SetServiceRequest {
                part: Some(pb::set_service_request::Part::DiskId(id(3))),
                service: pb::Service::Draining.into(),
                to_disk_id: id(4),
                ..Default::default()
            },
        ),
        ask(
            "CreatePool",
            &pb::CreatePoolRequest {
                name: "slow".into(),
                spec: Some(pb::PoolSpec {
                    replicas: 2,
                    failure_domain: pb::FailureDomain::Disk.into(),
                    ..Default::default()
                }),
                ..Default::default()
            },
        ),
    ]
}

fn volumes() -> Vec<Vec<u8>> {
    vec![
        ask(
            "CreateVolume",
            &pb::CreateVolumeRequest {
                name: "two".into(),
                size_bytes: 64 << 20,
                pool: "fast".into(),
                replicas: 2,
                preferred_node: "node-4".into(),
                limits: Some(pb::Limits {
                    read_iops: 100,
                    ..Default::default()
                }),
                ..Default::default()
            },
        ),
        ask(
            "CreateVolume",
            &pb::CreateVolumeRequest {
                name: "three".into(),
                source: Some(pb::create_volume_request::Source::SnapshotId(id(SNAPSHOT))),
                ..Default::default()
            },
        ),
        ask(
            "ModifyVolume",
            &pb::ModifyVolumeRequest {
                volume_id: id(COPY),
                write_iops: Some(5),
                replicas: Some(2),
                placement: pb::Placement::Local.into(),
                ..Default::default()
            },
        ),
        ask(
            "SetVolumeLabels",
            &pb::SetVolumeLabelsRequest {
                volume_id: id(COPY),
                set: [("team".to_owned(), "a".to_owned())].into(),
                remove: vec!["tier".to_owned()],
                ..Default::default()
            },
        ),
        ask(
            "PublishVolume",
            &pb::PublishVolumeRequest {
                volume_id: id(COPY),
                node_name: "node-2".into(),
                mode: pb::AttachMode::Shared.into(),
                ..Default::default()
            },
        ),
        ask(
            "OpenVolume",
            &pb::OpenVolumeRequest {
                volume_id: id(COPY),
                client_id: id(6),
                node_id: id(2),
                mode: pb::AttachMode::Shared.into(),
                client_key: vec![3; 32],
                share_address: "127.0.0.1:3".into(),
                speaks_level: level::LEVEL,
                ..Default::default()
            },
        ),
        ask(
            "ChangeReplicas",
            &pb::ChangeReplicasRequest {
                volume_id: id(VOLUME),
                client_id: id(CLIENT),
                epoch: 3,
                changes: vec![pb::ReplicaChange {
                    disk_id: id(2),
                    state: pb::ReplicaState::InSync.into(),
                    incarnation: 5,
                    ..Default::default()
                }],
                ..Default::default()
            },
        ),
        ask(
            "CloseVolume",
            &pb::CloseVolumeRequest {
                volume_id: id(VOLUME),
                client_id: id(CLIENT),
                epoch: 3,
                clean: true,
                ..Default::default()
            },
        ),
        ask(
            "MoveReplica",
            &pb::MoveReplicaRequest {
                volume_id: id(VOLUME),
                from_disk_id: id(1),
                ..Default::default()
            },
        ),
        ask(
            "PromoteReplica",
            &pb::PromoteReplicaRequest {
                volume_id: id(VOLUME),
                disk_id: id(2),
                accept_data_loss: true,
                end_holders: true,
                ..Default::default()
            },
        ),
        ask(
            "ReportActivity",
            &pb::ReportActivityRequest {
                certificate: None,
                client_id: id(CLIENT),
                period_ms: 1000,
                volumes: vec![pb::VolumeActivity {
                    volume_id: id(VOLUME),
                    reads: 5,
                    ..Default::default()
                }],
                speaks_level: level::LEVEL,
            },
        ),
    ]
}

fn others() -> Vec<Vec<u8>> {
    let view = |path: &str, query: &str| {
        let (path, query) = (path.into(), query.into());
        ask("GetView", &pb::GetViewRequest { path, query })
    };
    vec![
        ask(
            "CreateSnapshots",
            &pb::CreateSnapshotsRequest {
                items: vec![pb::CreateSnapshotItem {
                    name: "s".into(),
                    volume_id: id(COPY),
                    ..Default::default()
                }],
                group_name: "g".into(),
                ..Default::default()
            },
        ),
        ask(
            "ViewSnapshot",
            &pb::ViewSnapshotRequest {
                snapshot_id: id(SNAPSHOT),
                client_id: id(6),
                client_key: vec![3; 32],
                follows_splits: false,
            },
        ),
        ask(
            "CreateSchedule",
            &pb::CreateScheduleRequest {
                name: "hourly".into(),
                cron: "0 * * * *".into(),
                labels: [("app".to_owned(), "db".to_owned())].into(),
                keep: 3,
                ..Default::default()
            },
        ),
        ask(
            "UpdateSchedule",
            &pb::UpdateScheduleRequest {
                name: "hourly".into(),
                cron: "30 * * * *".into(),
                keep: 2,
                ..Default::default()
            },
        ),
        ask(
            "StartScrubs",
            &pb::StartScrubsRequest {
                volume_ids: vec![id(VOLUME)],
                ..Default::default()
            },
        ),
        ask(
            "SaveScrub",
            &pb::SaveScrubRequest {
                volume_id: id(VOLUME),
                client_id: id(CLIENT),
                epoch: 3,
                number: 1,
                checkpoint: Some(pb::ScrubCheckpoint {
                    sequence: 1,
                    next_chunk: 2,
                    ..Default::default()
                }),
            },
        ),
        // Larger than a disk, so the groups split.
        ask(
            "ResizeVolume",
            &pb::ResizeVolumeRequest {
                volume_id: id(VOLUME),
                size_bytes: 9 << 37,
                ..Default::default()
            },
        ),
        ask(
            "SetTicketPolicy",
            &pb::SetTicketPolicyRequest {
                policy: pb::TicketPolicy::Issue.into(),
                ..Default::default()
            },
        ),
        ask(
            "RestoreState",
            &pb::RestoreStateRequest {
                version: IMAGE_VERSION,
                ..Default::default()
            },
        ),
        view("v1/volumes", "state=degraded&sort=iops&page_size=1"),
        view("v1/usage", "by=app"),
    ]
}

/// Of the target `metadata_request`.
pub fn metadata() -> Vec<Vec<u8>> {
    let parts = [nodes(), volumes(), others()].concat();
    inputs(metadata_server::SERVICE_NAME, parts)
}

/// Of the target `daemon_request`.
pub fn daemon() -> Vec<Vec<u8>> {
    let service = storage_daemon_server::SERVICE_NAME;
    let (disk_id, volume_id) = (store::DISK.to_vec(), store::VOLUMES[0].to_vec());
    let parts = vec![
        part(
            service,
            "ListReplicas",
            &node::ListReplicasRequest {
                disk_id: disk_id.clone(),
                descriptors: true,
            },
        ),
        part(
            service,
            "ListBlocks",
            &node::ListBlocksRequest {
                disk_id: disk_id.clone(),
                volume_id: volume_id.clone(),
                epoch: 1,
                group_count: 1,
                snapshot_number: 2,
                ..Default::default()
            },
        ),
        part(
            service,
            "CountSpace",
            &node::CountSpaceRequest {
                disk_id: disk_id.clone(),
                volume_id: volume_id.clone(),
                group_count: 1,
                ..Default::default()
            },
        ),
        part(
            service,
            "SetDiskLabels",
            &node::SetDiskLabelsRequest {
                disk_id: disk_id.clone(),
                set: [("media".to_owned(), "ssd".to_owned())].into(),
                ..Default::default()
            },
        ),
        part(
            service,
            "FenceReplicas",
            &node::FenceReplicasRequest {
                disk_id: disk_id.clone(),
                volume_ids: vec![volume_id.clone()],
                epoch: 9,
                ..Default::default()
            },
        ),
        part(
            service,
            "DropReplica",
            &node::DropReplicaRequest {
                disk_id: disk_id.clone(),
                volume_id,
                epoch: 9,
                ..Default::default()
            },
        ),
        part(
            service,
            "AddDisk",
            &node::AddDiskRequest {
                path: "/disk".into(),
                format: true,
                size_bytes: 64 << 20,
                ..Default::default()
            },
        ),
        part(
            service,
            "RemoveDisk",
            &node::RemoveDiskRequest {
                disk_id,
                ..Default::default()
            },
        ),
    ];
    inputs(service, parts)
}
