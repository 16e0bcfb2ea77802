//! Full disks. A second volume nearly fills most disks. It is deleted from some during the run, and
//! from the rest at the end. Writes, snapshots and trims use and free the remaining space.
//!
//! Rules:
//! - Without other faults every request completes, if only with ENOSPC. This includes groups below
//!   `min_replicas` whose stale replicas have no space to catch up.
//! - A replica whose disk has free space returns to in-sync, whatever the other disks lack.
//! - When all disks have free space, all replicas are in sync and no write fails with ENOSPC.

use ashlar_platform::sim::Rng;
use ashlar_proto::ids::{
    BLOCK_SIZE, BlockRange, ChunkIndex, Epoch, ReplicaState, SnapshotNumber, Version, VolumeId,
};
use ashlar_proto::wire::{Fence, Flush, RequestBody, Write};
use bytes::Bytes;
use storage_daemon::engine::{AdminRequest, EngineEvent};
use storage_daemon::format::{SUPERBLOCK_OFFSETS, Superblock};

use crate::sim::cluster::Cluster;
use crate::sim::history::Kind;
use crate::sim::metadata::node_of;
use crate::sim::oracle::convergence::{ask, ask_of};
use crate::sim::run::{REBUILD_DELAY_MS, healthy, settle};
use crate::sim::schedule::MS;
use crate::sim::workload::Request;

/// Room for all that a run writes with all its snapshots, and no more than is soon taken up.
pub(in crate::sim) const DISK_BYTES: u64 = 12 << 20;
/// The other volume, and the epoch in which it was written.
const OTHER: (VolumeId, Epoch) = (VolumeId([0x74; 16]), Epoch(1));
/// Tag of the order to drop it.
const DROPS: u64 = 1;
/// Most pages that it leaves.
const LEFT_MAX: u64 = 8;
/// What the rules want must be so within this time.
const WITHIN_MS: u64 = 20_000;
/// Requests may still wait when what all replicas lost was brought back a shorter time ago.
const ENOUGH_MS: u64 = 10_000;

/// A write that takes up two pages, as a block in each is enough for that.
fn taking_up(pair: u32) -> Write {
    static BLOCKS: [u8; 2 * BLOCK_SIZE] = [0; 2 * BLOCK_SIZE];
    let range = BlockRange {
        chunk: ChunkIndex(pair / 32),
        first: (pair % 32 * 32 + 15) as u16,
        count: 2,
    };
    Write {
        range,
        snapshot: SnapshotNumber(0),
        version: Version::new(1, u64::from(pair) + 1),
        durable: false,
        checksums: BLOCKS.chunks(BLOCK_SIZE).map(crc32c::crc32c).collect(),
        data: [Bytes::from_static(&BLOCKS)].into_iter().collect(),
    }
}

fn page_count(cluster: &Cluster, number: u32) -> Result<u32, String> {
    let node = cluster.nodes.get(&number).ok_or("no such node")?;
    let superblock = node.disk.peek(SUPERBLOCK_OFFSETS[0], BLOCK_SIZE);
    let superblock = Superblock::decode(&superblock).map_err(|error| error.to_string())?;
    Ok(superblock.geometry.page_count)
}

/// Takes up disks.
pub(in crate::sim) fn prepare(cluster: &mut Cluster, rng: &mut Rng) -> Result<(), String> {
    cluster.run_until(cluster.in_ms(50));
    cluster.may_be_full = true;
    cluster.audits += 1;
    for number in 1..=cluster.setup.shape.nodes {
        if rng.chance(1, 4) {
            continue;
        }
        let left = rng.between(0, LEFT_MAX) as u32;
        let pairs = (page_count(cluster, number)? - left) / 2;
        let fence = Fence {
            create: true,
            rebuild_epoch: Epoch(0),
            link: None,
        };
        ask(cluster, number, None)?;
        ask_of(cluster, number, OTHER, RequestBody::Fence(fence))?;
        for pair in 0..pairs {
            let write = RequestBody::Write(taking_up(pair));
            ask_of(cluster, number, OTHER, write)?;
        }
        let flush = Flush {
            watermark: Version::ZERO,
            forget_below: Version::ZERO,
        };
        ask_of(cluster, number, OTHER, RequestBody::Flush(flush))?;
        cluster.taken_up.insert(number, false);
        cluster.tell(|| format!("n{number} has {left} free pages"));
    }
    Ok(())
}

impl Cluster {
    /// The other volume is deleted from a disk, which hears of that with its next heartbeat.
    pub(in crate::sim) fn make_room(&mut self, node: u32) {
        if let Some(is_deleted) = self.taken_up.get_mut(&node) {
            *is_deleted = true;
        }
    }

    /// What a heartbeat is answered.
    pub(in crate::sim) fn order_room(&mut self, node: u32) {
        if self.taken_up.get(&node) == Some(&true) {
            let (volume, epoch) = OTHER;
            let request = AdminRequest::DropReplica { volume, epoch };
            let tag = DROPS;
            self.engine(node, EngineEvent::Admin { tag, request });
        }
    }

    /// A disk has dropped a replica.
    pub(in crate::sim) fn replica_dropped(&mut self, node: u32, tag: u64) {
        if tag == DROPS && self.taken_up.remove(&node).is_some() {
            self.tell(|| format!("n{node} has room"));
        }
    }
}

fn write_everything(cluster: &mut Cluster) {
    let host = cluster.newest;
    for (first, count) in cluster.workload.everything() {
        let request = Request {
            kind: Kind::Write,
            trim: false,
            first,
            count,
            fua: false,
        };
        cluster.submit(host, request);
    }
}

/// After the last fault: the rules above.
pub(in crate::sim) fn check(cluster: &mut Cluster) -> Result<(), String> {
    if !cluster.may_be_full {
        return Ok(());
    }
    if nobody_waits(cluster)? {
        write_everything(cluster);
        nobody_waits(cluster)?;
    }
    for node in 1..=cluster.setup.shape.nodes {
        cluster.make_room(node);
    }
    let end = cluster.in_ms(WITHIN_MS);
    while !cluster.taken_up.is_empty() {
        if cluster.now() > end {
            let left: Vec<&u32> = cluster.taken_up.keys().collect();
            return Err(format!("full disks do not drop a replica: {left:?}"));
        }
        cluster.run_until(cluster.in_ms(20));
        healthy(cluster)?;
    }
    settle(cluster)?;
    cluster.may_be_full = false;
    write_everything(cluster);
    Ok(())
}

/// Waits until every request is answered, and every replica with room in sync. False: requests wait for space, as they may after a power loss
/// of all replicas.
fn nobody_waits(cluster: &mut Cluster) -> Result<bool, String> {
    let end = cluster.in_ms(WITHIN_MS);
    // When there was last a reason to wait.
    let mut short = cluster.now();
    loop {
        cluster.run_until(cluster.in_ms(20));
        healthy(cluster)?;
        cluster.follow_holder();
        let volume = cluster.metadata.volume();
        if cluster.total_loss.is_some() {
            short = cluster.now();
        }
        let mut behind = volume
            .all_replicas()
            .filter(|(_, r)| r.state != ReplicaState::InSync)
            .map(|(_, r)| node_of(r.disk));
        let behind = behind.find(|node| !cluster.taken_up.contains_key(node));
        let client = cluster.clients.get(&cluster.newest);
        let answered = client.is_some_and(|client| {
            let grown = client.size_bytes == volume.size_bytes;
            client.serving && grown && client.in_flight.is_empty()
        });
        if answered && behind.is_none() {
            return Ok(true);
        }
        if cluster.now().0 <= end.0 + u64::from(answered) * REBUILD_DELAY_MS * MS {
            continue;
        }
        if answered {
            return Err(format!(
                "a replica is not in sync although its disk has room: node {behind:?}"
            ));
        }
        if cluster.now().0 < short.0 + ENOUGH_MS * MS {
            return Ok(false);
        }
        return Err(format!(
            "requests are not answered on full disks within {WITHIN_MS} ms"
        ));
    }
}
