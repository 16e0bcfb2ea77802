//! Volume clients. Their control task is production code. This module takes the place of the worker
//! thread: it passes messages between that task and the sessions of the simulated cluster.
//!
//! Invariant: each session has a host of its own in the data network. The first session of a client
//! takes the client's number.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use ashlar_platform::clock;
use ashlar_proto::ids::{Epoch, NodeId, SnapshotId, VolumeId};
use ashlar_proto::volume::VolumeView;
use nbd_client::client::simulated::{self, WorkerPort};
use nbd_client::client::stats::VolumeStats;
use nbd_client::client::{
    Endpoint, FromWorker, Host, HostThreads, OpenSpec, SnapshotSpec, ToWorker, VolumeSetup,
};
use nbd_client::engine::{SessionCommand, SessionConfig, SessionEvent, SnapshotSource};
use tokio::sync::mpsc;

use super::network::Network;
use super::world::World;
use crate::sim::client::{Client, ClientState, LinkState, client_id};
use crate::sim::cluster::FIRST_CLIENT;
use crate::sim::executor::Process;
use crate::sim::node;
use crate::sim::scenarios::multi_attach;

/// How a user opens a volume.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Mode {
    /// It takes the volume over from any other client.
    Exclusive,
    /// With multi-attach.
    Shared,
    /// As a mirror worker, which writes to a standby.
    Standby,
    /// To read a snapshot.
    Snapshot(SnapshotId, SnapshotSource),
}

/// Starts clients, for users and for daemons.
#[derive(Clone, Default)]
pub(super) struct Launcher {
    pub network: Network,
    hosts_used: Arc<AtomicU32>,
    workers: Arc<Mutex<Vec<Worker>>>,
}

struct Worker {
    client: u32,
    /// The host of the node on which it runs.
    node: u32,
    port: WorkerPort,
}

impl Launcher {
    /// The number of the next client.
    pub fn next_host(&self) -> u32 {
        FIRST_CLIENT + self.hosts_used.load(Relaxed)
    }

    fn take_host(&self) -> u32 {
        FIRST_CLIENT + self.hosts_used.fetch_add(1, Relaxed)
    }

    fn workers(&self) -> MutexGuard<'_, Vec<Worker>> {
        self.workers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts a client on the current runtime.
    pub fn start(&self, node: u32) -> (Host, HostThreads) {
        let client = self.take_host();
        let (host, threads, port) = simulated::start(self.network.members(), client_id(client));
        self.workers().push(Worker { client, node, port });
        (host, threads)
    }
}

/// A session, as its worker knows it.
pub(super) struct Attachment {
    client: u32,
    /// Names it in the messages of its client.
    index: usize,
    volume: VolumeId,
    control: mpsc::Sender<FromWorker>,
    view: Option<VolumeView>,
    pub is_serving: bool,
}

impl Attachment {
    fn send(&self, message: FromWorker) {
        let sent = self.control.try_send(message);
        assert!(
            sent.is_ok() || self.control.is_closed(),
            "a client's control task is stuck"
        );
    }
}

impl World {
    /// Starts a user's client on a node, and returns its host.
    pub fn attach(&mut self, volume: VolumeId, node: u32, mode: Mode) -> u32 {
        let record = self.with_state(|state| {
            state
                .volume(volume)
                .map(|v| (v.name.clone(), v.opened_once))
        });
        let (name, opened_once) = record.unwrap_or_default();
        let mut spec = OpenSpec::new(volume, name, Endpoint::Given);
        spec.node = self.daemons.get(&node).map_or(NodeId::NIL, |d| d.node);
        spec.first_open = !opened_once;
        match mode {
            Mode::Exclusive => (spec.force, spec.lasting) = (true, Some(Epoch(0))),
            Mode::Shared => spec.share = Some(SocketAddr::from(([10, 0, 0, node as u8], 0))),
            Mode::Standby => spec.revert = true,
            Mode::Snapshot(id, source) => spec.snapshot = Some(SnapshotSpec { id, source }),
        }
        let (client, launcher) = (self.launcher.next_host(), self.launcher.clone());
        let process = Process::new();
        process.spawn(async move {
            let (host, _threads) = launcher.start(node);
            let reports = matches!(mode, Mode::Exclusive | Mode::Shared);
            let _reporting = reports.then(|| simulated::report(&host, client_id(client)));
            host.open(spec).await.ended().await;
        });
        self.user_processes.insert(client, process);
        self.clock.set(self.cluster.now());
        self.run_clients();
        client
    }

    /// Removes the sessions that have died, runs the users' processes, and serves all workers.
    pub fn run_clients(&mut self) {
        let runs = |host: &u32| self.cluster.clients.get(host).is_some_and(Client::runs);
        let dead: Vec<u32> = self
            .attachments
            .keys()
            .copied()
            .filter(|h| !runs(h))
            .collect();
        dead.into_iter().for_each(|host| self.forget_client(host));
        self.user_processes.values().for_each(Process::run);
        let launcher = self.launcher.clone();
        let mut workers = launcher.workers();
        workers.retain(|worker| !worker.port.control.is_closed());
        for worker in workers.iter_mut() {
            while let Ok(message) = worker.port.inbox.try_recv() {
                self.on_message(worker, message);
            }
        }
    }

    fn on_message(&mut self, worker: &Worker, message: ToWorker) {
        let own = self.attachments.iter_mut();
        let mut own = own.filter(|(_, attachment)| attachment.client == worker.client);
        match message {
            ToWorker::Add(setup) => self.add_session(worker, *setup),
            ToWorker::Session { index, event } => {
                let Some((host, attachment)) = own.find(|(_, a)| a.index == index) else {
                    return;
                };
                if let SessionEvent::ConfigChanged(view) = &*event {
                    attachment.view = Some(VolumeView::clone(view));
                }
                self.cluster.session(*host, *event);
            }
            ToWorker::Close { index } => {
                if let Some((host, _)) = own.find(|(_, a)| a.index == index) {
                    self.cluster.close(*host);
                }
            }
            ToWorker::Stats { reply, .. } => {
                // Only users report, and each has one session.
                let _ = reply.send(self.stats(worker.client).into_iter().collect());
                self.wake_control();
            }
            // Tickets, QoS limits and NBD connections are not simulated.
            _ => {}
        }
    }

    fn add_session(&mut self, worker: &Worker, setup: VolumeSetup) {
        let (index, node, id) = (setup.index, worker.node, client_id(worker.client));
        let host = match index {
            0 => worker.client,
            _ => self.launcher.take_host(),
        };
        let (now, cluster) = (self.cluster.now(), &mut self.cluster);
        // The control task created the engine at the time of the virtual clock.
        let clock = node::clock_after(clock::now(), &mut cluster.rng, cluster.setup.drift_ppm);
        let mut client = Client::new(
            host,
            false,
            SessionConfig::new(setup.volume, id),
            clock,
            now,
        );
        client.replace_session(setup.engine);
        // A maintenance attachment dies with its daemon.
        client.care = (!self.user_processes.contains_key(&worker.client)).then_some(node);
        cluster.clients.insert(host, client);
        cluster.external().locations.insert(host, node);
        let attachment = Attachment {
            client: worker.client,
            index,
            volume: setup.volume,
            control: worker.port.control.clone(),
            view: None,
            is_serving: false,
        };
        if setup.share.is_some() {
            let address = multi_attach::address(id);
            attachment.send(FromWorker::Reachable { index, address });
        }
        self.attachments.insert(host, attachment);
        cluster.tell(|| format!("k{host} on n{node} opens {}", setup.name));
        cluster.session(host, SessionEvent::Start);
    }

    fn stats(&mut self, host: u32) -> Option<VolumeStats> {
        let stall_us = self.stall_ns(host) / 1_000;
        let (attachment, client) = (
            self.attachments.get(&host)?,
            self.cluster.clients.get(&host)?,
        );
        let is_up = |disk| {
            client
                .links
                .get(&disk)
                .is_some_and(|l| l.state == LinkState::Up)
        };
        Some(VolumeStats {
            volume_id: attachment.volume.to_string(),
            serving: attachment.is_serving,
            requests_in_flight: usize::from(stall_us > 0),
            current_stall_us: stall_us,
            ..simulated::volume_stats(&client.stats(), attachment.view.as_ref(), is_up)
        })
    }

    /// Kills a client, as if its machine had lost power.
    pub fn kill_client(&mut self, host: u32) {
        self.cluster.client_dies(host, true);
        self.forget_client(host);
    }

    fn forget_client(&mut self, host: u32) {
        self.attachments.remove(&host);
        self.cluster.clients.remove(&host);
        self.user_processes.remove(&host);
        self.on_client_end(host);
    }

    pub fn on_session_command(&mut self, host: u32, command: SessionCommand) {
        let Some(attachment) = self.attachments.get_mut(&host) else {
            return;
        };
        let index = attachment.index;
        match command {
            SessionCommand::Metadata(request) => {
                self.cluster.note(|| format!("k{host} asks {request:?}"));
                attachment.send(FromWorker::Metadata { index, request });
            }
            SessionCommand::Serving { size_bytes } => {
                attachment.is_serving = true;
                attachment.send(FromWorker::Serving { index, size_bytes });
                self.cluster.tell(|| format!("k{host} SERVES"));
            }
            SessionCommand::Stopped { reason } => {
                attachment.send(FromWorker::Stopped {
                    index,
                    reason: reason.clone(),
                });
                self.cluster.tell(|| format!("k{host} STOPS {reason:?}"));
                self.on_client_stop(host, &reason);
                self.cluster.stop_client(host, ClientState::Stopped(reason));
                self.forget_client(host);
            }
            SessionCommand::Reply { result, .. } => return self.on_reply(host, result),
            _ => return,
        }
        self.wake_control();
    }
}
