//! Opens (R1) that start from outdated information.

use std::time::Duration;

use ashlar_proto::ids::{ReplicaState, Version};
use ashlar_proto::volume::ReplicaView;

use crate::engine::tests::harness::world::World;
use crate::engine::tests::repair::power_loss::{DONE, LOST, flush};
use crate::engine::tests::scenarios::{stamp_at, write_done};
use crate::engine::*;

#[test]
fn a_replica_that_is_missing_is_lost_if_others_had_the_volume_since_it_was_looked_up() {
    let mut w = World::new(95, 3, 1, 2);
    w.rebuilds = false;
    let first = w.open(|_| {});
    let tag = write_done(&mut w, first, 0, 8);
    w.feed(first, SessionEvent::Close);
    w.run_until("closed", |w| w.clients[first].stopped.is_some());
    // The disk that the volume's first bytes are read from.
    let disk = w.disks[0].id;
    w.disks[0].exists = false;
    w.disks[0].live.clear();

    // The second client looked before the first one came, and is granted the volume only now.
    w.metadata_up = false;
    let second = w.start(|_| {});
    w.run_until("its question", |w| !w.waiting_metadata.is_empty());
    w.waiting_metadata.clear();
    w.metadata_up = true;
    w.clean = false;
    w.view.holder = Some(w.clients[second].id);
    w.bump();
    let granted = SessionEvent::Granted {
        view: Box::new(w.view.clone()),
        previous_clean: true,
        first_open: true,
    };
    w.feed(second, granted);
    w.run_until("serving", |w| w.clients[second].serving);
    let excluded = |r: &ReplicaView| r.disk == disk && r.state == ReplicaState::Stale;
    assert!(w.view.groups[0].iter().any(excluded));
    assert_eq!(stamp_at(&mut w, second, 3), tag);
}

/// The disk is in sync in one group, and to be rebuilt in the other. Its first opener is cut off, and dies, before it can exclude it.
#[test]
fn a_replica_that_is_missing_is_not_made_anew_where_it_was_in_sync() {
    let mut w = World::new(97, 3, 2, 2);
    w.rebuilds = false;
    let first = w.open(|_| {});
    let tag = write_done(&mut w, first, 0, 8);
    // Two flushes, so that the disks know that all have the first write.
    for sector in [8, 16] {
        let flush = w.submit(first, ClientOp::Flush);
        assert_eq!(w.answer(first, flush), Ok(ClientReply::Done));
        write_done(&mut w, first, sector, 8);
    }
    w.feed(first, SessionEvent::Close);
    w.run_until("closed", |w| w.clients[first].stopped.is_some());
    w.view.groups[1][0].state = ReplicaState::Stale;
    w.disks[0].exists = false;
    w.disks[0].live.clear();
    w.disks[0].watermark = Version::ZERO;

    let second = w.start(|_| {});
    w.run_until("a grant", |w| {
        !w.clients[second]
            .session
            .parts()
            .replicas
            .groups()
            .is_empty()
    });
    w.rebuilds = true;
    w.plan();
    w.rebuilds = false;
    w.run_until("a rebuild", |w| {
        let groups = w.clients[second].session.parts().replicas.groups();
        let mut members = groups.iter().flat_map(|g| g.members());
        members.any(|m| m.state == ReplicaState::Rebuilding)
    });
    w.clients[second].cut = true;
    w.run_for(Duration::from_millis(1000));
    w.clients[second].alive = false;

    // It would read from that disk.
    w.local = 1;
    let third = w.open(|_| {});
    assert_eq!(stamp_at(&mut w, third, 3), tag);
    assert_eq!(w.view.groups[0][0].state, ReplicaState::Stale);
}

/// The lists of what is to be compared take some seconds here. A target was tried again sooner than that, and each time they were begun anew.
#[test]
fn a_volume_is_opened_although_a_replica_that_is_to_be_rebuilt_is_not_reached() {
    let mut w = World::new(96, 3, 1, 2);
    w.rebuilds = false;
    let first = w.open(|_| {});
    w.crash_disk(2, 10);
    // 7 MiB, which nobody flushes.
    let tag = write_done(&mut w, first, 0, 7 << 11);
    assert!(!w.all_in_sync());
    w.clients[first].alive = false;
    w.rebuilds = true;
    w.unreachable.insert((first + 1, 2));
    w.delay_us_max = 3000;
    let second = w.open(|_| {});
    assert_eq!(stamp_at(&mut w, second, 3), tag);
}

/// Two disks lose power, and the third does not come back.
fn blackout(w: &mut World) {
    (0..2).for_each(|disk| w.power_loss(disk, 10));
    w.crash_disk(2, 600_000);
}

fn close(w: &mut World, client: usize) {
    w.feed(client, SessionEvent::Close);
    w.run_until("closed", |w| w.clients[client].stopped.is_some());
}

#[test]
fn what_was_closed_cleanly_is_opened_although_all_disks_that_are_left_lost_power() {
    let mut w = World::new(98, 3, 1, 2);
    w.rebuilds = false;
    let first = w.open(|_| {});
    let tag = write_done(&mut w, first, 0, 8);
    close(&mut w, first);
    blackout(&mut w);
    // Who gives up before it is open changes nothing about that.
    let hasty = w.start(|_| {});
    w.run_for(Duration::from_millis(500));
    close(&mut w, hasty);
    let last = w.open(|_| {});
    assert_eq!(stamp_at(&mut w, last, 0), tag);
    assert_eq!(w.view.groups[0][2].state, ReplicaState::Stale);
}

#[test]
fn a_disk_that_may_have_more_than_those_that_lost_power_is_waited_for_until_an_operator_gives_it_up()
 {
    let mut w = World::new(99, 3, 1, 2);
    w.rebuilds = false;
    let first = w.open(|_| {});
    let tag = write_done(&mut w, first, 0, 8);
    let flush = w.submit(first, ClientOp::Flush);
    assert_eq!(w.answer(first, flush), Ok(ClientReply::Done));
    w.clients[first].alive = false;
    blackout(&mut w);
    let second = w.start(|_| {});
    w.run_for(Duration::from_secs(25));
    assert!(!w.clients[second].serving);
    let third = w.open(|config| config.trust_suspects = true);
    assert_eq!(stamp_at(&mut w, third, 0), tag);
    // From now on everybody can open it.
    close(&mut w, third);
    w.open(|_| {});
}

#[test]
fn two_disks_that_lost_power_do_without_the_third_and_report_the_possible_loss() {
    let mut w = World::new(104, 3, 1, 2);
    w.rebuilds = false;
    let first = w.open(|_| {});
    let tag = write_done(&mut w, first, 0, 8);
    assert_eq!(flush(&mut w, first), DONE);
    write_done(&mut w, first, 8, 8);
    w.clients[first].alive = false;
    blackout(&mut w);
    let second = w.open(|config| config.resumed = true);
    assert_eq!(w.view.groups[0][2].state, ReplicaState::Stale);
    assert_eq!(stamp_at(&mut w, second, 0), tag);
    assert_eq!([(); 2].map(|()| flush(&mut w, second)), [LOST, DONE]);
}

#[test]
fn one_disk_that_lost_power_does_without_the_other_once_the_leader_has_given_it_up() {
    let mut w = World::new(105, 2, 1, 1);
    w.rebuilds = false;
    let first = w.open(|_| {});
    let tag = write_done(&mut w, first, 0, 8);
    assert_eq!(flush(&mut w, first), DONE);
    w.clients[first].alive = false;
    w.power_loss(0, 10);
    w.power_loss(1, 600_000);
    let second = w.start(|_| {});
    w.run_for(Duration::from_secs(120));
    assert!(!w.clients[second].serving);
    w.gives_disks_up = true;
    w.run_until("serving", |w| w.clients[second].serving);
    assert_eq!(stamp_at(&mut w, second, 0), tag);
}

/// A request that is put off is asked again, and the comparison goes on.
#[test]
fn a_volume_is_opened_although_its_disks_put_requests_off() {
    let mut w = World::new(100, 3, 1, 2);
    w.rebuilds = false;
    let first = w.open(|_| {});
    let tags: Vec<u64> = (0..30)
        .map(|block| write_done(&mut w, first, block * 8, 8))
        .collect();
    w.clients[first].alive = false;
    // As if half of them had not come to one of the disks yet.
    w.disks[1]
        .live
        .retain(|(_, block), _| block.is_multiple_of(2));
    w.disks.iter_mut().for_each(|d| d.crowded = true);
    let second = w.open(|_| {});
    assert!(w.all_in_sync());
    assert_eq!(w.contents(0), w.contents(1));
    assert_eq!(stamp_at(&mut w, second, 29 * 8), tags[29]);
}

/// It lives: it is asked again on the same connection, and not excluded.
#[test]
fn a_disk_that_puts_an_opener_off_for_a_moment_stays_in_sync() {
    let mut w = World::new(101, 3, 1, 2);
    w.rebuilds = false;
    w.disks[0].busy_for_probes = 20;
    w.open(|_| {});
    assert!(w.all_in_sync());
}

/// It answers everything else: each time that it is given up it is soon back.
#[test]
fn a_disk_that_does_not_list_its_blocks_keeps_no_volume_closed() {
    let mut w = World::new(102, 3, 1, 2);
    w.rebuilds = false;
    let first = w.open(|_| {});
    let tag = write_done(&mut w, first, 0, 8);
    w.clients[first].alive = false;
    w.disks[0].lists_nothing = true;
    let second = w.open(|_| {});
    assert_eq!(stamp_at(&mut w, second, 3), tag);
    assert_eq!(w.view.groups[0][0].state, ReplicaState::Stale);
}

/// The lists take some seconds here: more than there are between two breaks.
#[test]
fn a_volume_is_opened_although_a_connection_breaks_every_so_often() {
    let mut w = World::new(103, 3, 1, 2);
    w.rebuilds = false;
    let first = w.open(|_| {});
    // 7 MiB, which nobody flushes.
    let tag = write_done(&mut w, first, 0, 7 << 11);
    w.clients[first].alive = false;
    w.delay_us_max = 3000;
    let second = w.start(|_| {});
    let mut breaks = 0;
    while !w.clients[second].serving {
        breaks += 1;
        assert!(breaks < 60, "it is not opened");
        w.run_for(Duration::from_millis(500));
        w.cut_links(1);
    }
    assert_eq!(stamp_at(&mut w, second, 3), tag);
}
