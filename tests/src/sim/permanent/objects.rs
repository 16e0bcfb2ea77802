//! Stored objects: how each kind is created before the faults, and used after them. Both go through
//! the metadata service, as the CLI and the CSI driver do.

use ashlar_platform::random::request_id;
use ashlar_proto::ids::{MirrorId, PointId, SnapshotId, SnapshotNumber, VolumeId};
use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::rpc::metadata::advance_mirror_request::Step;
use ashlar_proto::rpc::metadata::create_volume_request::Source;
use ashlar_proto::unstable::affinity;
use nbd_client::engine::{ClientError, SnapshotSource};

use super::clients::Mode;
use super::ledger::Ledger;
use super::plan::{ObjectKind, Plan};
use super::recovery;
use super::users::{COLD, HOT, Io, PAGE, Peer, User};
use super::world::{SMALL_DISK_BYTES, World, rpc};
use crate::sim::client::client_id;

const VOLUME_BYTES: u64 = 8 << 20;
const POOL: &str = "pool";
const WEEK_SECONDS: u64 = 7 * 24 * 3600;
/// Time for the nodes to register, and for a snapshot to be deleted.
const LIMIT_MS: u64 = 120_000;

/// Data that must survive.
pub(super) struct Object {
    /// Its volume's name, which begins with its kind.
    pub name: String,
    pub volume: VolumeId,
    /// Set if the data is that of a snapshot.
    pub snapshot: Option<(SnapshotId, SnapshotSource)>,
    pub ledger: Ledger,
    pub user: User,
    /// Set for multi-attach.
    pub peer: Option<Peer>,
    /// Whether an application expects it to stay attached.
    pub is_in_use: bool,
    is_trashed: bool,
    /// A fault took its last intact current replica, so it need not recover.
    pub is_lost: bool,
}

impl Object {
    /// How its user opens it.
    pub fn mode(&self) -> Mode {
        match (self.snapshot, self.peer) {
            (Some((id, source)), _) => Mode::Snapshot(id, source),
            (None, Some(_)) => Mode::Shared,
            (None, None) => Mode::Exclusive,
        }
    }

    /// The layer in which a disk has its data.
    pub fn layer(&self) -> SnapshotNumber {
        (self.snapshot).map_or(SnapshotNumber::HEAD, |(_, s)| {
            SnapshotNumber(s.number.0 - 1)
        })
    }
}

/// Creates the pool and the planned objects.
pub(super) fn create_all(world: &mut World, plan: &Plan) -> Result<(), String> {
    let nodes = plan.nodes as usize;
    world.run_until(LIMIT_MS, |w| w.with_state(|s| s.disks().count() == nodes))?;
    let pool = pb::CreatePoolRequest {
        request_id: request_id(),
        name: POOL.to_owned(),
        spec: Some(pb::PoolSpec::default()),
    };
    world.operate("create the pool", rpc!(world.link, create_pool, pool))?;
    world.work_for(1_000)?;
    for (number, &(kind, replicas)) in plan.objects.iter().enumerate() {
        let name = format!("{kind:?}-{number}").to_lowercase();
        create(world, kind, name, replicas)?;
    }
    Ok(())
}

/// Puts the visible volumes into one anti-affinity set.
pub(super) fn join_one_set(world: &mut World) -> Result<(), String> {
    let volumes: Vec<VolumeId> = world.with_state(|state| {
        let visible = state.volumes().filter(|volume| !volume.hidden);
        visible.map(|volume| volume.id).collect()
    });
    for volume in volumes {
        let request = pb::SetVolumeLabelsRequest {
            request_id: request_id(),
            volume_id: volume.to_vec(),
            set: [(affinity::SET.to_owned(), "set".to_owned())].into(),
            remove: Vec::new(),
        };
        world.operate("label", rpc!(world.link, set_volume_labels, request))?;
    }
    Ok(())
}

fn create(world: &mut World, kind: ObjectKind, name: String, replicas: u32) -> Result<(), String> {
    if kind == ObjectKind::Standby {
        return create_standby(world, name);
    }
    let request = pb::CreateVolumeRequest {
        name: match kind {
            ObjectKind::Clone | ObjectKind::Family => format!("parent-of-{name}"),
            _ => name.clone(),
        },
        size_bytes: VOLUME_BYTES,
        replicas,
        groups: world.cluster.rng.between(1, 2) as u32,
        ..pb::CreateVolumeRequest::default()
    };
    let index = create_volume(world, request)?;
    if kind == ObjectKind::Shared {
        return share(world, index);
    }
    if kind == ObjectKind::Published {
        let node_name = world.daemons.get(&world.user_node).map(|d| d.name.clone());
        let request = pb::PublishVolumeRequest {
            request_id: request_id(),
            volume_id: world.objects[index].volume.to_vec(),
            node_name: node_name.unwrap_or_default(),
            mode: pb::AttachMode::Exclusive.into(),
        };
        world.operate("publish", rpc!(world.link, publish_volume, request))?;
    }
    fill(world, index, Mode::Exclusive)?;
    if kind == ObjectKind::Family && world.cluster.setup.disk_bytes > SMALL_DISK_BYTES {
        // More than a clone ever writes, so that the sharing oracle sees a copy.
        let (first, count) = (8 * PAGE, 12 * PAGE);
        world.perform(index, Io::Write { first, count })?;
        world.perform(index, Io::Flush)?;
    }
    if kind == ObjectKind::Attached {
        world.objects[index].is_in_use = true;
        return Ok(());
    }
    world.close(index)?;
    match kind {
        ObjectKind::Trashed => {
            world.objects[index].is_trashed = true;
            delete_volume(world, index, WEEK_SECONDS)
        }
        ObjectKind::Snapshot => {
            world.objects[index].snapshot = Some(take_snapshot(world, index)?);
            delete_volume(world, index, 0)
        }
        ObjectKind::Clone => create_clones(world, index, &[name]),
        ObjectKind::Family => {
            create_clones(world, index, &[format!("{name}-a"), format!("{name}-b")])?;
            create_clones(world, world.objects.len() - 1, &[format!("{name}-c")])
        }
        _ => Ok(()),
    }
}

/// Creates a volume, and returns the index of its object.
pub(super) fn create_volume(
    world: &mut World,
    mut request: pb::CreateVolumeRequest,
) -> Result<usize, String> {
    request.request_id = request_id();
    let what = format!("create {}", request.name);
    let volume = world.operate(&what, rpc!(world.link, create_volume, request))?;
    let id = VolumeId::from_slice(&volume.volume_id).unwrap_or_default();
    Ok(add_object(world, volume.name, id))
}

fn add_object(world: &mut World, name: String, volume: VolumeId) -> usize {
    world.objects.push(Object {
        name,
        volume,
        snapshot: None,
        ledger: Ledger::default(),
        user: User::default(),
        peer: None,
        is_in_use: false,
        is_trashed: false,
        is_lost: false,
    });
    world.objects.len() - 1
}

/// Opens an object, and writes and flushes its two pages.
fn fill(world: &mut World, index: usize, mode: Mode) -> Result<(), String> {
    world.open(index, mode)?;
    for first in [COLD, HOT] {
        world.perform(index, Io::Write { first, count: PAGE })?;
    }
    world.perform(index, Io::Flush)
}

fn delete_volume(world: &mut World, index: usize, trash_seconds: u64) -> Result<(), String> {
    let retention = pb::SetTrashRetentionRequest {
        request_id: request_id(),
        pool: POOL.to_owned(),
        seconds: trash_seconds,
    };
    let retention = rpc!(world.link, set_trash_retention, retention);
    world.operate("set the trash retention", retention)?;
    let request = pb::DeleteVolumeRequest {
        request_id: request_id(),
        volume_id: world.objects[index].volume.to_vec(),
    };
    let what = format!("delete {}", world.objects[index].name);
    let deleted = world.operate(&what, rpc!(world.link, delete_volume, request));
    deleted.map(drop)
}

fn take_snapshot(world: &mut World, index: usize) -> Result<(SnapshotId, SnapshotSource), String> {
    let object = &world.objects[index];
    let request = pb::CreateSnapshotsRequest {
        request_id: request_id(),
        items: vec![pb::CreateSnapshotItem {
            name: format!("{}-at-{}", object.name, world.next_stamp),
            volume_id: object.volume.to_vec(),
            ..pb::CreateSnapshotItem::default()
        }],
        ..pb::CreateSnapshotsRequest::default()
    };
    let what = format!("snapshot {}", object.name);
    let mut taken = world.operate(&what, rpc!(world.link, create_snapshots, request))?;
    Ok(source_of(&taken.snapshots.pop().unwrap_or_default()))
}

fn source_of(snapshot: &pb::Snapshot) -> (SnapshotId, SnapshotSource) {
    let source = SnapshotSource {
        number: SnapshotNumber(snapshot.number),
        size_bytes: snapshot.size_bytes,
    };
    let id = SnapshotId::from_slice(&snapshot.snapshot_id).unwrap_or_default();
    (id, source)
}

fn delete_snapshot(world: &mut World, snapshot: SnapshotId) -> Result<(), String> {
    let request = pb::DeleteSnapshotsRequest {
        request_id: request_id(),
        snapshot_ids: vec![snapshot.to_vec()],
    };
    let deletion = rpc!(world.link, delete_snapshots, request);
    world.operate("delete a snapshot", deletion).map(drop)
}

/// Attaches a volume on two nodes, and writes through both clients. Either may be the primary.
fn share(world: &mut World, index: usize) -> Result<(), String> {
    let others: Vec<u32> = world
        .daemons
        .keys()
        .copied()
        .filter(|host| *host != world.user_node)
        .collect();
    let node = *world.cluster.rng.pick(&others).ok_or("no second node")?;
    if world.cluster.rng.chance(1, 3) {
        world.open(index, Mode::Shared)?;
    }
    let client = world.attach(world.objects[index].volume, node, Mode::Shared);
    let own = world.objects[index].user.client.replace(client);
    fill(world, index, Mode::Shared)?;
    let object = &mut world.objects[index];
    (object.user.client, object.peer) = (own, Some(Peer { client, node }));
    object.is_in_use = true;
    world.open(index, Mode::Shared)
}

/// Clones a snapshot of `parent`, and writes to the clone.
fn create_clone(
    world: &mut World,
    parent: usize,
    snapshot: SnapshotId,
    name: String,
) -> Result<(), String> {
    let request = pb::CreateVolumeRequest {
        name,
        source: Some(Source::SnapshotId(snapshot.to_vec())),
        ..pb::CreateVolumeRequest::default()
    };
    let source = world.objects[parent].volume;
    let is_moving = |w: &World| w.with_state(|s| s.volume(source).is_some_and(|v| v.is_moving()));
    let index = loop {
        match create_volume(world, request.clone()) {
            // Small disks are rebalanced even before a fault, and C6 can reject a clone meanwhile.
            Err(_) if is_moving(world) && world.run_until(LIMIT_MS, |w| !is_moving(w))? => {}
            created => break created?,
        }
    };
    world.objects[index].ledger = world.objects[parent].ledger.clone();
    world.open(index, Mode::Exclusive)?;
    let (first, count) = (HOT, 1);
    world.perform(index, Io::Write { first, count })?;
    world.perform(index, Io::Flush)?;
    match world.cluster.rng.coin() {
        true => world.objects[index].is_in_use = true,
        false => world.close(index)?,
    }
    Ok(())
}

/// Clones a volume. The parent stays, or is left only as the snapshot, or only as what the clones
/// inherit.
fn create_clones(world: &mut World, parent: usize, names: &[String]) -> Result<(), String> {
    let snapshot = take_snapshot(world, parent)?;
    for name in names {
        create_clone(world, parent, snapshot.0, name.clone())?;
    }
    let fate = world.cluster.rng.below(3);
    if fate > 0 {
        world.objects[parent].is_in_use = false;
        world.close(parent)?;
        world.objects[parent].snapshot = Some(snapshot);
        delete_volume(world, parent, 0)?;
    }
    if fate > 1 {
        delete_snapshot(world, snapshot.0)?;
        world.objects.remove(parent);
    }
    Ok(())
}

/// Adopts a mirror and receives its first point, as a mirror worker does.
fn create_standby(world: &mut World, name: String) -> Result<(), String> {
    let (mirror, volume) = (
        MirrorId::generate(),
        VolumeId([world.launcher.next_host() as u8; 16]),
    );
    let settings = Some(pb::MirrorSettings {
        interval_seconds: 3600,
        ..pb::MirrorSettings::default()
    });
    let request = pb::AdoptMirrorRequest {
        request_id: request_id(),
        mirror_id: mirror.to_vec(),
        name: name.clone(),
        settings,
        volumes: vec![pb::StandbyVolume {
            volume_id: volume.to_vec(),
            name: name.clone(),
            size_bytes: VOLUME_BYTES,
            ..pb::StandbyVolume::default()
        }],
    };
    world.operate("adopt a mirror", rpc!(world.link, adopt_mirror, request))?;
    let index = add_object(world, name, volume);
    let advance = |world: &mut World, step| {
        let request = pb::AdvanceMirrorRequest {
            mirror_id: mirror.to_vec(),
            step: Some(step),
        };
        world.operate(
            "advance a mirror",
            rpc!(world.link, advance_mirror, request),
        )
    };
    let created = world.with_state(|s| s.volume(volume).map(|v| v.created_unix_ms));
    let point = pb::MirrorPoint {
        point_id: PointId::generate().to_vec(),
        created_unix_ms: created.unwrap_or_default(),
        snapshots: vec![pb::MirrorSnapshot::default()],
        ..pb::MirrorPoint::default()
    };
    let peer = Some(pb::MirrorSummary {
        role: pb::MirrorRole::Primary.into(),
        settings,
        points: vec![point.clone()],
        ..pb::MirrorSummary::default()
    });
    let observed = advance(world, Step::Observe(pb::MirrorObservation { peer }))?;
    let worker = client_id(world.launcher.next_host()).to_vec();
    let attempt = pb::MirrorAttempt {
        client_id: worker.clone(),
        attempt: observed.attempt,
        point: Some(point),
        volumes: Vec::new(),
        defers_zeros: true,
    };
    advance(world, Step::Begin(attempt))?;
    fill(world, index, Mode::Standby)?;
    world.close(index)?;
    let checkpoint = pb::MirrorCheckpoint {
        client_id: worker,
        position: Some(pb::MirrorPosition {
            volume: 1,
            offset: 0,
        }),
        bytes: 0,
    };
    advance(world, Step::Checkpoint(checkpoint))?;
    let received = advance(world, Step::TakePoint(pb::MirrorTakePoint {}))?;
    let mut snapshots = received.points.into_iter().flat_map(|p| p.snapshots);
    let request = pb::GetSnapshotRequest {
        snapshot_id: snapshots.next().unwrap_or_default().snapshot_id,
        ..pb::GetSnapshotRequest::default()
    };
    let snapshot = world.operate("get a point", rpc!(world.link, get_snapshot, request))?;
    world.objects[index].snapshot = Some(source_of(&snapshot));
    Ok(())
}

/// Uses every object that must have recovered, and then a new volume.
pub(super) fn use_all(world: &mut World) -> Result<(), String> {
    for index in 0..world.objects.len() {
        if !world.objects[index].is_lost
            && let Err(violation) = use_object(world, index)
        {
            world.violation(violation);
        }
    }
    if let Err(violation) = use_new_volume(world) {
        world.violation(violation);
    }
    Ok(())
}

fn use_object(world: &mut World, index: usize) -> Result<(), String> {
    let object = &world.objects[index];
    let snapshot = object.snapshot;
    if object.is_trashed {
        let request = pb::RestoreVolumeRequest {
            request_id: request_id(),
            volume_id: object.volume.to_vec(),
            name: String::new(),
        };
        let what = format!("restore {}", object.name);
        world.operate(&what, rpc!(world.link, restore_volume, request))?;
    }
    world.open(index, world.objects[index].mode())?;
    let flushed = world.objects[index].ledger.flushed();
    for run in flushed.chunk_by(|a, b| a + 1 == *b) {
        let (first, count) = (run[0], run.len() as u64);
        world.perform(index, Io::Read { first, count })?;
    }
    if snapshot.is_some() {
        return Ok(());
    }
    // The first flush may report that a power cut took unflushed writes.
    world.attempt(index, Io::Flush)?;
    let (first, count) = (HOT, 1);
    let write = Io::Write { first, count };
    let is_refused = world.attempt(index, write)? == Some(ClientError::NoSpace);
    if is_refused && recovery::may_lack_space(world, world.objects[index].volume) {
        return Ok(());
    }
    world.perform(index, write)?;
    world.perform(index, Io::Flush)
}

/// A volume can be created and written, and its snapshots come and go.
fn use_new_volume(world: &mut World) -> Result<(), String> {
    let request = pb::CreateVolumeRequest {
        name: "new".to_owned(),
        // Placement rightly refuses a replica that only a full disk could take.
        replicas: if world.full.is_empty() { 3 } else { 2 },
        size_bytes: VOLUME_BYTES,
        ..pb::CreateVolumeRequest::default()
    };
    let index = create_volume(world, request)?;
    fill(world, index, Mode::Exclusive)?;
    let is_volume = |o: &Object| !o.is_lost && o.snapshot.is_none() && world.is_idle(o);
    let index = world.objects.iter().position(is_volume).unwrap_or(index);
    let (snapshot, _) = take_snapshot(world, index)?;
    delete_snapshot(world, snapshot)?;
    let is_gone = |w: &World| w.with_state(|state| state.snapshots().get(snapshot).is_none());
    match world.run_until(LIMIT_MS, is_gone)? {
        true => Ok(()),
        false => Err("liveness: a deleted snapshot is never removed".to_owned()),
    }
}
