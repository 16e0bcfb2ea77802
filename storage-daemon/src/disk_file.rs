//! Access to a disk outside its store: locking, identifying, formatting, and joining a cluster.
//!
//! Invariants:
//! - Only a blank disk is formatted, unless forced.
//! - A disk with a partition table is foreign, even if the second copy of a superblock survives.
//! - A disk joins a cluster at its first registration and never changes it.
//! - The disk secret is written once, at format time.

use std::path::Path;
use std::time::Duration;

use ashlar_platform::buffer::AlignedBuffer;
use ashlar_platform::clock;
use ashlar_platform::disk::{Backing, DiskFile, DiskOpenError, OpenOptions, disable_copy_on_write};
use ashlar_proto::disk_secret::{DiskSecret, SECRET_LEN};
use ashlar_proto::ids::{ClusterId, DiskId, Incarnation};
use bytes::Bytes;

use crate::error::DiskError;
use crate::format::{FormatError, Geometry, SECRET_OFFSETS, SUPERBLOCK_OFFSETS, Superblock};
use crate::store::{FormatOptions, LOG_BYTES_IN_USE_MIN, Store};

/// Bytes at the start and at the end that must be zero in a blank disk: file systems, partition tables
/// and RAID members all leave their marks there.
const BLANK_BYTES: u64 = 1024 * 1024;
/// Bytes that hold a superblock copy.
const COPY_BYTES: usize = 4096;

/// How long to wait for the lock of a disk. A process that was killed with writes in flight keeps
/// it until the kernel has finished and released them.
const UNLOCK_TIMEOUT: Duration = Duration::from_secs(60);
/// After this time the log tells.
const UNLOCK_PATIENCE: Duration = Duration::from_secs(2);
/// Between two attempts.
const UNLOCK_PAUSE: Duration = Duration::from_millis(10);

/// Opens a disk for its daemon; waits a moment for an earlier one that has just ended.
///
/// # Errors
/// As [`DiskFile::open`].
pub fn open_for_service(path: &Path) -> Result<DiskFile, DiskOpenError> {
    open_alone(path, OpenOptions::default())
}

/// Opens a disk to be read while nobody changes it; waits likewise.
///
/// # Errors
/// As [`DiskFile::open`].
pub fn open_at_rest(path: &Path) -> Result<DiskFile, DiskOpenError> {
    let options = OpenOptions {
        exclusive: true,
        ..OpenOptions::inspect()
    };
    open_alone(path, options)
}

fn open_alone(path: &Path, options: OpenOptions) -> Result<DiskFile, DiskOpenError> {
    let began = clock::now();
    let mut is_told = false;
    loop {
        let waited = clock::now().since(began);
        match DiskFile::open(path, options) {
            Err(DiskOpenError::InUse { .. }) if waited < UNLOCK_TIMEOUT => {
                if !is_told && waited > UNLOCK_PATIENCE {
                    is_told = true;
                    tracing::warn!(path = %path.display(),
                        "waiting for a disk that is locked by another daemon, or by a \
                         process that has just exited");
                }
                std::thread::sleep(UNLOCK_PAUSE);
            }
            other => return other,
        }
    }
}

/// A block that begins with these bytes.
fn block_of(bytes: &[u8]) -> Vec<u8> {
    let mut block = vec![0; COPY_BYTES];
    block[..bytes.len()].copy_from_slice(bytes);
    block
}

/// What is on a disk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Contents {
    /// Zeroes where anybody would have left a mark.
    Blank,
    /// An Ashlar disk.
    Ashlar(Box<Superblock>),
    /// An Ashlar disk with both superblocks damaged, or of a newer release.
    Damaged(FormatError),
    /// Something else.
    Foreign,
}

fn io<'a>(
    disk: &'a DiskFile,
    action: &'static str,
) -> impl FnOnce(std::io::Error) -> DiskError + 'a {
    move |source| DiskError::Io {
        path: disk.path().to_owned(),
        action,
        source,
    }
}

/// What the copies of the superblock say; `None`: there are none. One is enough: of the other the sector may be lost.
fn of_copies(
    copies: impl Iterator<Item = std::io::Result<Bytes>>,
) -> std::io::Result<Option<Contents>> {
    let mut best: Option<Superblock> = None;
    let (mut damage, mut unread) = (None, None);
    for copy in copies {
        match copy.map(|bytes| Superblock::decode(&bytes)) {
            Ok(Ok(copy)) if best.as_ref().is_none_or(|b| copy.generation > b.generation) => {
                best = Some(copy);
            }
            Ok(Ok(_) | Err(FormatError::Magic)) => {}
            Ok(Err(error)) => damage = Some(error),
            Err(error) => unread = Some(error),
        }
    }
    match (best, unread) {
        (Some(superblock), _) => Ok(Some(Contents::Ashlar(Box::new(superblock)))),
        (None, Some(error)) => Err(error),
        (None, None) => Ok(damage.map(Contents::Damaged)),
    }
}

/// Whether a disk's first block has an MBR with a partition, as GPT disks do too.
fn has_partitions(block: &[u8]) -> bool {
    let entries = || block[446..510].as_chunks::<16>().0.iter();
    block[510..512] == [0x55, 0xaa]
        && entries().all(|entry| matches!(entry[0], 0 | 0x80))
        && entries().any(|entry| entry[4] != 0)
        && Superblock::decode(block).is_err()
}

/// Looks what is on a disk.
pub fn contents(disk: &DiskFile) -> Result<Contents, DiskError> {
    if (disk.read_at(0, COPY_BYTES)).is_ok_and(|block| has_partitions(&block)) {
        return Ok(Contents::Foreign);
    }
    let there = SUPERBLOCK_OFFSETS
        .into_iter()
        .filter(|offset| offset + COPY_BYTES as u64 <= disk.size());
    let copies = there.map(|offset| disk.read_at(offset, COPY_BYTES));
    if let Some(found) = of_copies(copies).map_err(io(disk, "read its superblock"))? {
        return Ok(found);
    }
    let edges = edges(disk).map_err(io(disk, "read"))?;
    Ok(match edges.iter().flatten().all(|&b| b == 0) {
        true => Contents::Blank,
        false => Contents::Foreign,
    })
}

/// The first and the last [`BLANK_BYTES`].
fn edges(disk: &DiskFile) -> std::io::Result<[Bytes; 2]> {
    let edge = BLANK_BYTES.min(disk.size()) & !(COPY_BYTES as u64 - 1);
    let last = (disk.size() - edge) & !(COPY_BYTES as u64 - 1);
    let read = |offset| disk.read_at(offset, edge as usize);
    Ok([read(0)?, read(last)?])
}

/// Whether every sector at both edges of a disk looks random. The header of any format has padding
/// or repeated bytes.
pub(crate) fn looks_random(path: &Path) -> bool {
    // A value occurs twice in 512 random bytes, and more often than this on one disk in a billion.
    const REPEATS_MAX: u16 = 22;
    let is_random = |sector: &[u8]| {
        let mut counts = [0; 256];
        sector
            .iter()
            .for_each(|&byte| counts[usize::from(byte)] += 1);
        counts.iter().all(|&count| count <= REPEATS_MAX)
    };
    let disk = DiskFile::open(path, OpenOptions::inspect()).ok();
    let edges = disk.and_then(|disk| edges(&disk).ok());
    edges.is_some_and(|edges| edges.iter().all(|edge| edge.chunks(512).all(is_random)))
}

/// What `format` is told.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct FormatRequest {
    /// Create the file with this size, or make it that large.
    pub size_bytes: Option<u64>,
    /// Also over foreign data.
    pub force: bool,
    /// Bytes of the log.
    pub log_bytes: Option<u64>,
    /// Replicas that it can hold.
    pub replica_slots: Option<u32>,
}

/// Makes a disk an Ashlar disk, of no cluster yet.
pub fn format(path: &Path, request: &FormatRequest) -> Result<Superblock, DiskError> {
    if request
        .log_bytes
        .is_some_and(|bytes| bytes < LOG_BYTES_IN_USE_MIN)
    {
        let path = path.to_owned();
        return Err(DiskError::SmallLog { path });
    }
    let options = OpenOptions::default();
    let disk = match request.size_bytes {
        Some(size) if !path.exists() => DiskFile::create(path, size, options)?,
        Some(size) => {
            let mut disk = DiskFile::open(path, options)?;
            if !disk.is_block_device() && disk.size() < size {
                disk.grow(size).map_err(|source| DiskError::Io {
                    path: path.to_owned(),
                    action: "allocate space",
                    source,
                })?;
            }
            disk
        }
        None => DiskFile::open(path, options)?,
    };
    match contents(&disk)? {
        Contents::Blank => {}
        _ if request.force => erase_signatures(&disk).map_err(io(&disk, "erase"))?,
        Contents::Ashlar(superblock) => {
            return Err(DiskError::Formatted {
                path: path.to_owned(),
                disk: superblock.disk,
            });
        }
        Contents::Damaged(source) => {
            return Err(DiskError::Damaged {
                path: path.to_owned(),
                source,
            });
        }
        Contents::Foreign => {
            return Err(DiskError::Foreign {
                path: path.to_owned(),
            });
        }
    }
    let secret = DiskSecret(ashlar_platform::random::bytes());
    let plan = Store::format_plan(&FormatOptions {
        cluster: ClusterId::NIL,
        disk: secret.disk(),
        size_bytes: disk.size(),
        incarnation: Incarnation(ashlar_platform::random::u64() >> 1 | 1),
        log_bytes: request.log_bytes,
        replica_slots: request.replica_slots,
    })
    .map_err(|source| DiskError::Store {
        path: path.to_owned(),
        source,
    })?;
    erase_if_copy_on_write(&disk).map_err(io(&disk, "allocate space"))?;
    if let Ok(geometry) = Geometry::plan(disk.size(), request.log_bytes, request.replica_slots) {
        zero_wal(&disk, &geometry).map_err(io(&disk, "write"))?;
    }
    // The superblocks come last.
    let secret = Bytes::from(block_of(&secret.0));
    let secrets = SECRET_OFFSETS.map(|offset| (offset, secret.clone()));
    for (offset, bytes) in secrets.iter().chain(&plan) {
        disk.write_at(*offset, bytes).map_err(io(&disk, "write"))?;
    }
    disk.sync().map_err(io(&disk, "sync"))?;
    match contents(&disk)? {
        Contents::Ashlar(superblock) => Ok(*superblock),
        _ => Err(DiskError::NotFormatted {
            path: path.to_owned(),
        }),
    }
}

/// Zeroes the places where other formats keep a second header, from which a tool would "repair" the
/// disk: LUKS2's within the first 4 MiB, and GPT's, RAID's and ZFS's at the end.
fn erase_signatures(disk: &DiskFile) -> std::io::Result<()> {
    use std::io::Seek as _;
    use std::os::unix::fs::FileExt as _;
    const START_BYTES: u64 = (4 << 20) + COPY_BYTES as u64;
    // Without direct I/O, because the last sector need not end a block.
    let mut file = std::fs::File::options().write(true).open(disk.path())?;
    let size = file.seek(std::io::SeekFrom::End(0))?;
    for range in [
        0..START_BYTES.min(size),
        size.saturating_sub(BLANK_BYTES)..size,
    ] {
        file.write_all_at(&vec![0; (range.end - range.start) as usize], range.start)?;
    }
    file.sync_all()
}

/// Writes the WAL of a preallocated file. The first write to an extent changes the host's metadata,
/// so each commit would otherwise also commit the host's journal.
fn zero_wal(disk: &DiskFile, geometry: &Geometry) -> std::io::Result<()> {
    if disk.is_block_device() || disk.is_sparse()? {
        return Ok(());
    }
    let zeroes = AlignedBuffer::zeroed(4 << 20);
    for at in (0..geometry.log_bytes).step_by(zeroes.len()) {
        let length = (geometry.log_bytes - at).min(zeroes.len() as u64);
        disk.write_at(geometry.log_offset + at, &zeroes[..length as usize])?;
    }
    Ok(())
}

/// Turns copy-on-write off for a file that another tool created. btrfs allows that only while the
/// file is empty. A sparse file stays sparse.
fn erase_if_copy_on_write(disk: &DiskFile) -> std::io::Result<()> {
    if disk.is_block_device() || Backing::of(disk)? != Backing::CopyOnWrite {
        return Ok(());
    }
    let was_sparse = disk.is_sparse()?;
    rustix::fs::ftruncate(disk, 0)?;
    disable_copy_on_write(disk);
    rustix::fs::ftruncate(disk, disk.size())?;
    if !was_sparse {
        rustix::fs::fallocate(disk, rustix::fs::FallocateFlags::empty(), 0, disk.size())?;
    }
    Ok(())
}

/// Reads the superblock of a disk that is to be served, and its secret.
pub fn identity(path: &Path) -> Result<(Superblock, Option<DiskSecret>), DiskError> {
    let disk = DiskFile::open(path, OpenOptions::inspect())?;
    match contents(&disk)? {
        Contents::Ashlar(superblock) => {
            let secret = secret(&disk, superblock.disk);
            Ok((*superblock, secret))
        }
        Contents::Damaged(source) => Err(DiskError::Damaged {
            path: path.to_owned(),
            source,
        }),
        Contents::Blank | Contents::Foreign => Err(DiskError::NotFormatted {
            path: path.to_owned(),
        }),
    }
}

/// What shows that somebody has a disk; `None`: it was formatted before disks had secrets, or neither copy can be read.
fn secret(file: &DiskFile, disk: DiskId) -> Option<DiskSecret> {
    SECRET_OFFSETS.into_iter().find_map(|offset| {
        let block = file.read_at(offset, COPY_BYTES).ok()?;
        DiskSecret::from_slice(&block[..SECRET_LEN]).filter(|secret| secret.disk() == disk)
    })
}

/// Gives a disk of no cluster to one, durably. A disk of that cluster is left as it is.
pub fn join_cluster(path: &Path, cluster: ClusterId) -> Result<Superblock, DiskError> {
    let disk = open_for_service(path)?;
    let mut superblock = match contents(&disk)? {
        Contents::Ashlar(superblock) => *superblock,
        _ => {
            return Err(DiskError::NotFormatted {
                path: path.to_owned(),
            });
        }
    };
    if superblock.cluster == cluster {
        return Ok(superblock);
    }
    if !superblock.cluster.is_nil() {
        let theirs = superblock.cluster;
        return Err(DiskError::OtherCluster {
            path: path.to_owned(),
            theirs,
            ours: cluster,
        });
    }
    superblock.cluster = cluster;
    superblock.generation += 1;
    let block = block_of(&superblock.encode());
    for offset in SUPERBLOCK_OFFSETS {
        disk.write_at(offset, &block)
            .map_err(io(&disk, "write its superblock"))?;
        disk.sync().map_err(io(&disk, "sync its superblock"))?;
    }
    Ok(superblock)
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn a_forced_format_erases_second_headers() {
        use std::os::unix::fs::FileExt as _;
        const SIZE: u64 = (256 << 20) + 512;
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("disk");
        let file = std::fs::File::create_new(&path).unwrap();
        file.set_len(SIZE).unwrap();
        let offsets = [0x4000, 0x8_0000, 0x40_0000, SIZE - 512];
        for offset in offsets {
            file.write_all_at(b"HEADER", offset).unwrap();
        }
        let request = FormatRequest {
            force: true,
            ..FormatRequest::default()
        };
        format(&path, &request).unwrap();
        for offset in offsets {
            let mut found = [0; 6];
            file.read_exact_at(&mut found, offset).unwrap();
            assert_ne!(&found, b"HEADER", "at {offset}");
        }
    }

    const SIZE: u64 = 64 << 20;

    fn request() -> FormatRequest {
        FormatRequest {
            size_bytes: Some(SIZE),
            ..FormatRequest::default()
        }
    }

    #[test]
    fn a_disk_that_was_partitioned_since_is_foreign() {
        use std::os::unix::fs::FileExt as _;
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("disk");
        format(&path, &request()).unwrap();
        let file = std::fs::File::options().write(true).open(&path).unwrap();
        // The protective MBR of a GPT. Partitioning tools keep the bytes before it.
        let mut table = [0; 66];
        (table[4], table[64], table[65]) = (0xee, 0x55, 0xaa);
        file.write_all_at(&table[..64], 446).unwrap();
        assert!(identity(&path).is_ok(), "one corrupt copy is tolerated");
        file.write_all_at(&table, 446).unwrap();
        let found = identity(&path);
        assert!(matches!(found, Err(DiskError::NotFormatted { .. })));
        let formatted = format(&path, &FormatRequest::default());
        assert!(matches!(formatted, Err(DiskError::Foreign { .. })));
    }

    /// Unwritten extents count as holes.
    #[test]
    fn the_wal_of_a_preallocated_file_is_written() {
        let dir = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        let path = dir.path().join("disk");
        let geometry = format(&path, &request()).unwrap().geometry;
        let file = std::fs::File::open(path).unwrap();
        let hole = rustix::fs::seek(file, rustix::fs::SeekFrom::Hole(geometry.log_offset));
        assert!(hole.unwrap() >= geometry.log_offset + geometry.log_bytes);
    }

    #[test]
    fn a_blank_disk_is_formatted_and_joins_one_cluster_only() {
        let dir = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        let path = dir.path().join("disk");
        let first = format(&path, &request()).unwrap();
        assert!(first.cluster.is_nil());
        assert!(matches!(
            format(&path, &request()),
            Err(DiskError::Formatted { .. })
        ));
        let (ours, theirs) = (ClusterId([1; 16]), ClusterId([2; 16]));
        assert_eq!(join_cluster(&path, ours).unwrap().cluster, ours);
        assert_eq!(identity(&path).unwrap().0.cluster, ours);
        assert!(matches!(
            join_cluster(&path, theirs),
            Err(DiskError::OtherCluster { .. })
        ));
        let forced = format(
            &path,
            &FormatRequest {
                force: true,
                ..request()
            },
        )
        .unwrap();
        assert_ne!(forced.disk, first.disk);
    }

    #[test]
    fn a_log_that_some_writes_do_not_fit_is_not_made() {
        let dir = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        let path = dir.path().join("disk");
        let with_log = |log_bytes| FormatRequest {
            log_bytes: Some(log_bytes),
            ..request()
        };
        let refused = format(&path, &with_log(LOG_BYTES_IN_USE_MIN - 1)).unwrap_err();
        assert!(matches!(refused, DiskError::SmallLog { .. }), "{refused}");
        assert!(refused.to_string().contains("4 MiB"), "{refused}");
        assert!(!path.exists());
        let made = format(&path, &with_log(LOG_BYTES_IN_USE_MIN)).unwrap();
        assert_eq!(made.geometry.log_bytes, LOG_BYTES_IN_USE_MIN);
    }

    /// What changes meanwhile would look like damage.
    #[test]
    fn a_disk_is_checked_when_nobody_else_has_it() {
        let dir = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        let path = dir.path().join("disk");
        format(&path, &request()).unwrap();
        let owner = open_for_service(&path).unwrap();
        let good = owner.read_at(0, COPY_BYTES).unwrap();
        owner.write_at(0, &[0; COPY_BYTES]).unwrap();
        let check = std::thread::spawn(move || crate::tools::check::check(&path, false).unwrap());
        let began = clock::now();
        while !check.is_finished() && clock::now().since(began) < 10 * UNLOCK_PAUSE {
            std::thread::sleep(UNLOCK_PAUSE);
        }
        owner.write_at(0, &good).unwrap();
        drop(owner);
        assert!(check.join().unwrap().sound());
    }

    #[test]
    fn a_disk_is_known_by_either_copy_of_its_superblock() {
        let dir = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        let path = dir.path().join("disk");
        let made = format(&path, &request()).unwrap();
        let disk = DiskFile::open(&path, OpenOptions::inspect()).unwrap();
        let found = |unreadable: &[u64]| {
            of_copies(SUPERBLOCK_OFFSETS.into_iter().map(|offset| {
                if unreadable.contains(&offset) {
                    return Err(std::io::Error::from_raw_os_error(5));
                }
                disk.read_at(offset, COPY_BYTES)
            }))
        };
        let expected = Contents::Ashlar(Box::new(made));
        for bad in SUPERBLOCK_OFFSETS {
            assert_eq!(found(&[bad]).unwrap().as_ref(), Some(&expected));
        }
        // That is no blank disk.
        assert!(found(&SUPERBLOCK_OFFSETS).is_err());
    }

    #[test]
    fn a_disk_has_the_secret_that_makes_its_id_in_either_copy() {
        let dir = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        let path = dir.path().join("disk");
        format(&path, &request()).unwrap();
        join_cluster(&path, ClusterId([1; 16])).unwrap();
        let found = || identity(&path).unwrap().1;
        let made = found().unwrap();
        let disk = DiskFile::open(&path, OpenOptions::default()).unwrap();
        let write = |copy: usize, bytes: &[u8]| {
            let offset = SECRET_OFFSETS[copy];
            disk.write_at(offset, &block_of(bytes)).unwrap();
        };
        // As another format left it.
        write(0, &[7; SECRET_LEN]);
        assert_eq!(found().as_ref(), Some(&made));
        write(0, &made.0);
        write(1, &[]);
        assert_eq!(found().as_ref(), Some(&made));
        write(0, &[]);
        assert_eq!(found(), None);
    }

    #[test]
    fn foreign_data_is_not_formatted_over() {
        let dir = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        let path = dir.path().join("disk");
        let mut bytes = vec![0_u8; SIZE as usize];
        bytes[1080] = 0x53;
        std::fs::write(&path, &bytes).unwrap();
        assert!(matches!(
            format(&path, &request()),
            Err(DiskError::Foreign { .. })
        ));
        assert!(matches!(
            identity(&path),
            Err(DiskError::NotFormatted { .. })
        ));
        bytes[1080] = 0;
        bytes[SIZE as usize - 512] = 0x45;
        std::fs::write(&path, &bytes).unwrap();
        assert!(matches!(
            format(&path, &request()),
            Err(DiskError::Foreign { .. })
        ));
        assert!(
            format(
                &path,
                &FormatRequest {
                    force: true,
                    ..request()
                }
            )
            .is_ok()
        );
    }
}
