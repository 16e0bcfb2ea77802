//! Disks that ration requests, with more data than the sector cache covers. Excluding a replica fails
//! any scenario.

use ashlar_proto::ids::NodeId;

use crate::device::{CLOUD, HARD_DISK, Hardware, NVME};
use crate::load::{COMMITS, Job, LARGE_WRITES, LOOKUPS, Load, SMALL_READS, SMALL_WRITES};
use crate::volume::Volume;
use crate::world::{HOSTS, Setup, World, disk_id};
use crate::{Figures, MIB};

/// Volumes that are filled on fast disks, which then slow down.
fn filled(hardware: Hardware, mib: u64, volumes: u64, replicas: usize) -> (World, Vec<usize>) {
    let mut world = World::new(Setup {
        cache_bytes: 0,
        // It must hold what 50 clients send before they have a window: 25 MiB.
        wal_bytes: 64 * MIB,
        ..NVME.into()
    });
    let create = |_| world.create_full(HOSTS[0], mib / volumes * MIB, replicas);
    let users = (0..volumes).map(create).collect();
    world.settle();
    world.hardware = hardware;
    for node in &mut world.nodes {
        node.device.hardware = hardware;
    }
    (world, users)
}

/// A write's time starts when its client admits it.
fn no_write_stalls(volumes: u64, job: Job, rebuilds: bool) {
    let (mut world, users) = filled(HARD_DISK, 1000, volumes, 2);
    let outcomes = world.measure_while(|w| {
        users.iter().for_each(|user| w.begin(*user, job));
        w.run_for(HARD_DISK.period / 2);
        for user in users.iter().take(4).filter(|_| rebuilds) {
            w.change(*user, Volume::add_replica);
        }
        w.run_for(HARD_DISK.period);
    });
    let mut figures = Figures::default();
    let longest = outcomes.iter().map(|o| o.max).max().unwrap();
    let title = format!(
        "{volumes} volumes at depth {}, rebuilds: {rebuilds}",
        job.depth
    );
    figures.at_most(
        &format!("{title}: longest write, s"),
        longest as f64 / 1e9,
        5.0,
    );
    figures.at_least(
        &format!("{title}: writes a second"),
        outcomes.iter().map(|o| o.per_second).sum(),
        50.0,
    );
    figures.check();
}

#[test]
fn one_volume_does_not_stall_on_hard_disks() {
    no_write_stalls(1, SMALL_WRITES, false);
    no_write_stalls(1, SMALL_WRITES, true);
}

#[test]
fn fifty_volumes_do_not_stall_on_hard_disks() {
    no_write_stalls(50, SMALL_WRITES, false);
    no_write_stalls(50, SMALL_WRITES, true);
}

/// Light work can fill the WAL, too.
#[test]
fn fifty_shallow_volumes_do_not_stall_on_hard_disks() {
    no_write_stalls(
        50,
        Job {
            access: COMMITS.access,
            depth: 1,
            ..SMALL_WRITES
        },
        false,
    );
}

#[test]
fn an_overwrite_costs_little_more_than_one_request() {
    const WRITES: u64 = 20_000;
    let (mut world, users) = filled(CLOUD, 2200, 1, 1);
    let before = world.nodes[0].device.requests;
    world.start(users[0], Load::new(SMALL_WRITES, WRITES));
    world.run_until(|w| w.is_done(users[0]));
    world.settle();
    let requests = world.nodes[0].device.requests - before;
    let mut figures = Figures::default();
    figures.at_most(
        "requests per overwrite",
        requests as f64 / WRITES as f64,
        1.3,
    );
    figures.check();
}

/// The reads per second of a client on the first node, and the part of them that its own disk serves.
fn reads(job: Job, zones: [&str; 3]) -> (f64, f64) {
    let mut world = World::new(CLOUD);
    let mut volume = Volume::new(0, 64 * MIB, 3);
    volume.view.zone = zones[0].into();
    for (disk, zone) in volume.view.disks.values_mut().zip(zones) {
        disk.zone = zone.into();
    }
    world.volumes.push(volume);
    let user = world.attach(0, HOSTS[0], |config| config.node = NodeId(disk_id(0).0));
    world.run_once(user, LARGE_WRITES);
    world.settle();
    world
        .nodes
        .iter_mut()
        .for_each(|node| node.device.requests = 0);
    let rate = world.alone(user, job).per_second;
    let all: u64 = world.nodes.iter().map(|node| node.device.requests).sum();
    (rate, world.nodes[0].device.requests as f64 / all as f64)
}

#[test]
fn deep_reads_spill_over_within_a_zone() {
    let mut figures = Figures::default();
    for (depth, zones) in [(16, [""; 3]), (64, ["a", "", ""]), (128, ["a"; 3])] {
        let (rate, _) = reads(
            Job {
                depth,
                ..SMALL_READS
            },
            zones,
        );
        figures.at_least(
            &format!("depth {depth}: disks"),
            rate / CLOUD.iops as f64,
            2.0,
        );
    }
    figures.at_least("depth 1: local reads", reads(LOOKUPS, [""; 3]).1, 0.99);
    let job = Job {
        depth: 12,
        ..SMALL_READS
    };
    figures.at_least(
        "three zones: local reads",
        reads(job, ["a", "b", "c"]).1,
        0.99,
    );
    figures.check();
}
