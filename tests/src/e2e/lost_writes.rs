//! Makes a disk file lose writes that it has acknowledged, in a way that only a scrub can find.

use std::collections::VecDeque;
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use ashlar_bench::disk_file;
use ashlar_platform::clock::Time;
use ashlar_proto::ids::{Version, VolumeId};
use storage_daemon::format::{SUPERBLOCK_OFFSETS, Superblock};
use storage_daemon::store::{Store, StoreCommand, StoreConfig, StoreEvent, StoreRequest};

/// Puts an earlier image in place of a disk whose daemon is down. The disk keeps the generation of
/// its superblock, and the volume's replica claims every write up to the end of `epoch`.
///
/// # Panics
/// If a file cannot be used.
pub fn lose_writes(disk: &Path, image: &Path, volume: VolumeId, epoch: u64) {
    let superblock = |path: &Path| {
        let mut bytes = [0; 512];
        let file = File::open(path).expect("a disk");
        file.read_exact_at(&mut bytes, SUPERBLOCK_OFFSETS[0])
            .expect("its superblock");
        Superblock::decode(&bytes).expect("a valid superblock")
    };
    let mut old = superblock(image);
    old.generation = superblock(disk).generation;
    let size = std::fs::copy(image, disk).expect("a copy");
    let file = File::options()
        .read(true)
        .write(true)
        .open(disk)
        .expect("the disk");
    for offset in SUPERBLOCK_OFFSETS {
        file.write_all_at(&old.encode(), offset).expect("a write");
    }
    let watermark = Version::new(epoch, u64::from(u32::MAX));
    let seal = StoreRequest::Seal { volume, watermark };
    run(
        &file,
        Store::open(StoreConfig::default(), size, old.boot_id, Time(1)),
        seal,
    );
}

/// Lets a store open, carry out one request and shut down.
fn run(file: &File, mut store: Store, request: StoreRequest) {
    let mut requests = VecDeque::from([request, StoreRequest::Shutdown]);
    let mut events = VecDeque::new();
    let mut now = Time(1);
    loop {
        let mut out = Vec::new();
        now = Time(now.0 + 100_000);
        store.step(
            now,
            events.pop_front().unwrap_or(StoreEvent::Tick),
            &mut out,
        );
        for command in out {
            match command {
                StoreCommand::Disk(command) => events.push_back(StoreEvent::Disk(
                    disk_file::execute(file, command).expect("disk I/O"),
                )),
                StoreCommand::Ready(_) | StoreCommand::Reply { result: Ok(_), .. } => {
                    let next = requests.pop_front();
                    events.extend(next.map(|request| StoreEvent::Request { tag: 1, request }));
                }
                StoreCommand::Closed => return,
                other => panic!("the store fails: {other:?}"),
            }
        }
    }
}
