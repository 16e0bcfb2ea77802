//! Rebuilds from replicas with corrupt or unreadable blocks (R7).
//!
//! The new replica must get every block that any source has. No client reads meanwhile, because a
//! read would repair the sources.

use ashlar_platform::planted::{PlantedBug, is_seen};
use ashlar_platform::sim::{DiskFaults, Rng};
use ashlar_proto::wire::BlockState;

use crate::sim::cluster::Cluster;
use crate::sim::history::{Kind, SECTOR, Value, decode};
use crate::sim::metadata::node_of;
use crate::sim::node;
use crate::sim::oracle::convergence::contents;
use crate::sim::run::{REQUESTS, finish, settle};
use crate::sim::schedule::MS;
use crate::sim::workload::{Request, Workload};

const BLOCK_SECTORS: u64 = 8;
const PAGE_BLOCKS: u64 = 16;
const PAGES: u64 = 12;

/// A written volume with three replicas, and a fourth node.
struct Rebuild {
    cluster: Cluster,
    sources: Vec<u32>,
}

impl Rebuild {
    fn new(seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        let mut setup = node::tests::cluster().setup;
        setup.shape.nodes = 4;
        let workload = Workload::generate(&mut rng, setup.shape.size_bytes / 512, MS, 1);
        let mut cluster = Cluster::new(setup, workload, REQUESTS, rng);
        cluster.heal();
        settle(&mut cluster).unwrap();
        for page in 0..PAGES {
            let write = Request {
                kind: Kind::Write,
                trim: false,
                first: page * PAGE_BLOCKS * BLOCK_SECTORS,
                count: PAGE_BLOCKS * BLOCK_SECTORS,
                fua: false,
            };
            cluster.submit(cluster.newest, write);
        }
        settle(&mut cluster).unwrap();
        finish(&mut cluster).unwrap();
        cluster.errors_allowed = true;
        let replicas = cluster.metadata.volume().groups[0].iter();
        let sources = replicas.map(|replica| node_of(replica.disk)).collect();
        Self { cluster, sources }
    }

    fn corrupt(&mut self, source: usize, block: u64) {
        let disk = &mut self
            .cluster
            .nodes
            .get_mut(&self.sources[source])
            .unwrap()
            .disk;
        let holds_it = |at: &u64| {
            let value = decode(block * BLOCK_SECTORS, &disk.peek(*at, SECTOR));
            matches!(value, Value::Written(_))
        };
        let places: Vec<u64> = disk.written_blocks().filter(holds_it).collect();
        assert!(!places.is_empty(), "block {block} is not on the disk");
        places.into_iter().for_each(|at| disk.flip_bit(at, 0));
    }

    /// Leaves one block per source that only it has intact.
    fn corrupt_every_source(&mut self) {
        for intact in 0..3 {
            for source in (0..3).filter(|source| *source != intact) {
                self.corrupt(source, intact as u64 * PAGE_BLOCKS);
            }
        }
    }

    fn set_read_errors(&mut self, read_errors: u32) {
        for source in &self.sources {
            let disk = &mut self.cluster.nodes.get_mut(source).unwrap().disk;
            disk.set_faults(DiskFaults {
                read_errors,
                ..DiskFaults::NONE
            });
        }
    }

    fn target(&self) -> u32 {
        (1..=4).find(|node| !self.sources.contains(node)).unwrap()
    }

    fn start(&mut self) {
        self.cluster.change_redundancy(4, 2);
    }

    /// Waits for the promotion, and returns the blocks that the new replica lacks.
    fn missing_blocks(mut self) -> Vec<u64> {
        settle(&mut self.cluster).unwrap();
        let target = self.target();
        let held = contents(&mut self.cluster, target, 0, 1).unwrap();
        let is_intact = |block: u64| {
            let entry = held.get(&(0, 0, block as u16));
            entry.is_some_and(|(state, ..)| *state == BlockState::Data)
        };
        (0..PAGES * PAGE_BLOCKS)
            .filter(|b| !is_intact(*b))
            .collect()
    }
}

#[test]
fn a_target_collects_intact_blocks_from_all_sources() {
    let mut rebuild = Rebuild::new(1);
    rebuild.corrupt_every_source();
    rebuild.start();
    assert_eq!(rebuild.missing_blocks(), [0u64; 0]);
}

#[test]
fn transient_read_errors_corrupt_nothing() {
    for (seed, one_in) in [(1, 1), (2, 2), (3, 7)] {
        let mut rebuild = Rebuild::new(seed);
        rebuild.set_read_errors(DiskFaults::ALWAYS / one_in);
        rebuild.start();
        rebuild.cluster.run_until(rebuild.cluster.in_ms(20_000));
        rebuild.set_read_errors(0);
        assert_eq!(rebuild.missing_blocks(), [0u64; 0], "one read in {one_in}");
    }
}

/// A move would drop the sources after the promotion.
#[test]
fn minutes_of_read_errors_corrupt_nothing() {
    let mut rebuild = Rebuild::new(1);
    rebuild.set_read_errors(DiskFaults::ALWAYS);
    rebuild.start();
    rebuild.cluster.run_until(rebuild.cluster.in_ms(150_000));
    rebuild.set_read_errors(0);
    assert_eq!(rebuild.missing_blocks(), [0u64; 0]);
}

#[test]
fn a_target_waits_for_the_only_source_that_has_a_block() {
    for unreachable in 0..3 {
        let mut rebuild = Rebuild::new(1);
        rebuild.corrupt_every_source();
        let (source, target) = (rebuild.sources[unreachable], rebuild.target());
        let routes = vec![(source, target), (target, source)];
        rebuild.cluster.cut(routes, 200_000 * MS);
        rebuild.start();
        rebuild.cluster.run_until(rebuild.cluster.in_ms(200_000));
        assert_eq!(rebuild.missing_blocks(), [0u64; 0], "source {unreachable}");
    }
}

#[test]
fn a_block_that_no_source_has_does_not_stop_the_rebuild() {
    let mut rebuild = Rebuild::new(1);
    rebuild.corrupt_every_source();
    (0..3).for_each(|source| rebuild.corrupt(source, 100));
    rebuild.start();
    assert_eq!(rebuild.missing_blocks(), [100]);
}

#[test]
fn copying_corruption_is_caught() {
    let bug = PlantedBug::PullCopiesCorruption;
    assert!(is_seen(
        bug,
        a_target_collects_intact_blocks_from_all_sources
    ));
    assert!(is_seen(bug, transient_read_errors_corrupt_nothing));
}
