//! Backups of volume snapshots in object storage (`docs/internals/backup.md`).
//!
//! - [`repository`], [`gc`], [`verify`] and [`retention`] need no cluster.
//! - [`create`] and [`restore`] move data between a repository and a [`Cluster`].
//! - [`overwrite`] replaces a volume's contents with a backup or a snapshot.
//! - [`image`] moves data between raw images and a [`Cluster`].
//! - [`worker`] runs scheduled and requested backups for the metadata leader.
//! - [`mirror`] replicates volumes between two clusters.
//! - `block_reader` reads any range of a backup in place, and exports it over NBD.
//! - `formats` chooses between `segmented` and `packed`, which share the types of `job`.
//!
//! Invariants:
//! - A backup exists exactly when its manifest does, and the manifest is written last (B1).
//! - Objects are immutable: data is named by its hash, a manifest by a unique id (B2).
//! - Repository content is untrusted. Checksums cover header, name and payload, lengths are bounded
//!   before allocation, and content is hashed again after decompression.
//! - Memory is bounded: [`IN_FLIGHT_BYTES_MAX`] of data, both plain and compressed, the references
//!   of one page, and 128 KiB of segment bitmap per TiB. An overwrite adds its block sets.

pub mod activity;
mod block_reader;
mod cluster;
pub mod create;
pub mod error;
mod failure;
mod formats;
pub mod gc;
pub mod head;
pub mod image;
mod job;
mod location;
mod lock;
pub mod mirror;
pub mod nbd;
pub mod overwrite;
mod packed;
pub mod repository;
pub mod restore;
pub mod restore_in_place;
pub mod retention;
mod segmented;
#[doc(hidden)]
pub mod unstable;
pub mod verify;
pub mod worker;

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests;

pub use cluster::Cluster;
pub use error::{BackupError, Result};
pub use failure::{Failure, FailureKind};
pub use location::Location;
pub use repository::Repository;
pub use repository::codec::Compression;
pub use repository::manifest::Manifest;

/// Maximum bytes of segments in flight.
pub const IN_FLIGHT_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Maximum number of segments in flight.
pub const IN_FLIGHT_MAX: usize = 32;

/// The number of segments of this size to keep in flight.
fn in_flight(segment_bytes: u32) -> usize {
    (IN_FLIGHT_BYTES_MAX / segment_bytes.max(1) as usize).clamp(2, IN_FLIGHT_MAX)
}

/// Receives the progress of a long operation, in bytes of the volume.
pub trait Progress: Send + Sync {
    /// Starts a pass over `total` bytes.
    fn begin(&self, total: u64);
    /// Completes `bytes`, for which `moved` bytes were transferred to or from the repository.
    fn step(&self, bytes: u64, moved: u64);
}

/// Discards progress.
#[derive(Clone, Copy, Debug)]
pub struct Silent;

impl Progress for Silent {
    fn begin(&self, _total: u64) {}
    fn step(&self, _bytes: u64, _moved: u64) {}
}
