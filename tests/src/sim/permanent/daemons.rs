//! Storage daemons: starts the production control plane with each process of a simulated node, and
//! connects it to that node's engine and to the data network.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use ashlar_proto::ids::{DiskId, NodeId};
use ashlar_proto::rpc::metadata::ProbeFailure;
use futures::future::BoxFuture;
use nbd_client::client::{Host, HostThreads};
use storage_daemon::config::{DataListen, DiscardPolicy, ServeConfig};
use storage_daemon::daemon::simulated::{self, DataNetwork, DiskPort, Machine};
use storage_daemon::engine::AdminReply;
use tokio::sync::watch;

use super::clients::Launcher;
use super::world::World;
use crate::sim::executor::Process;
use crate::sim::metadata::{disk_id, node_of};
use crate::sim::node::NodeState;

/// Time for a connection to a dead or blocked address to fail.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// A storage daemon's identity, which outlives its processes.
pub(super) struct Daemon {
    pub node: NodeId,
    pub name: String,
    running: Option<Running>,
}

struct Running {
    /// The generation of the simulated node.
    generation: u64,
    disk: DiskPort,
    process: Process,
    reachable: watch::Sender<BTreeSet<u32>>,
}

/// The data network as one daemon sees it.
struct Paths {
    host: u32,
    /// The hosts whose disk responds to this one.
    reachable: watch::Receiver<BTreeSet<u32>>,
    launcher: Launcher,
}

impl DataNetwork for Paths {
    fn probe(&self, disk: DiskId) -> BoxFuture<'static, Result<(), ProbeFailure>> {
        let responds = self.reachable.borrow().contains(&node_of(disk));
        Box::pin(async move {
            if responds {
                return Ok(());
            }
            tokio::time::sleep(CONNECT_TIMEOUT).await;
            Err(ProbeFailure::Connect)
        })
    }

    fn start_client(&self) -> (Host, HostThreads) {
        self.launcher.start(self.host)
    }
}

impl World {
    /// Starts a daemon at a host that was off.
    pub fn install(&mut self, host: u32, node: NodeId, name: String) {
        let running = None;
        self.daemons.insert(
            host,
            Daemon {
                node,
                name,
                running,
            },
        );
        self.cluster.start_node(host);
    }

    /// Follows restarts, and runs each daemon until it waits.
    pub fn run_daemons(&mut self) {
        for host in 1..=self.cluster.setup.shape.nodes {
            let (now, cluster) = (self.cluster.now(), &mut self.cluster);
            let reachable = cluster.reachable_from(host);
            let node = cluster.nodes.get_mut(&host);
            let (Some(daemon), Some(node)) = (self.daemons.get_mut(&host), node) else {
                continue;
            };
            daemon.running.take_if(|r| r.generation != node.generation);
            if node.state != NodeState::Up {
                continue;
            }
            let running = daemon.running.get_or_insert_with(|| {
                let (process, reachable) = (Process::new(), watch::Sender::default());
                let ip = IpAddr::from([10, 0, 0, host as u8]);
                let machine = Machine {
                    node: daemon.node,
                    instance_key: format!("{host}/{}", node.power_cuts).into_bytes(),
                    disk: disk_id(host),
                    data_address: SocketAddr::new(ip, 7000),
                    network: Arc::new(Paths {
                        host,
                        reachable: reachable.subscribe(),
                        launcher: self.launcher.clone(),
                    }),
                };
                let (config, network) = (config(&daemon.name, ip), &self.launcher.network);
                Running {
                    generation: node.generation,
                    disk: process.enter(|| simulated::start(config, network.members(), machine)),
                    process,
                    reachable,
                }
            });
            node.poll_health(now);
            running.reachable.send_replace(reachable);
            let failure = node.failed.then_some("the disk has failed");
            running.disk.publish(node.identity(), failure);
            running.process.run();
            while let Some(request) = running.disk.next_request() {
                cluster.engine(host, request);
            }
        }
    }

    pub fn on_admin_reply(&mut self, host: u32, tag: u64, mut reply: AdminReply) {
        match (&mut reply, self.cluster.nodes.get_mut(&host)) {
            (AdminReply::Status(status), Some(node)) => status.hung = node.reports_hung(),
            (AdminReply::Dropped, Some(node)) => node.fences.dropped(),
            _ => {}
        }
        if let Some(running) = self.daemons.get_mut(&host).and_then(|d| d.running.as_mut()) {
            running.disk.reply(tag, reply);
        }
        self.wake_control();
    }
}

fn config(name: &str, ip: IpAddr) -> ServeConfig {
    ServeConfig {
        metadata: Vec::new(),
        tls: None,
        node_name: name.to_owned(),
        labels: BTreeMap::new(),
        // No file can be created there.
        data_dir: "/dev/null".into(),
        admin_listen: SocketAddr::new(ip, 7001),
        data_listen: DataListen { ip, port_base: 0 },
        advertise: None,
        local_sockets: None,
        data_tls: false,
        disks: vec!["/dev/simulated".into()],
        cache_bytes: 0,
        discard: DiscardPolicy::Off,
        rebuild_bytes_per_second: 0,
    }
}
