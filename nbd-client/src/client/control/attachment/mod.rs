//! Metadata RPCs of one open volume: open, replica changes, close, refresh and watch.
//!
//! Invariant: each engine request that expects a response yields exactly one event, however often
//! it is retried, unless the volume's tasks are cancelled.

mod deleted;
pub(super) mod mode;
mod sharing;
mod snapshot_reader;
pub(in crate::client) mod tickets;
mod zones;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use ashlar_platform::telemetry::{self, Parent, carry};
use ashlar_platform::{clock, level, random};
use ashlar_proto::floor::Floor;
use ashlar_proto::ids::{ClientId, ClusterId, DiskId, Epoch, NodeId, SnapshotNumber, VolumeId};
use ashlar_proto::layers::REPORT_TIME;
use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::scrub::ScrubCheckpoint;
use ashlar_proto::ticket::PublicKey;
use ashlar_proto::volume::{VolumeView, listing};
use tonic::{Code, Status};
use tracing::Instrument as _;

use self::mode::Mode;
use self::tickets::TicketCache;
use crate::client::messages::ToWorker;
use crate::client::metadata::Members;
use crate::client::worker::handle::WorkerSender;
use crate::engine::{MetadataRequest, ScrubReport, SessionEvent};

/// Pause before a question is asked again that was refused and has to be answered.
pub(super) const REFUSED_PAUSE: Duration = Duration::from_millis(500);
/// Pause before a watch is opened again. It doubles while watches fail without an event.
const WATCH_PAUSE: Duration = Duration::from_millis(100);
const WATCH_PAUSE_MAX: Duration = Duration::from_millis(800);
/// How long a reader waits for a volume that somebody holds: another reader may be making it readable, which takes a
/// lease and a reconcile.
const JOIN_PATIENCE: Duration = Duration::from_secs(10);
/// Refusals after which a volume that looks readable is not asked for again.
const JOIN_ATTEMPTS: u32 = 3;
/// Pause before it asks again.
const JOIN_PAUSE: Duration = Duration::from_millis(100);
/// Long enough for a Raft commit over a congested link.
const SAVE_SCRUB_TIMEOUT: Duration = Duration::from_secs(10);

/// What the tasks of one volume share.
pub(super) struct Volume {
    pub index: usize,
    pub name: String,
    pub id: VolumeId,
    pub client: ClientId,
    /// What the client proves itself with to disks.
    pub key: PublicKey,
    pub ticket: TicketCache,
    pub node: NodeId,
    /// Of that node, as metadata said with the grant.
    pub zone: OnceLock<String>,
    pub force: bool,
    pub first_open: bool,
    pub mode: Mode,
    /// What opens it, for traces.
    pub trace: Parent,
    pub members: Members,
    pub worker: WorkerSender,
    /// Where disks are reached, as last heard.
    pub disks: Mutex<BTreeMap<DiskId, pb::DiskEndpoint>>,
    /// The epoch in which it was opened; of a reader: in which it came on the list.
    pub granted_epoch: AtomicU64,
    /// When that was heard.
    pub granted_at: AtomicU64,
    /// The volume's epoch when it was closed.
    pub closed_epoch: AtomicU64,
    /// Set if it is closed for this client's next process, which is to know the epoch.
    pub returns: Arc<OnceLock<CloseHook>>,
}

impl Volume {
    pub(super) async fn tell(&self, event: SessionEvent) {
        self.worker
            .send(ToWorker::Session {
                index: self.index,
                event: Box::new(event),
            })
            .await;
    }

    fn known_disks(&self) -> std::sync::MutexGuard<'_, BTreeMap<DiskId, pb::DiskEndpoint>> {
        self.disks.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The engine's view of a volume; remembers where its disks are. `None` if it makes no sense.
    pub(super) fn view(
        &self,
        volume: Option<&pb::Volume>,
        disks: &[pb::DiskEndpoint],
    ) -> Option<VolumeView> {
        let volume = volume.or_else(|| {
            tracing::error!(
                volume = self.name,
                "metadata response has no volume; report this bug"
            );
            None
        })?;
        let own: Vec<pb::DiskEndpoint> = {
            let mut known = self.known_disks();
            for disk in disks {
                if let Some(id) = DiskId::from_slice(&disk.disk_id) {
                    known.insert(id, disk.clone());
                }
            }
            // They may be all of the cluster, and a session counts those that it is told of.
            let replicas = || volume.groups.iter().flat_map(|g| &g.replicas);
            let is_own = |d: &&pb::DiskEndpoint| replicas().any(|r| r.disk_id == d.disk_id);
            known.values().filter(is_own).cloned().collect()
        };
        match VolumeView::from_messages(volume, &own) {
            Ok(view) => {
                let zone = self.zone.get().map_or("", String::as_str);
                Some(zones::seen_from(zone, view, &volume.labels))
            }
            Err(error) => {
                tracing::error!(volume = self.name, %error, "metadata response has a malformed volume; report this bug");
                None
            }
        }
    }

    /// Answers a question of the engine.
    pub async fn answer(&self, request: MetadataRequest) {
        match request {
            MetadataRequest::Open => self.open().await,
            MetadataRequest::Join => self.join().await,
            MetadataRequest::Share { since, take_from } => self.share(since, take_from).await,
            MetadataRequest::PutOut { epoch, sharer } => self.put_out(epoch, sharer).await,
            // They may overtake each other: the highest counts.
            MetadataRequest::Follows { revision } => {
                if let Some(state) = self.mode.multi_attach() {
                    state
                        .followed
                        .send_modify(|known| *known = revision.max(*known));
                }
            }
            MetadataRequest::Confirm => {
                let event = match self.look().await {
                    SessionEvent::ConfigChanged(view) => SessionEvent::Confirmed(view),
                    other => other,
                };
                self.tell(event).await;
            }
            MetadataRequest::ChangeReplicas { epoch, changes } => {
                let changes = changes
                    .iter()
                    .map(|c| pb::ReplicaChange {
                        group: c.group.0,
                        disk_id: c.disk.to_vec(),
                        state: c.state as i32,
                        incarnation: c.incarnation.0,
                        silent_ms: c.silent_ms,
                    })
                    .collect();
                let request = pb::ChangeReplicasRequest {
                    request_id: random::request_id(),
                    volume_id: self.id.to_vec(),
                    client_id: self.client.to_vec(),
                    epoch: epoch.0,
                    changes,
                    ticket: self.ticket.bytes(),
                };
                self.change(request).await;
            }
            MetadataRequest::Close { epoch, clean } => self.close(epoch, clean).await,
            MetadataRequest::RaiseFloor { epoch, floor } => self.raise_floor(epoch, &floor).await,
            MetadataRequest::ReportHeld { epoch, number } => {
                let request = pb::ReportHeldRequest {
                    volume_id: self.id.to_vec(),
                    client_id: self.client.to_vec(),
                    epoch: epoch.0,
                    number: number.0,
                };
                // Later it is worth nothing (S3); what became of the number comes with the watch.
                let report = self.members.ask("ReportHeld", |mut c| {
                    let request = request.clone();
                    async move { c.report_held(request).await }
                });
                match tokio::time::timeout(REPORT_TIME, report).await {
                    Ok(Ok(_)) => {}
                    Ok(Err(status)) => {
                        tracing::info!(volume = self.name, %status, "the metadata leader no longer waits for this snapshot");
                    }
                    Err(_) => {
                        tracing::warn!(
                            volume = self.name,
                            "timed out reporting that writes are paused for a snapshot"
                        );
                    }
                }
            }
            MetadataRequest::ReportScrub { epoch, report } => {
                self.report_scrub(epoch.0, report).await;
            }
            MetadataRequest::SaveScrub {
                epoch,
                number,
                checkpoint,
            } => self.save_scrub(epoch, number, *checkpoint).await,
            MetadataRequest::Refresh => {
                let event = self.look().await;
                self.tell(event).await;
            }
        }
    }

    /// Until the volume is closed, or is not this client's in that epoch any more.
    async fn close(&self, epoch: Epoch, clean: bool) {
        // Closing leaves the epoch as it is. Noted before: the watch may tell of the close, and end
        // the session, before the answer does.
        self.closed_epoch.store(epoch.0, Ordering::Relaxed);
        let returns = self.returns.get();
        if let Some(note) = returns {
            note(epoch);
        }
        loop {
            let request = pb::CloseVolumeRequest {
                request_id: random::request_id(),
                volume_id: self.id.to_vec(),
                client_id: self.client.to_vec(),
                epoch: epoch.0,
                clean,
                sharer_id: Vec::new(),
                returns: returns.is_some(),
            };
            let result = self
                .members
                .insist("CloseVolume", |mut c| {
                    let request = request.clone();
                    async move { c.close_volume(request).await }
                })
                .await;
            let Err(status) = result else {
                return self.tell(SessionEvent::CloseAnswer).await;
            };
            tracing::warn!(volume = self.name, %status, "the metadata cluster refused to close the volume");
            let event = self.look().await;
            if !self.is_still_open(&event, epoch) {
                return self.tell(event).await;
            }
            tokio::time::sleep(REFUSED_PAUSE).await;
        }
    }

    /// Retries until the floor is recorded, or the epoch is over.
    async fn raise_floor(&self, epoch: Epoch, floor: &Floor) {
        let request = pb::RaiseFloorRequest {
            volume_id: self.id.to_vec(),
            client_id: self.client.to_vec(),
            epoch: epoch.0,
            floor: Some(floor.into()),
        };
        loop {
            let raise = self.members.insist("RaiseFloor", |mut c| {
                let request = request.clone();
                async move { c.raise_floor(request).await }
            });
            let result = raise.await;
            let event = self.look().await;
            match result {
                Err(status) if self.is_still_open(&event, epoch) => {
                    tracing::warn!(volume = self.name, %status, "cannot raise the floor; retrying");
                    tokio::time::sleep(REFUSED_PAUSE).await;
                }
                _ => return self.tell(event).await,
            }
        }
    }

    /// Whether the result of `look` shows the volume attached by this client in this epoch. The
    /// session would not repeat a refused request then.
    fn is_still_open(&self, event: &SessionEvent, epoch: Epoch) -> bool {
        matches!(event, SessionEvent::ConfigChanged(view) if view.lists(self.client) && view.epoch == epoch)
    }

    /// How far a scrub is. The session says it again, and later ones say more: it is not repeated here.
    async fn report_scrub(&self, epoch: u64, report: ScrubReport) {
        let request = pb::ReportScrubRequest {
            volume_id: self.id.to_vec(),
            client_id: self.client.to_vec(),
            epoch,
            report: Some(pb::ScrubReport {
                number: report.number,
                done: report.done,
                progress_permille: report.progress_permille.into(),
                verified_bytes: report.verified_bytes,
                bad_blocks: report.bad_blocks,
                repaired_blocks: report.repaired_blocks,
                differing_blocks: report.differing_blocks,
                restored_blocks: report.restored_blocks,
                unmended_blocks: report.unmended_blocks,
                skipped_chunks: report.skipped_chunks,
            }),
        };
        let told = self.members.ask("ReportScrub", |mut c| {
            let request = request.clone();
            async move { c.report_scrub(request).await }
        });
        match tokio::time::timeout(REPORT_TIME, told).await {
            Ok(Ok(_)) => {}
            Ok(Err(status)) => {
                tracing::debug!(volume = self.name, %status, "scrub report rejected: the scrub is no longer requested");
            }
            Err(_) => tracing::debug!(volume = self.name, "timed out reporting scrub progress"),
        }
    }

    /// Makes one attempt. The watch delivers the result, and the session retries.
    async fn save_scrub(&self, epoch: Epoch, number: u64, checkpoint: ScrubCheckpoint) {
        let request = pb::SaveScrubRequest {
            volume_id: self.id.to_vec(),
            client_id: self.client.to_vec(),
            epoch: epoch.0,
            number,
            checkpoint: Some(checkpoint.into()),
        };
        let save = self.members.ask("SaveScrub", |mut c| {
            let request = request.clone();
            async move { c.save_scrub(request).await }
        });
        match tokio::time::timeout(SAVE_SCRUB_TIMEOUT, save).await {
            Ok(Ok(_)) => {}
            Ok(Err(status)) => {
                tracing::debug!(volume = self.name, %status, "scrub checkpoint rejected")
            }
            Err(_) => tracing::debug!(volume = self.name, "timed out saving a scrub checkpoint"),
        }
    }

    pub(super) fn open_request(&self) -> pb::OpenVolumeRequest {
        pb::OpenVolumeRequest {
            request_id: random::request_id(),
            volume_id: self.id.to_vec(),
            client_id: self.client.to_vec(),
            node_id: self.node.to_vec(),
            client_name: client_name(),
            force: self.force,
            client_key: self.key.0.to_vec(),
            speaks_level: level::spoken(),
            release: level::RELEASE.to_owned(),
            ..self.mode.open_request()
        }
    }

    pub(super) async fn ask_grant(
        &self,
        request: pb::OpenVolumeRequest,
    ) -> Result<pb::OpenVolumeResponse, Status> {
        let span = telemetry::span("open volume", &self.trace, &self.about(), "");
        self.members
            .ask("OpenVolume", |mut c| {
                let request = carry(request.clone());
                async move { c.open_volume(request).await }
            })
            .instrument(span)
            .await
    }

    async fn open(&self) {
        match self.ask_grant(self.open_request()).await {
            Ok(response) => self.granted(response).await,
            Err(status) => self.open_refused(&status).await,
        }
    }

    /// R10: joins the readers. Whoever holds the volume may be a reader that makes it readable, and is given time.
    async fn join(&self) {
        let patience = tokio::time::Instant::now() + JOIN_PATIENCE;
        let mut refused = 0;
        loop {
            let request = pb::OpenVolumeRequest {
                mode: pb::AttachMode::ReadOnly as i32,
                ..self.open_request()
            };
            let status = match self.ask_grant(request).await {
                Ok(response) => return self.granted(response).await,
                Err(status) => status,
            };
            let volume = match status.code() {
                Code::FailedPrecondition => self.get_volume().await.ok(),
                _ => None,
            };
            let Some(volume) = volume else {
                return self.open_refused(&status).await;
            };
            let wait = match &volume.holder {
                // It became readable just now, or there is no right to read it.
                None if volume.clean && volume.opened_once => {
                    refused += 1;
                    refused < JOIN_ATTEMPTS
                }
                None => return self.tell(SessionEvent::NotReadable).await,
                // This client's own, from before it was started again; or to be taken over.
                Some(holder) if self.force || holder.client_id == self.client.to_vec() => {
                    return self.tell(SessionEvent::NotReadable).await;
                }
                Some(_) => !volume
                    .publications
                    .iter()
                    .any(|p| p.mode() == pb::AttachMode::Exclusive),
            };
            if !wait || tokio::time::Instant::now() >= patience {
                return self.open_refused(&status).await;
            }
            tokio::time::sleep(JOIN_PAUSE).await;
        }
    }

    pub(super) async fn open_refused(&self, status: &Status) {
        let reason = status.message().to_owned();
        self.tell(SessionEvent::OpenRefused { reason }).await;
    }

    pub(super) async fn granted(&self, response: pb::OpenVolumeResponse) {
        let first_open = match self.mode.multi_attach() {
            // Others may have opened it since this client came.
            Some(_) => response.volume.as_ref().is_some_and(|v| !v.opened_once),
            None => self.first_open,
        };
        let cluster = ClusterId::from_slice(&response.cluster_id);
        // Of the first grant: a node stays where it is.
        let _ = self.zone.set(response.zone.clone());
        let view = self.view(response.volume.as_ref(), &response.disks);
        let (Some(cluster), Some(view)) = (cluster, view) else {
            let reason = "malformed metadata response".to_owned();
            return self.tell(SessionEvent::OpenRefused { reason }).await;
        };
        // A reader that was listed before came with its first process, whatever daemons cared for the volume since (R10).
        let volume = response.volume.as_ref();
        let listed = volume.and_then(|v| listing(v, self.client));
        let epoch = listed.unwrap_or(view.epoch);
        self.granted_epoch.store(epoch.0, Ordering::Relaxed);
        self.granted_at.store(clock::now().0, Ordering::Relaxed);
        self.worker.send(ToWorker::Cluster(cluster)).await;
        self.take_ticket(response.ticket).await;
        self.tell(SessionEvent::Granted {
            view: Box::new(view),
            previous_clean: response.previous_clean,
            first_open,
        })
        .await;
    }

    /// The first open (or join); then follows the volume's changes for as long as it is served.
    pub async fn open_and_watch(&self, request: MetadataRequest) {
        self.answer(request).await;
        match &self.mode {
            Mode::Plain | Mode::Evictable { .. } | Mode::Revert | Mode::Maintenance => {
                tokio::join!(self.watch(), self.renew_tickets());
            }
            Mode::MultiAttach(state) => {
                tokio::join!(self.watch(), self.renew_tickets(), self.keep_shared(state));
            }
            Mode::Snapshot(snapshot) => self.follow_snapshot(*snapshot).await,
        }
    }

    /// For people who read traces.
    fn about(&self) -> String {
        format!("volume {} ({})", self.name, self.id)
    }

    async fn change(&self, request: pb::ChangeReplicasRequest) {
        let epoch = Epoch(request.epoch);
        let mut states = request.changes.iter().map(pb::ReplicaChange::state);
        let name = match states.any(|s| s == pb::ReplicaState::Stale) {
            true => "failover",
            false => "change replicas",
        };
        let span = telemetry::span(name, &Parent::default(), &self.about(), "");
        let result = self
            .members
            .insist("ChangeReplicas", |mut c| {
                let request = carry(request.clone());
                async move { c.change_replicas(request).await }
            })
            .instrument(span)
            .await;
        let answer = match result {
            Ok(response) => {
                if !response.applied {
                    let reason = response.reason.as_str();
                    tracing::info!(volume = self.name, reason, "replica change was not applied");
                }
                self.take_ticket(response.ticket).await;
                let view = self.view(response.volume.as_ref(), &response.disks);
                view.map(|view| (response.applied, Box::new(view)))
            }
            Err(status) => {
                tracing::warn!(volume = self.name, %status, "the metadata cluster rejected a replica change");
                None
            }
        };
        let event = match answer {
            Some((applied, view)) => {
                self.keep_up(&view, false).await;
                SessionEvent::ChangeAnswer {
                    epoch,
                    applied,
                    view,
                }
            }
            None => match self.look().await {
                SessionEvent::ConfigChanged(view) => SessionEvent::ChangeAnswer {
                    epoch,
                    applied: false,
                    view,
                },
                other => other,
            },
        };
        self.tell(event).await;
    }

    /// A mutation was refused: the engine learns how the volume is now.
    pub(super) async fn refused(&self, what: &str, status: &Status) {
        tracing::warn!(volume = self.name, what, %status, "the metadata cluster rejected a request");
        let event = self.look().await;
        self.tell(event).await;
    }

    /// As [`Self::refresh`], again and again until there is an answer: the session waits for it, and asks nobody else.
    pub(super) async fn look(&self) -> SessionEvent {
        loop {
            let (at, _) = self.members.client();
            if let Some(event) = self.refresh().await {
                return event;
            }
            self.members.pass_over(at);
            tokio::time::sleep(REFUSED_PAUSE).await;
        }
    }

    async fn get_volume(&self) -> Result<pb::Volume, Status> {
        let request = pb::GetVolumeRequest {
            name: String::new(),
            volume_id: self.id.to_vec(),
        };
        self.members
            .insist("GetVolume", |mut c| {
                let request = request.clone();
                async move { c.get_volume(request).await }
            })
            .await
    }

    /// The volume as the metadata cluster has it, in a linearizable read.
    pub(super) async fn refresh(&self) -> Option<SessionEvent> {
        let found = match self.mode {
            Mode::Plain | Mode::Evictable { .. } | Mode::Revert | Mode::MultiAttach(_) => {
                self.get_volume().await
            }
            Mode::Maintenance => match self.get_volume().await {
                Err(status) if status.code() == Code::NotFound => self.get_deleted_volume().await,
                found => found,
            },
            Mode::Snapshot(snapshot) => return self.refresh_snapshot(snapshot).await,
        };
        let volume = match found {
            Ok(volume) => volume,
            Err(status) if status.code() == Code::NotFound => return Some(SessionEvent::Deleted),
            Err(status) => {
                tracing::error!(volume = self.name, %status, "cannot get the volume from the metadata cluster");
                return None;
            }
        };
        let known = {
            let disks = self.known_disks();
            let mut replicas = volume.groups.iter().flat_map(|g| &g.replicas);
            replicas.all(|r| DiskId::from_slice(&r.disk_id).is_some_and(|d| disks.contains_key(&d)))
        };
        if !known {
            self.learn_disks().await;
        }
        let view = self.view(Some(&volume), &[])?;
        self.keep_up(&view, false).await;
        Some(SessionEvent::ConfigChanged(Box::new(view)))
    }

    async fn learn_disks(&self) {
        let result = self
            .members
            .ask("ListDisks", |mut c| async move {
                c.list_disks(pb::ListDisksRequest {
                    node_id: Vec::new(),
                })
                .await
            })
            .await;
        let Ok(found) = result else { return };
        let mut known = self.known_disks();
        for disk in found.disks {
            if let Some(id) = DiskId::from_slice(&disk.disk_id) {
                let endpoint = pb::DiskEndpoint {
                    disk_id: disk.disk_id,
                    node_id: disk.node_id,
                    data_address: disk.data_address,
                    incarnation: disk.incarnation,
                    alive: disk.alive,
                    zone: String::new(),
                };
                known.insert(id, endpoint);
            }
        }
    }

    async fn watch(&self) {
        let mut pause = WATCH_PAUSE;
        loop {
            let (at, mut client) = self.members.client();
            let request = pb::WatchVolumesRequest {
                volume_ids: vec![self.id.to_vec()],
            };
            match client.watch_volumes(request).await {
                Ok(response) => {
                    let mut stream = response.into_inner();
                    while let Ok(Some(event)) = stream.message().await {
                        pause = WATCH_PAUSE;
                        if event.deleted {
                            self.tell(SessionEvent::Deleted).await;
                        } else if event.snapshot_ahead > 0 {
                            let number = SnapshotNumber(event.snapshot_ahead);
                            self.tell(SessionEvent::SnapshotAhead(number)).await;
                        } else if let Some(view) = self.view(event.volume.as_ref(), &event.disks) {
                            self.keep_up(&view, event.tickets).await;
                            self.tell(SessionEvent::ConfigChanged(Box::new(view))).await;
                        }
                    }
                }
                Err(status) => {
                    tracing::debug!(volume = self.name, %status, "cannot watch the volume; retrying");
                }
            }
            self.members.pass_over(at);
            tokio::time::sleep(pause).await;
            pause = WATCH_PAUSE_MAX.min(pause * 2);
        }
    }
}

/// For people: host name and process.
fn client_name() -> String {
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    format!("{}:{}", host.trim(), std::process::id())
}

/// Notes the epoch in which a volume is about to be closed.
pub(in crate::client) type CloseHook = Box<dyn Fn(Epoch) + Send + Sync>;
