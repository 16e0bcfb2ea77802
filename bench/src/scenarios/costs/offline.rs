//! Counts taken by running the store on a stopped daemon's disk.
//!
//! The kernel's counters show neither where an open ends nor whether two reads overlap. This module
//! completes the store's I/O in rounds. A round is one device latency.

use std::fs::File;
use std::path::Path;

use anyhow::{Context as _, Result, bail, ensure};
use ashlar_bench::disk_file;
use ashlar_platform::clock::Time;
use ashlar_platform::disk::{DiskCommand, DiskCompletion};
use ashlar_platform::sim::Rng;
use ashlar_proto::ids::{
    BLOCKS_PER_PAGE, BlockRange, CHUNK_SIZE, ChunkIndex, PAGES_PER_CHUNK, SnapshotNumber, VolumeId,
};
use ashlar_proto::wire::Read;
use storage_daemon::store::{Store, StoreCommand, StoreConfig, StoreEvent, StoreRequest};

use super::fill::{read_superblock, sync_and_evict};

const SAMPLES: u64 = 64;
const WARM_SAMPLES: u64 = 100_000;
/// Bounds an open or a request that never completes.
const ROUNDS_MAX: u32 = 10_000_000;

/// The bytes that the store reads until it is ready. The disk is left unchanged.
pub(super) fn read_by_open(disk: &Path) -> Result<f64> {
    let driver = Driver::open(disk, Writes::Skip)?;
    // Cached pages could hide reads from the next daemon's counters.
    sync_and_evict(&driver.file)?;
    Ok(driver.read_bytes as f64)
}

/// The most rounds that a 4 KiB read in the first `gib` of a volume takes after an open.
pub(super) fn serial_reads(disk: &Path, volume: VolumeId, gib: u64) -> Result<u32> {
    let mut driver = Driver::open(disk, Writes::Apply)?;
    let mut rounds = 0;
    for sample in 0..SAMPLES {
        let chunk = ChunkIndex(u32::try_from((gib << 30) / CHUNK_SIZE * sample / SAMPLES)?);
        // The first block of a chunk is in a snapshot's pack, and the others are in data pages.
        rounds = rounds.max(driver.read(volume, chunk, sample as u32 % 2 * 500)?);
    }
    ensure!(
        driver.store.stats().cache_misses >= SAMPLES / 2,
        "most reads hit the sector cache"
    );
    Ok(rounds)
}

/// The device reads per random 4 KiB read in the first `gib` of a volume, with the smallest default
/// sector cache. One read per page warms the cache first.
pub(super) fn warm_reads(disk: &Path, volume: VolumeId, gib: u64) -> Result<f64> {
    let mut driver = Driver::open(disk, Writes::Apply)?;
    rustix::fs::fadvise(&driver.file, 0, None, rustix::fs::Advice::Random)?;
    let (mut rng, chunks) = (Rng::new(1), (gib << 30) / CHUNK_SIZE);
    let mut read_at_random = |count: u64| {
        let before = driver.reads;
        for _ in 0..count {
            let chunk = ChunkIndex(u32::try_from(rng.below(chunks))?);
            let page = rng.below(PAGES_PER_CHUNK.into()) as u32;
            driver.read(volume, chunk, page * BLOCKS_PER_PAGE)?;
        }
        anyhow::Ok((driver.reads - before) as f64 / count as f64)
    };
    read_at_random(chunks * u64::from(PAGES_PER_CHUNK))?;
    let per_read = read_at_random(WARM_SAMPLES)?;
    ensure!(
        driver.store.stats().checksum_errors == 0,
        "the reads found corrupt blocks"
    );
    sync_and_evict(&driver.file)?;
    Ok(per_read)
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Writes {
    Apply,
    /// Only for an open, which reads nothing that it has written.
    Skip,
}

struct Driver {
    writes: Writes,
    reads: u64,
    read_bytes: usize,
    file: File,
    store: Store,
    now: Time,
    in_flight: Vec<DiskCommand>,
}

impl Driver {
    fn open(disk: &Path, writes: Writes) -> Result<Self> {
        let file = File::options().read(true).write(true).open(disk)?;
        let (size, boot) = (file.metadata()?.len(), read_superblock(&file)?.boot_id);
        let store = Store::open(StoreConfig::default(), size, boot, Time(0));
        let mut driver = Self {
            writes,
            reads: 0,
            read_bytes: 0,
            file,
            store,
            now: Time(0),
            in_flight: Vec::new(),
        };
        driver.run(StoreEvent::Tick)?;
        Ok(driver)
    }

    /// Reads one block. Returns the rounds that it takes.
    fn read(&mut self, volume: VolumeId, chunk: ChunkIndex, block: u32) -> Result<u32> {
        let read = Read {
            range: BlockRange::new(chunk, block, 1).context("invalid block range")?,
            snapshot: SnapshotNumber::HEAD,
            exact_layer: false,
        };
        let request = StoreRequest::Read { volume, read };
        self.run(StoreEvent::Request { tag: 0, request })
    }

    /// Returns the rounds until the store is ready or responds.
    fn run(&mut self, event: StoreEvent) -> Result<u32> {
        let mut is_done = self.step(event)?;
        for rounds in 0..ROUNDS_MAX {
            is_done |= self.step(StoreEvent::Tick)?;
            if is_done {
                return Ok(rounds);
            }
            for command in std::mem::take(&mut self.in_flight) {
                let completion = self.execute(command)?;
                is_done |= self.step(StoreEvent::Disk(completion))?;
            }
        }
        bail!("the store does not respond")
    }

    fn step(&mut self, event: StoreEvent) -> Result<bool> {
        let (mut commands, mut is_done) = (Vec::new(), false);
        self.now.0 += 100_000;
        self.store.step(self.now, event, &mut commands);
        for command in commands {
            match command {
                StoreCommand::Disk(command) => self.in_flight.push(command),
                StoreCommand::Ready(_) | StoreCommand::Reply { result: Ok(_), .. } => {
                    is_done = true
                }
                other => bail!("the store failed: {other:?}"),
            }
        }
        Ok(is_done)
    }

    fn execute(&mut self, mut command: DiskCommand) -> Result<DiskCompletion> {
        match &mut command {
            DiskCommand::Read { length, .. } => {
                self.reads += 1;
                self.read_bytes += *length;
            }
            DiskCommand::Write { data, .. } if self.writes == Writes::Skip => data.clear(),
            _ => {}
        }
        Ok(disk_file::execute(&self.file, command)?)
    }
}
