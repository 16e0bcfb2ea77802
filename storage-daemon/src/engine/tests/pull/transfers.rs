//! Rebuilds keep idle disks busy, and queue in the scheduler on others.

use super::*;

/// The reads of 1 MiB that an idle source has in flight.
const READING: usize = 8;

/// A source with 2 MiB in each of eight chunks.
fn full() -> Pair {
    filled(|_| true)
}

/// With some of these blocks.
fn filled(has: impl Fn(&u16) -> bool) -> Pair {
    let mut pair = Pair::new();
    let source = pair.source.store();
    source.page = MAX_ENTRIES;
    for chunk in 0..8 {
        for block in (0..512).filter(&has) {
            source.put(VOLUME, at(chunk, 0, block), Version::new(4, 1), 7);
        }
    }
    pair
}

/// Requests that a disk has not carried out.
fn held(rig: &Rig) -> usize {
    rig.engine.store.held.len()
}

#[test]
fn without_clients_both_disks_are_kept_busy() {
    let mut pair = full();
    pair.source.store().hold_reads = true;
    pair.start();
    assert_eq!(held(&pair.source), READING);
    pair.source.release(1);
    pair.source.tick();
    assert_eq!(held(&pair.source), READING, "the next one was there");
    pair.source.store().hold_reads = false;
    pair.target.store().hold = true;
    pair.source.release(READING);
    pair.source.tick();
    pair.run();
    let merges = held(&pair.target);
    assert!(merges >= READING, "{merges}");
    pair.target.store().hold = false;
    pair.target.release(merges);
    pair.run();
    assert_eq!(pair.progress().state, PullState::Complete);
    pair.assert_equal();
}

#[test]
fn a_fence_waits_for_no_merge_that_has_not_begun() {
    let mut pair = full();
    pair.target.ask(1, E, write(600, E, 1));
    pair.target.answer().unwrap();
    pair.target.store().hold = true;
    pair.start();
    assert_eq!(held(&pair.target), 1, "a client uses the disk");
    pair.target.ask(1, E + 1, fence());
    pair.target.release(1);
    assert_eq!(held(&pair.target), 1, "the fence");
    pair.target.release(1);
    assert_eq!(pair.target.answers().len(), 1);
    assert_eq!(held(&pair.target), 0);
}

#[test]
fn a_client_reads_single_blocks_of_a_layer_without_waiting_for_a_rebuild() {
    let mut pair = full();
    pair.source.greet(77);
    pair.source.ask(77, E, fence());
    pair.source.ask(77, E, write(5, E, 1));
    assert_eq!(pair.source.answers().len(), 2);
    pair.source.store().hold_reads = true;
    pair.start();
    assert_eq!(held(&pair.source), 1);
    let one = Read {
        range: BlockRange::new(ChunkIndex(0), 0, 1).unwrap(),
        snapshot: SnapshotNumber(0),
        exact_layer: true,
    };
    pair.source.ask(77, E, RequestBody::Read(one));
    assert_eq!(held(&pair.source), 2);
}

#[test]
fn of_small_transfers_more_are_in_flight() {
    let mut pair = filled(|block| block % 64 < 32);
    pair.source.store().hold_reads = true;
    pair.start();
    assert_eq!(held(&pair.source), 8 * READING);
}

#[test]
fn a_source_that_answers_slowly_is_not_taken_for_gone() {
    let mut pair = full();
    pair.source.store().hold_reads = true;
    pair.start();
    for _ in 0..3 {
        pair.target.now = pair.target.now.after(PULL_ANSWER_TIMEOUT / 2);
        pair.source.release(1);
        pair.run();
        pair.target.tick();
        assert!(pair.target.others.is_empty(), "{:?}", pair.target.others);
    }
}
