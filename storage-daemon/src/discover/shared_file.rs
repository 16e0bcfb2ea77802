//! The size of a disk file on a file system that others use too, such as a node's root.

use std::path::Path;

use ashlar_platform::input::size;

/// A smaller disk would be of no use.
const BYTES_MIN: u64 = 256 << 20;

/// The size for a new file at `path`: half of what is free beyond `keep_free_percent` of the file
/// system, and at most `bytes_max` unless that is 0. The other half is left for images and logs.
pub(crate) fn size_for(path: &Path, bytes_max: u64, keep_free_percent: u32) -> Result<u64, String> {
    let directory = path.parent().unwrap_or(path);
    let space = rustix::fs::statvfs(directory)
        .map_err(|error| format!("cannot measure {}: {error}", directory.display()))?;
    let bytes = |blocks: u64| blocks.saturating_mul(space.f_frsize);
    let (capacity, free) = (bytes(space.f_blocks), bytes(space.f_bavail));
    fit(capacity, free, bytes_max, keep_free_percent).ok_or_else(|| {
        format!(
            "{} has {} free of {}, too little for a disk file beside the {keep_free_percent} % \
             that must stay free; free some space, or give the node a disk",
            directory.display(),
            size::format(free),
            size::format(capacity)
        )
    })
}

fn fit(capacity: u64, free: u64, bytes_max: u64, keep_free_percent: u32) -> Option<u64> {
    let kept = (capacity / 100).saturating_mul(keep_free_percent.into());
    let half = free.saturating_sub(kept) / 2;
    let bytes = if bytes_max == 0 {
        half
    } else {
        half.min(bytes_max)
    };
    (half >= BYTES_MIN).then_some(bytes >> 20 << 20)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_leaves_the_reserve_and_as_much_as_it_takes() {
        const GIB: u64 = 1 << 30;
        assert_eq!(fit(100 * GIB, 85 * GIB, 0, 25), Some(30 * GIB));
        assert_eq!(fit(100 * GIB, 85 * GIB, 10 * GIB, 25), Some(10 * GIB));
        assert_eq!(fit(100 * GIB, 25 * GIB, 10 * GIB, 25), None);
        assert_eq!(fit(100 * GIB, 100 * GIB, 0, u32::MAX), None);
    }
}
