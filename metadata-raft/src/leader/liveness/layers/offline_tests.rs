//! Snapshot deletion while a disk is offline.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::time::Instant;

use ashlar_proto::ids::{
    ClientId, DiskId, Epoch, GroupIndex, Incarnation, NodeId, PoolId, ReplicaState, SnapshotId,
    VolumeId,
};
use ashlar_proto::rpc::metadata as pb;

use crate::leader::liveness::tests::registered;
use crate::leader::liveness::{DiskReport, LOOK_PERIOD, Liveness, layers};
use crate::model::{
    ChangeReplicas, Command, CommitSnapshot, CreateVolume, Labels, NewSnapshot, OpenVolume,
    Operation, Pool, PoolSpec, ReplicaChange, RequestKey, ReserveSnapshots, State, apply,
};

const NODE: NodeId = NodeId([1; 16]);
const DISK: DiskId = DiskId([2; 16]);
const VOLUME: VolumeId = VolumeId([3; 16]);
const SNAPSHOT: SnapshotId = SnapshotId([4; 16]);

fn with_deleted_snapshot() -> State {
    let (mut state, client, pool) = (registered(NODE, DISK), ClientId([5; 16]), PoolId([6; 16]));
    let mut disk = state.disk(DISK).unwrap().clone();
    disk.capacity_bytes = 1 << 30;
    for operation in [
        Operation::RegisterDisk(disk),
        Operation::CreatePool(Pool {
            id: pool,
            name: "p".into(),
            spec: PoolSpec::default(),
        }),
        Operation::CreateVolume(CreateVolume {
            volume: VOLUME,
            name: "v".into(),
            size_bytes: 4096,
            pool,
            replicas: 1,
            min_replicas: 1,
            groups: vec![vec![DISK]],
            labels: Labels::new(),
            created_unix_ms: 1,
        }),
        Operation::OpenVolume(OpenVolume {
            volume: VOLUME,
            client,
            node: NODE,
            client_name: String::new(),
            force: false,
        }),
        Operation::ChangeReplicas(ChangeReplicas {
            volume: VOLUME,
            client,
            epoch: Epoch(1),
            changes: vec![ReplicaChange {
                group: GroupIndex(0),
                disk: DISK,
                state: ReplicaState::InSync,
                incarnation: Incarnation(1),
            }],
        }),
        Operation::ReserveSnapshots(ReserveSnapshots {
            snapshots: vec![NewSnapshot {
                id: SNAPSHOT,
                name: "s".into(),
                volume: VOLUME,
                labels: Labels::new(),
            }],
            group: None,
            created_unix_ms: 1,
        }),
        Operation::CommitSnapshots(vec![CommitSnapshot {
            snapshot: SNAPSHOT,
            holder: Some((client, Epoch(2))),
        }]),
        Operation::DeleteSnapshots(vec![SNAPSHOT]),
    ] {
        let request = RequestKey::generate();
        apply(&mut state, &Command { request, operation }).unwrap();
    }
    state
}

/// The replicas that the deletion waits for after a minute.
fn awaited(state: &State, is_online: bool) -> u32 {
    let (mut liveness, mut now) = (Liveness::default(), Instant::now());
    liveness.begin(now);
    for _ in 0..120 {
        now += LOOK_PERIOD;
        liveness.look(now);
        if is_online {
            liveness.hear(now, NODE, std::iter::once((DISK, DiskReport::default())));
        }
    }
    layers::left(state, &liveness, state.snapshots().get(SNAPSHOT).unwrap()).replicas
}

#[test]
fn a_deletion_waits_for_an_online_disk_but_not_for_a_dead_one() {
    let state = with_deleted_snapshot();
    assert_eq!(
        [true, false].map(|is_online| awaited(&state, is_online)),
        [1, 0]
    );
}

#[test]
fn a_returning_disk_gets_the_list_without_the_forgotten_snapshot() {
    let mut state = with_deleted_snapshot();
    let (request, operation) = (
        RequestKey::generate(),
        Operation::ForgetSnapshots(vec![SNAPSHOT]),
    );
    apply(&mut state, &Command { request, operation }).unwrap();
    let status = pb::DiskStatus {
        volumes: vec![VOLUME.to_vec()],
        layers: vec![pb::ReplicaLayers {
            volume_id: VOLUME.to_vec(),
            revision: 1,
            ..Default::default()
        }],
        ..Default::default()
    };
    let mut response = pb::HeartbeatResponse::default();
    layers::DiskLayers::default().hear(&state, &status, DISK, &mut response);
    let list = response.set_layers[0].layers.as_ref().unwrap();
    assert_eq!((list.revision, list.live.len()), (2, 0));
}
