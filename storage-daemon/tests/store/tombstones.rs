//! The tombstone table of format 3: its capacity and cost, full disks, crashes and corruption.
#![expect(clippy::unwrap_used, reason = "tests")]

use ashlar_platform::testing::rounds;
use ashlar_proto::ids::*;
use ashlar_proto::wire::{BlockState, Entry};
use storage_daemon::check::check_image;
use storage_daemon::store::*;

use crate::support::layers::list_of;
use crate::support::*;

/// A sixteenth of it holds 819 tombstone records.
const LOG_BYTES: u64 = 1 << 20;

fn v(sequence: u64) -> Version {
    Version::new(1, sequence)
}

fn fresh(size: u64, seed: u64) -> Harness {
    let mut h = Harness::open(TestDisk::formatted(&options(size, LOG_BYTES)), 1, seed);
    h.create(VOLUME, 1);
    h
}

fn table_blocks(h: &Harness) -> u32 {
    h.disk.superblock().tombstones.map_or(0, |root| root.blocks)
}

/// Sends requests in groups, and expects all to succeed.
fn send(h: &mut Harness, requests: impl Iterator<Item = StoreRequest>) {
    let mut requests = requests.peekable();
    while requests.peek().is_some() {
        let group = requests.by_ref().take(256);
        let tags: Vec<u64> = group.map(|request| h.request(request)).collect();
        h.tick();
        h.settle();
        for tag in tags {
            h.replies.remove(&tag).unwrap().unwrap();
        }
    }
}

/// The `n`th of many trims that cannot share a tombstone. They begin in chunk 8.
fn scattered(n: u32) -> StoreRequest {
    trim(8 + n / 512, n % 512 * 2, 1, v(1000 + u64::from(n)))
}

fn pull(
    chunk: u32,
    state: BlockState,
    version: Version,
    blocks: impl Iterator<Item = u32>,
) -> StoreRequest {
    let block = |block: u32| {
        let data = match state {
            BlockState::Data => content(chunk, block, version).to_vec(),
            _ => Vec::new(),
        };
        PullBlock {
            snapshot: SnapshotNumber(0),
            block: block as u16,
            state,
            version,
            checksum: crc32c::crc32c(&data),
            data: data.into(),
        }
    };
    StoreRequest::PullApply {
        volume: VOLUME,
        rebuild_epoch: Epoch(9),
        chunk: ChunkIndex(chunk),
        blocks: blocks.map(block).collect(),
    }
}

/// Writes pages from chunk 1 on until none is free.
fn fill(h: &mut Harness, layer: u32) {
    for page in 0.. {
        if let Err(error) = h.call(write_layer(1 + page / 64, page % 64 * 16, 16, v(1), layer)) {
            assert_eq!(error, StoreError::NoSpace);
            break;
        }
    }
    h.idle();
}

fn after_power_cut(h: &Harness) -> Harness {
    let h = Harness::open(h.disk.after_power_cut(Cut::LoseAll), 2, 1);
    assert!(!h.ready.unwrap().damaged);
    h
}

/// The source has one discard under scattered writes, and lists a tombstone for each gap.
#[test]
fn a_rebuild_takes_any_number_of_gaps_and_joins_them_under_their_data() {
    let mut h = fresh(32 << 20, 1);
    let quarters = || (0..4).flat_map(|chunk| [0, 256, 512, 768].map(|first| (chunk, first)));
    for (chunk, first) in quarters() {
        let gaps = (first + 1..first + 256).step_by(2);
        h.call(pull(chunk, BlockState::Tombstone, v(5), gaps))
            .unwrap();
    }
    assert_eq!(h.store.stats().tombstones, 2048);
    for (chunk, first) in quarters() {
        for first in (first..first + 256).step_by(64) {
            let written = (first..first + 64).step_by(2);
            h.call(pull(chunk, BlockState::Data, v(6), written))
                .unwrap();
        }
    }
    h.idle();
    let mut h = after_power_cut(&h);
    assert_eq!(h.store.stats().tombstones, 4);
    let expected = [(BlockState::Data, v(6)), (BlockState::Tombstone, v(5))].repeat(128);
    for (chunk, first) in quarters() {
        assert_eq!(h.read_checked(chunk, first, 256), expected);
    }
}

/// A degraded volume purges nothing. A span of 64 chunks has one tombstone however many of them are
/// trimmed, so the short run trims only one chunk in each.
#[test]
fn a_degraded_volume_keeps_the_tombstones_of_64_tib() {
    const CHUNKS: u32 = ((64 << 40) / CHUNK_SIZE) as u32;
    let step = rounds(64, 1) as usize;
    let version = |chunk: u32| v(u64::from(chunk) + 1);
    let config = StoreConfig {
        discard_after: None,
        ..StoreConfig::default()
    };
    let disk = TestDisk::formatted(&options(512 << 20, 256 << 20));
    let mut h = Harness::start_with(config, disk, 1, 1);
    h.settle();
    h.create(VOLUME, 1);
    let chunks = (0..CHUNKS).step_by(step);
    send(&mut h, chunks.map(|c| trim(c, 0, 1024, version(c))));
    h.idle();
    let mut h = Harness::open(h.shutdown(), 2, 1);
    let stats = h.store.stats();
    assert_eq!(stats.tombstones, u64::from(CHUNKS / 64));
    assert!(stats.log_used_bytes < 64 << 10, "{stats:?}");
    assert!(stats.used_bytes < 32 << 20, "{stats:?}");
    for chunk in (0..CHUNKS).step_by(64 * 1009) {
        let expected = [(BlockState::Tombstone, version(chunk))];
        assert_eq!(h.read_checked(chunk, 1023, 1), expected);
    }
    h.flush(version(CHUNKS), version(CHUNKS));
    h.idle();
    let stats = h.store.stats();
    assert_eq!((stats.tombstones, stats.used_bytes), (0, 0));
    assert_eq!(h.disk.superblock().tombstones, None);
}

#[test]
fn the_cost_of_write_back_does_not_depend_on_the_tombstones_kept() {
    let written = [100, 20_000].map(|kept| {
        let mut h = fresh(16 << 20, 1);
        send(&mut h, (0..kept).map(scattered));
        h.idle();
        let before = h.disk.written_bytes;
        for round in 0..4 {
            h.call(trim(8, 1 + 2 * round, 1, v(1))).unwrap();
            h.call(write(0, round, 1, v(1))).unwrap();
            h.idle();
        }
        h.disk.written_bytes - before
    });
    assert_eq!(written[0], written[1]);
}

#[test]
fn recurring_trims_of_a_degraded_volume_do_not_accumulate() {
    let mut h = fresh(8 << 20, 2);
    for round in 1..=40 {
        // Deleted snapshots give each round another layer of the same class.
        h.put_layers(&list_of(round.into(), round / 2, &[]));
        let version = |n: u32| v(u64::from(round * 1000 + n));
        let trims = (0..600).map(|n| trim_layer(n, 10, 20, version(n), round / 2));
        send(&mut h, trims);
        h.idle();
        assert_eq!(h.store.stats().tombstones, 600, "round {round}");
        assert!(table_blocks(&h) < 80, "round {round}");
    }
    h.check_disk("at the end");
    assert_eq!(after_power_cut(&h).store.stats().tombstones, 600);
}

#[test]
fn recurring_trims_above_snapshots_keep_only_what_hides_more() {
    let mut h = fresh(8 << 20, 1);
    h.call(write(0, 0, 64, v(1))).unwrap();
    for layer in 1..=8 {
        let live: Vec<u32> = (1..=layer).collect();
        h.put_layers(&list_of(layer.into(), layer, &live));
        let version = v(10 * u64::from(layer));
        h.call(trim_layer(0, 3, 50, version, layer)).unwrap();
        if layer == 4 {
            h.call(write_layer(0, 20, 1, v(41), layer)).unwrap();
        }
        h.idle();
        h.flush(version, version);
        h.idle();
    }
    // Those of layers 1 and 5 hide data.
    let mut h = after_power_cut(&h);
    assert_eq!(h.store.stats().tombstones, 2);
    for layer in 1..=8 {
        let states = h.read_layer_checked(0, 0, 64, layer);
        for (block, (state, _)) in states.into_iter().enumerate() {
            let has_data = !(3..53).contains(&block) || (layer, block) == (4, 20);
            assert_eq!(state == BlockState::Data, has_data, "{layer}/{block}");
        }
    }
}

#[test]
fn a_full_disk_always_takes_a_trim_that_frees_a_page() {
    let mut h = fresh(8 << 20, 1);
    fill(&mut h, 0);
    let mut taken = 0;
    while h.call(scattered(taken)).is_ok() {
        taken += 1;
    }
    assert!(taken > 600 && table_blocks(&h) == 0, "{taken}");
    h.idle();
    h.call(trim(1, 0, 32, v(2))).unwrap();
    // A writer tries to take each page as soon as it is free.
    while h.advance() {
        if table_blocks(&h) == 0 {
            h.request(write(0, 0, 16, v(3)));
        }
    }
    send(&mut h, (taken..taken + 300).map(scattered));
    h.idle();
    let tombstones = after_power_cut(&h).store.stats().tombstones;
    assert_eq!(tombstones, u64::from(taken) + 301);
}

#[test]
fn deleting_a_snapshot_frees_the_data_under_stored_tombstones_of_a_full_disk() {
    let mut h = fresh(8 << 20, 1);
    h.call(write(0, 0, 64, v(1))).unwrap();
    h.put_layers(&list_of(1, 1, &[1]));
    h.call(trim_layer(0, 0, 64, v(2), 1)).unwrap();
    h.flush(v(2), v(2));
    h.idle();
    assert_eq!(table_blocks(&h), 1);
    for page in 0.. {
        let write = write_layer(1 + page / 64, page % 64 * 16, 16, v(3), 1);
        if h.call(write).is_err() {
            break;
        }
    }
    h.idle();
    let pages = h.store.replica(VOLUME).unwrap().pages;
    // No idle time passes.
    h.put_layers(&list_of(2, 1, &[]));
    let replica = h.store.replica(VOLUME).unwrap();
    assert_eq!((replica.pages, replica.garbage_left), (pages - 4, 0));
    assert_eq!((h.store.stats().tombstones, table_blocks(&h)), (0, 0));
    h.check_disk("deleted");
}

#[test]
fn dropping_a_replica_frees_its_table() {
    let mut h = fresh(16 << 20, 1);
    send(&mut h, (0..30_000).map(scattered));
    h.idle();
    assert!(h.store.stats().used_bytes > 0);
    h.call(StoreRequest::DropReplica { volume: VOLUME })
        .unwrap();
    assert_eq!((h.store.stats().used_bytes, table_blocks(&h)), (0, 0));
    h.check_disk("dropped");
}

/// One chunk in each of four spans.
const SPREAD: [u32; 4] = [0, 64, 128, 192];

fn listing(h: &mut Harness) -> Vec<Vec<Entry>> {
    SPREAD.map(|chunk| h.entries(chunk)).into()
}

/// Trims and a rebuild change stored tombstones until an image has replaced the table. With
/// `is_full`, the table runs out of pages on the way, and gets some later.
fn cut_everywhere(seed: u64, is_full: bool) {
    let mut h = fresh(4 << 20, seed);
    let singles = (0..400).map(|n| trim(SPREAD[n as usize / 100], n % 100 * 2, 1, v(50)));
    send(&mut h, singles);
    h.idle();
    let first_page = h.disk.superblock().tombstones.unwrap().first_page;
    if is_full {
        fill(&mut h, 0);
    }
    let mut was_starved = false;
    for round in 0..60 {
        let before = h.disk.superblock().tombstones;
        for _ in 0..3 {
            let chunk = SPREAD[h.rng.below(4) as usize];
            let (first, count) = (h.rng.below(200) as u32, 1 + h.rng.below(4) as u32);
            let (blocks, lower) = (first..first + count, v(1 + h.rng.below(60)));
            let request = match h.rng.below(4) {
                0 => trim(chunk, first, count, v(100 + round)),
                1 => pull(chunk, BlockState::Tombstone, lower, blocks),
                2 if !is_full && first < 64 => pull(chunk, BlockState::Data, lower, blocks),
                _ => pull(chunk, BlockState::Absent, Version::ZERO, blocks),
            };
            h.call(request).unwrap();
        }
        h.call(trim(0, 300, 1, v(100 + round))).unwrap();
        if is_full && round == 20 {
            h.call(trim(1, 0, 256, v(2))).unwrap();
        }
        h.flush(Version::ZERO, Version::ZERO);
        let expected = listing(&mut h);
        while h.advance() {
            let io = h.disk.ios;
            let cut = [Cut::Writes(io), Cut::Sectors(io), Cut::LoseAll][io as usize % 3];
            let context = format!("seed {seed} round {round} {cut:?}");
            let mut after = Harness::open(h.disk.after_power_cut(cut), 2, 1);
            assert!(!after.ready.unwrap().damaged, "{context}");
            assert!(listing(&mut after) == expected, "{context}");
            if io.is_multiple_of(5) {
                after.idle();
                after.check_disk(&context);
                assert!(
                    listing(&mut after_power_cut(&after)) == expected,
                    "{context}"
                );
            }
        }
        was_starved |= h.disk.superblock().tombstones == before;
    }
    let root = h.disk.superblock().tombstones.unwrap();
    assert_eq!(was_starved, is_full);
    assert!(
        root.first_page != first_page || root.blocks < 40,
        "no image"
    );
}

#[test]
pub fn power_cut_at_every_io_of_the_table() {
    for seed in (2..).step_by(4).take(rounds(1, 4) as usize) {
        cut_everywhere(seed, false);
    }
}

#[test]
fn power_cut_at_every_io_of_the_table_on_a_full_disk() {
    for seed in (2..).step_by(4).take(rounds(1, 4) as usize) {
        cut_everywhere(seed, true);
    }
}

/// A closed disk on which only the table hides a snapshot's data, and the table's offset.
fn hiding() -> (TestDisk, u64) {
    let mut h = fresh(8 << 20, 1);
    h.call(write(0, 0, 16, v(1))).unwrap();
    h.put_layers(&list_of(1, 1, &[1]));
    h.call(trim_layer(0, 0, 16, v(2), 1)).unwrap();
    h.idle();
    let disk = h.shutdown();
    let superblock = disk.superblock();
    let page = superblock.tombstones.unwrap().first_page;
    (disk, superblock.geometry.page_offset(page))
}

fn assert_hidden(disk: TestDisk) {
    let mut h = Harness::open(disk, 1, 1);
    assert!(!h.ready.unwrap().damaged);
    let states = h.read_layer_checked(0, 0, 16, 1);
    assert_eq!(states, [(BlockState::Tombstone, v(2)); 16]);
}

#[test]
fn the_table_survives_a_scan_of_all_sectors() {
    let (mut disk, _) = hiding();
    let superblock = disk.superblock();
    let checkpoint = superblock.checkpoint.unwrap().first_page;
    disk.current[superblock.geometry.page_offset(checkpoint) as usize + 17] ^= 1;
    let mut h = Harness::open(TestDisk::of_image(disk.current), 1, 1);
    fill(&mut h, 1);
    h.check_disk("filled");
    assert_hidden(h.shutdown());
}

#[test]
fn a_corrupt_table_is_damage() {
    let (mut disk, offset) = hiding();
    disk.current[offset as usize + 30] ^= 1;
    assert!(check_image(&disk.current, false).problems[0].contains("tombstone table"));
    let h = Harness::open(TestDisk::of_image(disk.current), 1, 1);
    assert!(h.ready.unwrap().damaged);
    h.check_disk("recovered");
    assert!(after_power_cut(&h).store.replica(VOLUME).unwrap().damaged);
}

#[test]
fn an_unreadable_table_fails_the_open_and_loses_nothing() {
    let (mut disk, offset) = hiding();
    let written = disk.written_bytes;
    disk.unreadable.push(offset..offset + 512);
    let mut h = Harness::start(disk, 1, 1);
    h.settle();
    assert!(h.open_failed.is_some() && h.disk.written_bytes == written);
    h.disk.unreadable.clear();
    assert_hidden(h.disk);
}

#[test]
fn a_migration_lifts_the_limit_of_format_2() {
    let mut h = fresh(8 << 20, FORMAT_2_SEED);
    let mut taken = 0;
    while h.call(scattered(taken)).is_ok() {
        taken += 1;
    }
    h.idle();
    assert_eq!((taken, h.store.stats().format), (818, 2));
    assert_eq!(h.call(scattered(taken)), Err(StoreError::NoSpace));
    h.store.allow_format_3();
    h.tick();
    h.settle();
    send(&mut h, (taken..5000).map(scattered));
    h.idle();
    assert_eq!(after_power_cut(&h).store.stats().tombstones, 5000);
}
