//! Bytes, I/Os and space follow the change, and not the size of the volume.
#![expect(clippy::unwrap_used, reason = "tests")]

use ashlar_proto::ids::*;
use ashlar_proto::wire::{self, BlockState};
use storage_daemon::store::*;

use crate::support::layers::list_of;
use crate::support::*;

const CHUNKS: u32 = 32;
const LOG_BYTES: u64 = 8 << 20;
/// One per cent of the volume.
const CHANGED_BYTES: u64 = CHUNKS as u64 * 10 * 4096;

fn open(disk: TestDisk) -> Harness {
    let config = StoreConfig {
        discard_after: None,
        ..StoreConfig::default()
    };
    let mut h = Harness::start_with(config, disk, 1, 1);
    h.settle();
    h
}

fn filled(chunks: u32) -> Harness {
    let mut h = open(TestDisk::formatted(&options(512 << 20, LOG_BYTES)));
    h.create(VOLUME, 1);
    for part in 0..chunks * 4 {
        h.call(write(part / 4, part % 4 * 256, 256, Version::new(1, 1)))
            .unwrap();
    }
    h.idle();
    h
}

/// Writes one block in each of ten pages of every chunk, 32 at a time.
fn change(h: &mut Harness, layer: u32) {
    for block in 0..10 {
        for chunk in 0..CHUNKS {
            h.request(write_layer(
                chunk,
                block * 100 + layer,
                1,
                Version::new(2, layer.into()),
                layer,
            ));
        }
        h.tick();
        h.settle();
    }
    assert!(h.replies.values().all(Result::is_ok));
}

/// Bytes read and written until the store is at rest again.
fn cost(h: &mut Harness, action: impl FnOnce(&mut Harness)) -> (u64, u64) {
    h.idle();
    let before = (h.disk.read_bytes, h.disk.written_bytes);
    action(h);
    h.idle();
    (
        h.disk.read_bytes - before.0,
        h.disk.written_bytes - before.1,
    )
}

#[test]
fn deleting_an_unchanged_snapshot_writes_only_the_layer_list() {
    let mut h = filled(CHUNKS);
    h.put_layers(&list_of(1, 1, &[1]));
    assert_eq!(
        cost(&mut h, |h| h.put_layers(&list_of(2, 1, &[]))),
        (0, 3 * 4096)
    );
    assert_eq!(h.store.replica(VOLUME).unwrap().garbage_left, 0);
    let used = h.store.stats().used_bytes;
    change(&mut h, 1);
    assert_eq!(h.store.stats().used_bytes, used, "overwrites take no space");
}

#[test]
fn a_snapshot_and_its_deletion_cost_in_proportion_to_the_change() {
    let mut h = filled(CHUNKS);
    let used = h.store.stats().used_bytes;
    h.put_layers(&list_of(1, 1, &[1]));
    cost(&mut h, |h| change(h, 1));
    assert_eq!(h.store.stats().used_bytes, used + CHANGED_BYTES);
    assert_eq!(h.space(VOLUME).shares[0].unique_bytes, CHANGED_BYTES);
    let (_, written) = cost(&mut h, |h| h.put_layers(&list_of(2, 1, &[])));
    assert!(written < 3 * CHANGED_BYTES, "{written}");
    assert_eq!(h.store.stats().used_bytes, used);
    assert_eq!(
        h.read_layer_checked(5, 101, 1, 1),
        [(BlockState::Data, Version::new(2, 1))]
    );
}

#[test]
fn a_deletion_ends_although_the_disk_is_never_idle() {
    let mut h = filled(CHUNKS);
    h.put_layers(&list_of(1, 1, &[1]));
    change(&mut h, 1);
    h.put_layers(&list_of(2, 2, &[2]));
    for sequence in 1..=50 {
        h.now = h.now.after(std::time::Duration::from_millis(5));
        h.call(write_layer(0, 1, 1, Version::new(3, sequence), 2))
            .unwrap();
    }
    assert_eq!(h.store.replica(VOLUME).unwrap().garbage_left, 0);
}

#[test]
fn a_small_overwrite_is_written_twice_with_one_block_of_sectors() {
    let (_, written) = cost(&mut filled(CHUNKS), |h| change(h, 0));
    assert!(written < CHANGED_BYTES * 3, "{written}");
}

#[test]
fn an_open_and_a_comparison_read_no_sectors() {
    let mut h = filled(CHUNKS);
    h.put_layers(&list_of(1, 1, &[1]));
    cost(&mut h, |h| change(h, 1));
    let digests = h.digests();
    for mut disk in [h.disk.after_kill(Cut::LoseAll), h.shutdown()] {
        let geometry = disk.superblock().geometry;
        disk.unreadable
            .push(geometry.sectors_offset..geometry.log_offset);
        let mut h = open(disk);
        assert_eq!(h.digests(), digests);
        assert_eq!(h.store.stats().read_errors, 0);
    }
}

#[test]
fn an_uncached_read_fetches_its_sector_and_its_data_together() {
    let mut h = open(filled(1).shutdown());
    h.idle();
    let ios = h.disk.ios;
    let range = BlockRange::new(ChunkIndex(0), 77, 1).unwrap();
    let read = wire::Read {
        range,
        snapshot: SnapshotNumber::HEAD,
        exact_layer: false,
    };
    let tag = h.request(StoreRequest::Read {
        volume: VOLUME,
        read,
    });
    assert_eq!(h.disk.in_flight(), 2);
    h.settle();
    assert_eq!(h.disk.ios - ios, 2);
    let expected = content(0, 77, Version::new(1, 1));
    assert!(
        matches!(&h.replies[&tag], Ok(StoreReply::Read(reply)) if reply.data.concat() == expected)
    );
}

/// This WAL has room for 6,500 tombstones, and the disk gets every third chunk.
#[test]
fn trims_of_whole_chunks_share_their_tombstones() {
    const TRIMMED: u32 = 64 * 1024;
    let version = |chunk: u32| Version::new(2, u64::from(chunk) + 5);
    let mut h = filled(1);
    for chunk in (0..TRIMMED).step_by(3) {
        h.request(trim(chunk, 0, 1024, version(chunk)));
        if chunk % 100 == 0 {
            h.tick();
            h.settle();
        }
    }
    h.tick();
    h.idle();
    assert!(h.replies.values().all(Result::is_ok));
    let mut h = open(h.disk.after_power_cut(Cut::LoseAll));
    let stats = h.store.stats();
    assert!(
        stats.used_bytes == 0 && stats.tombstones < u64::from(TRIMMED) / 50,
        "{stats:?}"
    );
    for chunk in (0..TRIMMED).step_by(101) {
        let expected = if chunk % 3 == 0 {
            (BlockState::Tombstone, version(chunk))
        } else {
            (BlockState::Absent, Version::ZERO)
        };
        assert_eq!(h.read_checked(chunk, 1023, 1), [expected]);
    }
    h.flush(version(TRIMMED), version(TRIMMED));
    h.idle();
    assert_eq!(h.store.stats().tombstones, 0);
}
