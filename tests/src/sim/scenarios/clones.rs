//! Clones (C1-C7). A volume is written, snapshotted and cloned, and the run then uses the clone.
//!
//! - The earlier writes enter the history as flushed, so the oracle checks inherited data too.
//! - The source is written after its snapshot, which the clone must not show.
//! - A replica of the source may be stale, with missing and unacknowledged blocks, or be moving.
//! - Nodes flatten at random times.
//! - At the end the oldest snapshot is cloned, and each replica of that clone must match it.

use std::collections::BTreeMap;

use ashlar_platform::sim::Rng;
use ashlar_proto::descriptor::Parent;
use ashlar_proto::ids::{
    BLOCK_SIZE, BLOCKS_PER_CHUNK, BlockRange, CHUNK_SIZE, ChunkIndex, ClientId, DiskId, Epoch,
    GroupIndex, Incarnation, NodeId, ReplicaState, SnapshotId, SnapshotNumber, Version, VolumeId,
};
use ashlar_proto::wire::{
    BlockInfo, BlockState, Fence, FenceLink, Flush, Read, ReplyBody, RequestBody, Trim, Write,
};
use bytes::Bytes;
use metadata_raft::model::{
    ChangeReplicas, CloneVolume, CommitSnapshot, NewSnapshot, OpenVolume, Operation, Replica,
    ReplicaChange, ReserveSnapshots, Source,
};
use storage_daemon::engine::{AdminRequest, EngineEvent};

use crate::sim::cluster::Cluster;
use crate::sim::history::{Kind, OperationId, Outcome, SECTORS_PER_BLOCK, Value, decode, stamped};
use crate::sim::metadata::{Metadata, VOLUME, disk_id, node_of};
use crate::sim::node::Backend;
use crate::sim::oracle::convergence::{ask, ask_of};
use crate::sim::scenarios::snapshots::Taken;

/// The volume that was cloned.
pub(in crate::sim) const ORIGIN: VolumeId = VolumeId([0x71; 16]);
const SNAPSHOT: SnapshotId = SnapshotId([0x72; 16]);
const WRITER: ClientId = ClientId([0x73; 16]);
/// The clone that is made in the end.
const COPY: VolumeId = VolumeId([0x75; 16]);
/// Blocks of one read of it.
const READ_BLOCKS: u16 = 64;
/// Operations that no history knows.
const NOBODY: OperationId = OperationId(u32::MAX - 7);

/// What the snapshot shows, by (chunk, block): whose data, or none.
pub(in crate::sim) type Image = BTreeMap<(u32, u32), OperationId>;

impl Metadata {
    /// The writer opens a volume for the first time, and says that its replicas are made.
    fn open_first(
        &mut self,
        id: VolumeId,
        incarnations: &[(DiskId, Incarnation)],
        stale: Option<DiskId>,
    ) {
        self.must(Operation::OpenVolume(OpenVolume {
            volume: id,
            client: WRITER,
            node: NodeId::NIL,
            client_name: "writer".to_owned(),
            force: false,
        }));
        let Some(volume) = self.state().volume(id).cloned() else {
            return;
        };
        let mut changes = Vec::new();
        for (group, replicas) in volume.groups.iter().enumerate() {
            for replica in replicas {
                let known = incarnations.iter().find(|(d, _)| *d == replica.disk);
                let change = |state| ReplicaChange {
                    group: GroupIndex(group as u32),
                    disk: replica.disk,
                    state,
                    incarnation: known.map_or(Incarnation(0), |(_, i)| *i),
                };
                changes.push(change(ReplicaState::InSync));
                if Some(replica.disk) == stale {
                    // It was whole: clones inherit there.
                    changes.push(change(ReplicaState::Stale));
                }
            }
        }
        self.must(Operation::ChangeReplicas(ChangeReplicas {
            volume: id,
            client: WRITER,
            epoch: volume.epoch,
            changes,
        }));
    }

    /// A replica of the first group goes to the disk that has none of it. That may be in sync in the other group.
    fn move_origin(&mut self) -> DiskId {
        let to = disk_id(3);
        self.must(Operation::MoveReplica {
            volume: ORIGIN,
            from: disk_id(1),
            to,
        });
        to
    }

    fn snapshot_origin(&mut self) {
        self.must(Operation::CloseVolume {
            volume: ORIGIN,
            client: WRITER,
            epoch: self.volume().epoch,
            clean: true,
        });
        self.must(Operation::ReserveSnapshots(ReserveSnapshots {
            snapshots: vec![NewSnapshot {
                id: SNAPSHOT,
                name: "origin".to_owned(),
                volume: ORIGIN,
                labels: Default::default(),
            }],
            group: None,
            created_unix_ms: 1,
        }));
        self.must(Operation::CommitSnapshots(vec![CommitSnapshot {
            snapshot: SNAPSHOT,
            holder: None,
        }]));
    }

    fn clone_snapshot(&mut self, snapshot: SnapshotId, size_bytes: u64, volume: VolumeId) {
        let min_replicas = self.volume().min_replicas;
        self.must(Operation::CloneVolume(CloneVolume {
            volume,
            name: format!("clone-{snapshot}"),
            size_bytes,
            min_replicas,
            snapshot,
            source: Source::Snapshot(snapshot),
            labels: Default::default(),
            created_unix_ms: 1,
        }));
    }
}

/// One update of the origin.
struct Update {
    range: BlockRange,
    /// `None`: a trim.
    by: Option<OperationId>,
    version: Version,
    snapshot: SnapshotNumber,
}

impl Update {
    fn body(&self) -> RequestBody {
        let range = self.range;
        let Some(by) = self.by else {
            return RequestBody::Trim(Trim {
                range,
                snapshot: self.snapshot,
                version: self.version,
                durable: false,
            });
        };
        let first = first_sector(range);
        let data = stamped(by, first, u64::from(range.count) * SECTORS_PER_BLOCK);
        RequestBody::Write(Write {
            range,
            snapshot: self.snapshot,
            version: self.version,
            durable: false,
            checksums: data.chunks(BLOCK_SIZE).map(crc32c::crc32c).collect(),
            data: [Bytes::from(data)].into_iter().collect(),
        })
    }
}

fn first_sector(range: BlockRange) -> u64 {
    let block = u64::from(range.chunk.0) * u64::from(BLOCKS_PER_CHUNK) + u64::from(range.first);
    block * SECTORS_PER_BLOCK
}

/// Writes the origin, takes its snapshot, and clones it.
pub(in crate::sim) fn prepare(cluster: &mut Cluster, rng: &mut Rng) -> Result<(), String> {
    cluster.run_until(cluster.in_ms(50));
    let volume = cluster.metadata.volume().clone();
    let disks = volume.disks();
    let may_be_stale = volume.replicas > 2 && rng.chance(1, 3);
    let stale = rng.pick(&disks).copied().filter(|_| may_be_stale);
    let incarnations = incarnations(cluster, &disks);
    cluster.metadata.open_first(ORIGIN, &incarnations, stale);
    let moves = volume.replicas == 2 && rng.coin();
    let stale = stale.or_else(|| moves.then(|| cluster.metadata.move_origin()));
    let volume = cluster.metadata.volume().clone();
    let disks = volume.disks();
    let epoch = volume.epoch;
    let updates = updates(cluster, rng, epoch);
    cluster.audits += 1;
    for disk in &disks {
        ask(cluster, node_of(*disk), None)?;
    }
    for disk in &disks {
        let node = node_of(*disk);
        let fence = Fence {
            create: true,
            rebuild_epoch: Epoch(0),
            link: None,
        };
        ask_of(cluster, node, (ORIGIN, epoch), RequestBody::Fence(fence))?;
        for update in &updates {
            let group = &volume.groups[update.range.chunk.0 as usize % volume.groups.len()];
            let here = group.iter().any(|r| r.disk == *disk);
            let in_sync = |r: &Replica| r.disk == *disk && r.state == ReplicaState::InSync;
            let behind = Some(*disk) == stale && !group.iter().any(in_sync);
            let missed = behind && rng.chance(1, 3);
            if here && !missed {
                ask_of(cluster, node, (ORIGIN, epoch), update.body())?;
            }
            if here && behind && rng.chance(1, 6) {
                // Sent by somebody who never got it acknowledged.
                let stray = Update {
                    by: Some(NOBODY),
                    version: Version::new(epoch.0, 1_000_000 + update.version.sequence.0),
                    ..*update
                };
                ask_of(cluster, node, (ORIGIN, epoch), stray.body())?;
            }
        }
        let flush = Flush {
            watermark: Version::new(epoch.0, updates.len() as u64),
            forget_below: Version::ZERO,
        };
        ask_of(cluster, node, (ORIGIN, epoch), RequestBody::Flush(flush))?;
    }
    cluster.metadata.snapshot_origin();
    let layers = cluster.metadata.volume().layers.clone();
    for disk in &disks {
        let node = node_of(*disk);
        if Some(*disk) != stale {
            let layers = RequestBody::Layers(layers.clone());
            ask_of(cluster, node, (ORIGIN, epoch), layers)?;
        }
        for update in updates.iter().filter(|_| rng.chance(1, 2)) {
            let group = &volume.groups[update.range.chunk.0 as usize % volume.groups.len()];
            if group.iter().any(|r| r.disk == *disk) {
                let later = Update {
                    by: Some(NOBODY),
                    version: Version::new(epoch.0, 2_000_000 + update.version.sequence.0),
                    snapshot: SnapshotNumber(1),
                    ..*update
                };
                ask_of(cluster, node, (ORIGIN, epoch), later.body())?;
            }
        }
    }
    cluster.origin = image(&updates);
    let size_bytes = cluster.metadata.volume().size_bytes;
    let metadata = &mut cluster.metadata;
    metadata.clone_snapshot(SNAPSHOT, size_bytes, VOLUME);
    metadata.is_cloned();
    cluster.metadata_changed();
    Ok(())
}

fn incarnations(cluster: &Cluster, disks: &[DiskId]) -> Vec<(DiskId, Incarnation)> {
    let of = |disk: &DiskId| cluster.nodes.get(&node_of(*disk))?.incarnation();
    let known = disks.iter().filter_map(|disk| Some((*disk, of(disk)?)));
    known.collect()
}

/// Updates of what the workload may touch, done and flushed as far as the history knows.
fn updates(cluster: &mut Cluster, rng: &mut Rng, epoch: Epoch) -> Vec<Update> {
    let mut updates: Vec<Update> = Vec::new();
    let per_chunk = u64::from(BLOCKS_PER_CHUNK);
    // The origin does not grow.
    let blocks = cluster.setup.shape.size_bytes / BLOCK_SIZE as u64;
    for (first, count) in cluster.workload.everything() {
        let (mut block, end) = (first.div_ceil(8), ((first + count) / 8).min(blocks));
        while block < end {
            let left = (end - block).min(per_chunk - block % per_chunk);
            let count = rng.between(1, 20).min(left);
            let range = BlockRange {
                chunk: ChunkIndex((block / per_chunk) as u32),
                first: (block % per_chunk) as u16,
                count: count as u16,
            };
            block += count;
            if rng.chance(1, 4) {
                continue;
            }
            let kinds: &[Kind] = if rng.chance(1, 5) {
                &[Kind::Write, Kind::Zero]
            } else {
                &[Kind::Write]
            };
            for kind in kinds {
                let (start, sectors) = (first_sector(range), count * SECTORS_PER_BLOCK);
                let id = done(cluster, *kind, start, sectors);
                updates.push(Update {
                    range,
                    by: (*kind == Kind::Write).then_some(id),
                    version: Version::new(epoch.0, updates.len() as u64 + 1),
                    snapshot: SnapshotNumber(0),
                });
            }
        }
    }
    done(cluster, Kind::Flush, 0, 0);
    updates
}

fn done(cluster: &mut Cluster, kind: Kind, first: u64, count: u64) -> OperationId {
    cluster.run_until(ashlar_platform::clock::Time(cluster.now().0 + 1));
    let at = cluster.now();
    let id = cluster.history.begin(1, kind, first, count, false, at);
    if let Some(operation) = cluster.history.operations.get_mut(id.0 as usize) {
        operation.outcome = Outcome::Done(at);
    }
    id
}

fn image(updates: &[Update]) -> Image {
    let mut image = Image::new();
    for update in updates {
        for block in update.range.blocks() {
            let at = (update.range.chunk.0, u32::from(block));
            match update.by {
                Some(by) => drop(image.insert(at, by)),
                None => drop(image.remove(&at)),
            }
        }
    }
    image
}

/// Now and then a node is told to flatten (C7).
pub(in crate::sim) fn order_flatten(cluster: &mut Cluster, node: u32) {
    if cluster.setup.clones && cluster.rng.chance(1, 16) {
        cluster.tell(|| format!("n{node} is told to flatten"));
        let request = AdminRequest::Flatten {
            volume: VOLUME,
            asked: true,
        };
        cluster.engine(node, EngineEvent::Admin { tag: 0, request });
    }
}

/// The origin's snapshot, on the nodes that had it whole, shows what it showed.
pub(in crate::sim) fn read_back(cluster: &mut Cluster) -> Result<(), String> {
    let Some(origin) = cluster.metadata.origin() else {
        return Ok(());
    };
    for ((chunk, block), by) in cluster.origin.clone() {
        let group = &origin.groups[chunk as usize % origin.groups.len()];
        let whole = group.iter().filter(|r| r.state == ReplicaState::InSync);
        for node in whole.map(|r| node_of(r.disk)) {
            if cluster.nodes.get(&node).is_some_and(|n| n.damaged) {
                // Its replica claims nothing: whoever opens the origin next has it rebuilt.
                continue;
            }
            let range = BlockRange {
                chunk: ChunkIndex(chunk),
                first: block as u16,
                count: 1,
            };
            let read = Read {
                range,
                snapshot: SnapshotNumber(0),
                exact_layer: false,
            };
            let body = RequestBody::Read(read);
            let reply = match ask_of(cluster, node, (ORIGIN, origin.epoch), body)? {
                ReplyBody::Read(reply) => reply,
                other => return Err(format!("node {node} answers Read with {other:?}")),
            };
            let state = reply.blocks.first().map(|b| b.state);
            if state == Some(BlockState::Bad) && cluster.errors_allowed {
                continue;
            }
            let data: Vec<u8> = reply.data.concat();
            let values: Vec<Value> = data
                .chunks(512)
                .zip(first_sector(range)..)
                .map(|(bytes, at)| decode(at, bytes))
                .collect();
            if values != vec![Value::Written(by); SECTORS_PER_BLOCK as usize] {
                return Err(format!(
                    "the origin's snapshot shows {state:?} {values:?} on node {node} at chunk {chunk} block {block}, written by {by:?}"
                ));
            }
        }
    }
    Ok(())
}

/// Clones the oldest snapshot, and compares.
pub(in crate::sim) fn check(cluster: &mut Cluster) -> Result<(), String> {
    let oldest = cluster.metadata.snapshots.live.first().copied();
    // The reference store knows no links.
    let Some(taken) = oldest.filter(|_| cluster.setup.backend == Backend::Disk) else {
        return Ok(());
    };
    let incarnations = incarnations(cluster, &cluster.metadata.volume().disks());
    let metadata = &mut cluster.metadata;
    metadata.clone_snapshot(taken.id, taken.size_bytes, COPY);
    metadata.open_first(COPY, &incarnations, None);
    let copy = metadata.state().volume(COPY).cloned().ok_or("no clone")?;
    let at = (COPY, copy.epoch);
    // As its first holder does: every replica is in sync.
    let fence = Fence {
        create: true,
        rebuild_epoch: Epoch(0),
        link: Some(FenceLink {
            parent: Parent {
                volume: VOLUME,
                number: taken.number,
            },
            required: true,
            whole: true,
            floor: Default::default(),
        }),
    };
    cluster.audits += 1;
    for node in copy.disks().into_iter().map(node_of) {
        ask(cluster, node, None)?;
        ask_of(cluster, node, at, RequestBody::Fence(fence))?;
        ask_of(cluster, node, at, RequestBody::Layers(copy.layers.clone()))?;
    }
    for chunk in 0..taken.size_bytes.div_ceil(CHUNK_SIZE) as u32 {
        let group = &copy.groups[chunk as usize % copy.groups.len()];
        for node in group.iter().map(|r| node_of(r.disk)) {
            compare_chunk(cluster, node, chunk, taken, at)?;
        }
    }
    Ok(())
}

fn compare_chunk(
    cluster: &mut Cluster,
    node: u32,
    chunk: u32,
    taken: Taken,
    copy: (VolumeId, Epoch),
) -> Result<(), String> {
    for first in (0..BLOCKS_PER_CHUNK as u16).step_by(usize::from(READ_BLOCKS)) {
        let range = BlockRange {
            chunk: ChunkIndex(chunk),
            first,
            count: READ_BLOCKS,
        };
        let sectors = u64::from(READ_BLOCKS) * SECTORS_PER_BLOCK;
        if !cluster.workload.touches(first_sector(range), sectors) {
            continue;
        }
        let volume = (VOLUME, cluster.metadata.volume().epoch);
        let snapshot = SnapshotNumber(taken.number.0 - 1);
        let expected = shown(cluster, node, volume, range, snapshot)?;
        let found = shown(cluster, node, copy, range, SnapshotNumber::HEAD)?;
        let mut both = expected.iter().zip(&found);
        if let Some(at) = both.position(|(expected, found)| expected != found) {
            return Err(format!(
                "a clone of snapshot {} shows {:?} on node {node} at chunk {chunk} block {}, and the snapshot {:?}",
                taken.number.0,
                found[at],
                usize::from(first) + at,
                expected[at]
            ));
        }
    }
    Ok(())
}

/// The blocks of a range that have data, as a replica shows them at a number: with version and checksum, by which the store has judged the data.
fn shown(
    cluster: &mut Cluster,
    node: u32,
    volume: (VolumeId, Epoch),
    range: BlockRange,
    snapshot: SnapshotNumber,
) -> Result<Vec<Option<BlockInfo>>, String> {
    let read = Read {
        range,
        snapshot,
        exact_layer: false,
    };
    match ask_of(cluster, node, volume, RequestBody::Read(read))? {
        ReplyBody::Read(reply) => {
            let blocks = reply.blocks.iter().copied();
            Ok(blocks
                .map(|b| Some(b).filter(|b| b.state == BlockState::Data))
                .collect())
        }
        other => Err(format!("node {node} answers Read with {other:?}")),
    }
}
