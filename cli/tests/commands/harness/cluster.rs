//! A real, in-process metadata member with three registered nodes.
//!
//! No storage daemon or volume client runs. The harness sends their metadata RPCs, so the member
//! makes every decision. Node `n` is named `node-n` and has one 10 GiB disk, `/disk-n`.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use ashlar_platform::feature_level;
use metadata_raft::server::{Options, Running};
use serde_json::Value;
use tempfile::TempDir;
use tokio::runtime::Runtime;
use tokio::sync::Mutex;
use tonic::transport::{Channel, Endpoint};

use super::proxy::Proxy;
use super::{Outcome, Port, ashlar, pb, request_id, wait_until};

pub type Client = pb::metadata_client::MetadataClient<Channel>;
/// The disk status that each online node reports.
type Reports = Arc<Mutex<BTreeMap<u8, pb::DiskStatus>>>;

const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(200);
const CAPACITY_BYTES: u64 = 10 << 30;
const RELEASE: &str = "9.8.7";
const NEVER: Duration = Duration::from_secs(24 * 3600);

pub fn disk_id(node: u8) -> Vec<u8> {
    vec![0x10 + node; 16]
}

pub struct Cluster {
    /// The CLI connects here.
    pub proxy: Proxy,
    client: Client,
    members: Vec<Running>,
    reports: Reports,
    closed: Port,
    runtime: Runtime,
    directory: TempDir,
    member_data: TempDir,
}

impl Cluster {
    /// Three online nodes and no pool.
    pub fn start() -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        let directory = tempfile::tempdir().unwrap();
        // On a busy disk, a sync of the Raft log can outlast the snapshot, election and RPC timeouts.
        let member_data = tempfile::tempdir_in("/dev/shm")
            .or_else(|_| tempfile::tempdir())
            .unwrap();
        let member = runtime.block_on(start_member(1, member_data.path(), Vec::new()));
        let endpoint = Endpoint::new(format!("http://{}", member.address)).unwrap();
        let channel = runtime.block_on(endpoint.connect()).unwrap();
        let cluster = Self {
            proxy: runtime.block_on(async { Proxy::start(channel.clone()) }),
            client: Client::new(channel),
            members: vec![member],
            reports: Reports::default(),
            closed: Port::reserve(),
            runtime,
            directory,
            member_data,
        };
        wait_until("the cluster is initialized", || {
            let info = cluster.info();
            info.cluster_id.iter().any(|b| *b != 0) && info.feature_level == feature_level::spoken()
        });
        cluster.runtime.spawn(send_heartbeats(
            cluster.client.clone(),
            cluster.reports.clone(),
        ));
        (1..=3).for_each(|node| cluster.add_node(node));
        cluster
    }

    /// Also creates the pool `main`, and 1 GiB volumes with one replica on each node.
    pub fn with_volumes(names: &[&str]) -> Self {
        let cluster = Self::start();
        cluster.ok("pool create main");
        for name in names {
            cluster.ok(&format!("volume create {name} --size 1GiB --groups 1"));
        }
        cluster
    }

    /// The CLI's working directory.
    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// An address that refuses connections.
    pub fn closed_address(&self) -> String {
        self.closed.address().to_string()
    }

    /// The CLI, connected to this cluster. `line` may override the generous timeout.
    pub fn command(&self, line: &str) -> Command {
        let mut command = ashlar(self.directory(), &format!("--timeout 60 {line}"));
        command.env("ASHLAR_METADATA", self.proxy.address.to_string());
        command
    }

    pub fn run(&self, line: &str) -> Outcome {
        Outcome::of(&mut self.command(line))
    }

    #[track_caller]
    pub fn ok(&self, line: &str) -> Outcome {
        self.run(line).exits(0)
    }

    #[track_caller]
    pub fn json(&self, line: &str) -> Value {
        self.ok(&format!("-o json {line}")).json()
    }

    /// Calls the member directly, retrying while it is unavailable.
    #[track_caller]
    pub fn call<Q: Clone, A>(
        &self,
        request: Q,
        rpc: impl AsyncFn(&mut Client, Q) -> tonic::Result<tonic::Response<A>>,
    ) -> A {
        let mut result = Err(tonic::Status::unavailable("not sent"));
        wait_until("the member is available", || {
            result = self
                .runtime
                .block_on(rpc(&mut self.client.clone(), request.clone()));
            !matches!(&result, Err(status) if status.code() == tonic::Code::Unavailable)
        });
        result.unwrap().into_inner()
    }

    pub fn info(&self) -> pb::Cluster {
        self.call(pb::GetClusterRequest {}, Client::get_cluster)
    }

    /// Starts another voting member and returns its address.
    pub fn add_member(&mut self, id: u64) -> String {
        // The member is listed as a voter before the change commits, so wait for the response.
        let joined = Arc::new(AtomicBool::new(false));
        let flag = joined.clone();
        self.proxy.edit("AddMember", move |_: &mut pb::Cluster| {
            flag.store(true, Ordering::Relaxed)
        });
        let join = vec![self.proxy.address.to_string()];
        let member = self
            .runtime
            .block_on(start_member(id, self.member_data.path(), join));
        let address = member.address.to_string();
        self.members.push(member);
        wait_until("the member has joined", || joined.load(Ordering::Relaxed));
        address
    }

    /// Registers a node without disks or heartbeats. An empty address makes it attach-only.
    pub fn register_node(&self, node: u8, admin_address: &str) {
        let request = pb::RegisterNodeRequest {
            request_id: request_id(),
            node_id: vec![node; if admin_address.is_empty() { 0 } else { 16 }],
            name: format!("node-{node}"),
            admin_address: admin_address.to_owned(),
            speaks_level: feature_level::spoken(),
            release: RELEASE.to_owned(),
            ..Default::default()
        };
        self.call(request, Client::register_node);
    }

    fn add_node(&self, node: u8) {
        self.register_node(node, &self.closed_address());
        let request = pb::RegisterDiskRequest {
            request_id: request_id(),
            disk_id: disk_id(node),
            node_id: vec![node; 16],
            path: format!("/disk-{node}"),
            data_address: self.closed_address(),
            capacity_bytes: CAPACITY_BYTES,
            incarnation: 1,
            ..Default::default()
        };
        self.call(request, Client::register_disk);
        self.report(node, |_| {});
    }

    /// Brings a node online if necessary, and changes what it reports about its disk.
    pub fn report(&self, node: u8, change: impl FnOnce(&mut pb::DiskStatus)) {
        let mut reports = self.reports.blocking_lock();
        let disk = reports.entry(node).or_insert_with(|| pb::DiskStatus {
            disk_id: disk_id(node),
            used_bytes: 1 << 30,
            capacity_bytes: CAPACITY_BYTES,
            incarnation: 1,
            ..Default::default()
        });
        change(disk);
        self.call(heartbeat(node, disk), Client::heartbeat);
    }

    /// Stops the heartbeats of nodes and waits until the member notices.
    pub fn stop_nodes(&self, nodes: &[u8]) {
        self.reports
            .blocking_lock()
            .retain(|node, _| !nodes.contains(node));
        wait_until("the nodes are offline", || {
            let all = self.call(pb::ListNodesRequest {}, Client::list_nodes).nodes;
            let is_online = |n: &u8| {
                all.iter()
                    .any(|node| node.node_id == [*n; 16] && node.alive)
            };
            !nodes.iter().any(is_online)
        });
    }

    pub fn volume(&self, name: &str) -> pb::Volume {
        let request = pb::GetVolumeRequest {
            name: name.to_owned(),
            ..Default::default()
        };
        self.call(request, Client::get_volume)
    }

    /// Attaches a volume as the client `host:n` on node `n`.
    #[track_caller]
    pub fn attach(&self, name: &str, node: u8, mode: pb::AttachMode) {
        let request = pb::OpenVolumeRequest {
            request_id: request_id(),
            volume_id: self.volume(name).volume_id,
            client_id: vec![0x20 + node; 16],
            node_id: vec![node; 16],
            client_name: format!("host:{node}"),
            mode: mode.into(),
            speaks_level: feature_level::spoken(),
            ..Default::default()
        };
        let volume = self.call(request, Client::open_volume).volume.unwrap();
        if !volume.opened_once {
            let groups: Vec<_> = (0..volume.groups.len() as u32).collect();
            self.set_replicas(name, &groups, &[1, 2, 3], pb::ReplicaState::InSync);
        }
    }

    /// Changes replica states on behalf of the volume's primary.
    #[track_caller]
    pub fn set_replicas(&self, name: &str, groups: &[u32], nodes: &[u8], state: pb::ReplicaState) {
        let volume = self.volume(name);
        let change = |group, node| pb::ReplicaChange {
            group,
            disk_id: disk_id(node),
            state: state.into(),
            incarnation: 1,
            ..Default::default()
        };
        let changes = groups
            .iter()
            .flat_map(|g| nodes.iter().map(|n| change(*g, *n)));
        let request = pb::ChangeReplicasRequest {
            request_id: request_id(),
            volume_id: volume.volume_id,
            client_id: volume.holder.unwrap().client_id,
            epoch: volume.epoch,
            changes: changes.collect(),
            ..Default::default()
        };
        let response = self.call(request, Client::change_replicas);
        assert!(response.applied, "{}", response.reason);
    }

    /// Closes a volume cleanly on behalf of its primary.
    pub fn close(&self, name: &str) {
        let volume = self.volume(name);
        let request = pb::CloseVolumeRequest {
            request_id: request_id(),
            volume_id: volume.volume_id,
            client_id: volume.holder.unwrap().client_id,
            epoch: volume.epoch,
            clean: true,
            ..Default::default()
        };
        self.call(request, Client::close_volume);
    }

    /// Attaches and closes a volume, after which its replicas count as created.
    pub fn initialize(&self, name: &str) {
        self.attach(name, 1, pb::AttachMode::Exclusive);
        self.close(name);
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for member in self.members.drain(..) {
            self.runtime.block_on(member.kill());
        }
    }
}

async fn start_member(id: u64, directory: &Path, join: Vec<String>) -> Running {
    let port = Port::reserve();
    let founder = join.is_empty().then(|| (id, port.address().to_string()));
    let options = Options {
        id,
        listen: port.address(),
        advertise: None,
        data: directory.join(format!("member-{id}")),
        bootstrap: founder.into_iter().collect(),
        join,
        replace_after: NEVER,
        local_after: NEVER,
        forget_after: None,
        scrub_interval: None,
        tls: None,
        tickets: Default::default(),
        to_recover: false,
        backups: None,
        tuning: Default::default(),
    };
    Box::pin(Running::start(options)).await.unwrap()
}

fn heartbeat(node: u8, disk: &pb::DiskStatus) -> pb::HeartbeatRequest {
    pb::HeartbeatRequest {
        node_id: vec![node; 16],
        disks: vec![disk.clone()],
        speaks_level: feature_level::spoken(),
        release: RELEASE.to_owned(),
        ..Default::default()
    }
}

async fn send_heartbeats(mut client: Client, reports: Reports) {
    loop {
        // Holding the lock keeps an old report from overtaking a newer one.
        for (node, disk) in reports.lock().await.iter() {
            // The next round retries a failure.
            let _ = client.heartbeat(heartbeat(*node, disk)).await;
        }
        tokio::time::sleep(HEARTBEAT_INTERVAL).await;
    }
}
