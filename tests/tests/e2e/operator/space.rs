//! The free space of a pool, in its StoragePool and its Events.

use super::world::{World, condition};

/// The pool `default` has the volume `v`.
pub fn a_full_pool_is_reported(world: &World) {
    for (percent, reason, event) in [
        ("1", "Full", "PoolFull"),
        ("200", "Available", "PoolHasSpace"),
    ] {
        world
            .cluster
            .ok(&["pool", "update", "default", "--overprovision", percent]);
        world.object("storagepools", "default", |pool| {
            condition(pool, "HasSpace")["reason"] == reason
        });
        world.event("ashlar-system", event);
        world.wait_views_agree();
    }
}
