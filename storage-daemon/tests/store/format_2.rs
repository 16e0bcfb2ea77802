//! The structures of format 2 under corruption, on a full disk and on a grown one.
#![expect(clippy::unwrap_used, reason = "tests")]

use ashlar_proto::ids::*;
use ashlar_proto::wire::BlockState;
use storage_daemon::check::check_image;
use storage_daemon::format::{PageSector, salt_of};
use storage_daemon::store::*;

use crate::support::layers::list_of;
use crate::support::*;

fn v(sequence: u64) -> Version {
    Version::new(1, sequence)
}

/// Two whole pages, and above a snapshot the packed blocks 1 and 17.
fn packed() -> Harness {
    let mut h = Harness::open(TestDisk::formatted(&options(8 << 20, 1 << 20)), 1, 1);
    h.create(VOLUME, 1);
    h.call(write(0, 0, 32, v(1))).unwrap();
    h.put_layers(&list_of(1, 1, &[1]));
    for block in [1, 17] {
        h.call(write_layer(0, block, 1, v(2), 1)).unwrap();
    }
    h.idle();
    assert_eq!(check_image(&h.disk.current, true).packed_pages, 1);
    h
}

fn corrupt_checkpoint(mut disk: TestDisk) -> TestDisk {
    let superblock = disk.superblock();
    disk.current[superblock
        .geometry
        .page_offset(superblock.checkpoint.unwrap().first_page) as usize
        + 17] ^= 1;
    TestDisk::of_image(disk.current)
}

#[test]
fn a_disk_keeps_format_1_and_its_size_until_it_may_migrate() {
    let mut disk = TestDisk::formatted(&options(8 << 20, 1 << 20));
    let geometry = disk.superblock().geometry;
    disk.grow(16 << 20);
    let mut h = Harness::open(disk, 1, FORMAT_1_SEED);
    h.create(VOLUME, 1);
    h.put_layers(&list_of(1, 1, &[1]));
    h.call(write_layer(0, 1, 1, v(1), 1)).unwrap();
    h.idle();
    let superblock = h.disk.superblock();
    assert_eq!(
        (
            superblock.format,
            superblock.checkpoint,
            superblock.geometry
        ),
        (1, None, geometry)
    );
    assert_eq!(check_image(&h.disk.current, true).packed_pages, 0);
}

#[test]
fn a_corrupt_checkpoint_is_reported_and_rebuilt_from_the_sectors() {
    let mut h = packed();
    let (entries, digests) = (h.entries(0), h.digests());
    let disk = corrupt_checkpoint(h.shutdown());
    assert!(check_image(&disk.current, false).problems[0].contains("index checkpoint"));
    let mut h = Harness::open(disk, 1, 1);
    assert!(!h.ready.unwrap().damaged);
    assert_eq!((h.digests(), h.entries(0)), (digests, entries));
    assert!(h.disk.superblock().checkpoint.is_some());
    h.check_disk("rebuilt");
}

#[test]
fn a_corrupt_pack_sector_loses_only_its_blocks_and_never_shows_older_ones() {
    let mut h = packed();
    let digests = h.digests();
    let mut disk = h.shutdown();
    let geometry = disk.superblock().geometry;
    let mut sectors = (0..geometry.page_count).map(|page| geometry.sector_offset(page) as usize);
    let pack = sectors
        .find(|at| disk.current.bytes(*at..at + 4) == b"APCK")
        .unwrap();
    disk.current[pack + 40] ^= 1;
    let mut h = Harness::open(disk, 1, 1);
    let bad = |h: &mut Harness| -> Vec<usize> {
        let states = h.read_layer_checked(0, 0, 32, 1);
        (0..32)
            .filter(|block| states[*block].0 != BlockState::Data)
            .collect()
    };
    assert_eq!(bad(&mut h), [1, 17]);
    assert_ne!(h.digests(), digests, "a rebuild would skip the chunk");
    h.call(StoreRequest::Repair {
        volume: VOLUME,
        write: write_of(0, 1, 1, v(2), 1),
    })
    .unwrap();
    h.idle();
    let mut h = Harness::open(corrupt_checkpoint(h.shutdown()), 1, 1);
    assert!(!h.ready.unwrap().damaged);
    assert_eq!(bad(&mut h), [17]);
}

#[test]
fn a_lost_write_of_a_pack_sector_is_noticed_and_remembered() {
    let mut h = packed();
    h.call(write_layer(1, 0, 1, v(2), 1)).unwrap();
    h.idle();
    let mut disk = h.shutdown();
    let superblock = disk.superblock();
    let offset = |page| superblock.geometry.sector_offset(page) as usize;
    let pack = (0..superblock.page_high_water)
        .find(|page| disk.current.bytes(offset(*page)..offset(*page) + 4) == b"APCK")
        .unwrap();
    let mut stale = [0; 512];
    PageSector::free(pack, 1).encode_into(&mut stale, salt_of(superblock.disk));
    disk.current.write(offset(pack), &stale);
    let mut h = Harness::open(disk, 1, 1);
    assert_eq!(h.read_layer_checked(0, 1, 1, 1)[0].0, BlockState::Bad);
    h.call(write_layer(0, 1, 1, v(3), 1)).unwrap();
    h.idle();
    let mut h = Harness::open(h.shutdown(), 1, 1);
    h.check_disk("reopened");
    h.check_digests(2, "reopened");
    assert_eq!(h.read_layer_checked(1, 0, 1, 1)[0].0, BlockState::Bad);
}

/// Each reserves a page until it is packed, and the WAL holds more of them than the disk has pages.
#[test]
fn scattered_writes_after_a_snapshot_do_not_fill_the_disk_with_reservations() {
    let mut h = Harness::open(TestDisk::formatted(&options(16 << 20, 8 << 20)), 1, 1);
    h.create(VOLUME, 1);
    h.put_layers(&list_of(1, 1, &[1]));
    for chunk in 0..640 {
        h.call(write_layer(chunk, 0, 1, v(1), 1)).unwrap();
    }
    h.idle();
    assert_eq!(h.store.stats().used_bytes, 640 * 4096);
}

#[test]
fn a_full_disk_gives_up_its_checkpoint_and_still_takes_overwrites_of_packed_blocks() {
    let mut h = packed();
    for page in 0.. {
        if let Err(error) = h.call(write_layer(1 + page / 64, page % 64 * 16, 16, v(3), 1)) {
            assert_eq!(error, StoreError::NoSpace);
            break;
        }
    }
    h.call(write_layer(0, 17, 1, v(4), 1)).unwrap();
    h.idle();
    assert_eq!(h.store.stats().used_bytes, h.store.stats().capacity_bytes);
    assert_eq!(h.disk.superblock().checkpoint, None);
    h.call(trim_layer(1, 0, 1024, v(5), 1)).unwrap();
    h.idle();
    assert!(h.disk.superblock().checkpoint.is_some());
    let mut h = Harness::open(h.disk.after_power_cut(Cut::LoseAll), 2, 1);
    assert_eq!(
        h.read_layer_checked(0, 17, 1, 1),
        [(BlockState::Data, v(4))]
    );
    h.check_disk("after the trim");
}

#[test]
fn a_disk_grows_twice_while_it_serves() {
    let mut h = packed();
    let mut chunks = 1;
    for size in [40 << 20, 200 << 20] {
        h.disk.grow(size);
        h.store.set_disk_bytes(size as u64);
        h.tick();
        h.settle();
        assert!(h.store.stats().capacity_bytes > (size - (4 << 20)) as u64);
        while h.store.stats().used_bytes < size as u64 * 7 / 10 {
            for part in 0..4 {
                h.call(write_layer(chunks, part * 256, 256, v(3), 1))
                    .unwrap();
            }
            chunks += 1;
        }
    }
    h.idle();
    h.check_disk("grown");
    let mut h = Harness::open(corrupt_checkpoint(h.shutdown()), 1, 1);
    for chunk in 1..chunks {
        assert_eq!(
            h.read_layer_checked(chunk, 1000, 1, 1),
            [(BlockState::Data, v(3))]
        );
        h.request(trim_layer(chunk, 0, 1024, v(4), 1));
    }
    // Discards must spare the sectors between the segments.
    h.tick();
    h.idle();
    h.check_disk("discarded");
}

/// Metadata recovery can revive a snapshot that one replica has already coalesced.
#[test]
fn the_digest_tells_in_which_layer_a_block_is() {
    let digests = [0, 1].map(|layer| {
        let mut h = packed();
        h.call(write_layer(0, 40, 1, v(3), layer)).unwrap();
        h.idle();
        h.digests()
    });
    assert_ne!(digests[0], digests[1]);
}

#[test]
pub fn digests_follow_an_overwrite_through_a_power_cut_at_every_io() {
    let mut h = packed();
    h.call(write_layer(1, 0, 16, v(3), 1)).unwrap();
    h.idle();
    h.call(write_layer(1, 1, 1, v(4), 1)).unwrap();
    h.flush(v(4), Version::ZERO);
    while h.advance() {
        for cut in [Cut::KeepAll, Cut::Sectors(h.disk.ios)] {
            let mut after = Harness::open(h.disk.after_power_cut(cut), 2, 1);
            after.idle();
            after.check_digests(2, &format!("{cut:?} at I/O {}", h.disk.ios));
        }
    }
    h.check_digests(2, "written back");
}

/// The overwrite is admitted without a reservation, because the trimmed block still has its slot.
#[test]
pub fn a_full_disk_keeps_the_slot_of_a_block_that_is_trimmed_and_written_again() {
    let mut h = packed();
    let mut page = 0;
    while h
        .call(write_layer(1 + page / 64, page % 64 * 16, 16, v(3), 1))
        .is_ok()
    {
        page += 1;
        h.idle();
    }
    // Each round writes later in the pass that applies the trim, until the slot is gone.
    for steps in 0.. {
        let (trimmed, written) = (v(4 + 2 * steps), v(5 + 2 * steps));
        h.request(trim_layer(0, 1, 1, trimmed, 1));
        h.tick();
        (0..steps).for_each(|_| _ = h.advance());
        let tag = h.request(write_layer(0, 1, 1, written, 1));
        h.tick();
        while h.advance() {
            let stats = h.store.stats();
            assert!(
                stats.used_bytes <= stats.capacity_bytes,
                "after {steps} steps"
            );
        }
        if h.replies[&tag].is_err() {
            return assert!(steps > 3, "the write never met the pass");
        }
        assert_eq!(
            h.read_layer_checked(0, 1, 1, 1),
            [(BlockState::Data, written)]
        );
        assert!(steps < 200, "the disk is not full");
    }
}

#[test]
fn a_corrupt_sector_of_an_interrupted_pass_damages_only_its_replica() {
    const OTHER: VolumeId = VolumeId([0x77; 16]);
    let mut h = Harness::open(TestDisk::formatted(&options(8 << 20, 1 << 20)), 1, 1);
    h.create(VOLUME, 1);
    h.create(OTHER, 1);
    h.call(write(0, 0, 16, v(1))).unwrap();
    h.idle();
    h.call(write(0, 3, 1, v(2))).unwrap();
    h.flush(v(2), Version::ZERO);
    while h.disk.superblock().checkpoint.unwrap().intent_frames == 0 {
        assert!(h.advance());
    }
    let mut disk = h.disk.after_kill(Cut::LoseAll);
    let geometry = disk.superblock().geometry;
    let mut sectors = (0..geometry.page_count).map(|page| geometry.sector_offset(page) as usize);
    let owned = sectors.find(|at| disk.current.bytes(at + 40..at + 56) == VOLUME.0);
    disk.current[owned.unwrap() + 70] ^= 1;
    let mut h = Harness::open(TestDisk::of_image(disk.current), 1, 1);
    assert!(h.ready.unwrap().damaged);
    for _ in 0..2 {
        let damaged = [VOLUME, OTHER].map(|volume| h.store.replica(volume).unwrap().damaged);
        assert_eq!(damaged, [true, false]);
        h = Harness::open(h.shutdown(), 1, 1);
    }
}
