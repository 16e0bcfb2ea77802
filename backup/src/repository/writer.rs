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

use uuid::Uuid;

use super::codec::{Compression, Kind};
use super::id::ContentId;
use super::lock::{Lock, Purpose};
use super::manifest::{Geometry, Manifest};
use super::{Repository, now_unix_ms};
use crate::error::{BackupError, Result};
use crate::job::write::Job;
pub use crate::job::write::{Plan, Reading, Source};
use crate::{Progress, formats};

/// Longest wait for a collection of garbage, which sees to it that it is shorter; one that was killed is in the way for [`super::lock::STALE`].
const WAIT_MAX: Duration = Duration::from_secs(3600);
/// Pause between two looks whether it is done.
const WAIT_PAUSE: Duration = Duration::from_secs(2);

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

impl Job<'_> {
    async fn run(
        &self,
        lock: &Lock,
        losses: BTreeSet<String>,
        confirm: Option<impl AsyncFnOnce() -> Result<()>>,
    ) -> Result<Manifest> {
        let began_unix_ms = now_unix_ms();
        self.progress.begin(self.to_read.bytes());
        let (ids, counts) = formats::write(self).await?;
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
