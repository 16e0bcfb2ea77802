//! Disks that earlier releases wrote are opened, and show what was on them.
//!
//! `tests/golden/RELEASE/disk-*.zst` are whole disks: closed, cut off with a full log, or written back. They are made once per
//! change of the format, and never again, by `make_the_golden_disks` with `GOLDEN_RELEASE=v0.1` (`-- --ignored make_the`).
#![expect(clippy::unwrap_used, reason = "tests")]

use std::path::{Path, PathBuf};

use ashlar_proto::descriptor::{ReplicaDescriptor, VolumeDescriptor};
use ashlar_proto::ids::*;
use ashlar_proto::layers::LayerList;
use ashlar_proto::wire::{BlockState, Write};
use bytes::Bytes;
use storage_daemon::store::{StoreReply, StoreRequest};

use crate::support::*;

const DISK_BYTES: u64 = 8 << 20;
/// Blocks of a page.
const PAGE: u32 = 16;

fn golden() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/golden")
}

fn version(sequence: u64) -> Version {
    Version {
        epoch: Epoch(3),
        sequence: Sequence(sequence),
    }
}

/// Data that shrinks well: the block's number, everywhere.
fn fill(chunk: u32, block: u32, stamp: u8) -> Vec<u8> {
    let word = [chunk as u8, block as u8, (block >> 8) as u8, stamp];
    word.repeat(BLOCK_SIZE / word.len())
}

fn put(h: &mut Harness, chunk: u32, first: u32, count: u32, sequence: u64, layer: u32) {
    let blocks = first..first + count;
    let blocks: Vec<_> = blocks.map(|b| fill(chunk, b, sequence as u8)).collect();
    let write = Write {
        range: BlockRange::new(ChunkIndex(chunk), first, count).unwrap(),
        snapshot: SnapshotNumber(layer),
        version: version(sequence),
        durable: false,
        checksums: blocks.iter().map(|b| crc32c::crc32c(b)).collect(),
        data: [Bytes::from(blocks.concat())].into_iter().collect(),
    };
    let request = StoreRequest::Write {
        volume: VOLUME,
        write,
        client: true,
    };
    assert!(matches!(h.call(request), Ok(StoreReply::Written(_))));
}

fn descriptor() -> VolumeDescriptor {
    let layers = LayerList {
        revision: 2,
        settled: SnapshotNumber(1),
        live: vec![SnapshotNumber(1)],
    };
    VolumeDescriptor {
        volume: VOLUME,
        epoch: Epoch(3),
        size_bytes: 16 << 20,
        min_replicas: 1,
        snapshot: SnapshotNumber(1),
        layers,
        parent: None,
        groups: vec![vec![ReplicaDescriptor {
            disk: DiskId([2; 16]),
            state: ReplicaState::InSync,
            inherits: false,
        }]],
        name: "golden".to_owned(),
    }
}

/// What a read finds: states, and the stamp of what has data. After the second part of the workload, or the first alone.
fn check(h: &mut Harness, name: &str) {
    let of_snapshot = |block: u32| match block {
        0..32 => Some(1),
        100 => Some(2),
        _ => None,
    };
    let of_head = |block: u32| match block {
        4 => Some(5),
        8..12 => None,
        40..56 => Some(6),
        other => of_snapshot(other),
    };
    for layer in 0..2 {
        for block in 0..128 {
            let reply = h.read(0, block, 1, layer);
            let data = reply.data.concat();
            let expected = match layer {
                0 => of_snapshot(block),
                _ => of_head(block),
            };
            match expected {
                Some(stamp) => assert_eq!(data, fill(0, block, stamp), "{name}: {layer}/{block}"),
                None => assert_ne!(
                    reply.blocks[0].state,
                    BlockState::Data,
                    "{name}: {layer}/{block}"
                ),
            }
        }
    }
    let replica = h.call(StoreRequest::GetReplica { volume: VOLUME });
    let Ok(StoreReply::Replica(replica)) = replica else {
        panic!("{name}: {replica:?}")
    };
    assert_eq!(replica.descriptor, Some(descriptor()), "{name}");
    assert_eq!(
        (replica.fence, replica.damaged),
        (Epoch(3), false),
        "{name}"
    );
}

fn workload() -> Harness {
    let disk = TestDisk::formatted(&options(DISK_BYTES, 1 << 20));
    let mut h = Harness::open(disk, 1, 1);
    h.create(VOLUME, 3);
    // Small writes, a whole page, a snapshot, then changes over it: overwritten, trimmed, new.
    put(&mut h, 0, 0, 2 * PAGE, 1, 0);
    put(&mut h, 0, 100, 1, 2, 0);
    let descriptor = descriptor();
    let done = h.call(StoreRequest::PutDescriptor { descriptor });
    assert_eq!(done, Ok(StoreReply::Done));
    h.flush(version(2), Version::ZERO);
    h.idle();
    put(&mut h, 0, 4, 1, 5, 1);
    let trimmed = h.call(trim_layer(0, 8, 4, version(5), 1));
    assert!(matches!(trimmed, Ok(StoreReply::Written(_))));
    put(&mut h, 0, 40, PAGE, 6, 1);
    h.flush(version(6), Version::ZERO);
    h
}

fn disks() -> [(&'static str, TestDisk); 3] {
    let mut idle = workload();
    idle.call(trim_layer(1, 0, 1024, version(7), 1)).unwrap();
    idle.idle();
    let cut_off = workload().disk.after_power_cut(Cut::LoseAll);
    [
        ("disk-closed", workload().shutdown()),
        ("disk-cut-off", cut_off),
        ("disk-written-back", idle.shutdown()),
    ]
}

#[test]
fn disks_of_every_release_are_opened_and_show_what_was_on_them() {
    let mut seen = 0;
    for release in std::fs::read_dir(golden()).unwrap() {
        for file in std::fs::read_dir(release.unwrap().path()).unwrap() {
            let path = file.unwrap().path();
            let name = path.display().to_string();
            if !path
                .file_name()
                .unwrap()
                .to_string_lossy()
                .starts_with("disk-")
            {
                continue;
            }
            let image = zstd::decode_all(&*std::fs::read(&path).unwrap()).unwrap();
            let disk = TestDisk::of_image(image);
            // As it was left, then as this release leaves it.
            let mut h = Harness::open(disk, 1, 7);
            check(&mut h, &name);
            let disk = h.shutdown();
            check(&mut Harness::open(disk, 1, 8), &name);
            seen += 1;
        }
    }
    assert!(seen >= 2);
}

#[test]
fn released_disks_survive_a_power_cut_at_every_io_of_their_migration_and_growth() {
    for (name, format) in [
        ("v0.1/disk-closed", 1),
        ("v0.1/disk-cut-off", 1),
        ("format-2/disk-written-back", 2),
    ] {
        let file = std::fs::read(golden().join(format!("{name}.zst"))).unwrap();
        let mut disk = TestDisk::of_image(zstd::decode_all(&*file).unwrap());
        let old = disk.superblock();
        assert_eq!(old.format, format);
        disk.grow(2 * DISK_BYTES as usize);
        let mut h = Harness::start(disk, 1, 1);
        while h.advance() {
            let io = h.disk.ios;
            for (cut, seed) in [(Cut::Writes(io), FORMAT_1_SEED), (Cut::Sectors(io), 2)] {
                let context = format!("{name} {cut:?}");
                let mut after = Harness::open(h.disk.after_power_cut(cut), 2, seed);
                check(&mut after, &context);
                after.idle();
                after.check_disk(&context);
            }
        }
        let new = h.disk.superblock();
        assert!(new.format == 3 && new.checkpoint.is_some() && new.tombstones.is_some());
        assert!(new.geometry.page_count > 2 * old.geometry.page_count);
    }
}

/// The fingerprint is stored, and compared between releases.
#[test]
fn the_stored_checkpoint_of_format_2_is_valid() {
    let file = std::fs::read(golden().join("format-2/disk-written-back.zst")).unwrap();
    let report = storage_daemon::check::check_image(&zstd::decode_all(&*file).unwrap()[..], true);
    assert!(
        report.sound() && report.checkpoint_pages > 0 && report.packed_pages > 0,
        "{report:?}"
    );
}

#[test]
fn the_stored_tombstone_table_of_format_3_is_valid() {
    let file = std::fs::read(golden().join("format-3/disk-written-back.zst")).unwrap();
    let report = storage_daemon::check::check_image(&zstd::decode_all(&*file).unwrap()[..], true);
    assert!(report.sound() && report.tombstone_pages > 0, "{report:?}");
}

#[test]
fn what_the_golden_disks_hold_is_what_the_workload_writes() {
    for (name, disk) in disks() {
        check(&mut Harness::open(disk, 1, 9), name);
    }
}

#[test]
#[ignore = "writes the golden disks of a new format"]
fn make_the_golden_disks() {
    let release = std::env::var("GOLDEN_RELEASE").unwrap();
    let directory = golden().join(release);
    std::fs::create_dir_all(&directory).unwrap();
    for (name, disk) in disks() {
        let bytes = zstd::encode_all(&*disk.current.to_vec(), 19).unwrap();
        std::fs::write(directory.join(format!("{name}.zst")), bytes).unwrap();
    }
}
