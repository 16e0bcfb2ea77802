//! Exclusion (R4): before the proposal, and until metadata has decided it.

use std::time::Duration;

use ashlar_proto::ids::{Epoch, ReplicaState};

use crate::engine::tests::harness::world::{MS, World};
use crate::engine::*;

const DONE: Result<ClientReply, ClientError> = Ok(ClientReply::Done);

/// A daemon dies or is silent, and is back with all that it had, while metadata have no majority.
#[test]
fn a_replica_that_is_back_while_metadata_are_away_goes_on() {
    for (silent, away_ms, seed) in [(false, 800, 12), (false, 5000, 13), (true, 2000, 14)] {
        let mut w = World::new(seed, 3, 1, 2);
        let c = w.open(|_| {});
        w.metadata_up = false;
        for round in 1..=3 {
            match silent {
                true => w.pause(0, away_ms),
                false => w.crash_disk(0, away_ms),
            }
            let tag = w.write(c, 8 * round, 8, false);
            w.run_for(Duration::from_millis(away_ms - 100));
            let answered = |w: &World| w.clients[c].answers.contains_key(&tag);
            assert!(!answered(&w), "it lacks the write");
            w.run_for(Duration::from_millis(2000));
            assert!(answered(&w), "round {round} of {away_ms} ms");
        }
        assert_eq!(w.contents(0), w.contents(1));
        w.metadata_up = true;
        w.metadata_back();
        w.run_for(Duration::from_millis(500));
        assert!(w.all_in_sync());
        assert_eq!(w.clients[c].session.stats().exclusions, 0);
        w.oracle.check_linearizable().unwrap();
    }
}

/// Each may have to read the page metadata of a chunk in hundreds of layers. One after the other would be excluded.
#[test]
fn replicas_that_take_long_to_tell_what_is_allocated_are_not_excluded_for_that() {
    let mut w = World::new(15, 3, 1, 2);
    let c = w.open(|_| {});
    let written = w.write(c, 0, 8, false);
    assert_eq!(w.answer(c, written), DONE);
    let epoch = w.view.epoch;
    w.disks.iter_mut().for_each(|d| d.lists_nothing = true);
    let (offset, length) = (0, 4096);
    let asked = w.submit(c, ClientOp::BlockStatus { offset, length });
    w.run_for(Duration::from_secs(20));
    w.disks.iter_mut().for_each(|d| d.lists_nothing = false);
    let allocated = true;
    let told = ClientReply::Extents(vec![Extent { length, allocated }]);
    assert_eq!(w.answer(c, asked), Ok(told));
    assert_eq!(w.view.epoch, epoch, "nobody was excluded");
}

/// A daemon dies for so long, and metadata go away just when they are asked to exclude its replica; a write that waits for that.
fn asked_in_vain(w: &mut World, c: usize, restart_ms: u64) -> u64 {
    w.crash_disk(0, restart_ms);
    let tag = w.write(c, 8, 8, false);
    w.run_until("the question", |w| {
        w.clients[c].session.parts().reconfiguration.is_proposed()
    });
    w.metadata_up = false;
    tag
}

#[test]
fn a_replica_that_is_back_before_the_answer_counts_for_nothing_until_then() {
    for (restart_ms, seed) in [(800, 1), (2000, 2), (5000, 3)] {
        let mut w = World::new(seed, 3, 1, 2);
        let c = w.open(|_| {});
        let first = w.write(c, 0, 8, false);
        assert_eq!(w.answer(c, first), DONE);
        let tag = asked_in_vain(&mut w, c, restart_ms);
        w.run_for(Duration::from_millis(restart_ms + 3000));
        assert!(w.disks[0].alive, "it is back, with all that it had");
        // Whether it is excluded is known to nobody here: another client may have been told so already.
        assert!(!w.clients[c].answers.contains_key(&tag), "{restart_ms} ms");
        w.metadata_up = true;
        w.metadata_back();
        assert_eq!(w.answer(c, tag), DONE);
        let next = w.write(c, 16, 8, false);
        assert_eq!(w.answer(c, next), DONE);
        w.run_until("full redundancy", |w| {
            let mut members = w.view.groups.iter().flatten();
            members.all(|r| r.state == ReplicaState::InSync)
        });
    }
}

/// Who shares a volume may have held it before, and have asked for something then of which it hears only now.
#[test]
fn an_answer_to_what_was_asked_in_an_earlier_epoch_is_none_to_the_last_question() {
    let mut w = World::new(11, 3, 1, 2);
    let c = w.open(|_| {});
    let tag = asked_in_vain(&mut w, c, 800);
    w.run_for(Duration::from_millis(3000));
    assert!(!w.waiting_metadata.is_empty() && w.disks[0].alive);
    let late = SessionEvent::ChangeAnswer {
        epoch: Epoch(0),
        applied: false,
        view: Box::new(w.view.clone()),
    };
    w.feed(c, late);
    w.run_for(Duration::from_millis(500));
    assert!(!w.clients[c].answers.contains_key(&tag));
    w.metadata_up = true;
    w.metadata_back();
    assert_eq!(w.answer(c, tag), DONE);
}

#[test]
fn one_that_is_back_before_anything_was_asked_goes_on() {
    let mut w = World::new(4, 3, 1, 2);
    let c = w.open(|_| {});
    // Flushes before an exclusion are late: it is back before they are answered.
    w.slow_flushes = true;
    w.crash_disk(0, 60);
    let tag = w.write(c, 8, 8, false);
    w.run_for(Duration::from_millis(2000));
    assert_eq!(w.clients[c].answers.get(&tag), Some(&DONE));
    assert_eq!(w.clients[c].session.stats().exclusions, 0);
}

/// Flushes take 200 ms. It is tried to reach the dead one after 50, 150 and 350 ms, and so on: each time they were begun anew.
#[test]
fn attempts_to_reach_a_dead_replica_do_not_put_its_exclusion_off() {
    let mut w = World::new(8, 3, 1, 2);
    w.rebuilds = false;
    let c = w.open(|_| {});
    w.slow_flushes = true;
    let died = w.now;
    w.crash_disk(0, 100_000);
    let tag = w.write(c, 8, 8, false);
    assert_eq!(w.answer(c, tag), DONE);
    assert!(w.now - died < 300 * MS, "after {} ms", (w.now - died) / MS);
}

/// The second is away every so often: for flushes that take 200 ms too often, or for a second in which the first might return.
#[test]
fn one_that_comes_and_goes_does_not_put_the_exclusion_of_a_dead_one_off() {
    for (replicas, slow_flushes, every_ms) in [(3, true, 100), (2, false, 700)] {
        let mut w = World::new(9, replicas, 1, 1);
        w.rebuilds = false;
        let c = w.open(|_| {});
        w.slow_flushes = slow_flushes;
        w.crash_disk(0, 100_000);
        let tag = w.write(c, 8, 8, false);
        for _ in 0..5 {
            w.cut_links(1);
            w.run_for(Duration::from_millis(every_ms));
        }
        assert_eq!(w.clients[c].answers.get(&tag), Some(&DONE), "{every_ms}");
    }
}

#[test]
fn one_whose_exclusion_is_not_answered_is_no_rebuild_target_until_then() {
    let mut w = World::new(5, 3, 1, 2);
    let c = w.open(|_| {});
    w.crash_disk(0, 600);
    let tag = w.write(c, 8, 8, false);
    assert_eq!(w.answer(c, tag), DONE);
    w.run_until("a rebuild", |w| {
        let members = w.clients[c].session.parts().replicas.group(0).members();
        members.iter().any(|m| m.state == ReplicaState::Rebuilding)
    });
    w.metadata_up = false;
    // As when it failed again, was to be excluded from another group, and is back before the answer.
    let disk = w.disks[0].id;
    let session = &mut w.clients[c].session;
    let peer = session.parts().replicas.find(disk).unwrap();
    session.inject_proposed_exclusion(peer);
    w.run_for(Duration::from_millis(3000));
    let session = &mut w.clients[c].session;
    assert!(!session.parts().replicas.group(0).counted().contains(peer));
    session.inject_refused_proposal();
    w.metadata_up = true;
    w.metadata_back();
    w.run_until("full redundancy", |w| w.all_in_sync());
}

#[test]
fn a_write_that_waits_for_a_rebuild_gets_it_also_when_the_client_closes() {
    let mut w = World::new(6, 3, 1, 2);
    let c = w.open(|_| {});
    w.crash_disk(0, 400);
    w.crash_disk(1, 400);
    let tag = w.write(c, 0, 8, false);
    w.run_for(Duration::from_millis(200));
    assert!(!w.clients[c].answers.contains_key(&tag), "one is too few");
    w.feed(c, SessionEvent::Close);
    assert_eq!(w.answer(c, tag), DONE);
    w.run_until("closed", |w| w.clients[c].stopped.is_some());
    assert_eq!(w.clients[c].stopped, Some(StopReason::Closed));
}

/// The third disk is a rebuild target, and the second one gets a write from before that half a second late.
fn rebuilt_beside_an_older_write() -> (World, usize, u64) {
    let mut w = World::new(7, 3, 1, 2);
    w.rebuilds = false;
    let c = w.open(|_| {});
    w.crash_disk(2, 10);
    w.run_for(Duration::from_millis(500));
    w.slow_writes_to = Some(1);
    let old = w.write(c, 0, 8, false);
    w.rebuilds = true;
    w.plan();
    w.rebuilds = false;
    w.run_until("a target", |w| {
        !w.clients[c]
            .session
            .parts()
            .replicas
            .group(0)
            .targets()
            .is_empty()
    });
    (w, c, old)
}

/// Its source may be the one that does not have it yet.
#[test]
pub fn a_rebuild_begins_when_older_writes_are_everywhere() {
    let (mut w, c, old) = rebuilt_beside_an_older_write();
    let is_done = |w: &World| w.clients[c].answers.contains_key(&old);
    assert!(!is_done(&w));
    w.run_until("a pull", |w| w.disks[2].pulls > 0);
    assert!(is_done(&w));
}

/// Such a target never gets the write, but from its source.
#[test]
fn a_write_that_is_older_than_a_rebuild_does_not_wait_for_its_target() {
    let (mut w, c, old) = rebuilt_beside_an_older_write();
    // No promotion ends it.
    w.metadata_up = false;
    // It lags so far behind that acknowledgements wait for it.
    w.slow_writes_to = Some(2);
    for n in 1..=300 {
        w.write(c, n * 8, 8, false);
    }
    w.run_until("a target that counts", |w| {
        !w.clients[c]
            .session
            .parts()
            .replicas
            .group(0)
            .counted()
            .is_empty()
    });
    assert!(!w.clients[c].answers.contains_key(&old));
    w.run_for(Duration::from_millis(1000));
    assert_eq!(w.clients[c].answers.get(&old), Some(&DONE));
}

/// The second disk responds to the first attempt only after the exclusion. That attempt was not
/// durable, and the second one reaches the disk half a second late.
#[test]
pub fn a_response_from_before_an_exclusion_does_not_count() {
    for seed in 1..=4 {
        let mut w = World::new(seed, 3, 1, 2);
        w.rebuilds = false;
        let c = w.open(|_| {});
        w.run_for(Duration::from_millis(500));
        w.pause(1, 350);
        let tag = w.write(c, 0, 8, false);
        w.run_for(Duration::from_millis(30));
        w.slow_writes_to = Some(1);
        w.crash_disk(2, 600_000);
        w.run_for(Duration::from_millis(450));
        assert!(!w.clients[c].answers.contains_key(&tag), "seed {seed}");
        assert_eq!(w.answer(c, tag), DONE);
    }
}
