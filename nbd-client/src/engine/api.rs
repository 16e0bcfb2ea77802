//! What goes into and comes out of a [`Session`](super::Session): plain values, no I/O.
//!
//! Invariants:
//! - Every accepted [`ClientRequest`] gets exactly one [`SessionCommand::Reply`], unless the session
//!   stops for good ([`SessionCommand::Stopped`]): then there are no further replies at all.
//! - Being fenced is never an error reply: the session stops and its owner drops the NBD connections.
//! - After `Stopped` the session emits nothing more, whatever it is fed.

use std::time::Duration;

use ashlar_platform::clock::Time;
pub use ashlar_platform::planted::PlantedBug;
use ashlar_proto::floor::Floor;
use ashlar_proto::ids::{
    ClientId, DiskId, Epoch, GroupIndex, Incarnation, NodeId, ReplicaState, RequestId,
    SnapshotNumber, VolumeId,
};
use ashlar_proto::scrub::ScrubCheckpoint;
use ashlar_proto::volume::VolumeView;
use ashlar_proto::wire::{Join, Payload, Reply, Request};
use bytes::Bytes;
use smallvec::SmallVec;

use super::timeouts::{ANSWER_TIMEOUT, LEASE, LEASE_DRIFT_MARGIN};

/// See [`SessionConfig::scrub_bytes_per_second`].
pub const SCRUB_BYTES_PER_SECOND: u64 = 128 * 1024 * 1024;
/// Largest client request, in bytes.
pub const REQUEST_BYTES_MAX: u64 = 32 * 1024 * 1024;

/// How a session behaves; the defaults are the design's.
#[derive(Clone, Debug)]
pub struct SessionConfig {
    /// The volume.
    pub volume: VolumeId,
    /// This client process: what the volume's holder must equal.
    pub client: ClientId,
    /// The node that the client runs on (NIL: none): a replica there is preferred for reads.
    pub node: NodeId,
    /// Distinguishes the request ids of sessions that share a connection (upper 16 bits of the id).
    pub session_number: u16,
    /// Lease time of R6.
    pub lease: Duration,
    /// See [`LEASE_DRIFT_MARGIN`].
    pub lease_drift_margin: Duration,
    /// How often the floor follows the flushed writes (R12).
    pub floor_interval: Duration,
    /// See [`ANSWER_TIMEOUT`].
    pub answer_timeout: Duration,
    /// Client requests are refused admission ([`Session::accepting`](super::Session::accepting))
    /// while their bytes in flight are at or above this.
    pub in_flight_bytes_max: u64,
    /// Acknowledged but unflushed writes that are kept for R5: a background flush starts above half of
    /// it, admission stops at it.
    pub retained_bytes_max: u64,
    /// R10: joins the volume's readers instead of holding it. Writes are refused.
    pub read_only: bool,
    /// Reads this snapshot instead of the head (docs/internals/snapshots.md, S9); with `read_only`.
    pub snapshot: Option<SnapshotSource>,
    /// An operator says that replicas which lost power may be gone on with although one that is away may have more (R1).
    pub trust_suspects: bool,
    /// Its users go on from a client process that ended, as those of a device that the kernel keeps do. What only that process retained may be lost (R5).
    pub resumed: bool,
    /// An earlier session of its users knew of a loss, and no flush has failed for it yet: see [`SessionCommand::Loss`].
    pub untold_loss: bool,
    /// A storage daemon holds the volume while nobody writes to it: nobody waits for what it does.
    pub cares: bool,
    /// Limit of a rebuild's pull in bytes per second; 0 for none.
    pub rebuild_bytes_per_second: u64,
    /// Limit of a scrub in bytes that each replica reads per second; 0 for none.
    pub scrub_bytes_per_second: u64,
}

impl SessionConfig {
    /// The defaults for a volume and a client.
    pub fn new(volume: VolumeId, client: ClientId) -> Self {
        Self {
            volume,
            client,
            node: NodeId::NIL,
            session_number: 0,
            lease: LEASE,
            floor_interval: Duration::from_secs(60),
            lease_drift_margin: LEASE_DRIFT_MARGIN,
            answer_timeout: ANSWER_TIMEOUT,
            in_flight_bytes_max: 16 * 1024 * 1024,
            retained_bytes_max: 16 * 1024 * 1024,
            read_only: false,
            snapshot: None,
            trust_suspects: false,
            resumed: false,
            untold_loss: false,
            cares: false,
            rebuild_bytes_per_second: 0,
            scrub_bytes_per_second: SCRUB_BYTES_PER_SECOND,
        }
    }
}

/// The snapshot that a session reads.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SnapshotSource {
    /// Its number.
    pub number: SnapshotNumber,
    /// Size of the volume when it was taken.
    pub size_bytes: u64,
}

/// What happened.
#[derive(Clone, Debug)]
pub enum SessionEvent {
    /// The first event: the session asks to open its volume.
    Start,
    /// A client's request. Requests that arrive before [`SessionCommand::Serving`] wait.
    Client(ClientRequest),
    /// The connection asked for by [`SessionCommand::Connect`] is up (Hello answered).
    ReplicaUp {
        /// The disk.
        disk: DiskId,
    },
    /// The connection failed, or could not be made. Requests outstanding on it get no answer.
    ReplicaDown {
        /// The disk.
        disk: DiskId,
    },
    /// The connection is congested and still moves data, so outstanding requests may be waiting
    /// in its queue. This postpones their timeouts. It does not renew the lease (R6).
    ReplicaProgress {
        /// The disk.
        disk: DiskId,
    },
    /// A replica answered.
    Reply {
        /// The disk that the connection leads to.
        disk: DiskId,
        /// The answer.
        reply: Reply,
    },
    /// Answer to [`MetadataRequest::Open`] and [`MetadataRequest::Join`].
    Granted {
        /// The volume with the new epoch and this client as holder; or with this client among the readers.
        view: Box<VolumeView>,
        /// The last close was clean: neither reconcile nor lease wait.
        previous_clean: bool,
        /// No holder had made the replicas yet when somebody looked (`opened_once` was false): those that do not exist are created,
        /// unless `view` says that they were made since.
        first_open: bool,
    },
    /// Answer to [`MetadataRequest::Join`]: nobody holds the volume, but it is to be reconciled, or its replicas
    /// are to be made, before it may be read (R10).
    NotReadable,
    /// Answer to [`MetadataRequest::Confirm`].
    Confirmed(Box<VolumeView>),
    /// Answer to [`MetadataRequest::Open`] and [`MetadataRequest::Join`]: not granted, for good (no such volume, held
    /// by another client and not forced).
    OpenRefused {
        /// Text for people.
        reason: String,
    },
    /// The volume as metadata has it now: from the watch, or the answer to [`MetadataRequest::Refresh`].
    ConfigChanged(Box<VolumeView>),
    /// A snapshot with this number is about to be reserved, if nothing comes between: from the watch.
    SnapshotAhead(SnapshotNumber),
    /// Answer to [`MetadataRequest::ChangeReplicas`].
    ChangeAnswer {
        /// The epoch that the question named.
        epoch: Epoch,
        /// Whether the change was made.
        applied: bool,
        /// The volume afterwards.
        view: Box<VolumeView>,
    },
    /// Answer to [`MetadataRequest::Close`].
    CloseAnswer,
    /// Something of a client that shares the volume ([`Sharer`](super::Sharer)).
    Sharer(SharerEvent),
    /// The volume is gone from metadata.
    Deleted,
    /// Finish what was accepted, flush, close cleanly; then [`SessionCommand::Stopped`].
    Close,
    /// [`Session::next_deadline`](super::Session::next_deadline) has passed.
    Tick,
}

/// What a holder hears of clients that share its volume (docs/internals/multi-attach.md).
#[derive(Clone, Debug)]
pub enum SharerEvent {
    /// A forwarder has connected, and proved who it is.
    Joined {
        /// Names the connection; never the same again.
        link: u64,
        /// When it was greeted: what it says is no older.
        greeted: Time,
        /// The client.
        client: ClientId,
        /// Of its first message.
        id: RequestId,
        /// The message.
        join: Box<Join>,
    },
    /// It asks for something.
    Request {
        /// The connection.
        link: u64,
        /// What.
        request: Box<Request>,
    },
    /// The connection ended.
    Gone {
        /// The connection.
        link: u64,
    },
}

/// A request of the volume's user.
#[derive(Clone, Debug)]
pub struct ClientRequest {
    /// Comes back with the reply; chosen by the caller, need not be unique.
    pub tag: u64,
    /// What is asked.
    pub op: ClientOp,
}

/// What a [`ClientRequest`] asks. Offsets and lengths are bytes; any alignment is accepted (below
/// 4 KiB by read-modify-write). Longer than [`REQUEST_BYTES_MAX`] (except trims, zeroes and block
/// status) or beyond the volume's end is [`ClientError::Invalid`].
#[derive(Clone, Debug)]
pub enum ClientOp {
    /// Read bytes.
    Read {
        /// First byte.
        offset: u64,
        /// Number of bytes.
        length: u32,
    },
    /// Write bytes.
    Write {
        /// First byte.
        offset: u64,
        /// The bytes, in order; shared, never copied unless unaligned.
        data: Payload,
        /// Durable on every in-sync replica before the reply.
        fua: bool,
    },
    /// Everything acknowledged before becomes durable.
    Flush,
    /// The same for the owner's own sake. It says nothing of a loss (R5), so that the next `Flush` does.
    Persist,
    /// Discards whole blocks; partial blocks at the edges keep their data.
    Trim {
        /// First byte.
        offset: u64,
        /// Number of bytes.
        length: u64,
        /// As for writes.
        fua: bool,
    },
    /// Like a write of zeroes, without space for whole blocks.
    WriteZeroes {
        /// First byte.
        offset: u64,
        /// Number of bytes.
        length: u64,
        /// As for writes.
        fua: bool,
    },
    /// Which bytes are allocated. The answer may cover less than asked, but at least one block.
    BlockStatus {
        /// First byte.
        offset: u64,
        /// Number of bytes.
        length: u64,
    },
}

/// A successful answer.
#[derive(Clone, PartialEq, Debug)]
pub enum ClientReply {
    /// To Write, Flush, Trim, WriteZeroes.
    Done,
    /// To Read: exactly the bytes asked for, in order.
    Data(ReadSegments),
    /// To BlockStatus, ascending, adjacent, from the offset asked for.
    Extents(Vec<Extent>),
}

/// The pieces of a read's answer.
pub type ReadSegments = SmallVec<[ReadSegment; 2]>;

/// A piece of a read's answer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ReadSegment {
    /// Bytes as written.
    Data(Bytes),
    /// That many zero bytes: never written, or trimmed.
    Zeroes(u32),
}

impl ReadSegment {
    /// Bytes that the segment stands for.
    pub fn len(&self) -> usize {
        match self {
            Self::Data(bytes) => bytes.len(),
            Self::Zeroes(length) => *length as usize,
        }
    }

    /// Whether it stands for no bytes.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// A run of bytes of one kind.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Extent {
    /// Number of bytes.
    pub length: u64,
    /// False: a hole that reads as zeroes.
    pub allocated: bool,
}

/// Why a request failed. Being fenced is not among them: see [`StopReason`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ClientError {
    /// No replica has intact data, or could be given any (EIO).
    #[error("no replica holds intact data")]
    Io,
    /// Too few replicas have room (ENOSPC). As after any error, what was to be written may be there or not.
    #[error("no space left on the replicas' disks")]
    NoSpace,
    /// Beyond the end, or too long (EINVAL).
    #[error("request out of range")]
    Invalid,
}

/// A question to the metadata cluster. The owner repeats it (same request id) until it is answered;
/// there is at most one of each kind outstanding.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum MetadataRequest {
    /// OpenVolume: answered by `Granted` or `OpenRefused`.
    Open,
    /// ChangeReplicas as the holder: answered by `ChangeAnswer`.
    ChangeReplicas {
        /// Must be the volume's current epoch.
        epoch: Epoch,
        /// The changes.
        changes: Vec<ReplicaChange>,
    },
    /// CloseVolume: answered by `CloseAnswer`; by `ConfigChanged` if the epoch is no longer current (then
    /// the session asks again).
    Close {
        /// Must be the volume's current epoch.
        epoch: Epoch,
        /// Drained and flushed everywhere.
        clean: bool,
    },
    /// RaiseFloor (R12): answered by `ConfigChanged`, with the new floor or a newer epoch.
    RaiseFloor {
        /// Must be the volume's current epoch.
        epoch: Epoch,
        /// The new floor.
        floor: Floor,
    },
    /// GetVolume (linearizable): answered by `ConfigChanged` or `Deleted`.
    Refresh,
    /// OpenVolume for reading only (R10): answered by `Granted`, `NotReadable` or `OpenRefused`.
    Join,
    /// ReportHeld (docs/internals/snapshots.md, S2): everything below the number is acknowledged and flushed, and new writes wait.
    /// There is no answer: what becomes of it is in the view. Worth sending for half the hold time.
    ReportHeld {
        /// Must be the volume's current epoch.
        epoch: Epoch,
        /// Must be the volume's pending number.
        number: SnapshotNumber,
    },
    /// OpenVolume to share it (W1): answered by `Granted`, whose view names the holder, or by `OpenRefused`.
    Share {
        /// 0: the client joins; else its listing.
        since: u64,
        /// The holder that does not answer.
        take_from: Option<ClientId>,
    },
    /// CloseVolume for a sharer (W8), which may be the client itself: answered by `ConfigChanged`.
    PutOut {
        /// The volume's current epoch.
        epoch: Epoch,
        /// Who leaves.
        sharer: ClientId,
    },
    /// KeepShared (W12): this client holds the volume and serves it, for nobody who was not listed with this revision. There is no answer. It
    /// stays true, and is worth saying until a later one takes its place.
    Follows {
        /// Grows.
        revision: u64,
    },
    /// GetVolume (linearizable, carried out after it was asked for): answered by `Confirmed` or `Deleted`. To a holder it matters only that they answer.
    Confirm,
    /// ReportScrub: how far the scrub is that the view names. There is no answer; after its end the view names it no
    /// more. Not worth repeating.
    ReportScrub {
        /// Must be the volume's current epoch.
        epoch: Epoch,
        /// How far.
        report: ScrubReport,
    },
    /// SaveScrub: there is no response. The session repeats it until a view has the checkpoint.
    SaveScrub {
        /// Must be the volume's current epoch.
        epoch: Epoch,
        /// The number of the scrub.
        number: u64,
        /// Where the next primary resumes.
        checkpoint: Box<ScrubCheckpoint>,
    },
}

/// How far a scrub is, and what it found.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct ScrubReport {
    /// Its number ([`VolumeView::scrub`]).
    pub number: u64,
    /// It is over; otherwise the rest is not final.
    pub done: bool,
    /// Of the volume, 0 to 1000.
    pub progress_permille: u16,
    /// Bytes read and compared with their checksums, of all replicas.
    pub verified_bytes: u64,
    /// Copies of blocks that were unreadable or did not match.
    pub bad_blocks: u64,
    /// Of those, rewritten.
    pub repaired_blocks: u64,
    /// Blocks of which replicas had different versions.
    pub differing_blocks: u64,
    /// Copies put back because of that.
    pub restored_blocks: u64,
    /// Blocks that could not be mended.
    pub unmended_blocks: u64,
    /// Chunks that were left out: a replica did not answer, or layer lists kept changing.
    pub skipped_chunks: u64,
}

/// One change of [`MetadataRequest::ChangeReplicas`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReplicaChange {
    /// The group.
    pub group: GroupIndex,
    /// The disk of the replica.
    pub disk: DiskId,
    /// The new state.
    pub state: ReplicaState,
    /// To record, with `InSync`.
    pub incarnation: Incarnation,
    /// With `Stale`: for so long the replica was not reached; 0: it answers, and is of no use.
    pub silent_ms: u32,
}

/// What the owner of the session is to do, in order.
#[derive(Clone, Debug)]
pub enum SessionCommand {
    /// Make (or share) a connection; answered by `ReplicaUp` or `ReplicaDown`.
    Connect {
        /// The disk.
        disk: DiskId,
        /// `host:port`.
        address: String,
    },
    /// This session needs the connection no longer, or distrusts it. No `ReplicaDown` follows.
    Disconnect {
        /// The disk.
        disk: DiskId,
    },
    /// Send a request on the disk's connection.
    Send {
        /// The disk.
        disk: DiskId,
        /// The request.
        request: Request,
    },
    /// Ask the metadata cluster.
    Metadata(MetadataRequest),
    /// Answer a client's request.
    Reply {
        /// The request's tag.
        tag: u64,
        /// The answer.
        result: Result<ClientReply, ClientError>,
    },
    /// The volume is open: requests are served from now on.
    Serving {
        /// The volume's size.
        size_bytes: u64,
    },
    /// Writes may be lost that no flush has covered (`untold`), or a flush has failed for that. Whoever goes on for the same users when this session is
    /// gone is to know it ([`SessionConfig::untold_loss`]). So it is noted before anything that follows is carried out: the replicas may tell it no
    /// longer then.
    Loss {
        /// Whether it is still to be told.
        untold: bool,
    },
    /// The volume grew.
    Resized {
        /// The new size.
        size_bytes: u64,
    },
    /// Answer a client that shares the volume.
    Answer {
        /// Its connection.
        link: u64,
        /// The answer.
        reply: Reply,
    },
    /// End such a connection. No `Gone` follows.
    HangUp {
        /// The connection.
        link: u64,
    },
    /// The end: nothing follows.
    Stopped {
        /// Why.
        reason: StopReason,
    },
}

/// Why a session ended.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum StopReason {
    /// Asked for, and closed.
    Closed,
    /// Another client holds the volume now, or an operator ended the attachment.
    Superseded,
    /// Metadata heard nothing of the client for long. It has the volume again by another open, if nobody else took it (R11).
    SetAside,
    /// The open was refused.
    OpenRefused(String),
    /// The volume, or the snapshot that is read, was deleted.
    Deleted,
}

/// Counters and gauges of a session.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct SessionStats {
    /// Client reads answered.
    pub reads: u64,
    /// Client writes, trims and zeroes acknowledged.
    pub writes: u64,
    /// Client flushes answered.
    pub flushes: u64,
    /// Bytes read by clients.
    pub read_bytes: u64,
    /// Bytes written by clients.
    pub written_bytes: u64,
    /// Flushes that no client asked for: they bound what is retained, and what an opener compares.
    pub background_flushes: u64,
    /// Flushes for which nobody had to be asked.
    pub flushes_spared: u64,
    /// Replicas excluded (R4).
    pub exclusions: u64,
    /// Rebuild targets promoted (R7).
    pub promotions: u64,
    /// Blocks whose data did not match their checksum (R8).
    pub bad_blocks_found: u64,
    /// Bad blocks rewritten from another replica (R8).
    pub bad_blocks_repaired: u64,
    /// Blocks that a scrub put back where they were missing (R8).
    pub blocks_restored: u64,
    /// Bytes that replicas read for scrubs (R8).
    pub scrub_verified_bytes: u64,
    /// Blocks written by reconcile (R2).
    pub blocks_reconciled: u64,
    /// Acknowledged writes replayed after every in-sync replica lost power (R5).
    pub writes_replayed: u64,
    /// Reads that waited for a lease or a write in flight (R6).
    pub reads_delayed: u64,
    /// Blocks moved by the pulls of rebuild targets, as far as reported.
    pub rebuild_blocks_moved: u64,
    /// Switches to a new snapshot number.
    pub switches: u64,
    /// Clients that use the volume together; 0: it is not shared.
    pub sharers: u32,
    /// Another one of them holds it.
    pub forwards: bool,
    /// Bytes of client requests in flight.
    pub in_flight_bytes: u64,
    /// Bytes acknowledged and not yet flushed.
    pub retained_bytes: u64,
}
