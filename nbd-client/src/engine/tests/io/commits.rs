//! Writes that the client makes durable unasked (Q11 and Q12).

use crate::engine::tests::harness::world::World;
use crate::engine::tests::scenarios::{flush, ms, stamp_at, write_done};

/// Commits of one and of two writes in turn. Returns the flushes that were elided.
fn commit_unevenly(w: &mut World, c: usize, commits: u64) -> u64 {
    let before = w.clients[c].session.stats().flushes_spared;
    for i in 0..commits {
        for sector in 0..=i % 2 {
            write_done(w, c, sector * 8, 8);
        }
        flush(w, c);
        w.run_for(ms(100));
    }
    w.clients[c].session.stats().flushes_spared - before
}

/// A client of disks that are faster than the network, once it has found that out.
fn writing_through() -> (World, usize) {
    let mut w = World::new(24, 3, 1, 2);
    (w.delay_us_max, w.sync_time) = (1, 0);
    let c = w.open(|_| {});
    commit_unevenly(&mut w, c, 20);
    (w, c)
}

#[test]
fn writes_go_through_only_while_the_disks_are_fast() {
    let (mut w, c) = writing_through();
    assert_eq!(commit_unevenly(&mut w, c, 20), 20);
    w.sync_time = 200_000;
    assert_eq!(commit_unevenly(&mut w, c, 40), 1);
    w.sync_time = 0;
    commit_unevenly(&mut w, c, 20);
    assert_eq!(commit_unevenly(&mut w, c, 20), 20);
}

#[test]
fn writing_through_ends_with_the_ninth_or_a_large_write() {
    for sizes in [&[8; 9][..], &[8, 128]] {
        let (mut w, c) = writing_through();
        for (number, sectors) in (1..).zip(sizes) {
            write_done(&mut w, c, 0, *sectors);
            let is_volatile = w.clients[c].session.stats().retained_bytes > 0;
            assert_eq!(is_volatile, number == sizes.len());
        }
    }
}

#[test]
fn a_write_that_went_through_survives_a_power_loss_of_all_replicas() {
    let (mut w, c) = writing_through();
    let tag = write_done(&mut w, c, 80, 8);
    assert_eq!(w.clients[c].session.stats().retained_bytes, 0);
    for disk in 0..3 {
        w.power_loss(disk, 300 + disk as u64 * 50);
    }
    assert_eq!(stamp_at(&mut w, c, 80), tag);
}

#[test]
fn a_rhythm_of_writes_and_flushes_needs_no_flush_requests() {
    let mut w = World::new(21, 3, 1, 2);
    let c = w.open(|_| {});
    for i in 0..20 {
        write_done(&mut w, c, i * 8, 8);
        flush(&mut w, c);
    }
    let spared = w.clients[c].session.stats().flushes_spared;
    assert_eq!(spared, 12, "all but the first eight");
    // A second write between flushes ends the guessing.
    write_done(&mut w, c, 800, 8);
    write_done(&mut w, c, 808, 8);
    flush(&mut w, c);
    assert_eq!(w.clients[c].session.stats().flushes_spared, spared);
    write_done(&mut w, c, 816, 8);
    flush(&mut w, c);
    assert_eq!(w.clients[c].session.stats().flushes_spared, spared);
}

#[test]
fn a_spared_flush_is_as_good_as_any_when_all_lose_power() {
    let mut w = World::new(23, 3, 1, 2);
    let c = w.open(|_| {});
    for i in 0..8 {
        write_done(&mut w, c, i * 8, 8);
        flush(&mut w, c);
    }
    let before = w.clients[c].session.stats().flushes_spared;
    let tag = write_done(&mut w, c, 80, 8);
    flush(&mut w, c);
    let stats = w.clients[c].session.stats();
    assert_eq!(
        (stats.flushes_spared, stats.retained_bytes),
        (before + 1, 0)
    );
    for disk in 0..3 {
        w.power_loss(disk, 300 + disk as u64 * 50);
    }
    assert_eq!(stamp_at(&mut w, c, 80), tag);
}

#[test]
fn the_watermark_moves_although_flushes_are_spared() {
    let mut w = World::new(22, 3, 1, 2);
    let c = w.open(|_| {});
    for i in 0..200 {
        write_done(&mut w, c, i % 50 * 8, 8);
        flush(&mut w, c);
    }
    let stats = w.clients[c].session.stats();
    assert!(
        stats.flushes_spared > 180 && stats.flushes_spared < 198,
        "{stats:?}"
    );
}
