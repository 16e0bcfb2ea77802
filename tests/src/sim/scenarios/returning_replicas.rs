//! Replicas that return after missing writes (R7).
//!
//! Rules:
//! - An intact block that the source has lost survives if it is current, and is never served if not.
//! - The replica catches up if the result fits on its disk.
//! - No pull starts twice because other groups are promoted.

use ashlar_platform::mutants::{PlantedBug, is_seen};
use ashlar_platform::sim::Rng;
use ashlar_proto::ids::ReplicaState;
use ashlar_proto::wire::BlockState;
use storage_daemon::format::{SUPERBLOCK_OFFSETS, Superblock};

use crate::sim::cluster::{Cluster, Setup};
use crate::sim::history::{Kind, SECTOR};
use crate::sim::metadata::{Shape, node_of};
use crate::sim::node::{self, Node};
use crate::sim::oracle::convergence::{ask, audit, contents};
use crate::sim::run::{REQUESTS, answered, finish, healthy, judge, settle};
use crate::sim::schedule::{Fault, MS};
use crate::sim::workload::{Request, Workload};

const BLOCK_SECTORS: u64 = 8;
const PAGE_BLOCKS: u64 = 16;
const CHUNK_BLOCKS: u64 = 1024;
/// Long enough for the missed writes, their write-back and a restart of the source.
const AWAY_MS: u64 = 15_000;

/// A volume with two replicas.
struct Pair {
    cluster: Cluster,
    source: u32,
    target: u32,
}

impl Pair {
    fn new(chunks: u64, groups: u32, disk_bytes: u64) -> Self {
        let mut rng = Rng::new(1);
        let shape = Shape {
            nodes: 2,
            replicas: 2,
            min_replicas: 1,
            groups,
            size_bytes: chunks * CHUNK_BLOCKS * BLOCK_SECTORS * SECTOR as u64,
        };
        let setup = Setup {
            shape,
            disk_bytes,
            ..node::tests::cluster().setup
        };
        let workload = Workload::generate(&mut rng, shape.size_bytes / SECTOR as u64, MS, 1);
        let mut cluster = Cluster::new(setup, workload, REQUESTS, rng);
        cluster.nodes.values_mut().for_each(Node::migrate_now);
        cluster.heal();
        settle(&mut cluster).unwrap();
        Self {
            cluster,
            source: 1,
            target: 2,
        }
    }

    fn submit(&mut self, kind: Kind, first_block: u64, blocks: u64) {
        let request = Request {
            kind,
            trim: kind == Kind::Zero,
            first: first_block * BLOCK_SECTORS,
            count: blocks * BLOCK_SECTORS,
            fua: false,
        };
        let host = self.cluster.newest;
        self.cluster.submit(host, request);
        answered(&mut self.cluster, host).unwrap();
    }

    fn flush_and_write_back(&mut self) {
        self.submit(Kind::Flush, 0, 0);
        self.cluster.run_until(self.cluster.in_ms(3_000));
    }

    fn stop(&mut self, node: u32, ms: u64) {
        let down = ms * MS;
        self.cluster.fault(Fault::Crash { node, down });
    }

    /// Corrupts the sector of the volume's first page at the source, which then restarts.
    fn corrupt_sector(&mut self) {
        let disk = &mut self.cluster.nodes.get_mut(&self.source).unwrap().disk;
        let superblock = Superblock::decode(&disk.peek(SUPERBLOCK_OFFSETS[0], SECTOR)).unwrap();
        let geometry = superblock.geometry;
        let mut sectors = (0..geometry.page_count).map(|page| geometry.sector_offset(page));
        let is_first = |at: &u64| {
            let sector = disk.peek(*at, SECTOR);
            sector.starts_with(b"APGM") && sector[6..8] == [1, 0] && sector[12..16] == [0; 4]
        };
        let at = sectors.find(is_first).unwrap();
        disk.flip_bit(at + 100, 0);
        self.cluster.errors_allowed = true;
        self.stop(self.source, 1);
        self.cluster.run_until(self.cluster.in_ms(1_000));
    }

    /// Waits for the promotion, and returns the blocks without data in the target's first page.
    fn bad_blocks(&mut self) -> Vec<u16> {
        settle(&mut self.cluster).unwrap();
        self.cluster.audits += 1;
        ask(&mut self.cluster, self.target, None).unwrap();
        let held = contents(&mut self.cluster, self.target, 0, 1).unwrap();
        let is_bad = |block: &u16| {
            held.get(&(0, 0, *block))
                .is_none_or(|b| b.0 != BlockState::Data)
        };
        (0..PAGE_BLOCKS as u16).filter(is_bad).collect()
    }

    fn finish(mut self) {
        (0..PAGE_BLOCKS).for_each(|block| self.submit(Kind::Read, block, 1));
        finish(&mut self.cluster).unwrap();
        judge(&self.cluster).unwrap();
    }

    /// The first page is written on both replicas, and then the target stops.
    fn with_stale_target() -> Self {
        let mut pair = Self::new(2, 1, node::DISK_BYTES);
        pair.submit(Kind::Write, 0, PAGE_BLOCKS);
        pair.flush_and_write_back();
        pair.stop(pair.target, AWAY_MS);
        pair
    }
}

#[test]
fn the_only_intact_copy_survives_a_rebuild() {
    // The missed write is in another chunk, in another page, or in the same page.
    for missed in [CHUNK_BLOCKS, PAGE_BLOCKS, 3] {
        let mut pair = Pair::with_stale_target();
        pair.corrupt_sector();
        pair.submit(Kind::Write, missed, 1);
        pair.flush_and_write_back();
        if missed == CHUNK_BLOCKS {
            // The failed read makes the chunk's digests differ.
            pair.submit(Kind::Read, 0, 1);
        }
        assert_eq!(pair.bad_blocks(), [0u16; 0], "block {missed} was missed");
        pair.cluster.errors_allowed = false;
        pair.finish();
    }
}

#[test]
fn an_outdated_copy_is_never_served() {
    let mut pair = Pair::with_stale_target();
    pair.submit(Kind::Write, 4, 2);
    pair.flush_and_write_back();
    pair.corrupt_sector();
    assert_eq!(pair.bad_blocks(), [4, 5]);
    pair.finish();
}

/// The trimmed block's data is still in the source's page, and equals the target's.
#[test]
fn a_missed_trim_is_not_undone() {
    for writes_later in [false, true] {
        let mut pair = Pair::with_stale_target();
        pair.corrupt_sector();
        pair.submit(Kind::Zero, 4, 1);
        if writes_later {
            pair.submit(Kind::Write, PAGE_BLOCKS, 1);
        }
        pair.flush_and_write_back();
        assert_eq!(pair.bad_blocks(), [4]);
        pair.finish();
    }
}

#[test]
fn mistakes_about_intact_copies_are_caught() {
    let survives = the_only_intact_copy_survives_a_rebuild;
    assert!(is_seen(PlantedBug::PullOverwritesIntact, survives));
    let is_not_served = an_outdated_copy_is_never_served;
    assert!(is_seen(PlantedBug::PullKeepsUnproved, is_not_served));
}

#[test]
fn a_replica_frees_pages_before_it_needs_them() {
    // Each half of the volume takes 150 pages, over four fifths of a disk.
    const CHUNKS: u64 = 50;
    let blocks = |half: u64| {
        let chunks = half * CHUNKS..(half + 1) * CHUNKS;
        chunks.flat_map(|chunk| (0..3).map(move |page| chunk * CHUNK_BLOCKS + page * PAGE_BLOCKS))
    };
    let mut pair = Pair::new(2 * CHUNKS, 1, 12 << 20);
    blocks(1).for_each(|block| pair.submit(Kind::Write, block, 1));
    pair.flush_and_write_back();
    pair.stop(pair.target, AWAY_MS);
    blocks(1).for_each(|block| pair.submit(Kind::Zero, block, 1));
    pair.flush_and_write_back();
    blocks(0).for_each(|block| pair.submit(Kind::Write, block, 1));
    settle(&mut pair.cluster).unwrap();
    audit(&mut pair.cluster).unwrap();
    judge(&pair.cluster).unwrap();
}

#[test]
fn promotions_restart_no_pull() {
    // More groups than the leader rebuilds onto one disk at a time, and of different sizes.
    const GROUPS: u64 = 64;
    let mut pair = Pair::new(GROUPS, GROUPS as u32, node::DISK_BYTES);
    pair.stop(pair.target, AWAY_MS);
    for group in 0..GROUPS {
        pair.submit(Kind::Write, group * CHUNK_BLOCKS, 1 + group % 4 * 20);
    }
    let mut replicas = pair.cluster.metadata.volume().all_replicas();
    let is_target = |disk| node_of(disk) == pair.target;
    assert!(replicas.all(|(_, r)| is_target(r.disk) == (r.state == ReplicaState::Stale)));
    drop(replicas);
    settle(&mut pair.cluster).unwrap();
    assert_eq!(pair.cluster.nodes[&pair.target].pulls(), GROUPS);
    audit(&mut pair.cluster).unwrap();
    healthy(&pair.cluster).unwrap();
}
