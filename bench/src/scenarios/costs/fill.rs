//! Fills a volume without writing its data.
//!
//! The holes of a sparse disk file read as zeroes. Writing only the page sectors therefore gives the
//! disk of a volume that was filled with zeroes, in 1/128 of the space.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use anyhow::{Result, ensure};
use ashlar_platform::sim::Rng;
use ashlar_proto::ids::{BLOCK_SIZE, ChunkIndex, PAGE_SIZE, PAGES_PER_CHUNK, Version};
use ashlar_proto::wire::block_checksum;
use storage_daemon::format::{
    PAGE_SECTOR_BYTES, PageBlock, PageSector, PageState, ReplicaHeader, SECTOR, SUPERBLOCK_OFFSETS,
    StoredState, Superblock, salt_of,
};

const SECTORS_PER_WRITE: u32 = 2048;

/// What the blocks of a filled volume look like.
#[derive(Clone, Copy)]
pub(super) enum History {
    /// Zeroes of one version.
    Zeroed,
    /// Random versions and checksums, as after four random overwrites. The sector cache cannot
    /// compress them better than real ones. Only the first block of each page may be read.
    Aged,
}

pub(super) fn read_superblock(file: &File) -> Result<Superblock> {
    Ok(Superblock::decode(&read_sector(
        file,
        SUPERBLOCK_OFFSETS[0],
    )?)?)
}

fn read_sector(file: &File, offset: u64) -> Result<[u8; SECTOR]> {
    let mut bytes = [0; SECTOR];
    file.read_exact_at(&mut bytes, offset)?;
    Ok(bytes)
}

/// Rewrites the WAL of a stopped disk in place. The kernel does not count reads of holes, so an
/// open would otherwise seem to read less from a new disk than from a used one.
pub(super) fn allocate_wal(disk: &Path) -> Result<()> {
    let file = File::options().read(true).write(true).open(disk)?;
    let geometry = read_superblock(&file)?.geometry;
    let mut bytes = vec![0; 1 << 20];
    for offset in (0..geometry.log_bytes).step_by(bytes.len()) {
        file.read_exact_at(&mut bytes, geometry.log_offset + offset)?;
        file.write_all_at(&bytes, geometry.log_offset + offset)?;
    }
    sync_and_evict(&file)
}

/// Fills the first `gib` of the first replica on a stopped disk, where it must be unwritten. The
/// next open scans the sectors.
pub(super) fn fill(disk: &Path, gib: u64, history: History) -> Result<()> {
    let file = File::options().read(true).write(true).open(disk)?;
    let mut superblock = read_superblock(&file)?;
    let (geometry, salt, start) = (
        superblock.geometry,
        salt_of(superblock.disk),
        superblock.page_high_water,
    );
    let owner = ReplicaHeader::decode(&read_sector(&file, geometry.slots_offset)?, salt)?;
    let pages = u32::try_from((gib << 30) / PAGE_SIZE as u64)?;
    ensure!(
        superblock.clean && pages <= geometry.base_page_count - start,
        "{} is in use or too small",
        disk.display()
    );
    let zeroes = PageBlock {
        version: Version::new(1, 1),
        checksum: block_checksum(&[0; BLOCK_SIZE]),
        state: StoredState::Data,
    };
    let (mut rng, writes) = (Rng::new(1), 4 * (gib << 30) / BLOCK_SIZE as u64);
    let mut block = |index: usize| match history {
        History::Zeroed => zeroes,
        History::Aged => PageBlock {
            version: Version::new(1, 1 + rng.below(writes)),
            checksum: match index {
                0 => zeroes.checksum,
                _ => rng.next_u64() as u32,
            },
            ..zeroes
        },
    };
    let mut bytes = vec![0; SECTORS_PER_WRITE as usize * PAGE_SECTOR_BYTES];
    for first in (0..pages).step_by(SECTORS_PER_WRITE as usize) {
        for (page, bytes) in (first..).zip(bytes.as_chunks_mut::<PAGE_SECTOR_BYTES>().0) {
            let sector = PageSector {
                state: PageState::Owned,
                replica: owner.replica,
                volume: owner.volume,
                chunk: ChunkIndex(page / PAGES_PER_CHUNK),
                page: (page % PAGES_PER_CHUNK) as u8,
                blocks: std::array::from_fn(&mut block),
                ..PageSector::free(start + page, 1)
            };
            sector.encode_into(bytes, salt);
        }
        file.write_all_at(&bytes, geometry.sector_offset(start + first))?;
    }
    (superblock.page_high_water, superblock.checkpoint) = (start + pages, None);
    for offset in SUPERBLOCK_OFFSETS {
        file.write_all_at(&superblock.encode(), offset)?;
    }
    sync_and_evict(&file)
}

pub(super) fn sync_and_evict(file: &File) -> Result<()> {
    file.sync_all()?;
    Ok(rustix::fs::fadvise(
        file,
        0,
        None,
        rustix::fs::Advice::DontNeed,
    )?)
}
