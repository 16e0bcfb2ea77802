//! Scrubs resume under a new primary, skip nothing, and count each finding once.

use std::time::Duration;

use ashlar_proto::ids::CHUNK_SIZE;

use super::scrub::{begin, flush, write};
use crate::engine::tests::harness::world::World;
use crate::engine::*;

/// The allocated chunks. Each has two blocks.
const CHUNKS: [u32; 7] = [0, 1, 2, 5, 6, 7, 11];
const BLOCKS: u64 = 2 * CHUNKS.len() as u64;

/// Scrubs one chunk per second.
fn slow(config: &mut SessionConfig) {
    config.scrub_bytes_per_second = 2 * 4096;
}

fn healthy(groups: usize) -> (World, usize) {
    let mut w = World::new(1, 3, groups, 2);
    w.view.size_bytes = 12 * CHUNK_SIZE;
    let c = w.open(slow);
    // The last rounds move the stored watermark past all other chunks, so no open reconciles them.
    for chunk in CHUNKS.into_iter().chain([0, 0]) {
        for block in 0..2 {
            write(&mut w, c, u64::from(chunk) * 8192 + block * 8);
        }
        flush(&mut w, c);
    }
    (w, c)
}

/// Two corrupt blocks, three missing ones, and one that is unrecoverable.
fn faulty(groups: usize) -> (World, usize) {
    let (mut w, c) = healthy(groups);
    w.disks[0].corrupt = Some((1, 0));
    w.disks[1].corrupt = Some((11, 1));
    for (disk, place) in [
        (2, (1, 1)),
        (0, (6, 0)),
        (1, (6, 1)),
        (0, (5, 0)),
        (1, (5, 0)),
    ] {
        w.disks[disk].live.remove(&place).unwrap();
    }
    (w, c)
}

fn finish(w: &mut World) -> ScrubReport {
    w.run_until("the end of the scrub", |w| w.view.scrub == 0);
    *w.scrubs.iter().rfind(|report| report.done).unwrap()
}

fn finish_faulty(w: &mut World, case: &str) {
    let report = finish(w);
    let expected = ScrubReport {
        bad_blocks: 2,
        repaired_blocks: 2,
        differing_blocks: 4,
        restored_blocks: 3,
        unmended_blocks: 1,
        skipped_chunks: 0,
        ..report
    };
    assert_eq!(report, expected, "{case}");
    // A repeated check also verifies the blocks that were restored to its chunk.
    let absent = 3 * BLOCKS - report.verified_bytes / 4096;
    assert!((3..=5).contains(&absent), "{case}: {report:?}");
    assert!(w.disks.iter().all(|disk| disk.corrupt.is_none()), "{case}");
    assert_eq!(w.disks.iter().map(|d| d.restored).sum::<u64>(), 3, "{case}");
}

fn close(w: &mut World, client: usize) {
    w.feed(client, SessionEvent::Close);
    w.run_until("the close", |w| w.clients[client].stopped.is_some());
}

/// Interrupts a scrub after each of its events in turn, and lets another primary finish it.
fn interrupt_everywhere(groups: usize, interrupt: impl Fn(&mut World, usize)) {
    after_each_event(groups, |w, c| {
        interrupt(w, c);
        w.open(|_| {});
    });
}

fn after_each_event(groups: usize, action: impl Fn(&mut World, usize)) {
    for events in 0.. {
        let (mut w, c) = faulty(groups);
        begin(&mut w, c);
        for _ in 0..events {
            w.advance(u64::MAX);
        }
        if w.view.scrub == 0 {
            return assert!(events > 100);
        }
        action(&mut w, c);
        finish_faulty(&mut w, &format!("after {events} events"));
    }
}

#[test]
fn findings_are_exact_after_a_crash_at_any_point() {
    interrupt_everywhere(3, |w, c| w.clients[c].alive = false);
}

#[test]
fn findings_are_exact_after_a_close_at_any_point() {
    interrupt_everywhere(1, close);
}

#[test]
fn findings_are_exact_after_a_takeover_from_a_running_primary() {
    interrupt_everywhere(2, |w, c| w.clients[c].cut = true);
}

#[test]
fn a_checkpoint_holds_under_a_multiplied_group_count() {
    interrupt_everywhere(2, |w, c| {
        close(w, c);
        w.view.groups = vec![w.view.groups[0].clone(); 6];
        w.bump();
    });
}

#[test]
fn findings_are_exact_after_a_split_under_the_running_primary() {
    after_each_event(2, |w, _| {
        w.view.groups.extend_from_within(..);
        w.bump();
        w.notify();
    });
}

#[test]
fn a_scrub_finishes_although_no_primary_lives_long_enough() {
    for (lifetime_ms, crashes) in [(2500, true), (1500, false)] {
        let (mut w, mut c) = healthy(2);
        w.slow_flushes = !crashes;
        begin(&mut w, c);
        while w.view.scrub != 0 {
            assert!(c < 2 * CHUNKS.len(), "the scrub makes no progress");
            w.run_for(Duration::from_millis(lifetime_ms));
            if crashes {
                w.clients[c].alive = false;
            } else {
                write(&mut w, c, 0);
                close(&mut w, c);
            }
            c = w.open(slow);
        }
        assert!(c > 2);
        assert_eq!(finish(&mut w).verified_bytes, 3 * BLOCKS * 4096);
    }
}

#[test]
fn repairs_wait_for_a_lost_checkpoint_but_writes_do_not() {
    let (mut w, c) = faulty(1);
    begin(&mut w, c);
    w.metadata_up = false;
    w.run_for(Duration::from_secs(20));
    write(&mut w, c, 0);
    assert!(w.disks[0].corrupt.is_some());
    w.waiting_metadata.clear();
    w.metadata_up = true;
    finish_faulty(&mut w, "after quorum returned");
}

#[test]
fn a_block_that_is_overwritten_while_its_repair_waits_is_not_unrecoverable() {
    let (mut w, c) = healthy(1);
    w.disks[0].live.remove(&(1, 0));
    begin(&mut w, c);
    w.metadata_up = false;
    w.run_for(Duration::from_secs(20));
    write(&mut w, c, 8192);
    w.metadata_up = true;
    let report = finish(&mut w);
    assert_eq!((report.differing_blocks, report.unmended_blocks), (1, 0));
    assert_eq!(w.contents(0), w.contents(1));
}

#[test]
fn a_cluster_without_checkpoints_is_sent_none() {
    let (mut w, _) = faulty(2);
    w.view.scrub = 1;
    w.view.revision += 1;
    w.notify();
    finish_faulty(&mut w, "below the feature level");
}
