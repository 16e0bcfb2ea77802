//! The two bounds on the writes between syncs (docs/internals/scheduling.md, "Bounds on writes").
//! Each scenario misses its target with only the other bound.

use crate::device::SATA;
use crate::load::{LARGE_WRITES, LOOKUPS, SMALL_WRITES};
use crate::world::{HOSTS, Setup, World};
use crate::{Figures, MIB};

/// The scheduler does not limit a flow that has the disk to itself.
#[test]
fn only_the_store_bounds_a_lone_writer() {
    let longest_write = |setup: Setup| {
        let mut world = World::new(setup);
        let bulk = world.create_full(HOSTS[0], 64 * MIB, 1);
        world.begin(bulk, SMALL_WRITES);
        world.measure()[bulk].max as f64
    };
    let unpaced = Setup {
        stride_min: u32::MAX,
        ..SATA.into()
    };
    let ratio = longest_write(SATA.into()) / longest_write(unpaced);
    let mut figures = Figures::default();
    figures.at_most("longest write, of that without pacing", ratio, 0.7);
    figures.check();
}

/// The store does not know that a neighbor waits for its syncs.
#[test]
fn only_the_scheduler_protects_a_light_neighbor() {
    let mut world = World::new(SATA);
    let [bulk, database] = [0, 1].map(|host| world.create_full(HOSTS[host], 64 * MIB, 1));
    world.settle();
    let alone = world.alone(database, LOOKUPS);
    world.begin(bulk, LARGE_WRITES);
    world.begin(database, LOOKUPS);
    let beside = world.measure()[database];
    let flush = SATA.cache.map_or(0, |cache| cache.flush);
    let mut figures = Figures::default();
    let ratio = beside.p99 as f64 / (alone.p99 + flush) as f64;
    figures.at_most("p99 of reads", ratio, 4.5);
    figures.check();
}
