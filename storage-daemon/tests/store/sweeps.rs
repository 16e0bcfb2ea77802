//! Sweeps (docs/internals/store.md, SW1 to SW8), on disks that are forced to run them.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::time::Duration;

use ashlar_platform::mutants::Mutant;
use ashlar_platform::testing::rounds;
use ashlar_proto::ids::*;
use ashlar_proto::wire::BlockState;
use storage_daemon::check::check_image;
use storage_daemon::store::*;

use crate::crash::{brought, merge};
use crate::support::layers::*;
use crate::support::*;

/// Crashes per seed.
const CRASHES: u8 = 10;

fn open(disk: TestDisk, boot: u8, seed: u64) -> Harness {
    let config = StoreConfig {
        write_back_percent: 40,
        ..config()
    };
    let mut h = Harness::start_with(config, disk, boot, seed);
    h.store.force_sweeps();
    while h.ready.is_none() {
        assert!(h.advance(), "seed {seed}: {:?}", h.open_failed);
    }
    let identity = h.ready.unwrap();
    assert!(!identity.damaged && identity.bad_blocks == 0, "seed {seed}");
    h
}

fn fresh(seed: u64) -> Harness {
    let mut h = open(TestDisk::formatted(&options(24 << 20, 1 << 20)), 1, seed);
    h.create(VOLUME, 1);
    h
}

fn pause(h: &mut Harness) {
    h.now = h.now.after(Duration::from_secs(3));
    h.tick();
}

/// Mostly small overwrites, between whole pages, trims, rebuilt blocks, snapshots and flushes.
fn random_step(m: &mut Volume, h: &mut Harness) {
    let volume = VOLUME;
    match h.rng.below(60) {
        0 => {
            m.change_list(&mut h.rng, 2);
            let layers = m.list.clone();
            let tag = h.request(StoreRequest::PutLayers { volume, layers });
            m.list_sent(tag, m.list.revision);
        }
        1 => pause(h),
        2..=7 => {
            let watermark = m.watermark();
            m.forgotten = m.forgotten.max(watermark);
            let tag = h.request(StoreRequest::Flush {
                volume,
                watermark,
                forget_below: watermark,
            });
            m.flush_sent(tag);
        }
        choice => {
            let mut op = m.random_op(&mut h.rng);
            if choice > 20 {
                (op.count, op.data) = (op.count.min(2), true);
            }
            let tag = h.request(match op.data && op.layer == 0 && choice % 5 == 0 {
                true => merge(
                    op.chunk,
                    1,
                    brought(op.chunk, op.first, op.count, op.version),
                ),
                false => op.request(),
            });
            m.sent(tag, op);
        }
    }
    h.tick();
    for _ in 0..h.rng.below(14) {
        h.one_io();
    }
    m.collect(h);
}

#[test]
fn crashes_return_no_wrong_block_or_digest() {
    for seed in 0..rounds(16, 1000) {
        let (mut h, mut m, mut boot) = (fresh(seed), Volume::default(), 1);
        for crash in 0..CRASHES {
            for _ in 0..h.rng.below(80) {
                random_step(&mut m, &mut h);
            }
            let number = h.rng.next();
            let cuts = [
                Cut::LoseAll,
                Cut::KeepAll,
                Cut::Writes(number),
                Cut::Sectors(number),
            ];
            let cut = cuts[h.rng.below(4) as usize];
            let disk = if h.rng.below(4) == 0 {
                h.disk.after_kill(cut)
            } else {
                boot += 1;
                h.disk.after_power_cut(cut)
            };
            // Reading lets write-back run on, so it gets a copy. That store does not sweep.
            m.check(
                &mut Harness::open(disk.clone(), boot, seed),
                &format!("seed {seed}, crash {crash}"),
            );
            m.crashed();
            h = open(disk, boot, seed);
            h.rng = Rng::new(number);
        }
        h.idle();
        m.check(&mut h, &format!("seed {seed}"));
        h.check_disk(&format!("seed {seed}"));
    }
}

const OLD: Version = Version::new(1, 5);
const NEW: Version = Version::new(2, 1);

/// A full chunk, whose sectors fill eight blocks, none of them cached.
fn filled() -> Harness {
    let mut h = fresh(1);
    for first in (0..1024).step_by(128) {
        h.call(write(0, first, 128, OLD)).unwrap();
    }
    h.idle();
    let mut h = open(h.shutdown(), 1, 1);
    h.idle();
    h
}

/// Puts the WAL under a durable marker.
fn seal(h: &mut Harness) {
    h.flush(Version::ZERO, Version::ZERO);
    for _ in 0..3 {
        h.now = h.now.after(config().marker_delay);
        h.tick();
        h.settle();
    }
}

/// The first and the last block of that chunk wait for a sweep.
fn overwritten() -> Harness {
    let mut h = filled();
    for block in [0, 1023] {
        h.call(write(0, block, 1, NEW)).unwrap();
    }
    seal(&mut h);
    h
}

#[test]
fn a_shutdown_at_any_point_leaves_a_sound_disk() {
    for ios in 0..30 {
        let mut h = overwritten();
        pause(&mut h);
        for _ in 0..ios {
            h.one_io();
        }
        let disk = h.shutdown();
        let report = check_image(&disk.current, true);
        assert!(report.sound() && report.clean, "{ios}: {report:#?}");
        assert_eq!(
            open(disk, 1, 1).read_checked(0, 0, 1),
            [(BlockState::Data, NEW)]
        );
    }
}

#[test]
fn a_block_that_is_not_durable_stays_out_of_its_page() {
    let config = StoreConfig {
        write_back_stride_min: 64,
        ..config()
    };
    let mut h = Harness::start_with(config, overwritten().shutdown(), 1, 1);
    h.store.force_sweeps();
    h.settle();
    h.call(write(0, 7, 1, NEW)).unwrap();
    pause(&mut h);
    while h.one_io() {
        for cut in (0..8).map(Cut::Writes) {
            let mut after = open(h.disk.after_power_cut(cut), 2, 1);
            assert_eq!(after.read_checked(0, 7, 1)[0].0, BlockState::Data);
        }
    }
}

#[test]
fn a_version_that_a_rebuild_lowered_stays_lowered() {
    let (mut h, older) = (filled(), Version::new(1, 3));
    h.call(merge(0, 2, brought(0, 5, 1, older))).unwrap();
    seal(&mut h);
    pause(&mut h);
    while h.one_io() {
        let mut after = open(h.disk.after_power_cut(Cut::Sectors(h.disk.ios)), 2, 1);
        after.idle();
        assert_eq!(after.read_checked(0, 5, 1), [(BlockState::Data, older)]);
        after.check_digests(1, "after a power cut");
    }
}

#[test]
fn a_corrupt_record_is_left_to_its_pass() {
    let mut h = overwritten();
    let geometry = h.disk.superblock().geometry;
    let mut wal =
        (geometry.log_offset as usize..geometry.pages_offset as usize).step_by(BLOCK_SIZE);
    let at = wal.find(|at| h.disk.current.bytes(*at..at + BLOCK_SIZE) == content(0, 0, NEW));
    h.disk.corrupt_sector(at.unwrap() as u64);
    h.idle();
    assert_eq!(h.store.stats().checksum_errors, 1);
    assert_eq!(h.read_checked(0, 0, 1), [(BlockState::Bad, NEW)]);
}

#[test]
fn a_corrupt_sector_is_left_to_its_pass() {
    let mut h = overwritten();
    let geometry = h.disk.superblock().geometry;
    for page in 0..16 {
        h.disk.corrupt_sector(geometry.sector_offset(page));
    }
    h.idle();
    let found = h.read_checked(0, 0, 2);
    assert_eq!(
        (found[0], found[1].0),
        ((BlockState::Data, NEW), BlockState::Bad)
    );
}

#[test]
fn a_run_does_not_overwrite_what_it_could_not_read() {
    let mut h = overwritten();
    let gap = h.disk.superblock().geometry.sector_offset(32);
    h.disk.unreadable.push(gap..gap + 512);
    h.idle();
    assert!(h.store.stats().read_errors > 0);
    h.check_disk("with an unreadable gap");
}

#[test]
fn each_mutant_is_caught() {
    let crashes: fn() = crashes_return_no_wrong_block_or_digest;
    for (mutant, test) in [
        (Mutant::SweepsRedirected, crashes),
        (Mutant::MarksSuccessor, crashes),
        (Mutant::SettleMovesTail, crashes),
        (Mutant::OverwriteKeepsMarks, crashes),
        (
            Mutant::SweepsVolatile,
            a_block_that_is_not_durable_stays_out_of_its_page,
        ),
        (Mutant::SkipsCopied, a_corrupt_sector_is_left_to_its_pass),
        (
            Mutant::MarksUnverified,
            a_corrupt_record_is_left_to_its_pass,
        ),
        (
            Mutant::WritesUnreadGap,
            a_run_does_not_overwrite_what_it_could_not_read,
        ),
    ] {
        assert!(mutant.is_caught_by(test), "{mutant:?}");
    }
}
