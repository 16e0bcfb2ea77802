//! The member's end of the check (I2).

use std::sync::Arc;
use std::task::{Context, Poll};

use ashlar_proto::ids::ClusterId;
use futures::future::BoxFuture;
use tonic::Status;
use tonic::codegen::{Service, http};

use super::{PRODUCT, RESPONSE_HEADER};
use crate::process_mutants::ProcessMutant;

const CHECKED: [&str; 2] = ["/ashlar.metadata.v1.Metadata/", "/ashlar.control.v1."];
/// Calls that are meant for strangers too.
const EXEMPT: [&str; 2] = ["/GetCluster", "/ReportDisks"];

/// What a member knows of its cluster.
#[derive(Clone, Copy, Debug)]
pub struct MemberOf {
    /// `NIL` until it has applied the cluster's first commands.
    pub cluster: ClusterId,
    /// The cluster's feature level.
    pub level: u32,
    /// It is about to get the id of a lost cluster, whose daemons it needs.
    pub awaits_recovery: bool,
}

/// Refuses the calls of other clusters' processes, and names the cluster in every response.
#[derive(Clone)]
pub struct ClusterCheckLayer(pub Arc<dyn Fn() -> MemberOf + Send + Sync>);

/// See [`ClusterCheckLayer`].
#[derive(Clone)]
pub struct ClusterCheck<S> {
    inner: S,
    layer: ClusterCheckLayer,
}

impl<S> tower::Layer<S> for ClusterCheckLayer {
    type Service = ClusterCheck<S>;

    fn layer(&self, inner: S) -> ClusterCheck<S> {
        let layer = self.clone();
        ClusterCheck { inner, layer }
    }
}

impl<S, Q, A> Service<http::Request<Q>> for ClusterCheck<S>
where
    S: Service<http::Request<Q>, Response = http::Response<A>, Future: Send + 'static>,
    A: Default,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<S::Response, S::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<Q>) -> Self::Future {
        let path = request.uri().path();
        if !CHECKED.iter().any(|prefix| path.starts_with(prefix)) {
            return Box::pin(self.inner.call(request));
        }
        let member = (self.layer.0)();
        let served = judge(member, path, request.headers()).map(|()| self.inner.call(request));
        Box::pin(async move {
            let mut response = match served {
                Ok(served) => served.await?,
                Err(status) => status.into_http(),
            };
            if let Ok(value) = format!("{} {}", member.cluster, member.level).parse() {
                response.headers_mut().insert(RESPONSE_HEADER, value);
            }
            Ok(response)
        })
    }
}

fn judge(member: MemberOf, path: &str, headers: &http::HeaderMap) -> Result<(), Status> {
    let agent = headers.get(http::header::USER_AGENT);
    let mut tokens = agent
        .and_then(|a| a.to_str().ok())
        .unwrap_or_default()
        .split(' ');
    let wanted = tokens.find_map(|token| token.strip_prefix(PRODUCT)?.parse::<ClusterId>().ok());
    let Some(wanted) = wanted.filter(|wanted| *wanted != member.cluster) else {
        return Ok(());
    };
    let is_exempt = EXEMPT.iter().any(|method| path.ends_with(method));
    if is_exempt || member.awaits_recovery || ProcessMutant::StrangersAnswer.is_active() {
        return Ok(());
    }
    Err(Status::unavailable(match member.cluster.is_nil() {
        true => "this member has not joined a cluster yet".to_owned(),
        false => format!(
            "this member belongs to cluster {}, not to {wanted}",
            member.cluster
        ),
    }))
}
