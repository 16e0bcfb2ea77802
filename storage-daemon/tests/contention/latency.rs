//! What commits and snapshots wait for.

use crate::background::{put_layers, snapshot};
use crate::device::{Hardware, SATA};
use crate::load::{Access, COMMITS, Job, Load, SMALL_WRITES};
use crate::volume::Volume;
use crate::world::{HOSTS, Setup, World};
use crate::{Figures, MIB, MS};

#[test]
fn a_journal_commit_takes_three_round_trips_and_two_flushes() {
    const COUNT: u64 = 100;
    let mut world = World::new(Hardware {
        link_latency: 5 * MS,
        cache: None,
        ..SATA
    });
    let user = world.create_full(HOSTS[0], 16 * MIB, 3);
    world.settle();
    let flushes = |w: &World| {
        let stats = w.nodes[0].engine.store().stats();
        stats.syncs + stats.durable_batches
    };
    let (began, before) = (world.now, flushes(&world));
    world.start(
        user,
        Load::new(
            Job {
                access: Access::Journal,
                ..COMMITS
            },
            4 * COUNT,
        ),
    );
    world.run_until(|w| w.is_done(user));
    let mut figures = Figures::default();
    figures.at_most(
        "round trips",
        (world.now - began) as f64 / (COUNT * 10 * MS) as f64,
        3.2,
    );
    figures.at_most(
        "flushes",
        (flushes(&world) - before) as f64 / COUNT as f64,
        2.1,
    );
    figures.check();
}

#[test]
fn a_snapshot_does_not_wait_for_background_work() {
    let mut world = World::new(Setup {
        wal_bytes: 256 * MIB,
        ..SATA.into()
    });
    let user = world.create_full(HOSTS[0], 256 * MIB, 3);
    world.begin(
        user,
        Job {
            depth: 32,
            ..SMALL_WRITES
        },
    );
    let mut longest = 0;
    for _ in 0..40 {
        world.run_for(50 * MS);
        let began = world.now;
        snapshot(&mut world, user);
        longest = longest.max(world.now - began);
        world.change(user, Volume::delete_snapshots);
        put_layers(&mut world, user);
    }
    let mut figures = Figures::default();
    figures.at_most("longest snapshot, ms", longest as f64 / MS as f64, 30.0);
    figures.check();
}
