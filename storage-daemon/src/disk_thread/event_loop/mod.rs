//! The disk event loop: wait on the reactor, step the engine, execute its commands.
//!
//! Invariants:
//! - The thread owns the disk's file, connections and engine. The daemon only sends admin requests
//!   and reads the published state.
//! - An iteration handles all events, closes the store's batch once, and submits all output with
//!   the next wait. It never busy-polls.
//! - A protocol violation closes only the offending connection.

mod accept;
mod monitor;
mod sources;
mod tls;

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, TryRecvError};
use std::time::Duration;

use ashlar_platform::clock::Time;
use ashlar_platform::disk::IoToken;
use ashlar_platform::identity::Tls;
use ashlar_platform::random;
use ashlar_platform::reactor::{
    ConnId, DiskIndex, Event, ListenerId, Reactor, ReactorConfig, Waker,
};
use ashlar_platform::unstable::start_write_out;
use ashlar_proto::ids::DiskId;
use ashlar_proto::wire::{
    Decoded, Direction, HEADER_LEN, decode, encode_reply_head, encode_request_head, frame_length,
    peek_reads,
};
use bytes::BytesMut;
use rustc_hash::FxHashMap;
use smallvec::SmallVec;
use tokio::sync::{oneshot, watch};

use self::tls::Unauthenticated;
use super::boot;
use super::health::{self, Probe};
use super::messages::{Control, DiskState, DiskThreadConfig};
use crate::config::DiscardPolicy;
use crate::engine::{
    AdminReply, AdminRequest, ChunkStore, ConnectionId, DiskEngine, EngineCommand, EngineEvent,
    PeerId,
};
use crate::error::DiskError;
use crate::host_file::{WriteTracker, is_out_of_space};
use crate::store::{CacheShortage, Job, Pressure, Store, StoreCommand, StoreEvent, StoreIdentity};

/// How long a stopping thread still sends what it has answered.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(50);
/// Idle buffers that a thread keeps: those of a burst of write-back (32 MiB) and some, so that the next one does not wait for the kernel to clear new ones.
const BUFFER_POOL_BYTES: usize = 40 << 20;

impl ChunkStore for Store {
    fn step(&mut self, now: Time, event: StoreEvent, out: &mut Vec<StoreCommand>) {
        Self::step(self, now, event, out);
    }

    fn next_deadline(&self) -> Option<Time> {
        Self::next_deadline(self)
    }

    fn wants_tick(&self) -> bool {
        Self::wants_tick(self)
    }

    fn merge_blocks_max(&self) -> u16 {
        Self::merge_blocks_max(self)
    }

    fn allow_format_2(&mut self) {
        Self::allow_format_2(self);
    }

    fn allow_format_3(&mut self) {
        Self::allow_format_3(self);
    }

    fn space(&self) -> Option<crate::store::DiskSpace> {
        Some(Self::space(self))
    }

    fn has_in_sync_replicas(&self) -> bool {
        Self::has_in_sync_replicas(self)
    }

    fn reclaim_space(&mut self) {
        Self::reclaim_space(self);
    }

    fn scrub_metadata(&mut self) {
        Self::scrub_metadata(self);
    }

    fn job_of(&self, token: IoToken) -> Option<Job> {
        Self::job_of(self, token)
    }

    fn pressure(&mut self, is_shared: bool) -> Pressure {
        Self::pressure(self, is_shared)
    }

    fn request_sync(&mut self) {
        Self::request_sync(self);
    }
}

struct Client {
    conn: ConnId,
    paused: bool,
}

/// What the thread owns.
pub(super) struct DiskThread {
    path: PathBuf,
    failure_note: Option<PathBuf>,
    listen: SocketAddr,
    local_sockets: Option<PathBuf>,
    tls: Option<Arc<Tls>>,
    /// The listener whose clients speak TLS.
    secure_listener: Option<ListenerId>,
    data_tls: bool,
    /// Dropped before the reactor, which holds the lock of the file.
    pub(super) writes: WriteTracker,
    reactor: Reactor,
    disk: DiskIndex,
    probe: Probe,
    engine: DiskEngine<Store>,
    /// For the engine: read once for all that one wait brought.
    now: Time,
    publish: watch::Sender<DiskState>,
    /// Updated with each status.
    pub(super) cache_shortage: watch::Sender<Option<CacheShortage>>,
    listeners: Vec<ListenerId>,
    clients: FxHashMap<ConnectionId, Client>,
    /// Who connected last, and until when it has to greet.
    hello_deadlines: VecDeque<(Time, ConnId)>,
    /// Connections that are no clients yet, for want of TLS.
    unauthenticated: FxHashMap<ConnId, Unauthenticated>,
    peers: FxHashMap<PeerId, ConnId>,
    peer_of: FxHashMap<ConnId, PeerId>,
    /// The nodes that connections to sources with TLS must lead to, until they have proved it.
    sources: FxHashMap<ConnId, String>,
    waiting: FxHashMap<u64, oneshot::Sender<AdminReply>>,
    admin_next: u64,
    /// What executing commands made happen; handled before the batch is closed.
    follow_ups: VecDeque<EngineEvent>,
    commands: Vec<EngineCommand>,
    /// Where headers and fields are put together.
    head: BytesMut,
    stopped: bool,
}

impl DiskThread {
    /// Opens the file and the reactor; the store's recovery begins with [`Self::run`].
    pub(super) fn prepare(
        config: DiskThreadConfig,
        publish: watch::Sender<DiskState>,
    ) -> Result<Self, DiskError> {
        let path = config.path;
        let io = |action| {
            let path = path.clone();
            move |source| DiskError::Io {
                path,
                action,
                source,
            }
        };
        let file = crate::disk_file::open_for_service(&path)?;
        let sizes = ReactorConfig {
            buffer_pool_bytes: BUFFER_POOL_BYTES,
            ..ReactorConfig::default()
        };
        let mut reactor = Reactor::new(sizes).map_err(io("create a reactor"))?;
        let device = ashlar_platform::disk::sequence(&path);
        let boot_id =
            boot::id(config.failure_note.as_deref(), device).map_err(io("read the boot id"))?;
        let size = file.size();
        let discards = match config.discard {
            DiscardPolicy::On => true,
            DiscardPolicy::Off => false,
            DiscardPolicy::Auto => {
                file.is_block_device()
                    || file.is_sparse().map_err(io("check whether it is sparse"))?
            }
        };
        let mut bounds = config.store;
        let disk = reactor.add_disk(file);
        bounds.discard_after = bounds.discard_after.filter(|_| discards);
        let now = reactor.now();
        let store = Store::open(bounds, size, boot_id, now);
        Ok(Self {
            path,
            failure_note: config.failure_note,
            listen: config.listen,
            local_sockets: config.local_sockets,
            tls: config.tls,
            secure_listener: None,
            data_tls: config.data_tls,
            writes: WriteTracker::default(),
            reactor,
            disk,
            probe: Probe::default(),
            engine: DiskEngine::guarded(store, random::bytes(), config.trust, now)
                .with_rebuild_rate(config.rebuild_bytes_per_second),
            now,
            publish,
            cache_shortage: watch::Sender::default(),
            listeners: Vec::new(),
            clients: FxHashMap::default(),
            hello_deadlines: VecDeque::new(),
            unauthenticated: FxHashMap::default(),
            peers: FxHashMap::default(),
            peer_of: FxHashMap::default(),
            sources: FxHashMap::default(),
            waiting: FxHashMap::default(),
            admin_next: 0,
            follow_ups: VecDeque::new(),
            commands: Vec::new(),
            head: BytesMut::new(),
            stopped: false,
        })
    }

    /// Wakes the event loop from another thread.
    pub(super) fn waker(&self) -> Waker {
        self.reactor.waker()
    }

    /// Serves the disk until it is stopped.
    pub(super) fn run(&mut self, control: &Receiver<Control>) {
        let mut events = Vec::new();
        let mut is_busy = self.end_round();
        loop {
            let deadline = if is_busy {
                Some(self.now)
            } else {
                self.next_deadline()
            };
            if let Err(error) = self.reactor.wait(deadline, &mut events) {
                self.record_failure();
                return self.fail(format!("its reactor failed: {error}"));
            }
            self.now = self.reactor.now();
            for event in events.drain(..) {
                if matches!(event, Event::Woken) {
                    self.take_control(control);
                } else {
                    self.on_event(event);
                }
                self.follow_up();
            }
            self.expire_hellos();
            is_busy = self.end_round();
            if self.engine.take_write_out() {
                start_write_out(&mut self.reactor, self.disk);
            }
            if self.stopped {
                return self.drain_replies();
            }
        }
    }

    /// Closes the store's batch. Returns whether another tick is due at once. It must wait for a look
    /// at the sockets: coalescing can run from the page cache alone, one step per tick, for a long time.
    fn end_round(&mut self) -> bool {
        self.now = self.reactor.now();
        for _ in 0..2 {
            self.step(EngineEvent::Tick);
            if self.follow_ups.is_empty() {
                return false;
            }
            self.follow_up();
            // As a rule the batch is written by now, and its answers are all that is left to do.
            if !self.engine.wants_tick() {
                return false;
            }
        }
        true
    }

    fn follow_up(&mut self) {
        while let Some(event) = self.follow_ups.pop_front() {
            // The engine measures what took so long.
            self.now = self.reactor.now();
            self.step(event);
        }
    }

    fn on_event(&mut self, event: Event) {
        match event {
            Event::Accepted { listener, conn } => {
                self.expect_hello(conn);
                if self.secure_listener == Some(listener) {
                    self.secure_client(conn);
                } else {
                    self.add_client(conn);
                }
            }
            Event::Connected { conn } => {
                if let Some(&peer) = self.peer_of.get(&conn) {
                    self.connected_source(conn, peer);
                }
            }
            Event::Secured { conn } => self.secured(conn),
            Event::Received { conn } => self.on_received(conn),
            Event::Closed { conn, error } => {
                if let Some(&peer) = self.peer_of.get(&conn) {
                    self.log_source_tls_error(error.as_ref());
                    self.forget_source(conn, peer);
                    self.step(EngineEvent::PeerDown { peer });
                } else {
                    tracing::debug!(?error, conn = conn.as_u64(), "connection closed");
                    self.unauthenticated_closed(conn, error.as_ref());
                    self.forget_client(ConnectionId(conn.as_u64()));
                }
            }
            Event::Disk { completion, .. } if completion.token == health::TOKEN => {
                self.probe_completed(&completion.result);
                // The device has just responded, so this does not block on a hung one.
                if let Ok(size) = self.reactor.measure_disk(self.disk) {
                    self.engine.store_mut().set_disk_bytes(size);
                }
            }
            Event::Disk { completion, .. } => {
                self.probe.watchdog.completed(completion.token);
                self.writes.completed(completion.token);
                self.step(EngineEvent::Disk(completion));
            }
            Event::Sent { .. } | Event::Released { .. } | Event::Woken => {}
        }
    }

    fn on_received(&mut self, conn: ConnId) {
        if let Some(&peer) = self.peer_of.get(&conn) {
            return self.on_peer_received(conn, peer);
        }
        if !self.unauthenticated.is_empty() && self.reject_unauthorized(conn) {
            return;
        }
        let id = ConnectionId(conn.as_u64());
        let mut foreseen = 0;
        while self.clients.get(&id).is_some_and(|client| !client.paused) {
            if self.awaits_frame(conn) {
                return self.limit_first_frame(conn);
            }
            if foreseen == 0 {
                foreseen = self.look_ahead(conn);
            }
            foreseen = foreseen.saturating_sub(1);
            match decode(self.reactor.input(conn), Direction::Requests) {
                Ok(Some(Decoded::Request(request))) => {
                    self.step(EngineEvent::Request { conn: id, request });
                }
                Ok(None) => return,
                Ok(Some(Decoded::Reply(_))) => {
                    return self.refuse(conn, "received a reply instead of a request");
                }
                Err(error) => return self.refuse(conn, &error.to_string()),
            }
        }
    }

    /// Tells the store of the reads that come next on a connection; how many they are.
    fn look_ahead(&mut self, conn: ConnId) -> usize {
        let input = self.reactor.input(conn);
        if input.len() < 2 * HEADER_LEN {
            // A read that comes alone has nothing to be fetched beside.
            return 0;
        }
        let reads = peek_reads(input).take(Store::LOOKAHEAD_READS);
        let reads: SmallVec<[_; Store::LOOKAHEAD_READS]> = reads.collect();
        self.engine.store().look_ahead(&reads);
        reads.len()
    }

    /// Whether a frame is there in part; then the rest will arrive in one piece with it, uncopied.
    fn awaits_frame(&mut self, conn: ConnId) -> bool {
        let input = self.reactor.input(conn);
        match frame_length(input) {
            Some(length) if input.len() < length.total => {
                let (total, payload_at) = (length.total, length.payload_at);
                self.reactor.reserve_aligned(conn, total, payload_at);
                true
            }
            _ => false,
        }
    }

    fn refuse(&mut self, conn: ConnId, reason: &str) {
        let reason = self.speaks_tls(conn).unwrap_or(reason);
        tracing::warn!(
            reason,
            conn = conn.as_u64(),
            "closing a connection that violates the data protocol"
        );
        self.reactor.close(conn);
        self.forget_client(ConnectionId(conn.as_u64()));
    }

    fn take_control(&mut self, control: &Receiver<Control>) {
        self.poll_health();
        loop {
            match control.try_recv() {
                Ok(Control { request, answer }) => {
                    if request == AdminRequest::Stop {
                        for listener in self.listeners.drain(..) {
                            self.reactor.close_listener(listener);
                        }
                    }
                    self.admin_next += 1;
                    let tag = self.admin_next;
                    self.waiting.insert(tag, answer);
                    self.step(EngineEvent::Admin { tag, request });
                }
                Err(TryRecvError::Empty) => return,
                Err(TryRecvError::Disconnected) => {
                    // The daemon dropped its handle: the process is ending.
                    self.stopped = true;
                    return;
                }
            }
        }
    }

    fn step(&mut self, event: EngineEvent) {
        let mut commands = std::mem::take(&mut self.commands);
        self.engine.step(self.now, event, &mut commands);
        for command in commands.drain(..) {
            self.execute(command);
        }
        self.commands = commands;
    }

    fn execute(&mut self, command: EngineCommand) {
        match command {
            EngineCommand::Reply {
                conn,
                reply,
                window,
            } => {
                if let Some(client) = self.clients.get(&conn) {
                    let conn = client.conn;
                    let data = encode_reply_head(&reply, &mut self.head);
                    window.stamp(&mut self.head);
                    self.reactor.send_frame(conn, &self.head, data);
                }
            }
            EngineCommand::Close { conn } => {
                if let Some(client) = self.clients.remove(&conn) {
                    self.reactor.close_after_send(client.conn);
                    self.follow_ups.push_back(EngineEvent::ConnClosed { conn });
                }
            }
            EngineCommand::Pause { conn } => {
                if let Some(client) = self.clients.get_mut(&conn) {
                    client.paused = true;
                    self.reactor.pause_receive(client.conn);
                }
            }
            EngineCommand::Resume { conn } => {
                if let Some(client) = self.clients.get_mut(&conn) {
                    client.paused = false;
                    self.reactor.resume_receive(client.conn);
                }
            }
            EngineCommand::PeerConnect { peer, address } => self.connect(peer, &address),
            EngineCommand::PeerSend { peer, request } => {
                if let Some(&conn) = self.peers.get(&peer) {
                    let data = encode_request_head(&request, &mut self.head);
                    self.reactor.send_frame(conn, &self.head, data);
                }
            }
            EngineCommand::PeerClose { peer } => {
                if let Some(&conn) = self.peers.get(&peer) {
                    self.forget_source(conn, peer);
                    self.reactor.close(conn);
                }
            }
            EngineCommand::Disk(command) => {
                self.writes.submitted(&command);
                match self.reactor.disk_cached(self.disk, command) {
                    // Within the same round: its answer leaves with the others.
                    Ok(completion) => {
                        self.writes.completed(completion.token);
                        self.follow_ups.push_back(EngineEvent::Disk(completion));
                    }
                    Err(command) => {
                        self.probe.watchdog.submitted(&command);
                        self.reactor.disk(self.disk, command);
                    }
                }
            }
            EngineCommand::Admin { tag, mut reply } => {
                if let AdminReply::Status(status) = &mut reply {
                    status.hung = self.probe.watchdog.is_hung();
                    let shortage = self.engine.store().cache_shortage();
                    self.cache_shortage.send_replace(shortage);
                }
                if let Some(answer) = self.waiting.remove(&tag) {
                    // Whoever asked may have given up.
                    let _ = answer.send(reply);
                }
            }
            EngineCommand::Ready(identity) => self.serve(identity),
            EngineCommand::Failed { message } => {
                self.record_failure();
                self.fail(message);
            }
            EngineCommand::Stopped => {
                self.publish.send_if_modified(|state| {
                    let clean = !matches!(state, DiskState::Failed { .. });
                    if clean {
                        *state = DiskState::Stopped;
                    }
                    clean
                });
                self.stopped = true;
            }
        }
    }

    fn serve(&mut self, identity: StoreIdentity) {
        let any = SocketAddr::new(self.listen.ip(), 0);
        let listening = self.reactor.listen_tcp(self.listen).or_else(|error| {
            if self.listen.port() == 0 {
                return Err(error);
            }
            tracing::warn!(address = %self.listen, %error, "cannot listen on the disk's port; using another port");
            self.reactor.listen_tcp(any)
        });
        match listening {
            Ok((listener, address)) => {
                self.listeners.push(listener);
                self.secure_listener = self.data_tls.then_some(listener);
                self.serve_locally(identity.disk);
                tracing::info!(disk = %identity.disk, path = %self.path.display(), %address,
                    incarnation = identity.incarnation.0, new_incarnation = identity.incarnation_changed,
                    bad_blocks = identity.bad_blocks, "serving a disk");
                self.publish
                    .send_replace(DiskState::Serving { identity, address });
            }
            Err(error) => self.fail(format!("cannot listen on {}: {error}", self.listen)),
        }
    }

    /// Clients on this machine get a unix socket; they can do without.
    fn serve_locally(&mut self, disk: DiskId) {
        let Some(directory) = &self.local_sockets else {
            return;
        };
        let socket = directory.join(format!("{disk}.sock"));
        let listening = std::fs::create_dir_all(directory)
            .and_then(|()| self.reactor.listen_unix(&socket))
            .and_then(|listener| {
                self.listeners.push(listener);
                // Whoever may open it may do what a client may do.
                std::fs::set_permissions(&socket, std::fs::Permissions::from_mode(0o600))
            });
        if let Err(error) = listening {
            tracing::warn!(path = %socket.display(), %error,
                "cannot serve a disk on a unix socket; clients use TCP");
        }
    }

    /// Replies that tell of the failure leave with the next wait, after this.
    fn record_failure(&self) {
        boot::record_failure_or_log(&self.path, self.failure_note.as_deref());
    }

    fn fail(&mut self, message: String) {
        let remedy = match is_out_of_space(&message) {
            true => "free space in the storage below it, and it is reopened",
            false => "it is reopened once it works again, or else replace it",
        };
        tracing::error!(path = %self.path.display(), message,
            "disk failed and is not served; {remedy}");
        self.publish.send_modify(|state| {
            let served = match state {
                DiskState::Serving { identity, address } => Some((*identity, *address)),
                _ => None,
            };
            *state = DiskState::Failed { message, served };
        });
    }

    /// Lets the last replies leave.
    fn drain_replies(&mut self) {
        let end = self.reactor.now().after(DRAIN_TIMEOUT);
        let mut events = Vec::new();
        while self.clients.values().any(|c| !self.reactor.is_sent(c.conn))
            && self.reactor.now() < end
        {
            if self.reactor.wait(Some(end), &mut events).is_err() {
                return;
            }
            events.clear();
        }
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::path::Path;

    use ashlar_proto::ids::Incarnation;

    use super::*;
    use crate::disk_file::{self, FormatRequest};

    /// A disk's thread, and how it was opened. It goes on by turns.
    pub(super) fn opened(config: DiskThreadConfig) -> (DiskThread, DiskState) {
        let (publish, state) = watch::channel(DiskState::Opening);
        let mut thread = DiskThread::prepare(config, publish).unwrap();
        thread.end_round();
        while *state.borrow() == DiskState::Opening {
            turn(&mut thread);
        }
        let state = state.borrow().clone();
        (thread, state)
    }

    /// Waits for something to happen, and handles it.
    pub(super) fn turn(thread: &mut DiskThread) {
        let mut events = Vec::new();
        thread.reactor.wait(None, &mut events).unwrap();
        for event in events {
            thread.on_event(event);
            thread.follow_up();
        }
        thread.end_round();
    }

    /// Opens a disk, lets it fail if that is wanted, and ends as a killed process does.
    fn live(path: &Path, failing: bool) -> Incarnation {
        let (mut thread, _) = opened(DiskThreadConfig {
            failure_note: Some(path.with_extension("failed")),
            ..DiskThreadConfig::unserved(path)
        });
        if failing {
            let message = "input/output error".to_owned();
            thread.execute(EngineCommand::Failed { message });
        }
        thread.engine.identity().unwrap().incarnation
    }

    pub(super) fn formatted(dir: &Path) -> PathBuf {
        let path = dir.join("disk");
        let request = FormatRequest {
            size_bytes: Some(64 << 20),
            ..FormatRequest::default()
        };
        disk_file::format(&path, &request).unwrap();
        path
    }

    #[test]
    fn a_disk_that_failed_may_have_lost_writes_although_the_kernel_is_the_same() {
        let dir = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        let path = formatted(dir.path());
        let first = live(&path, false);
        assert_eq!(live(&path, true), first, "only the process had died");
        let second = live(&path, false);
        assert_ne!(second, first);
        assert_eq!(live(&path, false), second);
    }

    #[tokio::test]
    async fn who_lists_the_replicas_of_a_disk_that_failed_does_not_hide_it() {
        let dir = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        let path = formatted(dir.path());
        let first = live(&path, true);
        crate::tools::replica_list::replicas(&path).await.unwrap();
        assert_ne!(live(&path, false), first);
    }
}
