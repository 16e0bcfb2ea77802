//! Pulls onto a nearly full disk. It has 100 pages, of which 5 are the reserve.

use std::ops::Range;

use ashlar_platform::mutants::{PlantedBug, is_seen};

use super::*;

/// Each side has one page in each of its chunks.
fn pair_with(source: Range<u32>, target: Range<u32>, was_in_sync: bool) -> Pair {
    let mut pair = Pair::new();
    for (store, chunks) in [(pair.source.store(), source), (pair.target.store(), target)] {
        chunks.for_each(|chunk| store.put(VOLUME, at(chunk, 0, 0), Version::new(4, 1), 1));
    }
    let target = pair.target.store();
    target.pages = Some(100);
    target.replicas.get_mut(&VOLUME).unwrap().watermark = match was_in_sync {
        true => Version::new(4, 1),
        false => Version::ZERO,
    };
    pair
}

/// How one pull ends, and the pages that the target then uses.
fn pull(pair: &mut Pair) -> (PullState, u64) {
    pair.start();
    while pair.progress().state == PullState::Running {
        pair.pass_to_deadline();
    }
    (pair.progress().state, pair.target.store().used_pages())
}

#[test]
fn a_returning_replica_catches_up_whenever_the_result_fits() {
    for pages in [80, 95, 100] {
        let mut pair = pair_with(0..pages, 200..280, true);
        assert_eq!(pull(&mut pair), (PullState::Complete, pages.into()));
        pair.assert_equal();
    }
}

/// More reads are due than a pull sends at once, so some follow the refused merge.
#[test]
fn a_shortage_amid_reads_leaves_no_request_behind() {
    let mut pair = pair_with(0..0, 200..290, true);
    pair.source.store().page = 1024;
    for page in 0..98 {
        let place = at(page / 64, 0, page as u16 % 64 * 16);
        pair.source
            .store()
            .put(VOLUME, place, Version::new(4, 2), 1);
    }
    assert_eq!(pull(&mut pair), (PullState::Complete, 98));
    pair.assert_equal();
}

#[test]
fn a_replica_that_cannot_fit_leaves_the_reserve() {
    for was_in_sync in [false, true] {
        for pages in [101, 3000] {
            let mut pair = pair_with(0..pages, 0..0, was_in_sync);
            for _ in 0..3 {
                assert_eq!(pull(&mut pair), (PullState::NoSpace, 95));
            }
        }
    }
}

#[test]
fn a_new_replica_takes_the_reserve_only_of_a_disk_without_in_sync_replicas() {
    let mut pair = pair_with(0..98, 0..0, false);
    assert_eq!(pull(&mut pair), (PullState::NoSpace, 95));
    pair.target.store().has_in_sync_replicas = false;
    assert_eq!(pull(&mut pair), (PullState::Complete, 98));
}

#[test]
fn overwrites_need_no_space() {
    let mut pair = pair_with(0..100, 0..100, false);
    let source = pair.source.store();
    source.put(VOLUME, at(7, 0, 0), Version::new(4, 2), 2);
    source.put(VOLUME, at(8, 0, 1), Version::new(4, 2), 2);
    assert_eq!(pull(&mut pair), (PullState::Complete, 100));
    pair.assert_equal();
}

#[test]
fn mistakes_about_space_are_caught() {
    let catches_up = a_returning_replica_catches_up_whenever_the_result_fits;
    assert!(is_seen(PlantedBug::PullNeverFreesFirst, catches_up));
    let leaves_room = a_replica_that_cannot_fit_leaves_the_reserve;
    assert!(is_seen(PlantedBug::PullTakesReserve, leaves_room));
}
