//! Supervision of the disks that are files (docs/internals/disk-files.md).
//!
//! Invariants:
//! - A slot keeps its [`HostFile`] across failures and reopens. While the file is missing, the disk
//!   is reopened through that handle, never from what has taken its path (F1).
//! - A disk is closed for a restoration only if it was served throughout the copy. A failed one is
//!   left to `reopen` first.
//! - Heartbeats read only the results of polls, because a file system may hang.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use ashlar_platform::disk::Backing;
use ashlar_platform::level;
use ashlar_proto::ids::DiskId;
use ashlar_proto::rpc::metadata::DiskFileStatus;
use tokio::task::JoinHandle;

use super::{Daemon, Slot, blocking, missing, paths};
use crate::disk_thread::{DiskHandle, DiskState, boot, on_own_thread};
use crate::error::DiskError;
use crate::host_file::{HostFile, Restore, is_out_of_space};

const POLL_PERIOD: Duration = Duration::from_secs(1);
/// The time before each attempt to restore a file. It lets an `rm -r` or a `mv` finish.
const RESTORE_PAUSE: Duration = Duration::from_secs(5);
/// After a failed attempt, the pause is also this many times as long as the attempt.
const RETRY_FACTOR: u32 = 4;
/// At shutdown, the time for a file system to show whether a file is missing.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// A slot's file, and the results of its last poll.
#[derive(Clone)]
pub(super) struct Watched {
    file: Arc<HostFile>,
    is_missing: bool,
    restore_error: Option<String>,
    /// The disk failed for lack of space, and its file system has been full since.
    is_full: bool,
}

impl Slot {
    /// Whether the disk is a file that has run out of space.
    pub(super) fn lacks_host_space(&self) -> bool {
        self.host
            .as_ref()
            .is_some_and(|host| match self.thread_failure() {
                Some(failure) => is_out_of_space(&failure),
                None => host.is_full,
            })
    }
}

fn is_serving(handle: &DiskHandle) -> bool {
    matches!(*handle.state().borrow(), DiskState::Serving { .. })
}

/// Runs `work` off the runtime's threads.
async fn with_file<T: Send + 'static>(
    file: &Arc<HostFile>,
    work: fn(&HostFile) -> T,
) -> io::Result<T> {
    let file = Arc::clone(file);
    on_own_thread(move || work(&file)).await
}

impl Daemon {
    /// Declares whether the disks hold only throwaway data. Then a disk file on tmpfs, or with
    /// copy-on-write, raises no warning.
    #[must_use]
    pub fn with_scratch_disks(mut self, has_scratch_disks: bool) -> Self {
        self.has_scratch_disks = has_scratch_disks;
        self
    }

    /// The disk files' part of a heartbeat.
    pub(crate) async fn disk_files(&self) -> Vec<DiskFileStatus> {
        let status = |slot: &Slot| {
            let host = slot.host.as_ref()?;
            let warns_of = |backing| host.file.backing == backing && !self.has_scratch_disks;
            Some(DiskFileStatus {
                disk_id: slot.disk.to_vec(),
                missing: host.is_missing,
                restore_error: host.restore_error.clone().unwrap_or_default(),
                file_system_full: slot.lacks_host_space(),
                in_memory: warns_of(Backing::Memory),
                copy_on_write: warns_of(Backing::CopyOnWrite),
            })
        };
        self.disks
            .lock()
            .await
            .values()
            .filter_map(status)
            .collect()
    }

    async fn host_file(&self, path: &Path) -> Option<Arc<HostFile>> {
        let disks = self.disks.lock().await;
        Some(Arc::clone(&disks.get(path)?.host.as_ref()?.file))
    }

    async fn update_host(&self, path: &Path, change: impl FnOnce(&mut Watched)) {
        let mut disks = self.disks.lock().await;
        if let Some(host) = disks.get_mut(path).and_then(|slot| slot.host.as_mut()) {
            change(host);
        }
    }

    /// The path at which the disk that is listed at `path` can be opened.
    pub(super) async fn source(&self, path: &Path) -> PathBuf {
        match self.host_file(path).await {
            Some(file) if with_file(&file, HostFile::is_missing).await.unwrap_or(true) => {
                file.descriptor_path()
            }
            _ => path.to_owned(),
        }
    }

    /// Whether `disk` is listed at `path`, and only this process still has its file.
    pub(super) async fn holds_deleted(&self, path: &Path, disk: DiskId) -> bool {
        let slot = self.disks.lock().await.get(path).cloned();
        let Some(host) = slot
            .filter(|slot| slot.disk == disk)
            .and_then(|slot| slot.host)
        else {
            return false;
        };
        with_file(&host.file, |f| f.is_deleted() && f.is_missing())
            .await
            .unwrap_or(true)
    }

    /// Keeps the file of a disk that is about to be opened. `None` for a device.
    pub(super) async fn hold(&self, path: &Path) -> Result<Option<Arc<HostFile>>, DiskError> {
        if let Some(file) = self.host_file(path).await
            && with_file(&file, |f| f.is_in_place() || f.is_missing())
                .await
                .unwrap_or(true)
        {
            return Ok(Some(file));
        }
        let owned = path.to_owned();
        let file = blocking(path, move || HostFile::open(&owned))
            .await?
            .map(Arc::new);
        let backing = file.as_ref().map(|file| file.backing);
        match backing.filter(|_| !self.has_scratch_disks) {
            Some(Backing::Memory) => tracing::warn!(path = %path.display(),
                "a disk file is on tmpfs, and a reboot erases it; use persistent storage"),
            Some(Backing::CopyOnWrite) => tracing::warn!(path = %path.display(),
                "a disk file is copy-on-write, and can take more space than its size; replace it \
                 with a new file on btrfs, and with a device elsewhere"),
            _ => {}
        }
        let host = file.clone().map(|file| Watched {
            file,
            is_missing: false,
            restore_error: None,
            is_full: false,
        });
        self.update_slot(path, |slot| slot.host = host).await;
        Ok(file)
    }

    /// Lets go of a failed disk's file when an operator adds another disk at its path.
    pub(super) async fn release_if_replaced(&self, path: &Path) {
        if self.host_file(path).await.is_some()
            && let Ok((found, _)) = paths::identity(path).await
        {
            let release = |slot: &mut Slot| drop(slot.host.take_if(|_| found.disk != slot.disk));
            self.update_slot(path, release).await;
        }
    }

    /// Gives each disk file a task of its own, for as long as the daemon runs.
    pub(super) async fn watch_host_files(self: Arc<Self>) {
        let mut tasks: BTreeMap<PathBuf, JoinHandle<()>> = BTreeMap::new();
        loop {
            tokio::time::sleep(POLL_PERIOD).await;
            tasks.retain(|_, task| !task.is_finished());
            let disks = self.disks.lock().await;
            for (path, _) in disks.iter().filter(|(_, slot)| slot.host.is_some()) {
                let watch = || tokio::spawn(Arc::clone(&self).watch(path.clone()));
                tasks.entry(path.clone()).or_insert_with(watch);
            }
        }
    }

    async fn watch(self: Arc<Self>, path: PathBuf) {
        let mut due: Option<Instant> = None;
        while let Some(is_missing) = self.poll(&path).await {
            let now = Instant::now();
            match due {
                _ if !is_missing => due = None,
                None => {
                    tracing::error!(path = %path.display(),
                        "a disk file was deleted, renamed or replaced; do not restart this daemon \
                         or its node until it has restored the file");
                    due = Some(now + RESTORE_PAUSE);
                }
                Some(at) if now < at => {}
                Some(_) => {
                    let error = self.restore(&path).await.err().map(|e| e.to_string());
                    let pause = RESTORE_PAUSE + now.elapsed() * RETRY_FACTOR;
                    due = error.is_some().then(|| Instant::now() + pause);
                    self.update_host(&path, |host| {
                        if error.is_none() || host.restore_error.is_none() {
                            log_restore(&path, error.as_deref());
                        }
                        (host.is_missing, host.restore_error) = (error.is_some(), error);
                    })
                    .await;
                }
            }
            tokio::time::sleep(POLL_PERIOD).await;
        }
    }

    /// Records the state of a file, and returns whether it is missing. `None` ends the watch.
    async fn poll(&self, path: &Path) -> Option<bool> {
        let file = self.host_file(path).await?;
        let polled = with_file(&file, |f| (f.is_missing(), f.is_file_system_full()));
        let (is_missing, is_full) = polled.await.ok()?;
        let mut disks = self.disks.lock().await;
        let slot = disks.get_mut(path)?;
        // Until the disk is served again, the leader remembers it as failed.
        let is_down = !slot.handle.as_deref().is_some_and(is_serving);
        let is_full = slot.lacks_host_space() && (is_full || is_down);
        let host = slot.host.as_mut()?;
        (host.is_missing, host.is_full) = (is_missing, is_full);
        host.restore_error.take_if(|_| !is_missing);
        Some(is_missing)
    }

    /// Puts a missing file back at its path, and goes on serving the disk whatever the outcome.
    async fn restore(self: &Arc<Self>, path: &Path) -> io::Result<()> {
        let unserved = || io::Error::other("the disk is not served");
        let served = async || {
            let slot = self.disks.lock().await.get(path)?.clone();
            let handle = slot.handle.clone().filter(|handle| is_serving(handle))?;
            Some((slot.host?.file, handle, slot.disk, slot.generation))
        };
        // The handle is not kept, because `admission` ends a thread by dropping it.
        let (file, _, disk, generation) = served().await.ok_or_else(unserved)?;
        self.restore_data_dir().await;
        if with_file(&file, HostFile::begin_restore).await?? == Restore::Done {
            return Ok(());
        }
        let unchanged = served()
            .await
            .filter(|now| Arc::ptr_eq(&now.0, &file) && now.3 == generation);
        let Some((_, handle, ..)) = unchanged else {
            // Without a slot, a shutdown is about to finish the copy, or it goes with the file.
            if self.host_file(path).await.is_some() {
                with_file(&file, HostFile::cancel_restore).await?;
            }
            return Err(unserved());
        };
        // The disk counts as being opened from here on, so nothing else reopens it.
        self.update_slot(path, |slot| slot.handle = None).await;
        handle.stop().await;
        let outcome = self.finish_restore(&file, disk, Some(&handle)).await;
        drop(handle);
        if self.host_file(path).await.is_some()
            && let Err(error) = self.open_disk(path).await
        {
            self.update_slot(path, |slot| slot.failure = Some(error.to_string()))
                .await;
            if self.is_missing(path).await {
                let (daemon, path) = (Arc::clone(self), path.to_owned());
                tokio::spawn(async move { daemon.serve_when_there(&path, missing::PAUSE).await });
            }
        }
        self.changed.notify_one();
        outcome
    }

    async fn finish_restore(
        &self,
        file: &Arc<HostFile>,
        disk: DiskId,
        stopped: Option<&DiskHandle>,
    ) -> io::Result<()> {
        let is_clean = stopped.is_some_and(|handle| *handle.state().borrow() == DiskState::Stopped);
        let (file, note) = (Arc::clone(file), self.failure_note(disk));
        on_own_thread(move || {
            // The record of the failure may have been deleted with the file.
            if !is_clean {
                boot::record_failure(&note).inspect_err(|_| file.cancel_restore())?;
            }
            file.finish_restore()
        })
        .await?
    }

    /// Restores the file of a stopped disk, if it is missing, before the process lets go of it.
    pub(super) async fn restore_at_exit(&self, path: &Path, slot: &Slot) {
        let Some(Watched { file, .. }) = &slot.host else {
            return;
        };
        let check = tokio::time::timeout(CHECK_TIMEOUT, with_file(file, HostFile::is_missing));
        if !matches!(check.await, Ok(Ok(true))) {
            return;
        }
        tracing::warn!(path = %path.display(), "restoring a missing disk file before exiting");
        self.restore_data_dir().await;
        let restore = async {
            with_file(file, HostFile::begin_restore).await??;
            self.finish_restore(file, slot.disk, slot.handle.as_deref())
                .await
        };
        match restore.await {
            Ok(()) => log_restore(path, None),
            Err(error) => tracing::error!(path = %path.display(), %error,
                "cannot restore a disk file before exiting; if it was deleted, replace the disk"),
        }
    }

    /// Writes the node file again, which is often deleted together with a disk file.
    pub(super) async fn restore_data_dir(&self) {
        let directory = self.config.data_dir.clone();
        let is_lost = move || {
            !directory.join("node.json").exists()
                && ashlar_platform::fs::create_private_dir(&directory).is_ok()
        };
        if on_own_thread(is_lost).await.unwrap_or(false) {
            self.file.lock().await.save_if_possible();
            // The next heartbeat saves the feature level.
            self.level.store(level::FIRST, Ordering::Relaxed);
        }
    }
}

fn log_restore(path: &Path, error: Option<&str>) {
    let path = path.display();
    match error {
        None => tracing::warn!(%path,
            "restored a disk file; to free its space, run `ashlar disk evacuate` and `ashlar disk \
             remove` before deleting it"),
        Some(error) => tracing::error!(%path, error,
            "cannot restore a disk file, and will retry; remove the cause, or add another disk"),
    }
}
