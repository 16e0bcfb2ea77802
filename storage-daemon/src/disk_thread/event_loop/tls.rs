//! TLS on incoming data connections and on connections to rebuild sources.
//!
//! A peer needs a cluster certificate with a role in [`MAY_CONNECT`]. Daemons connect for rebuilds,
//! administrators for reverts, and the other roles for volume I/O and backups. Tickets, not
//! certificates, decide which volumes a peer may access.
//!
//! Invariants:
//! - On a TLS listener, the engine sees a client only after authentication.
//! - A source gets no request until it has authenticated as the node that registered the disk.

use std::io;
use std::net::SocketAddr;

use ashlar_platform::identity::Identity;
use ashlar_platform::reactor::{ConnId, TlsEnd, TlsError};
use ashlar_proto::access::Role;
use ashlar_proto::address::{DATA_PROTOCOL, DataAddress};
use ashlar_proto::ids::{Epoch, Incarnation};
use ashlar_proto::wire::{Decoded, Direction, Reply, Status, decode, encode_reply_head};

use super::DiskThread;
use crate::engine::{EngineEvent, PeerId};

/// Roles whose owners may speak the data protocol.
const MAY_CONNECT: [Role; 6] = [
    Role::Client,
    Role::Node,
    Role::Admin,
    Role::Metadata,
    Role::Backup,
    Role::Mirror,
];
/// How a TLS handshake starts.
const HANDSHAKE: [u8; 2] = [22, 3];

/// A connection that is not a client's yet.
pub(super) enum Unauthenticated {
    /// Amid its TLS handshake; where it comes from.
    Securing(Option<SocketAddr>),
    /// Its certificate is not of those that may connect: that is the answer to its first request.
    Refused,
}

impl DiskThread {
    /// A client has connected to the address with TLS.
    pub(super) fn secure_client(&mut self, conn: ConnId) {
        let from = self.reactor.peer_address(conn);
        let own = self.tls.as_ref().map(|tls| tls.credentials());
        let end = own.map(|own| TlsEnd::server(&own, DATA_PROTOCOL));
        let end = end.unwrap_or_else(|| Err(io::Error::other("no certificate is configured")));
        match end.and_then(|end| self.reactor.secure(conn, end)) {
            Ok(()) => drop(
                self.unauthenticated
                    .insert(conn, Unauthenticated::Securing(from)),
            ),
            Err(error) => {
                tracing::error!(%error, "cannot start TLS with a client; check --tls-dir");
                self.reactor.close(conn);
            }
        }
    }

    /// A TLS handshake is over.
    pub(super) fn secured(&mut self, conn: ConnId) {
        let certificate = self.reactor.peer_certificates(conn).first();
        let found = certificate.map(|found| Identity::of(found).map_err(|e| e.to_string()));
        let found = found.unwrap_or_else(|| Err("the peer presented no certificate".to_owned()));
        if let Some(&peer) = self.peer_of.get(&conn) {
            return self.secured_source(conn, peer, found);
        }
        let Some(Unauthenticated::Securing(from)) = self.unauthenticated.remove(&conn) else {
            return;
        };
        let reason = match found {
            Ok(client) if MAY_CONNECT.contains(&client.role) => {
                tracing::debug!(%client, ?from, conn = conn.as_u64(), "a client has connected over TLS");
                return self.add_client(conn);
            }
            Ok(client) => format!("{client} is not authorized for the data protocol"),
            Err(why) => why,
        };
        tracing::warn!(?from, reason, "refused a data connection");
        self.unauthenticated.insert(conn, Unauthenticated::Refused);
    }

    fn secured_source(&mut self, conn: ConnId, peer: PeerId, found: Result<Identity, String>) {
        let expected = self.sources.remove(&conn).unwrap_or_default();
        match found {
            Ok(source) if source.role == Role::Node && source.is(&expected) => {
                self.step(EngineEvent::PeerUp { peer });
            }
            found => {
                let found = found.map_or_else(|why| why, |source| source.to_string());
                tracing::error!(
                    found,
                    expected,
                    "the rebuild source is not the daemon that registered the disk; check \
                     its certificate"
                );
                self.drop_source(conn, peer);
            }
        }
    }

    /// The source of a pull is connected; is it to be secured first?
    pub(super) fn connected_source(&mut self, conn: ConnId, peer: PeerId) {
        if !self.sources.contains_key(&conn) {
            return self.step(EngineEvent::PeerUp { peer });
        }
        let own = self.tls.as_ref().map(|tls| tls.credentials());
        let end = own.map(|own| TlsEnd::client(&own, Role::Node, DATA_PROTOCOL));
        let end = end.unwrap_or_else(|| {
            Err(io::Error::other(
                "the source requires TLS, but this daemon has no certificate; start it with \
                 --tls-dir",
            ))
        });
        if let Err(error) = end.and_then(|end| self.reactor.secure(conn, end)) {
            tracing::error!(%error, "cannot connect to the rebuild source");
            self.drop_source(conn, peer);
        }
    }

    /// Where to connect to pull from a disk, and who must answer there.
    pub(super) fn source_address(address: &str) -> Option<(SocketAddr, Option<&str>)> {
        let DataAddress { host_port, node } = DataAddress::parse(address);
        Some((host_port.parse().ok()?, node))
    }

    /// The connection to a source ended: says so if it is about certificates.
    pub(super) fn log_source_tls_error(&self, error: Option<&io::Error>) {
        let error = error.and_then(TlsError::of);
        if let Some(error) = error.filter(|error| **error != TlsError::Truncated) {
            tracing::error!(%error, "TLS connection to the rebuild source failed");
        }
    }

    fn drop_source(&mut self, conn: ConnId, peer: PeerId) {
        self.reactor.close(conn);
        self.forget_source(conn, peer);
        self.step(EngineEvent::PeerDown { peer });
    }

    /// Answers a client that may not connect; true if it is one.
    pub(super) fn reject_unauthorized(&mut self, conn: ConnId) -> bool {
        if !self.unauthenticated.contains_key(&conn) {
            return false;
        }
        match decode(self.reactor.input(conn), Direction::Requests) {
            Ok(None) => return true,
            Ok(Some(Decoded::Request(request))) => {
                let refusal = Reply {
                    id: request.id,
                    volume: request.volume,
                    fence: Epoch(0),
                    incarnation: Incarnation(0),
                    result: Err(Status::Unauthorized),
                };
                let data = encode_reply_head(&refusal, &mut self.head);
                self.reactor.send_frame(conn, &self.head, data);
                self.reactor.close_after_send(conn);
            }
            Ok(Some(Decoded::Reply(_))) | Err(_) => self.reactor.close(conn),
        }
        self.unauthenticated.remove(&conn);
        true
    }

    /// A connection ended before it was a client's.
    pub(super) fn unauthenticated_closed(&mut self, conn: ConnId, error: Option<&io::Error>) {
        let Some(Unauthenticated::Securing(from)) = self.unauthenticated.remove(&conn) else {
            return;
        };
        match error.and_then(TlsError::of) {
            Some(TlsError::NoTls) => tracing::warn!(
                ?from,
                "refused a client without TLS; start the client with --tls-dir"
            ),
            Some(error) => {
                tracing::warn!(?from, %error, "TLS handshake with a data client failed");
            }
            None => tracing::debug!(?from, ?error, "connection closed during the TLS handshake"),
        }
    }

    /// What to say of a client that breaks the protocol, if it tried to speak TLS.
    pub(super) fn speaks_tls(&mut self, conn: ConnId) -> Option<&'static str> {
        let begins = self.reactor.input(conn).starts_with(&HANDSHAKE);
        begins.then_some(
            "the client uses TLS, but this disk does not: --data-tls is missing here, or the \
         disk's registered address is outdated",
        )
    }
}
