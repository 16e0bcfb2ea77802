//! A database beside a volume that writes in bulk.

use crate::device::{CLOUD, HARD_DISK, Hardware, SATA};
use crate::load::{COMMITS, Job, LARGE_WRITES, LOOKUPS, Load, SMALL_WRITES};
use crate::world::{HOSTS, Setup, World};
use crate::{Figures, MIB, MS};

on_all_hardware!(
    commits_beside_large_writes,
    commits_beside_small_writes,
    a_quiet_database_costs_little,
    a_lone_writer_does_not_fill_the_wal
);

fn commits_beside_large_writes(hardware: Hardware) {
    commits_beside(hardware.into(), LARGE_WRITES, 3);
}

fn commits_beside_small_writes(hardware: Hardware) {
    commits_beside(hardware.into(), SMALL_WRITES, 3);
}

#[test]
fn commits_keep_their_rate_with_a_node_gone() {
    commits_beside(SATA.into(), LARGE_WRITES, 2);
}

/// Overwrites then go through the WAL.
#[test]
fn commits_keep_their_rate_on_nearly_full_disks() {
    let setup = Setup {
        disk_bytes: 340 * MIB,
        ..SATA.into()
    };
    commits_beside(setup, LARGE_WRITES, 3);
}

#[test]
fn commits_keep_their_rate_on_hard_disks() {
    commits_beside(HARD_DISK.into(), SMALL_WRITES, 3);
}

/// Each batch pays for two seeks and a sync, so it gets less than on other disks.
#[test]
fn large_writes_do_not_starve_on_hard_disks() {
    let mut world = World::new(HARD_DISK);
    let [bulk, database] = [0, 1].map(|host| world.create_full(HOSTS[host], 64 * MIB, 3));
    let commits_alone = world.alone(database, COMMITS);
    world.begin(bulk, LARGE_WRITES);
    let bulk_alone = world.measure()[bulk];
    world.begin(database, COMMITS);
    let beside = world.measure();
    let mut figures = Figures::default();
    let commits = beside[database].per_second / commits_alone.per_second;
    figures.at_least("commits", commits, 0.4);
    let neighbor = beside[bulk].per_second / bulk_alone.per_second;
    figures.at_least("neighbor", neighbor, 0.18);
    figures.check();
}

#[test]
fn commits_keep_their_rate_during_sweeps() {
    commits_beside_volume(
        Setup {
            cache_bytes: 0,
            ..CLOUD.into()
        },
        SMALL_WRITES,
        1,
        2200 * MIB,
    );
}

fn commits_beside(setup: Setup, job: Job, replicas: usize) {
    commits_beside_volume(setup, job, replicas, 256 * MIB);
}

fn commits_beside_volume(setup: Setup, job: Job, replicas: usize, size: u64) {
    let mut world = World::new(setup);
    let bulk = world.create_full(HOSTS[0], size, replicas);
    let databases = [0, 1].map(|host| world.create_full(HOSTS[host], 16 * MIB, replicas));
    world.settle();
    let commits_alone = world.alone(databases[0], COMMITS);
    let reads_alone = world.alone(databases[0], LOOKUPS);
    world.begin(bulk, job);
    let bulk_alone = world.measure()[bulk];
    let mut figures = Figures::default();
    let title = format!("{}, {}", setup.hardware.name, job.name);
    for (database, clients) in databases.into_iter().zip(["one client", "two clients"]) {
        world.begin(database, COMMITS);
        let beside = world.measure();
        world.end(database);
        let ratio = beside[database].per_second / commits_alone.per_second;
        figures.at_least(&format!("{title}, {clients}: commits"), ratio, 0.25);
        let ratio = beside[bulk].per_second / bulk_alone.per_second;
        figures.at_least(&format!("{title}, {clients}: neighbor"), ratio, 0.33);
    }
    world.begin(databases[0], LOOKUPS);
    let beside = world.measure();
    // Nothing can pass a cache flush.
    let flush = setup.hardware.cache.map_or(0, |cache| cache.flush);
    let ratio = beside[databases[0]].p99 as f64 / (reads_alone.p99 + flush) as f64;
    figures.at_most(&format!("{title}: p99 of reads"), ratio, 4.5);
    let ratio = beside[bulk].per_second / bulk_alone.per_second;
    figures.at_least(&format!("{title}: neighbor of reads"), ratio, 0.2);
    figures.check();
}

/// Most disks always have some volume that commits now and then.
fn a_quiet_database_costs_little(hardware: Hardware) {
    let mut world = World::new(hardware);
    let [bulk, database] = [0, 1].map(|host| world.create_full(HOSTS[host], 64 * MIB, 3));
    world.begin(bulk, LARGE_WRITES);
    let alone = world.measure()[bulk];
    let beside = world.measure_while(|w| {
        for _ in 0..10 {
            w.start(database, Load::new(COMMITS, 1));
            w.run_for(100 * MS);
            w.run_until(|w| w.is_done(database));
        }
    });
    let mut figures = Figures::default();
    let title = format!("{}, beside 10 commits a second: neighbor", hardware.name);
    figures.at_least(&title, beside[bulk].per_second / alone.per_second, 0.6);
    figures.check();
}

/// A full WAL stops every write until a whole write-back pass has ended.
fn a_lone_writer_does_not_fill_the_wal(hardware: Hardware) {
    let mut world = World::new(hardware);
    let bulk = world.create_full(HOSTS[0], 256 * MIB, 3);
    world.begin(bulk, SMALL_WRITES);
    world.measure();
    let alone = world.measure()[bulk];
    let mean = f64::from(SMALL_WRITES.depth) * 1e9 / alone.per_second;
    let mut figures = Figures::default();
    let title = format!("{}, {:.0} writes a second", hardware.name, alone.per_second);
    figures.at_most(
        &format!("{title}: longest, of the mean"),
        alone.max as f64 / mean,
        5.5,
    );
    figures.check();
}

/// It takes no windows and splits no writes, but the disk still bounds what it has in flight.
#[test]
fn a_client_of_an_older_release_is_scheduled_too() {
    let setup = Setup {
        protocol: 2,
        ..CLOUD.into()
    };
    // A third of the disk's 125 MiB/s.
    both_keep(setup, None, 0.25, 42.0);
}

#[test]
fn a_higher_weight_buys_a_database_more_commits() {
    both_keep(SATA.into(), Some(1000), 0.7, 5.0);
}

/// Checks the relative commit rate of a database with this weight, and its neighbor's MiB/s.
fn both_keep(setup: Setup, weight: Option<u32>, commits_min: f64, neighbor_min: f64) {
    let mut world = World::new(setup);
    let [bulk, database] = [0, 1].map(|host| world.create_full(HOSTS[host], 64 * MIB, 3));
    let alone = world.alone(database, COMMITS);
    if let Some(weight) = weight {
        world.set_weights(&[(database, weight)]);
    }
    world.begin(bulk, LARGE_WRITES);
    world.begin(database, COMMITS);
    let beside = world.measure();
    let mut figures = Figures::default();
    let commits = beside[database].per_second / alone.per_second;
    figures.at_least("commits", commits, commits_min);
    figures.at_least("neighbor, MiB/s", beside[bulk].per_second, neighbor_min);
    figures.check();
}
