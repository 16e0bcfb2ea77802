//! Garbage collection of the objects that deleted and interrupted backups leave behind.
//!
//! Invariants:
//! - Nothing is deleted unless every manifest and page is readable (B4).
//! - Objects younger than the grace period, by the store's clock, are kept.
//! - The lock excludes backups (B5). A long collection stops before waiting backups time out, and
//!   the next one starts at another prefix.
//! - All requests complete before the lock is released, even after an error: a late deletion could
//!   remove an object that a new backup reuses.
//! - Memory: at most 21 bytes per referenced segment of format 1, and half as much again while the
//!   table grows.

use std::collections::HashSet;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use futures::{StreamExt as _, TryStreamExt as _, stream};
use object_store::ObjectMeta;
use object_store::path::Path;
use uuid::Uuid;

use crate::error::{BackupError, Result};
use crate::packed::{self, map::Maps};
use crate::repository::codec::Kind;
use crate::repository::id::ContentId;
use crate::repository::lock::{Lock, Purpose, Time};
use crate::repository::manifest::{content_name, parse_content_name};
use crate::repository::{Repository, blocking};

/// Folders that are listed, and requests to delete, at the same time.
const FOLDERS_IN_FLIGHT: usize = 8;
/// Objects that are deleted together, as many as S3 takes in a request. The lock is looked at before each time: whoever took it away counts on
/// what is there since.
const DELETIONS: usize = 1000;
/// With fewer segments, a listing per folder would return mostly empty pages.
const MANY_SEGMENTS: usize = 256 * 1000;
/// After so long no folder is begun any more: half of the time for which backups wait.
const SWEEP_MAX: Duration = Duration::from_secs(30 * 60);

/// Objects that are younger stay, unless an operator says otherwise.
pub const GRACE: Duration = Duration::from_secs(24 * 3600);

/// How to collect.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// Younger objects stay.
    pub grace: Duration,
    /// Only say what would be deleted.
    pub dry_run: bool,
    /// Take the locks of others away: their owners are known to be gone.
    pub break_locks: bool,
}

/// What was collected.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, serde::Serialize)]
pub struct Collected {
    /// Objects that backups need.
    pub kept_objects: u64,
    /// Their size.
    pub kept_bytes: u64,
    /// Objects that none needs, and that are old enough.
    pub deleted_objects: u64,
    /// Their size.
    pub deleted_bytes: u64,
    /// Objects that none needs, within the grace period.
    pub young_objects: u64,
    /// It did not look everywhere, as backups were not to wait any longer: there may be more.
    pub ended_early: bool,
    /// Packs that were rewritten without their garbage. `deleted_bytes` includes the gain.
    pub repacked_objects: u64,
}

/// Deletes what no backup needs.
///
/// # Errors
/// Somebody works on the repository; a manifest or page cannot be read; or the storage failed. What was not deleted is next time.
pub async fn collect(repository: &Repository, options: Options) -> Result<Collected> {
    collect_within(repository, options, SWEEP_MAX).await
}

/// The same, and no folder is begun after so long.
pub(crate) async fn collect_within(
    repository: &Repository,
    options: Options,
    time: Duration,
) -> Result<Collected> {
    let what = "garbage collection";
    let (storage, codec) = (&repository.storage, &repository.codec);
    let lock = Lock::take(storage, codec, Purpose::Gc, what, options.break_locks).await?;
    let result = sweep(repository, options, &lock, time).await;
    let released = lock.release().await;
    let collected = result?;
    released?;
    Ok(collected)
}

/// The pages and segments that backups need, by the first 8 bytes of their names only: there are millions. Where garbage has a name that begins
/// as one of theirs it stays; nothing else can come of that.
#[derive(Default)]
struct Needed(HashSet<u64>);

impl Needed {
    /// Does not say whether it was there: that may have been another one.
    fn add(&mut self, id: &ContentId) {
        self.0.insert(id.prefix());
    }

    fn may_have(&self, id: &ContentId) -> bool {
        self.0.contains(&id.prefix())
    }
}

/// The error for a manifest, page or map that is corrupt or missing.
pub(crate) fn unknown(name: &str, error: BackupError) -> BackupError {
    if !error.is_damage() {
        return error;
    }
    BackupError::GarbageUnknown {
        name: name.to_owned(),
        reason: error.to_string(),
    }
}

/// Every page, segment and map that a backup needs.
async fn needed(repository: &Repository) -> Result<(Needed, Maps)> {
    let mut maps = Maps::new();
    let (mut seen, mut pages) = (HashSet::new(), Vec::new());
    let mut reading = repository.read_manifests(repository.manifest_names().await?);
    while let Some((name, manifest)) = reading.next().await {
        let manifest = manifest.map_err(|e| unknown(&name, e))?;
        match manifest.is_packed() {
            true => packed::map::add_maps(&mut maps, &manifest)?,
            false => pages.extend(manifest.stored_pages()?.filter(|p| seen.insert(p.id))),
        }
    }
    drop(seen);
    let mut needed = Needed::default();
    let mut reading = repository.read_pages(pages);
    while let Some((page, ids)) = reading.next().await {
        needed.add(&page.id);
        let ids = ids.map_err(|e| unknown(&content_name(Kind::Page, page.id), e))?;
        ids.iter().for_each(|id| needed.add(id));
    }
    Ok((needed, maps))
}

/// The folders of pages and segments, each time from another one on.
fn folders(needed: &Needed) -> Vec<String> {
    if needed.0.len() < MANY_SEGMENTS {
        return vec!["pages".to_owned(), "data".to_owned()];
    }
    let first = Uuid::new_v4().as_bytes()[0];
    let all = (0..=u8::MAX).map(|n| first.wrapping_add(n));
    all.flat_map(|n| [format!("pages/{n:02x}"), format!("data/{n:02x}")])
        .collect()
}

async fn sweep(
    repository: &Repository,
    options: Options,
    lock: &Lock,
    time: Duration,
) -> Result<Collected> {
    let (needed, maps) = needed(repository).await?;
    let sweep = Sweep {
        repository,
        options,
        lock,
        now: lock.storage_time().await?,
        began: Instant::now(),
        time,
        found: Mutex::default(),
    };
    let mut swept = stream::iter(folders(&needed))
        .map(|folder| sweep.folder(folder, &needed))
        .buffer_unordered(FOLDERS_IN_FLIGHT);
    let mut outcome = Ok(());
    while let Some(folder) = swept.next().await {
        sweep.found().failed |= folder.is_err();
        outcome = outcome.and(folder);
    }
    outcome?;
    let outcome = match repository.is_packed() {
        true => Box::pin(packed::gc::sweep(&sweep, &maps)).await,
        false => Ok(()),
    };
    outcome.and(sweep.delete(1).await)?;
    let mut collected = sweep.found().collected;
    if !options.dry_run {
        let (storage, grace) = (repository.storage.clone(), options.grace);
        collected.deleted_objects += blocking(move || storage.sweep_unfinished(grace)).await?;
    }
    let error = sweep.found().repack_error.take();
    error.map_or(Ok(collected), Err)
}

/// A collection at work.
pub(crate) struct Sweep<'a> {
    pub repository: &'a Repository,
    pub options: Options,
    lock: &'a Lock,
    now: Time,
    began: Instant,
    time: Duration,
    found: Mutex<Found>,
}

/// What it found so far.
#[derive(Default)]
struct Found {
    collected: Collected,
    /// Of all folders, until it is enough for a request.
    garbage: Vec<Path>,
    /// No further folder is begun.
    failed: bool,
    repack_error: Option<BackupError>,
}

impl Sweep<'_> {
    fn found(&self) -> MutexGuard<'_, Found> {
        self.found.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn folder(&self, folder: String, needed: &Needed) -> Result<()> {
        let mut listing = self.repository.storage.list(&folder);
        while self.has_time()
            && let Some(file) = listing.try_next().await?
        {
            if let Some((_, id)) = parse_content_name(file.location.as_ref()) {
                self.judge(&file, needed.may_have(&id)).await?;
            }
        }
        Ok(())
    }

    pub fn has_time(&self) -> bool {
        self.is_within(self.time)
    }

    /// Repacking gets half of the time, which leaves the rest for deletions.
    pub fn may_repack(&self, files: &[ObjectMeta]) -> bool {
        let has_failed = self.found().repack_error.is_some();
        !has_failed && files.iter().all(|file| self.is_old(file)) && self.is_within(self.time / 2)
    }

    /// The collection goes on, and fails with this error at its end.
    pub fn stop_repacking(&self, error: BackupError) {
        self.found().repack_error = Some(error);
    }

    fn is_within(&self, time: Duration) -> bool {
        let mut found = self.found();
        let is_within = self.began.elapsed() < time && !found.failed;
        found.collected.ended_early |= !is_within;
        is_within
    }

    fn is_old(&self, file: &ObjectMeta) -> bool {
        (self.now - file.last_modified).to_std().unwrap_or_default() >= self.options.grace
    }

    pub fn keep(&self, bytes: u64) {
        let collected = &mut self.found().collected;
        collected.kept_objects += 1;
        collected.kept_bytes += bytes;
    }

    /// Counts an object, and queues its deletion if it is old garbage.
    pub async fn judge(&self, file: &ObjectMeta, is_needed: bool) -> Result<()> {
        if is_needed {
            self.keep(file.size);
        } else if self.is_old(file) {
            let mut found = self.found();
            found.collected.deleted_objects += 1;
            found.collected.deleted_bytes += file.size;
            found.garbage.push(file.location.clone());
        } else {
            self.found().collected.young_objects += 1;
        }
        self.delete(DELETIONS).await
    }

    /// Deletes the objects that one of `bytes` has replaced. That is not postponed, so that
    /// repacking needs free space for only one pack.
    pub async fn replace(&self, files: &[ObjectMeta], bytes: u64) -> Result<()> {
        self.keep(bytes);
        {
            let mut found = self.found();
            let before: u64 = files.iter().map(|file| file.size).sum();
            found.collected.repacked_objects += 1;
            found.collected.deleted_bytes += before.saturating_sub(bytes);
            found
                .garbage
                .extend(files.iter().map(|file| file.location.clone()));
        }
        self.delete(1).await
    }

    /// Deletes the queued objects, if there are at least so many.
    async fn delete(&self, at_least: usize) -> Result<()> {
        if self.found().garbage.len() < at_least {
            return Ok(());
        }
        let garbage = std::mem::take(&mut self.found().garbage);
        if self.options.dry_run {
            return Ok(());
        }
        self.lock.check().await?;
        self.repository.storage.delete_all(garbage).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(number: u64, rest: u8) -> ContentId {
        let mut bytes = [rest; ContentId::BYTES];
        bytes[..8].copy_from_slice(&number.to_le_bytes());
        ContentId::new(bytes)
    }

    fn entry_bytes<T>(_: &HashSet<T>) -> usize {
        size_of::<T>()
    }

    #[test]
    fn what_backups_need_takes_little_memory() {
        // One more, and there are twice as many slots: the worst that there is.
        let count = (1 << 17) / 8 * 7 + 1;
        let mut needed = Needed::default();
        (0..count).for_each(|n| needed.add(&id(n, 0)));
        // Seven of eight slots may be in use; each has a byte beside it.
        let slots = needed.0.capacity() / 7 * 8;
        assert!(slots * (entry_bytes(&needed.0) + 1) <= 21 * count as usize);
    }

    #[test]
    fn a_name_that_begins_as_a_needed_one_is_kept_and_no_needed_one_is_lost() {
        let mut needed = Needed::default();
        needed.add(&id(1, 1));
        needed.add(&id(1, 2));
        needed.add(&id(2, 1));
        for kept in [id(1, 1), id(1, 2), id(2, 1), id(1, 3)] {
            assert!(needed.may_have(&kept));
        }
        assert!(!needed.may_have(&id(3, 1)));
    }
}
