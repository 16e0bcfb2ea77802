//! Connection teardown: closing one connection, releasing all for a handover, and draining on
//! close.
//!
//! Invariants:
//! - A connection is released only when it is idle and at a request boundary. The release completes
//!   only after the requests of closed connections have finished too.
//! - On close, a partially received request gets no reply, and its connection is dropped. The same
//!   holds for a split write of zeroes, which may be very long.
//! - A client that times out closes the connection and resends on another; the kernel does so after
//!   `device::TIMEOUT_SECONDS`. Requests left in the old connection never start, because they would
//!   overwrite newer acknowledged writes.
//! - A half-close after `NBD_CMD_DISC`, as libnbd does it, still gets its replies. Only a unix
//!   socket can distinguish it from a full close. Over TCP it counts as abandoned: a failed request
//!   is better than an undone write.

use std::os::fd::OwnedFd;
use std::time::Duration;

use ashlar_platform::clock::Time;
use ashlar_platform::reactor::{ConnId, Reactor};
use bytes::Bytes;
use tokio::sync::oneshot;

use super::Export;
use super::connection::Splitting;
use super::requests::Origin;
use crate::client::messages::{Endpoint, PassedSocket, Released};

/// A connection in which something lay for so long may have been given up. It is far less than a client's patience.
pub(super) const BEHIND: Duration = Duration::from_secs(1);

/// Connections that are being given back.
pub(super) struct Release {
    passed: Vec<PassedSocket>,
    reply: oneshot::Sender<Released>,
}

impl Export {
    /// Gives all connections back, each as soon as nothing of it is under way.
    pub fn release(&mut self, reply: oneshot::Sender<Released>, reactor: &mut Reactor) {
        self.release = Some(Release {
            passed: Vec::new(),
            reply,
        });
        self.follow_limits(reactor.now());
        for (conn, peer) in &mut self.peers {
            if !peer.is_amid_request() {
                reactor.pause_receive(*conn);
            }
            if !peer.dirty {
                peer.dirty = true;
                self.dirty.push(*conn);
            }
        }
        self.finish_release();
    }

    /// The reactor has given a connection's socket back.
    pub fn released(&mut self, conn: ConnId, socket: OwnedFd, received: Bytes) {
        // First, for the release ends with the last peer.
        if let (Some(release), Some(peer)) = (&mut self.release, self.peers.get(&conn)) {
            let negotiated = peer.protocol.negotiated();
            release.passed.push(PassedSocket {
                socket,
                received,
                negotiated,
            });
        }
        self.closed(conn);
    }

    pub(super) fn finish_release(&mut self) {
        if self.peers.is_empty()
            && self.ublk.is_none()
            && self.requests.len() == 0
            && let Some(release) = self.release.take()
        {
            let released = Released {
                sockets: release.passed,
                epoch: self.view.as_ref().map(|v| v.epoch).unwrap_or_default(),
            };
            // Nobody takes them: they are closed.
            let _ = release.reply.send(released);
        }
    }

    /// A connection is gone.
    pub fn closed(&mut self, conn: ConnId) {
        self.waiting.retain(|c| *c != conn);
        self.forget_waiting(Origin::Nbd(conn));
        if let Some(peer) = self.peers.remove(&conn) {
            let begun = [peer.writing, peer.splitting.map(|s| s.slot())];
            let let_go = peer.let_go.iter().map(|(slot, _)| *slot);
            for slot in begun.into_iter().flatten().chain(let_go) {
                self.requests.abandon(slot);
            }
        }
        self.finish_release();
    }

    /// Whether the client has given a connection up although requests lie in it. While one is not received from, or this process stood
    /// still, nothing else tells. All connections of a volume are on this thread: so what was sent again can only come after this look.
    pub(super) fn is_given_up(&mut self, now: Time, conn: ConnId, reactor: &Reactor) -> bool {
        let Some(peer) = self.peers.get_mut(&conn) else {
            return false;
        };
        if now.since(peer.kept_up) >= BEHIND {
            peer.doubted_until = now.after(BEHIND);
        }
        now < peer.doubted_until && reactor.is_ended_by_peer(conn)
    }

    /// Ends those that were given up while they wait: what a limit holds back of them would pass in place of what was sent again.
    pub(super) fn drop_given_up(&mut self, now: Time, reactor: &mut Reactor) {
        for at in 0..self.stalled.len() {
            let conn = self.stalled[at];
            if self.is_given_up(now, conn, reactor) {
                self.drop_peer(conn, reactor);
            }
        }
    }

    /// Makes room for a client that has just connected. Who finishes at once is let in, however many others say nothing.
    pub(super) fn drop_oldest_handshake(&mut self, reactor: &mut Reactor) {
        while let Some((_, conn)) = self.handshakes.pop_front() {
            let peer = self.peers.get(&conn);
            if peer.is_some_and(|peer| peer.protocol.in_handshake()) {
                tracing::debug!(
                    volume = self.info.name,
                    "connection limit reached; dropping the oldest unfinished handshake"
                );
                return self.drop_peer(conn, reactor);
            }
        }
    }

    pub(super) fn drop_peer(&mut self, conn: ConnId, reactor: &mut Reactor) {
        self.closed(conn);
        self.gone.push(conn);
        reactor.close(conn);
    }

    pub(super) fn drop_all(&mut self, reactor: &mut Reactor) {
        self.drop_ublk();
        let conns: Vec<ConnId> = self.peers.keys().chain(&self.waiting).copied().collect();
        for conn in conns {
            self.drop_peer(conn, reactor);
        }
    }

    /// Shuts down: no new requests; those under way are answered until `until`.
    pub fn drain(&mut self, until: Time, reactor: &mut Reactor) {
        if self.draining.is_some() {
            return;
        }
        self.draining = Some(until);
        self.follow_limits(reactor.now());
        self.close_listener(reactor);
        while let Some(conn) = self.waiting.front().copied() {
            self.drop_peer(conn, reactor);
        }
        let peers: Vec<(ConnId, Option<u32>, Option<u32>)> = self
            .peers
            .iter_mut()
            .map(|(conn, peer)| {
                // The rest of a read is soon there.
                let splitting = &mut peer.splitting;
                let splitting = splitting.take_if(|s| matches!(s, Splitting::Zeroes { .. }));
                let splitting = splitting.map(|s| s.slot());
                (*conn, peer.writing.take(), splitting)
            })
            .collect();
        for (conn, writing, splitting) in peers {
            reactor.pause_receive(conn);
            // Of these parts are missing: they will never be answered.
            if writing.is_some() || splitting.is_some() {
                self.requests.abandon_all([writing, splitting]);
                self.drop_peer(conn, reactor);
            } else if let Some(peer) = self.peers.get_mut(&conn)
                && !peer.dirty
            {
                peer.dirty = true;
                self.dirty.push(conn);
            }
        }
    }

    /// All that was queued for a client is sent.
    pub fn sent(&mut self, conn: ConnId) {
        if self.draining.is_some()
            && let Some(peer) = self.peers.get_mut(&conn)
            && !peer.dirty
        {
            peer.dirty = true;
            self.dirty.push(conn);
        }
    }

    /// While shutting down: whether the engine is now to be closed (true once).
    pub fn wants_close(&mut self) -> bool {
        let ready = self.draining.is_some() && self.peer_count() == 0 && !self.close_asked;
        self.close_asked |= ready;
        ready
    }

    fn close_listener(&mut self, reactor: &mut Reactor) {
        if let Some(listener) = self.listener.take() {
            reactor.close_listener(listener);
            if let Endpoint::Unix(path) = &self.endpoint
                && let Err(error) = std::fs::remove_file(path)
                // Who wanted nobody else to connect has removed it.
                && error.kind() != std::io::ErrorKind::NotFound
            {
                tracing::warn!(path = %path.display(), %error, "cannot remove a socket file");
            }
        }
    }

    /// The engine has stopped: every connection is dropped without a reply.
    pub fn stop(&mut self, reactor: &mut Reactor) {
        self.close_listener(reactor);
        self.drop_all(reactor);
    }
}
