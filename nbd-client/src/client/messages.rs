//! What the tokio side and the workers tell each other.

use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::path::PathBuf;

use ashlar_platform::ublk::Queue;
use ashlar_proto::ids::{ClusterId, DiskId, Epoch, VolumeId};
use bytes::Bytes;
use tokio::sync::oneshot;

use super::data_loss_marker::DataLossMarker;
use super::engine_trait::VolumeEngine;
use super::stats::VolumeStats;
use crate::engine::{
    ClientError, ClientOp, ClientReply, MetadataRequest, SessionEvent, StopReason,
};
use crate::nbd::{Negotiated, TlsMode};

/// Where a volume is served.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Endpoint {
    /// A unix socket.
    Unix(PathBuf),
    /// A TCP address, and whether clients may or must start TLS there.
    Tcp(SocketAddr, TlsMode),
    /// Nowhere: connections are handed in ([`ToWorker::Adopt`]).
    Given,
}

/// A connection in the transmission phase, on its way to or from a worker.
#[derive(Debug)]
pub struct PassedSocket {
    /// Its socket.
    pub socket: OwnedFd,
    /// Bytes that came in and belong to requests not begun.
    pub received: Bytes,
    /// How its replies are to be.
    pub negotiated: Negotiated,
}

/// What is given back of a volume that begins no more requests.
#[derive(Default, Debug)]
pub struct Released {
    /// Its connections.
    pub sockets: Vec<PassedSocket>,
    /// Its epoch now.
    pub epoch: Epoch,
}

/// Where the answer to a request of this process goes.
pub type AskReply = oneshot::Sender<Result<ClientReply, ClientError>>;

/// A volume to be served by a worker.
pub struct VolumeSetup {
    /// Names the volume in messages; unique in the process.
    pub index: usize,
    /// The volume.
    pub volume: VolumeId,
    /// Its name, which is the export's name.
    pub name: String,
    /// Where to serve it.
    pub endpoint: Endpoint,
    /// Refuse writes.
    pub read_only: bool,
    /// Where clients that share the volume reach this one.
    pub share: Option<SocketAddr>,
    /// See [`OpenSpec::loss_note`](super::OpenSpec::loss_note).
    pub loss_note: Option<DataLossMarker>,
    /// Its engine, not started.
    pub engine: Box<dyn VolumeEngine + Send>,
}

/// Of a volume that clients share: they have its limits together.
#[derive(Debug)]
pub struct Divide {
    /// The volume.
    pub index: usize,
    /// How many clients have a part of the limits from now on.
    pub among: u32,
    /// Whether this client's users have asked for anything since the last such message.
    pub asked: oneshot::Sender<bool>,
}

/// An event of a volume's ublk queue.
pub enum UblkEvent {
    /// Serve this queue. The volume must be open.
    Adopt(Queue),
    /// The queue has new requests, or has ended.
    Ready,
    /// Drop the queue without completing its requests.
    Drop,
}

/// To a worker.
pub enum ToWorker {
    /// Serve a volume.
    Add(Box<VolumeSetup>),
    /// The cluster, known from the first grant; connections to disks name it.
    Cluster(ClusterId),
    /// A volume's ticket for its disks, from now on.
    Ticket {
        /// The volume.
        index: usize,
        /// The ticket.
        ticket: Bytes,
    },
    /// An event for a volume's engine (metadata's answers and changes).
    Session {
        /// The volume.
        index: usize,
        /// The event.
        event: Box<SessionEvent>,
    },
    /// See there.
    Divide(Divide),
    /// Answer to [`FromWorker::Resolve`].
    Resolved {
        /// The disk.
        disk: DiskId,
        /// Its address, or why there is none.
        address: Result<SocketAddr, String>,
    },
    /// Asks for statistics.
    Stats {
        /// Start the longest times anew afterwards.
        reset: bool,
        /// Where to send them.
        reply: oneshot::Sender<Vec<VolumeStats>>,
    },
    /// Serve these connections to a volume, without a handshake. The volume must be open.
    Adopt {
        /// The volume.
        index: usize,
        /// The connections.
        sockets: Vec<PassedSocket>,
    },
    /// A request of this process itself to a volume.
    Ask {
        /// The volume.
        index: usize,
        /// What is asked.
        op: ClientOp,
        /// Where the answer goes; dropped if the volume stops.
        reply: AskReply,
    },
    /// Begin no more requests, answer those under way, and give the volume's connections back. It
    /// stays open.
    Release {
        /// The volume.
        index: usize,
        /// Where the connections go.
        reply: oneshot::Sender<Released>,
    },
    /// Drain a volume's requests, drop its connections, close it.
    Close {
        /// The volume.
        index: usize,
    },
    /// Forget a volume: its connections are dropped, and it is not closed.
    Abandon {
        /// The volume.
        index: usize,
    },
    /// Drain requests, drop NBD connections, close the volumes; the worker ends when all have stopped.
    Shutdown,
    /// See [`UblkEvent`].
    Ublk {
        /// The volume.
        index: usize,
        /// The event.
        event: UblkEvent,
    },
}

/// From a worker.
#[derive(Debug)]
pub enum FromWorker {
    /// A volume's engine asks the metadata cluster.
    Metadata {
        /// The volume.
        index: usize,
        /// The question.
        request: MetadataRequest,
    },
    /// A disk's address is a host name.
    Resolve {
        /// The asking worker.
        worker: usize,
        /// The disk.
        disk: DiskId,
        /// `host:port`.
        address: String,
    },
    /// A disk takes a volume's ticket for too old.
    Outdated {
        /// The volume.
        index: usize,
    },
    /// A volume listens.
    Listening {
        /// The volume.
        index: usize,
        /// The actual TCP address, if it is one.
        address: Option<SocketAddr>,
    },
    /// Clients that share a volume reach this one there.
    Reachable {
        /// The volume.
        index: usize,
        /// `HOST:PORT`, or `tls://NAME@HOST:PORT`.
        address: String,
    },
    /// A volume is open and served, or its size has changed since.
    Serving {
        /// The volume.
        index: usize,
        /// Its size.
        size_bytes: u64,
    },
    /// Connections of a volume came or went.
    Connections {
        /// The volume.
        index: usize,
        /// How many there are now.
        count: usize,
    },
    /// A volume was forgotten, as [`ToWorker::Abandon`] asked.
    Abandoned {
        /// The volume.
        index: usize,
    },
    /// A volume has stopped; nothing of it is left.
    Stopped {
        /// The volume.
        index: usize,
        /// Why.
        reason: StopReason,
    },
    /// A worker has ended that was not asked to; nothing of its volumes is left.
    Broken {
        /// Which.
        worker: usize,
    },
    /// A volume cannot be served here (its socket cannot be listened on).
    Failed {
        /// The volume.
        index: usize,
        /// Why.
        error: String,
    },
}
