//! Clients that close a published volume for a restart.

use super::eviction::last;
use super::maintenance::{care, fifth_level};
use super::publications::{publish, unpublish};
use super::*;

/// Client 1 on node 1 has the grant of epoch 1, lost the replica on disk 3, and closed the volume
/// for a restart. The state has been through a Raft snapshot since.
fn closed(is_published: bool) -> Machine {
    let mut m = Machine::with_volume(4, 3);
    m.ok(fifth_level());
    if is_published {
        m.ok(publish("node-1", AttachMode::Exclusive));
    }
    m.ok(last(1, 1, 0));
    for (disk, state) in [(1, InSync), (2, InSync), (3, Stale)] {
        assert!(m.change(1, m.volume().epoch.0, disk, state));
    }
    let epoch = m.volume().epoch;
    m.ok(Operation::CloseToReturn {
        volume: VOLUME,
        client: client(1),
        epoch,
        clean: true,
    });
    let shown = view::volume(&m.state, m.volume());
    assert!(shown.holder.is_none() && shown.clean && shown.epoch == epoch.0);
    let mut image = Vec::new();
    m.state.for_image().write_image(&mut image).unwrap();
    m.state = State::read_image(&mut image.as_slice()).unwrap();
    m
}

#[test]
fn a_slow_restart_finds_its_grant_after_maintenance_or_a_move() {
    for operation in [care(9), move_replica(3, 4)] {
        let mut m = closed(true);
        m.ok(operation);
        let shown = view::volume(&m.state, m.volume());
        let holder = shown.holder.unwrap();
        assert!(shown.holder_absent && holder.lasting);
        assert_eq!((holder.client_id, holder.epoch), (client(1).to_vec(), 1));
        m.ok(last(1, 1, 1));
        assert!(m.state.absent(VOLUME).is_none());
    }
}

#[test]
fn a_prompt_restart_reopens_without_a_grant() {
    let mut m = closed(true);
    m.ok(last(1, 1, 0));
    assert_eq!(m.state.records.of(VOLUME).clients, Default::default());
}

#[test]
fn no_grant_outlasts_another_writer_or_the_publication() {
    let mut written = closed(true);
    written.ok(last(2, 1, 0));
    written.ok(close(2, written.volume().epoch.0, true));
    let mut unpublished = closed(true);
    unpublished.ok(unpublish("node-1"));
    for mut m in [written, unpublished, closed(false)] {
        m.ok(care(9));
        assert!(m.state.absent(VOLUME).is_none());
    }
}
