//! The daemon of one node: its identity, its cluster, and its disks with their threads.
//!
//! Invariants:
//! - A disk of another cluster is not served. A new disk joins this cluster before it is opened.
//! - A disk that cannot be served stays listed with its error, and does not affect the others.

mod admission;
mod host_files;
mod identity;
mod labels;
mod missing;
mod paths;
mod reinstalled;
mod reopen;
#[doc(hidden)]
pub mod simulated;
#[cfg(test)]
pub(crate) mod tests;
mod unserved;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

use ashlar_platform::level;
use ashlar_proto::disk_secret::DiskSecret;
use ashlar_proto::ids::{ClusterId, DiskId, NodeId};
use ashlar_proto::rpc::metadata::GetClusterRequest;
use ashlar_proto::ticket::PublicKey;
use nbd_client::client::Members;
use tokio::sync::{Mutex, Notify, OnceCell};

use crate::config::{NodeFile, ServeConfig};
use crate::disk_file;
use crate::disk_thread::{
    ADMIN_TIMEOUT, DiskGone, DiskHandle, DiskState, DiskThreadConfig, on_own_thread,
};
use crate::engine::{AdminReply, AdminRequest, EngineStatus, Trust};
use crate::error::{DiskError, IdentityError};
use crate::format::{FORMAT_2_LEVEL, FORMAT_3_LEVEL};
use crate::store::StoreConfig;

pub use labels::LabelChange;

/// How often disks are told the time, which tickets are judged by.
const CLOCK_INTERVAL: Duration = Duration::from_secs(60);

/// A disk in the daemon's list.
#[derive(Clone, Default)]
struct Slot {
    /// NIL as long as its superblock was not read.
    disk: DiskId,
    secret: Option<DiskSecret>,
    /// Its superblock has this one at least since it is open.
    generation: u64,
    handle: Option<Arc<DiskHandle>>,
    /// `None` for a device.
    host: Option<host_files::Watched>,
    failure: Option<String>,
    labels: BTreeMap<String, String>,
}

/// How a disk fares.
#[derive(Clone, PartialEq, Debug)]
pub struct DiskReport {
    /// The disk; NIL if its superblock could not be read.
    pub disk: DiskId,
    /// What shows that it is here.
    pub secret: Option<DiskSecret>,
    /// Of its superblock, when it was opened.
    pub generation: u64,
    /// The file or device.
    pub path: PathBuf,
    /// Where it is reached; empty if it is not served.
    pub address: String,
    /// The store's life; 0 if it is not open.
    pub incarnation: u64,
    /// Labels of the disk.
    pub labels: BTreeMap<String, String>,
    /// Why it is not served, if so.
    pub failure: Option<String>,
    /// What its engine says.
    pub status: EngineStatus,
}

/// See the module.
pub struct Daemon {
    config: ServeConfig,
    node: NodeId,
    /// See `identity`.
    instance_key: Vec<u8>,
    is_duplicate: AtomicBool,
    has_scratch_disks: bool,
    admin_address: SocketAddr,
    metadata: Members,
    cluster: OnceCell<ClusterId>,
    file: Mutex<NodeFile>,
    /// What the disks go by in the matter of tickets, and when they were told.
    trust: Mutex<(Trust, Option<Instant>)>,
    disks: Mutex<BTreeMap<PathBuf, Slot>>,
    /// The failed disks that volumes wait for, as of the last heartbeat.
    awaited_disks: Mutex<Vec<DiskId>>,
    changed: Notify,
    /// See `reinstalled`.
    regained: Notify,
    /// The cluster's feature level as it is kept in the data directory.
    level: AtomicU32,
    /// Whether the node is of use to the cluster, or why not.
    standing: std::sync::Mutex<Result<(), String>>,
    pub(crate) simulated_network: Option<Arc<dyn simulated::DataNetwork>>,
}

impl Daemon {
    /// A daemon that serves nothing yet.
    pub fn new(
        config: ServeConfig,
        file: NodeFile,
        metadata: Members,
        admin_address: SocketAddr,
    ) -> Self {
        Self {
            node: file.node(),
            instance_key: identity::instance_key(&config.data_dir),
            is_duplicate: AtomicBool::new(identity::marker(&config.data_dir).exists()),
            has_scratch_disks: false,
            config,
            admin_address,
            metadata,
            cluster: OnceCell::new(),
            trust: Mutex::new((file.trust(), None)),
            file: Mutex::new(file),
            disks: Mutex::new(BTreeMap::new()),
            awaited_disks: Mutex::default(),
            changed: Notify::new(),
            regained: Notify::new(),
            level: AtomicU32::new(level::FIRST),
            standing: std::sync::Mutex::new(Err("not registered yet".to_owned())),
            simulated_network: None,
        }
    }

    /// Its settings.
    pub fn config(&self) -> &ServeConfig {
        &self.config
    }

    /// The node.
    pub fn node(&self) -> NodeId {
        self.node
    }

    /// Where its administration listens.
    pub fn admin_address(&self) -> SocketAddr {
        self.admin_address
    }

    /// The metadata cluster.
    pub fn metadata(&self) -> &Members {
        &self.metadata
    }

    /// Whether this node is of use to the cluster.
    ///
    /// # Errors
    /// Why not.
    pub fn standing(&self) -> Result<(), String> {
        let standing = self.standing.lock();
        standing.unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Remembers how the last report to the metadata cluster went.
    pub fn set_standing(&self, standing: Result<(), String>) {
        *self.standing.lock().unwrap_or_else(PoisonError::into_inner) = standing;
    }

    /// Keeps the cluster's feature level, so that a release that is too old does not start here.
    pub async fn keep_level(&self, reached: u32, release: &str) {
        if reached <= self.level.load(Ordering::Relaxed) {
            return;
        }
        let (directory, release) = (self.config.data_dir.clone(), release.to_owned());
        let remember = move || level::remember(&directory, reached, &release);
        match tokio::task::spawn_blocking(remember).await {
            Ok(Ok(())) => self.level.store(reached, Ordering::Relaxed),
            // The next heartbeat brings it again.
            outcome => tracing::error!(?outcome, "cannot save the cluster's feature level"),
        }
    }

    /// Disks in its list.
    pub async fn disk_count(&self) -> usize {
        self.disks.lock().await.len()
    }

    /// The files and devices that it is to serve.
    async fn paths(&self) -> Vec<PathBuf> {
        let file = self.file.lock().await;
        file.disks().iter().map(|d| d.path.clone()).collect()
    }

    /// Disks that are neither served nor known to have failed: they are being opened, or looked for.
    pub async fn disks_opening(&self) -> usize {
        let paths = self.paths().await;
        let disks = self.disks.lock().await;
        let sought = paths.iter().filter(|path| !disks.contains_key(*path));
        let opening = |slot: &&Slot| match &slot.handle {
            None => slot.failure.is_none(),
            Some(handle) => *handle.state().borrow() == DiskState::Opening,
        };
        sought.count() + disks.values().filter(opening).count()
    }

    /// Waits for a change of the disks.
    pub async fn changed(&self) {
        self.changed.notified().await;
    }

    /// The cluster, as its members name it; waits until one answers.
    pub async fn cluster(&self) -> ClusterId {
        *self
            .cluster
            .get_or_init(|| async {
                loop {
                    let answer = self
                        .metadata
                        .ask("GetCluster", |mut client| async move {
                            client.get_cluster(GetClusterRequest {}).await
                        })
                        .await;
                    let named = answer
                        .as_ref()
                        .ok()
                        .and_then(|c| ClusterId::from_slice(&c.cluster_id));
                    match named {
                        Some(cluster) if !cluster.is_nil() => return cluster,
                        // Not bootstrapped yet.
                        _ => tokio::time::sleep(Duration::from_millis(200)).await,
                    }
                }
            })
            .await
    }

    /// Begins to serve every disk of the command line and of the node file.
    pub async fn serve_all(self: &Arc<Self>) {
        {
            let listed = self.follow_renamed_devices().await;
            let mut file = self.file.lock().await;
            file.retain_served(&listed);
            for path in &listed {
                file.disk(path, self.config.data_listen, false);
            }
        }
        self.recognize().await;
        self.assume_cluster_of_disks().await;
        self.file.lock().await.save_if_possible();
        for path in self.paths().await {
            let daemon = Arc::clone(self);
            tokio::spawn(async move { daemon.serve_when_there(&path, missing::PAUSE).await });
        }
        tokio::spawn(Arc::clone(self).reopen_failed_disks(reopen::PAUSE));
        tokio::spawn(Arc::clone(self).watch_host_files());
        tokio::spawn(Arc::clone(self).report_disks());
        let daemon = Arc::clone(self);
        tokio::spawn(async move { daemon.refuse_foreign_disks().await });
    }

    /// Opens and serves a disk of the node file; returns when it is served or why it is not.
    pub async fn serve_disk(&self, path: &Path) -> Result<DiskId, DiskError> {
        {
            let mut disks = self.disks.lock().await;
            if disks.get(path).is_some_and(|s| s.failure.is_none()) {
                return Err(DiskError::AlreadyServed {
                    path: path.to_owned(),
                });
            }
            let host = disks.remove(path).and_then(|slot| slot.host);
            disks.insert(
                path.to_owned(),
                Slot {
                    host,
                    ..Slot::default()
                },
            );
        }
        let outcome = self.open_disk(path).await;
        if let Err(error) = &outcome {
            self.update_slot(path, |slot| slot.failure = Some(error.to_string()))
                .await;
        }
        self.changed.notify_one();
        outcome
    }

    async fn open_disk(&self, path: &Path) -> Result<DiskId, DiskError> {
        let taken = self.take(path).await?;
        let (mut superblock, had) = self.admit(path, taken.disk).await?;
        if superblock.cluster.is_nil() {
            let cluster = self.cluster().await;
            let owned = path.to_owned();
            superblock = blocking(path, move || disk_file::join_cluster(&owned, cluster)).await?;
        }
        self.check_cluster(path, superblock.cluster)?;
        let (port, told) = {
            let mut file = self.file.lock().await;
            // It may have been removed meanwhile.
            let entry = file.disks().iter().find(|d| d.path == path);
            let port = entry.and_then(|entry| entry.port);
            (port, file.labels(path, superblock.disk))
        };
        let host = self.hold(path).await?;
        let writes = host.as_ref().map(|file| file.tracker()).unwrap_or_default();
        let config = DiskThreadConfig {
            path: self.source(path).await,
            listen: SocketAddr::new(self.config.data_listen.ip, port.unwrap_or(0)),
            local_sockets: self.config.local_sockets.clone(),
            tls: self.config.tls.clone(),
            data_tls: self.config.data_tls,
            discard: self.config.discard,
            store: StoreConfig {
                cache_bytes: self.config.cache_bytes,
                generation_min: had,
                ..StoreConfig::default()
            },
            rebuild_bytes_per_second: self.config.rebuild_bytes_per_second,
            trust: self.file.lock().await.trust(),
            failure_note: Some(self.failure_note(superblock.disk)),
        };
        let handle =
            Arc::new(blocking(path, move || DiskHandle::start_tracked(config, writes)).await?);
        let labels = labels::with_detected(path, told);
        let mut state = handle.state();
        let served = Arc::clone(&handle);
        // Before it serves anybody it has written the next one.
        let generation = superblock.generation.max(had) + 1;
        self.update_slot(path, |slot| {
            slot.labels = labels;
            slot.generation = generation;
            slot.handle = Some(served);
        })
        .await;
        // What was heard since the thread was given it.
        self.trust.lock().await.1 = None;
        let opened = state.wait_for(|state| *state != DiskState::Opening).await;
        let opened = opened
            .map(|state| state.clone())
            .unwrap_or(DiskState::Stopped);
        self.refuse_if_foreign(path, &handle, superblock.cluster)
            .await?;
        match opened {
            DiskState::Serving { address, .. } => {
                let mut file = self.file.lock().await;
                file.opened(superblock.disk, generation);
                file.served_at(path, address.port());
                Ok(superblock.disk)
            }
            DiskState::Failed { message, .. } => Err(DiskError::Thread {
                path: path.to_owned(),
                message,
            }),
            DiskState::Opening | DiskState::Stopped => {
                let message = "stopped while opening".to_owned();
                Err(DiskError::Thread {
                    path: path.to_owned(),
                    message,
                })
            }
        }
    }

    /// Where it is noted that a disk failed.
    fn failure_note(&self, disk: DiskId) -> PathBuf {
        self.config.data_dir.join(format!("failed-{disk}"))
    }

    async fn update_slot(&self, path: &Path, change: impl FnOnce(&mut Slot)) {
        if let Some(slot) = self.disks.lock().await.get_mut(path) {
            change(slot);
        }
    }

    /// Disks are served before the metadata members answer; one that turns out to belong to another
    /// cluster is stopped. Those that are still being opened then look themselves.
    async fn refuse_foreign_disks(self: &Arc<Self>) {
        self.cluster().await;
        let slots = self.disks.lock().await.clone();
        for (path, slot) in slots {
            let Some(handle) = slot.handle else { continue };
            let state = handle.state().borrow().clone();
            if let DiskState::Serving { identity, .. } = state {
                let refused = self.refuse_if_foreign(&path, &handle, identity.cluster);
                if refused.await.is_err() {
                    // It is served once it has been erased.
                    let daemon = Arc::clone(self);
                    tokio::spawn(
                        async move { daemon.serve_when_there(&path, missing::PAUSE).await },
                    );
                }
            }
        }
    }

    /// Refuses the cluster of a disk if it is known by now that it is another one.
    fn check_cluster(&self, path: &Path, theirs: ClusterId) -> Result<(), DiskError> {
        match self.cluster.get() {
            Some(&ours) if ours != theirs => Err(DiskError::OtherCluster {
                path: path.to_owned(),
                theirs,
                ours,
            }),
            _ => Ok(()),
        }
    }

    /// The same for a disk that is open: it is stopped then.
    async fn refuse_if_foreign(
        &self,
        path: &Path,
        handle: &Arc<DiskHandle>,
        theirs: ClusterId,
    ) -> Result<(), DiskError> {
        let Err(error) = self.check_cluster(path, theirs) else {
            return Ok(());
        };
        // At once, so that it is not registered meanwhile.
        let failure = Some(error.to_string());
        self.update_slot(path, |slot| (slot.handle, slot.failure) = (None, failure))
            .await;
        handle.stop().await;
        Err(error)
    }

    /// Serves one more disk, now and after every restart.
    pub async fn add_disk(
        &self,
        path: &Path,
        format: Option<disk_file::FormatRequest>,
        labels: BTreeMap<String, String>,
    ) -> Result<DiskReport, DiskError> {
        if self
            .disks
            .lock()
            .await
            .get(path)
            .is_some_and(|s| s.failure.is_none())
        {
            return Err(DiskError::AlreadyServed {
                path: path.to_owned(),
            });
        }
        if let Some(request) = format {
            let owned = path.to_owned();
            let formatted = blocking(path, move || disk_file::format(&owned, &request)).await;
            match formatted {
                // Asked twice: the first answer was lost.
                Ok(_) | Err(DiskError::Formatted { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        let listen = self.config.data_listen;
        let listed = self.file.lock().await.add(path, listen, labels)?;
        self.release_if_replaced(path).await;
        let served = self.serve_added(path).await;
        match served {
            Ok(disk) => {
                let mut reports = self.reports().await.into_iter();
                let report = reports.find(|r| r.disk == disk);
                report.ok_or_else(|| DiskError::Thread {
                    path: path.to_owned(),
                    message: "was opened, but does not respond; check `ashlar disk list`".into(),
                })
            }
            Err(error) => {
                if !listed {
                    self.disks.lock().await.remove(path);
                    self.file.lock().await.remove(path, DiskId::NIL)?;
                }
                Err(error)
            }
        }
    }

    /// Stops serving a disk; false if there is none.
    pub async fn remove_disk(&self, disk: DiskId) -> Result<bool, IdentityError> {
        let path = {
            let disks = self.disks.lock().await;
            let found = disks.iter().find(|(_, s)| s.disk == disk);
            found.map(|(path, _)| path.clone())
        };
        let mut file = self.file.lock().await;
        // One that is missing is not to be looked for any more.
        let Some(path) = path.or_else(|| file.path_of(disk).map(Path::to_owned)) else {
            return Ok(false);
        };
        // Forgotten first: to stop it takes a while, in which it may be added again.
        file.remove(&path, disk)?;
        drop(file);
        let slot = self.disks.lock().await.remove(&path);
        if let Some(handle) = slot.and_then(|slot| slot.handle) {
            handle.stop().await;
        }
        self.changed.notify_one();
        Ok(true)
    }

    /// Asks a disk's engine.
    pub async fn admin(&self, disk: DiskId, request: AdminRequest) -> Result<AdminReply, DiskGone> {
        let handle = {
            let disks = self.disks.lock().await;
            disks
                .values()
                .find(|s| s.disk == disk)
                .and_then(|s| s.handle.clone())
        };
        handle.ok_or(DiskGone::Ended)?.admin(request).await
    }

    /// How every disk fares. Disks that are being opened, or do not answer now, are left out.
    pub async fn reports(&self) -> Vec<DiskReport> {
        self.reports_within(ADMIN_TIMEOUT).await
    }

    /// Likewise; a disk that does not answer for so long is left out.
    pub async fn reports_within(&self, patience: Duration) -> Vec<DiskReport> {
        let slots = self.disks.lock().await.clone();
        // All at once: one that does not answer keeps nobody waiting for the others.
        let reports = slots
            .into_iter()
            .map(|(path, slot)| self.report(path, slot, patience));
        futures::future::join_all(reports)
            .await
            .into_iter()
            .flatten()
            .collect()
    }

    async fn report(&self, path: PathBuf, slot: Slot, patience: Duration) -> Option<DiskReport> {
        let mut report = DiskReport {
            disk: slot.disk,
            secret: slot.secret,
            generation: slot.generation,
            path,
            address: String::new(),
            incarnation: 0,
            labels: slot.labels,
            failure: slot.failure,
            status: EngineStatus::default(),
        };
        let Some(handle) = slot.handle else {
            return report.failure.is_some().then_some(report);
        };
        let state = handle.state().borrow().clone();
        let served = match state {
            DiskState::Opening | DiskState::Stopped => return None,
            DiskState::Serving { identity, address } => Some((identity, address)),
            DiskState::Failed { message, served } => {
                report.failure = Some(message);
                served
            }
        };
        if let Some((identity, address)) = served {
            report.address = self.config.data_address(address);
            report.incarnation = identity.incarnation.0;
        }
        // The level is durable in the data directory by now, so an older release refuses to start.
        let request = match self.level.load(Ordering::Relaxed) {
            FORMAT_3_LEVEL.. => AdminRequest::AllowFormat3,
            FORMAT_2_LEVEL.. => AdminRequest::AllowFormat2,
            _ => AdminRequest::Status,
        };
        match handle.admin_within(patience, request).await {
            Ok(AdminReply::Status(status)) => report.status = *status,
            _ if report.failure.is_some() => {}
            _ => return None,
        }
        Some(report)
    }

    /// Keys of tickets that every disk knows: none while one was not told yet.
    pub async fn ticket_keys(&self) -> Vec<PublicKey> {
        let trust = self.trust.lock().await;
        trust.1.map_or(Vec::new(), |_| trust.0.keys.clone())
    }

    /// Goes by what the metadata cluster says of tickets: writes it down first, then tells the disks, which have so long to answer.
    pub async fn trust(&self, trust: Trust, patience: Duration) {
        let mut known = self.trust.lock().await;
        let same = known.0.policy == trust.policy && known.0.keys == trust.keys;
        if same && known.1.is_some_and(|at| at.elapsed() < CLOCK_INTERVAL) {
            return;
        }
        if let Err(error) = self.file.lock().await.remember(&trust) {
            tracing::error!(%error, "cannot save the ticket keys; free space in the data directory");
            return;
        }
        known.0 = trust.clone();
        known.1 = None;
        let disks = self.disks.lock().await;
        let handles: Vec<_> = disks.values().filter_map(|s| s.handle.clone()).collect();
        drop(disks);
        let told = handles.into_iter().map(|handle| {
            let request = AdminRequest::Trust(trust.clone());
            async move { handle.admin_within(patience, request).await }
        });
        let told = futures::future::join_all(told).await;
        // One that ended is told when it is opened again; one that does not answer now is told with the next heartbeat.
        if !told.contains(&Err(DiskGone::Silent)) {
            known.1 = Some(Instant::now());
        }
    }

    /// Stops every disk cleanly, and restores disk files that are missing.
    pub async fn stop_all(&self) {
        let slots = std::mem::take(&mut *self.disks.lock().await);
        let stopping = slots.into_iter().map(|(path, slot)| async move {
            if let Some(handle) = slot.handle.clone()
                && tokio::spawn(async move { handle.stop().await })
                    .await
                    .is_err()
            {
                tracing::error!("stopping a disk panicked");
            }
            self.restore_at_exit(&path, &slot).await;
        });
        futures::future::join_all(stopping).await;
    }
}

/// Runs work on a disk, which may hang, off the runtime's threads.
async fn blocking<T: Send + 'static>(
    path: &Path,
    work: impl FnOnce() -> Result<T, DiskError> + Send + 'static,
) -> Result<T, DiskError> {
    on_own_thread(work).await.unwrap_or_else(|error| {
        Err(DiskError::Thread {
            path: path.to_owned(),
            message: error.to_string(),
        })
    })
}
