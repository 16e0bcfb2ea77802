//! The loss that a store reports for its corrupt replicas (R13).
#![expect(clippy::unwrap_used, reason = "tests")]

use std::ops::Range;

use ashlar_proto::ids::*;
use ashlar_proto::wire::{BlockState, Cursor, Digest, Loss, block_checksum};
use storage_daemon::format::{ReplicaHeader, SLOT_BYTES, SUPERBLOCK_OFFSETS};
use storage_daemon::store::*;

use crate::support::*;

const VERSION: Version = Version {
    epoch: Epoch(1),
    sequence: Sequence(1),
};

fn filled() -> TestDisk {
    let mut h = Harness::open(TestDisk::formatted(&options(16 << 20, 1 << 20)), 1, 1);
    h.create(VOLUME, 1);
    h.call(write(0, 0, 160, VERSION)).unwrap();
    h.flush(VERSION, Version::ZERO);
    h.idle();
    h.shutdown()
}

/// Corrupts the checkpoint and the sectors of these pages of the chunk.
fn orphan(mut disk: TestDisk, pages: Range<u8>) -> TestDisk {
    let s = disk.superblock();
    for at in (0..s.page_high_water).map(|page| s.geometry.sector_offset(page)) {
        let head = disk.current.bytes(at as usize..at as usize + 8);
        if head[6] == 1 && pages.contains(&head[7]) {
            disk.corrupt_sector(at);
        }
    }
    if let Some(root) = s.checkpoint {
        disk.corrupt_sector(s.geometry.page_offset(root.first_page));
    }
    disk
}

fn reported_marks(h: &mut Harness) -> Option<Vec<u16>> {
    let digest = Digest {
        chunk: Loss::CHUNK,
        from: Cursor::default(),
    };
    let Ok(StoreReply::Entries(listing)) = h.call(StoreRequest::Digest {
        volume: VOLUME,
        digest,
    }) else {
        panic!("no listing");
    };
    let mut marks = Loss::from_listing(&listing)?.marks;
    marks.sort_unstable();
    Some(marks)
}

#[test]
fn losses_add_up_across_opens_until_they_are_too_many() {
    let mut disk = filled();
    for (pages, blocks) in [(0..1, 0..16), (0..0, 0..16), (1..8, 0..128)] {
        let mut h = Harness::open(orphan(disk, pages), 1, 1);
        let mark = |block| Loss::mark(block_checksum(&content(0, block, VERSION)));
        let mut marks: Vec<u16> = blocks.map(mark).collect();
        marks.sort_unstable();
        assert_eq!(reported_marks(&mut h), Some(marks));
        disk = h.shutdown();
    }
    for pages in [8..9, 9..10] {
        let mut h = Harness::open(orphan(disk, pages), 1, 1);
        assert_eq!(reported_marks(&mut h), None);
        disk = h.shutdown();
    }
}

#[test]
fn a_corrupt_wal_or_a_superblock_of_an_older_release_leaves_no_bound() {
    let mut wal = Harness::open(orphan(filled(), 0..1), 1, 1).shutdown();
    let (s, mut older) = (wal.superblock(), wal.clone());
    wal.corrupt_sector(s.geometry.log_offset + s.tail_offset);
    for at in SUPERBLOCK_OFFSETS {
        older.current.write(at as usize, &s.encode());
    }
    for disk in [wal, older] {
        assert_eq!(reported_marks(&mut Harness::open(disk, 1, 1)), None);
    }
}

#[test]
fn a_corrupt_slot_costs_no_other_replica() {
    let mut disk = filled();
    let slot = disk.superblock().geometry.slots_offset + SLOT_BYTES as u64;
    for copy in ReplicaHeader::COPIES {
        disk.corrupt_sector(slot + copy);
    }
    let h = Harness::open(disk, 1, 1);
    assert!(h.ready.unwrap().damaged && !h.store.replica(VOLUME).unwrap().damaged);
}

/// The sequence number `n` of the first epoch.
fn v(n: u64) -> Version {
    Version::new(1, n)
}

/// The same request, as a scrub or a salvage sends it.
fn restored(mut request: StoreRequest) -> StoreRequest {
    if let StoreRequest::Write { client, .. } | StoreRequest::Trim { client, .. } = &mut request {
        *client = false;
    }
    request
}

#[test]
fn a_corrupt_replica_keeps_a_tombstone_over_a_page_that_it_lost() {
    let mut h = Harness::open(filled(), 1, 1);
    h.put_layers(&layers::list_of(1, 1, &[1]));
    h.call(trim_layer(0, 0, 16, v(2), 1)).unwrap();
    h.flush(v(2), v(2));
    h.idle();
    let mut h = Harness::open(orphan(h.shutdown(), 0..1), 1, 1);
    h.flush(v(2), v(2));
    h.idle();
    h.call(restored(write(0, 0, 1, VERSION))).unwrap();
    assert_eq!(h.states(0, 1, 0), [(BlockState::Data, VERSION)]);
    assert_eq!(h.states(0, 1, 1), [(BlockState::Tombstone, v(2))]);
}

/// The checkpoint still names the owner of the corrupt sector of blocks 16 to 31.
fn with_a_bad_sector() -> Harness {
    let mut h = Harness::open(filled(), 1, 1);
    let s = h.disk.superblock();
    let mut sectors = (0..s.page_high_water).map(|page| s.geometry.sector_offset(page) as usize);
    let at = sectors.find(|at| h.disk.current.bytes(at + 6..at + 8) == [1, 1]);
    h.disk.corrupt_sector(at.unwrap() as u64);
    h
}

#[test]
fn a_trim_erases_a_bad_sector_although_a_newer_write_is_written_back_first() {
    let mut h = with_a_bad_sector();
    h.call(trim(0, 16, 16, v(2))).unwrap();
    h.call(write(0, 0, 1, v(3))).unwrap();
    h.flush(v(3), v(3));
    h.idle();
    assert_eq!(
        h.read_checked(0, 16, 16),
        [(BlockState::Absent, Version::ZERO); 16]
    );
}

#[test]
fn a_restored_tombstone_erases_only_a_block_of_unknown_version() {
    let mut h = with_a_bad_sector();
    for block in [15, 16] {
        h.call(restored(trim(0, block, 1, Version::new(0, 1))))
            .unwrap();
    }
    h.flush(VERSION, Version::ZERO);
    for _ in 0..2 {
        let states = h.read_checked(0, 15, 3).into_iter().map(|(state, _)| state);
        let expected = [BlockState::Data, BlockState::Tombstone, BlockState::Bad];
        assert_eq!(states.collect::<Vec<_>>(), expected);
        h = Harness::open(h.disk.after_power_cut(Cut::LoseAll), 2, 1);
        h.idle();
    }
}
