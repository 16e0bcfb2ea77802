//! The receiving side of Raft messages: the gRPC service of `raft.proto`.
//!
//! Invariants:
//! - A message of another cluster, for another member, or of another version is refused before openraft sees it.
//! - A member that may have forgotten what it promised hears none at all ([`Admission`]).
//! - A member that is recovering lost entries accepts a leader's log, but takes no part in elections.
//! - A heartbeat does not wait for a slow disk, so that the leader keeps its lease and serves reads.

use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ashlar_proto::ids::ClusterId;
use ashlar_proto::rpc::raft as pb;
use ashlar_proto::rpc::raft::snapshot_part::Part;
use openraft::EntryPayload;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, TransferLeaderRequest};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tonic::{Request, Response, Status, Streaming};

use super::codec::{self, CODEC_VERSION};
use super::network::{Addressed, Ballot, SnapshotHeader};
use super::snapshot_file::{SnapshotDirectory, SnapshotHandle};
use super::state_machine::Shared;
use super::timers::Contact;
use super::types::{MemberId, Raft, TypeConfig};
use super::vitals::Vitals;

type Snapshot = openraft::type_config::alias::SnapshotOf<TypeConfig, SnapshotHandle>;

/// Longest snapshot that is accepted.
const SNAPSHOT_BYTES_MAX: u64 = 4 << 30;
/// A message waits so long for a member that is about to take part: shorter than whoever sent it.
const ADMISSION_PATIENCE: Duration = Duration::from_millis(300);
/// A heartbeat waits this long for openraft, which responds only once all earlier entries are synced.
const HEARTBEAT_PATIENCE: Duration = Duration::from_millis(100);

/// Whether this member takes part in decisions (`rpc::admission` finds out).
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Admission {
    /// It asks the others whether it had more data than it has.
    Asking,
    /// It does.
    Admitted,
    /// It never will; the reason is for people.
    Refused(String),
}

/// See the module.
pub struct RaftServer {
    id: MemberId,
    raft: Raft,
    shared: Shared,
    directory: SnapshotDirectory,
    admission: watch::Receiver<Admission>,
    contact: Arc<Contact>,
    /// `None`: nothing is known about the log, so every heartbeat waits for it.
    vitals: Option<Arc<Vitals>>,
}

impl RaftServer {
    /// Serves a member, and notes when it heard a leader.
    pub fn new(
        id: MemberId,
        raft: Raft,
        shared: Shared,
        directory: SnapshotDirectory,
        admission: watch::Receiver<Admission>,
        contact: Arc<Contact>,
    ) -> Self {
        Self {
            id,
            raft,
            shared,
            directory,
            admission,
            contact,
            vitals: None,
        }
    }

    /// `vitals` must be those of the member's log store.
    pub(crate) fn with_vitals(self, vitals: Arc<Vitals>) -> Self {
        let vitals = Some(vitals);
        Self { vitals, ..self }
    }

    /// Returns once this member takes part in elections.
    async fn may_vote(&self) -> Result<(), Status> {
        self.admitted().await?;
        match self.vitals.as_ref().and_then(|vitals| vitals.damage()) {
            None => Ok(()),
            Some(damage) => Err(Status::unavailable(format!(
                "member {} does not vote until it has recovered: {damage}",
                self.id
            ))),
        }
    }

    async fn append(
        &self,
        message: AppendEntriesRequest<TypeConfig>,
    ) -> Result<AppendEntriesResponse<TypeConfig>, Status> {
        let (vote, previous) = (message.vote, message.prev_log_id);
        let last = message.entries.last().map(|entry| entry.log_id);
        let mut append = pin!(self.raft.append_entries(message));
        let Some(vitals) = &self.vitals else {
            return append.await.map_err(stopped);
        };
        vitals.hear_leader(&vote);
        let answer = match tokio::time::timeout(HEARTBEAT_PATIENCE, &mut append).await {
            Ok(answer) => answer,
            // openraft still processes the heartbeat.
            Err(_) if last.is_none() && vitals.may_acknowledge(&vote, previous) => {
                return Ok(AppendEntriesResponse::Success);
            }
            Err(_) => append.await,
        };
        let answer = answer.map_err(stopped)?;
        if answer.is_success() {
            vitals.acknowledge(&vote, last.or(previous));
        }
        Ok(answer)
    }

    /// Returns once this member takes part.
    async fn admitted(&self) -> Result<(), Status> {
        let mut admission = self.admission.clone();
        let known = admission.wait_for(|a| *a != Admission::Asking);
        let known = tokio::time::timeout(ADMISSION_PATIENCE, known).await;
        match known.is_ok_and(|a| a.is_ok_and(|a| *a == Admission::Admitted)) {
            true => Ok(()),
            false => Err(Status::unavailable(format!(
                "member {} has not been admitted to the cluster",
                self.id
            ))),
        }
    }

    fn open<T: DeserializeOwned>(&self, envelope: &pb::Envelope) -> Result<T, Status> {
        if envelope.version != u32::from(CODEC_VERSION) {
            return Err(Status::failed_precondition(format!(
                "Raft message has version {}, but this member supports {CODEC_VERSION}",
                envelope.version
            )));
        }
        let Addressed { to, message } = codec::decode(&envelope.payload)
            .map_err(|e| Status::invalid_argument(e.to_string()))?;
        self.check_receiver(&envelope.cluster_id, to)?;
        Ok(message)
    }

    fn check_receiver(&self, cluster: &[u8], to: MemberId) -> Result<(), Status> {
        let theirs = ClusterId::from_slice(cluster).unwrap_or_default();
        let ours = self.shared.state().cluster();
        if !theirs.is_nil() && !ours.is_nil() && theirs != ours {
            return Err(Status::failed_precondition(format!(
                "this member belongs to cluster {ours}, not {theirs}"
            )));
        }
        if to != self.id {
            return Err(Status::failed_precondition(format!(
                "this is member {}, not {to}",
                self.id
            )));
        }
        Ok(())
    }

    fn seal<T: Serialize>(&self, message: &T) -> Result<Response<pb::Envelope>, Status> {
        let payload = codec::encode(message).map_err(|e| Status::internal(e.to_string()))?;
        let cluster_id = self.shared.state().cluster().to_vec();
        Ok(Response::new(pb::Envelope {
            version: u32::from(CODEC_VERSION),
            cluster_id,
            payload,
        }))
    }
}

fn stopped(error: impl std::fmt::Display) -> Status {
    Status::unavailable(format!("raft has stopped: {error}"))
}

#[tonic::async_trait]
impl pb::raft_server::Raft for RaftServer {
    async fn append_entries(
        &self,
        request: Request<pb::Envelope>,
    ) -> Result<Response<pb::Envelope>, Status> {
        self.admitted().await?;
        let arrived = Instant::now();
        let message: AppendEntriesRequest<TypeConfig> = self.open(request.get_ref())?;
        for entry in &message.entries {
            if let EntryPayload::Normal(command) = &entry.payload {
                self.shared.announce(&command.operation);
            }
        }
        let answer = self.append(message).await?;
        // Whoever has a successor is no leader.
        if !matches!(answer, AppendEntriesResponse::HigherVote(_)) {
            self.contact.hear(arrived);
        }
        self.seal(&answer)
    }

    async fn vote(&self, request: Request<pb::Envelope>) -> Result<Response<pb::Envelope>, Status> {
        self.may_vote().await?;
        let answer = match self.open(request.get_ref())? {
            Ballot::Vote(ballot) => self.raft.vote(ballot).await.map_err(stopped)?,
            Ballot::PreVote(ballot) => self.raft.pre_vote(ballot).await.map_err(stopped)?,
        };
        self.seal(&answer)
    }

    async fn transfer_leader(
        &self,
        request: Request<pb::Envelope>,
    ) -> Result<Response<pb::Envelope>, Status> {
        self.may_vote().await?;
        let message: TransferLeaderRequest<TypeConfig> = self.open(request.get_ref())?;
        let answer = self
            .raft
            .handle_transfer_leader(message)
            .await
            .map_err(stopped)?;
        self.seal(&answer)
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<pb::SnapshotPart>>,
    ) -> Result<Response<pb::Envelope>, Status> {
        self.admitted().await?;
        let mut parts = request.into_inner();
        let Some(Part::Header(envelope)) = parts.message().await?.and_then(|p| p.part) else {
            return Err(Status::invalid_argument(
                "the snapshot stream does not start with a header",
            ));
        };
        let header: SnapshotHeader = self.open(&envelope)?;
        if header.length > SNAPSHOT_BYTES_MAX {
            return Err(Status::invalid_argument(format!(
                "the snapshot exceeds {SNAPSHOT_BYTES_MAX} bytes"
            )));
        }
        let io = |e: std::io::Error| Status::internal(format!("cannot store the snapshot: {e}"));
        let mut incoming = self.directory.receive().map_err(io)?;
        let mut length = 0_u64;
        while let Some(part) = parts.message().await? {
            let Some(Part::Data(bytes)) = part.part else {
                return Err(Status::invalid_argument(
                    "the snapshot stream has a second header",
                ));
            };
            length += bytes.len() as u64;
            if length > header.length {
                break;
            }
            incoming.write(&bytes).map_err(io)?;
        }
        if length != header.length {
            return Err(Status::data_loss(
                "the snapshot's length does not match its header",
            ));
        }
        let snapshot = Snapshot {
            meta: header.meta,
            snapshot: incoming.finish(),
        };
        let answer = self
            .raft
            .install_full_snapshot(header.vote, snapshot)
            .await
            .map_err(stopped)?;
        self.seal(&answer)
    }

    async fn probe(
        &self,
        request: Request<pb::ProbeRequest>,
    ) -> Result<Response<pb::ProbeResponse>, Status> {
        let request = request.into_inner();
        self.check_receiver(&request.cluster_id, request.member)?;
        let report = self.vitals.as_ref().map(|vitals| {
            Response::new(pb::ProbeResponse {
                overview: vitals.overview().filter(|_| !request.padding.is_empty()),
                padding: request.padding,
                ..vitals.report()
            })
        });
        report.ok_or_else(|| Status::unimplemented("this member collects no evidence"))
    }

    async fn propose(
        &self,
        _request: Request<pb::Envelope>,
    ) -> Result<Response<pb::Envelope>, Status> {
        // Placement needs the leader's view of the disks: requests are forwarded as they came, not as commands.
        Err(Status::unimplemented(
            "use the metadata service to forward requests",
        ))
    }
}
