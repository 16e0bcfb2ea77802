//! A small cluster and commands of every kind: first inputs for the targets of the metadata.

use ashlar_platform::level;
use ashlar_proto::ids::{
    ClientId, ClusterId, DiskId, Epoch, GroupIndex, Incarnation, NodeId, PoolId, ReplicaState,
    SnapshotGroupId, SnapshotId, SnapshotNumber, VolumeId,
};
use ashlar_proto::placement::Placement;
use ashlar_proto::replica_list;
use ashlar_proto::rpc::daemon::{DiskInfo, DiskReplicas, ReplicaInfo};
use ashlar_proto::scrub::ScrubCheckpoint;
use metadata_raft::model;
use metadata_raft::model::{
    AttachMode, Attacher, ChangeReplicas, CloneVolume, Command, CommitSnapshot, CreateVolume, Disk,
    FailureDomain, FlattenPolicy, Format, FormatState, LabelVolume, Labels, LimitsChange,
    ModifyVolume, NewSnapshot, Node, OpenVolume, Operation, Outcome, Part, Pool, PoolSpec,
    ReplicaChange, RequestKey, ReserveSnapshots, Run, Schedule, ScheduleId, Service, SnapshotGroup,
    Source, State, Target, UpdateSchedule, apply,
};
use metadata_raft::raft::codec;
use metadata_raft::raft::types::{LogId, SnapshotMeta, Vote};

use crate::join;

const VOLUME: VolumeId = VolumeId([7; 16]);
const OTHER: VolumeId = VolumeId([8; 16]);
const CLIENT: ClientId = ClientId([5; 16]);

fn labels(pairs: &[(&str, &str)]) -> Labels {
    pairs
        .iter()
        .map(|(k, v)| ((*k).into(), (*v).into()))
        .collect()
}

fn disk_of(n: u8) -> Disk {
    Disk {
        id: DiskId([n; 16]),
        node: NodeId([n; 16]),
        path: format!("/dev/{n}"),
        data_address: "127.0.0.1:2".into(),
        capacity_bytes: 1 << 40,
        incarnation: Incarnation(1),
        labels: Labels::new(),
    }
}

fn registrations() -> Vec<Operation> {
    let mut operations = vec![Operation::InitializeCluster(ClusterId([1; 16]))];
    for n in 1..=4 {
        operations.push(Operation::RegisterNode(Node {
            id: NodeId([n; 16]),
            name: format!("node-{n}"),
            labels: labels(&[("topology.kubernetes.io/zone", "a")]),
            admin_address: "127.0.0.1:1".into(),
        }));
        operations.push(Operation::RegisterDisk(disk_of(n)));
    }
    operations.push(Operation::CreatePool(Pool {
        id: PoolId([9; 16]),
        name: "fast".into(),
        spec: PoolSpec::default(),
    }));
    operations
}

fn create(volume: VolumeId, name: &str) -> Operation {
    Operation::CreateVolume(CreateVolume {
        volume,
        name: name.into(),
        size_bytes: 64 << 20,
        pool: PoolId([9; 16]),
        replicas: 3,
        min_replicas: 2,
        groups: vec![(1..=3).map(|n| DiskId([n; 16])).collect()],
        labels: labels(&[("app", "db")]),
        created_unix_ms: 1,
    })
}

fn open() -> OpenVolume {
    OpenVolume {
        volume: VOLUME,
        client: CLIENT,
        node: NodeId([1; 16]),
        client_name: "client".into(),
        force: false,
    }
}

fn reserve(n: u8, volume: VolumeId) -> ReserveSnapshots {
    ReserveSnapshots {
        snapshots: vec![NewSnapshot {
            id: SnapshotId([n; 16]),
            name: format!("snap-{n}"),
            volume,
            labels: Labels::new(),
        }],
        group: Some(SnapshotGroup {
            id: SnapshotGroupId([n; 16]),
            name: format!("group-{n}"),
        }),
        created_unix_ms: 5,
    }
}

fn command(n: usize, operation: Operation) -> Command {
    Command {
        request: RequestKey((n as u128 + 1).to_be_bytes()),
        operation,
    }
}

/// The small cluster that commands are applied to: four nodes with a disk each, a pool and a volume.
pub fn cluster() -> State {
    let mut state = State::new();
    let operations = registrations().into_iter().chain([create(VOLUME, "one")]);
    for (n, operation) in operations.enumerate() {
        apply(&mut state, &command(1000 + n, operation)).expect("a cluster");
    }
    state
}

/// The same in use: its volume is open and has a snapshot, and a copy of that.
pub fn in_use() -> State {
    let mut state = cluster();
    let raise = Operation::RaiseLevel {
        level: level::LEVEL,
        release: level::RELEASE.into(),
    };
    let operations = operations().into_iter();
    let operations = operations.take_while(|o| !matches!(o, Operation::FlattenVolume(_)));
    for (n, operation) in std::iter::once(raise).chain(operations).enumerate() {
        let _ = apply(&mut state, &command(n, operation));
    }
    state
}

/// A new one that waits to be recovered: its nodes and disks have registered.
pub fn waiting() -> State {
    let mut state = State::new();
    let registers =
        |o: &Operation| matches!(o, Operation::RegisterNode(_) | Operation::RegisterDisk(_));
    let operations = registrations().into_iter().filter(registers);
    for (n, operation) in operations.enumerate() {
        apply(&mut state, &command(1000 + n, operation)).expect("a registration");
    }
    state
}

/// One of each kind, in an order in which most of them have an effect.
fn operations() -> Vec<Operation> {
    let (volume, client) = (VOLUME, CLIENT);
    let change = |disk: u8, state| {
        Operation::ChangeReplicas(ChangeReplicas {
            volume,
            client,
            epoch: Epoch(1),
            changes: vec![ReplicaChange {
                group: GroupIndex(0),
                disk: DiskId([disk; 16]),
                state,
                incarnation: Incarnation(5),
            }],
        })
    };
    let commit = |n: u8, holder| CommitSnapshot {
        snapshot: SnapshotId([n; 16]),
        holder,
    };
    let run = Run {
        due_unix_ms: 60_000,
        began_unix_ms: 60_001,
        ended_unix_ms: 60_002,
        outcome: Outcome::Done,
    };
    let schedule = Schedule {
        id: ScheduleId([1; 16]),
        name: "nightly".into(),
        cron: "0 3 * * *".into(),
        target: Target::Labels(labels(&[("app", "db")])),
        keep: 7,
        backup: None,
        paused: false,
        created_unix_ms: 1,
        dealt_unix_ms: 0,
        last: None,
        skipped: None,
        succeeded_unix_ms: 0,
        runs: 0,
        failures: 0,
        skips: 0,
    };
    let clone = CloneVolume {
        volume: OTHER,
        name: "clone".into(),
        size_bytes: 64 << 20,
        min_replicas: 2,
        snapshot: SnapshotId([1; 16]),
        source: Source::Snapshot(SnapshotId([1; 16])),
        labels: Labels::new(),
        created_unix_ms: 6,
    };
    let format = Format {
        state: FormatState::Formatting,
        fs_type: "ext4".into(),
    };
    let (from, to) = (DiskId([1; 16]), DiskId([4; 16]));
    let attacher = Attacher {
        name: "node-9".into(),
        labels: Labels::new(),
        address: String::new(),
    };
    vec![
        Operation::RegisterAttacher(attacher),
        Operation::PublishVolume {
            volume,
            node: "node-1".into(),
            mode: AttachMode::Exclusive,
        },
        Operation::OpenVolume(open()),
        Operation::SetVolumeFormat { volume, format },
        change(2, ReplicaState::Stale),
        Operation::BeginRebuild {
            volume,
            epoch: Epoch(2),
            replicas: vec![(GroupIndex(0), DiskId([2; 16]))],
        },
        Operation::ReserveSnapshots(reserve(1, VOLUME)),
        Operation::CommitSnapshots(vec![commit(1, Some((CLIENT, Epoch(3))))]),
        Operation::CloneVolume(clone),
        Operation::FlattenVolume(OTHER),
        Operation::CutParent {
            volume: OTHER,
            parent: metadata_raft::model::Parent {
                volume,
                number: SnapshotNumber(1),
            },
        },
        Operation::ResizeVolume {
            volume,
            size_bytes: 128 << 20,
        },
        Operation::CloseVolume {
            volume,
            client,
            epoch: Epoch(3),
            clean: true,
        },
        Operation::UnpublishVolume {
            volume,
            node: String::new(),
        },
        Operation::JoinVolume(open()),
        Operation::OpenToCare(open()),
        Operation::BeginRevert {
            volume,
            snapshot: SnapshotId([1; 16]),
        },
        Operation::OpenToRevert(open()),
        Operation::EndRevert {
            volume,
            snapshot: SnapshotId([1; 16]),
            client,
            epoch: Epoch(4),
        },
        Operation::ReserveForClone(reserve(2, VOLUME)),
        Operation::CancelSnapshots(vec![SnapshotId([2; 16])]),
        Operation::DeleteSnapshots(vec![SnapshotId([1; 16])]),
        Operation::ForgetSnapshots(vec![SnapshotId([1; 16])]),
        Operation::MoveReplica { volume, from, to },
        Operation::SetFlattenPolicy {
            pool: "fast".into(),
            policy: FlattenPolicy::Always,
        },
        Operation::UpdatePool {
            name: "fast".into(),
            spec: PoolSpec {
                failure_domain: FailureDomain::Zone,
                ..PoolSpec::default()
            },
        },
        Operation::CreateSchedule(schedule),
        Operation::RecordRun {
            schedule: ScheduleId([1; 16]),
            run,
        },
        Operation::UpdateSchedule(UpdateSchedule {
            name: "nightly".into(),
            cron: Some("0 4 * * *".into()),
            target: Some(Target::Volume(VOLUME)),
            keep: Some(3),
            now_unix_ms: 8,
        }),
        Operation::PauseSchedule {
            name: "nightly".into(),
            paused: true,
            now_unix_ms: 9,
        },
        Operation::DeleteSchedule("nightly".into()),
        Operation::SetService {
            part: Part::Disk(to),
            service: Service::Draining { to: Some(from) },
        },
        Operation::SetService {
            part: Part::Node(NodeId([4; 16])),
            service: Service::Cordoned,
        },
        Operation::ForgetGarbage(vec![(from, VOLUME)]),
        Operation::ModifyVolume(ModifyVolume {
            volume,
            limits: LimitsChange {
                read_iops: Some(1000),
                write_bytes_per_second: Some(100 << 20),
                ..LimitsChange::default()
            },
            groups: Some(vec![(1..=2).map(|n| DiskId([n; 16])).collect()]),
            min_replicas: Some(1),
            held: Some((client, Epoch(5))),
        }),
        Operation::ModifyPlaced(
            ModifyVolume {
                volume,
                limits: LimitsChange::default(),
                groups: None,
                min_replicas: None,
                held: None,
            },
            Placement::Local,
        ),
        Operation::LabelVolume(LabelVolume {
            volume,
            remove: ["tier".to_owned()].into(),
            set: labels(&[("team", "a")]),
        }),
        Operation::AdmitDisk {
            disk: disk_of(1),
            generation: 9,
            from: Some(NodeId([1; 16])),
        },
        Operation::MigrateVolume {
            volume,
            to: PoolId([9; 16]),
            now_unix_ms: 9,
        },
        Operation::EndMigration {
            volume,
            to: PoolId([9; 16]),
        },
        Operation::NoteIdle {
            volumes: vec![OTHER],
            now_unix_ms: 9,
        },
        Operation::OpenToLast(open(), Epoch(4)),
        Operation::SetAside {
            volume,
            client,
            epoch: Epoch(6),
        },
        Operation::DetachClient { volume, client },
        Operation::DeleteVolume(OTHER),
        Operation::DeleteVolume(VOLUME),
        Operation::DeletePool("fast".into()),
        Operation::RemoveDisk(to),
        Operation::RemoveNode(NodeId([4; 16])),
        create(VOLUME, "again"),
    ]
}

/// The commands of feature level 4 as an input of `raft_log`, and the state that they leave.
fn level_4() -> (Vec<u8>, State) {
    let (mut state, mut commands) = (cluster(), Vec::new());
    let (volume, from, to) = (VOLUME, DiskId([1; 16]), DiskId([4; 16]));
    let mut run = |operation: Operation| {
        let next = command(commands.len(), operation);
        apply(&mut state, &next).expect("an accepted command");
        commands.push(body(&next));
        let changed = state.volume(volume).expect("the volume");
        (changed.epoch, changed.revision)
    };
    run(Operation::RaiseLevel {
        level: model::SPLIT_LEVEL,
        release: level::RELEASE.into(),
    });
    run(Operation::OpenVolume(open()));
    let (epoch, _) = run(Operation::BeginScrubs {
        volumes: vec![volume],
        now_unix_ms: 9,
    });
    let (_, revision) = run(Operation::SaveScrub(model::SaveScrub {
        volume,
        client: CLIENT,
        epoch,
        number: 1,
        checkpoint: ScrubCheckpoint {
            sequence: 1,
            ..ScrubCheckpoint::default()
        },
    }));
    let (epoch, _) = run(Operation::SplitVolume {
        volume,
        revision,
        size_bytes: 128 << 20,
        groups: 4,
    });
    run(Operation::MoveGroups(model::MoveGroups {
        volume,
        epoch,
        groups: vec![GroupIndex(1), GroupIndex(3)],
        from,
        to,
    }));
    let (epoch, _) = run(Operation::CancelMove { volume, to });
    run(Operation::CloseVolume {
        volume,
        client: CLIENT,
        epoch,
        clean: true,
    });
    run(Operation::SetTrashRetention {
        pool: "fast".into(),
        seconds: 60,
    });
    let trash = Operation::TrashVolume {
        volume,
        now_unix_ms: 9,
    };
    run(trash.clone());
    run(Operation::RestoreVolume {
        volume,
        name: "restored".into(),
    });
    run(trash);
    run(Operation::ExpireTrash {
        volumes: vec![volume],
        now_unix_ms: 10,
    });
    ([&[2][..], &join(&commands)].concat(), state)
}

fn body<T: serde::Serialize>(value: &T) -> Vec<u8> {
    codec::encode(value).expect("a value").split_off(5)
}

/// Of the target.
pub fn raft_log() -> Vec<Vec<u8>> {
    let commands: Vec<Vec<u8>> = operations()
        .into_iter()
        .enumerate()
        .map(|(n, operation)| body(&command(n, operation)))
        .collect();
    let mut seeds = vec![
        level_4().0,
        [&[2][..], &join(&commands)].concat(),
        [&[2][..], &join(commands.iter().take(10))].concat(),
        [&[1][..], &body(&Vote::new(3, 1))].concat(),
        [&[1][..], &body(&SnapshotMeta::default())].concat(),
        [&[1][..], &body(&None::<LogId>)].concat(),
        [
            &[0][..],
            &codec::encode(&command(1, create(OTHER, "two"))).expect("a value"),
        ]
        .concat(),
    ];
    // An entry: its term and node, its index, then a normal payload (variant 1).
    for one in &commands {
        seeds.push([&[1, 1, 1, 7, 1][..], one].concat());
    }
    seeds
}

/// Records that follow each other, without their frames.
fn unframed(mut rest: &[u8]) -> Vec<Vec<u8>> {
    let mut out = Vec::new();
    while let Some((length, after)) = rest.split_first_chunk::<4>() {
        let (record, after) = after.split_at(u32::from_le_bytes(*length) as usize);
        out.push(record.to_vec());
        rest = after;
    }
    out
}

/// Records of an image, without its frame.
fn records(image: &[u8]) -> Vec<Vec<u8>> {
    let mut out = unframed(&image[4..]);
    // The end is put there again.
    out.pop();
    out
}

/// Of the target.
pub fn recovery() -> Vec<Vec<u8>> {
    let mut state = cluster();
    let mut seeds = Vec::new();
    for (n, operation) in operations().into_iter().enumerate() {
        let _ = apply(&mut state, &command(n, operation));
        if n % 8 != 7 {
            continue;
        }
        let steps = model::recovery::steps(&waiting(), &state).expect("steps");
        let parts = steps.iter().flat_map(|step| {
            let mut parts = unframed(&step.records);
            parts.push(Vec::new());
            parts
        });
        let parts = join(parts);
        seeds.extend([0, 1].map(|form| [&[form][..], &parts].concat()));
    }
    let mut described = Vec::new();
    crate::seeds::format::descriptor().encode(&mut described);
    let replica = |disk: u8| [&[disk, 2, 7][..], &described].concat();
    seeds.push([&[2][..], &join([replica(3)])].concat());
    seeds.push([&[2][..], &join((0..5).map(replica))].concat());
    let list = DiskReplicas {
        disk: Some(DiskInfo {
            disk_id: vec![4; 16],
            cluster_id: vec![1; 16],
            ..DiskInfo::default()
        }),
        replicas: vec![ReplicaInfo {
            descriptor: described,
            ..ReplicaInfo::default()
        }],
    };
    let file = replica_list::encode(&list);
    // As it is, and without what the target puts there.
    seeds.push([&[3][..], &file].concat());
    seeds.push([&[3][..], &file[12..]].concat());
    seeds
}

/// Of the target.
pub fn metadata_snapshot() -> Vec<Vec<u8>> {
    let mut state = cluster();
    let mut seeds = Vec::new();
    let mut image = Vec::new();
    for (n, operation) in operations().into_iter().enumerate() {
        let _ = apply(&mut state, &command(n, operation));
        if n % 4 == 0 || n > 32 {
            image.clear();
            state.write_image(&mut image).expect("an image");
            let framed = join(records(&image));
            seeds.push([&[2 | 3 << 2][..], &framed].concat());
            if n == 0 {
                // Older forms differ in the volumes; nodes, disks and pools are the same.
                seeds.push(
                    [
                        &[2 | 1 << 2][..],
                        &join(records(&image).into_iter().take(8)),
                    ]
                    .concat(),
                );
                seeds.push(
                    [
                        &[2 | 2 << 2][..],
                        &join(records(&image).into_iter().take(8)),
                    ]
                    .concat(),
                );
                seeds.push([&[0][..], &image].concat());
            }
        }
    }
    let meta = codec::encode(&SnapshotMeta::default()).expect("a meta");
    let file = [
        b"ASHMSNP1",
        &(meta.len() as u32).to_le_bytes()[..],
        &meta,
        &image,
    ]
    .concat();
    seeds.push([&[1][..], &file].concat());
    image.clear();
    level_4().1.write_image(&mut image).expect("an image");
    seeds.push([&[2 | 3 << 2][..], &join(records(&image))].concat());
    seeds
}

#[test]
fn the_commands_of_level_4_are_accepted_and_pass_the_target() {
    let fuzz = crate::targets::named("raft_log").expect("the target");
    fuzz(&level_4().0);
}
