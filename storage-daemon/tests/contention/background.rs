//! Background work beside volumes.

use ashlar_proto::ids::SnapshotNumber;
use nbd_client::engine::SnapshotSource;
use storage_daemon::engine::AdminRequest;

use crate::device::{HARD_DISK, Hardware};
use crate::load::{COMMITS, HALF_PAGES, LARGE_READS, LARGE_WRITES, Load, SMALL_WRITES};
use crate::volume::Volume;
use crate::world::{HOSTS, World};
use crate::{Figures, MIB};

const SIZE: u64 = 128 * MIB;

on_all_hardware!(
    commits_during_a_rebuild,
    commits_during_a_scrub,
    commits_during_a_snapshot_deletion,
    commits_during_a_backup,
    a_last_copy_gets_half,
);

#[test]
fn commits_during_a_scrub_of_hard_disks() {
    commits_during_a_scrub(HARD_DISK);
}

#[test]
fn commits_during_a_snapshot_deletion_on_hard_disks() {
    commits_during_a_snapshot_deletion(HARD_DISK);
}

/// Runs `work` on a volume twice: on an idle cluster, and beside a database. `prepare` precedes it.
fn commits_during(
    hardware: Hardware,
    title: &str,
    replicas: usize,
    prepare: impl Fn(&mut World, usize),
    work: impl Fn(&mut World, usize),
) {
    let mut world = World::new(hardware);
    let database = world.create_full(HOSTS[0], 16 * MIB, 3);
    let users = [(); 2].map(|()| world.create_full(HOSTS[0], SIZE, replicas));
    users.into_iter().for_each(|user| prepare(&mut world, user));
    world.settle();
    let alone = world.alone(database, COMMITS);
    let unhindered = timed(&mut world, |w| work(w, users[0]));
    world.settle();
    world.begin(database, COMMITS);
    let began = world.now;
    let beside = world.measure_while(|w| work(w, users[1]))[database];
    let mut figures = Figures::default();
    let title = format!("{}, {title}", hardware.name);
    figures.at_least(
        &format!("{title}: commits"),
        beside.per_second / alone.per_second,
        0.5,
    );
    let pace = unhindered / (world.now - began) as f64;
    figures.at_least(&format!("{title}: its own pace"), pace, 0.04);
    figures.check();
}

fn timed(world: &mut World, work: impl FnOnce(&mut World)) -> f64 {
    let began = world.now;
    work(world);
    (world.now - began) as f64
}

fn rebuild(world: &mut World, user: usize) {
    world.change(user, Volume::add_replica);
    world.run_until(|w| w.volume_of(user).is_in_sync());
}

pub fn snapshot(world: &mut World, user: usize) {
    world.change(user, Volume::reserve_snapshot);
    world.run_until(|w| !w.volume_of(user).view.snapshot_pending);
    put_layers(world, user);
}

pub fn put_layers(world: &mut World, user: usize) {
    let view = &world.volume_of(user).view;
    let (volume, layers) = (view.volume, view.layers.clone());
    world.order(&AdminRequest::PutLayers { volume, layers });
}

fn commits_during_a_rebuild(hardware: Hardware) {
    commits_during(hardware, "rebuild", 2, |_, _| {}, rebuild);
}

fn commits_during_a_scrub(hardware: Hardware) {
    let scrub = |world: &mut World, user| {
        world.change(user, |volume| volume.view.scrub = 1);
        world.run_until(|w| w.volume_of(user).view.scrub == 0);
    };
    commits_during(hardware, "scrub", 3, |_, _| {}, scrub);
}

fn commits_during_a_snapshot_deletion(hardware: Hardware) {
    let prepare = |world: &mut World, user| {
        snapshot(world, user);
        world.run_once(user, HALF_PAGES);
    };
    let delete = |world: &mut World, user| {
        world.change(user, Volume::delete_snapshots);
        put_layers(world, user);
        let view = world.volume_of(user).view.clone();
        let is_done = |w: &World| {
            let mut replicas = w
                .nodes
                .iter()
                .map(|n| n.engine.store().replica(view.volume));
            replicas.all(|r| r.is_some_and(|r| r.layers == view.layers && r.garbage_left == 0))
        };
        while !is_done(world) {
            world.run_for(hardware.period / 100);
        }
    };
    commits_during(hardware, "snapshot deletion", 3, prepare, delete);
}

fn commits_during_a_backup(hardware: Hardware) {
    let back_up = |world: &mut World, user: usize| {
        let reader = world.attach(world.users[user].volume, HOSTS[2], |config| {
            config.read_only = true;
            config.snapshot = Some(SnapshotSource {
                number: SnapshotNumber(1),
                size_bytes: SIZE,
            });
        });
        world.start(reader, Load::new(LARGE_READS, SIZE / MIB));
        world.run_until(|w| w.is_done(reader));
    };
    commits_during(hardware, "backup", 3, snapshot, back_up);
}

/// The rebuild's rate, relative to an idle cluster, beside busy volumes and a database.
fn a_last_copy_gets_half(hardware: Hardware) {
    let mut world = World::new(hardware);
    let endangered = [(); 3].map(|()| world.create_full(HOSTS[0], 2 * SIZE, 1));
    let busy = [(); 8].map(|()| world.create_full(HOSTS[1], 16 * MIB, 3));
    let database = world.create_full(HOSTS[2], 16 * MIB, 3);
    world.settle();
    let unhindered = timed(&mut world, |w| rebuild(w, endangered[0]));
    let mut figures = Figures::default();
    for (user, job) in busy
        .into_iter()
        .zip([LARGE_WRITES, SMALL_WRITES].iter().cycle())
    {
        world.begin(user, *job);
    }
    world.run_for(hardware.period / 2);
    let pace = unhindered / timed(&mut world, |w| rebuild(w, endangered[1]));
    figures.at_least(
        &format!("{}: last copy beside 8 busy volumes", hardware.name),
        pace,
        0.5,
    );
    busy.into_iter().for_each(|user| world.end(user));
    world.settle();
    world.begin(database, COMMITS);
    let pace = unhindered / timed(&mut world, |w| rebuild(w, endangered[2]));
    figures.at_least(
        &format!("{}: last copy beside a database", hardware.name),
        pace,
        0.5,
    );
    figures.check();
}
