//! Repository errors, grouped by remedy.

use std::path::PathBuf;

/// Result of an operation on a repository.
pub type Result<T> = std::result::Result<T, BackupError>;

/// Why an operation on a repository failed.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The storage failed (after the retries of its client).
    #[error("object store request failed for {name}: {source}")]
    Storage {
        /// Object or prefix.
        name: String,
        /// What the storage said.
        #[source]
        source: object_store::Error,
    },
    /// The address of a repository makes no sense.
    #[error("invalid repository URL {url:?}: {reason}")]
    Url {
        /// As given.
        url: String,
        /// Why not.
        reason: String,
    },
    /// An environment variable cannot be used.
    #[error("invalid {name}: {reason}")]
    Variable {
        /// The variable.
        name: String,
        /// What is wrong with its value.
        reason: &'static str,
    },
    /// There is no repository at the address.
    #[error("there is no backup repository at {0}")]
    NoRepository(String),
    /// A file with a key cannot be used.
    #[error("cannot use the key file {path}: {reason}")]
    KeyFile {
        /// The file.
        path: PathBuf,
        /// Why not.
        reason: String,
    },
    /// The repository is encrypted, and no key was given.
    #[error("the repository is encrypted: pass its key with --key-file")]
    KeyMissing,
    /// A key was given for a repository without encryption.
    #[error("the repository is not encrypted: omit --key-file")]
    KeyUnused,
    /// The key is another one.
    #[error("wrong key: the repository requires the key with id {expected}")]
    KeyWrong {
        /// Id of the right key.
        expected: String,
    },
    /// An object is not what it was when it was stored.
    #[error("{name} is corrupt: {damage}")]
    Damaged {
        /// The object.
        name: String,
        /// How.
        #[source]
        damage: Damage,
    },
    /// An object that a backup needs is gone.
    #[error("{0} is missing")]
    Missing(String),
    /// The repository was made by a newer version.
    #[error("{name} has format {found}; this version of ashlar supports up to {known}: upgrade it")]
    TooNew {
        /// The object.
        name: String,
        /// Its format.
        found: u32,
        /// The newest that is known.
        known: u32,
    },
    /// No backup has this id.
    #[error("backup {0:?} was not found in the repository")]
    NoBackup(String),
    /// Several backups match.
    #[error("several backups match {0:?}: specify the full id")]
    Ambiguous(String),
    /// Somebody else works on the repository in a way that excludes this.
    #[error("the repository is locked: {holder} (refreshed {age_seconds} s ago)")]
    Locked {
        /// Who, and what for.
        holder: String,
        /// When it put its lock last, as it does each minute.
        age_seconds: u64,
    },
    /// The lock of this operation is gone: it stood still for too long.
    #[error("the operation stalled and lost its repository lock; run it again")]
    LockLost,
    /// A backup that others need to judge what is garbage cannot be read.
    #[error("cannot collect garbage because {name} is unreadable: {reason}")]
    GarbageUnknown {
        /// The manifest or page.
        name: String,
        /// Why it cannot be read.
        reason: String,
    },
    /// What is backed up, or restored to, failed.
    #[error("{doing}: {source}")]
    Volume {
        /// What was being done.
        doing: String,
        /// What the other side said.
        #[source]
        source: std::io::Error,
    },
    /// A worker thread ended.
    #[error("a background task failed: {0}")]
    Worker(String),
    /// What is asked for does not fit together.
    #[error("{0}")]
    Mismatch(String),
}

impl BackupError {
    /// Of a storage's answer for an object.
    pub(crate) fn storage(name: impl ToString, source: object_store::Error) -> Self {
        if matches!(source, object_store::Error::NotFound { .. }) {
            return Self::Missing(name.to_string());
        }
        // The library exposes S3's error code only as text.
        let source = match source.to_string().contains("InvalidObjectState") {
            true => object_store::Error::Generic {
                store: "S3",
                source: Box::new(Archived),
            },
            false => source,
        };
        Self::Storage {
            name: name.to_string(),
            source,
        }
    }

    /// Whether the object is intact, but in a storage class that cannot be read (B12).
    pub(crate) fn is_archived(&self) -> bool {
        matches!(self, Self::Storage { source: object_store::Error::Generic { source, .. }, .. }
            if source.is::<Archived>())
    }

    /// Whether the object has no bytes, as after a crash that lost its flush.
    pub(crate) fn is_empty(&self) -> bool {
        matches!(
            self,
            Self::Damaged {
                damage: Damage::Length { found: 0, .. },
                ..
            }
        )
    }

    /// Whether an open file has vanished. NFS reports that if another client has deleted it.
    pub(crate) fn is_stale(&self) -> bool {
        self.is_caused_by(std::io::ErrorKind::StaleNetworkFileHandle)
    }

    /// Whether the store has no space left, or a quota is reached.
    pub(crate) fn is_full(&self) -> bool {
        let Self::Storage { source, .. } = self else {
            return false;
        };
        // S3 has no code for it. These are Ceph's and MinIO's.
        let has_code = |text: &str| text.contains("QuotaExceeded") || text.contains("StorageFull");
        self.is_caused_by(std::io::ErrorKind::StorageFull)
            || self.is_caused_by(std::io::ErrorKind::QuotaExceeded)
            || has_code(&source.to_string())
    }

    fn is_caused_by(&self, kind: std::io::ErrorKind) -> bool {
        let first: &(dyn std::error::Error + 'static) = self;
        let causes = std::iter::successors(Some(first), |error| error.source());
        let mut causes = causes.filter_map(|error| error.downcast_ref::<std::io::Error>());
        causes.any(|error| error.kind() == kind)
    }

    /// A collection cannot trust the store's listings (B4).
    pub(crate) fn incomplete_listing() -> Self {
        let message = "the store has listed the repository incompletely, as a restarting file server \
                       may; nothing was deleted, so run it again";
        Self::Mismatch(message.to_owned())
    }

    /// Of an object.
    pub(crate) fn damaged(name: impl Into<String>, damage: Damage) -> Self {
        Self::Damaged {
            name: name.into(),
            damage,
        }
    }

    /// Whether an object is the cause, and other objects may still be well.
    pub fn is_damage(&self) -> bool {
        matches!(
            self,
            Self::Damaged { .. } | Self::Missing(_) | Self::TooNew { .. }
        ) || self.is_archived()
    }
}

#[derive(Debug, thiserror::Error)]
#[error(
    "the object is in an archive storage class; restore it in the bucket, and remove the lifecycle \
     rule"
)]
struct Archived;

/// How an object is damaged.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Damage {
    /// Shorter than its header says, or longer.
    #[error("expected {expected} bytes, found {found}")]
    Length {
        /// By its header, or the header itself.
        expected: u64,
        /// As stored.
        found: u64,
    },
    /// Longer than such an object can be.
    #[error("its {found} bytes exceed the limit of {limit}")]
    TooLong {
        /// As stored.
        found: u64,
        /// The limit.
        limit: u64,
    },
    /// No object of ours.
    #[error("bad magic number")]
    Magic,
    /// A field of the header has a value that does not exist.
    #[error("invalid {0} in the header")]
    Header(&'static str),
    /// The checksum of the stored bytes differs.
    #[error("checksum mismatch")]
    Checksum,
    /// Stored in the clear in an encrypted repository.
    #[error("unencrypted object in an encrypted repository")]
    NotEncrypted,
    /// The cipher refuses it.
    #[error("decryption failed: wrong key or object name")]
    Cipher,
    /// It cannot be unpacked.
    #[error("decompression failed")]
    Unpack,
    /// The content has another hash than its name says.
    #[error("content hash mismatch")]
    Content,
    /// The content makes no sense.
    #[error("{0}")]
    Nonsense(String),
}
