//! The process around a node's disk engine: registration, heartbeats, the leader's orders and
//! maintenance attachments. It follows `storage_daemon::control`.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;

use ashlar_platform::clock::Time;
use ashlar_platform::level;
use ashlar_platform::random::request_id;
use ashlar_proto::ids::{ClientId, Epoch, NodeId, SnapshotNumber, VolumeId};
use ashlar_proto::layers::LayerList;
use ashlar_proto::rpc::metadata as pb;
use storage_daemon::control::disk_status;
use storage_daemon::daemon::DiskReport;
use storage_daemon::engine::{AdminReply, AdminRequest, EngineEvent, EngineStatus};
use tonic::Status;

use super::attachment::{Mode, Spec};
use super::probes::Probes;
use super::world::{Delivery, Link, World, rpc};
use crate::sim::metadata::{address, disk_id};
use crate::sim::node::NodeState;
use crate::sim::schedule::MS;

const INTERVAL_NS: u64 = 500 * MS;
/// Time for the disk to report, after which the heartbeat goes without it.
const DISK_TIMEOUT_NS: u64 = 500 * MS;
/// Pause after a refused registration or a failed maintenance attachment.
const REFUSED_PAUSE_NS: u64 = 5_000 * MS;

/// A storage daemon's identity, which outlives its processes.
pub(super) struct Daemon {
    pub node: NodeId,
    pub name: String,
    process: Process,
}

#[derive(Default)]
struct Process {
    /// The generation of the simulated node in which it runs.
    generation: u64,
    phase: Phase,
    registration: Rc<Cell<Registration>>,
    /// Of the last response.
    answer: u64,
    sought: Vec<Vec<u8>>,
    probes: Probes,
    maintenance: BTreeMap<VolumeId, Maintenance>,
}

#[derive(Clone, Copy)]
enum Phase {
    PausedUntil(Time),
    AwaitsDiskUntil(Time),
    AwaitsLeader,
}

impl Default for Phase {
    fn default() -> Self {
        Self::PausedUntil(Time(0))
    }
}

#[derive(Clone, Copy, Default)]
struct Registration {
    node: bool,
    /// The incarnation with which the disk was registered.
    disk: Option<u64>,
}

struct Maintenance {
    client: u32,
    closing: bool,
    failed_at: Option<Time>,
}

impl World {
    /// Starts a daemon at a host that was off.
    pub fn install(&mut self, host: u32, node: NodeId, name: String) {
        let daemon = Daemon {
            node,
            name,
            process: Process::default(),
        };
        self.daemons.insert(host, daemon);
        self.cluster.start_node(host);
    }

    /// Notices restarts, and begins the heartbeats that are due.
    pub fn tick_daemons(&mut self) {
        let now = self.cluster.now();
        for host in 1..=self.cluster.setup.shape.nodes {
            let node = self.cluster.nodes.get(&host);
            let (Some(daemon), Some(node)) = (self.daemons.get_mut(&host), node) else {
                continue;
            };
            let process = &mut daemon.process;
            if process.generation != node.generation {
                *process = Process {
                    generation: node.generation,
                    ..Process::default()
                };
                self.cancel(host);
                continue;
            }
            match process.phase {
                _ if node.state != NodeState::Up => {}
                Phase::PausedUntil(due) if due <= now => {
                    process.phase = Phase::AwaitsDiskUntil(Time(now.0 + DISK_TIMEOUT_NS));
                    self.admin(host, AdminRequest::Status);
                }
                Phase::AwaitsDiskUntil(due) if due <= now => self.send_heartbeat(host, None),
                _ => {}
            }
        }
    }

    fn admin(&mut self, host: u32, request: AdminRequest) {
        (self.cluster).engine(host, EngineEvent::Admin { tag: 0, request });
    }

    pub fn on_admin_reply(&mut self, host: u32, reply: AdminReply) {
        match (reply, self.cluster.nodes.get_mut(&host)) {
            (AdminReply::Status(status), _) => self.send_heartbeat(host, Some(*status)),
            (AdminReply::Dropped, Some(node)) => node.fences.dropped(),
            _ => {}
        }
    }

    fn send_heartbeat(&mut self, host: u32, status: Option<EngineStatus>) {
        let Some(daemon) = self.daemons.get_mut(&host) else {
            return;
        };
        let process = &mut daemon.process;
        if !matches!(process.phase, Phase::AwaitsDiskUntil(_)) {
            return;
        }
        process.phase = Phase::AwaitsLeader;
        let report = status.filter(|s| s.identity.is_some() || s.failure.is_some());
        let report = report.map(|status| DiskReport {
            disk: disk_id(host),
            secret: None,
            generation: 0,
            path: format!("/dev/disk{host}").into(),
            address: address(host),
            incarnation: status.identity.map_or(0, |i| i.incarnation.0),
            labels: BTreeMap::new(),
            failure: status.failure.clone(),
            status,
        });
        let is_connected = |id: &&Vec<u8>| {
            let both = ClientId::from_slice(id).zip(report.as_ref());
            both.is_some_and(|(client, report)| report.status.clients.contains(&client))
        };
        let request = pb::HeartbeatRequest {
            node_id: daemon.node.to_vec(),
            instance: Some(pb::DaemonInstance {
                key: host.to_be_bytes().to_vec(),
                name: daemon.name.clone(),
                admin_address: format!("{}:7001", daemon.name),
            }),
            accepts_backup_role: true,
            probes: Some(process.probes.report(&self.cluster, host)),
            answer: Some(process.answer),
            speaks_level: level::spoken(),
            release: level::RELEASE.to_owned(),
            disks: report.iter().map(disk_status).collect(),
            connected_clients: process
                .sought
                .iter()
                .filter(is_connected)
                .cloned()
                .collect(),
            own_disks: Some(pb::OwnDisks {
                disk_ids: vec![disk_id(host).to_vec()],
            }),
            ..pb::HeartbeatRequest::default()
        };
        let (link, registration) = (self.link.clone(), process.registration.clone());
        let exchange = async move {
            let response = heartbeat(&link, &registration, report, request).await;
            link.deliver(Delivery::Heartbeat(host, response.map(Box::new)));
        };
        self.spawn(host, Box::pin(exchange));
    }

    pub fn on_heartbeat_response(
        &mut self,
        host: u32,
        response: Result<Box<pb::HeartbeatResponse>, Status>,
    ) {
        let now = self.cluster.now();
        let node = self.cluster.nodes.get(&host);
        let process = self.daemons.get_mut(&host).map(|d| &mut d.process);
        let Some(process) = process.filter(|p| node.is_some_and(|n| n.generation == p.generation))
        else {
            return;
        };
        let response = match response {
            Ok(response) => *response,
            Err(status) => {
                process.phase = Phase::PausedUntil(Time(now.0 + REFUSED_PAUSE_NS));
                return (self.cluster).tell(|| format!("n{host} is refused: {}", status.message()));
            }
        };
        process.phase = Phase::PausedUntil(Time(now.0 + INTERVAL_NS));
        (process.answer, process.sought) = (response.number, response.sought_clients);
        if let Some(orders) = response.probe {
            process.probes.follow(orders);
        }
        let volume = |id: &[u8]| VolumeId::from_slice(id).unwrap_or_default();
        for order in response.drop {
            let (volume, epoch) = (volume(&order.volume_id), Epoch(order.epoch));
            self.admin(host, AdminRequest::DropReplica { volume, epoch });
        }
        for order in response.set_layers {
            let (volume, list) = (volume(&order.volume_id), order.layers.unwrap_or_default());
            let layers = LayerList {
                revision: list.revision,
                settled: SnapshotNumber(list.settled),
                live: list.live.into_iter().map(SnapshotNumber).collect(),
            };
            self.admin(host, AdminRequest::PutLayers { volume, layers });
        }
        for order in response.flatten {
            let (volume, asked) = (volume(&order.volume_id), order.asked);
            self.admin(host, AdminRequest::Flatten { volume, asked });
        }
        if let Some(orders) = response.care {
            let orders = orders.volumes.into_iter();
            self.maintain(host, orders.map(|o| (volume(&o.volume_id), o)).collect());
        }
    }

    /// Opens and closes maintenance attachments to match the orders.
    fn maintain(&mut self, host: u32, orders: BTreeMap<VolumeId, pb::Care>) {
        let now = self.cluster.now();
        let Some(daemon) = self.daemons.get_mut(&host) else {
            return;
        };
        let mut attached = std::mem::take(&mut daemon.process.maintenance);
        attached.retain(|volume, one| {
            let Some(attachment) = self.attachments.get(&one.client) else {
                let failed_at = one.failed_at.get_or_insert(now);
                return !one.closing && now.0 < failed_at.0 + REFUSED_PAUSE_NS;
            };
            let is_done = |order: &pb::Care| order.only_open && attachment.is_serving;
            if orders.get(volume).is_none_or(is_done) && !one.closing {
                one.closing = true;
                self.cluster.close(one.client);
            }
            true
        });
        for (volume, order) in orders {
            attached.entry(volume).or_insert_with(|| Maintenance {
                client: self.attach(Spec {
                    volume,
                    node: host,
                    mode: Mode::Maintenance,
                    first_open: order.first_open,
                }),
                closing: false,
                failed_at: None,
            });
        }
        if let Some(daemon) = self.daemons.get_mut(&host) {
            daemon.process.maintenance = attached;
        }
    }
}

/// Registers whatever is new, and sends the heartbeat.
async fn heartbeat(
    link: &Link,
    registration: &Cell<Registration>,
    report: Option<DiskReport>,
    request: pb::HeartbeatRequest,
) -> Result<pb::HeartbeatResponse, Status> {
    // After a failure, everything is registered again.
    let mut registered = registration.take();
    let instance = request.instance.clone().unwrap_or_default();
    if !registered.node {
        let claim = pb::HeartbeatRequest {
            claim_only: true,
            ..request.clone()
        };
        rpc!(link, heartbeat, claim).await?;
        let node = pb::RegisterNodeRequest {
            request_id: request_id(),
            node_id: request.node_id.clone(),
            name: instance.name.clone(),
            admin_address: instance.admin_address.clone(),
            speaks_level: request.speaks_level,
            release: request.release.clone(),
            ..pb::RegisterNodeRequest::default()
        };
        rpc!(link, register_node, node).await?;
        registered.node = true;
    }
    let is_new = |r: &DiskReport| r.failure.is_none() && registered.disk != Some(r.incarnation);
    if let Some(report) = report.filter(is_new) {
        let disk = pb::RegisterDiskRequest {
            request_id: request_id(),
            disk_id: report.disk.to_vec(),
            node_id: request.node_id.clone(),
            path: report.path.display().to_string(),
            data_address: report.address,
            capacity_bytes: report.status.store.capacity_bytes,
            incarnation: report.incarnation,
            instance: Some(instance),
            ..pb::RegisterDiskRequest::default()
        };
        rpc!(link, register_disk, disk).await?;
        registered.disk = Some(report.incarnation);
    }
    let response = rpc!(link, heartbeat, request).await?;
    if response.known {
        registration.set(registered);
    }
    Ok(response)
}
