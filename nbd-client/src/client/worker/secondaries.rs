//! Connections from the secondaries of a multi-attach volume to this primary
//! (docs/internals/multi-attach.md, W4 and W9).
//!
//! Invariants:
//! - The engine sees a client only after it has authenticated with the key listed in the metadata.
//! - A connection that the engine has closed is not read again.
//! - A connection is closed if it is idle or does not read its replies. Unauthenticated connections
//!   cannot lock others out.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use ashlar_platform::clock::Time;
use ashlar_platform::identity::Identity;
use ashlar_platform::random;
use ashlar_platform::reactor::{ConnId, Event, ListenerId, TlsEnd};
use ashlar_proto::access::Role;
use ashlar_proto::address::{DATA_PROTOCOL, DataAddress};
use ashlar_proto::ids::{ClientId, Epoch, Incarnation, RequestId, VolumeId};
use ashlar_proto::ticket::{Challenge, Greeting};
use ashlar_proto::wire::{
    self, Decoded, Direction, Hello, HelloReply, Join, PROTOCOL_VERSION_MAX, Reply, ReplyBody,
    Request, RequestBody, SHARER_BYTES_TAKEN, Status,
};
use bytes::BytesMut;
use rustc_hash::FxHashMap;

use super::super::messages::{Divide, FromWorker};
use super::Worker;
use crate::engine::{SessionEvent, SharerEvent, holder_link};

/// Connections at once, of all volumes of a worker: half of those that its reactor has. Disks and NBD clients need theirs.
const CONNECTIONS_MAX: usize = 2048;
/// Time to say who one is, and from then on between two requests: forwarders say something every second.
const SILENCE_MAX: Duration = Duration::from_secs(30);
/// Longest frame of who has not joined yet: Join with all its numbers has 17 KiB.
const JOINING_BYTES_MAX: usize = 32 * 1024;
/// How often it is looked for connections that are silent.
const LOOK: Duration = Duration::from_secs(5);

/// How far a connection is.
#[derive(Clone, Copy, Debug)]
enum State {
    /// Amid its TLS handshake.
    Securing,
    /// Hello is due.
    Greeting,
    /// Who it says that it is, what it has to sign, and since when.
    Greeted(ClientId, Greeting, Time),
    /// The engine knows it.
    Joined,
}

struct Secondary {
    /// The volume's position.
    at: usize,
    /// What the engine calls it.
    link: u64,
    state: State,
    /// When it came; once the engine knows it, when it last asked for something.
    heard: Time,
}

/// See the module.
#[derive(Default)]
pub(super) struct Secondaries {
    listeners: FxHashMap<ListenerId, usize>,
    connections: FxHashMap<ConnId, Secondary>,
    by_link: FxHashMap<u64, ConnId>,
    last: u64,
    /// When it is looked for silent ones.
    look_at: Time,
    /// That of the last answer: room for the next one's.
    head: BytesMut,
}

impl Secondaries {
    /// When [`Worker::close_silent_sharers`] has something to do.
    pub fn next_look(&self) -> Option<Time> {
        (!self.connections.is_empty()).then_some(self.look_at)
    }
}

fn reply(id: RequestId, volume: VolumeId, result: Result<ReplyBody, Status>) -> Reply {
    Reply {
        id,
        volume,
        fence: Epoch(0),
        incarnation: Incarnation(0),
        result,
    }
}

impl Worker {
    /// Tells a volume with how many others its users have the limits.
    pub(super) fn divide_limits(&mut self, now: Time, divide: Divide) {
        if let Some(at) = self.find(divide.index)
            && let Some(export) = &mut self.exports[at]
        {
            // Nobody waits for it when the volume ends.
            let _ = divide.asked.send(export.divide_limits(now, divide.among));
        }
    }

    /// Listens for clients that share a volume, and says where.
    pub(super) fn listen_for_secondaries(
        &mut self,
        at: usize,
        index: usize,
        address: SocketAddr,
    ) -> io::Result<()> {
        let (listener, actual) = self.reactor.listen_tcp(address)?;
        self.secondaries.listeners.insert(listener, at);
        let own = self.config.tls.as_ref().map(|tls| tls.credentials());
        let node = own.as_ref().map(|own| own.identity.name.as_str());
        let host_port = &actual.to_string();
        let address = DataAddress { host_port, node }.to_string();
        self.outbox
            .push_back(FromWorker::Reachable { index, address });
        Ok(())
    }

    /// A volume is gone.
    pub(super) fn close_secondaries(&mut self, at: usize) {
        let listeners = self
            .secondaries
            .listeners
            .iter()
            .filter(|(_, user)| **user == at);
        for listener in listeners.map(|(l, _)| *l).collect::<Vec<_>>() {
            self.secondaries.listeners.remove(&listener);
            self.reactor.close_listener(listener);
        }
        let secondaries = self
            .secondaries
            .connections
            .iter()
            .filter(|(_, secondary)| secondary.at == at);
        for conn in secondaries.map(|(conn, _)| *conn).collect::<Vec<_>>() {
            self.shut(conn);
            self.reactor.close(conn);
        }
    }

    /// Handles what is about such connections; the event, if it is not.
    pub(super) fn sharer_event(&mut self, now: Time, event: Event) -> Option<Event> {
        match event {
            Event::Accepted { listener, conn } => match self.secondaries.listeners.get(&listener) {
                Some(&at) => self.accept_sharer(now, at, conn),
                None => return Some(event),
            },
            Event::Secured { conn } if self.secondaries.connections.contains_key(&conn) => {
                self.secured_sharer(now, conn);
            }
            Event::Received { conn } if self.secondaries.connections.contains_key(&conn) => {
                self.hear_sharer(now, conn);
            }
            Event::Closed { conn, .. } if self.secondaries.connections.contains_key(&conn) => {
                // What arrived before the end counts.
                self.hear_sharer(now, conn);
                self.lose_sharer(now, conn);
            }
            event => return Some(event),
        }
        None
    }

    /// A connection is no more.
    fn lose_sharer(&mut self, now: Time, conn: ConnId) {
        if let Some(secondary) = self.shut(conn)
            && let State::Joined = secondary.state
        {
            let link = secondary.link;
            self.tell_engine(now, secondary.at, SharerEvent::Gone { link });
        }
    }

    /// Closes connections from which nothing came for too long.
    pub(super) fn close_silent_sharers(&mut self, now: Time) {
        if self.secondaries.next_look().is_none_or(|at| now < at) {
            return;
        }
        self.secondaries.look_at = now.after(LOOK);
        let secondaries = self.secondaries.connections.iter();
        let silent = secondaries.filter(|(_, secondary)| now.since(secondary.heard) >= SILENCE_MAX);
        for conn in silent.map(|(conn, _)| *conn).collect::<Vec<_>>() {
            tracing::info!("closing an idle multi-attach connection");
            self.lose_sharer(now, conn);
            self.reactor.close(conn);
        }
    }

    fn accept_sharer(&mut self, now: Time, at: usize, conn: ConnId) {
        let state = match &self.config.tls {
            None => State::Greeting,
            Some(tls) => {
                let end = TlsEnd::server(&tls.credentials(), DATA_PROTOCOL);
                if let Err(error) = end.and_then(|end| self.reactor.secure(conn, end)) {
                    tracing::error!(%error, "cannot start TLS with a multi-attach client; check --tls-dir");
                    return self.reactor.close(conn);
                }
                State::Securing
            }
        };
        if !self.make_place(now, CONNECTIONS_MAX) {
            return self.reactor.close(conn);
        }
        if self.secondaries.connections.is_empty() {
            self.secondaries.look_at = now.after(LOOK);
        }
        self.secondaries.last += 1;
        let link = self.secondaries.last;
        self.secondaries.by_link.insert(link, conn);
        let secondary = Secondary {
            at,
            link,
            state,
            heard: now,
        };
        self.secondaries.connections.insert(conn, secondary);
    }

    /// Whether one more connection may be there. Anybody can connect, so of those who have not joined the oldest makes room.
    fn make_place(&mut self, now: Time, max: usize) -> bool {
        if self.secondaries.connections.len() < max {
            return true;
        }
        let secondaries = self.secondaries.connections.iter();
        let others = secondaries.filter(|(_, secondary)| !matches!(secondary.state, State::Joined));
        let Some((&oldest, _)) = others.min_by_key(|(_, secondary)| secondary.link) else {
            return false;
        };
        self.lose_sharer(now, oldest);
        self.reactor.close(oldest);
        true
    }

    fn secured_sharer(&mut self, now: Time, conn: ConnId) {
        let certificate = self.reactor.peer_certificates(conn).first();
        let found = certificate.and_then(|found| Identity::of(found).ok());
        if found.is_none_or(|found| found.role != Role::Client) {
            tracing::warn!(
                "refused a multi-attach connection: its certificate lacks the client role"
            );
            return self.refuse(conn);
        }
        if let Some(secondary) = self.secondaries.connections.get_mut(&conn) {
            secondary.state = State::Greeting;
        }
        self.hear_sharer(now, conn);
    }

    fn refuse(&mut self, conn: ConnId) {
        self.shut(conn);
        self.reactor.close_after_send(conn);
    }

    fn shut(&mut self, conn: ConnId) -> Option<Secondary> {
        let secondary = self.secondaries.connections.remove(&conn)?;
        self.secondaries.by_link.remove(&secondary.link);
        Some(secondary)
    }

    fn tell_engine(&mut self, now: Time, at: usize, event: SharerEvent) {
        if let Some(export) = &mut self.exports[at] {
            export.step(now, SessionEvent::Sharer(event));
        }
        self.touch(at);
    }

    /// Takes the requests that have arrived.
    fn hear_sharer(&mut self, now: Time, conn: ConnId) {
        while let Some(secondary) = self.secondaries.connections.get(&conn) {
            let (at, link, state) = (secondary.at, secondary.link, secondary.state);
            if let State::Securing = state {
                return;
            }
            if self.reactor.send_queued_bytes(conn) as u64 > SHARER_BYTES_TAKEN {
                tracing::warn!(
                    "multi-attach client is not reading its replies; closing its connection"
                );
                self.lose_sharer(now, conn);
                return self.reactor.close(conn);
            }
            let input = self.reactor.input(conn);
            if let Some(length) = wire::frame_length(input)
                && input.len() < length.total
            {
                let has_joined = matches!(state, State::Joined);
                return match has_joined || length.total <= JOINING_BYTES_MAX {
                    true => self.reactor.reserve(conn, length.total),
                    false => self.refuse(conn),
                };
            }
            let request = match wire::decode(input, Direction::Requests) {
                Ok(Some(Decoded::Request(request))) => request,
                Ok(Some(Decoded::Reply(_)) | None) => return,
                Err(error) => {
                    tracing::warn!(%error, "closing a multi-attach connection after a protocol error");
                    if let State::Joined = state {
                        self.tell_engine(now, at, SharerEvent::Gone { link });
                    }
                    return self.refuse(conn);
                }
            };
            if let State::Joined = state {
                if let Some(secondary) = self.secondaries.connections.get_mut(&conn) {
                    secondary.heard = now;
                }
                let request = Box::new(request);
                self.tell_engine(now, at, SharerEvent::Request { link, request });
            } else if !self.let_in(now, conn, state, request) {
                return self.refuse(conn);
            }
        }
    }

    /// What comes before the engine hears of a client; false: nothing more is to come.
    fn let_in(&mut self, now: Time, conn: ConnId, state: State, request: Request) -> bool {
        let Request {
            id, volume, body, ..
        } = request;
        let Some(secondary) = self.secondaries.connections.get(&conn) else {
            return false;
        };
        let (at, link) = (secondary.at, secondary.link);
        let (result, goes_on) = match (state, body) {
            (State::Greeting, RequestBody::Hello(hello)) => {
                let result = self.greet_sharer(now, at, conn, &hello);
                let goes_on = result.is_ok();
                (result, goes_on)
            }
            // A former holder's, for disks. It is of no use here.
            (State::Greeted(..), RequestBody::Present(_)) => (Ok(ReplyBody::Present), true),
            (State::Greeted(client, greeting, greeted), RequestBody::Join(join)) => {
                match self.check_sharer(at, client, &greeting, &join) {
                    Ok(()) => {
                        if let Some(secondary) = self.secondaries.connections.get_mut(&conn) {
                            (secondary.state, secondary.heard) = (State::Joined, now);
                        }
                        let event = SharerEvent::Joined {
                            link,
                            greeted,
                            client,
                            id,
                            join,
                        };
                        self.tell_engine(now, at, event);
                        return true;
                    }
                    Err(status) => (Err(status), false),
                }
            }
            _ => (Err(Status::Invalid), false),
        };
        self.answer_sharer(link, &reply(id, volume, result));
        goes_on
    }

    fn greet_sharer(
        &mut self,
        now: Time,
        at: usize,
        conn: ConnId,
        hello: &Hello,
    ) -> Result<ReplyBody, Status> {
        let volume = self.exports[at].as_ref().map(|export| export.volume);
        let disk = volume.map(|volume| holder_link(volume, self.config.client));
        if disk != Some(hello.disk) {
            return Err(Status::WrongTarget);
        }
        let versions = (hello.version_min, hello.version_max);
        let version = hello.version_max.min(PROTOCOL_VERSION_MAX);
        if version < hello.version_min.max(wire::PROTOCOL_VERSION_TICKETS) {
            return Err(Status::Version);
        }
        let challenge = Challenge {
            nonce: random::bytes(),
            key: self.config.signer.public(),
        };
        let greeting = Greeting {
            nonce: challenge.nonce,
            disk: hello.disk,
            versions,
        };
        if let Some(secondary) = self.secondaries.connections.get_mut(&conn) {
            secondary.state = State::Greeted(hello.client, greeting, now);
        }
        Ok(ReplyBody::Hello(HelloReply {
            version,
            disk: hello.disk,
            challenge: Some(challenge),
        }))
    }

    /// W9.
    fn check_sharer(
        &self,
        at: usize,
        client: ClientId,
        greeting: &Greeting,
        join: &Join,
    ) -> Result<(), Status> {
        let export = self.exports[at].as_ref().ok_or(Status::UnknownVolume)?;
        let sharing = export.view.as_ref().and_then(|view| view.sharing.as_ref());
        // It may be listed by now, and come again.
        let listed = sharing
            .and_then(|s| s.of_client(client))
            .ok_or(Status::Busy)?;
        let of = (join.since, join.number);
        if greeting.is_proven_sharer(listed.key, export.volume, of, &join.proof) {
            return Ok(());
        }
        tracing::warn!(volume = export.info.name, %client, "refused a multi-attach client with an invalid proof of identity");
        Err(Status::Unauthorized)
    }

    /// Queues an answer; all that are queued in a turn leave in one batch.
    pub(super) fn answer_sharer(&mut self, link: u64, reply: &Reply) {
        if let Some(&conn) = self.secondaries.by_link.get(&link) {
            let data = wire::encode_reply_head(reply, &mut self.secondaries.head);
            self.reactor.send_frame(conn, &self.secondaries.head, data);
        }
    }

    /// The engine gives a connection up.
    pub(super) fn hang_up(&mut self, link: u64) {
        if let Some(&conn) = self.secondaries.by_link.get(&link) {
            self.refuse(conn);
        }
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::net::TcpStream;

    use bytes::Bytes;

    use super::super::upkeep::tests::idle;
    use super::*;

    const START: Time = Time(5_000_000_000);

    /// A worker, and somebody who has connected to it as a sharer would.
    fn visited() -> (Worker, ConnId, TcpStream) {
        let mut worker = idle();
        worker.exports.push(None);
        let any = "127.0.0.1:0".parse().unwrap();
        worker.listen_for_secondaries(0, 0, any).unwrap();
        let Some(FromWorker::Reachable { address, .. }) = worker.outbox.pop_front() else {
            panic!("no address");
        };
        let visitor = TcpStream::connect(address).unwrap();
        let mut events = Vec::new();
        while worker.secondaries.connections.is_empty() {
            worker.reactor.wait(None, &mut events).unwrap();
            for event in events.drain(..) {
                assert!(worker.sharer_event(START, event).is_none());
            }
        }
        let conn = *worker.secondaries.connections.keys().next().unwrap();
        (worker, conn, visitor)
    }

    #[test]
    fn who_connects_and_says_nothing_is_not_waited_for() {
        let (mut worker, conn, mut visitor) = visited();
        assert_eq!(worker.secondaries.next_look(), Some(START.after(LOOK)));
        let late = START.after(SILENCE_MAX);
        worker.close_silent_sharers(START.after(LOOK));
        assert!(worker.secondaries.connections.contains_key(&conn));
        worker.close_silent_sharers(late);
        assert_eq!(worker.secondaries.next_look(), None);
        assert_eq!(visitor.read(&mut [0]).unwrap(), 0);
    }

    #[test]
    fn no_memory_is_held_for_who_has_not_joined() {
        let (mut worker, _, mut visitor) = visited();
        // The beginning of a frame with a megabyte of data.
        let mut header = [0; wire::HEADER_LEN];
        header[..4].copy_from_slice(&wire::MAGIC.to_le_bytes());
        header[52..56].copy_from_slice(&(1_u32 << 20).to_le_bytes());
        let sum = crc32c::crc32c(&header[..wire::HEADER_LEN - 4]);
        header[wire::HEADER_LEN - 4..].copy_from_slice(&sum.to_le_bytes());
        visitor.write_all(&header).unwrap();
        let mut events = Vec::new();
        while !worker.secondaries.connections.is_empty() {
            worker.reactor.wait(None, &mut events).unwrap();
            for event in events.drain(..) {
                worker.sharer_event(START, event);
            }
        }
    }

    #[test]
    fn who_has_not_joined_makes_room_for_others() {
        let (mut worker, conn, mut visitor) = visited();
        worker.secondaries.connections.get_mut(&conn).unwrap().state = State::Joined;
        assert!(!worker.make_place(START, 1));
        worker.secondaries.connections.get_mut(&conn).unwrap().state = State::Greeting;
        assert!(worker.make_place(START, 2));
        assert!(
            worker.secondaries.connections.contains_key(&conn),
            "there was room"
        );
        assert!(worker.make_place(START, 1));
        assert_eq!(visitor.read(&mut [0]).unwrap(), 0);
    }

    #[test]
    fn who_does_not_take_its_answers_gets_no_more() {
        let (mut worker, conn, _visitor) = visited();
        worker.secondaries.connections.get_mut(&conn).unwrap().state = State::Joined;
        let megabyte = Bytes::from(vec![0; 1 << 20]);
        for _ in 0..SHARER_BYTES_TAKEN >> 20 {
            worker.reactor.send(conn, megabyte.clone());
        }
        worker.hear_sharer(START, conn);
        assert!(
            worker.secondaries.connections.contains_key(&conn),
            "that much may be"
        );
        worker.reactor.send(conn, megabyte);
        worker.hear_sharer(START, conn);
        assert!(worker.secondaries.connections.is_empty());
    }
}
