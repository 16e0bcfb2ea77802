//! Full disks: writes fail with ENOSPC instead of waiting for space.

use std::time::Duration;

use ashlar_proto::ids::ReplicaState;

use crate::engine::tests::harness::world::World;
use crate::engine::tests::scenarios::{stamp_at, write_done};
use crate::engine::*;

/// Which replicas are in sync.
fn in_sync(w: &World) -> Vec<bool> {
    let members = w.view.groups[0].iter();
    members.map(|r| r.state == ReplicaState::InSync).collect()
}

#[test]
fn a_write_that_too_few_replicas_have_room_for_fails_and_leaves_no_trace() {
    let mut w = World::new(41, 3, 1, 2);
    let c = w.open(|_| {});
    let before = write_done(&mut w, c, 0, 8);
    w.disks[0].full = true;
    w.disks[1].full = true;
    let late = w.write(c, 0, 8, false);
    let reader = w.read(c, 0, 1);
    assert_eq!(w.answer(c, late), Err(ClientError::NoSpace));
    assert!(w.answer(c, reader).is_ok());
    assert_eq!(stamp_at(&mut w, c, 0), before, "it never happened");
    w.run_until("the third is rebuilt without it", |w| w.all_in_sync());
    assert_eq!(w.contents(2), w.contents(0));
    assert_eq!(stamp_at(&mut w, c, 0), before);
}

#[test]
fn disks_that_fill_up_one_after_the_other_never_make_a_volume_wait() {
    let mut w = World::new(42, 3, 1, 2);
    let c = w.open(|_| {});
    write_done(&mut w, c, 0, 8);
    w.disks[0].full = true;
    // The volume goes on without the first.
    write_done(&mut w, c, 8, 8);
    assert_eq!(in_sync(&w), [false, true, true]);
    w.disks[1].full = true;
    for sector in 2..6 {
        let late = w.write(c, sector * 8, 8, false);
        assert_eq!(w.answer(c, late), Err(ClientError::NoSpace));
        w.run_for(Duration::from_millis(100 * sector));
    }
    w.disks[0].full = false;
    w.disks[1].full = false;
    let last = write_done(&mut w, c, 8, 8);
    w.run_until("all are back", |w| w.all_in_sync());
    assert_eq!(stamp_at(&mut w, c, 8), last);
    assert_eq!(w.contents(0), w.contents(1));
    assert_eq!(w.contents(0), w.contents(2));
}

/// The first disk is full, and given up. The second one is away for so long, and misses a write that only the third has then.
fn one_full_and_one_away(seed: u64, away_ms: u64) -> (World, usize, u64) {
    let mut w = World::new(seed, 3, 1, 2);
    let c = w.open(|_| {});
    w.disks[0].full = true;
    write_done(&mut w, c, 0, 8);
    w.crash_disk(1, away_ms);
    let late = w.write(c, 8, 8, false);
    w.run_until("one is left", |w| in_sync(w) == [false, false, true]);
    (w, c, late)
}

#[test]
fn writes_fail_where_too_few_are_in_sync_and_the_others_have_no_room_to_catch_up() {
    let (mut w, c, late) = one_full_and_one_away(55, 3000);
    w.disks[1].full = true;
    assert_eq!(w.answer(c, late), Err(ClientError::NoSpace));
    assert_eq!(stamp_at(&mut w, c, 8), late, "it cannot be taken back");
    // Of a whole block, and of a part of one.
    for (sector, count) in [(16, 8), (25, 1)] {
        let later = w.write(c, sector, count, false);
        assert_eq!(w.answer(c, later), Err(ClientError::NoSpace));
    }
    w.disks[1].full = false;
    w.run_until("two are in sync", |w| in_sync(w) == [false, true, true]);
    write_done(&mut w, c, 32, 8);
    assert_eq!(stamp_at(&mut w, c, 8), late);
    assert_eq!(w.contents(1), w.contents(2));
}

/// Else a node that is restarted would cost the volume's users their file system.
#[test]
fn a_write_waits_for_a_replica_that_is_away_although_another_is_full() {
    let (mut w, c, late) = one_full_and_one_away(56, 100_000);
    w.run_for(Duration::from_secs(99));
    assert!(!w.clients[c].answers.contains_key(&late));
    assert_eq!(w.answer(c, late), Ok(ClientReply::Done));
    assert_eq!(in_sync(&w), [false, true, true]);
}

#[test]
fn a_full_disk_is_given_up_also_where_others_take_their_time_to_flush() {
    let mut w = World::new(48, 3, 1, 2);
    w.rebuilds = false;
    let c = w.open(|_| {});
    write_done(&mut w, c, 0, 8);
    w.slow_flushes = true;
    w.disks[0].full = true;
    write_done(&mut w, c, 8, 8);
    assert_eq!(in_sync(&w), [false, true, true]);
}

#[test]
fn a_full_disk_that_was_to_be_given_up_goes_on_when_the_other_is_gone() {
    let mut w = World::new(49, 2, 1, 1);
    w.rebuilds = false;
    let c = w.open(|_| {});
    let before = write_done(&mut w, c, 0, 8);
    w.slow_flushes = true;
    w.disks[0].full = true;
    let late = w.write(c, 8, 8, false);
    w.run_for(Duration::from_millis(100));
    w.crash_disk(1, 100_000);
    assert_eq!(w.answer(c, late), Err(ClientError::NoSpace));
    assert_eq!(in_sync(&w), [true, false]);
    assert_eq!(stamp_at(&mut w, c, 0), before);
}

/// The second disk is rebuilt, and metadata do not answer whether it is in sync: until they do, no exclusion can be asked for.
pub fn promotion_under_way(seed: u64) -> (World, usize) {
    let mut w = World::new(seed, 3, 1, 2);
    let c = w.open(|_| {});
    write_done(&mut w, c, 0, 64);
    w.crash_disk(1, 100);
    write_done(&mut w, c, 0, 8);
    w.run_until("a pull", |w| !w.disks[1].pull.is_empty());
    w.metadata_up = false;
    w.run_until("a promotion", |w| !w.waiting_metadata.is_empty());
    (w, c)
}

#[test]
fn a_rebuild_target_that_gets_room_has_what_it_refused() {
    let (mut w, c) = promotion_under_way(45);
    w.disks[1].full = true;
    let tag = w.write(c, 8, 8, false);
    w.run_for(Duration::from_millis(10));
    w.disks[1].full = false;
    assert_eq!(w.answer(c, tag), Ok(ClientReply::Done));
    w.metadata_up = true;
    w.metadata_back();
    w.run_until("all are in sync", |w| w.all_in_sync());
    assert_eq!(w.contents(1), w.contents(0));
}

#[test]
fn a_full_rebuild_target_keeps_its_connection_until_it_can_be_excluded() {
    let (mut w, c) = promotion_under_way(45);
    w.disks[1].full = true;
    let connections = w.connection;
    let tag = w.write(c, 8, 8, false);
    w.run_for(Duration::from_secs(2));
    assert_eq!(w.connection, connections);
    w.metadata_up = true;
    w.metadata_back();
    assert_eq!(w.answer(c, tag), Ok(ClientReply::Done));
    assert_eq!(in_sync(&w), [true, false, true]);
}

#[test]
fn a_write_that_fails_is_not_on_a_rebuild_target_that_is_in_sync_sooner_than_excluded() {
    let (mut w, c) = promotion_under_way(46);
    w.disks[0].full = true;
    w.disks[2].full = true;
    let connections = w.connection;
    let late = w.write(c, 8, 8, false);
    w.run_for(Duration::from_millis(500));
    assert_eq!(w.connection, connections);
    w.metadata_up = true;
    w.metadata_back();
    assert_eq!(w.answer(c, late), Err(ClientError::NoSpace));
    w.run_until("it is rebuilt without it", |w| w.all_in_sync());
    assert_eq!(w.contents(1), w.contents(0));
}

/// Metadata count it as being rebuilt until then, and begin only so many.
#[test]
fn a_disk_that_takes_no_more_replicas_is_given_up_as_a_target() {
    let mut w = World::new(53, 3, 1, 2);
    w.rebuilds = false;
    let c = w.open(|_| {});
    w.crash_disk(0, 100_000);
    write_done(&mut w, c, 0, 8);
    assert_eq!(in_sync(&w), [false, true, true]);
    w.disks[0].alive = true;
    (w.disks[0].exists, w.disks[0].no_slot) = (false, true);
    w.rebuilds = true;
    w.plan();
    w.rebuilds = false;
    assert_eq!(w.view.groups[0][0].state, ReplicaState::Rebuilding);
    w.run_until("it is given up", |w| {
        w.view.groups[0][0].state == ReplicaState::Stale
    });
    w.disks[0].no_slot = false;
    w.rebuilds = true;
    w.run_until("it is rebuilt", |w| w.all_in_sync());
    assert_eq!(w.contents(0), w.contents(1));
}

/// All disks lost power, and those of `lost` the last write, too: now other volumes have the room.
fn power_is_back(seed: u64, lost: std::ops::Range<usize>) -> (World, usize, u64) {
    let mut w = World::new(seed, 3, 1, 2);
    w.rebuilds = false;
    let c = w.open(|_| {});
    let last = write_done(&mut w, c, 8, 8);
    let block = w.disks[2].live.get(&(0, 1)).unwrap().clone();
    for disk in 0..3 {
        w.power_loss(disk, 100);
        w.disks[disk].live.insert((0, 1), block.clone());
        if lost.contains(&disk) {
            w.disks[disk].live.remove(&(0, 1));
            w.disks[disk].full = true;
        }
    }
    (w, c, last)
}

#[test]
fn a_full_disk_is_given_up_also_after_all_lost_power() {
    // Others still have what it lacks, or only the client has.
    for everywhere in [false, true] {
        let (mut w, c, last) = power_is_back(51, if everywhere { 0..3 } else { 0..1 });
        w.disks[1..].iter_mut().for_each(|d| d.full = false);
        w.slow_flushes = true;
        assert_eq!(stamp_at(&mut w, c, 8), last);
        assert_eq!(in_sync(&w), [false, true, true]);
    }
}

#[test]
fn what_was_acknowledged_waits_for_room_where_no_disk_has_any() {
    let (mut w, c, last) = power_is_back(52, 0..3);
    let read = w.read(c, 8, 1);
    w.run_for(Duration::from_secs(2));
    assert!(!w.clients[c].answers.contains_key(&read));
    w.disks.iter_mut().for_each(|d| d.full = false);
    assert!(w.answer(c, read).is_ok());
    assert_eq!(stamp_at(&mut w, c, 8), last);
}

/// Those that have the last write of a client that died lost power since. An opener may not go on with them alone.
#[test]
fn a_full_disk_is_not_given_up_for_those_that_may_have_lost_something() {
    let mut w = World::new(44, 3, 1, 2);
    w.rebuilds = false;
    let a = w.open(|_| {});
    let before = write_done(&mut w, a, 0, 8);
    w.disks[0].full = true;
    w.write(a, 8, 8, false);
    let has_it = |w: &World| w.disks[1..].iter().all(|d| d.live.contains_key(&(0, 1)));
    w.run_until("the write", has_it);
    w.clients[a].alive = false;
    w.disks[1..].iter_mut().for_each(|d| d.suspect = true);
    let b = w.open(|_| {});
    assert_eq!(in_sync(&w), [true, false, false]);
    assert_eq!(stamp_at(&mut w, b, 8), 0);
    assert_eq!(stamp_at(&mut w, b, 0), before);
}

/// The last write of a client that died is on one or two of three disks, and the others have no room for it.
#[test]
fn a_volume_is_opened_although_disks_have_no_room_for_what_they_lack() {
    for (full, kept) in [(1, [false, true, true]), (2, [true, true, false])] {
        let mut w = World::new(43, 3, 1, 2);
        w.rebuilds = false;
        let a = w.open(|_| {});
        let before = write_done(&mut w, a, 0, 8);
        w.disks[..full].iter_mut().for_each(|d| d.full = true);
        let late = w.write(a, 8, 8, false);
        w.run_until("the write", |w| w.disks[2].live.contains_key(&(0, 1)));
        w.clients[a].alive = false;
        let b = w.open(|_| {});
        assert_eq!(in_sync(&w), kept);
        let shown = if kept[2] { late } else { 0 };
        assert_eq!(stamp_at(&mut w, b, 8), shown);
        assert_eq!(stamp_at(&mut w, b, 0), before);
    }
}

#[test]
fn the_trim_warning_of_an_older_daemon_costs_no_replica_and_no_discard() {
    const DONE: Result<ClientReply, ClientError> = Ok(ClientReply::Done);
    let mut w = World::new(44, 3, 1, 2);
    let c = w.open(|_| {});
    let before = write_done(&mut w, c, 0, 8 * 8);
    let trim = |block: u64| ClientOp::Trim {
        offset: block * 4096,
        length: 4096,
        fua: false,
    };
    let blocks = |w: &World| {
        let all: Vec<_> = (0..3).map(|disk| w.contents(disk)).collect();
        assert!(all[0] == all[1] && all[0] == all[2], "replicas differ");
        all[0].clone()
    };
    w.disks[1].few_trims = true;
    // Both are on their way when one is refused.
    let tags = [0, 1].map(|block| w.submit(c, trim(block)));
    assert!(tags.iter().all(|tag| w.answer(c, *tag) == DONE));
    assert_eq!(in_sync(&w), [true; 3]);
    assert_eq!(blocks(&w).keys().next(), Some(&(0, 2)));
    // Later discards and zeroes take effect too.
    let zeroes = ClientOp::WriteZeroes {
        offset: 3 * 4096 + 512,
        length: 9 << 20,
        fua: false,
    };
    for op in [trim(2), zeroes] {
        let tag = w.submit(c, op);
        assert_eq!(w.answer(c, tag), DONE);
    }
    assert_eq!(in_sync(&w), [true; 3]);
    assert_eq!(blocks(&w).len(), 2, "the partial blocks at the edges");
    assert_eq!(stamp_at(&mut w, c, 2 * 8), 0);
    assert_eq!(stamp_at(&mut w, c, 3 * 8), before);
    assert_eq!(stamp_at(&mut w, c, 3 * 8 + 1), 0);
}

/// After an exclusion writes in flight are sent to all again. A replica whose process ended meanwhile does not know that it refused this one.
#[test]
fn a_trim_that_is_sent_anew_may_be_refused_once_more() {
    let mut w = World::new(50, 3, 1, 2);
    w.rebuilds = false;
    let c = w.open(|_| {});
    write_done(&mut w, c, 0, 8);
    w.disks[1].few_trims = true;
    w.metadata_up = false;
    w.crash_disk(0, 100_000);
    let tag = w.submit(
        c,
        ClientOp::Trim {
            offset: 0,
            length: 4096,
            fua: false,
        },
    );
    w.run_for(Duration::from_millis(100));
    assert!(w.contents(1).is_empty(), "it has the trim");
    w.crash_disk(1, 10);
    w.run_for(Duration::from_millis(500));
    w.metadata_up = true;
    w.metadata_back();
    assert_eq!(w.answer(c, tag), Ok(ClientReply::Done));
    assert_eq!(in_sync(&w), [false, true, true]);
}

/// With too few replicas a write waits for a rebuild, whose target gets it from the others. These lose it with the power, and have no room for it any more.
#[test]
fn a_write_that_fails_after_a_power_loss_is_not_on_a_rebuild_target_that_is_just_promoted() {
    let mut w = World::new(54, 3, 1, 3);
    w.rebuilds = false;
    let c = w.open(|_| {});
    write_done(&mut w, c, 0, 8);
    w.crash_disk(1, 100);
    w.run_for(Duration::from_millis(500));
    assert_eq!(in_sync(&w), [true, false, true]);
    let late = w.write(c, 8, 8, false);
    w.run_for(Duration::from_millis(10));
    w.rebuilds = true;
    w.run_until("a pull", |w| !w.disks[1].pull.is_empty());
    w.metadata_up = false;
    w.run_until("a promotion", |w| !w.waiting_metadata.is_empty());
    for disk in [0, 2] {
        w.power_loss(disk, 100);
        w.disks[disk].live.remove(&(0, 1));
        w.disks[disk].full = true;
    }
    w.run_for(Duration::from_secs(2));
    let answered = |w: &World| w.clients[c].answers.contains_key(&late);
    assert!(!answered(&w), "the target may be in sync, and has it");
    w.metadata_up = true;
    w.metadata_back();
    w.run_until("an answer", answered);
    w.disks.iter_mut().for_each(|d| d.full = false);
    w.run_until("redundancy", |w| w.all_in_sync());
    assert_eq!(w.contents(0), w.contents(1));
    assert_eq!(w.contents(2), w.contents(1));
}
