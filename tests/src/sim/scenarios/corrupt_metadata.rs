//! Every disk has corrupt metadata, and then all nodes lose power. The volume must continue with all
//! its data, and without a forced promotion.

use ashlar_platform::sim::Rng;
use ashlar_platform::testing::rounds;
use ashlar_proto::ids::PAGE_SIZE;
use storage_daemon::format::{
    PageSector, PageState, ReplicaHeader, SUPERBLOCK_OFFSETS, Superblock, salt_of,
};

use crate::sim::cluster::Cluster;
use crate::sim::history::{Kind, SECTOR};
use crate::sim::metadata::VOLUME;
use crate::sim::node::{self, Node};
use crate::sim::run::{REQUESTS, answered, finish, judge, settle};
use crate::sim::scenarios::{clones, scrubs};
use crate::sim::schedule::MS;
use crate::sim::workload::{Request, Workload};

const PAGE_SECTORS: u64 = (PAGE_SIZE / SECTOR) as u64;
/// The pages that a layered volume uses.
const PAGES: u64 = 6;

fn superblock(node: &Node) -> Superblock {
    Superblock::decode(&node.disk.peek(SUPERBLOCK_OFFSETS[0], SECTOR)).unwrap()
}

fn submit(cluster: &mut Cluster, kind: Kind, first: u64, count: u64) {
    start(cluster, kind, first, count);
    answered(cluster, cluster.newest).unwrap();
}

fn start(cluster: &mut Cluster, kind: Kind, first: u64, count: u64) {
    let host = cluster.newest;
    cluster.submit(
        host,
        Request {
            kind,
            trim: false,
            first,
            count,
            fua: false,
        },
    );
}

/// Three replicas that fill this share of their disks.
fn filled(percent: u64) -> Cluster {
    let mut rng = Rng::new(1);
    let mut setup = node::tests::cluster().setup;
    (setup.disk_bytes, setup.shape.size_bytes) = (32 << 20, 32 << 20);
    let workload = Workload::generate(&mut rng, setup.shape.size_bytes / SECTOR as u64, MS, 1);
    let mut cluster = Cluster::new(setup, workload, REQUESTS, rng);
    cluster.nodes.values_mut().for_each(Node::migrate_now);
    cluster.heal();
    settle(&mut cluster).unwrap();
    let pages = u64::from(superblock(&cluster.nodes[&1]).geometry.page_count);
    for page in 0..pages * percent / 100 {
        submit(&mut cluster, Kind::Write, page * PAGE_SECTORS, PAGE_SECTORS);
    }
    submit(&mut cluster, Kind::Flush, 0, 0);
    cluster.run_until(cluster.in_ms(5_000));
    cluster.errors_allowed = true;
    cluster
}

fn cut_power(cluster: &mut Cluster) {
    (1..=3).for_each(|node| cluster.power_loss(node, 10 * MS));
}

/// An idle primary would not notice a power cut.
fn read_for(cluster: &mut Cluster, ms: u64) {
    start(cluster, Kind::Read, 0, 4 * PAGE_SECTORS);
    cluster.run_until(cluster.in_ms(ms));
}

fn corrupt_descriptor(node: &mut Node) {
    let slot = superblock(node).geometry.slots_offset;
    for area in 0..2 {
        node.disk
            .flip_bit(slot + ReplicaHeader::body_offset(area), 0);
    }
}

/// Corrupts both records of a page of the first chunk: its sector, and the checkpoint.
fn orphan_page(node: &mut Node, page: u32) {
    let s = superblock(node);
    let mut sectors = (0..s.page_high_water).map(|page| s.geometry.sector_offset(page));
    let is_wanted = |at: &u64| node.disk.peek(*at, SECTOR)[6..8] == [1, page as u8];
    let sector = sectors.find(is_wanted).unwrap();
    node.disk.flip_bit(sector + 100, 0);
    let frame = s.geometry.page_offset(s.checkpoint.unwrap().first_page);
    node.disk.flip_bit(frame, 0);
}

fn with_orphans(page_of_node: fn(u32) -> u32) -> Cluster {
    let mut cluster = filled(2);
    for (number, node) in &mut cluster.nodes {
        orphan_page(node, page_of_node(*number));
    }
    cluster
}

fn corrupt_replicas(cluster: &Cluster) -> usize {
    let volume = cluster.metadata.volume().id;
    cluster
        .nodes
        .values()
        .filter(|n| n.is_corrupt(volume))
        .count()
}

fn assert_survives_power_loss(mut cluster: Cluster) {
    cut_power(&mut cluster);
    assert_recovers(cluster);
}

fn assert_recovers(mut cluster: Cluster) {
    cluster.run_until(cluster.in_ms(1_000));
    submit(&mut cluster, Kind::Read, 0, 4 * PAGE_SECTORS);
    settle(&mut cluster).unwrap();
    scrubs::check(&mut cluster).unwrap();
    assert_eq!(cluster.metadata.scrubs.last().unwrap().unmended_blocks, 0);
    finish(&mut cluster).unwrap();
    judge(&cluster).unwrap();
}

#[test]
fn a_scrub_rewrites_the_slots_that_the_next_open_needs() {
    let mut cluster = filled(2);
    cluster.nodes.values_mut().for_each(corrupt_descriptor);
    scrubs::check(&mut cluster).unwrap();
    cluster.run_until(cluster.in_ms(1_000));
    assert_survives_power_loss(cluster);
}

#[test]
fn nearly_full_disks_that_lost_different_sectors_repair_each_other() {
    let mut cluster = filled(78);
    for (number, node) in &mut cluster.nodes {
        let sector = superblock(node).geometry.sector_offset(32 * number);
        assert_eq!(node.disk.peek(sector, SECTOR)[6], 1, "the page is in use");
        node.disk.flip_bit(sector + 100, 0);
    }
    assert_survives_power_loss(cluster);
}

#[test]
fn a_salvage_needs_no_rebuild_and_keeps_unflushed_writes() {
    let mut cluster = with_orphans(|node| node);
    submit(&mut cluster, Kind::Write, PAGE_SECTORS + 8, 8);
    let epoch = cluster.metadata.volume().epoch;
    cut_power(&mut cluster);
    read_for(&mut cluster, 10_000);
    assert!(cluster.nodes.values().all(|node| node.damaged));
    assert_eq!(corrupt_replicas(&cluster), 0);
    assert_eq!(cluster.metadata.volume().epoch, epoch);
    assert_recovers(cluster);
}

#[test]
fn a_salvage_survives_a_power_cut_at_any_time() {
    let at_ms = |ms| {
        let mut cluster = with_orphans(|node| node);
        cut_power(&mut cluster);
        read_for(&mut cluster, ms);
        cluster
    };
    let mut whole = at_ms(0);
    let is_salvaged = |_: &u64| {
        whole.run_until(whole.in_ms(1));
        whole.nodes.values().all(|node| node.damaged) && corrupt_replicas(&whole) == 0
    };
    let end = (1..10_000).find(is_salvaged).unwrap();
    for ms in end - 12..=end {
        let mut cluster = at_ms(ms);
        cut_power(&mut cluster);
        // Accepted replicas wait for the corrupt ones (R5).
        cluster.run_until(cluster.in_ms(31_000));
        assert_recovers(cluster);
    }
}

#[test]
fn an_open_salvages_different_kinds_of_damage() {
    for orphans in 0..3 {
        let mut cluster = filled(2);
        for (number, node) in &mut cluster.nodes {
            match *number <= orphans {
                true => orphan_page(node, *number),
                false => corrupt_descriptor(node),
            }
        }
        assert!(cluster.client_dies(cluster.newest, true));
        cut_power(&mut cluster);
        cluster.new_client(true);
        settle(&mut cluster).unwrap();
        assert!(cluster.nodes.values().all(|node| node.damaged));
        assert_recovers(cluster);
    }
}

#[test]
fn two_corrupt_replicas_repair_each_other_without_the_third() {
    let mut cluster = with_orphans(|node| node);
    for (node, down_ms) in [(1, 10), (2, 10), (3, 600_000)] {
        cluster.power_loss(node, down_ms * MS);
    }
    read_for(&mut cluster, 40_000);
    assert_eq!(corrupt_replicas(&cluster), 0);
    submit(&mut cluster, Kind::Read, 0, 4 * PAGE_SECTORS);
    judge(&cluster).unwrap();
}

#[test]
fn replicas_that_lost_the_same_page_stay_corrupt() {
    let mut cluster = with_orphans(|_| 1);
    cut_power(&mut cluster);
    read_for(&mut cluster, 60_000);
    assert_eq!(cluster.clients[&cluster.newest].in_flight.len(), 1);
    assert_eq!(corrupt_replicas(&cluster), 3);
}

/// Writes and trims parts of pages, with snapshots in between.
fn layered(rng: &mut Rng) -> Cluster {
    let mut setup = node::tests::cluster().setup;
    setup.clones = rng.chance(1, 3);
    let workload = Workload::generate(rng, setup.shape.size_bytes / SECTOR as u64, MS, 1);
    let mut cluster = Cluster::new(setup, workload, REQUESTS, Rng::new(rng.below(1 << 32)));
    cluster.nodes.values_mut().for_each(Node::migrate_now);
    if cluster.setup.clones {
        clones::prepare(&mut cluster, rng).unwrap();
    }
    cluster.heal();
    settle(&mut cluster).unwrap();
    for layer in 0..2 + rng.below(3) {
        for page in 0..PAGES {
            let blocks = 1 + rng.below(16);
            let first = page * PAGE_SECTORS + rng.below(17 - blocks) * 8;
            match rng.below(4) {
                _ if layer == 0 => submit(&mut cluster, Kind::Write, first, blocks * 8),
                0 => submit(&mut cluster, Kind::Write, first, blocks * 8),
                1 => submit(&mut cluster, Kind::Zero, first, blocks * 8),
                2 => submit(&mut cluster, Kind::Zero, page * PAGE_SECTORS, PAGE_SECTORS),
                _ => {}
            }
        }
        submit(&mut cluster, Kind::Flush, 0, 0);
        if layer == 0 || rng.coin() {
            assert!(cluster.metadata.take_snapshot(cluster.now()));
            cluster.snapshot_reserved();
            cluster.run_until(cluster.in_ms(200));
        }
    }
    // Later flushes let the replicas purge the tombstones.
    for _ in 0..3 {
        submit(&mut cluster, Kind::Write, PAGES * PAGE_SECTORS, 8);
        submit(&mut cluster, Kind::Flush, 0, 0);
        cluster.run_until(cluster.in_ms(2_000));
    }
    cluster.errors_allowed = true;
    cluster
}

/// Corrupts the checkpoint, and the sector of one of the volume's data pages with this number.
fn orphan_some_layer(node: &mut Node, rng: &mut Rng, page: u64) {
    let s = superblock(node);
    let is_wanted = |physical: &u32| {
        let bytes = node.disk.peek(s.geometry.sector_offset(*physical), SECTOR);
        PageSector::decode(&bytes, *physical, salt_of(s.disk)).is_ok_and(|sector| {
            (sector.state, sector.volume, sector.chunk.0) == (PageState::Owned, VOLUME, 0)
                && u64::from(sector.page) == page
        })
    };
    let layers: Vec<u32> = (0..s.page_high_water).filter(is_wanted).collect();
    if let Some(physical) = rng.pick(&layers) {
        let frame = s.geometry.page_offset(s.checkpoint.unwrap().first_page);
        for at in [s.geometry.sector_offset(*physical) + 100, frame] {
            node.disk.flip_bit(at, 0);
        }
    }
}

#[test]
fn layered_volumes_survive_the_loss_of_different_pages_and_a_staggered_start() {
    for seed in 0..rounds(12, 400) {
        println!("seed {seed}");
        let mut rng = Rng::new(seed);
        let mut cluster = layered(&mut rng);
        for (number, node) in &mut cluster.nodes {
            let page = rng.below(PAGES / 3) * 3 + u64::from(*number) - 1;
            orphan_some_layer(node, &mut rng, page);
        }
        for node in 1..=3 {
            cluster.power_loss(node, (10 + rng.below(9_000)) * MS);
        }
        read_for(&mut cluster, 45_000);
        assert_eq!(corrupt_replicas(&cluster), 0);
        submit(&mut cluster, Kind::Read, 0, PAGES * PAGE_SECTORS);
        assert_recovers(cluster);
    }
}
