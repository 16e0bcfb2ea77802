//! An export: the engine, listener, NBD connections and ublk queue of one volume on a worker.
//!
//! Invariants:
//! - A connection is read only while the engine and `memory` accept requests, it has fewer than
//!   [`REQUESTS_MAX`] in flight, and its client reads replies. While the QoS queue is full, it also
//!   pauses at the next write.
//! - One loop iteration takes at most [`BATCH_MAX`] requests from a connection.
//! - No request is taken from a connection that its client abandoned: the client has resent it
//!   elsewhere.
//! - Receiving pauses while requests are buffered, and after `NBD_CMD_DISC`. Otherwise the end of
//!   the stream could discard pending replies.
//! - Nothing is sent after the engine has stopped.

mod backpressure;
mod close;
mod connection;
pub(super) mod memory;
mod partition;
mod qos;
mod requests;
mod throttle;
mod tls;
mod ublk;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use ashlar_platform::clock::Time;
use ashlar_platform::identity::Tls;
use ashlar_platform::reactor::{ConnId, ListenerId, Reactor};
use ashlar_proto::ids::{DiskId, VolumeId};
use ashlar_proto::volume::VolumeView;
use ashlar_proto::wire::{Reply, Window};

use self::close::{BEHIND, Release};
use self::connection::{NbdConnection, Work};
use self::memory::{Memory, OWN_REPLY_BYTES};
use self::partition::Partitions;
use self::qos::Limiter;
use self::requests::{Finished, Kind, Origin, Requests};
use self::ublk::UblkQueue;
use super::data_loss_marker::DataLossMarker;
use super::engine_trait::VolumeEngine;
use super::messages::{AskReply, Endpoint, VolumeSetup};
use crate::engine::{
    ClientError, ClientOp, ClientReply, ClientRequest, SessionCommand, SessionEvent,
};
use crate::nbd::{self, Command, Incoming, TlsMode};

/// Requests under way on one connection.
const REQUESTS_MAX: u32 = 1024;
/// Requests, or parts of them, that are taken off one connection in one turn of the worker.
const BATCH_MAX: u32 = 64;
/// Connections to one volume.
const PEERS_MAX: usize = 64;
/// Payloads above this are announced to the reactor, to be received in one piece.
const RESERVE_ABOVE: usize = 4096;
/// Time for a handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(30);

/// Marks the tags of requests of this process: slots' tags have a part number there, which stays small.
const ASKED: u64 = 1 << 63;

/// A volume and its clients.
pub(super) struct Export {
    pub index: usize,
    pub volume: VolumeId,
    pub info: nbd::Export,
    pub endpoint: Endpoint,
    pub listener: Option<ListenerId>,
    /// Who this process is towards NBD clients that start TLS.
    tls: Option<Arc<Tls>>,
    loss_note: Option<DataLossMarker>,
    pub serving: bool,
    pub commands: Vec<SessionCommand>,
    pub view: Option<VolumeView>,
    pub requests: Requests,
    /// On the worker's list of volumes to look at.
    pub touched: bool,
    /// In the worker's timers.
    pub deadline: Option<Time>,
    engine: Box<dyn VolumeEngine + Send>,
    pub memory: Memory,
    /// Clients that connected before the volume was open.
    waiting: VecDeque<ConnId>,
    peers: BTreeMap<ConnId, NbdConnection>,
    ublk: Option<UblkQueue>,
    /// Counts the adopted ublk queues.
    ublk_generation: u32,
    stalled: VecDeque<ConnId>,
    /// Connections that go on in the next turn.
    postponed: Vec<ConnId>,
    /// The last client for which a long read was begun that is answered in one piece.
    gathers: Option<ConnId>,
    partitions: Partitions,
    /// `None`: no limits.
    limiter: Option<Box<Limiter>>,
    /// Clients that have the limits together: those that share the volume, and whose users ask for something.
    limited_together: u32,
    /// Its users asked for something since that was last looked at.
    asked_for: bool,
    dirty: Vec<ConnId>,
    handshakes: VecDeque<(Time, ConnId)>,
    /// Shutting down: no request is taken any more, connections end when theirs are done.
    draining: Option<Time>,
    close_asked: bool,
    release: Option<Release>,
    /// Requests of this process, by tag.
    asked: BTreeMap<u64, AskReply>,
    asked_count: u64,
    /// As last told to the control side.
    pub told_connections: usize,
    /// Connections that ended here, for the worker to forget.
    pub gone: Vec<ConnId>,
}

impl Export {
    pub fn new(setup: VolumeSetup, tls: Option<Arc<Tls>>) -> Self {
        Self {
            index: setup.index,
            volume: setup.volume,
            info: nbd::Export {
                description: format!("Ashlar volume {}", setup.name),
                name: setup.name,
                size_bytes: 0,
                read_only: setup.read_only,
            },
            endpoint: setup.endpoint,
            listener: None,
            tls,
            loss_note: setup.loss_note,
            serving: false,
            commands: Vec::new(),
            view: None,
            requests: Requests::default(),
            touched: false,
            deadline: None,
            engine: setup.engine,
            memory: Memory::default(),
            waiting: VecDeque::new(),
            peers: BTreeMap::new(),
            ublk: None,
            ublk_generation: 0,
            stalled: VecDeque::new(),
            postponed: Vec::new(),
            gathers: None,
            partitions: Partitions::default(),
            limiter: None,
            limited_together: 1,
            asked_for: false,
            dirty: Vec::new(),
            handshakes: VecDeque::new(),
            draining: None,
            close_asked: false,
            release: None,
            asked: BTreeMap::new(),
            asked_count: 0,
            told_connections: 0,
            gone: Vec::new(),
        }
    }

    /// Feeds the engine.
    pub fn step(&mut self, now: Time, event: SessionEvent) {
        match &event {
            SessionEvent::Granted { view, .. }
            | SessionEvent::Confirmed(view)
            | SessionEvent::ConfigChanged(view)
            | SessionEvent::ChangeAnswer { view, .. }
                if self
                    .view
                    .as_ref()
                    .is_none_or(|known| known.revision <= view.revision) =>
            {
                self.view = Some(view.as_ref().clone());
                self.follow_limits(now);
            }
            _ => {}
        }
        self.engine.step(now, event, &mut self.commands);
    }

    /// Passes a disk's response, and the window in it, to the engine.
    pub fn on_response(&mut self, now: Time, disk: DiskId, reply: Reply, window: Window) {
        if reply.has_window() {
            self.engine.advise(disk, window);
        }
        let event = SessionEvent::Reply { disk, reply };
        self.engine.step(now, event, &mut self.commands);
    }

    pub fn engine(&self) -> &dyn VolumeEngine {
        self.engine.as_ref()
    }

    pub fn peer_count(&self) -> usize {
        self.peers.len() + self.waiting.len() + usize::from(self.ublk.is_some())
    }

    /// Whether a close or a release is in progress.
    fn is_ending(&self) -> bool {
        self.draining.is_some() || self.release.is_some()
    }

    /// When this volume needs to be looked at without an event.
    pub fn next_deadline(&self) -> Option<Time> {
        let handshake = self.handshakes.front().map(|(at, _)| *at);
        let limits = self.limits_deadline();
        [
            self.engine.next_deadline(),
            handshake,
            self.draining,
            limits,
            self.partition_deadline(),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Time limits that have passed.
    pub fn tick(&mut self, now: Time, reactor: &mut Reactor) {
        if self.engine.next_deadline().is_some_and(|at| at <= now) {
            self.engine
                .step(now, SessionEvent::Tick, &mut self.commands);
        }
        while let Some((at, conn)) = self.handshakes.front().copied()
            && at <= now
        {
            self.handshakes.pop_front();
            if self
                .peers
                .get(&conn)
                .is_some_and(|p| p.protocol.in_handshake())
            {
                tracing::info!(volume = self.info.name, "NBD handshake timed out");
                self.drop_peer(conn, reactor);
            }
        }
        if self.partition_deadline().is_some_and(|at| at <= now) {
            self.detect_partitions(now, reactor);
        }
        if self.draining.is_some_and(|until| until <= now) {
            self.draining = Some(Time(u64::MAX));
            self.drop_all(reactor);
        }
    }

    /// A client has connected; false if there are too many. One that says nothing keeps nobody out.
    pub fn accept(&mut self, now: Time, conn: ConnId, reactor: &mut Reactor) -> bool {
        if self.peer_count() >= PEERS_MAX {
            self.drop_oldest_handshake(reactor);
        }
        if self.peer_count() >= PEERS_MAX || self.draining.is_some() {
            reactor.close(conn);
            return false;
        }
        if self.serving {
            self.greet(now, conn);
        } else {
            reactor.pause_receive(conn);
            self.waiting.push_back(conn);
        }
        true
    }

    fn greet(&mut self, now: Time, conn: ConnId) {
        let tls = match self.endpoint {
            Endpoint::Tcp(_, tls) => tls,
            Endpoint::Unix(_) | Endpoint::Given => TlsMode::None,
        };
        self.peers.insert(conn, NbdConnection::new(now, tls));
        self.dirty.push(conn);
        self.handshakes
            .push_back((now.after(HANDSHAKE_TIMEOUT), conn));
    }

    /// Takes over a client past the handshake.
    pub fn adopt(&mut self, conn: ConnId, negotiated: nbd::Negotiated) {
        // As every new peer it is marked for flushing, which clears the mark.
        self.peers
            .insert(conn, NbdConnection::in_transmission(negotiated));
        self.dirty.push(conn);
    }

    /// Whether [`Self::adopt`] may be called.
    pub fn may_adopt(&self) -> bool {
        self.serving && !self.is_ending() && self.peer_count() < PEERS_MAX
    }

    /// A request of this process itself.
    pub fn ask(&mut self, now: Time, op: ClientOp, reply: AskReply) {
        self.asked_count += 1;
        let tag = ASKED | self.asked_count;
        self.asked.insert(tag, reply);
        let event = SessionEvent::Client(ClientRequest { tag, op });
        self.engine.step(now, event, &mut self.commands);
    }

    /// Writes may be lost of which no flush has told this volume's users, or one has.
    pub fn set_loss_marker(&self, untold: bool) {
        let Some(note) = &self.loss_note else { return };
        let noted = if untold { note.make() } else { note.remove() };
        if let Err(error) = noted {
            tracing::error!(volume = self.info.name, untold, %error,
                "cannot update the data-loss marker, so a flush after a restart may \
                 misreport lost writes; check the state directory");
        }
    }

    /// The volume is open: clients that wait are greeted.
    pub fn start_serving(&mut self, now: Time, size_bytes: u64, reactor: &mut Reactor) {
        self.info.size_bytes = size_bytes;
        self.serving = true;
        while let Some(conn) = self.waiting.pop_front() {
            self.greet(now, conn);
            reactor.resume_receive(conn);
        }
    }

    /// Takes requests off a connection's input, as many as back-pressure allows.
    pub fn pump(&mut self, now: Time, conn: ConnId, reactor: &mut Reactor) {
        if self.is_given_up(now, conn, reactor) {
            return self.drop_peer(conn, reactor);
        }
        for taken in 0.. {
            let takes_replies = self.takes_replies(conn, reactor);
            let Some(peer) = self.peers.get_mut(&conn) else {
                return;
            };
            if peer.leaving && !peer.has_taken() {
                reactor.input(conn).clear();
                // It waits for its answers among the stalled ones, which are dropped if they give up.
                self.stall(now, conn, reactor);
                break;
            }
            if self.release.is_some() && !peer.is_amid_request() {
                reactor.pause_receive(conn);
                if !peer.dirty {
                    peer.dirty = true;
                    self.dirty.push(conn);
                }
                return;
            }
            if taken == BATCH_MAX || peer.postponed {
                reactor.pause_receive(conn);
                if !std::mem::replace(&mut peer.postponed, true) {
                    self.postponed.push(conn);
                }
                break;
            }
            let takes_more = peer.in_flight < REQUESTS_MAX && self.draining.is_none();
            if !takes_replies
                || !self.memory.accepts(self.engine.as_ref())
                || !(takes_more || peer.has_taken())
            {
                self.stall(now, conn, reactor);
                break;
            }
            if peer.splitting.is_some() {
                self.next_part(now, conn);
                continue;
            }
            if let Some((slot, work)) = peer.let_go.pop_front() {
                self.go_on(now, conn, slot, work);
                continue;
            }
            let is_full = self.limiter.as_ref().is_some_and(|l| l.is_full());
            peer.protocol.hold_writes(is_full);
            match peer.protocol.receive(reactor.input(conn), &self.info) {
                Ok(Some(Incoming::Request(request))) => {
                    self.begin(now, conn, request);
                    self.drop_overtaken(conn, reactor);
                }
                Ok(Some(Incoming::Disconnect)) => peer.leaving = true,
                Ok(Some(Incoming::StartTls)) => {
                    let tls = self.tls.clone();
                    if !self.start_tls(conn, tls.as_deref(), reactor) {
                        return;
                    }
                }
                Ok(None) if peer.protocol.is_held() => {
                    self.stall(now, conn, reactor);
                    break;
                }
                Ok(None) => {
                    peer.kept_up = now;
                    let wanted = peer.protocol.wanted();
                    if wanted > RESERVE_ABOVE {
                        reactor.reserve(conn, wanted);
                    }
                    break;
                }
                Err(error) => {
                    tracing::warn!(volume = self.info.name, %error, "closing an NBD connection");
                    self.drop_peer(conn, reactor);
                    return;
                }
            }
        }
        self.mark_dirty(conn);
    }

    /// Takes nothing more off a connection until [`Self::pump_stalled`] lets it go on.
    fn stall(&mut self, now: Time, conn: ConnId, reactor: &mut Reactor) {
        let Some(peer) = self.peers.get_mut(&conn) else {
            return;
        };
        peer.doubted_until = now.after(BEHIND);
        reactor.pause_receive(conn);
        if !peer.stalled {
            peer.stalled = true;
            self.stalled.push_back(conn);
        }
    }

    fn mark_dirty(&mut self, conn: ConnId) {
        if let Some(peer) = self.peers.get_mut(&conn)
            && !peer.dirty
            && (peer.leaving || !peer.protocol.output().is_empty())
        {
            peer.dirty = true;
            self.dirty.push(conn);
        }
    }

    /// Whether [`Self::resume_postponed`] is to be called in the next turn.
    pub fn has_postponed(&self) -> bool {
        !self.postponed.is_empty()
    }

    /// Connections that had more requests than a turn takes go on.
    pub fn resume_postponed(&mut self, now: Time, reactor: &mut Reactor) {
        for conn in std::mem::take(&mut self.postponed) {
            if let Some(peer) = self.peers.get_mut(&conn) {
                peer.postponed = false;
                self.resume(now, conn, reactor);
            }
        }
    }

    /// Goes on with a connection that was paused, and receives again once all is taken that had come.
    fn resume(&mut self, now: Time, conn: ConnId, reactor: &mut Reactor) {
        self.pump(now, conn, reactor);
        let peer = self.peers.get(&conn);
        if peer.is_some_and(|peer| !peer.stalled && !peer.postponed) {
            reactor.resume_receive(conn);
        }
    }

    /// Lets stalled connections go on, in turn. True if any request was taken.
    pub fn pump_stalled(&mut self, now: Time, reactor: &mut Reactor) -> bool {
        let before = self.commands.len();
        if self.limiter.is_some() {
            self.drop_given_up(now, reactor);
            self.let_through(now);
        }
        self.pump_ublk(now);
        let mut progress = false;
        for _ in 0..self.stalled.len() {
            if !self.memory.accepts(self.engine.as_ref()) {
                break;
            }
            let Some(conn) = self.stalled.pop_front() else {
                break;
            };
            let Some(peer) = self.peers.get_mut(&conn) else {
                continue;
            };
            peer.stalled = false;
            let in_flight = self.requests.len();
            self.resume(now, conn, reactor);
            progress |= self.requests.len() != in_flight;
        }
        progress || self.commands.len() != before
    }

    /// Hands a request to the engine, or its first part.
    fn begin(&mut self, now: Time, conn: ConnId, request: nbd::Request) {
        let nbd::Request {
            cookie,
            style,
            command,
        } = request;
        let Some(peer) = self.peers.get_mut(&conn) else {
            return;
        };
        self.asked_for = true;
        let (origin, kind) = (Origin::Nbd(conn), Kind::of(&command));
        let first = !matches!(command, Command::Write { first: false, .. });
        let slot = match peer.writing {
            Some(slot) if !first => slot,
            _ => {
                peer.in_flight += 1;
                self.requests.begin(now, origin, cookie, style, kind)
            }
        };
        if let Command::Write { last, .. } = &command {
            peer.writing = (!last).then_some(slot);
        }
        if let Some(work) = self.throttle(now, (origin, slot), first, Work::of(command, slot)) {
            self.go_on(now, conn, slot, work);
        }
    }

    /// No limit holds this up.
    fn go_on(&mut self, now: Time, conn: ConnId, slot: u32, work: Work) {
        match work {
            Work::Part { op, last } => self.submit(now, slot, last, op),
            Work::Split(splitting) => {
                if let Some(peer) = self.peers.get_mut(&conn) {
                    peer.splitting = Some(splitting);
                }
            }
        }
    }

    fn submit(&mut self, now: Time, slot: u32, last: bool, op: ClientOp) {
        let tag = self.requests.part(slot, last);
        self.begin_reply(tag);
        let event = SessionEvent::Client(ClientRequest { tag, op });
        self.engine.step(now, event, &mut self.commands);
    }

    fn next_part(&mut self, now: Time, conn: ConnId) {
        let Some(peer) = self.peers.get_mut(&conn) else {
            return;
        };
        let Some((slot, op, last)) = peer.next_part() else {
            return;
        };
        self.submit(now, slot, last, op);
    }

    /// The engine has answered.
    pub fn reply(&mut self, now: Time, tag: u64, result: Result<ClientReply, ClientError>) {
        if let Some(asker) = self.asked.remove(&tag) {
            // The asker may have given up.
            let _ = asker.send(result);
            return;
        }
        if let Some(origin @ Origin::Ublk(_)) = self.requests.origin_of(tag) {
            return self.reply_ublk(now, origin, tag, result);
        }
        let conn = self.requests.connection_of(tag);
        let mut peer = conn.and_then(|conn| self.peers.get_mut(&conn));
        let protocol = peer.as_mut().map(|p| &mut p.protocol);
        let finished = self.requests.finish_part(now, tag, result, protocol);
        let Finished { done, reply_bytes } = finished;
        if let (Some(peer), Some(conn)) = (peer, conn) {
            peer.in_flight -= u32::from(done);
            peer.making -= reply_bytes;
            if !peer.dirty {
                peer.dirty = true;
                self.dirty.push(conn);
            }
        } else if done {
            self.finish_release();
        }
    }

    /// Hands replies to the reactor, and ends connections that have nothing left to do.
    pub fn flush(&mut self, reactor: &mut Reactor) {
        self.flush_ublk();
        while let Some(conn) = self.dirty.pop() {
            let Some(peer) = self.peers.get_mut(&conn) else {
                continue;
            };
            peer.dirty = false;
            for bytes in peer.protocol.output().drain() {
                reactor.send(conn, bytes);
            }
            if peer.stalled || reactor.send_queued_bytes(conn) as u64 > OWN_REPLY_BYTES {
                // `Sent` follows: then the client goes on, and what it is owed is counted anew. Others need no such turn.
                reactor.is_sent(conn);
            }
            // At shutdown the thread may end right after: then the kernel must have all replies.
            if self.release.is_some() {
                if peer.at_rest() && !peer.released {
                    peer.released = true;
                    reactor.release(conn);
                }
                continue;
            }
            let ends = match self.draining {
                Some(_) => reactor.is_sent(conn),
                None => peer.leaving,
            };
            if ends && peer.in_flight == 0 {
                // Spec, NBD_CMD_DISC: outstanding requests are handled first; there is no reply.
                self.peers.remove(&conn);
                self.gone.push(conn);
                reactor.close_after_send(conn);
            }
        }
    }

    /// Counts what the volume keeps, for the others' sake.
    pub fn count_memory(&mut self, reactor: &Reactor) {
        let peers = self.peers.iter_mut();
        let owed = peers.map(|(conn, peer)| peer.owed(reactor.send_queued_bytes(*conn)));
        self.memory.count(self.engine.as_ref(), owed);
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests;
