//! The backup writer, which copies a source into a repository.
//!
//! Invariants:
//! - The manifest is written after its pages and segments, and after checking the lock and the
//!   description. It is deleted again if the lock turns out to be lost.
//! - The base is revalidated under the lock, which protects its objects. A backup from before a
//!   recorded loss is no base.
//! - Objects of an interrupted backup are found and not uploaded again.
//! - Segments that are not read come from the base, or are zero without one.

use std::collections::BTreeSet;
use std::future::Ready;
use std::time::{Duration, Instant};

use bytes::Bytes;
use uuid::Uuid;

use super::codec::{Compression, Kind};
use super::id::ContentId;
use super::lock::{Lock, Purpose};
use super::manifest::{Geometry, Manifest, Origin};
use super::segments::SegmentSet;
use super::{Repository, now_unix_ms, segment_writer};
use crate::error::{BackupError, Result};
use crate::{Progress, packed};

/// Longest wait for a collection of garbage, which sees to it that it is shorter; one that was killed is in the way for [`super::lock::STALE`].
const WAIT_MAX: Duration = Duration::from_secs(3600);
/// Pause between two looks whether it is done.
const WAIT_PAUSE: Duration = Duration::from_secs(2);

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
    fn to_read(&self, geometry: Geometry) -> SegmentSet {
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

/// Makes a backup.
///
/// # Errors
/// The storage or the volume failed, the repository is locked, or the lock was lost. Nothing is listed then, and the same call
/// again sends only what is still missing.
pub async fn backup(
    repository: &Repository,
    source: &dyn Source,
    plan: Plan,
    progress: &dyn Progress,
) -> Result<Manifest> {
    let confirm = None::<fn() -> Ready<Result<()>>>;
    back_up(repository, source, plan, progress, confirm).await
}

/// The same, unless `confirm` fails: it is asked after the last read whether all that was read is of one state.
/// That is too late for patches, so this does not repair older backups. [`Source::confirm`] allows both.
///
/// # Errors
/// As for [`backup`], and that of `confirm`.
pub async fn backup_if(
    repository: &Repository,
    source: &dyn Source,
    plan: Plan,
    progress: &dyn Progress,
    confirm: impl AsyncFnOnce() -> Result<()>,
) -> Result<Manifest> {
    back_up(repository, source, plan, progress, Some(confirm)).await
}

async fn back_up(
    repository: &Repository,
    source: &dyn Source,
    plan: Plan,
    progress: &dyn Progress,
    confirm: Option<impl AsyncFnOnce() -> Result<()>>,
) -> Result<Manifest> {
    let geometry = Geometry {
        size_bytes: plan.size_bytes,
        segment_bytes: repository.description().segment_bytes,
    };
    geometry.check().map_err(BackupError::Mismatch)?;
    if let Some(base) = &plan.base
        && (base.origin.volume_id != plan.origin.volume_id || base.size_bytes > plan.size_bytes)
    {
        return Err(BackupError::Mismatch(format!(
            "backup {} cannot be the base: it is of a different or larger volume",
            base.backup_id
        )));
    }
    if plan.base.as_ref().is_some_and(|base| {
        base.is_packed() != repository.is_packed() || base.segment_bytes != geometry.segment_bytes
    }) {
        return Err(BackupError::Mismatch(
            "the base has a different format or segment size".into(),
        ));
    }
    let job = Job {
        repository,
        source,
        geometry,
        plan: &plan,
        progress,
        to_read: plan.to_read(geometry),
        may_patch: confirm.is_none(),
        base_pages: plan
            .base
            .as_ref()
            .map_or(Ok(Vec::new()), Manifest::page_ids)?,
    };
    let what = format!("backup of volume {}", plan.origin.volume_name);
    let lock = take_lock(repository, Purpose::Backup, &what).await?;
    let result = match find_base(repository, plan.base.as_ref()).await {
        Ok(losses) => job.run(&lock, losses, confirm).await,
        Err(e) => Err(e),
    };
    // A lock that stays becomes stale; the backup's outcome matters more.
    let released = lock.release().await;
    let manifest = result?;
    if let Err(e) = released {
        tracing::warn!("{e}: garbage collection is blocked until the unreleased lock expires");
    }
    Ok(manifest)
}

/// Takes a lock. Only a collection of garbage is in the way of what is done here: it ends by itself, and is waited for.
async fn take_lock(repository: &Repository, purpose: Purpose, what: &str) -> Result<Lock> {
    let (storage, codec) = (&repository.storage, &repository.codec);
    let began = Instant::now();
    let mut told = false;
    loop {
        match Lock::take(storage, codec, purpose, what, false).await {
            Err(e @ BackupError::Locked { .. }) if began.elapsed() < WAIT_MAX => {
                if !std::mem::replace(&mut told, true) {
                    tracing::warn!("{e}; waiting for the lock");
                }
                tokio::time::sleep(WAIT_PAUSE).await;
            }
            taken => return taken,
        }
    }
}

/// Makes sure that a base was not deleted since it was chosen, as what it needs may have been collected as garbage then, and lacks
/// nothing that was found lost. What is known of losses.
async fn find_base(repository: &Repository, base: Option<&Manifest>) -> Result<BTreeSet<String>> {
    let losses = repository.losses().await?;
    let Some(base) = base else {
        return Ok(losses);
    };
    match repository.manifest(&base.object_name()).await {
        Ok(found) if found == *base && found.may_be_base(&losses) => Ok(losses),
        Ok(_) | Err(BackupError::Missing(_)) => Err(BackupError::Mismatch(format!(
            "base backup {} was deleted or found corrupt meanwhile; run the command again",
            base.backup_id
        ))),
        Err(e) => Err(e),
    }
}

/// Deletes a backup's manifest; what it alone needed is garbage from then on.
///
/// # Errors
/// The storage failed, or garbage is being collected.
pub async fn delete(repository: &Repository, manifest_name: &str) -> Result<()> {
    let lock = take_lock(repository, Purpose::Delete, "deletion of a backup").await?;
    let result = repository.storage.delete(manifest_name).await;
    let released = lock.release().await;
    result.and(released)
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
    base_pages: Vec<ContentId>,
}

impl Job<'_> {
    async fn run(
        &self,
        lock: &Lock,
        losses: BTreeSet<String>,
        confirm: Option<impl AsyncFnOnce() -> Result<()>>,
    ) -> Result<Manifest> {
        let began_unix_ms = now_unix_ms();
        self.progress.begin(self.to_read.bytes());
        let (ids, counts) = match self.repository.is_packed() {
            true => Box::pin(packed::writer::write(self)).await?,
            false => Box::pin(segment_writer::write(self)).await?,
        };
        let text = |id: ContentId| {
            if id.is_nothing() {
                String::new()
            } else {
                id.to_string()
            }
        };
        let pages = ids.into_iter().map(text).collect();
        self.source.confirm().await?;
        if let Some(confirm) = confirm {
            Box::pin(confirm()).await?;
        }
        let manifest = Manifest {
            format: self.repository.description().format,
            backup_id: Uuid::now_v7(),
            origin: self.plan.origin.clone(),
            schedule: self.plan.schedule.clone(),
            size_bytes: self.geometry.size_bytes,
            segment_bytes: self.geometry.segment_bytes,
            base: self.plan.base.as_ref().map(|b| b.backup_id),
            began_unix_ms,
            finished_unix_ms: now_unix_ms(),
            compression: self.plan.compression,
            read_bytes: counts.read_bytes,
            sent_bytes: counts.sent_bytes,
            sent_objects: counts.sent_objects,
            losses,
            pages,
        };
        self.publish(&manifest, lock).await?;
        Ok(manifest)
    }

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

    async fn publish(&self, manifest: &Manifest, lock: &Lock) -> Result<()> {
        let name = manifest.object_name();
        let text = manifest.to_bytes()?;
        let object =
            self.repository
                .codec
                .encode(Kind::Manifest, &name, &text, Compression::Zstd)?;
        self.repository.check_description().await?;
        lock.check().await?;
        // The id is new, so the write needs no condition and may be repeated.
        if let Err(e) = self.repository.storage.put(&name, object).await {
            // It may be there all the same, and what failed is not to be listed. The first error says more.
            let _ = self.repository.storage.delete(&name).await;
            return Err(e);
        }
        // Had it been lost before the put, garbage may have been collected that this backup needs.
        if let Err(e) = lock.check().await {
            self.repository.storage.delete(&name).await?;
            return Err(e);
        }
        Ok(())
    }
}

/// Whether there is nothing but zeros.
pub(crate) fn is_zeros(bytes: &[u8]) -> bool {
    bytes
        .chunks(64)
        .all(|chunk| chunk.iter().fold(0, |all, byte| all | byte) == 0)
}
