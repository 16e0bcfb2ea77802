//! Disks that grow in place under load, with crashes and power cuts during and after the growth.
//!
//! The client then writes more than the original disks held, and no write may fail with ENOSPC.

use ashlar_platform::clock::Time;
use ashlar_platform::sim::Rng;
use storage_daemon::format::{Geometry, SUPERBLOCK_OFFSETS, Superblock};

use crate::sim::cluster::{Cluster, Setup};
use crate::sim::history::{Kind, SECTOR, Value, decode};
use crate::sim::node::{self, Node};
use crate::sim::oracle::space;
use crate::sim::run::{REQUESTS, answered, finish, healthy, judge, settle};
use crate::sim::scenarios::scrubs;
use crate::sim::schedule::{Fault, MS};
use crate::sim::workload::{Request, Workload};

const ORIGINAL_BYTES: u64 = 4 << 20;
const GROWN_BYTES: u64 = 16 << 20;
/// Two pages.
const EXTENT_SECTORS: u64 = 256;
/// Together the extents are as large as an original disk, including its WAL.
const EXTENTS: u64 = ORIGINAL_BYTES / SECTOR as u64 / EXTENT_SECTORS;

fn submit_extents(cluster: &mut Cluster, kind: Kind, extents: std::ops::Range<u64>) {
    for extent in extents {
        let request = Request {
            kind,
            trim: false,
            first: extent * EXTENT_SECTORS,
            count: EXTENT_SECTORS,
            fua: false,
        };
        cluster.submit(cluster.newest, request);
    }
}

/// Kills one daemon and cuts another node's power after a delay, then lets both recover.
fn interrupt(cluster: &mut Cluster, after_ns: u64, killed: u32, cut: u32) -> Result<(), String> {
    cluster.run_until(Time(cluster.now().0 + after_ns));
    cluster.fault(Fault::Crash {
        node: killed,
        down: MS,
    });
    cluster.power_loss(cut, MS);
    cluster.run_until(cluster.in_ms(50));
    cluster.nodes.values_mut().for_each(Node::migrate_now);
    cluster.run_until(cluster.in_ms(1_000));
    settle(cluster)
}

fn geometry(node: &Node) -> Result<Geometry, String> {
    let copies = SUPERBLOCK_OFFSETS.into_iter();
    let valid = copies.filter_map(|at| Superblock::decode(&node.disk.peek(at, SECTOR)).ok());
    let newest = valid.max_by_key(|superblock| superblock.generation);
    Ok(newest.ok_or("no valid superblock")?.geometry)
}

/// Whether a data page of the added segment holds a sector that the client wrote.
fn segment_has_data(node: &Node) -> Result<bool, String> {
    let geometry = geometry(node)?;
    let mut added = geometry.base_page_count..geometry.page_count;
    Ok(added.any(|page| {
        let bytes = node.disk.peek(geometry.page_offset(page), SECTOR);
        let mut starts = (0..EXTENTS).map(|extent| extent * EXTENT_SECTORS);
        starts.any(|sector| matches!(decode(sector, &bytes), Value::Written(_)))
    }))
}

fn run(seed: u64, fault_after_ns: u64) -> Result<(), String> {
    let mut rng = Rng::new(seed);
    let setup = Setup {
        disk_bytes: ORIGINAL_BYTES,
        ..node::tests::cluster().setup
    };
    let sectors = setup.shape.size_bytes / SECTOR as u64;
    let workload = Workload::generate(&mut rng, sectors, 4_000 * MS, REQUESTS);
    let cluster = &mut Cluster::new(setup, workload, 2 * REQUESTS, rng);
    cluster.nodes.values_mut().for_each(Node::migrate_now);
    cluster.run_until(cluster.in_ms(50));
    cluster.new_client(false);
    cluster.run_until(cluster.in_ms(300));
    settle(cluster)?;

    // Writes are in flight during the growth. Node 3 grows without a restart.
    submit_extents(cluster, Kind::Write, 0..2);
    for node in cluster.nodes.values_mut() {
        node.grow_disk(GROWN_BYTES);
    }
    interrupt(cluster, fault_after_ns, 1, 2)?;
    for (number, node) in &cluster.nodes {
        if geometry(node)?.size_bytes != GROWN_BYTES {
            return Err(format!("the disk of node {number} has not grown"));
        }
    }

    // The original pages are used up before the last writes, which the faults interrupt.
    submit_extents(cluster, Kind::Write, 2..EXTENTS - 4);
    let host = cluster.newest;
    answered(cluster, host)?;
    submit_extents(cluster, Kind::Write, EXTENTS - 4..EXTENTS);
    interrupt(cluster, fault_after_ns, 2, 3)?;
    cluster.heal();
    settle(cluster)?;
    finish(cluster)?;

    cluster.power_cycle();
    settle(cluster)?;
    submit_extents(cluster, Kind::Read, 0..EXTENTS);
    finish(cluster)?;
    judge(cluster)?;
    scrubs::check(cluster)?;
    for (number, node) in &cluster.nodes {
        if !segment_has_data(node)? {
            return Err(format!("node {number} has no data in the added segment"));
        }
    }
    space::check(cluster)?;
    healthy(cluster)
}

#[test]
fn disks_grow_under_load_among_crashes_and_power_cuts() {
    // A durable write, such as that of a superblock, takes about 250 microseconds.
    for (seed, after_us) in [(1, 0), (2, 150), (3, 400), (4, 700), (5, 2_000)] {
        assert_eq!(
            run(seed, after_us * 1_000),
            Ok(()),
            "faults after {after_us} us"
        );
    }
}
