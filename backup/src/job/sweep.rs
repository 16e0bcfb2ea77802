//! A garbage collection: its counts, its time limit and its queue of deletions.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use object_store::ObjectMeta;
use object_store::path::Path;
use tokio::sync::OnceCell;

use crate::repository::blocking;
use crate::repository::lock::{Lock, Time, age};
use crate::{BackupError, Repository, Result};

/// Objects that are deleted together, as many as S3 takes in a request. The lock is looked at before each time: whoever took it away counts on
/// what is there since.
const DELETIONS: usize = 1000;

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

/// A collection at work.
pub(crate) struct Sweep<'a> {
    pub repository: &'a Repository,
    pub options: Options,
    lock: &'a Lock,
    /// The sorted names that decide what is garbage.
    manifests: Vec<String>,
    /// Whether a second listing has found no others.
    is_confirmed: OnceCell<bool>,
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

impl<'a> Sweep<'a> {
    pub async fn begin(
        repository: &'a Repository,
        options: Options,
        lock: &'a Lock,
        manifests: Vec<String>,
        time: Duration,
    ) -> Result<Self> {
        Ok(Self {
            repository,
            options,
            lock,
            manifests,
            is_confirmed: OnceCell::new(),
            now: lock.storage_time().await?,
            began: Instant::now(),
            time,
            found: Mutex::default(),
        })
    }

    /// Begins no further folder.
    pub fn stop(&self) {
        self.found().failed = true;
    }

    /// Deletes the queued objects, even after an error, and then unfinished uploads.
    pub async fn finish(&self, outcome: Result<()>) -> Result<Collected> {
        outcome.and(self.delete(1).await)?;
        let mut collected = self.found().collected;
        if !self.options.dry_run {
            let (storage, grace) = (self.repository.storage.clone(), self.options.grace);
            collected.deleted_objects += blocking(move || storage.sweep_unfinished(grace)).await?;
        }
        let error = self.found().repack_error.take();
        error.map_or(Ok(collected), Err)
    }

    fn found(&self) -> MutexGuard<'_, Found> {
        self.found.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn has_time(&self) -> bool {
        self.is_within(self.time)
    }

    pub fn has_ended_early(&self) -> bool {
        self.found().collected.ended_early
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

    pub fn is_old(&self, file: &ObjectMeta) -> bool {
        age(self.now, file.last_modified) >= self.options.grace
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
        if !*self.is_confirmed.get_or_try_init(|| self.confirm()).await? {
            return Err(BackupError::incomplete_listing());
        }
        self.repository.storage.delete_all(garbage).await
    }

    /// Lists the manifests again, now that the store has listed other objects. None can be new,
    /// because the lock is exclusive.
    async fn confirm(&self) -> Result<bool> {
        let names = self.repository.manifest_names().await?;
        let is_known = |name: &String| self.manifests.binary_search(name).is_ok();
        Ok(names.iter().all(is_known) && self.lock.is_listed().await?)
    }
}
