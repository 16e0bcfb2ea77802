//! The process around a client's session: its metadata requests, its watch and its activity reports.
//! It follows `nbd_client::client::control`.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use ashlar_platform::clock::Time;
use ashlar_platform::level;
use ashlar_platform::random::request_id;
use ashlar_proto::ids::{ClientId, NodeId, SnapshotId, SnapshotNumber, VolumeId};
use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::volume::VolumeView;
use futures::StreamExt as _;
use nbd_client::engine::{
    MetadataRequest, SessionCommand, SessionConfig, SessionEvent, SnapshotSource,
};
use tonic::Status;

use super::world::{Delivery, Link, World, rpc};
use crate::sim::client::{Client, ClientState, client_id};
use crate::sim::node;
use crate::sim::schedule::MS;

const REPORT_INTERVAL_NS: u64 = 5_000 * MS;
const WATCH_PAUSE: Duration = Duration::from_millis(100);

/// Why a volume is opened.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Mode {
    /// For a user, who takes it over from any other client.
    Exclusive,
    /// For a mirror worker, which writes to a standby.
    Standby,
    /// For a daemon.
    Maintenance,
    /// To read a snapshot.
    Snapshot(SnapshotId, SnapshotSource),
}

/// A volume to open.
#[derive(Clone, Copy, Debug)]
pub(super) struct Spec {
    pub volume: VolumeId,
    /// The host of the node on which the client runs.
    pub node: u32,
    pub mode: Mode,
    pub first_open: bool,
}

/// A running client.
pub(super) struct Attachment {
    control: Rc<Control>,
    pub is_serving: bool,
    is_watching: bool,
    next_report: Time,
}

/// What the futures of one client share.
struct Control {
    link: Link,
    host: u32,
    client: ClientId,
    node: NodeId,
    spec: Spec,
    /// Where disks are reached, as last heard.
    disks: RefCell<BTreeMap<Vec<u8>, pb::DiskEndpoint>>,
}

impl World {
    /// Starts a client, and returns its host.
    pub fn attach(&mut self, spec: Spec) -> u32 {
        let host = self.next_client;
        self.next_client += 1;
        let node = self.daemons.get(&spec.node).map_or(NodeId::NIL, |d| d.node);
        let mut config = SessionConfig::new(spec.volume, client_id(host));
        config.node = node;
        config.cares = spec.mode == Mode::Maintenance;
        if let Mode::Snapshot(_, source) = spec.mode {
            (config.read_only, config.snapshot) = (true, Some(source));
        }
        let cluster = &mut self.cluster;
        let clock = node::clock(&mut cluster.rng, cluster.setup.drift_ppm);
        let mut client = Client::new(host, false, config, clock, cluster.now());
        // It then dies with the daemon.
        client.care = (spec.mode == Mode::Maintenance).then_some(spec.node);
        cluster.clients.insert(host, client);
        cluster.external().locations.insert(host, spec.node);
        let control = Control {
            link: self.link.clone(),
            host,
            client: client_id(host),
            node,
            spec,
            disks: RefCell::default(),
        };
        let attachment = Attachment {
            control: Rc::new(control),
            is_serving: false,
            is_watching: false,
            next_report: Time(cluster.now().0 + REPORT_INTERVAL_NS),
        };
        self.attachments.insert(host, attachment);
        let name = self.with_state(|state| state.volume(spec.volume).map(|v| v.name.clone()));
        let (name, node) = (name.unwrap_or_default(), spec.node);
        (self.cluster).tell(|| format!("k{host} on n{node} opens {name}"));
        self.cluster.session(host, SessionEvent::Start);
        host
    }

    /// Removes clients that have ended, and sends the activity reports that are due.
    pub fn tick_attachments(&mut self) {
        let now = self.cluster.now();
        let (mut ended, mut reporting) = (Vec::new(), Vec::new());
        for (host, attachment) in &mut self.attachments {
            if !self.cluster.clients.get(host).is_some_and(Client::runs) {
                ended.push(*host);
            } else if attachment.control.spec.mode == Mode::Exclusive
                && attachment.next_report <= now
            {
                attachment.next_report = Time(now.0 + REPORT_INTERVAL_NS);
                reporting.push((attachment.control.clone(), !attachment.is_serving));
            }
        }
        for host in ended {
            self.forget_client(host);
        }
        for (control, opening) in reporting {
            let stall_us = self.stall_ns(control.host) / 1_000;
            let host = control.host;
            self.spawn(
                host,
                Box::pin(async move { control.report(stall_us, opening).await }),
            );
        }
    }

    /// Kills a client, as if its machine had lost power.
    pub fn kill_client(&mut self, host: u32) {
        self.cluster.client_dies(host, true);
        self.forget_client(host);
    }

    fn forget_client(&mut self, host: u32) {
        self.attachments.remove(&host);
        self.cluster.clients.remove(&host);
        self.cancel(host);
        self.on_client_end(host);
    }

    pub fn on_session_command(&mut self, host: u32, command: SessionCommand) {
        let Some(attachment) = self.attachments.get_mut(&host) else {
            return;
        };
        match command {
            SessionCommand::Metadata(request) => {
                let control = attachment.control.clone();
                let is_first = !std::mem::replace(&mut attachment.is_watching, true);
                self.cluster.note(|| format!("k{host} asks {request:?}"));
                let serve = async move {
                    if let Some(event) = control.answer(request).await {
                        control.tell(event);
                    }
                    if is_first && !matches!(control.spec.mode, Mode::Snapshot(..)) {
                        control.watch().await;
                    }
                };
                self.spawn(host, Box::pin(serve));
            }
            SessionCommand::Serving { .. } => {
                attachment.is_serving = true;
                self.cluster.tell(|| format!("k{host} SERVES"));
            }
            SessionCommand::Reply { result, .. } => self.on_reply(host, result),
            SessionCommand::Stopped { reason } => {
                self.cluster.tell(|| format!("k{host} STOPS {reason:?}"));
                self.on_client_stop(host, &reason);
                self.cluster.stop_client(host, ClientState::Stopped(reason));
                self.forget_client(host);
            }
            _ => {}
        }
    }
}

impl Control {
    fn tell(&self, event: SessionEvent) {
        (self.link).deliver(Delivery::Session(self.host, Box::new(event)));
    }

    /// Panics if metadata sent a volume that clients refuse.
    fn view(&self, volume: Option<pb::Volume>, disks: Vec<pb::DiskEndpoint>) -> Box<VolumeView> {
        let volume = volume.unwrap_or_default();
        let mut known = self.disks.borrow_mut();
        known.extend(disks.into_iter().map(|disk| (disk.disk_id.clone(), disk)));
        let replicas = || volume.groups.iter().flat_map(|g| &g.replicas);
        let is_own = |d: &&pb::DiskEndpoint| replicas().any(|r| r.disk_id == d.disk_id);
        let own: Vec<_> = known.values().filter(is_own).cloned().collect();
        match VolumeView::from_messages(&volume, &own) {
            Ok(view) => Box::new(view),
            Err(error) => panic!("metadata sent a volume that its clients refuse: {error}"),
        }
    }

    /// Sends the session's request, and returns the event that it expects, if any.
    async fn answer(&self, request: MetadataRequest) -> Option<SessionEvent> {
        let (volume_id, client_id) = (self.spec.volume.to_vec(), self.client.to_vec());
        match request {
            MetadataRequest::Open => Some(self.open().await),
            MetadataRequest::Refresh => Some(self.look().await),
            MetadataRequest::Confirm => Some(match self.look().await {
                SessionEvent::ConfigChanged(view) => SessionEvent::Confirmed(view),
                other => other,
            }),
            MetadataRequest::ChangeReplicas { epoch, changes } => {
                let changes = changes.iter().map(|c| pb::ReplicaChange {
                    group: c.group.0,
                    disk_id: c.disk.to_vec(),
                    state: c.state as i32,
                    incarnation: c.incarnation.0,
                    silent_ms: c.silent_ms,
                });
                let request = pb::ChangeReplicasRequest {
                    request_id: request_id(),
                    volume_id,
                    client_id,
                    epoch: epoch.0,
                    changes: changes.collect(),
                    ..pb::ChangeReplicasRequest::default()
                };
                let (applied, view) = match rpc!(self.link, change_replicas, request).await {
                    Ok(r) => (r.applied, self.view(r.volume, r.disks)),
                    Err(_) => match self.look().await {
                        SessionEvent::ConfigChanged(view) => (false, view),
                        other => return Some(other),
                    },
                };
                Some(SessionEvent::ChangeAnswer {
                    epoch,
                    applied,
                    view,
                })
            }
            MetadataRequest::Close { epoch, clean } => {
                let request = pb::CloseVolumeRequest {
                    request_id: request_id(),
                    volume_id,
                    client_id,
                    epoch: epoch.0,
                    clean,
                    ..pb::CloseVolumeRequest::default()
                };
                Some(match rpc!(self.link, close_volume, request).await {
                    Ok(_) => SessionEvent::CloseAnswer,
                    Err(_) => self.look().await,
                })
            }
            MetadataRequest::RaiseFloor { epoch, floor } => {
                let request = pb::RaiseFloorRequest {
                    volume_id,
                    client_id,
                    epoch: epoch.0,
                    floor: Some((&floor).into()),
                };
                // The volume shows whether the floor was recorded.
                let _ = rpc!(self.link, raise_floor, request).await;
                Some(self.look().await)
            }
            MetadataRequest::ReportHeld { epoch, number } => {
                let request = pb::ReportHeldRequest {
                    volume_id,
                    client_id,
                    epoch: epoch.0,
                    number: number.0,
                };
                // The watch delivers the outcome.
                let _ = rpc!(self.link, report_held, request).await;
                None
            }
            MetadataRequest::ReportScrub { epoch, report } => {
                let request = pb::ReportScrubRequest {
                    volume_id,
                    client_id,
                    epoch: epoch.0,
                    report: Some(pb::ScrubReport {
                        number: report.number,
                        done: report.done,
                        verified_bytes: report.verified_bytes,
                        unmended_blocks: report.unmended_blocks,
                        skipped_chunks: report.skipped_chunks,
                        ..pb::ScrubReport::default()
                    }),
                };
                // The session repeats the report.
                let _ = rpc!(self.link, report_scrub, request).await;
                None
            }
            MetadataRequest::SaveScrub {
                epoch,
                number,
                checkpoint,
            } => {
                let request = pb::SaveScrubRequest {
                    volume_id,
                    client_id,
                    epoch: epoch.0,
                    number,
                    checkpoint: Some((*checkpoint).into()),
                };
                // The watch delivers the outcome, and the session retries.
                let _ = rpc!(self.link, save_scrub, request).await;
                None
            }
            other => panic!("a client without multi-attach or readers asks {other:?}"),
        }
    }

    async fn open(&self) -> SessionEvent {
        let mode = match self.spec.mode {
            Mode::Maintenance => pb::AttachMode::Care,
            _ => pb::AttachMode::Exclusive,
        };
        let request = pb::OpenVolumeRequest {
            request_id: request_id(),
            volume_id: self.spec.volume.to_vec(),
            client_id: self.client.to_vec(),
            node_id: self.node.to_vec(),
            client_name: format!("k{}", self.host),
            mode: mode.into(),
            force: self.spec.mode == Mode::Exclusive,
            lasting: self.spec.mode == Mode::Exclusive,
            revert: self.spec.mode == Mode::Standby,
            speaks_level: level::spoken(),
            release: level::RELEASE.to_owned(),
            ..pb::OpenVolumeRequest::default()
        };
        match rpc!(self.link, open_volume, request).await {
            Ok(response) => SessionEvent::Granted {
                view: self.view(response.volume, response.disks),
                previous_clean: response.previous_clean,
                first_open: self.spec.first_open,
            },
            Err(status) => SessionEvent::OpenRefused {
                reason: status.message().to_owned(),
            },
        }
    }

    async fn look(&self) -> SessionEvent {
        let view = self.fetch().await;
        view.map_or(SessionEvent::Deleted, SessionEvent::ConfigChanged)
    }

    async fn fetch(&self) -> Result<Box<VolumeView>, Status> {
        if let Mode::Snapshot(snapshot, _) = self.spec.mode {
            let request = pb::ViewSnapshotRequest {
                snapshot_id: snapshot.to_vec(),
                follows_splits: true,
                ..pb::ViewSnapshotRequest::default()
            };
            let shown = rpc!(self.link, view_snapshot, request).await?;
            return Ok(self.view(shown.volume, shown.disks));
        }
        let request = pb::GetVolumeRequest {
            volume_id: self.spec.volume.to_vec(),
            ..pb::GetVolumeRequest::default()
        };
        let volume = match rpc!(self.link, get_volume, request).await {
            Err(_) if self.spec.mode == Mode::Maintenance => self.get_deleted_volume().await?,
            found => found?,
        };
        let mut replicas = volume.groups.iter().flat_map(|g| &g.replicas);
        let mut disks = Vec::new();
        if !replicas.all(|r| self.disks.borrow().contains_key(&r.disk_id)) {
            let listed = rpc!(self.link, list_disks, pb::ListDisksRequest::default()).await?;
            disks.extend(listed.disks.into_iter().map(|disk| pb::DiskEndpoint {
                disk_id: disk.disk_id,
                node_id: disk.node_id,
                data_address: disk.data_address,
                incarnation: disk.incarnation,
                alive: disk.alive,
                ..pb::DiskEndpoint::default()
            }));
        }
        Ok(self.view(Some(volume), disks))
    }

    /// Only a watch shows a deleted volume to its maintenance attachment.
    async fn get_deleted_volume(&self) -> Result<pb::Volume, Status> {
        loop {
            let request = pb::WatchVolumesRequest {
                volume_ids: vec![self.spec.volume.to_vec()],
            };
            let mut events = rpc!(self.link, watch_volumes, request).await?;
            if let Some(Ok(event)) = events.next().await {
                let volume = event.volume.filter(|_| !event.deleted);
                return volume.ok_or_else(|| Status::not_found("the volume was deleted"));
            }
            tokio::time::sleep(WATCH_PAUSE).await;
        }
    }

    async fn watch(&self) {
        loop {
            let request = pb::WatchVolumesRequest {
                volume_ids: vec![self.spec.volume.to_vec()],
            };
            if let Ok(mut events) = rpc!(self.link, watch_volumes, request).await {
                while let Some(Ok(event)) = events.next().await {
                    self.tell(match event.snapshot_ahead {
                        _ if event.deleted => SessionEvent::Deleted,
                        0 => SessionEvent::ConfigChanged(self.view(event.volume, event.disks)),
                        number => SessionEvent::SnapshotAhead(SnapshotNumber(number)),
                    });
                }
            }
            tokio::time::sleep(WATCH_PAUSE).await;
        }
    }

    async fn report(&self, stall_us: u64, opening: bool) {
        let request = pb::ReportActivityRequest {
            client_id: self.client.to_vec(),
            period_ms: (REPORT_INTERVAL_NS / MS) as u32,
            speaks_level: level::spoken(),
            volumes: vec![pb::VolumeActivity {
                volume_id: self.spec.volume.to_vec(),
                in_flight: u32::from(stall_us > 0),
                stall_us,
                opening,
                ..pb::VolumeActivity::default()
            }],
        };
        // The next report replaces a failed one.
        let _ = rpc!(self.link, report_activity, request).await;
    }
}
