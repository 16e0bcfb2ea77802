//! A deterministic world around sessions, with a network that delays and reorders messages.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::time::Duration;

use ashlar_platform::clock::Time;
use ashlar_platform::unstable::blocks::Block;
use ashlar_proto::ids::{
    ClientId, DiskId, Epoch, Incarnation, NodeId, ReplicaState, SnapshotNumber, VolumeId,
};
use ashlar_proto::volume::{DiskEndpoint, ReplicaView, VolumeView};
use ashlar_proto::wire::{Reply, Request, RequestBody};

use super::oracle::Oracle;
use crate::engine::common::empty_view;
use crate::engine::tests::Random;
use crate::engine::*;
use crate::fakes::disk::{FakeDisk, Place};

pub const VOLUME: VolumeId = VolumeId([7; 16]);
pub const MS: u64 = 1_000_000;

/// Tells what happens if the environment asks for it.
macro_rules! trace {
    ($world:expr, $($text:tt)*) => {
        if $world.trace {
            eprintln!("{:>14} {}", $world.now, format!($($text)*));
        }
    };
}
pub(crate) use trace;

#[derive(Debug)]
pub enum Event {
    ToDisk {
        disk: usize,
        client: usize,
        connection: u64,
        process: u64,
        request: Box<Request>,
    },
    Answer {
        client: usize,
        disk: usize,
        connection: u64,
        reply: Box<Reply>,
    },
    Connected {
        client: usize,
        disk: usize,
        connection: u64,
    },
    Broken {
        client: usize,
        disk: usize,
        connection: u64,
    },
    ToSession {
        client: usize,
        event: Box<SessionEvent>,
    },
    Metadata {
        client: usize,
        request: MetadataRequest,
    },
    Tick {
        client: usize,
    },
    PullStep {
        disk: usize,
        process: u64,
        group: u32,
        number: u64,
    },
    PullApply {
        disk: usize,
        process: u64,
        group: u32,
        number: u64,
        place: Place,
        cell: Option<Block>,
    },
    Plan,
    Restart {
        disk: usize,
    },
}

struct Scheduled(u64, u64, Event);
impl PartialEq for Scheduled {
    fn eq(&self, other: &Self) -> bool {
        (self.0, self.1) == (other.0, other.1)
    }
}
impl Eq for Scheduled {}
impl PartialOrd for Scheduled {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}
impl Ord for Scheduled {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.0, self.1).cmp(&(other.0, other.1))
    }
}

pub struct Client {
    pub session: Session,
    pub id: ClientId,
    /// A crashed client takes no events.
    pub alive: bool,
    /// Cut off from metadata: its questions and the watch are lost until it is reconnected.
    pub cut: bool,
    /// It opens the volume beside readers (R10), for a client that is away (R11), or for nobody.
    pub cares: bool,
    pub serving: bool,
    pub stopped: Option<StopReason>,
    pub sent: u64,
    pub connections: Vec<u64>,
    tick_at: u64,
    pub pending: BTreeMap<u64, ClientOp>,
    pub answers: BTreeMap<u64, Result<ClientReply, ClientError>>,
}

pub struct World {
    pub now: u64,
    pub random: Random,
    queue: BinaryHeap<Reverse<Scheduled>>,
    sequence: u64,
    pub disks: Vec<FakeDisk>,
    pub view: VolumeView,
    pub clean: bool,
    /// A reader lost the volume without leaving it.
    pub reader_revoked: bool,
    pub clients: Vec<Client>,
    pub metadata_up: bool,
    pub rebuilds: bool,
    /// Whether the leader has given up the disks that are offline.
    pub gives_disks_up: bool,
    pub oracle: Oracle,
    pub connection: u64,
    /// Connections below it are broken, per disk.
    pub broken_below: Vec<u64>,
    /// Clients that get no connection to a disk.
    pub unreachable: BTreeSet<(usize, usize)>,
    pub tag: u64,
    /// Longest delay of a message, in microseconds.
    pub delay_us_max: u64,
    /// What durability adds to a write or flush, in nanoseconds.
    pub sync_time: u64,
    pub changes: u64,
    pub waiting_metadata: Vec<(usize, MetadataRequest)>,
    /// The node of clients: 0 none, else that of disk n - 1.
    pub local: u8,
    /// Flushes are late.
    pub slow_flushes: bool,
    /// Writes to this disk are late.
    pub slow_writes_to: Option<usize>,
    /// Answers to reads are late.
    pub slow_reads: bool,
    /// Extra read latency of one disk, in nanoseconds.
    pub slow_disk: Option<(usize, u64)>,
    /// Bytes per second of one link that all written data crosses in order.
    pub uplink_rate: Option<u64>,
    /// When that link has sent all that is queued.
    pub uplink_free_at: u64,
    /// Reports of clients that hold their writes: when, by whom, under which epoch, for which number.
    pub held: Vec<(u64, usize, Epoch, SnapshotNumber)>,
    /// What was told of scrubs.
    pub scrubs: Vec<ScrubReport>,
    /// What sessions leave to the next one of the same users ([`SessionCommand::Loss`]).
    pub untold_loss: bool,
    pub trace: bool,
}

impl World {
    pub fn new(seed: u64, replicas: u8, groups: usize, min_replicas: u8) -> Self {
        let disks: Vec<FakeDisk> = (0..replicas).map(FakeDisk::new).collect();
        let group: Vec<ReplicaView> = disks
            .iter()
            .map(|d| ReplicaView {
                disk: d.id,
                state: ReplicaState::InSync,
                incarnation: Incarnation(0),
                rebuild_epoch: Epoch(0),
                inherits: false,
            })
            .collect();
        let endpoints = disks.iter().enumerate().map(|(i, d)| {
            let endpoint = DiskEndpoint {
                disk: d.id,
                node: NodeId([i as u8 + 1; 16]),
                address: format!("disk{i}"),
                alive: true,
                zone: String::new(),
            };
            (d.id, endpoint)
        });
        let view = VolumeView {
            volume: VOLUME,
            name: "v".into(),
            size_bytes: 16 << 20,
            min_replicas,
            groups: vec![group; groups],
            revision: 1,
            disks: endpoints.collect(),
            ..empty_view(&SessionConfig::new(VOLUME, ClientId::NIL))
        };
        let mut world = Self {
            now: 1000 * MS,
            random: Random(seed),
            queue: BinaryHeap::new(),
            sequence: 0,
            disks,
            view,
            clean: true,
            reader_revoked: false,
            clients: Vec::new(),
            metadata_up: true,
            rebuilds: true,
            gives_disks_up: false,
            oracle: Oracle::default(),
            connection: 0,
            broken_below: vec![0; replicas as usize],
            unreachable: BTreeSet::new(),
            tag: 0,
            delay_us_max: 300,
            sync_time: MS,
            changes: 0,
            waiting_metadata: Vec::new(),
            local: 0,
            slow_flushes: false,
            slow_writes_to: None,
            slow_reads: false,
            slow_disk: None,
            uplink_rate: None,
            uplink_free_at: 0,
            held: Vec::new(),
            scrubs: Vec::new(),
            untold_loss: false,
            trace: std::env::var_os("SESSION_TRACE").is_some(),
        };
        world.schedule(50 * MS, Event::Plan);
        world
    }

    pub fn start(&mut self, change: impl FnOnce(&mut SessionConfig)) -> usize {
        let index = self.clients.len();
        let id = ClientId([index as u8 + 100; 16]);
        let mut config = SessionConfig::new(VOLUME, id);
        config.session_number = index as u16;
        config.node = NodeId([self.local; 16]);
        change(&mut config);
        let cares = config.cares;
        self.clients.push(Client {
            session: Session::new(config, Time(self.now)),
            id,
            alive: true,
            cut: false,
            cares,
            serving: false,
            stopped: None,
            sent: 0,
            connections: vec![0; self.disks.len()],
            tick_at: u64::MAX,
            pending: BTreeMap::new(),
            answers: BTreeMap::new(),
        });
        self.feed(index, SessionEvent::Start);
        index
    }

    pub fn schedule(&mut self, after: u64, event: Event) {
        self.sequence += 1;
        self.queue
            .push(Reverse(Scheduled(self.now + after, self.sequence, event)));
    }

    /// Of one message; now and then one is far behind those sent after it.
    pub fn delay(&mut self) -> u64 {
        let late = if self.random.chance(2) { 10 } else { 1 };
        20_000 + self.random.below(self.delay_us_max.max(1)) * 1000 * late
    }

    pub fn disk_index(&self, disk: DiskId) -> usize {
        self.disks.iter().position(|d| d.id == disk).unwrap()
    }

    /// Feeds a session one event and carries out its commands.
    pub fn feed(&mut self, client: usize, event: SessionEvent) {
        if !self.clients[client].alive || self.clients[client].stopped.is_some() {
            return;
        }
        let mut out = Vec::new();
        self.clients[client]
            .session
            .step(Time(self.now), event, &mut out);
        for command in out {
            self.carry_out(client, command);
        }
        if let Some(Time(at)) = self.clients[client].session.next_deadline() {
            let at = at.max(self.now + 1);
            if at < self.clients[client].tick_at || self.clients[client].tick_at <= self.now {
                self.clients[client].tick_at = at;
                self.schedule(at - self.now, Event::Tick { client });
            }
        }
    }

    fn carry_out(&mut self, client: usize, command: SessionCommand) {
        trace!(self, "client {client} -> {command:?}");
        match command {
            SessionCommand::Connect { disk, .. } => {
                let disk = self.disk_index(disk);
                self.connection += 1;
                let connection = self.connection;
                self.clients[client].connections[disk] = connection;
                let after = self.delay();
                self.schedule(
                    after,
                    Event::Connected {
                        client,
                        disk,
                        connection,
                    },
                );
            }
            SessionCommand::Disconnect { disk } => {
                let disk = self.disk_index(disk);
                self.clients[client].connections[disk] = 0;
            }
            SessionCommand::Send { disk, request } => {
                let disk = self.disk_index(disk);
                self.clients[client].sent += 1;
                let connection = self.clients[client].connections[disk];
                assert_ne!(connection, 0, "sent without a connection");
                if connection < self.broken_below[disk] {
                    return;
                }
                let process = self.disks[disk].process;
                let mut after = self.delay();
                if self.slow_writes_to == Some(disk)
                    && matches!(request.body, RequestBody::Write(_))
                {
                    after += 500 * MS;
                }
                if self.slow_flushes && matches!(request.body, RequestBody::Flush(_)) {
                    after += 200 * MS;
                }
                if let Some(rate) = self.uplink_rate {
                    let bytes = match &request.body {
                        RequestBody::Write(write) => write.range.byte_len() as u64,
                        _ => 0,
                    };
                    let start = self.uplink_free_at.max(self.now);
                    self.uplink_free_at = start + bytes * 1000 * MS / rate;
                    after += self.uplink_free_at - self.now;
                }
                let request = Box::new(request);
                self.schedule(
                    after,
                    Event::ToDisk {
                        disk,
                        client,
                        connection,
                        process,
                        request,
                    },
                );
            }
            SessionCommand::Metadata(request) => {
                if let MetadataRequest::ReportHeld { epoch, number } = request {
                    self.check_held(client);
                    self.held.push((self.now, client, epoch, number));
                    return;
                }
                let after = self.delay() * 3;
                self.schedule(after, Event::Metadata { client, request });
            }
            SessionCommand::Reply { tag, result } => {
                let Some(op) = self.clients[client].pending.remove(&tag) else {
                    panic!("a second answer to {tag}");
                };
                self.oracle.answered(tag, self.now, &op, &result);
                self.clients[client].answers.insert(tag, result);
            }
            SessionCommand::Serving { .. } => self.clients[client].serving = true,
            SessionCommand::Loss { untold } => self.untold_loss = untold,
            SessionCommand::Resized { .. } => {}
            SessionCommand::Answer { .. } | SessionCommand::HangUp { .. } => {
                panic!("nobody shares the volume here")
            }
            SessionCommand::Stopped { reason } => self.clients[client].stopped = Some(reason),
        }
    }

    /// The next event; false: none before `until`.
    pub fn advance(&mut self, until: u64) -> bool {
        match self.queue.peek() {
            Some(Reverse(next)) if next.0 <= until => {}
            _ => {
                self.now = self.now.max(until);
                return false;
            }
        }
        let Some(Reverse(Scheduled(at, _, event))) = self.queue.pop() else {
            return false;
        };
        self.now = self.now.max(at);
        self.happen(event);
        true
    }

    pub fn run_for(&mut self, duration: Duration) {
        let until = self.now + duration.as_nanos() as u64;
        let mut events = 0u64;
        while self.advance(until) {
            events += 1;
            assert!(events < 20_000_000, "the world does not come to rest");
        }
    }

    /// Runs until a condition holds; panics after a minute.
    pub fn run_until(&mut self, what: &str, mut test: impl FnMut(&World) -> bool) {
        let limit = self.now + 60_000 * MS;
        while !test(self) {
            assert!(self.advance(limit), "never: {what}");
        }
    }

    /// Runs until a request is answered.
    pub fn answer(&mut self, client: usize, tag: u64) -> Result<ClientReply, ClientError> {
        self.run_until("an answer", |w| {
            w.clients[client].answers.contains_key(&tag)
        });
        self.clients[client].answers[&tag].clone()
    }

    pub fn open(&mut self, change: impl FnOnce(&mut SessionConfig)) -> usize {
        let client = self.start(change);
        self.run_until("serving", |w| w.clients[client].serving);
        client
    }

    fn happen(&mut self, event: Event) {
        match event {
            Event::Tick { client } => {
                if self.clients[client].tick_at <= self.now {
                    self.clients[client].tick_at = u64::MAX;
                    self.feed(client, SessionEvent::Tick);
                }
            }
            Event::ToSession { client, event } => self.feed(client, *event),
            Event::Connected {
                client,
                disk,
                connection,
            } => {
                if self.clients[client].connections[disk] != connection {
                    return;
                }
                let (id, up) = (self.disks[disk].id, self.disks[disk].alive);
                let whole = connection >= self.broken_below[disk]
                    && !self.unreachable.contains(&(client, disk));
                if up && whole && self.disks[disk].paused_until <= self.now {
                    self.feed(client, SessionEvent::ReplicaUp { disk: id });
                } else {
                    self.clients[client].connections[disk] = 0;
                    self.feed(client, SessionEvent::ReplicaDown { disk: id });
                }
            }
            Event::Broken {
                client,
                disk,
                connection,
            } => {
                if self.clients[client].connections[disk] == connection {
                    self.clients[client].connections[disk] = 0;
                    let disk = self.disks[disk].id;
                    self.feed(client, SessionEvent::ReplicaDown { disk });
                }
            }
            Event::ToDisk {
                disk,
                client,
                connection,
                process,
                request,
            } => {
                self.arrive(disk, client, connection, process, request);
            }
            Event::Answer {
                client,
                disk,
                connection,
                reply,
            } => {
                if self.clients[client].connections[disk] == connection
                    && connection >= self.broken_below[disk]
                {
                    let disk = self.disks[disk].id;
                    self.feed(
                        client,
                        SessionEvent::Reply {
                            disk,
                            reply: *reply,
                        },
                    );
                }
            }
            Event::Metadata { client, request } => self.metadata(client, request),
            Event::PullStep {
                disk,
                process,
                group,
                number,
            } => {
                self.pull_step(disk, process, group, number);
            }
            Event::PullApply {
                disk,
                process,
                group,
                number,
                place,
                cell,
            } => {
                let target = &mut self.disks[disk];
                if target.process != process {
                    return;
                }
                let Some(pull) = target.pull.get_mut(&group).filter(|p| p.number == number) else {
                    return;
                };
                pull.applying -= 1;
                let epoch = pull.epoch;
                target.apply_pulled(group, place, cell, epoch);
            }
            Event::Plan => {
                self.plan();
                self.schedule(200 * MS, Event::Plan);
            }
            Event::Restart { disk } => self.disks[disk].alive = true,
        }
    }

    fn arrive(
        &mut self,
        disk: usize,
        client: usize,
        connection: u64,
        process: u64,
        request: Box<Request>,
    ) {
        let target = &mut self.disks[disk];
        let lists = matches!(
            request.body,
            RequestBody::Collect(_) | RequestBody::Digest(_)
        );
        let hangs = target.lists_nothing && lists;
        if target.process != process || !target.alive || hangs {
            return;
        }
        if target.paused_until > self.now {
            let wait = target.paused_until - self.now;
            self.schedule(
                wait,
                Event::ToDisk {
                    disk,
                    client,
                    connection,
                    process,
                    request,
                },
            );
            return;
        }
        let pulls = target.pulls;
        let result = target.apply(&request);
        let reply = Reply {
            id: request.id,
            volume: VOLUME,
            fence: target.fence,
            incarnation: target.incarnation,
            result,
        };
        if target.pulls > pulls {
            let (number, group) = (target.pulls, target.last_pull);
            self.pull_begin(disk, group);
            self.schedule(
                MS,
                Event::PullStep {
                    disk,
                    process,
                    group,
                    number,
                },
            );
        }
        let mut after = self.delay();
        match &request.body {
            RequestBody::Write(write) if write.durable => after += self.sync_time,
            RequestBody::Flush(_) => after += self.sync_time,
            _ => {}
        }
        if self.slow_reads && matches!(request.body, RequestBody::Read(_)) {
            after += 500 * MS;
        }
        if let (Some((slow, delay)), RequestBody::Read(_)) = (self.slow_disk, &request.body)
            && slow == disk
        {
            after += delay;
        }
        self.schedule(
            after,
            Event::Answer {
                client,
                disk,
                connection,
                reply: Box::new(reply),
            },
        );
    }
}
