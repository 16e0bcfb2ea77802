//! Scrubs (R8): corrupt and missing blocks are repaired without affecting clients.

use std::time::Duration;

use ashlar_proto::ids::Version;
use ashlar_proto::scrub::ScrubCheckpoint;
use ashlar_proto::wire::PullState;

use crate::engine::tests::harness::world::World;
use crate::engine::*;
use crate::fakes::disk::{FakeDisk, Place};

const DONE: Result<ClientReply, ClientError> = Ok(ClientReply::Done);

/// Wants a scrub and waits for its end.
fn scrub(world: &mut World, client: usize) -> ScrubReport {
    begin(world, client);
    world.run_until("the end of a scrub", |w| w.view.scrub == 0);
    *world.scrubs.last().unwrap()
}

pub fn begin(world: &mut World, client: usize) {
    world.view.scrub = world.scrubs.len() as u64 + 1;
    world.view.scrub_checkpoint = Some(ScrubCheckpoint::default());
    world.view.revision += 1;
    let view = Box::new(world.view.clone());
    world.feed(client, SessionEvent::ConfigChanged(view));
}

pub fn write(world: &mut World, client: usize, sector: u64) {
    let tag = world.write(client, sector, 8, false);
    assert_eq!(world.answer(client, tag), DONE);
}

pub fn flush(world: &mut World, client: usize) {
    let tag = world.submit(client, ClientOp::Flush);
    assert_eq!(world.answer(client, tag), DONE);
}

/// An open volume with blocks in all four chunks, flushed, and the places of those blocks.
fn written(seed: u64, groups: usize) -> (World, usize, Vec<Place>) {
    let mut w = World::new(seed, 3, groups, 2);
    let c = w.open(|_| {});
    for chunk in 0..4 {
        for block in [0, 1, 700] {
            write(&mut w, c, chunk * 8192 + block * 8);
        }
    }
    flush(&mut w, c);
    let places = w.disks[0].live.keys().copied().collect();
    (w, c, places)
}

#[test]
fn a_healthy_volume_is_read_whole_and_left_alone() {
    for groups in [1, 2] {
        let (mut w, c, places) = written(1, groups);
        let before: Vec<_> = (0..3).map(|d| w.contents(d)).collect();
        let report = scrub(&mut w, c);
        assert!(report.done);
        assert_eq!(report.verified_bytes, 3 * 4096 * places.len() as u64);
        let found = report.bad_blocks + report.differing_blocks + report.unmended_blocks;
        assert_eq!(found, 0, "{report:?}");
        for (d, before) in before.iter().enumerate() {
            assert_eq!(w.disks[d].verified, places.len() as u64);
            assert_eq!(w.contents(d), *before);
        }
    }
}

#[test]
fn a_bad_block_is_repaired_although_nobody_reads_it() {
    let (mut w, c, places) = written(2, 1);
    w.disks[1].corrupt = Some(places[4]);
    let report = scrub(&mut w, c);
    assert_eq!(
        (report.bad_blocks, report.repaired_blocks),
        (1, 1),
        "{report:?}"
    );
    assert_eq!(w.disks[1].corrupt, None);
    let again = scrub(&mut w, c);
    assert_eq!(again.bad_blocks, 0);
}

#[test]
fn a_lost_write_is_put_back() {
    for (disk, groups) in [(0, 1), (2, 1), (1, 2)] {
        let (mut w, c, places) = written(3, groups);
        // One block of it is gone, another one is what it was before.
        w.disks[disk].live.remove(&places[2]);
        let older = w.disks[disk].live.get_mut(&places[7]).unwrap();
        older.version = Version::new(older.version.epoch.0, 1);
        older.data = Some(bytes::Bytes::from_static(&[9; 4096]));
        older.checksum = crc32c::crc32c(&[9; 4096]);
        let report = scrub(&mut w, c);
        assert_eq!(
            (
                report.differing_blocks,
                report.restored_blocks,
                report.unmended_blocks
            ),
            (2, 2, 0),
            "{report:?}"
        );
        assert_eq!(w.contents(0), w.contents(1));
        assert_eq!(w.contents(0), w.contents(2));
    }
}

/// The first of the blocks is lost on disk 0, and disk 2, which is being rebuilt, has pulled everything from there.
fn pulled_where_it_was_lost() -> (World, usize, Vec<Place>) {
    let (mut w, c, places) = written(12, 1);
    w.crash_disk(2, 100);
    write(&mut w, c, 40);
    w.disks[0].live.remove(&places[0]);
    // So that it takes a while until it is in sync.
    w.slow_writes_to = Some(2);
    w.run_until("a pull", |w| w.disks[2].pull.contains_key(&0));
    assert_eq!(w.disks[2].pull[&0].source, w.disks[0].id);
    write(&mut w, c, 48);
    w.run_until("its end", |w| {
        w.disks[2].pull[&0].state == PullState::Complete
    });
    assert!(!w.disks[2].live.contains_key(&places[0]));
    (w, c, places)
}

#[test]
fn what_is_put_back_is_not_missing_in_a_replica_that_is_just_rebuilt() {
    // The other source may lack another block until that is mended.
    for both in [false, true] {
        let (mut w, c, places) = pulled_where_it_was_lost();
        if both {
            w.disks[1].live.remove(&places[1]);
        }
        let report = scrub(&mut w, c);
        assert_eq!(report.restored_blocks, 1 + u64::from(both), "{report:?}");
        w.run_until("redundancy", World::all_in_sync);
        assert_eq!(w.contents(0), w.contents(1));
        assert_eq!(w.contents(0), w.contents(2));
    }
}

/// The lost block does not arrive whole when it is to be put back: the first source still lacks it.
#[test]
fn a_rebuild_that_begins_anew_waits_while_the_other_source_is_busy() {
    let (mut w, c, places) = pulled_where_it_was_lost();
    begin(&mut w, c);
    w.run_until("it begins anew", |w| {
        let parts = w.clients[c].session.parts();
        let target = parts.replicas.group(0).members()[2].peer;
        parts.rebuilder.is_draining(0, target)
    });
    w.disks[1].corrupt = Some(places[0]);
    w.run_until("a read", |w| w.disks[1].reads > 0);
    let other = w.disks[1].id;
    let session = &mut w.clients[c].session;
    let other = session.parts().replicas.find(other).unwrap();
    session.inject_pause(other, Duration::from_millis(400));
    w.run_until("redundancy", World::all_in_sync);
    assert!(!w.disks[0].live.contains_key(&places[0]));
    assert!(w.disks[2].live.contains_key(&places[0]));
}

#[test]
fn what_is_put_back_is_not_missing_in_a_replica_whose_promotion_is_asked_for() {
    // Feature level 2: the source is repaired before the promotion commits.
    scrub_during_promotion(|w, c| {
        w.view.scrub = 1;
        w.view.revision += 1;
        w.feed(c, SessionEvent::ConfigChanged(Box::new(w.view.clone())));
    });
    // Feature level 4: the repair waits for its checkpoint, but the rebuilt replica has no vote.
    scrub_during_promotion(|w, c| {
        w.view.rebuilt = vec![w.disks[2].id];
        begin(w, c);
    });
}

fn scrub_during_promotion(begin: fn(&mut World, usize)) {
    let (mut w, c, _) = pulled_where_it_was_lost();
    w.metadata_up = false;
    w.run_until("the question", |w| {
        let mut waiting = w.waiting_metadata.iter();
        waiting.any(|(_, asked)| matches!(asked, MetadataRequest::ChangeReplicas { .. }))
    });
    begin(&mut w, c);
    w.run_for(Duration::from_secs(3));
    w.metadata_up = true;
    w.metadata_back();
    w.run_until("the end of both", |w| w.view.scrub == 0 && w.all_in_sync());
    assert_eq!(w.contents(0), w.contents(1));
    assert_eq!(w.contents(2), w.contents(1));
}

/// The disk that it is read from takes its time.
#[test]
fn a_block_that_is_trimmed_while_it_is_read_is_not_put_back() {
    let (mut w, c, places) = written(9, 1);
    w.disks[1].live.remove(&places[0]);
    w.slow_reads = true;
    begin(&mut w, c);
    w.run_until("a read", |w| w.disks.iter().any(|d| d.reads > 0));
    let tag = w.submit(
        c,
        ClientOp::Trim {
            offset: 0,
            length: 4096,
            fua: false,
        },
    );
    assert_eq!(w.answer(c, tag), DONE);
    // The first confirms it, and the second would have it forgotten.
    for _ in 0..2 {
        flush(&mut w, c);
        write(&mut w, c, 8);
    }
    w.run_until("the end of a scrub", |w| w.view.scrub == 0);
    for disk in 0..3 {
        assert_eq!(w.contents(disk).get(&places[0]), None, "disk {disk}");
    }
}

/// Else the request would wait with it, until it is given up for not having answered.
#[test]
fn a_block_is_not_sent_to_a_disk_that_went_away_while_it_was_read() {
    let (mut w, c, places) = written(10, 1);
    w.disks[1].live.remove(&places[0]);
    w.slow_reads = true;
    begin(&mut w, c);
    w.run_until("a read", |w| w.disks.iter().any(|d| d.reads > 0));
    // It is not excluded meanwhile.
    w.metadata_up = false;
    w.crash_disk(1, 800);
    w.run_for(Duration::from_millis(1000));
    w.metadata_up = true;
    w.metadata_back();
    w.run_until("the end of a scrub", |w| w.view.scrub == 0);
    w.run_until("redundancy", World::all_in_sync);
    assert_eq!(w.contents(0), w.contents(1));
}

#[test]
fn a_lost_trim_is_made_up_for_while_a_replica_remembers_it() {
    let (mut w, c, places) = written(4, 1);
    let before = w.disks[2].live[&places[0]].clone();
    let tag = w.submit(
        c,
        ClientOp::Trim {
            offset: 0,
            length: 4096,
            fua: false,
        },
    );
    assert_eq!(w.answer(c, tag), DONE);
    // The scrub's own flush confirms it; the one after that would have it forgotten.
    w.disks[2].live.insert(places[0], before.clone());
    let report = scrub(&mut w, c);
    assert_eq!(
        (report.differing_blocks, report.restored_blocks),
        (1, 1),
        "{report:?}"
    );
    assert_eq!(
        w.disks[2].live.get(&places[0]).and_then(|c| c.data.clone()),
        None
    );
    // Once all but one have forgotten it, no version says who is right.
    for _ in 0..3 {
        write(&mut w, c, 8);
        flush(&mut w, c);
    }
    w.disks[2].live.insert(places[0], before);
    for disk in &w.disks[..2] {
        assert_eq!(disk.live.get(&places[0]), None, "forgotten");
    }
    let report = scrub(&mut w, c);
    assert_eq!(
        (report.restored_blocks, report.unmended_blocks),
        (0, 1),
        "{report:?}"
    );
}

/// A replica holds a scrub up for so long while a client writes, and is not excluded.
fn held_up(seed: u64, time: Duration, by: fn(&mut FakeDisk) -> &mut bool) {
    let (mut w, c, _) = written(seed, 1);
    let epoch = w.view.epoch;
    *by(&mut w.disks[1]) = true;
    begin(&mut w, c);
    w.run_for(time);
    write(&mut w, c, 40);
    assert_ne!(w.view.scrub, 0, "it waits");
    *by(&mut w.disks[1]) = false;
    w.run_until("the end of a scrub", |w| w.view.scrub == 0);
    assert_eq!(w.view.epoch, epoch, "nobody was excluded");
    assert_eq!(w.scrubs.last().unwrap().skipped_chunks, 0);
}

#[test]
fn replicas_that_put_it_off_are_not_excluded_for_that() {
    held_up(5, Duration::from_secs(4), |disk| &mut disk.busy_for_scrubs);
}

/// It may have to read the page metadata of a chunk in hundreds of layers.
#[test]
fn a_replica_that_takes_long_to_list_a_chunk_is_not_excluded_for_that() {
    held_up(11, Duration::from_secs(20), |disk| &mut disk.lists_nothing);
}

#[test]
fn a_replica_that_dies_meanwhile_holds_it_up_no_longer_than_anything_else() {
    let (mut w, c, _) = written(6, 1);
    w.rebuilds = false;
    w.disks[1].busy_for_scrubs = true;
    begin(&mut w, c);
    w.run_for(Duration::from_millis(400));
    w.disks[1].crash();
    w.run_until("the end of a scrub", |w| w.view.scrub == 0);
    let report = w.scrubs.last().unwrap();
    assert_eq!(
        report.differing_blocks + report.unmended_blocks,
        0,
        "{report:?}"
    );
}

#[test]
fn writes_and_trims_meanwhile_are_no_differences() {
    for seed in 0..40 {
        let (mut w, c, _) = written(seed, 1 + (seed % 2) as usize);
        w.delay_us_max = 3000;
        begin(&mut w, c);
        let mut tags = Vec::new();
        while w.view.scrub != 0 {
            let block = w.random.below(4096);
            let tag = match w.random.below(4) {
                0 => w.submit(
                    c,
                    ClientOp::Trim {
                        offset: block * 4096,
                        length: 65536.min((16 << 20) - block * 4096),
                        fua: false,
                    },
                ),
                1 => w.submit(c, ClientOp::Flush),
                _ => w.write(c, block * 8, 8, false),
            };
            tags.push(tag);
            w.run_for(Duration::from_millis(1));
            assert!(tags.len() < 20_000, "seed {seed}: no end");
        }
        for tag in tags {
            assert_eq!(w.answer(c, tag), DONE);
        }
        let report = w.scrubs.last().unwrap();
        assert_eq!(report.differing_blocks, 0, "seed {seed}: {report:?}");
        flush(&mut w, c);
    }
}

#[test]
fn what_is_taken_back_is_begun_no_more_and_what_is_wanted_anew_is() {
    let (mut w, c, _) = written(8, 1);
    w.disks[1].busy_for_scrubs = true;
    begin(&mut w, c);
    w.run_for(Duration::from_millis(100));
    w.view.scrub = 0;
    w.view.revision += 1;
    let view = Box::new(w.view.clone());
    w.feed(c, SessionEvent::ConfigChanged(view));
    w.disks[1].busy_for_scrubs = false;
    let before = w.disks[1].verified;
    w.run_for(Duration::from_secs(3));
    assert_eq!(w.disks[1].verified, before);
    assert!(scrub(&mut w, c).done);
}
