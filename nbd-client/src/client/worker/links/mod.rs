//! Disk links: one connection per disk, shared by a worker's volumes. A multi-attach secondary
//! treats its primary as a disk.
//!
//! | State | Transitions |
//! |---|---|
//! | Idle | a volume connects: Waiting during the backoff, then Resolving or Connecting |
//! | Resolving | resolved: Connecting; failure: Idle |
//! | Connecting | connected: Greeting, or Securing for a TLS address; failure, timeout: Idle |
//! | Securing | peer verified: Greeting; failure, timeout: Idle |
//! | Greeting | Hello reply: Up; failure, timeout: Idle |
//! | Up | failure, or a ticket timeout without progress: Idle |
//!
//! A local disk is reached through its unix socket if it has one, which is much cheaper than
//! loopback TCP. Hello verifies the disk's identity either way.
//!
//! Invariants:
//! - Each `connect` yields one `ReplicaUp` or `ReplicaDown`. After `ReplicaDown`, the volume must
//!   connect again.
//! - Replies go only to volumes that use the link.

mod local;
mod progress;
mod tickets;
mod tls;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use ashlar_platform::clock::Time;
use ashlar_platform::identity::Tls;
use ashlar_platform::reactor::{ConnId, Reactor};
use ashlar_proto::access::Role;
use ashlar_proto::address::DataAddress;
use ashlar_proto::ids::{ClientId, ClusterId, DiskId, Epoch, Incarnation, RequestId, VolumeId};
use ashlar_proto::ticket::{Challenge, Signer};
use ashlar_proto::wire::{
    self, Decoded, Direction, Hello, PROTOCOL_VERSION_MAX, PROTOCOL_VERSION_MIN, Reply, ReplyBody,
    Request, RequestBody, Window,
};
use bytes::{Bytes, BytesMut};
use rustc_hash::FxHashMap;

use self::tls::TlsMismatch;
use crate::engine::CLIENT_ADDRESS;

/// Time for connecting and for Hello, each.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1200);
/// First pause after a failure.
const BACKOFF_MIN: Duration = Duration::from_millis(10);
/// Longest pause after failures in a row.
const BACKOFF_MAX: Duration = Duration::from_millis(500);
/// A link that owes answers and is silent for so long is closed for all when one volume distrusts it.
const SILENCE: Duration = Duration::from_secs(1);
/// Request id of Hello: sessions' ids have their session number above bit 48, which is never this.
const HELLO_ID: RequestId = RequestId(u64::MAX);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum State {
    Idle,
    Waiting,
    Resolving,
    Connecting(ConnId),
    Securing(ConnId),
    Greeting(ConnId),
    Up(ConnId),
}

struct Link {
    address: String,
    state: State,
    /// This attempt is for TLS with the daemon, or client, of this node.
    node: Option<String>,
    /// What the other end's certificate says that it is.
    role: Role,
    /// This attempt, or connection, is over the disk's socket on this machine.
    local: bool,
    /// The last attempt over the local socket failed.
    shun_local: bool,
    /// Volumes that connected and have not been told of a failure.
    users: BTreeSet<usize>,
    backoff: Duration,
    not_before: Time,
    /// What the disk asks to be signed with tickets; `None`: it knows none.
    challenge: Option<Challenge>,
    /// Tickets that it looks at, and the epochs of those that it accepted, by user. All users that were told that the disk is
    /// reached are among the latter.
    asked: BTreeMap<RequestId, (usize, Epoch)>,
    admitted: BTreeMap<usize, Epoch>,
    /// Requests without an answer.
    outstanding: u64,
    /// Replies received, and their bytes.
    replies: u64,
    reply_bytes: u64,
    sample: Option<progress::Sample>,
    /// The last reply or progress.
    last_heard: Time,
    /// Why nothing but a change of settings will help.
    tls_mismatch: Option<TlsMismatch>,
}

/// What follows from a change of a link.
pub(super) enum LinkOutput {
    /// Tell a volume's engine that the disk is reached.
    Up(usize, DiskId),
    /// Tell a volume's engine that the disk is not reached.
    Down(usize, DiskId),
    /// Tell a volume's engine that the congested link still moves data.
    Progress(usize, DiskId),
    /// A disk takes a volume's ticket for too old.
    Outdated(usize),
    /// Look up a host name; answer with [`Links::resolved`].
    Resolve(DiskId, String),
}

/// The worker's links.
pub(super) struct Links {
    client: ClientId,
    signer: Arc<Signer>,
    /// By user.
    tickets: BTreeMap<usize, tickets::Held>,
    /// Tickets shown so far.
    shown: u64,
    cluster: ClusterId,
    /// Where daemons on this machine have a socket per disk, `DISK-ID.sock`.
    local_sockets: Option<PathBuf>,
    /// Who this process is, for disks with TLS.
    tls: Option<Arc<Tls>>,
    links: BTreeMap<DiskId, Link>,
    by_conn: BTreeMap<ConnId, DiskId>,
    /// Time limits of links that are neither idle nor up.
    timers: BTreeMap<DiskId, Time>,
    /// When busy links are next sampled for progress.
    sample_at: Option<Time>,
    /// That of the last request: room for the next one's.
    head: BytesMut,
    pub output: Vec<LinkOutput>,
}

/// Queues a request on a connection; all that are queued in a turn leave in one batch.
fn put(reactor: &mut Reactor, conn: ConnId, head: &mut BytesMut, request: &Request) {
    let data = wire::encode_request_head(request, head);
    reactor.send_frame(conn, head, data);
}

impl Links {
    pub fn new(
        client: ClientId,
        signer: Arc<Signer>,
        local_sockets: Option<PathBuf>,
        tls: Option<Arc<Tls>>,
    ) -> Self {
        Self {
            client,
            signer,
            tickets: BTreeMap::new(),
            shown: 0,
            local_sockets,
            tls,
            cluster: ClusterId::NIL,
            links: BTreeMap::new(),
            by_conn: BTreeMap::new(),
            timers: BTreeMap::new(),
            sample_at: None,
            head: BytesMut::new(),
            output: Vec::new(),
        }
    }

    pub fn set_cluster(&mut self, cluster: ClusterId) {
        self.cluster = cluster;
    }

    /// The disk that a connection leads to.
    pub fn disk_of(&self, conn: ConnId) -> Option<DiskId> {
        self.by_conn.get(&conn).copied()
    }

    /// Earliest time limit.
    pub fn next_deadline(&self) -> Option<Time> {
        self.timers.values().chain(&self.sample_at).min().copied()
    }

    /// Whether a disk's link is up.
    pub fn is_up(&self, disk: DiskId) -> bool {
        self.links
            .get(&disk)
            .is_some_and(|l| matches!(l.state, State::Up(_)))
    }

    /// A volume wants the disk.
    pub fn connect(
        &mut self,
        now: Time,
        reactor: &mut Reactor,
        user: usize,
        disk: DiskId,
        address: String,
    ) {
        let link = self.links.entry(disk).or_insert_with(|| Link {
            address: String::new(),
            state: State::Idle,
            node: None,
            role: Role::Node,
            local: false,
            shun_local: false,
            users: BTreeSet::new(),
            backoff: BACKOFF_MIN,
            not_before: Time::default(),
            challenge: None,
            asked: BTreeMap::new(),
            admitted: BTreeMap::new(),
            outstanding: 0,
            replies: 0,
            reply_bytes: 0,
            sample: None,
            last_heard: now,
            tls_mismatch: None,
        });
        link.users.insert(user);
        if link.address != address {
            // What was wrong with the old one says nothing of this one.
            link.not_before = now;
            link.tls_mismatch = None;
            if link.state == State::Waiting {
                self.timers.insert(disk, now);
            }
        }
        match link.state {
            State::Up(_) => self.introduce(now, reactor, disk, user),
            State::Idle => {
                link.address = address;
                if now < link.not_before {
                    link.state = State::Waiting;
                    self.timers.insert(disk, link.not_before);
                } else {
                    self.start(now, reactor, disk);
                }
            }
            State::Waiting
            | State::Resolving
            | State::Connecting(_)
            | State::Securing(_)
            | State::Greeting(_) => link.address = address,
        }
    }

    fn start(&mut self, now: Time, reactor: &mut Reactor, disk: DiskId) {
        let Some(link) = self.links.get_mut(&disk) else {
            return;
        };
        self.timers.insert(disk, now.after(CONNECT_TIMEOUT));
        let socket = self.local_sockets.as_ref().filter(|_| !link.shun_local);
        let socket = socket.and_then(|dir| local::socket(dir, disk, &link.address));
        link.local = false;
        link.node = None;
        if let Some(socket) = socket {
            let conn = reactor.connect_unix(&socket);
            link.local = true;
            link.state = State::Connecting(conn);
            self.by_conn.insert(conn, disk);
            return;
        }
        let (address, role) = match link.address.strip_prefix(CLIENT_ADDRESS) {
            Some(address) => (address, Role::Client),
            None => (link.address.as_str(), Role::Node),
        };
        link.role = role;
        let DataAddress { host_port, node } = DataAddress::parse(address);
        link.node = node.map(str::to_owned);
        if let Ok(address) = host_port.parse::<SocketAddr>() {
            let conn = reactor.connect_tcp(address);
            link.state = State::Connecting(conn);
            self.by_conn.insert(conn, disk);
        } else {
            link.state = State::Resolving;
            self.output
                .push(LinkOutput::Resolve(disk, host_port.to_owned()));
        }
    }

    /// A host name was looked up.
    pub fn resolved(
        &mut self,
        now: Time,
        reactor: &mut Reactor,
        disk: DiskId,
        address: Result<SocketAddr, String>,
    ) {
        let Some(link) = self.links.get_mut(&disk) else {
            return;
        };
        if link.state != State::Resolving {
            return;
        }
        match address {
            Ok(address) => {
                let conn = reactor.connect_tcp(address);
                link.state = State::Connecting(conn);
                self.by_conn.insert(conn, disk);
            }
            Err(error) => self.fail(now, reactor, disk, &error),
        }
    }

    /// A volume needs the disk no longer, or distrusts the connection.
    pub fn disconnect(&mut self, now: Time, reactor: &mut Reactor, user: usize, disk: DiskId) {
        let Some(link) = self.links.get_mut(&disk) else {
            return;
        };
        if !link.users.remove(&user) {
            return;
        }
        link.admitted.remove(&user);
        link.asked.retain(|_, (asked, _)| *asked != user);
        let silent = link.outstanding > 0 && now.since(link.last_heard) >= SILENCE;
        if link.users.is_empty() || silent {
            self.fail(now, reactor, disk, "disconnected by a volume");
        }
    }

    /// A volume is gone.
    pub fn forget(&mut self, now: Time, reactor: &mut Reactor, user: usize) {
        let used: Vec<DiskId> = self
            .links
            .iter()
            .filter(|(_, l)| l.users.contains(&user))
            .map(|(d, _)| *d)
            .collect();
        for disk in used {
            self.disconnect(now, reactor, user, disk);
        }
        self.tickets.remove(&user);
    }

    /// The link has failed: its users are told, and the next attempt waits.
    pub fn fail(&mut self, now: Time, reactor: &mut Reactor, disk: DiskId, why: &str) {
        let Some(link) = self.links.get_mut(&disk) else {
            return;
        };
        match link.state {
            State::Connecting(conn)
            | State::Securing(conn)
            | State::Greeting(conn)
            | State::Up(conn) => {
                reactor.close(conn);
                self.by_conn.remove(&conn);
            }
            State::Idle | State::Waiting | State::Resolving => {}
        }
        let was_up = matches!(link.state, State::Up(_));
        // A socket file may be all that is left of a daemon: then the network decides.
        link.shun_local = link.local && !was_up;
        if link.local && matches!(link.state, State::Connecting(_)) && !link.users.is_empty() {
            // TCP follows in the same attempt, so every attempt starts with the socket.
            return self.start(now, reactor, disk);
        }
        if was_up && !link.users.is_empty() {
            tracing::warn!(%disk, address = link.address, why, "lost the connection to a disk");
        } else {
            tracing::debug!(%disk, address = link.address, why, "no connection to a disk");
        }
        link.state = State::Idle;
        link.not_before = now.after(link.backoff);
        link.backoff = (link.backoff * 2).min(BACKOFF_MAX);
        link.outstanding = 0;
        link.sample = None;
        link.challenge = None;
        link.asked.clear();
        link.admitted.clear();
        self.timers.remove(&disk);
        for user in std::mem::take(&mut link.users) {
            self.output.push(LinkOutput::Down(user, disk));
        }
    }

    /// The connection is as it should be: Hello follows.
    fn greet(&mut self, now: Time, reactor: &mut Reactor, conn: ConnId) {
        let Some(disk) = self.disk_of(conn) else {
            return;
        };
        let Some(link) = self.links.get_mut(&disk) else {
            return;
        };
        link.state = State::Greeting(conn);
        self.timers.insert(disk, now.after(CONNECT_TIMEOUT));
        let hello = Request {
            id: HELLO_ID,
            volume: VolumeId::NIL,
            epoch: Epoch(0),
            incarnation: Incarnation(0),
            body: RequestBody::Hello(Hello {
                version_min: PROTOCOL_VERSION_MIN,
                version_max: PROTOCOL_VERSION_MAX,
                cluster: self.cluster,
                disk,
                client: self.client,
                ticket: Bytes::new(),
            }),
        };
        put(reactor, conn, &mut self.head, &hello);
    }

    /// Time limits.
    pub fn tick(&mut self, now: Time, reactor: &mut Reactor) {
        self.sample_progress(now, reactor);
        while let Some((&disk, _)) = self.timers.iter().find(|(_, at)| **at <= now) {
            self.timers.remove(&disk);
            match self.links.get(&disk).map(|l| l.state) {
                Some(State::Waiting) => self.start(now, reactor, disk),
                Some(
                    State::Resolving
                    | State::Connecting(_)
                    | State::Securing(_)
                    | State::Greeting(_),
                ) => {
                    self.fail(now, reactor, disk, "timed out");
                }
                Some(State::Up(_))
                    if self.links.get(&disk).is_some_and(|l| !l.asked.is_empty()) =>
                {
                    self.fail(now, reactor, disk, "timed out presenting a ticket");
                }
                Some(State::Idle | State::Up(_)) | None => {}
            }
        }
    }

    /// Queues a request; dropped if the link is not up (its users have been told, or are about to be).
    pub fn send(&mut self, reactor: &mut Reactor, disk: DiskId, request: &Request) {
        if let RequestBody::PullStart(start) = &request.body {
            let request = self.delegated(disk, request, start);
            return self.queue(reactor, disk, &request);
        }
        if let RequestBody::Join(join) = &request.body {
            let request = self.proven(disk, request, join);
            return self.queue(reactor, disk, &request);
        }
        self.queue(reactor, disk, request);
    }

    fn queue(&mut self, reactor: &mut Reactor, disk: DiskId, request: &Request) {
        if let Some(link) = self.links.get_mut(&disk)
            && let State::Up(conn) = link.state
        {
            // A confirmation has no reply.
            link.outstanding += u64::from(!matches!(request.body, RequestBody::Confirm(_)));
            put(reactor, conn, &mut self.head, request);
            self.watch_progress(reactor);
        }
    }

    /// Takes the next reply off a connection's input, for one of these users. Hello's answer is handled here.
    pub fn next_reply(
        &mut self,
        now: Time,
        reactor: &mut Reactor,
        conn: ConnId,
        users: &FxHashMap<VolumeId, usize>,
    ) -> Option<(usize, DiskId, Reply, Window)> {
        let disk = self.disk_of(conn)?;
        loop {
            let input = reactor.input(conn);
            if let Some(length) = wire::frame_length(input)
                && input.len() < length.total
            {
                reactor.reserve(conn, length.total);
                return None;
            }
            let (available, window) = (input.len(), Window::peek(input));
            let reply = match wire::decode(input, Direction::Replies) {
                Ok(Some(Decoded::Reply(reply))) => reply,
                Ok(Some(Decoded::Request(_)) | None) => return None,
                Err(error) => {
                    self.fail(now, reactor, disk, &error.to_string());
                    return None;
                }
            };
            let link = self.links.get_mut(&disk)?;
            link.last_heard = now;
            link.replies += 1;
            link.reply_bytes += (available - input.len()) as u64;
            if let State::Greeting(_) = link.state {
                self.greeted(now, reactor, conn, disk, &reply);
                continue;
            }
            link.outstanding = link.outstanding.saturating_sub(1);
            if tickets::is_own(reply.id) {
                self.shown(now, reactor, disk, &reply);
                continue;
            }
            if let Some(&user) = users.get(&reply.volume)
                && link.users.contains(&user)
            {
                return Some((user, disk, reply, window));
            }
        }
    }

    fn greeted(
        &mut self,
        now: Time,
        reactor: &mut Reactor,
        conn: ConnId,
        disk: DiskId,
        reply: &Reply,
    ) {
        let problem = match &reply.result {
            Ok(ReplyBody::Hello(hello)) if hello.disk != disk => {
                "a different disk responded".to_owned()
            }
            Ok(ReplyBody::Hello(hello))
                if !(PROTOCOL_VERSION_MIN..=PROTOCOL_VERSION_MAX).contains(&hello.version) =>
            {
                format!(
                    "the disk chose unsupported protocol version {}",
                    hello.version
                )
            }
            Ok(ReplyBody::Hello(hello)) => {
                let Some(link) = self.links.get_mut(&disk) else {
                    return;
                };
                link.state = State::Up(conn);
                link.challenge = hello.challenge;
                link.backoff = BACKOFF_MIN;
                link.tls_mismatch = None;
                self.timers.remove(&disk);
                tracing::debug!(%disk, address = link.address, "connected to a disk");
                for user in link.users.clone() {
                    self.introduce(now, reactor, disk, user);
                }
                return;
            }
            Ok(_) => "unexpected reply to Hello".to_owned(),
            Err(status) => {
                tracing::warn!(%disk, %status, "disk rejected the connection");
                status.to_string()
            }
        };
        self.fail(now, reactor, disk, &problem);
    }
}
