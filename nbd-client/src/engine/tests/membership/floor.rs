//! Raising the floor (R12).

use std::time::Duration;

use ashlar_proto::floor::Floor;
use ashlar_proto::ids::{ReplicaState, Version};

use crate::engine::tests::harness::world::World;
use crate::engine::tests::scenarios::write_done;

#[test]
fn a_promotion_raises_the_floor_of_a_disk_that_is_listed_for_another_group() {
    let mut w = World::new(1, 3, 2, 2);
    w.view.floor = Some(Floor::default());
    let mut joining = w.view.groups[0].pop().unwrap();
    let disk = joining.disk;
    let floor = |w: &World| w.view.floor.as_ref().unwrap().of(disk);
    let c = w.open(|_| {});
    write_done(&mut w, c, 0, 8);
    w.run_until("the floor lists the disk", |w| floor(w) > Version::ZERO);

    joining.state = ReplicaState::Rebuilding;
    w.view.groups[0].push(joining);
    w.bump();
    w.notify();
    w.run_until("the promotion", World::all_in_sync);
    // Far less than the interval of periodic raises.
    w.run_for(Duration::from_secs(1));
    // No image of the disk from before the promotion has a watermark of this epoch.
    assert_eq!(floor(&w).epoch, w.view.epoch);
    assert!(w.disks[2].watermark >= floor(&w));
}
