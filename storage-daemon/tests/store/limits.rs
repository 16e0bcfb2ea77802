//! Where things run out: a full disk, a log full of tombstones, time that clients need.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::ops::Range;
use std::time::Duration;

use ashlar_platform::clock::Time;
use ashlar_proto::ids::*;
use ashlar_proto::layers::LayerList;
use ashlar_proto::wire::BlockState;
use storage_daemon::format::{ENTRY_BYTES, Geometry, peek_header_blocks, salt_of};
use storage_daemon::store::*;

use crate::support::*;

fn v(sequence: u64) -> Version {
    Version::new(1, sequence)
}

fn fresh(size: u64, log: u64) -> (Harness, Geometry) {
    fresh_with(size, log, 1)
}

fn fresh_with(size: u64, log: u64, seed: u64) -> (Harness, Geometry) {
    let mut h = Harness::open(TestDisk::formatted(&options(size, log)), 1, seed);
    h.create(VOLUME, 1);
    (h, Geometry::plan(size, Some(log), Some(3)).unwrap())
}

/// Lets so much time pass that write-back of an idle store is due.
fn pass_idle_time(h: &mut Harness) {
    h.now = Time(h.now.0 + 3_000_000_000);
    h.tick();
}

#[test]
fn who_has_answered_a_lone_write_has_no_more_to_do() {
    let (mut h, _) = fresh(3 << 20, 1 << 20);
    h.idle();
    let tag = h.request(write(0, 0, 1, v(1)));
    assert!(h.store.wants_tick(), "it is not in the log");
    h.tick();
    h.one_io();
    assert!(h.replies.contains_key(&tag) && !h.store.wants_tick());
}

#[test]
fn a_full_disk_has_a_page_for_what_was_written_after_a_trim() {
    // A tombstone table would take one of the pages.
    let (mut h, geometry) = fresh_with(3 << 20, 1 << 20, FORMAT_2_SEED);
    let pages = geometry.page_count;
    assert!((8..64).contains(&pages), "all in one chunk");
    // The first page gets a fresh page, which is empty when it is to become home...
    h.call(write(0, 0, 16, v(1))).unwrap();
    assert_eq!(h.store.stats().redirected_pages, 1);
    h.call(trim(0, 0, 16, v(2))).unwrap();
    h.flush(Version::ZERO, Version::ZERO);
    // ...while a newer block, which write-back does not take with it, needs one.
    h.call(write(0, 0, 1, v(3))).unwrap();
    for page in 1..pages {
        h.call(write(0, page * 16, 1, v(3))).unwrap();
    }
    pass_idle_time(&mut h);
    let mut refused = true;
    while h.one_io() {
        if refused {
            // Somebody takes whatever becomes free.
            let tag = h.request(write(0, pages * 16, 1, v(3)));
            refused = h.replies.remove(&tag).is_some_and(|reply| reply.is_err());
        }
    }
    assert!(refused, "every page is promised to a block in the log");
    let mut h = Harness::open(h.shutdown(), 1, 2);
    for page in 0..pages {
        assert_eq!(h.read_checked(0, page * 16, 1)[0].1, v(3), "page {page}");
    }
}

#[test]
fn a_small_write_does_not_wait_for_the_pages_of_a_large_one() {
    let (mut h, _) = fresh(3 << 20, 1 << 20);
    h.idle();
    let large = h.request(write(0, 0, 40, v(1)));
    h.tick();
    // It is newer, and lies in the second page of the other.
    let small = h.request(write(0, 20, 1, v(2)));
    h.tick();
    h.complete_last();
    assert!(h.replies.contains_key(&small) && !h.replies.contains_key(&large));
    h.idle();
    assert!(h.replies.values().all(Result::is_ok));
    let mut expected = [(BlockState::Data, v(1)); 40];
    expected[20].1 = v(2);
    assert_eq!(h.read_checked(0, 0, 40), expected);
    let stats = h.store.stats();
    assert_eq!((stats.redirected_pages, stats.used_bytes), (1, 3 << 16));
}

/// Lets write-back begin, with what was written until now.
fn begin_write_back(h: &mut Harness) {
    h.flush(Version::ZERO, Version::ZERO);
    pass_idle_time(h);
    assert!(h.disk.busy());
}

#[test]
fn write_back_syncs_as_it_goes_and_rests_after_a_flush() {
    let (mut h, _) = fresh(6 << 20, 1 << 20);
    for page in 0..6 {
        h.call(write(0, page * 16, 1, v(1))).unwrap();
    }
    begin_write_back(&mut h);
    h.request(write(1, 0, 1, v(2)));
    h.flush(Version::ZERO, Version::ZERO);
    let before = h.store.stats();
    assert_eq!(before.write_backs, 0, "it rests");
    let deadline = h.store.next_deadline().unwrap();
    assert!(deadline <= h.now.after(Duration::from_millis(15)));
    h.call(write(1, 0, 1, v(3))).unwrap();
    let after = h.store.stats();
    assert_eq!(after.write_backs, 1);
    // One or two between its strides, one before the new tail and one after.
    assert!(after.syncs - before.syncs >= 3, "{after:?}");
}

#[test]
fn a_full_disk_takes_blocks_again_that_are_on_their_way_home() {
    let (mut h, geometry) = fresh(3 << 20, 1 << 20);
    for page in 0..geometry.page_count {
        h.call(write(0, page * 16, 1, v(1))).unwrap();
    }
    begin_write_back(&mut h);
    for sequence in 2..200 {
        h.request(write(0, 0, 1, v(sequence)));
        h.one_io();
    }
    h.settle();
    assert!(h.store.stats().write_backs > 0);
    assert!(h.replies.values().all(Result::is_ok));
    assert_eq!(h.read_checked(0, 0, 1), [(BlockState::Data, v(199))]);
}

/// All of a page is written anew before write-back has found a home for its first block, and others take the rest of the disk.
#[test]
fn write_back_goes_on_when_the_disk_fills_up_meanwhile() {
    let (mut h, geometry) = fresh(3 << 20, 1 << 20);
    let last = geometry.page_count - 1;
    // One more than those that are only for what has none.
    let free = last - geometry.page_count / 8;
    for page in 0..free {
        h.call(write(0, page * 16, 1, v(1))).unwrap();
    }
    begin_write_back(&mut h);
    let redirected = h.store.stats().redirected_pages;
    h.request(write(0, 0, 16, v(2)));
    h.complete_last();
    assert_eq!(h.store.stats().redirected_pages, redirected + 1);
    for page in free..=last {
        h.request(write(0, page * 16, 1, v(3)));
    }
    h.settle();
    pass_idle_time(&mut h);
    h.settle();
    h.call(write(0, last * 16, 1, v(4))).unwrap();
    let mut h = Harness::open(h.shutdown(), 1, 2);
    assert_eq!(h.read_checked(0, 0, 16), [(BlockState::Data, v(2)); 16]);
    assert_eq!(h.read_checked(0, last * 16, 1)[0].1, v(4));
}

/// Writes a block again and again, so that the store is never idle, until there is room for another page: who needs one is put off until then.
fn wait_for_room(h: &mut Harness) {
    for round in 1..=50 {
        h.now = h.now.after(Duration::from_millis(10));
        h.call(write(0, 0, 1, v(100 + round))).unwrap();
        match h.call(write(1, 0, 1, v(200 + round))) {
            Ok(_) => return,
            Err(error) => assert_eq!(error, StoreError::Busy, "round {round}"),
        }
    }
    panic!("no room after half a second: {:?}", h.store.stats());
}

/// Writes all of so many pages of the first chunk.
fn fill(h: &mut Harness, pages: Range<u32>, version: Version, layer: u32) {
    for page in pages {
        h.call(write_layer(0, page * 16, 16, version, layer))
            .unwrap();
    }
}

fn assert_full(h: &mut Harness) {
    let refused = h.call(write(1, 0, 1, v(99)));
    assert_eq!(refused, Err(StoreError::NoSpace));
}

#[test]
fn what_is_trimmed_on_a_full_disk_is_free_soon_although_somebody_always_writes() {
    let (mut h, geometry) = fresh(3 << 20, 1 << 20);
    fill(&mut h, 0..geometry.page_count, v(1), 0);
    h.idle();
    assert_full(&mut h);
    h.call(trim(0, 0, geometry.page_count * 16, v(2))).unwrap();
    wait_for_room(&mut h);
}

#[test]
fn what_a_deleted_snapshot_held_of_a_full_disk_is_free_soon_although_somebody_always_writes() {
    let (mut h, geometry) = fresh(3 << 20, 1 << 20);
    let list = |revision, live| LayerList {
        revision,
        settled: SnapshotNumber(1),
        live,
    };
    h.put_layers(&list(1, vec![SnapshotNumber(1)]));
    for layer in [0, 1] {
        let version = v(1 + u64::from(layer));
        fill(&mut h, 0..geometry.page_count / 2, version, layer);
    }
    h.idle();
    assert_full(&mut h);
    h.put_layers(&list(2, Vec::new()));
    wait_for_room(&mut h);
}

#[test]
fn writes_wait_for_the_pages_of_snapshots_that_come_and_go() {
    let (mut h, geometry) = fresh(6 << 20, 1 << 20);
    let pages = geometry.page_count / 3;
    fill(&mut h, 0..pages, v(1), 0);
    let mut h = Harness::start_with(config(), h.shutdown(), 1, 2);
    h.settle();
    let mut put_off = 0;
    for layer in 1..=20 {
        let layers = LayerList {
            revision: layer.into(),
            settled: SnapshotNumber(layer),
            live: vec![SnapshotNumber(layer)],
        };
        let volume = VOLUME;
        h.call_beside_coalescing(StoreRequest::PutLayers { volume, layers })
            .unwrap();
        for page in 0..pages {
            let write = write_layer(0, page * 16, 1, v(1 + u64::from(layer)), layer);
            while let Err(error) = h.call_beside_coalescing(write.clone()) {
                assert_eq!(error, StoreError::Busy, "layer {layer}, page {page}");
                h.now = h.now.after(Duration::from_millis(10));
                h.one_io();
                put_off += 1;
            }
        }
    }
    assert!(put_off > 0);
    for page in 0..pages {
        let read = h.read_layer_checked(0, page * 16, 2, 20);
        assert_eq!([read[0].1, read[1].1], [v(21), v(1)]);
    }
}

#[test]
fn a_write_is_not_put_off_for_ever_by_trims_that_free_nothing() {
    let (mut h, geometry) = fresh(3 << 20, 1 << 20);
    fill(&mut h, 0..geometry.page_count, v(1), 0);
    h.idle();
    let answers = (1..=12).map(|second| {
        h.now = h.now.after(Duration::from_secs(1));
        h.request(trim(2, 0, 16, v(100 + second)));
        h.call(write(1, 0, 1, v(200 + second))).unwrap_err()
    });
    let answers: Vec<_> = answers.collect();
    assert_eq!(answers[..10], [const { StoreError::Busy }; 10]);
    assert_eq!(answers[10..], [const { StoreError::NoSpace }; 2]);
}

/// The log names its pages.
#[test]
fn what_a_dropped_replica_held_of_a_full_disk_is_free_soon_although_somebody_always_writes() {
    let (mut h, geometry) = fresh(3 << 20, 1 << 20);
    let volume = VolumeId([8; 16]);
    h.create(volume, 1);
    h.call(write(0, 0, 1, v(1))).unwrap();
    for page in 1..geometry.page_count {
        let write = write_of(0, page * 16, 16, v(1), 0);
        let client = true;
        h.call(StoreRequest::Write {
            volume,
            write,
            client,
        })
        .unwrap();
    }
    assert_full(&mut h);
    let dropped = h.call(StoreRequest::DropReplica { volume });
    assert_eq!(dropped, Ok(StoreReply::Done));
    wait_for_room(&mut h);
}

#[test]
fn a_disk_that_is_simply_full_is_not_written_back_all_the_time() {
    let (mut h, geometry) = fresh(3 << 20, 1 << 20);
    fill(&mut h, 0..geometry.page_count, v(1), 0);
    // Its tombstone stays, and is logged again each time.
    h.call(trim(1, 0, 16, v(2))).unwrap();
    h.idle();
    assert_full(&mut h);
    let before = h.store.stats().write_backs;
    assert!(before > 0 && h.store.stats().tombstones == 1);
    for second in 1..=10 {
        h.now = h.now.after(Duration::from_secs(1));
        h.call(write(0, 0, 1, v(100 + second))).unwrap();
    }
    assert_eq!(h.store.stats().write_backs, before);
}

/// Each takes a fresh page, and gives the old one back only when write-back has passed.
#[test]
fn large_writes_over_others_leave_the_last_pages_to_what_is_new() {
    let (mut h, geometry) = fresh(3 << 20, 1 << 20);
    let last = geometry.page_count / 8;
    let written = geometry.page_count - last - 2;
    fill(&mut h, 0..written, v(1), 0);
    h.idle();
    let before = h.store.stats().redirected_pages;
    // All in one batch.
    let again = (0..last + 2).map(|page| write(0, page * 16, 16, v(2)));
    let new = (0..last).map(|page| write(1, page * 16, 16, v(3)));
    let tags: Vec<u64> = again.chain(new).map(|w| h.request(w)).collect();
    h.tick();
    h.settle();
    assert!(tags.iter().all(|tag| h.replies[tag].is_ok()));
    let redirected = h.store.stats().redirected_pages - before;
    assert_eq!(redirected, u64::from(2 + last));
    for page in 0..last + 2 {
        let states = h.read_checked(0, page * 16, 16);
        assert_eq!(states, [(BlockState::Data, v(2)); 16]);
    }
    h.call(write(0, written * 16, 1, v(4))).unwrap();
}

#[test]
fn tombstones_that_are_logged_again_do_not_gather_in_one_batch() {
    const TRIMS: u32 = 2400;
    let (mut h, geometry) = fresh_with(16 << 20, 8 << 20, FORMAT_2_SEED);
    for round in 0..2 {
        for n in round * TRIMS..(round + 1) * TRIMS {
            // Every other block, so that they stay apart.
            let (chunk, block) = (n / 512, n % 512 * 2);
            h.request(trim(chunk, block, 1, v(u64::from(n) + 1)));
        }
        if round == 1 {
            // Those of the first round are logged again beside those of the second, which wait for the end of this turn.
            pass_idle_time(&mut h);
        }
        h.tick();
        h.settle();
        h.flush(Version::ZERO, Version::ZERO);
    }
    assert!(h.store.stats().write_backs > 0);
    assert!(h.replies.values().all(Result::is_ok));
    let log = geometry.log_offset..geometry.log_offset + geometry.log_bytes;
    let log = h.disk.current.bytes(log.start as usize..log.end as usize);
    let salt = salt_of(DiskId([2; 16]));
    let headers = log.chunks(4096).filter_map(|b| peek_header_blocks(b, salt));
    // 128 KiB of records, and what comes before them.
    assert!(headers.max().unwrap() <= 33);
    let h = Harness::open(h.disk.after_power_cut(Cut::LoseAll), 2, 2);
    assert!(!h.ready.unwrap().damaged);
    assert_eq!(h.store.stats().tombstones, u64::from(2 * TRIMS));
}

/// Blocks without data, as a rebuild brings them.
fn merge(
    chunk: u32,
    state: BlockState,
    version: Version,
    blocks: impl Iterator<Item = u16>,
) -> StoreRequest {
    let block = |block| PullBlock {
        snapshot: SnapshotNumber(0),
        block,
        state,
        version,
        checksum: 0,
        data: bytes::Bytes::new(),
    };
    StoreRequest::PullApply {
        volume: VOLUME,
        rebuild_epoch: Epoch(9),
        chunk: ChunkIndex(chunk),
        blocks: blocks.map(block).collect(),
    }
}

#[test]
fn a_rebuild_needs_no_more_room_for_tombstones_than_its_source_did() {
    let (mut h, _) = fresh(8 << 20, 1 << 20);
    // What was trimmed while the replica was away.
    h.call(write(0, 0, 64, v(1))).unwrap();
    h.idle();
    let used = h.store.stats().used_bytes;
    for chunk in 0..8 {
        for half in [0..512, 512..1024] {
            let pull = merge(chunk, BlockState::Tombstone, v(5), half);
            assert_eq!(h.call(pull), Ok(StoreReply::Pulled { applied: 512 }));
        }
    }
    assert!(h.store.stats().tombstones <= 16);
    h.flush(Version::ZERO, Version::ZERO);
    let mut h = Harness::open(h.disk.after_power_cut(Cut::LoseAll), 2, 2);
    h.idle();
    assert_eq!(h.store.stats().used_bytes, used - 4 * PAGE_SIZE as u64);
    for chunk in 0..8 {
        let states = h.read_checked(chunk, 0, 256);
        assert_eq!(states, [(BlockState::Tombstone, v(5)); 256]);
    }
}

#[test]
fn in_format_2_a_rebuild_cuts_tombstones_only_while_there_is_room_for_the_pieces() {
    let (mut h, geometry) = fresh_with(8 << 20, 1 << 20, FORMAT_2_SEED);
    let nothing = |chunk, blocks: Range<u16>, step| {
        let blocks = blocks.step_by(step);
        merge(chunk, BlockState::Absent, Version::ZERO, blocks)
    };
    for chunk in 0..4 {
        h.call(trim(chunk, 0, 1024, v(5))).unwrap();
    }
    // The source has forgotten every other one of them.
    let parts = (0..4).flat_map(|chunk| [0, 256, 512, 768].map(|first| (chunk, first)));
    let replies: Vec<_> = parts
        .map(|(chunk, first)| h.call(nothing(chunk, first + 1..first + 256, 2)))
        .collect();
    assert_eq!(replies[3], Ok(StoreReply::Pulled { applied: 128 }));
    assert_eq!(replies[15], Err(StoreError::NoSpace));
    let ranges = h.store.stats().tombstones;
    assert!(ranges * 2 * ENTRY_BYTES as u64 <= geometry.log_bytes / 16);
    // What ends them needs no room.
    let reply = h.call(nothing(0, 0..1024, 1));
    assert_eq!(reply, Ok(StoreReply::Pulled { applied: 512 }));
    assert_eq!(h.store.stats().tombstones, ranges - 512);
}

#[test]
fn a_snapshot_is_deleted_although_there_is_no_room_for_more_tombstones() {
    let (mut h, _) = fresh_with(8 << 20, 1 << 20, FORMAT_2_SEED);
    let list = |revision, settled| LayerList {
        revision,
        settled: SnapshotNumber(settled),
        live: vec![SnapshotNumber(1)],
    };
    h.put_layers(&list(1, 1));
    let mut ranges = 0;
    // Every other block, so that they stay apart.
    let next = |h: &mut Harness, n: u32| h.call(trim_layer(n / 512, n % 512 * 2, 1, v(5), 1));
    while next(&mut h, ranges).is_ok() {
        ranges += 1;
    }
    assert!(ranges > 512, "more than a chunk has");
    // Another one was taken, and deleted.
    h.put_layers(&list(2, 2));
    h.idle();
    assert_eq!(h.store.replica(VOLUME).unwrap().garbage_left, 0);
    assert_eq!(h.store.stats().tombstones, u64::from(ranges));
    let seen = h.read_layer_checked(0, 0, 2, 2);
    assert_eq!(seen[0], (BlockState::Tombstone, v(5)));
    assert_eq!(seen[1].0, BlockState::Absent);
}

#[test]
fn a_deleted_snapshot_is_coalesced_one_step_per_tick() {
    const CHUNKS: u32 = 6;
    let disk = TestDisk::formatted(&options(64 << 20, 1 << 20));
    let mut h = Harness::start_with(config(), disk, 1, 1);
    h.settle();
    h.create(VOLUME, 1);
    for page in 0..CHUNKS * 64 {
        for layer in 0..2 {
            h.call(write_layer(
                page / 64,
                page % 64 * 16,
                1,
                v(1 + u64::from(layer)),
                layer,
            ))
            .unwrap();
        }
    }
    h.flush(Version::ZERO, Version::ZERO);
    h.idle();
    let layers = LayerList {
        revision: 1,
        settled: SnapshotNumber(1),
        live: Vec::new(),
    };
    let volume = VOLUME;
    h.call_beside_coalescing(StoreRequest::PutLayers { volume, layers })
        .unwrap();
    let mut merged = vec![h.store.stats().merged_pages];
    while h.one_io() {
        merged.push(h.store.stats().merged_pages);
    }
    assert!(merged.windows(2).all(|pair| pair[1] - pair[0] <= 64));
    assert_eq!(merged.last(), Some(&(u64::from(CHUNKS) * 64)));
}

#[test]
fn a_store_is_closed_without_emptying_its_log() {
    let (mut h, _) = fresh(8 << 20, 1 << 20);
    for page in 0..20 {
        h.call(write(0, page * 16, 1, v(1))).unwrap();
    }
    // It would have been idle for long enough.
    h.now = Time(h.now.0 + 3_000_000_000);
    let mut h = Harness::open(h.shutdown(), 2, 2);
    assert!(
        !h.ready.unwrap().incarnation_changed,
        "closed in good order"
    );
    assert!(h.store.stats().log_used_bytes > 20 * 4096);
    for page in 0..20 {
        assert_eq!(h.read_checked(0, page * 16, 1)[0].1, v(1), "page {page}");
    }
}

/// It would read gigabytes for nothing at each restart.
#[test]
fn an_opening_searches_all_of_the_log_only_after_a_crash() {
    let (mut h, geometry) = fresh(32 << 20, 16 << 20);
    h.call(write(0, 0, 1, v(1))).unwrap();
    let killed = h.disk.after_kill(Cut::LoseAll);
    let closed = h.shutdown();
    let ios = |disk: TestDisk| {
        let before = disk.ios;
        Harness::open(disk, 1, 2).disk.ios - before
    };
    // It is searched by the MiB.
    assert!(ios(killed) > ios(closed) + (geometry.log_bytes >> 21));
}
