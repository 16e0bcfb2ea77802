//! Errors of the daemon outside its engines: disks that cannot be used, identities, services.

use std::io;
use std::path::PathBuf;

use ashlar_platform::disk::DiskOpenError;
use ashlar_proto::ids::{ClusterId, DiskId};

use crate::format::FormatError;
use crate::store::{LOG_BYTES_IN_USE_MIN, StoreError};

/// Why a disk is not formatted, opened or served.
#[derive(Debug, thiserror::Error)]
pub enum DiskError {
    /// The file or device.
    #[error(transparent)]
    Open(#[from] DiskOpenError),
    /// Reading or writing it.
    #[error("{path}: cannot {action}: {source}")]
    Io {
        /// The disk.
        path: PathBuf,
        /// What was attempted.
        action: &'static str,
        /// The system's answer.
        #[source]
        source: io::Error,
    },
    /// `format` found data of somebody else.
    #[error("{path}: holds foreign data; erase it, or format with --force to destroy the data")]
    Foreign {
        /// The disk.
        path: PathBuf,
    },
    /// `format` found an Ashlar disk.
    #[error("{path}: is the Ashlar disk {disk} already; format with --force to destroy its data")]
    Formatted {
        /// The disk.
        path: PathBuf,
        /// Its identity.
        disk: DiskId,
    },
    /// `format` was asked for too small a log.
    #[error(
        "{path}: --log-size must be at least {} MiB; a smaller log rejects large writes, \
         which clients treat as a disk failure",
        LOG_BYTES_IN_USE_MIN >> 20
    )]
    SmallLog {
        /// The disk.
        path: PathBuf,
    },
    /// `serve` found no Ashlar disk.
    #[error("{path}: is not an Ashlar disk; format it with `storage-daemon format {path}`")]
    NotFormatted {
        /// The disk.
        path: PathBuf,
    },
    /// `serve` found something else than the disk that was there.
    #[error(
        "{path}: is not disk {disk}, which was served here; restore that disk, or deregister \
         it with `ashlar disk remove {disk}`. To use the current device instead, run `ashlar \
         disk add`"
    )]
    Replaced {
        /// The path.
        path: PathBuf,
        /// The disk that was there.
        disk: DiskId,
    },
    /// Two paths lead to one disk, or one has a copy of the other.
    #[error(
        "{path}: is the same disk as {other}, or a copy of it, and is not served; use one \
         path per disk, and remove any copies"
    )]
    SameDisk {
        /// The path that is not served.
        path: PathBuf,
        /// The one that is.
        other: PathBuf,
    },
    /// A disk is gone, and this is a copy from before it was served last.
    #[error(
        "{path}: is an old copy of disk {disk}, which has changed since, and is not served; \
         remove the copy"
    )]
    OldCopy {
        /// The copy.
        path: PathBuf,
        /// What it was copied from.
        disk: DiskId,
    },
    /// The metadata cluster does not give it to this node.
    #[error("{path}: the metadata cluster did not admit it: {why}")]
    NotGiven {
        /// The disk.
        path: PathBuf,
        /// The reason.
        why: String,
    },
    /// Its superblocks are damaged.
    #[error(
        "{path}: {}", unusable_superblocks(*source)
    )]
    Damaged {
        /// The disk.
        path: PathBuf,
        /// What is wrong with the first.
        #[source]
        source: FormatError,
    },
    /// It belongs to another cluster.
    #[error(
        "{path}: belongs to cluster {theirs}, but this daemon belongs to {ours}; to erase it, run \
         `storage-daemon format --force {path}`"
    )]
    OtherCluster {
        /// The disk.
        path: PathBuf,
        /// In the superblock.
        theirs: ClusterId,
        /// As the metadata members say.
        ours: ClusterId,
    },
    /// The store refused.
    #[error("{path}: {source}")]
    Store {
        /// The disk.
        path: PathBuf,
        /// Why.
        #[source]
        source: StoreError,
    },
    /// The disk's thread could not be started or ended.
    #[error("{path}: {message}")]
    Thread {
        /// The disk.
        path: PathBuf,
        /// What happened.
        message: String,
    },
    /// The daemon serves it already.
    #[error("{path}: is already served")]
    AlreadyServed {
        /// The disk.
        path: PathBuf,
    },
    /// The daemon's list of disks cannot be kept.
    #[error(transparent)]
    Identity(#[from] IdentityError),
}

/// Why the node's identity cannot be read or kept.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// The file.
    #[error("{path}: cannot {action}: {source}")]
    Io {
        /// The file.
        path: PathBuf,
        /// What was attempted.
        action: &'static str,
        /// The system's answer.
        #[source]
        source: io::Error,
    },
    /// Its contents.
    #[error("{path}: not a node file: {source}")]
    Malformed {
        /// The file.
        path: PathBuf,
        /// What the parser says.
        #[source]
        source: serde_json::Error,
    },
    /// Its version.
    #[error("{path}: version {version} was written by a newer release")]
    Version {
        /// The file.
        path: PathBuf,
        /// Its version.
        version: u32,
    },
}

fn unusable_superblocks(error: FormatError) -> String {
    match error {
        FormatError::Version(version) => format!(
            "disk format version {version} is not supported; start the newer release that wrote it"
        ),
        _ => format!(
            "both superblocks are corrupt ({error}); rebuild its replicas onto another disk"
        ),
    }
}
