//! Three storage nodes and their clients: the real engines and stores, on modelled devices and links.
//!
//! Each host has one link, a FIFO queue in either direction. The volumes of a client host share one
//! connection per disk.

use std::collections::{BTreeMap, VecDeque};

use ashlar_platform::clock::Time;
use ashlar_platform::disk::DiskCommand;
use ashlar_platform::sim::Rng;
use ashlar_proto::ids::{ClientId, ClusterId, DiskId, Epoch, Incarnation, RequestId, VolumeId};
use ashlar_proto::wire::{
    Hello, PROTOCOL_VERSION_MAX, Reply, ReplyBody, Request, RequestBody, Window, payload_len,
};
use bytes::Bytes;
use nbd_client::engine::{ClientRequest, Session, SessionCommand, SessionConfig, SessionEvent};
use storage_daemon::engine::{
    AdminRequest, ConnectionId, DiskEngine, EngineCommand, EngineEvent, PeerId,
};
use storage_daemon::store::{FormatOptions, Store, StoreConfig};
use storage_daemon::unstable::take_write_out;

use crate::device::{Device, Hardware, service};
use crate::load::Load;
use crate::volume::Volume;
use crate::{MIB, MS, US};

pub const NODES: usize = 3;
/// Client hosts are numbered after the nodes.
pub const HOSTS: [usize; 3] = [NODES, NODES + 1, NODES + 2];
const CLUSTER: ClusterId = ClusterId([0xc1; 16]);
/// Messages per second that a host sends or receives.
const MESSAGES: u64 = 1_000_000;
/// The connection of a pull is this times its peer id, plus its node.
const PULLS: u64 = 16;

pub fn disk_id(node: usize) -> DiskId {
    DiskId([node as u8 + 1; 16])
}

pub fn client_id(host: usize) -> ClientId {
    ClientId([host as u8 + 0x80; 16])
}

/// A cluster.
#[derive(Clone, Copy)]
pub struct Setup {
    pub hardware: Hardware,
    pub disk_bytes: u64,
    pub wal_bytes: u64,
    pub cache_bytes: usize,
    /// The fewest writes between two syncs of the store.
    pub stride_min: u32,
    /// The highest protocol version of the clients.
    pub protocol: u16,
}

impl From<Hardware> for Setup {
    fn from(hardware: Hardware) -> Self {
        Self {
            hardware,
            disk_bytes: 4096 * MIB,
            // Small, so that every measurement includes write-back.
            wal_bytes: 32 * MIB,
            cache_bytes: StoreConfig::default().cache_bytes,
            stride_min: StoreConfig::default().write_back_stride_min,
            protocol: PROTOCOL_VERSION_MAX,
        }
    }
}

enum Message {
    Request(ConnectionId, Request),
    Reply(ConnectionId, Reply, Window),
}

enum Event {
    /// A message reaches the link of a host.
    Arrives(usize, usize, Message),
    Received(usize, usize, Message),
    Completed(usize, DiskCommand),
    Engine(usize, EngineEvent),
    Session(usize, SessionEvent),
}

pub struct Node {
    pub engine: DiskEngine<Store>,
    pub device: Device,
    paused: BTreeMap<ConnectionId, VecDeque<Request>>,
    /// The source of each pull.
    sources: BTreeMap<PeerId, usize>,
    deadline: u64,
}

/// A session and its workload.
pub struct User {
    pub volume: usize,
    pub load: Option<Load>,
    pub is_serving: bool,
    host: usize,
    session: Session,
    deadline: u64,
}

pub struct World {
    pub now: u64,
    pub hardware: Hardware,
    pub nodes: Vec<Node>,
    pub volumes: Vec<Volume>,
    pub users: Vec<User>,
    events: BTreeMap<(u64, u64), Event>,
    sequence: u64,
    /// When each host's link is free, for sending and for receiving.
    links: [[u64; 2]; NODES + HOSTS.len()],
    rng: Rng,
}

impl World {
    pub fn new(setup: impl Into<Setup>) -> Self {
        let setup = setup.into();
        let mut rng = Rng::new(1);
        let nodes = (0..NODES).map(|node| Node::new(node, setup, rng.fork(node as u64)));
        let mut world = Self {
            now: 1,
            hardware: setup.hardware,
            nodes: nodes.collect(),
            volumes: Vec::new(),
            users: Vec::new(),
            events: BTreeMap::new(),
            sequence: 0,
            links: Default::default(),
            rng,
        };
        world.run_until(|w| w.nodes.iter().all(|n| n.engine.store().is_ready()));
        for (node, host) in (0..NODES).flat_map(|node| HOSTS.map(|host| (node, host))) {
            let hello = Hello {
                version_min: 1,
                version_max: setup.protocol,
                cluster: CLUSTER,
                disk: disk_id(node),
                client: client_id(host),
                ticket: Bytes::new(),
            };
            let request = Request {
                id: RequestId(0),
                volume: VolumeId::NIL,
                epoch: Epoch(0),
                incarnation: Incarnation(0),
                body: RequestBody::Hello(hello),
            };
            let conn = ConnectionId(host as u64);
            world.step_node(node, EngineEvent::Request { conn, request });
        }
        world
    }

    /// Opens a session of a volume, and returns the index of its user.
    pub fn attach(
        &mut self,
        volume: usize,
        host: usize,
        configure: impl FnOnce(&mut SessionConfig),
    ) -> usize {
        let mut config = SessionConfig::new(self.volumes[volume].view.volume, client_id(host));
        configure(&mut config);
        self.users.push(User {
            volume,
            load: None,
            is_serving: false,
            host,
            session: Session::new(config, Time(self.now)),
            deadline: u64::MAX,
        });
        let user = self.users.len() - 1;
        self.step_user(user, SessionEvent::Start);
        self.run_until(|w| w.users[user].is_serving);
        user
    }

    /// Changes the volume of a user, and notifies its session.
    pub fn change(&mut self, user: usize, change: impl FnOnce(&mut Volume)) {
        let volume = &mut self.volumes[self.users[user].volume];
        change(volume);
        volume.view.revision += 1;
        let view = volume.boxed();
        self.step_user(user, SessionEvent::ConfigChanged(view));
    }

    /// Sends an order to every disk, as a heartbeat response would.
    pub fn order(&mut self, request: &AdminRequest) {
        for node in 0..NODES {
            let request = request.clone();
            self.step_node(node, EngineEvent::Admin { tag: 0, request });
            self.step_node(node, EngineEvent::Tick);
        }
    }

    pub fn start(&mut self, user: usize, load: Load) {
        self.users[user].load = Some(load);
        self.step_user(user, SessionEvent::Tick);
    }

    /// Lets a user's load make so many more requests, or commits.
    pub fn resume(&mut self, user: usize, count: u64) {
        self.users[user].load.as_mut().unwrap().left += count;
        self.step_user(user, SessionEvent::Tick);
    }

    pub fn run_for(&mut self, duration: u64) {
        let end = self.now + duration;
        while self.advance(end) {}
    }

    pub fn run_until(&mut self, is_done: impl Fn(&Self) -> bool) {
        let end = self.now + 600_000 * MS;
        while !is_done(self) {
            assert!(self.advance(end), "the cluster is stuck");
        }
    }

    /// Handles the next event or deadline. Returns false at `end`.
    fn advance(&mut self, end: u64) -> bool {
        let event = self.events.first_key_value().map_or(u64::MAX, |(k, _)| k.0);
        let (node_at, node) = earliest(self.nodes.iter().map(|n| n.deadline));
        let (user_at, user) = earliest(self.users.iter().map(|u| u.deadline));
        let next = event.min(node_at).min(user_at);
        self.now = self.now.max(next.min(end));
        if next > end {
            return false;
        }
        if next == event {
            let (_, event) = self.events.pop_first().unwrap();
            self.handle(event);
        } else if next == node_at {
            self.step_node(node, EngineEvent::Tick);
        } else {
            self.step_user(user, SessionEvent::Tick);
        }
        true
    }

    fn schedule(&mut self, at: u64, event: Event) {
        self.sequence += 1;
        self.events.insert((at, self.sequence), event);
    }

    /// Queues a message on a host's link, and returns when it has passed.
    fn occupy(&mut self, host: usize, direction: usize, message: &Message) -> u64 {
        let data = match message {
            Message::Request(
                _,
                Request {
                    body: RequestBody::Write(write),
                    ..
                },
            ) => &write.data[..],
            Message::Reply(
                _,
                Reply {
                    result: Ok(ReplyBody::Read(read)),
                    ..
                },
                _,
            ) => &read.data,
            _ => &[],
        };
        let bytes = 128 + payload_len(data) as u64;
        let free_at = &mut self.links[host][direction];
        *free_at = self.now.max(*free_at) + service(bytes, self.hardware.link_bandwidth, MESSAGES);
        *free_at
    }

    fn send(&mut self, from: usize, to: usize, message: Message) {
        let at = self.occupy(from, 0, &message) + self.hardware.link_latency;
        self.schedule(at, Event::Arrives(from, to, message));
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Arrives(from, to, message) => {
                let at = self.occupy(to, 1, &message);
                self.schedule(at, Event::Received(from, to, message));
            }
            Event::Received(_, node, Message::Request(conn, request)) => {
                self.deliver(node, conn, request);
            }
            Event::Received(_, node, Message::Reply(conn, reply, _)) if node < NODES => {
                let peer = PeerId(conn.0 / PULLS - 1);
                if self.nodes[node].sources.contains_key(&peer) {
                    self.step_node(node, EngineEvent::PeerReply { peer, reply });
                }
            }
            Event::Received(node, host, Message::Reply(_, reply, window)) => {
                let owns =
                    |u: &User| u.host == host && self.volumes[u.volume].view.volume == reply.volume;
                if let Some(user) = self.users.iter().position(owns) {
                    let disk = disk_id(node);
                    if reply.has_window() {
                        self.users[user].session.advise(disk, window);
                    }
                    self.step_user(user, SessionEvent::Reply { disk, reply });
                }
            }
            Event::Completed(node, command) => {
                let completion = self.nodes[node].device.complete(command);
                self.step_node(node, EngineEvent::Disk(completion));
            }
            Event::Engine(node, event) => self.step_node(node, event),
            Event::Session(user, event) => self.step_user(user, event),
        }
    }

    fn deliver(&mut self, node: usize, conn: ConnectionId, request: Request) {
        match self.nodes[node].paused.get_mut(&conn) {
            Some(waiting) => waiting.push_back(request),
            None => self.step_node(node, EngineEvent::Request { conn, request }),
        }
    }

    fn step_node(&mut self, node: usize, event: EngineEvent) {
        let (now, mut commands) = (self.now, Vec::new());
        let is_tick = matches!(event, EngineEvent::Tick);
        let Node {
            engine, deadline, ..
        } = &mut self.nodes[node];
        engine.step(Time(now), event, &mut commands);
        // An iteration of the event loop takes a while, and ends with a tick.
        *deadline = match is_tick {
            true => (engine.next_deadline()).map_or(u64::MAX, |at| at.0.max(now + 10 * US)),
            false => (now + 10 * US).min(*deadline),
        };
        for command in commands {
            self.execute(node, command);
        }
        let Node { engine, device, .. } = &mut self.nodes[node];
        if is_tick && take_write_out(engine) {
            device.write_out(now);
        }
    }

    fn execute(&mut self, node: usize, command: EngineCommand) {
        let pull = |peer: PeerId| ConnectionId((peer.0 + 1) * PULLS + node as u64);
        match command {
            EngineCommand::Reply {
                conn,
                reply,
                window,
            } => {
                let host = (conn.0 % PULLS) as usize;
                self.send(node, host, Message::Reply(conn, reply, window));
            }
            EngineCommand::Disk(command) => {
                let at = self.nodes[node].device.submit(self.now, &command);
                self.schedule(at, Event::Completed(node, command));
            }
            EngineCommand::Pause { conn } => {
                self.nodes[node].paused.entry(conn).or_default();
            }
            EngineCommand::Resume { conn } => {
                for request in self.nodes[node].paused.remove(&conn).unwrap_or_default() {
                    self.deliver(node, conn, request);
                }
            }
            EngineCommand::PeerConnect { peer, address } => {
                (self.nodes[node].sources).insert(peer, address.parse().unwrap());
                self.schedule(self.now, Event::Engine(node, EngineEvent::PeerUp { peer }));
            }
            EngineCommand::PeerSend { peer, request } => {
                let source = self.nodes[node].sources[&peer];
                self.send(node, source, Message::Request(pull(peer), request));
            }
            EngineCommand::PeerClose { peer } => {
                self.nodes[node].sources.remove(&peer);
            }
            EngineCommand::Admin { .. } | EngineCommand::Ready(_) => {}
            other => panic!("{other:?}"),
        }
    }

    fn step_user(&mut self, index: usize, event: SessionEvent) {
        let (mut event, mut commands) = (Some(event), Vec::new());
        while let Some(next) = event {
            (self.users[index].session).step(Time(self.now), next, &mut commands);
            for command in commands.drain(..) {
                self.carry_out(index, command);
            }
            let user = &mut self.users[index];
            let size = self.volumes[user.volume].view.size_bytes;
            let load = user.load.as_mut().filter(|_| user.session.accepting());
            let request = load.and_then(|load| load.next(self.now, size, &mut self.rng));
            event = request.map(|(tag, op)| SessionEvent::Client(ClientRequest { tag, op }));
        }
        let user = &mut self.users[index];
        user.deadline = (user.session.next_deadline()).map_or(u64::MAX, |at| at.0);
    }

    fn carry_out(&mut self, index: usize, command: SessionCommand) {
        let user = &mut self.users[index];
        let host = user.host;
        match command {
            SessionCommand::Send { disk, request } => {
                let message = Message::Request(ConnectionId(host as u64), request);
                self.send(host, usize::from(disk.0[0]) - 1, message);
            }
            SessionCommand::Reply { tag, result } => {
                result.unwrap();
                user.load.as_mut().unwrap().on_reply(self.now, tag);
            }
            SessionCommand::Connect { disk, .. } => {
                let event = SessionEvent::ReplicaUp { disk };
                self.schedule(self.now, Event::Session(index, event));
            }
            SessionCommand::Metadata(request) => {
                let event = self.volumes[user.volume].respond(host, request);
                self.schedule(self.now + MS, Event::Session(index, event));
            }
            SessionCommand::Serving { .. } => user.is_serving = true,
            SessionCommand::Resized { .. } => {}
            other => {
                let stores = self.nodes.iter().map(|node| node.engine.store().stats());
                panic!("{other:?}, with {:?}", stores.collect::<Vec<_>>());
            }
        }
    }
}

impl Node {
    fn new(node: usize, setup: Setup, rng: Rng) -> Self {
        let options = FormatOptions {
            cluster: CLUSTER,
            disk: disk_id(node),
            size_bytes: setup.disk_bytes,
            incarnation: Incarnation(7),
            log_bytes: Some(setup.wal_bytes),
            replica_slots: Some(64),
        };
        let mut device = Device::new(setup.hardware, rng);
        for (offset, data) in Store::format_plan(&options).unwrap() {
            device.store(offset, &data);
        }
        let config = StoreConfig {
            cache_bytes: setup.cache_bytes,
            write_back_stride_min: setup.stride_min,
            ..StoreConfig::default()
        };
        let mut store = Store::open(config, setup.disk_bytes, [1; 16], Time(0));
        store.allow_format_3();
        Self {
            engine: DiskEngine::new(store),
            device,
            paused: BTreeMap::new(),
            sources: BTreeMap::new(),
            deadline: 0,
        }
    }
}

/// The earliest time and its position.
fn earliest(times: impl Iterator<Item = u64>) -> (u64, usize) {
    times.zip(0..).min().unwrap_or((u64::MAX, 0))
}
