//! Power loss of every in-sync replica, including replicas that stay offline (R5).

use std::time::Duration;

use ashlar_proto::ids::ReplicaState;

use crate::engine::tests::harness::world::World;
use crate::engine::tests::scenarios::{stamp_at, write_done};
use crate::engine::*;

pub const DONE: Result<ClientReply, ClientError> = Ok(ClientReply::Done);

pub const LOST: Result<ClientReply, ClientError> = Err(ClientError::Io);

pub fn flush(w: &mut World, client: usize) -> Result<ClientReply, ClientError> {
    let flush = w.submit(client, ClientOp::Flush);
    w.answer(client, flush)
}

/// Acknowledged, and not flushed.
pub fn writes(w: &mut World, client: usize) -> Vec<u64> {
    (0..10).map(|i| write_done(w, client, i * 8, 8)).collect()
}

pub fn assert_there(w: &mut World, client: usize, tags: &[u64]) {
    for (i, tag) in tags.iter().enumerate() {
        assert_eq!(stamp_at(w, client, i as u64 * 8), *tag);
    }
}

/// The third one is away for long, with or without what it had, or is back without even what was flushed.
#[test]
fn a_disk_that_stays_away_when_all_lost_power_is_given_up_and_rebuilt_when_it_is_back() {
    for seed in 0..21 {
        let mut w = World::new(600 + seed, 3, 1, 2);
        let c = w.open(|_| {});
        let tags = writes(&mut w, c);
        let late = w.write(c, 200, 8, false);
        w.power_loss(0, 500);
        w.power_loss(1, 1000);
        match seed % 3 {
            0 => w.power_loss(2, 40_000),
            1 => w.crash_disk(2, 40_000),
            _ => w.power_loss(2, 500),
        }
        w.disks[2].damaged = seed % 3 == 2;
        assert_eq!(w.answer(c, late), DONE);
        assert_eq!(w.clients[c].session.stats().exclusions, 1, "seed {seed}");
        assert_there(&mut w, c, &tags);
        w.run_until("all are in sync", |w| w.all_in_sync());
        assert_eq!(w.contents(2), w.contents(0), "seed {seed}");
        w.oracle.check_linearizable().unwrap();
    }
}

#[test]
fn a_disk_that_is_back_a_little_later_than_the_others_stays_in_sync() {
    let mut w = World::new(630, 3, 1, 2);
    let c = w.open(|_| {});
    let tags = writes(&mut w, c);
    for (disk, back_after_ms) in [(0, 10), (1, 5_000), (2, 25_000)] {
        w.power_loss(disk, back_after_ms);
    }
    assert_there(&mut w, c, &tags);
    assert_eq!(w.clients[c].session.stats().exclusions, 0);
}

/// The missing disk did not lose power, and is back later. Until the others have all that was acknowledged nobody may go on without it.
#[test]
fn whenever_the_holder_dies_meanwhile_the_next_one_finds_what_was_acknowledged() {
    const MOMENTS: u64 = 60;
    let mut without = 0;
    for moment in 0..MOMENTS {
        let mut w = World::new(640 + moment, 3, 1, 2);
        w.rebuilds = false;
        let first = w.open(|_| {});
        let tags = writes(&mut w, first);
        (0..2).for_each(|disk| w.power_loss(disk, 10));
        w.crash_disk(2, 45_000);
        w.run_until("a recovery", |w| {
            w.clients[first]
                .session
                .parts()
                .replicas
                .group(0)
                .is_recovering()
        });
        w.run_for(Duration::from_micros(moment * 100));
        w.clients[first].alive = false;
        let second = w.open(|_| {});
        assert_there(&mut w, second, &tags);
        without += u64::from(w.view.groups[0][2].state == ReplicaState::Stale);
    }
    assert!(0 < without && without < MOMENTS, "{without}");
}

/// Nobody flushes afterwards, whether the volume was in use or closed when power was lost. Then the client's machine dies, and a disk with it.
#[test]
fn after_a_power_loss_of_all_the_next_client_needs_no_disk_that_is_away() {
    for in_use in [true, false] {
        let mut w = World::new(720, 3, 1, 2);
        w.rebuilds = false;
        let mut client = w.open(|_| {});
        let tags = writes(&mut w, client);
        if !in_use {
            w.feed(client, SessionEvent::Close);
            w.run_until("closed", |w| w.clients[client].stopped.is_some());
        }
        (0..3).for_each(|disk| w.power_loss(disk, 10));
        if !in_use {
            client = w.open(|_| {});
        }
        assert_there(&mut w, client, &tags);
        w.run_for(Duration::from_millis(100));
        w.clients[client].alive = false;
        w.crash_disk(0, 600_000);
        let next = w.open(|_| {});
        assert_there(&mut w, next, &tags);
    }
}

/// The kernel keeps the device of a process that ended, and its users go on with the next one. Only the first could have written again what they wrote.
#[test]
fn a_flush_fails_if_what_it_covers_was_lost_with_the_process_that_retained_it() {
    for (lost, first_result) in [(2, DONE), (3, LOST)] {
        let mut w = World::new(730, 3, 1, 2);
        let first = w.open(|_| {});
        writes(&mut w, first);
        w.clients[first].alive = false;
        (0..lost).for_each(|disk| w.power_loss(disk, 10));
        let second = w.open(|config| config.resumed = true);
        for result in [first_result, DONE] {
            assert_eq!(flush(&mut w, second), result, "{lost} disks lost power");
        }
    }
}

/// Before the first flush of the next process has ended, or after it.
#[test]
fn what_a_process_that_ended_had_not_flushed_is_safe_as_soon_as_the_next_one_has() {
    for (slow, first_result) in [(true, LOST), (false, DONE)] {
        let mut w = World::new(735, 3, 1, 2);
        let first = w.open(|_| {});
        let tags = writes(&mut w, first);
        w.clients[first].alive = false;
        w.slow_flushes = slow;
        let second = w.open(|config| config.resumed = true);
        if !slow {
            w.run_for(Duration::from_secs(1));
        }
        (0..3).for_each(|disk| w.power_loss(disk, 10));
        w.slow_flushes = false;
        if !slow {
            assert_there(&mut w, second, &tags);
        }
        for result in [first_result, DONE] {
            assert_eq!(flush(&mut w, second), result, "slow: {slow}");
        }
    }
}

/// How a session ends that has learned of a loss, before a user's flush has failed.
#[derive(Clone, Copy, Debug)]
enum End {
    Killed,
    HandedOver,
    SetAside,
}

/// It has flushed by itself, so that the disks do not tell of the loss any more.
#[test]
pub fn whoever_goes_on_for_the_same_users_tells_of_a_loss() {
    for end in [End::Killed, End::HandedOver, End::SetAside] {
        let mut w = World::new(736, 3, 1, 2);
        let first = w.open(|_| {});
        writes(&mut w, first);
        w.clients[first].alive = false;
        (0..3).for_each(|disk| w.power_loss(disk, 10));
        let second = w.open(|config| config.resumed = true);
        // As a process that ends in good order does.
        let own = w.submit(second, ClientOp::Persist);
        assert_eq!(w.answer(second, own), DONE);
        assert!(w.disks.iter().all(|d| !d.suspect));
        match end {
            End::Killed => w.clients[second].alive = false,
            End::HandedOver => w.feed(second, SessionEvent::Close),
            End::SetAside => w.set_aside(),
        }
        w.run_until("its end", |w| {
            !w.clients[second].alive || w.clients[second].stopped.is_some()
        });
        let untold_loss = w.untold_loss;
        let third = w.open(|config| (config.resumed, config.untold_loss) = (true, untold_loss));
        for result in [LOST, DONE] {
            assert_eq!(flush(&mut w, third), result, "{end:?}");
        }
        assert!(!w.untold_loss, "{end:?}");
    }
}

/// It changed in memory. The client flushes by itself after the recovery: whoever asks only then is told, too.
#[test]
fn a_flush_fails_if_a_write_that_it_covers_cannot_be_written_again() {
    for later_ms in [0, 1000] {
        let mut w = World::new(740, 2, 1, 1);
        let c = w.open(|_| {});
        let tags = writes(&mut w, c);
        w.clients[c].session.parts_mut().flushes.corrupt_retained(1);
        (0..2).for_each(|disk| w.power_loss(disk, 10));
        w.run_for(Duration::from_millis(later_ms));
        for result in [LOST, DONE] {
            assert_eq!(flush(&mut w, c), result, "after {later_ms} ms");
        }
        for (i, tag) in tags.iter().enumerate().skip(1) {
            assert_eq!(stamp_at(&mut w, c, i as u64 * 8), *tag);
        }
    }
}

/// One group is on the first two disks, the other one on the last two.
#[test]
fn groups_that_share_a_disk_go_on_together() {
    let mut w = World::new(700, 3, 2, 1);
    w.rebuilds = false;
    w.view.groups[0].remove(2);
    w.view.groups[1].remove(0);
    let c = w.open(|_| {});
    let tags = [0, 8192].map(|sector| (sector, write_done(&mut w, c, sector, 8)));
    for (disk, back_after_ms) in [(0, 600_000), (1, 10), (2, 10)] {
        w.power_loss(disk, back_after_ms);
    }
    for (sector, tag) in tags {
        assert_eq!(stamp_at(&mut w, c, sector), tag);
    }
    let stale = |group: usize| {
        let mut members = w.view.groups[group].iter();
        members.any(|r| r.state == ReplicaState::Stale)
    };
    assert!(stale(0) && !stale(1));
}

/// Disk 0 reboots from an image, and the others stay away for longer than a recovery waits.
#[test]
pub fn a_disk_that_reboots_without_what_it_flushed_is_not_recovered() {
    for is_fua in [false, true] {
        let mut w = World::new(760, 3, 1, 2);
        let c = w.open(|_| {});
        writes(&mut w, c);
        assert_eq!(flush(&mut w, c), DONE);
        let image = w.disks[0].live.clone();
        let tag = w.write(c, 0, 8, is_fua);
        assert_eq!(w.answer(c, tag), DONE);
        assert_eq!(flush(&mut w, c), DONE);
        w.power_loss(0, 10);
        w.disks[0].live = image;
        (1..3).for_each(|disk| w.crash_disk(disk, 45_000));
        assert_eq!(stamp_at(&mut w, c, 0), tag);
        w.run_until("all are in sync", |w| w.all_in_sync());
        assert_eq!(w.contents(0), w.contents(1));
    }
}
