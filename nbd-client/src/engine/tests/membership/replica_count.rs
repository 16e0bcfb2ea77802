//! Changes of the replica count and of `min_replicas`.

use std::time::Duration;

use ashlar_proto::descriptor::Parent;
use ashlar_proto::ids::{CHUNK_SIZE, DiskId, ReplicaState, SnapshotNumber, VolumeId};
use ashlar_proto::volume::ReplicaView;

use crate::engine::tests::harness::world::{MS, World};
use crate::engine::tests::scenarios::{stamp_at, write_done};
use crate::engine::*;

const DONE: Result<ClientReply, ClientError> = Ok(ClientReply::Done);

#[test]
fn fewer_replicas_are_enough_as_soon_as_those_that_are_left_know_it() {
    let mut w = World::new(60, 3, 1, 2);
    w.rebuilds = false;
    let c = w.open(|_| {});
    write_done(&mut w, c, 0, 8);
    w.crash_disk(0, 10);
    w.run_for(Duration::from_millis(500));
    w.crash_disk(1, 10);
    let waits = w.write(c, 8, 8, false);
    w.run_for(Duration::from_millis(3000));
    assert!(!w.clients[c].answers.contains_key(&waits));
    w.need(1);
    assert_eq!(w.answer(c, waits), DONE);
    // A recovery from the disks alone goes by what they remember.
    assert_eq!(w.disks[2].descriptor_epoch, w.view.epoch);
    w.need(2);
    w.run_for(Duration::from_millis(100));
    let waits = w.write(c, 16, 8, false);
    w.run_for(Duration::from_millis(3000));
    assert!(!w.clients[c].answers.contains_key(&waits));
    w.rebuilds = true;
    assert_eq!(w.answer(c, waits), DONE);
}

#[test]
fn writes_go_on_while_a_good_replica_is_taken_away() {
    for seed in 61..81 {
        let mut w = World::new(seed, 3, 1, 2);
        let c = w.open(|_| {});
        let tags: Vec<u64> = (0..40)
            .map(|n| {
                if n == 20 {
                    w.drop_replica(0, 2);
                }
                w.run_for(Duration::from_micros(100));
                w.write(c, n % 16 * 8, 8, false)
            })
            .collect();
        for tag in tags {
            assert_eq!(w.answer(c, tag), DONE);
        }
        let last = write_done(&mut w, c, 0, 8);
        assert_eq!(stamp_at(&mut w, c, 0), last);
        let flush = w.submit(c, ClientOp::Flush);
        assert_eq!(w.answer(c, flush), DONE);
        assert_eq!(w.contents(0), w.contents(1));
        assert_eq!(w.view.groups[0].len(), 2);
        let mut members = w.view.groups[0].iter();
        assert!(members.all(|r| r.state == ReplicaState::InSync));
        w.oracle.check_linearizable().unwrap();
    }
}

#[test]
fn the_disks_of_a_clone_hear_that_it_has_no_parent_any_more() {
    let mut w = World::new(86, 3, 1, 2);
    let parent = Some(Parent {
        volume: VolumeId([9; 16]),
        number: SnapshotNumber(1),
    });
    w.view.parent = parent;
    let c = w.open(|_| {});
    write_done(&mut w, c, 0, 8);
    assert!(w.disks.iter().all(|d| d.parent == parent));
    // Its epoch stays (C7).
    w.view.parent = None;
    w.view.revision += 1;
    w.notify();
    w.run_until("they know it", |w| {
        w.disks.iter().all(|d| d.parent.is_none())
    });
    write_done(&mut w, c, 8, 8);
}

/// There is a group for every 64 GiB, each on disks of its own if there are enough.
#[test]
fn a_large_volume_may_lie_on_a_hundred_disks() {
    let mut w = World::new(82, 96, 32, 3);
    w.view.size_bytes = 32 * CHUNK_SIZE;
    for (group, replicas) in w.view.groups.iter_mut().enumerate() {
        *replicas = replicas[3 * group..][..3].to_vec();
    }
    let c = w.open(|_| {});
    for group in 0..32 {
        write_done(&mut w, c, group * (CHUNK_SIZE / 512), 8);
        let mut own = w.disks[3 * group as usize..][..3].iter();
        assert!(own.all(|d| !d.live.is_empty()), "group {group}");
    }
}

#[test]
fn a_volume_is_not_opened_without_some_of_its_replicas() {
    let mut w = World::new(83, 3, 1, 2);
    let replica = w.view.groups[0][0];
    let on = |disk: u16| {
        let mut id = [7; 16];
        id[..2].copy_from_slice(&disk.to_le_bytes());
        let disk = DiskId(id);
        ReplicaView { disk, ..replica }
    };
    w.view.groups = (0..100)
        .map(|g| (3 * g..3 * g + 3).map(on).collect())
        .collect();
    let c = w.start(|_| {});
    w.run_until("refused", |w| w.clients[c].stopped.is_some());
    let stopped = w.clients[c].stopped.clone();
    assert!(matches!(stopped, Some(StopReason::OpenRefused(_))));
}

#[test]
fn a_rebuild_leaves_the_replica_to_the_users_that_they_read_from() {
    let mut w = World::new(85, 3, 1, 1);
    w.local = 1;
    w.rebuilds = false;
    let c = w.open(|_| {});
    for source in [1, 0] {
        w.crash_disk(2, 5_000);
        write_done(&mut w, c, 0, 8);
        w.rebuilds = true;
        w.run_until("a rebuild", |w| {
            w.view.groups[0][2].state == ReplicaState::InSync
        });
        assert_eq!(w.disks[2].pull[&0].source, w.disks[source].id);
        // Then there is no other.
        w.rebuilds = false;
        w.crash_disk(1, 60_000);
        write_done(&mut w, c, 0, 8);
    }
}

/// As where a link between two nodes is down, or loses large packets, or a firewall is wrong. It would stay behind for as long as that takes.
#[test]
fn a_disk_that_does_not_reach_its_source_is_rebuilt_from_another() {
    for gets_lists in [false, true] {
        let mut w = World::new(88, 3, 1, 2);
        let c = w.open(|_| {});
        write_done(&mut w, c, 0, 8);
        w.disks[2].cut_off_from = Some(0);
        w.disks[2].gets_lists = gets_lists;
        w.crash_disk(2, 5_000);
        write_done(&mut w, c, 8, 8);
        w.run_for(Duration::from_secs(60));
        let from = |w: &World| w.disks[2].pull[&0].source;
        assert!(w.all_in_sync());
        assert_eq!(from(&w), w.disks[1].id);
    }
}

/// Its users would wait there for a moment each time that the rebuild is asked for.
#[test]
fn a_disk_that_puts_a_rebuild_off_serves_the_other_groups() {
    let mut w = World::new(87, 3, 2, 2);
    let c = w.open(|_| {});
    write_done(&mut w, c, 0, 8);
    w.disks[0].busy_for_pulls = true;
    w.view.groups[1][0].state = ReplicaState::Stale;
    w.bump();
    w.notify();
    let disk = w.disks[0].id;
    let peer = w.clients[c].session.parts().replicas.find(disk).unwrap();
    w.run_until("a target", |w| {
        w.clients[c]
            .session
            .parts()
            .replicas
            .group(1)
            .targets()
            .contains(peer)
    });
    let until = w.now + 1000 * MS;
    while w.advance(until) {
        let parts = w.clients[c].session.parts();
        assert!(parts.replicas.is_usable(parts.cx, peer));
    }
    assert_eq!(w.disks[0].pulls, 0);
    w.disks[0].busy_for_pulls = false;
    w.run_until("it is rebuilt", |w| w.all_in_sync());
}

#[test]
fn disks_that_left_a_volume_make_room_for_others() {
    let mut w = World::new(84, 3, 1, 2);
    let c = w.open(|_| {});
    let view = w.view.clone();
    let parts = w.clients[c].session.parts_mut();
    let (cx, replicas) = (parts.cx, parts.replicas);
    for _ in 0..600 {
        replicas.adopt_disks(cx);
        assert!(replicas.register(cx.now(), DiskId::generate()).is_some());
    }
    for replica in &view.groups[0] {
        let index = replicas.find(replica.disk).unwrap();
        assert!(replicas.is_usable(cx, index));
    }
    write_done(&mut w, c, 0, 8);
}
