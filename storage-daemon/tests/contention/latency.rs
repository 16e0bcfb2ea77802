//! What snapshots wait for.

use crate::background::{put_layers, snapshot};
use crate::device::SATA;
use crate::load::{Job, SMALL_WRITES};
use crate::volume::Volume;
use crate::world::{HOSTS, Setup, World};
use crate::{Figures, MIB, MS};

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
