//! What the device is asked for when a rebuild brings whole pages.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::ops::Range;
use std::time::Duration;

use ashlar_platform::disk::{DiskCommand, Persistence};
use ashlar_proto::ids::*;
use ashlar_proto::wire::BlockState;
use storage_daemon::format::Geometry;
use storage_daemon::store::*;

use crate::support::*;

const SIZE: u64 = 32 << 20;
const LOG: u64 = 1 << 20;
const VERSION: Version = Version::new(1, 1);

fn fresh() -> (Harness, Geometry) {
    let mut h = Harness::open(TestDisk::formatted(&options(SIZE, LOG)), 1, 1);
    h.create(VOLUME, 1);
    h.idle();
    (h, Geometry::plan(SIZE, Some(LOG), Some(3)).unwrap())
}

/// All of a chunk, as a rebuild brings it.
fn merges(chunk: u32) -> impl Iterator<Item = StoreRequest> {
    let block = move |block: u16| {
        let data = content(chunk, block.into(), VERSION);
        PullBlock {
            snapshot: SnapshotNumber(0),
            block,
            state: BlockState::Data,
            version: VERSION,
            checksum: crc32c::crc32c(&data),
            data: data.into(),
        }
    };
    let firsts = (0..BLOCKS_PER_CHUNK as u16).step_by(64);
    firsts.map(move |first| StoreRequest::PullApply {
        volume: VOLUME,
        rebuild_epoch: Epoch(9),
        chunk: ChunkIndex(chunk),
        blocks: (first..first + 64).map(block).collect(),
    })
}

/// Gives the store requests, all at once, and goes on until the disk has nothing left to do; of what kind the writes to a part of it were.
fn writes_to(
    h: &mut Harness,
    part: Range<u64>,
    requests: impl IntoIterator<Item = StoreRequest>,
) -> Vec<Persistence> {
    let (mut out, mut kinds) = (Vec::new(), Vec::new());
    for (tag, request) in (h.next_tag..).zip(requests) {
        h.store
            .step(h.now, StoreEvent::Request { tag, request }, &mut out);
    }
    loop {
        h.store.step(h.now, StoreEvent::Tick, &mut out);
        for command in out.drain(..) {
            let StoreCommand::Disk(command) = command else {
                continue;
            };
            if let DiskCommand::Write { offset, until, .. } = command {
                kinds.extend(part.contains(&offset).then_some(until));
            }
            h.disk.submit(command);
        }
        if !h.disk.busy() {
            return kinds;
        }
        let completion = h.disk.complete(&mut h.rng);
        h.store.step(h.now, StoreEvent::Disk(completion), &mut out);
    }
}

#[test]
fn the_metadata_of_neighbouring_pages_goes_home_together() {
    let (mut h, geometry) = fresh();
    for merge in (0..4).flat_map(merges) {
        h.call(merge).unwrap();
    }
    h.flush(Version::ZERO, Version::ZERO);
    h.now = h.now.after(Duration::from_secs(60));
    // 256 pages have 32 blocks of it; they go home in several bursts.
    let sectors = geometry.sectors_offset..geometry.sectors_offset + 32 * BLOCK_SIZE as u64;
    let writes = writes_to(&mut h, sectors, []).len();
    assert!((4..=8).contains(&writes), "{writes}");
    let mut h = Harness::open(h.disk.after_power_cut(Cut::LoseAll), 2, 2);
    for (chunk, first) in (0..4).flat_map(|chunk| [0, 256, 512, 768].map(|first| (chunk, first))) {
        let states = h.read_checked(chunk, first, 256);
        assert_eq!(states, [(BlockState::Data, VERSION); 256]);
    }
}
