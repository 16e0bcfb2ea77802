//! What commits wait for (docs/internals/commits.md). Each count makes one kind of wait so slow that
//! a commit's latency is a multiple of it.

use crate::device::{CLOUD, Cache, HARD_DISK, Hardware, NVME};
use crate::load::{APPENDS, CHECKPOINT, COMMITS, ETCD, Job, LARGE_WRITES, Load};
use crate::world::{HOSTS, World};
use crate::{Figures, MIB, MS, US};

const UNIT: u64 = 20 * MS;

/// A job, whether a neighbor commits just before it, and the most round trips, device writes and
/// device flushes that a commit may wait for.
const COUNTS: [(Job, bool, [f64; 3]); 6] = [
    (COMMITS, false, [1.0, 1.0, 1.0]),
    (APPENDS, false, [3.0, 2.0, 2.0]),
    (ETCD, false, [7.0 / 3.0, 5.0 / 3.0, 5.0 / 3.0]),
    (CHECKPOINT, false, [1.0, 1.0, 1.0]),
    (COMMITS, true, [1.0, 1.0, 2.0]),
    (APPENDS, true, [3.0, 2.0, 3.0]),
];

#[test]
fn round_trips() {
    count([1, 0, 0]);
}

#[test]
fn device_writes() {
    count([0, 1, 0]);
}

#[test]
fn device_flushes() {
    count([0, 0, 1]);
}

#[test]
fn a_flush_travels_while_the_device_writes() {
    count([1, 2, 0]);
}

/// The arguments are the units that each kind of wait takes.
fn count(units @ [trip, write, flush]: [u64; 3]) {
    let hardware = Hardware {
        link_latency: (trip * UNIT / 2).max(5 * US),
        write_latency: (write * UNIT).max(20 * US),
        cache: (flush > 0).then_some(Cache {
            bytes: 16 * MIB,
            bandwidth: NVME.bandwidth,
            iops: NVME.iops,
            flush: flush * UNIT,
        }),
        ..NVME
    };
    let mut figures = Figures::default();
    for (job, has_neighbor, limits) in COUNTS {
        let mut world = World::new(hardware);
        let [user, neighbor] = [0, 1].map(|host| world.create(HOSTS[host], 16 * MIB, 1));
        world.start(neighbor, Load::new(COMMITS, 0));
        world.start(user, Load::new(job, 0));
        let mut mean_latency = |commits: u64| {
            let mut total = 0;
            for _ in 0..commits {
                world.resume(neighbor, u64::from(has_neighbor));
                world.run_for(UNIT / 10);
                let began = world.now;
                world.resume(user, 1);
                world.run_until(|w| w.is_done(user));
                total += world.now - began;
                world.run_until(|w| w.is_done(neighbor));
            }
            total as f64 / commits as f64
        };
        mean_latency(60);
        let waits = mean_latency(120) / UNIT as f64;
        let limit: f64 = (limits.iter().zip(units)).map(|(l, u)| l * u as f64).sum();
        let title = format!(
            "{}{}",
            job.name,
            [", alone", ", second"][usize::from(has_neighbor)]
        );
        // The device's latency varies, and an occasional flush is not elided.
        figures.at_most(&title, waits / limit, 1.08);
    }
    figures.check();
}

/// The references are the rates without write-outs, and with a direct batch wherever one is possible.
#[test]
fn eight_volumes_share_their_syncs() {
    let mut figures = Figures::default();
    for (job, reference) in [
        (COMMITS, 2280),
        (APPENDS, 980),
        (ETCD, 1170),
        (CHECKPOINT, 2100),
    ] {
        let mut world = World::new(Hardware {
            period: 2000 * MS,
            ..CLOUD
        });
        for number in 0..8 {
            let user = world.create(HOSTS[number % HOSTS.len()], 16 * MIB, 3);
            world.begin(user, job);
        }
        let total: f64 = world.measure().iter().map(|o| o.per_second).sum();
        figures.at_least(job.name, total / f64::from(reference), 0.95);
    }
    figures.check();
}

#[test]
fn write_outs_cost_a_hard_disk_no_seeks() {
    const COUNT: u64 = 60;
    let mut figures = Figures::default();
    for (job, limit) in [(APPENDS, 2.1), (ETCD, 1.8)] {
        let mut world = World::new(HARD_DISK);
        let user = world.create(HOSTS[0], 16 * MIB, 1);
        let before = world.nodes[0].device.requests;
        world.start(user, Load::new(job, COUNT));
        world.run_until(|w| w.is_done(user));
        let requests = world.nodes[0].device.requests - before;
        figures.at_most(job.name, requests as f64 / COUNT as f64, limit);
    }
    figures.check();
}

#[test]
fn uneven_commits_leave_a_bulk_writer_its_rate() {
    let mut world = World::new(Hardware {
        period: 2000 * MS,
        ..CLOUD
    });
    let [bulk, database] = [0, 1].map(|host| world.create_full(HOSTS[host], 64 * MIB, 3));
    let commits_alone = world.alone(database, ETCD);
    let bulk_alone = world.alone(bulk, LARGE_WRITES);
    world.begin(bulk, LARGE_WRITES);
    world.begin(database, ETCD);
    let beside = world.measure();
    let mut figures = Figures::default();
    let commits = beside[database].per_second / commits_alone.per_second;
    figures.at_least("commits", commits, 0.33);
    let neighbor = beside[bulk].per_second / bulk_alone.per_second;
    figures.at_least("neighbor", neighbor, 0.75);
    figures.check();
}
