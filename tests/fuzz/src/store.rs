//! A store on a small disk in memory whose bytes the fuzzer overwrites: it opens or refuses, and what it says is right.
//!
//! An input: a byte that chooses the image (bits 0 and 1, or bits 0 and 7 for format 2), whether checksums are made right again (bit 2, and bit 3 for the
//! chain of the log), and what is done after opening (bits 4 to 6); then patches: region, index, offset (16 bits), length,
//! bytes. In format 2, bit 1 grows the device, and bit 3 also covers the checkpoint's chain.
//!
//! Invariants of the disk: commands complete at once and in order; what was written is there.

use std::sync::OnceLock;
use std::time::Duration;

use ashlar_platform::clock::Time;
use ashlar_platform::disk::{DiskCommand, DiskCompletion};
use ashlar_proto::descriptor::Parent;
use ashlar_proto::ids::{
    BLOCK_SIZE, BLOCKS_PER_CHUNK, BlockRange, ChunkIndex, ClusterId, DiskId, Epoch, Incarnation,
    PAGE_SIZE, SnapshotNumber, Version, VolumeId,
};
use ashlar_proto::layers::LayerList;
use ashlar_proto::wire::{self, BlockState};
use bytes::Bytes;
use storage_daemon::check::check_image;
use storage_daemon::format::{
    FRAME_HEADER_BYTES, Geometry, PAGE_SECTOR_BYTES, SLOT_BYTES, SUPERBLOCK_OFFSETS, Superblock,
    salt_of,
};
use storage_daemon::store::{
    FormatOptions, Store, StoreCommand, StoreConfig, StoreError, StoreEvent, StoreReply,
    StoreRequest,
};

use crate::{put, seal};

/// Bytes of the disk: a few dozen pages.
const SIZE: u64 = 3 << 20;
const LOG: u64 = 256 << 10;
const SLOTS: u32 = 3;
/// Who the disk is.
pub const DISK: DiskId = DiskId([2; 16]);
/// Completions after which a store that still works does so without end.
const STEPS_MAX: u32 = 50_000;
/// Volumes of the images.
pub const VOLUMES: [VolumeId; 2] = [VolumeId([7; 16]), VolumeId([8; 16])];

fn options() -> FormatOptions {
    FormatOptions {
        cluster: ClusterId([1; 16]),
        disk: DISK,
        size_bytes: SIZE,
        incarnation: Incarnation(100),
        log_bytes: Some(LOG),
        replica_slots: Some(SLOTS),
    }
}

fn config() -> StoreConfig {
    StoreConfig {
        cache_bytes: 1 << 20,
        batches_in_flight_max: 3,
        write_back_burst_bytes: 64 << 10,
        write_back_slice_pages: 1,
        write_back_percent: 30,
        discard_after: Some(Duration::from_micros(50)),
        ..StoreConfig::default()
    }
}

/// A store over bytes.
struct Opened {
    store: Store,
    image: Vec<u8>,
    now: Time,
    waiting: Vec<DiskCommand>,
    reply: Option<Result<StoreReply, StoreError>>,
    ready: bool,
    refused: Option<StoreError>,
    steps: u32,
}

impl Opened {
    fn open(image: Vec<u8>, boot: u8) -> Self {
        let now = Time(1_000_000);
        let store = Store::open(config(), image.len() as u64, [boot; 16], now);
        let mut opened = Self {
            store,
            image,
            now,
            waiting: Vec::new(),
            reply: None,
            ready: false,
            refused: None,
            steps: 0,
        };
        opened.step(StoreEvent::Tick);
        opened.settle();
        opened
    }

    fn step(&mut self, event: StoreEvent) {
        let mut out = Vec::new();
        self.store.step(self.now, event, &mut out);
        for command in out {
            match command {
                StoreCommand::Disk(command) => self.waiting.push(command),
                StoreCommand::Reply { result, .. } => {
                    assert!(self.reply.replace(result).is_none(), "answered twice");
                }
                StoreCommand::Ready(_) => self.ready = true,
                StoreCommand::OpenFailed(error) => self.refused = Some(error),
                StoreCommand::Poisoned { message, .. } => {
                    panic!("poisoned, and the disk did not fail: {message}")
                }
                StoreCommand::BadBlock { .. } | StoreCommand::Closed => {}
            }
        }
    }

    fn carry_out(&mut self, command: DiskCommand) -> DiskCompletion {
        let size = self.image.len() as u64;
        let on_disk = |offset: u64, length: usize| {
            let end = offset.checked_add(length as u64).expect("an end");
            assert!(end <= size, "{offset}+{length} is beyond the disk");
            offset as usize..end as usize
        };
        let (token, bytes) = match command {
            DiskCommand::Read {
                token,
                offset,
                length,
            } => {
                let range = on_disk(offset, length);
                (token, Bytes::copy_from_slice(&self.image[range]))
            }
            DiskCommand::Write {
                token,
                offset,
                data,
                ..
            } => {
                let bytes = data.concat();
                assert!(offset % 512 == 0 && bytes.len() % 512 == 0, "aligned");
                let range = on_disk(offset, bytes.len());
                self.image[range].copy_from_slice(&bytes);
                (token, Bytes::new())
            }
            DiskCommand::Sync { token } => (token, Bytes::new()),
            DiskCommand::Discard {
                token,
                offset,
                length,
            } => {
                self.image[on_disk(offset, length as usize)].fill(0xdb);
                (token, Bytes::new())
            }
        };
        DiskCompletion {
            token,
            result: Ok(bytes),
        }
    }

    fn settle(&mut self) {
        while !self.waiting.is_empty() {
            self.steps += 1;
            assert!(self.steps < STEPS_MAX, "the store never comes to rest");
            let command = self.waiting.remove(0);
            let completion = self.carry_out(command);
            self.now = Time(self.now.0 + 10_000);
            self.step(StoreEvent::Disk(completion));
            self.step(StoreEvent::Tick);
        }
    }

    /// Lets time pass until nothing is due any more, or for so many deadlines.
    fn idle(&mut self, deadlines: u32) {
        for _ in 0..deadlines {
            self.settle();
            let Some(deadline) = self.store.next_deadline() else {
                return;
            };
            self.now = self.now.max(deadline);
            self.step(StoreEvent::Tick);
        }
        self.settle();
    }

    fn call(&mut self, request: StoreRequest) -> Result<StoreReply, StoreError> {
        self.reply = None;
        self.step(StoreEvent::Request { tag: 1, request });
        self.step(StoreEvent::Tick);
        self.settle();
        // What waits for room may wait for time to pass.
        if self.reply.is_none() {
            self.idle(64);
        }
        self.reply.take().expect("every request is answered")
    }

    fn fence(&mut self, volume: VolumeId, link: Option<wire::FenceLink>) {
        let fence = StoreRequest::PutFence {
            volume,
            epoch: Epoch(1),
            create: true,
            rebuild_epoch: Epoch(0),
            link,
        };
        self.call(fence).expect("a replica");
    }

    fn write(&mut self, volume: VolumeId, at: (u32, u32, u32), sequence: u64, layer: u32) {
        let write = write_of(at, Version::new(1, sequence), layer);
        let client = true;
        let _ = self.call(StoreRequest::Write {
            volume,
            write,
            client,
        });
    }

    fn flush(&mut self, volume: VolumeId, sequence: u64) {
        let watermark = Version::new(1, sequence);
        let forget_below = Version::new(1, sequence / 2);
        let _ = self.call(StoreRequest::Flush {
            volume,
            watermark,
            forget_below,
        });
    }

    /// Reads everything of a volume: whatever is said to be data has the checksum that is told with it.
    fn read_all(&mut self, volume: VolumeId, snapshot: u32) -> Vec<(BlockState, Version, u32)> {
        let mut found = Vec::new();
        for (chunk, blocks) in [(0, 64), (1, 32)] {
            for first in (0..blocks).step_by(32) {
                let range = BlockRange::new(ChunkIndex(chunk), first, 32).expect("a range");
                let snapshot = SnapshotNumber(snapshot);
                let read = wire::Read {
                    range,
                    snapshot,
                    exact_layer: false,
                };
                let Ok(StoreReply::Read(reply)) = self.call(StoreRequest::Read { volume, read })
                else {
                    continue;
                };
                let data = reply.data.concat();
                let mut blocks = data.as_chunks::<BLOCK_SIZE>().0.iter();
                for info in &reply.blocks {
                    if info.state == BlockState::Data {
                        let block = blocks.next().expect("the data of a block");
                        assert_eq!(crc32c::crc32c(block), info.checksum, "a wrong block");
                    }
                    found.push((info.state, info.version, info.checksum));
                }
                assert!(blocks.next().is_none(), "data of no block");
            }
        }
        found
    }
}

fn write_of((chunk, first, count): (u32, u32, u32), version: Version, layer: u32) -> wire::Write {
    let block = |b: u32| {
        let seed = (chunk << 16 ^ b << 8) as u8 ^ version.sequence.0 as u8;
        (0..BLOCK_SIZE)
            .map(move |i| seed.wrapping_add((i / 7) as u8))
            .collect::<Vec<u8>>()
    };
    let blocks: Vec<Vec<u8>> = (first..first + count).map(block).collect();
    wire::Write {
        range: BlockRange::new(ChunkIndex(chunk), first, count).expect("a range"),
        snapshot: SnapshotNumber(layer),
        version,
        durable: false,
        checksums: blocks.iter().map(|b| crc32c::crc32c(b)).collect(),
        data: [Bytes::from(blocks.concat())].into_iter().collect(),
    }
}

fn formatted() -> Vec<u8> {
    let mut image = vec![0; SIZE as usize];
    for (offset, bytes) in Store::format_plan(&options()).expect("a plan") {
        put(&mut image, offset as usize, &bytes);
    }
    image
}

/// Homes, redirected pages, a trim, and a log that is not written back.
fn filled() -> Vec<u8> {
    let mut opened = Opened::open(formatted(), 1);
    let volume = VOLUMES[0];
    opened.fence(volume, None);
    opened.write(volume, (0, 0, 20), 1, 0);
    opened.write(volume, (1, 16, 16), 2, 0);
    opened.flush(volume, 2);
    opened.idle(64);
    opened.write(volume, (0, 4, 4), 3, 0);
    let trim = wire::Trim {
        range: BlockRange::new(ChunkIndex(0), 10, 6).expect("a range"),
        snapshot: SnapshotNumber(0),
        version: Version::new(1, 4),
        durable: false,
    };
    let client = true;
    let _ = opened.call(StoreRequest::Trim {
        volume,
        trim,
        client,
    });
    opened.write(volume, (0, 32, 16), 5, 0);
    opened.flush(volume, 5);
    opened.write(volume, (0, 40, 2), 6, 0);
    opened.image
}

fn list(revision: u64, settled: u32, live: &[u32]) -> LayerList {
    LayerList {
        revision,
        settled: SnapshotNumber(settled),
        live: live.iter().copied().map(SnapshotNumber).collect(),
    }
}

/// Two snapshots, of which one is deleted again, and a clone of the other.
fn layered() -> Vec<u8> {
    let mut opened = Opened::open(filled(), 2);
    let [volume, clone] = VOLUMES;
    for (revision, layer) in [(1, 1), (2, 2)] {
        let live: Vec<u32> = (1..=layer).collect();
        let layers = list(revision, layer, &live);
        let _ = opened.call(StoreRequest::PutLayers { volume, layers });
        opened.write(volume, (0, 2 * layer, 3), 6 + u64::from(layer), layer);
        opened.flush(volume, 6 + u64::from(layer));
    }
    let parent = Parent {
        volume,
        number: SnapshotNumber(2),
    };
    opened.fence(
        clone,
        Some(wire::FenceLink {
            parent,
            required: true,
            whole: true,
            floor: Default::default(),
        }),
    );
    opened.write(clone, (0, 1, 2), 9, 2);
    opened.flush(clone, 9);
    let layers = list(3, 2, &[2]);
    let _ = opened.call(StoreRequest::PutLayers { volume, layers });
    opened.image
}

fn closed() -> Vec<u8> {
    let mut opened = Opened::open(layered(), 3);
    opened.idle(64);
    let _ = opened.call(StoreRequest::Shutdown);
    opened.image
}

/// Format 2 with packs, chunk trims and a checkpoint: at rest, or in the middle of write-back.
fn migrated(is_interrupted: bool) -> Vec<u8> {
    let mut opened = Opened::open(closed(), 3);
    opened.store.allow_format_2();
    let volume = VOLUMES[0];
    for chunk in 2..5 {
        let range = BlockRange::new(ChunkIndex(chunk), 0, BLOCKS_PER_CHUNK).expect("a range");
        let trim = wire::Trim {
            range,
            snapshot: SnapshotNumber(2),
            version: Version::new(1, 10 + u64::from(chunk)),
            durable: false,
        };
        let _ = opened.call(StoreRequest::Trim {
            volume,
            trim,
            client: true,
        });
    }
    opened.write(volume, (0, 31, 2), 20, 2);
    opened.idle(64);
    opened.write(volume, (0, 32, 2), 21, 2);
    let root = |image: &[u8]| {
        Superblock::decode(image)
            .ok()
            .and_then(|s| s.checkpoint)
            .expect("a checkpoint")
    };
    opened.now = opened.now.after(config().idle_write_back);
    while root(&opened.image).intent_frames == 0 && is_interrupted {
        opened.step(StoreEvent::Tick);
        if let Some(command) = opened.waiting.pop() {
            let completion = opened.carry_out(command);
            opened.step(StoreEvent::Disk(completion));
        }
    }
    opened.image
}

/// A disk with a volume, a snapshot of it and a copy of that, closed in good order.
pub fn disk() -> &'static [u8] {
    &images()[3]
}

fn images() -> &'static [Vec<u8>; 6] {
    static IMAGES: OnceLock<[Vec<u8>; 6]> = OnceLock::new();
    IMAGES.get_or_init(|| {
        [
            formatted(),
            filled(),
            layered(),
            closed(),
            migrated(false),
            migrated(true),
        ]
    })
}

fn geometry() -> Geometry {
    Geometry::plan(SIZE, Some(LOG), Some(SLOTS)).expect("a geometry")
}

/// Where a region's piece is: its first byte, and how long it is.
fn region(g: &Geometry, region: u8, index: u8) -> (usize, usize) {
    let index = usize::from(index);
    let at = |base: u64, count: usize, bytes: usize| (base as usize + index % count * bytes, bytes);
    match region % 8 {
        0 => (SUPERBLOCK_OFFSETS[index % 2] as usize, 512),
        1 => (
            at(g.slots_offset, SLOTS as usize, SLOT_BYTES).0 + 4096 * (index / 8 % 2),
            512,
        ),
        2 => at(g.slots_offset, SLOTS as usize, SLOT_BYTES),
        3 | 4 => at(g.sectors_offset, g.page_count as usize, PAGE_SECTOR_BYTES),
        5 | 6 => at(g.log_offset, g.log_bytes as usize / BLOCK_SIZE, BLOCK_SIZE),
        _ => at(g.pages_offset, g.page_count as usize, PAGE_SIZE),
    }
}

fn patch(image: &mut [u8], mut patches: &[u8]) {
    let g = geometry();
    while let [kind, index, low, high, length, rest @ ..] = patches {
        let (value, rest) = rest.split_at(usize::from(*length).min(rest.len()));
        let (start, bytes) = region(&g, *kind, *index);
        let at = start + usize::from(u16::from_le_bytes([*low, *high])) % bytes;
        put(image, at, value);
        patches = rest;
    }
}

fn magic(image: &[u8], at: usize, expected: &[u8]) -> bool {
    image.get(at..at + expected.len()) == Some(expected)
}

fn u32_at(image: &[u8], at: usize) -> u32 {
    u32::from_le_bytes([0, 1, 2, 3].map(|i| image[at + i]))
}

/// Corrects the checksums of the frames that a superblock references, and its copy of the last one.
fn reseal_checkpoint(image: &mut [u8], superblock: usize) {
    let g = geometry();
    let mut page = u32_at(image, superblock + 192);
    for index in 0..u32_at(image, superblock + 196).min(g.page_count) {
        let at = g.page_offset(page) as usize;
        if page >= g.page_count || !magic(image, at, b"ACKP") {
            return;
        }
        if index > 0 {
            image.copy_within(superblock + 208..superblock + 212, at + 16);
        }
        let length = (u32_at(image, at + 12) as usize).clamp(FRAME_HEADER_BYTES, PAGE_SIZE);
        seal(&mut image[at..at + length], 8);
        image.copy_within(at + 8..at + 12, superblock + 208);
        page = u32_at(image, at + 20);
    }
}

/// Makes every checksum right, as somebody would who wants to be believed; with `chain`, what a batch says of its predecessor, too.
fn reseal(image: &mut [u8], chain: bool) {
    let g = geometry();
    for at in SUPERBLOCK_OFFSETS {
        if chain {
            reseal_checkpoint(image, at as usize);
        }
        seal(&mut image[at as usize..at as usize + 512], 12);
    }
    for slot in 0..SLOTS as usize {
        for copy in [0, 4096] {
            let at = g.slots_offset as usize + slot * SLOT_BYTES + copy;
            if magic(image, at, b"ARPL") {
                let (area, length) = (
                    usize::from(image[at + 88] & 1),
                    u32_at(image, at + 80) as usize,
                );
                let body = at - copy + 8192 + area * 28 * 1024;
                let sum = crc32c::crc32c(&image[body..body + length.min(28 * 1024)]);
                put(image, at + 84, &sum.to_le_bytes());
                seal(&mut image[at..at + 512], 8);
            }
        }
    }
    for page in 0..g.page_count as usize {
        let at = g.sectors_offset as usize + page * PAGE_SECTOR_BYTES;
        if magic(image, at, b"APGM") || magic(image, at, b"APCK") {
            seal(&mut image[at..at + PAGE_SECTOR_BYTES], 8);
        }
    }
    let (mut at, end) = (g.log_offset as usize, (g.log_offset + g.log_bytes) as usize);
    let salt = salt_of(DISK).to_le_bytes();
    let mut previous: Option<[u8; 4]> = None;
    while at < end {
        let blocks = usize::from(u16::from_le_bytes([image[at + 6], image[at + 7]]));
        let length = blocks * BLOCK_SIZE;
        if !magic(image, at, b"ALOG") || blocks == 0 || at + length > end {
            at += BLOCK_SIZE;
            continue;
        }
        put(image, at + 48, &salt);
        if let (true, Some(previous)) = (chain, previous) {
            put(image, at + 32, &previous);
        }
        seal(&mut image[at..at + length], 8);
        previous = image[at + 8..at + 12].try_into().ok();
        at += length;
    }
}

/// Opens what became of an image, reads, perhaps writes, and opens it again.
pub fn check(input: &[u8]) {
    let [mode, patches @ ..] = input else {
        return;
    };
    let mut image = images()[usize::from(if mode & 128 == 0 {
        mode & 3
    } else {
        4 + (mode & 1)
    })]
    .clone();
    patch(&mut image, patches);
    if mode & 4 != 0 {
        reseal(&mut image, mode & 8 != 0);
    }
    if mode & 130 == 130 {
        image.resize(2 * SIZE as usize, 0);
    }
    // The offline checker must not panic either.
    check_image(&image[..], true);
    let mut opened = Opened::open(image, 4);
    if let Some(error) = &opened.refused {
        assert!(!opened.ready, "{error}");
        return;
    }
    assert!(opened.ready, "neither open nor refused");
    let found = VOLUMES.map(|v| opened.read_all(v, 0));
    for volume in VOLUMES {
        opened.read_all(volume, 1);
    }
    if mode & 16 != 0 {
        for volume in VOLUMES {
            opened.write(volume, (0, 3, 5), 1 << 20, 7);
            opened.write(volume, (1, BLOCKS_PER_CHUNK - 2, 2), (1 << 20) + 1, 7);
            opened.flush(volume, (1 << 20) + 1);
        }
    }
    if mode & 32 != 0 {
        opened.idle(40);
        for volume in VOLUMES {
            opened.read_all(volume, 0);
        }
    }
    if mode & 64 != 0 {
        let _ = opened.call(StoreRequest::Shutdown);
    }
    // What it has once believed it goes on believing, after a kill as after a shutdown.
    let mut again = Opened::open(opened.image, if mode & 64 != 0 { 5 } else { 4 });
    assert!(
        again.ready,
        "it opened once, and not again: {:?}",
        again.refused
    );
    for (volume, before) in VOLUMES.into_iter().zip(found) {
        let after = again.read_all(volume, 0);
        let quiet = mode & 16 == 0;
        for (was, is) in before.iter().zip(&after).filter(|_| quiet) {
            let same = was == is || is.0 == BlockState::Bad || was.0 == BlockState::Bad;
            let forgotten = was.0 != BlockState::Data && is.0 != BlockState::Data;
            assert!(same || forgotten, "{was:?} became {is:?}");
        }
    }
}

/// A patch of one byte in the first checkpoint frame of the format 2 image at rest.
fn frame_patch(offset: u8) -> [u8; 6] {
    [7, u32_at(&images()[4], 192) as u8, offset, 0, 1, 0x7f]
}

/// Inputs that reach deep: each image as it is, each kind of structure hit, with and without right checksums.
pub fn seeds() -> Vec<Vec<u8>> {
    let mut seeds = Vec::new();
    for image in [0, 1, 2, 3, 128, 129, 130, 131] {
        for mode in [0, 16, 32, 64, 112] {
            seeds.push(vec![image | mode]);
        }
    }
    let fields: [(u8, &[u16]); 4] = [
        (
            0,
            &[
                8, 48, 64, 80, 96, 104, 116, 120, 128, 136, 184, 188, 192, 196, 200,
            ],
        ),
        (1, &[16, 24, 48, 56, 64, 80, 88, 89, 92, 96]),
        (3, &[6, 7, 12, 16, 20, 24, 32, 64, 72, 80, 84]),
        (5, &[6, 12, 16, 24, 36, 40, 64, 66, 68, 72, 76, 80, 88, 104]),
    ];
    for (region, offsets) in fields {
        for offset in offsets {
            for (image, mode) in [(1, 4), (2, 12 | 112), (3, 36), (2, 0), (129, 4 | 112)] {
                let [low, high] = offset.to_le_bytes();
                let index = (offset / 8 % 5) as u8;
                seeds.push(vec![image | mode, region, index, low, high, 2, 9, 0]);
            }
        }
    }
    seeds.extend(
        [20, 24, 32, 40, 44, 45]
            .map(|offset| [&[128 | 12 | 112][..], &frame_patch(offset)].concat()),
    );
    // The names that the images use, so that the fuzzer knows their form.
    let image = &images()[2];
    assert!(Superblock::decode(image).is_ok());
    seeds
}

#[test]
fn a_patched_checkpoint_is_accepted_once_resealed() {
    let mut image = images()[4].clone();
    // The frame's sector generation.
    patch(&mut image, &frame_patch(27));
    assert_eq!(check_image(&image[..], false).checkpoint_pages, 0);
    reseal(&mut image, true);
    assert!(check_image(&image[..], false).checkpoint_pages > 0);
}
