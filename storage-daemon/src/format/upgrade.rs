//! Which versions of the disk format this build opens, and how older ones are brought up to date.
//!
//! Invariant: a structure of a newer version is refused, never guessed at. A change of the format adds
//! its number here, keeps the old structures' decoding in this file, and updates docs/internals/disk-format.md and the
//! golden bytes in the same commit. Formats 2 and 3 only add structures, so a migration changes only the superblock.

use super::FormatError;

/// The superblock version of a disk that may have packs, chunk trims, a checkpoint and grown space.
pub const FORMAT_2: u16 = 2;
/// The feature level from which disks migrate to it.
pub const FORMAT_2_LEVEL: u32 = 4;
/// The superblock version of a disk that may also have a tombstone table.
pub const FORMAT_3: u16 = 3;
/// The feature level from which disks migrate to it.
pub(crate) const FORMAT_3_LEVEL: u32 = 5;
/// The version of a newly formatted disk, and of all structures other than the superblock.
pub const FORMAT_VERSION: u16 = 1;
/// The oldest version that this build reads.
const FORMAT_VERSION_MIN: u16 = 1;

/// A superblock version, and the capabilities of a disk that has it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Format(pub(crate) u16);

impl Default for Format {
    fn default() -> Self {
        Self(FORMAT_VERSION)
    }
}

impl Format {
    pub(crate) fn is_supported(self) -> bool {
        (FORMAT_VERSION_MIN..=FORMAT_3).contains(&self.0)
    }

    pub(crate) fn has_packs(self) -> bool {
        self.0 >= FORMAT_2
    }

    pub(crate) fn has_chunk_trims(self) -> bool {
        self.0 >= FORMAT_2
    }

    pub(crate) fn has_checkpoint(self) -> bool {
        self.0 >= FORMAT_2
    }

    /// Whether digests are derived from chunk fingerprints.
    pub(crate) fn has_fingerprints(self) -> bool {
        self.0 >= FORMAT_2
    }

    /// Whether the disk can grow.
    pub(crate) fn has_segments(self) -> bool {
        self.0 >= FORMAT_2
    }

    /// Whether the chunks of departed groups are erased (G4).
    pub(crate) fn has_shedding(self) -> bool {
        self.0 >= FORMAT_2
    }

    pub(crate) fn has_tombstone_table(self) -> bool {
        self.0 >= FORMAT_3
    }
}

/// Accepts the versions that this build reads.
pub fn check_version(version: u16) -> Result<(), FormatError> {
    if (FORMAT_VERSION_MIN..=FORMAT_VERSION).contains(&version) {
        Ok(())
    } else {
        Err(FormatError::Version(version))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newer_and_null_versions_are_refused() {
        assert_eq!(check_version(1), Ok(()));
        assert_eq!(check_version(0), Err(FormatError::Version(0)));
        assert_eq!(check_version(2), Err(FormatError::Version(2)));
    }
}
