//! Read errors that end, and bad sectors that do not: only a proved loss is overwritten.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::ops::Range;
use std::time::Duration;

use ashlar_proto::ids::*;
use ashlar_proto::layers::LayerList;
use ashlar_proto::wire::{BlockState, WriteOutcome};
use storage_daemon::format::Geometry;
use storage_daemon::store::*;

use crate::support::*;

const SIZE: u64 = 64 << 20;
const LOG: u64 = 1 << 20;
const MINUTE: Duration = Duration::from_secs(60);

fn v(sequence: u64) -> Version {
    Version::new(1, sequence)
}

fn geometry() -> Geometry {
    Geometry::plan(SIZE, Some(LOG), Some(3)).unwrap()
}

/// The whole disk, and each of its areas alone.
fn areas() -> [Range<u64>; 4] {
    let g = geometry();
    [
        0..SIZE,
        g.sectors_offset..g.log_offset,
        g.log_offset..g.pages_offset,
        g.pages_offset..SIZE,
    ]
}

/// A store with 128 blocks of version 1 in data pages, and nothing cached.
fn filled(seed: u64) -> Harness {
    let mut h = Harness::open(TestDisk::formatted(&options(SIZE, LOG)), 1, seed);
    h.create(VOLUME, 1);
    h.call(write(0, 0, 64, v(1))).unwrap();
    h.call(write(0, 64, 64, v(1))).unwrap();
    h.idle();
    Harness::open(h.shutdown(), 1, seed)
}

/// Lets up to this much time pass.
fn run_for(h: &mut Harness, duration: Duration) {
    let end = h.now.after(duration);
    while h.now < end && h.advance() {}
}

fn outage(h: &mut Harness, area: Range<u64>, duration: Duration) {
    h.disk.outages.push(area);
    run_for(h, duration);
    h.disk.outages.clear();
}

/// Checks after a restart that only block 3 has changed.
fn assert_intact(h: Harness, third: Version, seed: u64) {
    let mut h = Harness::open(h.disk.after_kill(Cut::KeepAll), 1, seed);
    assert!(!h.ready.unwrap().damaged && !h.ready.unwrap().incarnation_changed);
    h.idle();
    let mut expected = vec![(BlockState::Data, v(1)); 128];
    expected[3].1 = third;
    assert_eq!(h.read_layer_checked(0, 0, 128, 9), expected);
}

#[test]
pub fn write_back_outlasts_an_outage_of_any_area() {
    for (area, seed) in areas()
        .into_iter()
        .flat_map(|a| (1..4).map(move |s| (a.clone(), s)))
    {
        let mut h = filled(seed);
        h.call(write(0, 3, 1, v(2))).unwrap();
        outage(&mut h, area, 2 * MINUTE);
        h.idle();
        assert!(!h.poisoned);
        assert_eq!(h.store.stats().checksum_errors, 0);
        assert_intact(h, v(2), seed);
    }
}

#[test]
fn coalescing_outlasts_an_outage_of_any_area() {
    for area in areas() {
        let mut h = filled(1);
        let list = |revision, live| LayerList {
            revision,
            settled: SnapshotNumber(1),
            live,
        };
        h.put_layers(&list(1, vec![SnapshotNumber(1)]));
        h.call(StoreRequest::Write {
            volume: VOLUME,
            write: write_of(0, 3, 1, v(2), 1),
            client: true,
        })
        .unwrap();
        h.idle();
        let mut h = Harness::open(h.shutdown(), 1, 1);
        h.disk.outages.push(area.clone());
        h.put_layers(&list(2, Vec::new()));
        outage(&mut h, area, 2 * MINUTE);
        h.idle();
        assert_eq!(h.store.replica(VOLUME).unwrap().garbage_left, 0);
        assert_intact(h, v(2), 1);
    }
}

#[test]
fn an_open_during_an_outage_changes_nothing() {
    for area in areas() {
        let mut h = filled(FORMAT_1_SEED);
        h.call(write(0, 3, 1, v(2))).unwrap();
        let mut disk = h.disk.after_kill(Cut::KeepAll);
        disk.outages.push(area);
        let mut h = Harness::start(disk, 1, FORMAT_1_SEED);
        h.settle();
        assert!(h.ready.is_some() || h.disk.written_bytes == 0);
        assert_intact(h, v(2), FORMAT_1_SEED);
    }
}

#[test]
fn a_long_outage_or_a_shutdown_fails_the_disk_and_loses_nothing() {
    for shuts_down in [false, true] {
        let mut h = filled(1);
        h.call(write(0, 3, 1, v(2))).unwrap();
        h.disk.outages.push(0..SIZE);
        run_for(&mut h, MINUTE);
        assert!(!h.poisoned);
        if shuts_down {
            h.request(StoreRequest::Shutdown);
        }
        run_for(&mut h, if shuts_down { MINUTE / 6 } else { 5 * MINUTE });
        assert!(h.poisoned);
        assert_intact(h, v(2), 1);
    }
}

/// Its version is below the highest one on the disk, so only the page's metadata can judge it.
#[test]
fn a_late_write_waits_for_unreadable_metadata() {
    let mut h = filled(1);
    h.call(write(1, 0, 1, v(9))).unwrap();
    h.idle();
    let mut h = Harness::open(h.shutdown(), 1, 1);
    h.disk.outages.push(0..SIZE);
    assert_eq!(h.read_checked(0, 3, 1)[0].0, BlockState::Bad);
    let tag = h.request(write(0, 3, 1, v(2)));
    outage(&mut h, 0..SIZE, MINUTE);
    h.idle();
    let applied = Ok(StoreReply::Written(WriteOutcome::Applied));
    assert_eq!(h.replies[&tag], applied);
    assert_intact(h, v(2), 1);
}

/// Many devices report a bad sector as a plain I/O error.
#[test]
fn a_bad_sector_without_a_medium_error_does_not_stop_write_back() {
    let mut h = filled(1);
    h.call(write(0, 3, 1, v(2))).unwrap();
    let written = content(0, 3, v(2));
    let image = h.disk.current.to_vec();
    let at = 4096 * image.chunks(4096).position(|b| b == written).unwrap() as u64;
    h.disk.outages.push(at..at + 512);
    run_for(&mut h, MINUTE);
    assert_eq!(h.store.next_deadline(), None);
    h.disk.outages.clear();
    assert!(!h.poisoned);
    let expected = [(BlockState::Data, v(1)), (BlockState::Bad, v(2))];
    assert_eq!(h.read_checked(0, 2, 2), expected);
}
