//! Request routing: runs a handler on the leader, with authorization, auditing and retries.
//!
//! Invariants:
//! - A follower forwards a request unchanged. A forwarded request is never forwarded again.
//! - Only [`route`] and [`TypedCall`] are compiled once per RPC. Keep them small: the rest works on
//!   `dyn Call`.

use std::error::Error as _;
use std::future::Future;
use std::time::{Duration, Instant};

use ashlar_platform::telemetry::{self, Parent};
use ashlar_proto::rpc::metadata as pb;
use futures::future::BoxFuture;
use prost::Message;
use tokio::sync::watch;
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};
use tracing::{Instrument as _, Span};

use super::auth::audit::AuditRecord;
use super::auth::authorize::check_actor;
use super::auth::origin::Origin;
use super::auth::request_scope::{Scope, Scoped};
use super::forward::forward;
use crate::consensus::fault::Fault;
use crate::consensus::role::Role;
use crate::context::Context;
use crate::raft::types::MemberId;

/// Total time for routing a request, including elections.
const ROUTE_TIMEOUT: Duration = Duration::from_secs(6);

/// Default timeout of one forwarding attempt.
pub(crate) const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);

/// Pause between attempts.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Serves a request on the leader.
pub type Handler<Req, Rep> = for<'a> fn(&'a Context, Req) -> BoxFuture<'a, Result<Rep, Fault>>;

/// Runs `handler` if this member leads, and otherwise forwards the request. Waits for elections.
/// `timeout` bounds each forwarding attempt.
pub async fn route<Req, Rep>(
    cx: &Context,
    timeout: Duration,
    request: Request<Req>,
    handler: Handler<Req, Rep>,
) -> Result<Rep, Status>
where
    Req: Message + Clone + Scoped,
    Rep: Message + Default,
{
    let (metadata, extensions, request) = request.into_parts();
    let head = Request::from_parts(metadata, extensions, ());
    let mut call = TypedCall {
        request,
        handler,
        reply: Rep::default(),
    };
    dispatch(cx, timeout, &head, &mut call).await?;
    Ok(call.reply)
}

/// A call with its message types erased. A successful attempt stores the reply in the call.
pub trait Call: Send {
    /// The full name of the RPC.
    fn method(&self) -> &'static str;
    fn scope(&self) -> Scope<'_>;
    /// Makes one attempt on this member.
    fn execute<'a>(&'a mut self, cx: &'a Context) -> BoxFuture<'a, Result<(), Fault>>;
    /// Makes one attempt on the leader.
    fn forward(
        &mut self,
        leader: Channel,
        metadata: MetadataMap,
    ) -> BoxFuture<'_, Result<(), Status>>;
}

struct TypedCall<Req, Rep> {
    request: Req,
    handler: Handler<Req, Rep>,
    reply: Rep,
}

impl<Req: Message + Clone + Scoped, Rep: Message + Default> Call for TypedCall<Req, Rep> {
    fn method(&self) -> &'static str {
        Req::METHOD
    }

    fn scope(&self) -> Scope<'_> {
        self.request.scope()
    }

    fn execute<'a>(&'a mut self, cx: &'a Context) -> BoxFuture<'a, Result<(), Fault>> {
        Box::pin(async move {
            self.reply = (self.handler)(cx, self.request.clone()).await?;
            Ok(())
        })
    }

    fn forward(
        &mut self,
        leader: Channel,
        metadata: MetadataMap,
    ) -> BoxFuture<'_, Result<(), Status>> {
        Box::pin(async move {
            let request = self.request.encode_to_vec().into();
            let reply = forward(leader, Req::METHOD, metadata, request).await?;
            self.reply = Rep::decode(reply).map_err(undecodable)?;
            Ok(())
        })
    }
}

fn undecodable(error: prost::DecodeError) -> Status {
    Status::internal(error.to_string())
}

/// Routes, traces and audits a call. `head` is the request without its message.
pub async fn dispatch(
    cx: &Context,
    timeout: Duration,
    head: &Request<()>,
    call: &mut dyn Call,
) -> Result<(), Status> {
    let origin = Origin::of(head);
    let parent = Parent::of(head.metadata());
    let record = AuditRecord::begin(cx, &origin, call.method(), &call.scope());
    let span = record.as_ref().map_or_else(Span::none, |r| r.span(&parent));
    let (result, is_local) = match retry(cx, timeout, &origin, call)
        .instrument(span.clone())
        .await
    {
        Completed::Locally(result) => (result, true),
        Completed::OnLeader(result) => (result, false),
    };
    if let Err(status) = &result {
        telemetry::failed(&span, status.message());
    }
    if let Some(record) = record {
        record.end(is_local.then_some(result.as_ref().copied()));
    }
    result
}

/// Where the result of a call came from. That member writes the audit record.
enum Completed {
    Locally(Result<(), Status>),
    OnLeader(Result<(), Status>),
}

async fn retry(cx: &Context, timeout: Duration, origin: &Origin, call: &mut dyn Call) -> Completed {
    let deadline = Instant::now() + ROUTE_TIMEOUT.max(timeout);
    let mut role = cx.consensus.watch_role();
    let mut last =
        Status::unavailable("no leader: a majority of the metadata members must be up; try again");
    loop {
        let leader = role.borrow_and_update().leader.clone();
        match leader {
            Some((id, _)) if id == cx.consensus.id() => {
                let served = match check_actor(cx, origin, &call.scope()).await {
                    Ok(()) => call.execute(cx).await,
                    Err(fault) => Err(fault),
                };
                match served {
                    Ok(()) => return Completed::Locally(Ok(())),
                    Err(Fault::Status(status)) if status.code() != Code::Unavailable => {
                        return Completed::Locally(Err(*status));
                    }
                    Err(Fault::Status(status)) => last = *status,
                    Err(Fault::NotLeader) => {}
                }
            }
            Some((id, address)) if !origin.forwarded => {
                let mut metadata = MetadataMap::new();
                origin.forward(&mut metadata);
                Parent::current().put(&mut metadata);
                let leader = match cx.peers.channel(&address) {
                    Ok(leader) => leader,
                    Err(status) => return Completed::Locally(Err(status)),
                };
                let attempt = tokio::time::timeout(timeout, call.forward(leader, metadata));
                last = match while_leader(id, &mut role, attempt).await {
                    // A source comes from a broken connection, not from the leader.
                    Some(Ok(Err(status))) if status.source().is_some() => {
                        let why = status.message();
                        Status::unavailable(format!(
                            "the leader, member {id} at {address}, is unreachable: {why}"
                        ))
                    }
                    Some(Ok(Err(status))) if is_retryable(&status) => {
                        Status::unavailable(status.message().to_owned())
                    }
                    Some(Ok(result)) => return Completed::OnLeader(result),
                    Some(Err(_)) | None => {
                        Status::unavailable("the leader did not respond; try again")
                    }
                };
            }
            _ => {}
        }
        if origin.forwarded || Instant::now() >= deadline || role.borrow().stopping {
            return Completed::Locally(Err(last));
        }
        // A leader change ends the pause early.
        let _ = tokio::time::timeout(RETRY_PAUSE, role.changed()).await;
    }
}

/// UNAUTHENTICATED is about this member's certificate or the leader's clock, not about the caller.
fn is_retryable(status: &Status) -> bool {
    matches!(status.code(), Code::Unavailable | Code::Unauthenticated)
}

/// The leader's view of the cluster, after a quorum has confirmed its leadership.
pub async fn confirmed_cluster(
    cx: &Context,
    request: Request<pb::GetClusterRequest>,
) -> Result<pb::Cluster, Status> {
    route(cx, ATTEMPT_TIMEOUT, request, |cx, _| {
        Box::pin(async move {
            cx.consensus.linearize().await?;
            Ok(cx.consensus.cluster())
        })
    })
    .await
}

/// Returns when this member has applied everything that was committed before the call.
pub(crate) async fn catch_up(cx: &Context) -> Result<(), Status> {
    let confirmed = confirmed_cluster(cx, Request::new(pb::GetClusterRequest {})).await?;
    cx.consensus
        .raft()
        .wait(Some(ATTEMPT_TIMEOUT))
        .applied_index_at_least(Some(confirmed.last_applied), "catch up")
        .await
        .map_err(|_| {
            Status::unavailable("this member lags behind the leader; try another member")
        })?;
    Ok(())
}

/// Awaits a response, or returns `None` once `leader` is replaced. An unreachable leader would
/// never respond, and its successor knows which commands were committed.
async fn while_leader<T>(
    leader: MemberId,
    role: &mut watch::Receiver<Role>,
    answer: impl Future<Output = T>,
) -> Option<T> {
    let leads = |role: &Role| role.leader.as_ref().is_some_and(|(id, _)| *id == leader);
    tokio::select! {
        biased;
        answer = answer => Some(answer),
        _ = role.wait_for(|role| !leads(role)) => None,
    }
}
