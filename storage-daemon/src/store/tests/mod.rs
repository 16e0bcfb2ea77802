//! Tests that reach into a store's parts; what its requests do is tested from outside, in `tests/`.
#![expect(clippy::unwrap_used, reason = "tests")]

mod filling;
mod homes;
mod listings;
mod looks;
mod queue;
mod slices;
mod strides;

use std::time::Duration;

use ashlar_platform::sim::{DiskFaults, PowerCut, Rng, SimDisk, SimDiskConfig};
use ashlar_proto::descriptor::Parent;
use ashlar_proto::ids::{
    BLOCK_SIZE, BlockRange, ChunkIndex, ClusterId, DiskId, Epoch, Incarnation, SnapshotNumber,
    Version,
};
use ashlar_proto::layers::LayerList;
use ashlar_proto::wire::{self, BlockState};
use bytes::Bytes;

use super::index::PageKey;
use super::index::replica::Replica;
use super::index::sector_cache::SectorCache;
use super::space::allocator::Allocator;
use super::*;
use crate::format::{PAGE_SECTOR_BYTES, RecordKind, ReplicaHeader, SUPERBLOCK_OFFSETS};
use crate::store::index::Slot;

const DISK_BYTES: u64 = 64 << 20;
const VOLUME: VolumeId = VolumeId([7; 16]);
/// Of a block each, in [`Rig::crowd`].
const WRITES: u32 = 300;
/// It has no room for them.
const SMALL_LOG: u64 = 512 << 10;

/// A store with a replica, and its disk.
struct Rig {
    store: Store,
    disk: SimDisk,
    now: Time,
    replies: Vec<Result<StoreReply, StoreError>>,
    poisoned: bool,
}

impl Rig {
    fn new() -> Self {
        Self::formatted(DISK_BYTES, None, None)
    }

    fn formatted(size_bytes: u64, log_bytes: Option<u64>, replica_slots: Option<u32>) -> Self {
        let mut disk = SimDisk::new(SimDiskConfig::with_size(size_bytes), Rng::new(1));
        let plan = Store::format_plan(&FormatOptions {
            cluster: ClusterId([1; 16]),
            disk: DiskId([2; 16]),
            size_bytes,
            incarnation: Incarnation(1),
            log_bytes,
            replica_slots,
        });
        for (offset, data) in &plan.unwrap() {
            disk.poke(*offset, data);
        }
        let now = Time(1_000_000_000);
        let mut rig = Self {
            store: Store::open(StoreConfig::default(), size_bytes, [3; 16], now),
            disk,
            now,
            replies: Vec::new(),
            poisoned: false,
        };
        rig.settle();
        let create = StoreRequest::PutFence {
            volume: VOLUME,
            epoch: Epoch(1),
            create: true,
            rebuild_epoch: Epoch(0),
            link: None,
        };
        rig.call(create).unwrap();
        rig
    }

    fn step(&mut self, event: StoreEvent) {
        let mut out = Vec::new();
        self.store.step(self.now, event, &mut out);
        for command in out {
            match command {
                StoreCommand::Disk(command) => self.disk.submit(self.now, command),
                StoreCommand::Reply { result, .. } => self.replies.push(result),
                StoreCommand::Ready(_) | StoreCommand::OpenFailed(_) => {}
                StoreCommand::Poisoned { .. } => self.poisoned = true,
                other => panic!("{other:?}"),
            }
        }
    }

    /// Lets the disk finish what is due next; false if there is nothing.
    fn turn(&mut self) -> bool {
        let Some(at) = self.disk.next_completion() else {
            return false;
        };
        self.now = self.now.max(at);
        let mut done = Vec::new();
        self.disk.poll(self.now, &mut done);
        for completion in done {
            self.step(StoreEvent::Disk(completion));
        }
        self.step(StoreEvent::Tick);
        true
    }

    /// Lets the disk finish everything that it was asked.
    fn settle(&mut self) {
        self.step(StoreEvent::Tick);
        for _ in 0..10_000 {
            if !self.turn() {
                assert!(!self.poisoned, "the disk failed");
                return;
            }
        }
        panic!("the store never comes to rest");
    }

    fn call(&mut self, request: StoreRequest) -> Result<StoreReply, StoreError> {
        self.step(StoreEvent::Request { tag: 1, request });
        self.settle();
        self.replies.pop().unwrap()
    }

    /// Lets write-back empty the log.
    fn go_home(&mut self) {
        for _ in 0..100 {
            if self.store.contents.index.pages.len() == 0 {
                return;
            }
            self.now = self.now.after(Duration::from_secs(3));
            self.settle();
        }
        panic!("the log is never empty");
    }

    /// Lets time pass, little by little, until something is so.
    fn until(&mut self, so: impl Fn(&Store) -> bool) {
        for _ in 0..1000 {
            if so(&self.store) {
                return;
            }
            self.now = self.now.after(Duration::from_millis(10));
            self.settle();
        }
        panic!("it never is");
    }

    /// Writes blocks of the first chunk.
    fn write(&mut self, first: u32, count: u32, sequence: u64) {
        self.write_layer(first, count, sequence, 0);
    }

    fn write_layer(&mut self, first: u32, count: u32, sequence: u64, layer: u32) {
        self.call(write_of(first, count, sequence, layer)).unwrap();
    }

    /// All slots have a replica whose watermark is to be logged, and clients write more than a small log has room for.
    fn crowd(&mut self) {
        for slot in self.store.contents.index.slots().skip(1) {
            let header = ReplicaHeader {
                replica: u64::from(slot.number()) + 1,
                volume: VolumeId(u128::from(slot.number()).to_le_bytes()),
                ..ReplicaHeader::default()
            };
            let mut replica = Replica::new(slot, header);
            replica.watermark_dirty = true;
            self.store.contents.index.add(replica);
        }
        for block in 0..WRITES {
            let request = write_of(block, 1, u64::from(block) + 1, 0);
            self.step(StoreEvent::Request { tag: 1, request });
        }
    }

    /// A bit of a page's sector changes.
    fn rot_sector(&mut self, page: u32) {
        let at =
            self.store.device.geometry.sectors_offset + u64::from(page) * PAGE_SECTOR_BYTES as u64;
        self.disk.flip_bit(at + 100, 0);
    }

    /// Fills the first chunk: 64 pages, whose sectors are in eight blocks.
    fn fill(&mut self) {
        for first in [0, 256, 512, 768] {
            self.write(first, 256, 1);
        }
        self.go_home();
    }
}

/// A write to the first chunk.
fn write_of(first: u32, count: u32, sequence: u64, layer: u32) -> StoreRequest {
    let data = Bytes::from(vec![sequence as u8; count as usize * BLOCK_SIZE]);
    let checksum = crc32c::crc32c(&data[..BLOCK_SIZE]);
    let write = wire::Write {
        range: BlockRange::new(ChunkIndex(0), first, count).unwrap(),
        snapshot: SnapshotNumber(layer),
        version: Version::new(1, sequence),
        durable: false,
        checksums: std::iter::repeat_n(checksum, count as usize).collect(),
        data: [data].into_iter().collect(),
    };
    StoreRequest::Write {
        volume: VOLUME,
        write,
        client: true,
    }
}

fn read(first: u32, count: u32) -> StoreRequest {
    read_of(VOLUME, first, count)
}

fn read_of(volume: VolumeId, first: u32, count: u32) -> StoreRequest {
    StoreRequest::Read {
        volume,
        read: wire::Read {
            range: BlockRange::new(ChunkIndex(0), first, count).unwrap(),
            snapshot: SnapshotNumber::HEAD,
            exact_layer: false,
        },
    }
}

/// Snapshot 1 was taken, and is there or was deleted: then layers 0 and 1 are one.
fn snapshot_taken(deleted: bool) -> StoreRequest {
    let taken = SnapshotNumber(1);
    let layers = LayerList {
        revision: 1,
        settled: taken,
        live: if deleted { Vec::new() } else { vec![taken] },
    };
    StoreRequest::PutLayers {
        volume: VOLUME,
        layers,
    }
}

fn merged(store: &Store) -> bool {
    store.replica(VOLUME).unwrap().garbage_left == 0
}

fn states(reply: Result<StoreReply, StoreError>) -> Vec<BlockState> {
    match reply {
        Ok(StoreReply::Read(r)) => r.blocks.iter().map(|b| b.state).collect(),
        other => panic!("{other:?}"),
    }
}

const UNREADABLE: DiskFaults = DiskFaults {
    read_errors: DiskFaults::ALWAYS,
    ..DiskFaults::NONE
};

#[test]
fn a_request_that_needs_more_sectors_than_there_is_room_for_is_answered() {
    let mut rig = Rig::new();
    rig.fill();
    rig.store.contents.cache = SectorCache::tiny(4);
    let digest = wire::Digest {
        chunk: ChunkIndex(0),
        from: wire::Cursor::default(),
    };
    match rig.call(StoreRequest::Digest {
        volume: VOLUME,
        digest,
    }) {
        Ok(StoreReply::Entries(list)) => assert_eq!(list.entries.len(), 1024),
        other => panic!("{other:?}"),
    }
}

#[test]
fn sectors_that_cannot_be_read_are_tried_again() {
    let mut rig = Rig::new();
    rig.fill();
    rig.store.contents.cache = SectorCache::new(0);
    rig.disk.set_faults(UNREADABLE);
    let request = read(0, 1);
    rig.step(StoreEvent::Request { tag: 1, request });
    while rig.store.device.stats.read_errors == 0 {
        assert!(rig.turn());
    }
    rig.disk.set_faults(DiskFaults::NONE);
    rig.settle();
    assert_eq!(states(rig.replies.pop().unwrap()), [BlockState::Data]);
}

/// Full pages, one of whose sectors could not be read a moment ago.
fn after_a_failed_read() -> Rig {
    let mut rig = Rig::new();
    rig.fill();
    rig.store.contents.cache = SectorCache::new(0);
    rig.disk.set_faults(UNREADABLE);
    assert_eq!(states(rig.call(read(0, 1))), [BlockState::Bad]);
    rig.disk.set_faults(DiskFaults::NONE);
    rig
}

#[test]
fn sectors_that_could_not_be_read_are_not_overwritten_without_another_look() {
    let mut rig = after_a_failed_read();
    rig.write(0, 1, 2);
    rig.go_home();
    // Those of its page, and of its page's neighbours.
    assert_eq!(states(rig.call(read(0, 128))), [BlockState::Data; 128]);
}

#[test]
fn layers_are_not_merged_by_sectors_that_could_not_be_read_once() {
    let mut rig = after_a_failed_read();
    rig.write_layer(0, 12, 2, 1);
    rig.call(snapshot_taken(true)).unwrap();
    rig.until(merged);
    assert_eq!(states(rig.call(read(0, 128))), [BlockState::Data; 128]);
}

/// What is rotten and of no known version hides what older layers have, and has to be merged before them.
#[test]
fn merging_does_not_bring_back_what_a_rotten_page_hides() {
    let mut rig = Rig::new();
    // The first page in the lowest and in the highest layer; that between them has another one.
    rig.write_layer(0, 16, 1, 3);
    rig.write_layer(16, 16, 2, 4);
    rig.write_layer(0, 16, 3, 5);
    rig.go_home();
    let key = PageKey {
        slot: Slot::FIRST,
        chunk: 0,
        layer: 5,
        page: 0,
    };
    let corrupt = rig
        .store
        .contents
        .index
        .by_slot(Slot::FIRST)
        .unwrap()
        .home(key)
        .unwrap();
    rig.rot_sector(corrupt);
    rig.store.contents.cache = SectorCache::new(0);

    rig.write_layer(3, 1, 4, 5);
    let layers = LayerList {
        revision: 1,
        settled: SnapshotNumber(6),
        live: Vec::new(),
    };
    let volume = VOLUME;
    rig.call(StoreRequest::PutLayers { volume, layers })
        .unwrap();
    rig.until(merged);
    let mut expected = [BlockState::Bad; 16];
    expected[3] = BlockState::Data;
    assert_eq!(states(rig.call(read(0, 16))), expected);
}

#[test]
fn write_back_reads_again_what_it_could_not_read_for_a_moment() {
    let mut rig = Rig::new();
    rig.write(0, 1, 1);
    rig.disk.set_faults(UNREADABLE);
    // The log, and twice the sectors of the page to be.
    rig.until(|store| store.device.stats.read_errors >= 3);
    rig.disk.set_faults(DiskFaults::NONE);
    rig.go_home();
    assert_eq!(states(rig.call(read(0, 1))), [BlockState::Data]);
}

#[test]
fn merging_reads_again_what_it_could_not_read_for_a_moment() {
    let mut rig = Rig::new();
    rig.write(0, 16, 1);
    rig.write_layer(3, 4, 2, 1);
    rig.go_home();
    rig.disk.set_faults(UNREADABLE);
    rig.call(snapshot_taken(true)).unwrap();
    // Four blocks together, and then each of them.
    rig.until(|store| store.device.stats.read_errors >= 5);
    rig.disk.set_faults(DiskFaults::NONE);
    rig.until(merged);
    assert_eq!(states(rig.call(read(0, 16))), [BlockState::Data; 16]);
}

#[test]
fn flattening_reads_again_what_it_could_not_read_for_a_moment() {
    let mut rig = Rig::new();
    rig.write(0, 16, 1);
    rig.go_home();
    rig.call(snapshot_taken(false)).unwrap();
    let volume = VolumeId([8; 16]);
    let parent = Parent {
        volume: VOLUME,
        number: SnapshotNumber(1),
    };
    let clone = StoreRequest::PutFence {
        volume,
        epoch: Epoch(1),
        create: true,
        rebuild_epoch: Epoch(0),
        link: Some(wire::FenceLink {
            parent,
            required: true,
            whole: true,
            floor: Default::default(),
        }),
    };
    rig.call(clone).unwrap();
    rig.disk.set_faults(UNREADABLE);
    let asked = true;
    rig.call(StoreRequest::Flatten { volume, asked }).unwrap();
    rig.until(|store| store.device.stats.read_errors >= 17);
    rig.disk.set_faults(DiskFaults::NONE);
    rig.until(|store| store.device.stats.flattened_pages > 0);
    assert_eq!(
        states(rig.call(read_of(volume, 0, 16))),
        [BlockState::Data; 16]
    );
    rig.until(|store| !store.replica(volume).unwrap().linked);
    assert!(
        !rig.store.jobs.flattener.has_work(),
        "every event would look for more"
    );
}

#[test]
fn a_disk_that_cannot_be_read_for_a_moment_opens_undamaged() {
    let mut rig = Rig::new();
    rig.fill();
    rig.disk.set_faults(UNREADABLE);
    rig.store = Store::open(StoreConfig::default(), DISK_BYTES, [3; 16], rig.now);
    rig.settle();
    rig.disk.set_faults(DiskFaults::NONE);
    rig.until(Store::is_ready);
    assert!(!rig.store.identity().unwrap().damaged);
}

/// What is left as it was is damage again at the next opening, or a page comes back to whom it belonged before.
#[test]
fn an_opening_mends_more_sectors_than_there_is_room_for() {
    let mut rig = Rig::new();
    rig.fill();
    for page in (0..64).step_by(8) {
        rig.rot_sector(page);
    }
    for damaged in [true, false] {
        rig.store = Store::open(StoreConfig::default(), DISK_BYTES, [3; 16], rig.now);
        rig.store.contents.cache = SectorCache::tiny(4);
        rig.settle();
        assert_eq!(rig.store.identity().unwrap().damaged, damaged);
    }
}

/// Those of seven good pages are written with a rotten one, after so much that cannot be read at all that nothing else is tried again.
#[test]
fn an_opening_keeps_sectors_that_it_cannot_read_again_for_a_moment() {
    let mut rig = Rig::new();
    rig.fill();
    rig.rot_sector(0);
    for page in (64..).step_by(8).take(30) {
        let at = rig.store.device.geometry.sectors_offset + page * PAGE_SECTOR_BYTES as u64;
        rig.disk.make_unreadable(at);
    }
    rig.store = Store::open(StoreConfig::default(), DISK_BYTES, [3; 16], rig.now);
    // The damage is written down before anything is mended.
    while rig.store.device.superblock.damage_incarnation == Incarnation(0) {
        assert!(matches!(rig.store.phase, Phase::Recovering(_)));
        if !rig.turn() {
            rig.now = rig.now.after(Duration::from_millis(10));
            rig.step(StoreEvent::Tick);
        }
    }
    rig.disk.set_faults(UNREADABLE);
    rig.settle();
    rig.disk.set_faults(DiskFaults::NONE);
    rig.until(Store::is_ready);
    let mut expected = [BlockState::Data; 128];
    expected[..16].fill(BlockState::Absent);
    assert_eq!(states(rig.call(read(0, 128))), expected);
}

/// A batch with data can be the one that tells that those before it may be written back. If its data rots, it alone is lost.
#[test]
fn a_rotten_batch_does_not_cost_what_was_written_back_on_its_word() {
    let mut rig = Rig::new();
    // Five fresh pages, and more blocks to be changed in them than are written at once: their sectors come later.
    rig.write(0, 80, 1);
    for block in (1..80).step_by(2) {
        rig.write(block, 1, 2);
    }
    let flush = StoreRequest::Flush {
        volume: VOLUME,
        watermark: Version::ZERO,
        forget_below: Version::ZERO,
    };
    rig.call(flush).unwrap();
    // The next write begins write-back, and goes out with its marker.
    rig.store.device.config.write_back_percent = 0;
    let request = write_of(200, 1, 3, 0);
    rig.step(StoreEvent::Request { tag: 1, request });
    rig.step(StoreEvent::Tick);
    let batch = rig.store.contents.wal.batches().back().unwrap();
    assert_eq!(batch.data_blocks, 1);
    let corrupt = rig.store.device.geometry.log_offset + batch.data_offset(0);
    let mut cuts = 0;
    while rig.store.write_back.progress().is_some() {
        let mut disk = rig.disk.clone();
        disk.power_cut(PowerCut::KeepCompleted);
        disk.flip_bit(corrupt, 0);
        let mut after = Rig {
            store: Store::open(StoreConfig::default(), DISK_BYTES, [4; 16], rig.now),
            disk,
            now: rig.now,
            replies: Vec::new(),
            poisoned: false,
        };
        after.settle();
        assert_eq!(states(after.call(read(0, 80))), [BlockState::Data; 80]);
        cuts += 1;
        assert!(rig.turn());
    }
    assert!(cuts > 30);
}

/// Pages beyond the mark would be handed out again, with what they hold.
#[test]
fn a_disk_whose_log_names_pages_beyond_the_high_water_mark_is_refused() {
    let mut rig = Rig::new();
    rig.write(0, 16, 1);
    let mut records = rig
        .store
        .contents
        .wal
        .batches()
        .iter()
        .flat_map(|b| &b.records);
    assert!(records.any(|r| matches!(r.kind, RecordKind::Redirect { .. })));
    let mut superblock = rig.store.device.superblock.clone();
    superblock.durable_sequence = rig.store.contents.wal.batches().back().unwrap().sequence;
    superblock.page_high_water = 0;
    for offset in SUPERBLOCK_OFFSETS {
        let mut block = rig.disk.peek(offset, BLOCK_SIZE).to_vec();
        block[..512].copy_from_slice(&superblock.encode());
        rig.disk.poke(offset, &Bytes::from(block));
    }
    rig.store = Store::open(StoreConfig::default(), DISK_BYTES, [4; 16], rig.now);
    rig.settle();
    let refused = matches!(rig.store.phase, Phase::Failed(StoreError::Damaged(_)));
    assert!(refused);
}

/// Two would write to one page, and it would be given back twice.
#[test]
fn a_disk_whose_log_gives_a_page_to_two_is_refused() {
    for at_home in [false, true] {
        let mut rig = Rig::new();
        rig.write(0, 16, 1);
        let mut records = rig
            .store
            .contents
            .wal
            .batches()
            .iter()
            .flat_map(|b| &b.records);
        let fresh = records.find(|r| matches!(r.kind, RecordKind::Redirect { .. }));
        let mut forged = fresh.unwrap().clone();
        forged.range.first = 16;
        if at_home {
            rig.go_home();
        }
        rig.store.contents.wal.push(forged);
        rig.settle();
        rig.store = Store::open(StoreConfig::default(), DISK_BYTES, [3; 16], rig.now);
        rig.settle();
        let refused = matches!(rig.store.phase, Phase::Failed(StoreError::Damaged(_)));
        assert!(refused, "{at_home}");
    }
}

#[test]
fn write_back_refills_its_queue_in_batches() {
    let mut rig = Rig::new();
    rig.fill();
    for page in 0..64 {
        rig.write(page * 16, 1, 2);
    }
    rig.now = rig.now.after(Duration::from_secs(3));
    rig.step(StoreEvent::Tick);
    let mut depths = Vec::new();
    while rig.turn() {
        depths.push(rig.disk.in_flight());
    }
    let refills = depths.iter().filter(|depth| **depth >= 16).count();
    assert!((2..=5).contains(&refills), "{depths:?}");
}

/// Clients that read wait behind all that it has given to the device.
#[test]
fn write_back_hurries_only_as_the_log_fills() {
    let mut rig = Rig::new();
    let bytes = rig.store.contents.wal.bytes;
    let mut most = |used| {
        rig.store.contents.wal.set_used(used);
        writeback::policy::queue_depth(
            rig.store.load(),
            &rig.store.device.config,
            &rig.store.contents.wal,
        )
    };
    let eighths = [0, 4, 5, 6, 8].map(|eighths| most(bytes / 8 * eighths));
    assert_eq!(eighths, [4, 4, 18, 32, 32]);
}

/// Write-back logs the watermarks of all replicas again at once, also when clients have filled the log.
#[test]
fn a_small_log_that_was_asked_for_has_room_for_thousands_of_replicas() {
    let mut rig = Rig::formatted(512 << 20, Some(SMALL_LOG), Some(2048));
    rig.crowd();
    rig.settle();
    rig.go_home();
    assert_eq!(rig.replies.len(), WRITES as usize);
    assert!(rig.replies.iter().all(Result::is_ok));
}

#[test]
fn a_log_that_has_no_room_for_its_replicas_ends_its_disk_alone() {
    let mut rig = Rig::formatted(512 << 20, Some(SMALL_LOG), Some(2048));
    // As it was once made if somebody asked for it.
    rig.store.device.geometry.log_bytes = SMALL_LOG;
    (rig.store.contents.wal.bytes, rig.store.contents.wal.reserve) = (SMALL_LOG, SMALL_LOG / 4);
    rig.crowd();
    while rig.turn() {}
    assert!(rig.poisoned);
    assert_eq!(rig.replies.len(), WRITES as usize);
    assert_eq!(rig.replies.last(), Some(&Err(StoreError::DiskFailed)));
}

#[test]
fn a_violated_invariant_fails_the_store_before_it_writes() {
    let mut rig = Rig::new();
    let request = write_of(0, 1, 1, 0);
    rig.step(StoreEvent::Request { tag: 1, request });
    ashlar_platform::invariant::as_in_release(|| {
        // The write has made one reservation.
        rig.store.contents.allocator.unreserve();
        rig.store.contents.allocator.unreserve();
        rig.step(StoreEvent::Tick);
    });
    assert!(rig.poisoned);
    assert_eq!(rig.disk.in_flight(), 0);
    assert_eq!(rig.replies, [Err(StoreError::DiskFailed)]);
}
