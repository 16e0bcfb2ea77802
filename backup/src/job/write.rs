//! A backup: its source, its plan and its counts.

use bytes::Bytes;

use crate::repository::id::ContentId;
use crate::repository::manifest::{Geometry, Origin};
use crate::repository::segments::SegmentSet;
use crate::{BackupError, Compression, Manifest, Progress, Repository, Result};

/// What a backup is read from: a snapshot, which does not change.
#[async_trait::async_trait]
pub trait Source: Send + Sync {
    /// Bytes of the volume; both numbers are multiples of 4096.
    async fn read(&self, offset: u64, length: u32) -> std::io::Result<Bytes>;

    /// The blocks in a range that changed since the plan's base, as segments of 4096 bytes counted
    /// from `offset`. Calls come in ascending order. `None` means that only the plan is known.
    async fn changed_blocks(&self, _offset: u64, _length: u64) -> Option<SegmentSet> {
        None
    }

    /// Checks that all reads so far show the planned state.
    async fn confirm(&self) -> Result<()> {
        Ok(())
    }
}

/// A backup to be made.
#[derive(Debug)]
pub struct Plan {
    /// Of what.
    pub origin: Origin,
    /// Its size.
    pub size_bytes: u64,
    /// The backup to which `changed` refers; of the same volume, and complete.
    pub base: Option<Manifest>,
    /// What must be read: what changed since the base, or, without one, what is not zeros.
    pub read: Reading,
    /// The schedule that makes it.
    pub schedule: Option<String>,
    /// How new objects are packed.
    pub compression: Compression,
}

impl Plan {
    /// Whether the source is needed only if the base has lost objects.
    pub fn reads_nothing(&self, geometry: Geometry) -> bool {
        self.to_read(geometry).bytes() == 0
    }

    /// The segments to read.
    pub(crate) fn to_read(&self, geometry: Geometry) -> SegmentSet {
        let mut set = match &self.read {
            Reading::All => SegmentSet::all(geometry),
            Reading::Only(set) => set.clone(),
        };
        if let Some(base) = &self.base {
            // If the volume grew, the base's last segment may have been shorter. What was written behind it is among
            // what changed.
            let last = base.geometry().segments() - 1;
            if geometry.length(last) != base.geometry().length(last) {
                set.add(geometry.offset(last), 1);
            }
        }
        set
    }
}

/// What must be read of a volume.
#[derive(Debug)]
pub enum Reading {
    /// All of it.
    All,
    /// These segments.
    Only(SegmentSet),
}

/// The work of a backup, for its manifest.
#[derive(Default)]
pub(crate) struct Counts {
    pub read_bytes: u64,
    pub sent_bytes: u64,
    pub sent_objects: u64,
}

/// A running backup, as the writers of both formats see it.
pub(crate) struct Job<'a> {
    pub repository: &'a Repository,
    pub source: &'a dyn Source,
    pub geometry: Geometry,
    pub plan: &'a Plan,
    pub progress: &'a dyn Progress,
    pub to_read: SegmentSet,
    /// Whether [`Source::confirm`] alone proves the reads.
    pub may_patch: bool,
    pub base_pages: Vec<ContentId>,
}

impl Job<'_> {
    pub fn base_page(&self, page: u64) -> ContentId {
        self.base_pages
            .get(page as usize)
            .copied()
            .unwrap_or(ContentId::NOTHING)
    }

    pub async fn read(&self, offset: u64, length: u32) -> Result<Bytes> {
        let failed = |source| BackupError::Volume {
            doing: format!("read {length} bytes at {offset} of the snapshot"),
            source,
        };
        let plain = self.source.read(offset, length).await.map_err(failed)?;
        if plain.len() != length as usize {
            return Err(failed(std::io::ErrorKind::UnexpectedEof.into()));
        }
        Ok(plain)
    }
}

/// Whether there is nothing but zeros.
pub(crate) fn is_zeros(bytes: &[u8]) -> bool {
    bytes
        .chunks(64)
        .all(|chunk| chunk.iter().fold(0, |all, byte| all | byte) == 0)
}
