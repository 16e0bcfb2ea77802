//! Network partitions between the export and TCP clients.
//!
//! A client without another path waits, so its connection is kept for minutes (`worker::listen`).
//! Other clients resend elsewhere: the kernel after 30 s if it has several connections, or a
//! machine after a reboot. Requests in the old connection can still arrive up to two minutes after
//! the partition heals, and would overwrite newer data. Read-only exports are not at risk.
//!
//! Invariant: once another connection is used, a partitioned connection is not read again, unless:
//! - its client has acknowledged new data, which an abandoned socket never does (it only
//!   acknowledges retransmissions);
//! - the network has been up for [`LATE`], so all old requests have arrived; or
//! - the other connection was cut off at the same time, and this one has structured replies. Only
//!   the kernel resends on a connection that it already has, and it never negotiates those.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ashlar_platform::clock::Time;
use ashlar_platform::reactor::{ConnId, PeerSigns, Reactor};

use super::Export;
use crate::client::messages::Endpoint;

/// A client that owes an answer for so long is cut off: it is asked after five seconds of silence, and then every two.
const SILENCE: Duration = Duration::from_secs(8);
/// A connection that owes a response for this long shares the partition of another.
const SHARED_SILENCE: Duration = Duration::from_secs(2);
/// How often it is looked. With [`SILENCE`] it is less than what clients wait before they give up.
const LOOK_EVERY: Duration = Duration::from_secs(2);
/// TCP sends again every two minutes at the longest, and for a connection that was given up not for much longer than that.
const LATE: Duration = Duration::from_secs(3 * 60);

/// Clients that were cut off.
#[derive(Default)]
pub(super) struct Partitions {
    looked_at: Time,
    /// When nothing was heard of them last, and how many bytes had been sent to them by then.
    conns: BTreeMap<ConnId, (Time, u64)>,
    /// For those of them that resend nothing elsewhere: the connections that were cut off too.
    companions: BTreeMap<ConnId, BTreeSet<ConnId>>,
}

impl Partitions {
    /// Goes by what TCP knows of a client now; `stalled`: what has come is not taken.
    pub fn judge(&mut self, now: Time, conn: ConnId, signs: PeerSigns, stalled: bool) {
        if signs.silent >= SILENCE {
            self.conns.insert(conn, (now, signs.sent));
        } else if let Some((at, sent)) = self.conns.get(&conn)
            && (signs.confirmed > *sent || (now.since(*at) >= LATE && !stalled))
        {
            self.conns.remove(&conn);
        }
    }

    /// Judges all connections. The flags of each are `stalled`, and whether it has structured replies.
    pub fn judge_all(&mut self, now: Time, all: &[(ConnId, PeerSigns, bool, bool)]) {
        let cut_off = all.iter().filter(|(_, s, ..)| s.silent >= SHARED_SILENCE);
        for &(conn, signs, stalled, is_structured) in all {
            self.judge(now, conn, signs, stalled);
            if is_structured && signs.silent >= SILENCE {
                // A connection that has worked during this partition may have taken over.
                let now_silent = cut_off.clone().map(|(other, ..)| *other);
                self.companions
                    .entry(conn)
                    .or_insert_with(|| now_silent.collect());
            }
        }
        self.companions
            .retain(|conn, _| self.conns.contains_key(conn));
    }

    /// A partitioned connection whose requests may have been resent on `by`.
    fn overtaken_by(&self, by: ConnId) -> Option<ConnId> {
        let is_companion = |conn| {
            self.companions
                .get(conn)
                .is_some_and(|all| all.contains(&by))
        };
        let mut conns = self.conns.keys();
        conns
            .find(|conn| **conn != by && !is_companion(*conn))
            .copied()
    }
}

impl Export {
    /// When [`Self::detect_partitions`] is due.
    pub(super) fn partition_deadline(&self) -> Option<Time> {
        let is_written = !self.info.read_only && !self.peers.is_empty();
        let is_watched = is_written && matches!(self.endpoint, Endpoint::Tcp(..));
        is_watched.then(|| self.partitions.looked_at.after(LOOK_EVERY))
    }

    pub(super) fn detect_partitions(&mut self, now: Time, reactor: &Reactor) {
        self.partitions.looked_at = now;
        let peers = &self.peers;
        self.partitions
            .conns
            .retain(|conn, _| peers.contains_key(conn));
        let all = peers.iter().filter_map(|(conn, peer)| {
            let is_structured = peer.protocol.negotiated().structured;
            Some((
                *conn,
                reactor.peer_signs(*conn)?,
                peer.stalled,
                is_structured,
            ))
        });
        self.partitions.judge_all(now, &Vec::from_iter(all));
    }

    /// A client's request was begun: ends the connections of others that were cut off.
    pub(super) fn drop_overtaken(&mut self, by: ConnId, reactor: &mut Reactor) {
        while let Some(conn) = self.partitions.overtaken_by(by) {
            self.partitions.conns.remove(&conn);
            if self.peers.contains_key(&conn) {
                tracing::warn!(
                    volume = self.info.name,
                    "closed a partitioned NBD connection: another connection is in use, and \
                     the client may have resent its pending requests there"
                );
                self.drop_peer(conn, reactor);
            }
        }
    }
}
