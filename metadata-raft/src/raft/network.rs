//! Raft messages to other members, over the gRPC service of `raft.proto`.
//!
//! Invariants: every message names the cluster and the member that it is meant for, so that a reused
//! address cannot mix clusters; snapshots travel on a connection of their own; a connection on which nothing
//! comes back is given up, and the next one goes to where the member's name leads then. So is a connection that reached another member.
//!
//! A member may have moved. Where `--bootstrap` gives another address than the membership records,
//! a message that fails at one of the two sends the next message to the other.

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use ashlar_platform::grpc;
use ashlar_platform::identity::Tls;
use ashlar_proto::rpc::raft as pb;
use openraft::BasicNode;
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tonic::transport::Channel;

use super::codec::{self, CODEC_VERSION, VALUE_BYTES_MAX};
use super::snapshot_file::SnapshotHandle;
use super::state_machine::Shared;
use super::types::{MemberId, SnapshotMeta, TypeConfig, Vote};
use super::vitals::{STALL, Vitals};

type Client = pb::raft_client::RaftClient<Channel>;
type Snapshot = openraft::type_config::alias::SnapshotOf<TypeConfig, SnapshotHandle>;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// After so long without a word a connection is probed, and so long it has to answer. A member whose node fell silent may be back under another
/// address, and TCP would go on with the former one for a quarter of an hour. The answer may come after what waits to be sent.
const SILENCE: Duration = Duration::from_secs(5);
/// Entries may travel as slowly as this, and be written as slowly; so may a snapshot that has arrived.
const BYTES_PER_SECOND_MIN: u32 = 1024 * 1024;
/// Bytes of one part of a snapshot.
const PART_BYTES: usize = 512 * 1024;
/// Parts that wait for the connection.
const PARTS_QUEUE: usize = 4;

/// What precedes every message.
#[derive(Serialize, Deserialize)]
pub struct Addressed<T> {
    /// The member that it is meant for.
    pub to: MemberId,
    /// The message.
    pub message: T,
}

/// Both kinds of vote request share a procedure.
#[derive(Serialize, Deserialize)]
pub enum Ballot {
    /// Would you vote for me?
    PreVote(VoteRequest<TypeConfig>),
    /// Vote for me.
    Vote(VoteRequest<TypeConfig>),
}

/// What precedes the bytes of a snapshot.
#[derive(Serialize, Deserialize)]
pub struct SnapshotHeader {
    /// The leader's vote.
    pub vote: Vote,
    /// What the snapshot covers.
    pub meta: SnapshotMeta,
    /// Its length in bytes.
    pub length: u64,
}

/// A lazily connected channel to a member.
pub fn channel(address: &str, tls: Option<&Arc<Tls>>) -> Result<Channel, tonic::transport::Error> {
    grpc::member_channel(address, tls, CONNECT_TIMEOUT, SILENCE)
}

/// Makes connections.
#[derive(Clone)]
pub struct NetworkFactory {
    shared: Shared,
    tls: Option<Arc<Tls>>,
    configured: BTreeMap<MemberId, String>,
    failed: FailedAddresses,
    votes: PendingVotes,
    vitals: Arc<Vitals>,
}

/// The members that have not yet responded to a vote request.
#[derive(Clone, Default)]
struct PendingVotes(Arc<Mutex<BTreeMap<MemberId, Weak<()>>>>);

impl PendingVotes {
    /// The vote is pending until the result is dropped.
    fn begin(&self, member: MemberId) -> Arc<()> {
        let pending = Arc::new(());
        let mut votes = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        votes.insert(member, Arc::downgrade(&pending));
        pending
    }

    fn contains(&self, member: MemberId) -> bool {
        let votes = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        votes.get(&member).is_some_and(|v| v.strong_count() > 0)
    }
}

/// For each member, the address at which a message failed last. All connections to a member share
/// it, because openraft makes a new one for each vote.
#[derive(Clone, Default)]
struct FailedAddresses(Arc<Mutex<BTreeMap<MemberId, String>>>);

impl FailedAddresses {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<MemberId, String>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl NetworkFactory {
    /// Names the cluster of the state in its messages.
    pub fn new(shared: Shared, tls: Option<Arc<Tls>>) -> Self {
        Self {
            shared,
            tls,
            configured: BTreeMap::new(),
            failed: FailedAddresses::default(),
            votes: PendingVotes::default(),
            vitals: Arc::default(),
        }
    }

    /// Sends no entries or heartbeats while `vitals` is muted.
    pub(crate) fn with_vitals(self, vitals: Arc<Vitals>) -> Self {
        Self { vitals, ..self }
    }

    /// Also tries these addresses for members that do not respond at their recorded ones.
    pub fn with_configured_addresses(self, configured: BTreeMap<MemberId, String>) -> Self {
        Self { configured, ..self }
    }

    fn route(&self, target: MemberId, address: &str) -> Option<Route> {
        let client = client(address, self.tls.as_ref()).inspect_err(|error| {
            tracing::error!(member = target, address, %error, "member has no usable address");
        });
        Some(Route {
            address: address.to_owned(),
            tls: self.tls.clone(),
            client: Mutex::new(client.ok()?),
        })
    }
}

impl RaftNetworkFactory<TypeConfig> for NetworkFactory {
    type Network = Peer;

    async fn new_client(&mut self, target: MemberId, node: &BasicNode) -> Peer {
        let configured = self.configured.get(&target).filter(|a| **a != node.addr);
        let addresses = std::iter::once(&node.addr).chain(configured);
        Peer {
            target,
            routes: addresses.filter_map(|a| self.route(target, a)).collect(),
            failed: self.failed.clone(),
            votes: self.votes.clone(),
            vitals: self.vitals.clone(),
            shared: self.shared.clone(),
        }
    }
}

/// A connection to one member.
pub struct Peer {
    target: MemberId,
    /// The recorded address, then the configured one if that differs.
    routes: Vec<Route>,
    failed: FailedAddresses,
    votes: PendingVotes,
    vitals: Arc<Vitals>,
    shared: Shared,
}

struct Route {
    address: String,
    tls: Option<Arc<Tls>>,
    client: Mutex<Client>,
}

impl Route {
    fn client(&self) -> MutexGuard<'_, Client> {
        self.client.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// After a refusal by the wrong receiver, the next message resolves the name again.
    fn note(&self, status: &tonic::Status) {
        if status.code() == tonic::Code::FailedPrecondition
            && let Ok(fresh) = client(&self.address, self.tls.as_ref())
        {
            *self.client() = fresh;
        }
    }
}

fn client(address: &str, tls: Option<&Arc<Tls>>) -> Result<Client, tonic::transport::Error> {
    Ok(Client::new(channel(address, tls)?)
        .max_decoding_message_size(VALUE_BYTES_MAX)
        .max_encoding_message_size(VALUE_BYTES_MAX))
}

fn unreachable(error: impl ToString) -> RPCError<TypeConfig> {
    RPCError::Unreachable(Unreachable::from_string(error))
}

fn network(error: impl ToString) -> RPCError<TypeConfig> {
    RPCError::Network(NetworkError::from_string(error))
}

fn failed(status: &tonic::Status) -> RPCError<TypeConfig> {
    match status.code() {
        tonic::Code::Unavailable | tonic::Code::FailedPrecondition => unreachable(status),
        _ => network(status),
    }
}

/// A message in flight. It has failed if it is dropped before its reply: openraft's own deadline
/// may end a call to an address that drops packets.
struct Attempt<'a> {
    peer: &'a Peer,
    route: &'a Route,
    succeeded: bool,
}

impl Drop for Attempt<'_> {
    fn drop(&mut self) {
        if !self.succeeded {
            let address = self.route.address.clone();
            self.peer.failed.lock().insert(self.peer.target, address);
        }
    }
}

impl Peer {
    /// The route for the next message: the first that did not fail last.
    fn route(&self) -> Result<&Route, RPCError<TypeConfig>> {
        #[cfg(test)]
        if self.vitals.is_cut_off(self.target) {
            return Err(unreachable("cut off"));
        }
        let failed = self.failed.lock();
        let mut routes = self.routes.iter();
        let route = routes.find(|route| failed.get(&self.target) != Some(&route.address));
        let route = route.or(self.routes.first());
        route.ok_or_else(|| unreachable("no usable address"))
    }

    /// One call with a deadline.
    async fn call<T, F>(
        &self,
        patience: Duration,
        send: impl FnOnce(Client) -> F,
    ) -> Result<T, RPCError<TypeConfig>>
    where
        T: DeserializeOwned,
        F: Future<Output = Result<tonic::Response<pb::Envelope>, tonic::Status>>,
    {
        let route = self.route()?;
        let mut attempt = Attempt {
            peer: self,
            route,
            succeeded: false,
        };
        let sent = send(route.client().clone());
        let sent = async { sent.await.inspect_err(|status| route.note(status)) };
        let reply = within(patience, sent).await;
        attempt.succeeded = reply.is_ok();
        reply
    }

    fn envelope<T: Serialize>(&self, message: T) -> Result<pb::Envelope, RPCError<TypeConfig>> {
        let payload = codec::encode(&Addressed {
            to: self.target,
            message,
        })
        .map_err(network)?;
        let cluster = self.shared.state().cluster();
        Ok(pb::Envelope {
            version: u32::from(CODEC_VERSION),
            cluster_id: cluster.to_vec(),
            payload,
        })
    }

    /// Sends a snapshot, and counts its parts in `moved` as the connection takes them.
    async fn send_snapshot(
        &self,
        vote: Vote,
        snapshot: Snapshot,
        moved: Arc<AtomicU64>,
    ) -> Result<SnapshotResponse<TypeConfig>, RPCError<TypeConfig>> {
        let handle = snapshot.snapshot;
        let header = SnapshotHeader {
            vote,
            meta: snapshot.meta,
            length: handle.length(),
        };
        let header = self.envelope(header)?;
        let (parts, receiver) = tokio::sync::mpsc::channel(PARTS_QUEUE);
        let reading = tokio::task::spawn_blocking(move || {
            let send = |part| {
                parts
                    .blocking_send(pb::SnapshotPart { part: Some(part) })
                    .is_ok()
            };
            if !send(pb::snapshot_part::Part::Header(header)) {
                return Ok(());
            }
            let mut offset = 0;
            while offset < handle.length() {
                let bytes = handle.read_at(offset, PART_BYTES)?;
                offset += bytes.len() as u64;
                if !send(pb::snapshot_part::Part::Data(bytes)) {
                    break;
                }
                moved.fetch_add(1, Ordering::Relaxed);
            }
            Ok::<_, std::io::Error>(())
        });
        let stream = tokio_stream::wrappers::ReceiverStream::new(receiver);
        let mut client = self.route()?.client().clone();
        let reply = client
            .install_snapshot(stream)
            .await
            .map_err(|s| failed(&s))?;
        reading.await.map_err(network)?.map_err(network)?;
        codec::decode(&reply.into_inner().payload).map_err(network)
    }
}

/// Time for so many bytes of entries to arrive and to be answered. openraft gives every call the same, whatever it carries; what cannot be sent in that would
/// be sent again and again, and nothing after it would ever be committed.
fn patience(option: &RPCOption, bytes: u64) -> Duration {
    let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
    option.hard_ttl() + Duration::from_secs(1) * bytes / BYTES_PER_SECOND_MIN
}

/// Waits for a transfer, however long it takes; `None` once nothing has moved for `patience`.
async fn while_moving<T>(
    patience: Duration,
    moved: &AtomicU64,
    transfer: impl Future<Output = T>,
) -> Option<T> {
    let mut transfer = pin!(transfer);
    loop {
        let before = moved.load(Ordering::Relaxed);
        match tokio::time::timeout(patience, transfer.as_mut()).await {
            Ok(done) => return Some(done),
            Err(_) if moved.load(Ordering::Relaxed) == before => return None,
            Err(_) => {}
        }
    }
}

/// The decoded reply of a call, if it comes in time.
async fn within<T>(
    patience: Duration,
    call: impl Future<Output = Result<tonic::Response<pb::Envelope>, tonic::Status>>,
) -> Result<T, RPCError<TypeConfig>>
where
    T: DeserializeOwned,
{
    let reply = tokio::time::timeout(patience, call)
        .await
        .map_err(|_| unreachable("request timed out"))?
        .map_err(|status| failed(&status))?;
    codec::decode(&reply.into_inner().payload).map_err(network)
}

impl RaftNetworkV2<TypeConfig> for Peer {
    type SnapshotData = SnapshotHandle;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<TypeConfig>, RPCError<TypeConfig>> {
        if self.vitals.is_muted() {
            return Err(unreachable("this leader has no quorum, and pauses"));
        }
        // The response waits for the follower's disk. openraft ends a heartbeat sooner by itself.
        let envelope = self.envelope(rpc)?;
        let patience = STALL + patience(&option, envelope.payload.len() as u64);
        let send = |mut c: Client| async move { c.append_entries(envelope).await };
        self.call(patience, send).await
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let envelope = self.envelope(Ballot::Vote(rpc))?;
        let send = |mut c: Client| async move { c.vote(envelope).await };
        let _pending = self.votes.begin(self.target);
        // The response waits for the voter's disk (`runtime`).
        self.call(STALL, send).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        // A new election would discard the vote that a slow disk is still writing.
        if self.votes.contains(self.target) {
            return Err(unreachable("the last vote request is still pending"));
        }
        let envelope = self.envelope(Ballot::PreVote(rpc))?;
        let send = |mut c: Client| async move { c.vote(envelope).await };
        self.call(option.hard_ttl(), send).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        // After the last part nothing moves until all of them were read and made durable there, which takes the longer the more they are.
        let patience = patience(&option, snapshot.snapshot.length());
        let moved = Arc::new(AtomicU64::new(0));
        let transfer = self.send_snapshot(vote, snapshot, moved.clone());
        tokio::select! {
            closed = cancel => Err(StreamingError::Closed(closed)),
            sent = while_moving(patience, &moved, transfer) => match sent {
                Some(Ok(response)) => Ok(response),
                Some(Err(RPCError::Timeout(error))) => Err(StreamingError::Timeout(error)),
                Some(Err(RPCError::Unreachable(error))) => Err(StreamingError::Unreachable(error)),
                Some(Err(RPCError::Network(error))) => Err(StreamingError::Network(error)),
                None => Err(StreamingError::Unreachable(Unreachable::from_string("the snapshot transfer stalled"))),
            },
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        let envelope = self.envelope(request)?;
        let send = |mut c: Client| async move { c.transfer_leader(envelope).await };
        self.call(option.hard_ttl(), send).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_entries_have_the_time_that_they_take() {
        let option = RPCOption::new(Duration::from_millis(300));
        let time = |bytes| patience(&option, bytes).as_millis();
        assert_eq!(time(1024), 300);
        assert_eq!(time(4 * 1024 * 1024), 4300);
        assert_eq!(time(VALUE_BYTES_MAX as u64), 64_300);
    }

    #[tokio::test]
    async fn a_snapshot_has_time_as_long_as_it_moves() {
        let moved = AtomicU64::new(0);
        let slow = async {
            for _ in 0..100 {
                moved.fetch_add(1, Ordering::Relaxed);
                tokio::task::yield_now().await;
            }
        };
        // The time is up at each look.
        let sent = while_moving(Duration::ZERO, &moved, slow).await;
        assert!(sent.is_some());
        let stuck = std::future::pending::<()>();
        let sent = while_moving(Duration::ZERO, &moved, stuck).await;
        assert!(sent.is_none());
    }
}
