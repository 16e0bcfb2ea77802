//! A whole cluster in one process and one thread: carries messages, I/O and time between the engines.
//!
//! Invariants:
//! - Everything that happens has a time and an order drawn from the seed; maps are ordered; the same
//!   seed and options give the same history.
//! - True time only moves forward. Engines see only their own process's clock.
//! - A frozen process executes nothing; what arrives for it waits, as in its kernel's buffers.

mod control;
pub(super) mod external;
mod heartbeats;
mod nodes;
mod requests;
mod sessions;

use std::collections::{BTreeMap, BTreeSet};

use ashlar_platform::clock::Time;
use ashlar_platform::sim::{
    ConnectionId as NetId, End, NetworkConfig, NetworkEvent, Rng, SimNetwork,
};
use ashlar_proto::ids::{ClientId, Epoch, Incarnation, RequestId, VolumeId};
use ashlar_proto::wire::{
    Hello, PROTOCOL_VERSION_MAX, PROTOCOL_VERSION_MIN, Reply, Request, RequestBody,
};
use bytes::Bytes;
use metadata_raft::model::Service;
use nbd_client::engine::{SessionCommand, SessionEvent};
use storage_daemon::engine::EngineCommand;

use self::external::External;
pub(super) use self::requests::joined;
use super::client::{Client, ClientState, Inbound, Pending};
use super::frame::Frame;
use super::history::History;
use super::leadership::Loops;
use super::metadata::{CLUSTER, Metadata, Shape, VOLUME, disk_id};
use super::node::{Backend, Node, NodeState};
use super::scenarios::clones::{Image, ORIGIN};
use super::scenarios::reverts::Revert;
use super::schedule::{Fault, MS};
use super::workload::Workload;

/// Host number of the first client; nodes have theirs from 1, metadata is 0.
pub const FIRST_CLIENT: u32 = 100;
/// A process looks at what happened up to this long ago at once, as a busy reactor does.
const ROUND_NS: u64 = 20_000;
/// Time for an answer of metadata before the client's process asks again.
const ASK_RETRY_NS: u64 = 700 * MS;
/// Time for a connection to be made.
const CONNECT_TIMEOUT_NS: u64 = 1_000 * MS;
/// The resolution of the leader's timers, and half the time between a node's heartbeats.
const TICK_NS: u64 = 250 * MS;
/// Events of a run beyond which an engine must be spinning.
const ROUNDS_MAX: u64 = 400_000;
/// Connections by which audits ask engines directly are numbered from here.
pub(super) const AUDIT: u64 = 1 << 62;

/// What happens at a time of its own.
#[derive(Debug)]
pub(super) enum Timer {
    Fault(Fault),
    Uncut(Vec<(u32, u32)>),
    StartNode {
        node: u32,
        generation: u64,
    },
    ThawNode {
        node: u32,
        generation: u64,
    },
    HealDisk {
        node: u32,
    },
    MetadataUp,
    MetadataCatchesUp,
    NewLeader,
    MetadataReliable,
    NewClient {
        force: bool,
    },
    NewReader,
    SetAside {
        client: u32,
    },
    ComeBack {
        client: u32,
    },
    FreezeReaders {
        duration: u64,
    },
    ThawClient {
        client: u32,
    },
    AskArrives {
        client: u32,
        number: u64,
    },
    AskArrivesLate {
        client: u32,
        pending: Box<Pending>,
    },
    Answered {
        client: u32,
        number: u64,
        event: Box<SessionEvent>,
    },
    OpenedOnce {
        client: u32,
        number: u64,
        opened_once: bool,
    },
    AskAgain {
        client: u32,
        number: u64,
    },
    ConnectTimeout {
        client: u32,
        net: NetId,
    },
    Watch {
        client: u32,
    },
    Tick {
        count: u32,
    },
    Snapshot,
    SnapshotOver,
    Uncordon {
        node: u32,
    },
    RemoveDisk {
        node: u32,
    },
    Grow,
    Revert,
    Scrub,
    Parting {
        client: u32,
        revision: u64,
        unheard: u32,
    },
    Submit {
        client: u32,
    },
}

/// How a cluster is built.
#[derive(Clone, Debug)]
pub struct Setup {
    /// Shape of cluster and volume.
    pub shape: Shape,
    /// The nodes' chunk store.
    pub backend: Backend,
    /// Messages pass through their bytes.
    pub use_codec: bool,
    /// Delays of the network.
    pub network: NetworkConfig,
    /// The volume is a clone (`clones`).
    pub clones: bool,
    /// Sizes that the volume grows to (`growth`), ascending.
    pub grows: Vec<u64>,
    /// Size of the nodes' disks.
    pub disk_bytes: u64,
    /// There are more nodes than replicas: lost, draining and removed disks are replaced.
    pub operators: bool,
    /// Clocks are wrong by up to so many parts per million.
    pub drift_ppm: u32,
    /// Clients share the volume (`sharing`).
    pub shared: bool,
    /// Each of them on a node that the volume is published to (`unpublished`).
    pub published: bool,
    /// Clients come back that metadata set aside (`absence`).
    pub absent: bool,
    /// What is kept of it for people.
    pub trace: Trace,
}

/// What is kept of a run for people.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Trace {
    /// Nothing.
    Nothing,
    /// Faults, configurations, who serves.
    Story,
    /// Every request and every message, too.
    Everything,
}

/// The cluster.
pub struct Cluster {
    pub(super) setup: Setup,
    pub(super) now: Time,
    pub(super) rng: Rng,
    pub(super) net: SimNetwork<Frame>,
    pub(super) nodes: BTreeMap<u32, Node>,
    pub(super) clients: BTreeMap<u32, Client>,
    pub(super) newest: u32,
    pub(super) metadata: Metadata,
    pub(super) metadata_down: u32,
    pub(super) metadata_lossy: Option<u64>,
    /// Numbers for questions that arrive late: without any a seed runs as if there were none.
    late: Rng,
    /// So many reasons why the other metadata member applies nothing.
    pub(super) metadata_behind: u32,
    timers: BTreeMap<(Time, u64), Timer>,
    next_timer: u64,
    pub(super) cuts: BTreeMap<(u32, u32), u32>,
    /// A node that hears and reaches metadata, and nobody else (`islands`).
    pub(super) island: Option<u32>,
    pub(super) workload: Workload,
    pub(super) requests_left: u64,
    pub(super) loading: bool,
    /// Damage to data may make reads fail.
    pub(super) errors_allowed: bool,
    /// In-sync replicas that lost power since, by (group, node), and when.
    pub(super) lossy: BTreeMap<(usize, u32), Time>,
    /// Nodes of the in-sync replicas of each group, as of the last change.
    pub(super) in_sync: Vec<BTreeSet<u32>>,
    /// Every in-sync replica of some group lost power at about this time, and nobody repaired it yet.
    pub(super) total_loss: Option<Time>,
    /// Everything was flushed and nothing written since: losses take nothing.
    pub(super) everything_durable: bool,
    pub(super) audit_replies: Vec<Reply>,
    /// Blocks (chunk, layer, block) that an audit found damaged somewhere.
    pub(super) bad_blocks: BTreeSet<(u32, u32, u16)>,
    /// A scrub mended everything: nothing bad is left.
    pub(super) mended: bool,
    /// What the snapshot of a clone's origin shows.
    pub(super) origin: Image,
    /// Audits so far.
    pub(super) audits: u64,
    /// Times that the volume grew.
    pub(super) resizes: u64,
    /// Moves of single groups that were started.
    pub(super) group_moves: u64,
    /// An operator wants the volume back as it was.
    pub(super) revert: Option<Revert>,
    /// Nodes whose disk another volume takes up, and whether it is deleted.
    pub(super) taken_up: BTreeMap<u32, bool>,
    /// Writes may fail for want of space.
    pub(super) may_be_full: bool,
    /// Requests that did.
    pub(super) refused: u64,
    /// Some node lost power, or its disk.
    pub(super) has_lost: bool,
    /// Times that a disk went back to an image.
    pub(super) rollbacks: u64,
    /// Set if a control plane outside of this cluster replaces `metadata` and `workload`.
    pub(super) external: Option<External>,
    rounds: u64,
    /// Kept, since one is needed at every step.
    engine_commands: Vec<EngineCommand>,
    session_commands: Vec<SessionCommand>,
    /// What the clients did.
    pub history: History,
    /// Broken rules other than those of the history.
    pub problems: Vec<String>,
    /// Lines for people.
    pub trace: Vec<String>,
}

impl Cluster {
    /// A cluster whose nodes start now; no client yet.
    pub fn new(setup: Setup, workload: Workload, requests: u64, mut rng: Rng) -> Self {
        let late = rng.clone().fork(1);
        let net = SimNetwork::new(setup.network, rng.fork(2));
        let first = if setup.clones { ORIGIN } else { VOLUME };
        let metadata = Metadata::new(setup.shape, first, setup.operators);
        let nodes = (1..=setup.shape.nodes)
            .map(|n| {
                let rng = rng.fork(u64::from(n) + 10);
                let (backend, bytes) = (setup.backend, setup.disk_bytes);
                (n, Node::new(n, backend, bytes, setup.drift_ppm, rng))
            })
            .collect();
        let mut this = Self {
            now: Time(1),
            rng,
            net,
            nodes,
            clients: BTreeMap::new(),
            newest: FIRST_CLIENT - 1,
            metadata,
            metadata_down: 0,
            metadata_lossy: None,
            late,
            metadata_behind: 0,
            timers: BTreeMap::new(),
            next_timer: 0,
            cuts: BTreeMap::new(),
            island: None,
            workload,
            requests_left: requests,
            loading: true,
            errors_allowed: false,
            mended: false,
            lossy: BTreeMap::new(),
            in_sync: Vec::new(),
            total_loss: None,
            everything_durable: false,
            audit_replies: Vec::new(),
            bad_blocks: BTreeSet::new(),
            origin: Image::new(),
            audits: 0,
            resizes: 0,
            group_moves: 0,
            revert: None,
            taken_up: BTreeMap::new(),
            may_be_full: false,
            refused: 0,
            has_lost: false,
            rollbacks: 0,
            external: None,
            rounds: 0,
            engine_commands: Vec::new(),
            session_commands: Vec::new(),
            history: History::default(),
            problems: Vec::new(),
            trace: Vec::new(),
            setup,
        };
        for number in 1..=this.setup.shape.nodes {
            this.start_node(number);
        }
        this.timer(TICK_NS, Timer::Tick { count: 0 });
        this
    }

    /// The time of the simulation.
    pub fn now(&self) -> Time {
        self.now
    }

    /// A detail.
    pub(super) fn note(&mut self, line: impl FnOnce() -> String) {
        self.keep(Trace::Everything, line);
    }

    /// Something that the story needs.
    pub(super) fn tell(&mut self, line: impl FnOnce() -> String) {
        self.keep(Trace::Story, line);
    }

    fn keep(&mut self, from: Trace, line: impl FnOnce() -> String) {
        if self.setup.trace >= from {
            let line = format!("[{:12.6} ms] {}", self.now.0 as f64 / 1e6, line());
            self.trace.push(line);
        }
    }

    pub(super) fn problem(&mut self, text: String) {
        self.tell(|| format!("PROBLEM {text}"));
        self.problems.push(text);
    }

    pub(super) fn timer(&mut self, delay: u64, timer: Timer) {
        let key = (Time(self.now.0 + delay), self.next_timer);
        self.next_timer += 1;
        self.timers.insert(key, timer);
    }

    /// Takes faults and their ends out of the timers.
    pub(super) fn drop_fault_timers(&mut self) {
        self.timers.retain(|_, timer| {
            !matches!(
                timer,
                Timer::Fault(_)
                    | Timer::Uncut(_)
                    | Timer::StartNode { .. }
                    | Timer::ThawNode { .. }
                    | Timer::HealDisk { .. }
                    | Timer::MetadataUp
                    | Timer::MetadataCatchesUp
                    | Timer::NewLeader
                    | Timer::Uncordon { .. }
                    | Timer::RemoveDisk { .. }
                    | Timer::MetadataReliable
                    | Timer::NewClient { .. }
                    | Timer::NewReader
                    | Timer::SetAside { .. }
                    | Timer::FreezeReaders { .. }
                    | Timer::ThawClient { .. }
                    | Timer::AskArrivesLate { .. }
            )
        });
    }

    /// Runs until a time, until a rule is broken, or until an external control plane has work.
    pub fn run_until(&mut self, end: Time) {
        while self.problems.is_empty() {
            if self.has_upcalls() {
                return;
            }
            let Some(next) = self.next_time().filter(|t| *t <= end) else {
                break;
            };
            let lag = self.rng.below(ROUND_NS);
            self.advance_to(Time(next.0.max(self.now.0) + lag));
            self.round();
            self.rounds += 1;
            if self.rounds > ROUNDS_MAX {
                self.problem(format!("more than {ROUNDS_MAX} rounds: something spins"));
            }
        }
        self.advance_to(self.now.max(end));
    }

    fn advance_to(&mut self, now: Time) {
        self.now = now;
        if self.external.is_none() {
            self.metadata.leadership.set_time(now);
        }
    }

    fn next_time(&mut self) -> Option<Time> {
        let timer = self.timers.keys().next().map(|(time, _)| *time);
        let nodes = self.nodes.values().filter_map(Node::next_time).min();
        let clients = self.clients.values().filter_map(Client::next_time).min();
        [timer, nodes, clients, self.net.next_event()]
            .into_iter()
            .flatten()
            .min()
    }

    /// Everything that is due now.
    fn round(&mut self) {
        while let Some(entry) = self.timers.first_entry() {
            if entry.key().0 > self.now {
                break;
            }
            let timer = entry.remove();
            self.on_timer(timer);
        }
        while let Some(event) = self.net.poll(self.now) {
            self.on_network(event);
        }
        for number in 1..=self.setup.shape.nodes {
            self.node_round(number);
        }
        let due: Vec<u32> = self
            .clients
            .values()
            .filter(|c| c.next_time().is_some_and(|t| t <= self.now))
            .map(|c| c.host)
            .collect();
        for host in due {
            self.session(host, SessionEvent::Tick);
        }
    }

    fn on_timer(&mut self, timer: Timer) {
        match timer {
            Timer::Fault(fault) => self.fault(fault),
            Timer::Uncut(routes) => self.uncut(&routes),
            Timer::StartNode { node, generation } => {
                if self
                    .nodes
                    .get(&node)
                    .is_some_and(|n| n.generation == generation)
                {
                    self.start_node(node);
                }
            }
            Timer::ThawNode { node, generation } => {
                if self
                    .nodes
                    .get(&node)
                    .is_some_and(|n| n.generation == generation)
                {
                    self.thaw_node(node);
                }
            }
            Timer::HealDisk { node } => self.heal_disk(node),
            Timer::MetadataUp => self.metadata_down = self.metadata_down.saturating_sub(1),
            Timer::MetadataCatchesUp => {
                self.metadata_behind = self.metadata_behind.saturating_sub(1);
                self.metadata_changed();
            }
            Timer::NewLeader => self.new_leader(),
            Timer::Uncordon { node } => drop(self.metadata.serve(node, Service::InUse)),
            Timer::RemoveDisk { node } => self.remove_disk(node),
            Timer::MetadataReliable => self.metadata_lossy = None,
            Timer::NewClient { force } => self.new_client(force),
            Timer::NewReader => {
                self.start_client(false, true);
            }
            Timer::SetAside { client } => self.set_aside(client),
            Timer::ComeBack { client } => self.come_back(client),
            Timer::FreezeReaders { duration } => self.freeze_readers(duration),
            Timer::ThawClient { client } => self.thaw_client(client),
            Timer::AskArrives { client, number } => self.ask_arrives(client, number),
            Timer::AskArrivesLate { client, pending } => self.ask_arrives_late(client, pending),
            Timer::OpenedOnce {
                client,
                number,
                opened_once,
            } => {
                if let Some(pending) = self
                    .clients
                    .get_mut(&client)
                    .and_then(|c| c.pending.get_mut(&number))
                {
                    pending.opened_once.get_or_insert(opened_once);
                    self.send_ask(client, number);
                }
            }
            Timer::Answered {
                client,
                number,
                event,
            } => self.answered(client, number, event),
            Timer::AskAgain { client, number } => {
                if self
                    .clients
                    .get(&client)
                    .is_some_and(|c| c.pending.contains_key(&number))
                {
                    self.send_ask(client, number);
                    self.timer(ASK_RETRY_NS, Timer::AskAgain { client, number });
                }
            }
            Timer::ConnectTimeout { client, net } => self.connect_timeout(client, net),
            Timer::Watch { client } => self.watch(client),
            Timer::Tick { .. } if self.external.is_some() => {}
            Timer::Tick { count } => self.tick(count),
            Timer::Snapshot => self.snapshot_due(),
            Timer::SnapshotOver => self.snapshot_over(),
            Timer::Grow => self.growth_due(),
            Timer::Revert => self.revert_due(),
            Timer::Scrub if self.loading => self.metadata.leadership.start(Loops::Scrubs),
            Timer::Scrub => {}
            Timer::Parting {
                client,
                revision,
                unheard,
            } => self.look_at_parting(client, revision, unheard),
            Timer::Submit { client } => self.submit_due(client),
        }
    }

    // Network.

    fn on_network(&mut self, event: NetworkEvent<Frame>) {
        let host = event.host.0;
        if let Some(node) = self.nodes.get_mut(&host) {
            match node.state {
                NodeState::Up => self.node_network(host, event),
                NodeState::Frozen => node.inbox.push_back(event),
                NodeState::Down => {}
            }
        } else if let Some(client) = self.clients.get_mut(&host) {
            match client.state {
                ClientState::Running => self.client_network(host, event),
                ClientState::Frozen => client.inbox.push_back(Inbound::Network(Box::new(event))),
                ClientState::Dead | ClientState::Stopped(_) => {}
            }
        }
    }

    pub(super) fn send(&mut self, net: NetId, end: End, frame: Frame) {
        let frame = if self.setup.use_codec {
            frame.through_codec()
        } else {
            frame
        };
        self.net.send(self.now, net, end, frame);
    }
}

/// The first message of a connection.
pub(super) fn hello(client: ClientId, disk: ashlar_proto::ids::DiskId) -> Request {
    Request {
        id: RequestId(0),
        volume: VolumeId::NIL,
        epoch: Epoch(0),
        incarnation: Incarnation(0),
        body: RequestBody::Hello(Hello {
            version_min: PROTOCOL_VERSION_MIN,
            version_max: PROTOCOL_VERSION_MAX,
            cluster: CLUSTER,
            disk,
            client,
            ticket: Bytes::new(),
        }),
    }
}

/// The disk of a node by its number.
pub(super) fn disk_of(node: u32) -> ashlar_proto::ids::DiskId {
    disk_id(node)
}
