//! The size of a disk file on a file system that others use too, such as a node's root.
//!
//! Invariant: no file is created or grown so that less free space is left than the reserve.

use std::fs::File;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use ashlar_platform::disk::{Backing, DiskFile, OpenOptions};
use ashlar_platform::input::size;
use ashlar_proto::rpc::daemon::{AddDiskRequest, FileSystemId};
use rustix::fs::FallocateFlags;

use crate::host_file::Space;

/// A smaller disk would be of no use.
const BYTES_MIN: u64 = 256 << 20;

/// Identifies the file system that holds `directory`.
pub(crate) fn file_system_id(directory: &Path) -> Option<FileSystemId> {
    let device = directory.metadata().ok().filter(|m| m.is_dir())?.dev();
    // Each overlay, btrfs subvolume and ZFS dataset has an anonymous device, but no space of its own.
    let has_own_space = rustix::fs::major(device) != 0
        || File::open(directory).and_then(Backing::of).ok()? == Backing::Memory;
    let boot_id = u128::from_be_bytes(ashlar_platform::boot_id().ok()?);
    Some(FileSystemId {
        boot_id: format!("{boot_id:032x}"),
        device: if has_own_space { device } else { 0 },
    })
}

/// Creates the blank file that `request` describes, unless its path exists.
pub(crate) fn create(request: &AddDiskRequest) -> Result<(), String> {
    let path = Path::new(&request.path);
    if path.exists() {
        return Ok(());
    }
    let directory = path.parent().unwrap_or(path);
    let measure = || {
        let space = rustix::fs::statvfs(directory).map(Space::from);
        space.map_err(|error| format!("cannot measure {}: {error}", directory.display()))
    };
    let refusal = |space: Space| {
        format!(
            "{} has {} free of {}, too little for a disk file beside the {} % that must stay \
             free; free some space, or give the node a disk",
            directory.display(),
            size::format(space.free),
            size::format(space.capacity),
            request.keep_free_percent
        )
    };
    let before = measure()?;
    let bytes = fit(before, request).ok_or_else(|| refusal(before))?;
    let _locked =
        DiskFile::create(path, bytes, OpenOptions::default()).map_err(|e| e.to_string())?;
    // A node that is not known to share the file system may have allocated at the same time.
    let after = measure()?;
    if spare(after, request) == 0 {
        std::fs::remove_file(path).map_err(|e| format!("cannot delete {}: {e}", path.display()))?;
        return Err(refusal(after));
    }
    Ok(())
}

/// Enlarges the file of a served disk to what the rule gives it now. Returns the new size, if it
/// has one. The disk's thread notices it.
pub(crate) fn grow(request: &AddDiskRequest) -> std::io::Result<Option<u64>> {
    let file = File::options().write(true).open(&request.path)?;
    let (about, space) = (file.metadata()?, rustix::fs::fstatvfs(&file)?.into());
    let size = about.len();
    // ZFS accepts fallocate, but reserves nothing.
    let taken = size.min(about.blocks() * 512);
    let Some(grown) = refit(space, size, taken, request).filter(|_| about.is_file()) else {
        return Ok(None);
    };
    // The size changes last, so that the disk never uses space that is not allocated.
    let allocated = rustix::fs::fallocate(&file, FallocateFlags::KEEP_SIZE, size, grown - size);
    allocated.and_then(|()| rustix::fs::fallocate(&file, FallocateFlags::empty(), grown - 1, 1))?;
    file.sync_all()?;
    Ok(Some(grown))
}

/// The size that [`fit`] would give if the file, and its peers' files of about that size, did not
/// exist. Each has `taken` bytes from the free space. `None` unless that is a tenth more, or the limit.
fn refit(space: Space, size: u64, taken: u64, request: &AddDiskRequest) -> Option<u64> {
    let files = 1 + u64::from(request.peers_with_file);
    let nodes = files + u64::from(request.peers_without_file);
    let share = spare(space, request).saturating_add(files.saturating_mul(taken)) / (2 * nodes);
    let grown = match request.size_bytes {
        most @ 1.. if most <= share => most,
        _ if share >= size + size / 10 => share,
        _ => return None,
    };
    Some(grown >> 20 << 20).filter(|grown| *grown > size)
}

/// The free bytes beyond the reserve.
fn spare(space: Space, request: &AddDiskRequest) -> u64 {
    let kept = (space.capacity / 100).saturating_mul(request.keep_free_percent.into());
    space.free.saturating_sub(kept)
}

/// The spare space has two equal parts for each node: its file, and as much for images and logs. A
/// peer that has its file has taken one of them.
fn fit(space: Space, request: &AddDiskRequest) -> Option<u64> {
    let parts = 2 + 2 * u64::from(request.peers_without_file) + u64::from(request.peers_with_file);
    let spare = spare(space, request);
    let share = (spare / parts).max(BYTES_MIN);
    let bytes = match request.size_bytes {
        0 => share,
        most => share.min(most),
    };
    (spare >= 2 * BYTES_MIN).then_some(bytes >> 20 << 20)
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    fn with_free(free: u64) -> Space {
        Space {
            capacity: 100 * GIB,
            free,
        }
    }

    #[test]
    fn the_file_leaves_the_reserve_and_as_much_as_it_takes() {
        let alone = |free, size_bytes, keep_free_percent| {
            let request = AddDiskRequest {
                size_bytes,
                keep_free_percent,
                ..Default::default()
            };
            fit(with_free(free), &request)
        };
        assert_eq!(alone(85 * GIB, 0, 25), Some(30 * GIB));
        assert_eq!(alone(85 * GIB, 10 * GIB, 25), Some(10 * GIB));
        assert_eq!(alone(25 * GIB, 10 * GIB, 25), None);
        assert_eq!(alone(100 * GIB, 0, u32::MAX), None);
    }

    #[test]
    fn a_file_grows_to_the_size_of_a_new_one() {
        let grown = |free, size, size_bytes, peers_with_file| {
            let request = AddDiskRequest {
                size_bytes,
                keep_free_percent: 25,
                peers_with_file,
                ..Default::default()
            };
            let (space, size) = (with_free(free * GIB), size * GIB);
            refit(space, size, size, &request).map(|bytes| bytes / GIB)
        };
        assert_eq!(grown(55, 30, 0, 0), None, "as it was created");
        assert_eq!(grown(55, 10, 0, 2), None);
        assert_eq!(grown(57, 30, 0, 0), None, "too little is gained");
        assert_eq!(grown(75, 10, 0, 0), Some(30));
        assert_eq!(grown(79, 2, 0, 2), Some(10));
        assert_eq!(grown(75, 10, 10 * GIB, 0), None);
        assert_eq!(grown(75, 10, 5 * GIB, 0), None, "it never shrinks");
        assert_eq!(grown(75, 20, 21 * GIB, 0), Some(21));
        assert_eq!(grown(10, 10, 0, 0), None);
        let unreserved = refit(
            with_free(100 * GIB),
            50 * GIB,
            0,
            &AddDiskRequest::default(),
        );
        assert_eq!(
            unreserved, None,
            "it has its half, although that is still free"
        );
    }

    /// The files of `nodes` nodes in turn, of which `known` exist from the start.
    fn in_turn(mut free: u64, nodes: u32, known: u32) -> Vec<u64> {
        let sizes = (0..nodes).map(|n| {
            let request = AddDiskRequest {
                keep_free_percent: 25,
                peers_with_file: n,
                peers_without_file: known.saturating_sub(n + 1),
                ..Default::default()
            };
            let bytes = fit(with_free(free), &request).unwrap();
            free -= bytes;
            assert!(free > 25 * GIB);
            bytes
        });
        sizes.collect()
    }

    #[test]
    fn nodes_on_one_file_system_all_get_disk_files() {
        assert_eq!(in_turn(85 * GIB, 3, 3), [10 * GIB; 3]);
        assert_eq!(in_turn(85 * GIB, 4, 1), [30, 10, 5, 3].map(|n| n * GIB));
        assert_eq!(in_turn(26 * GIB, 3, 3), [BYTES_MIN; 3]);
    }
}
