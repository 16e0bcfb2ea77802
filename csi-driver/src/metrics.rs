//! Every metric of the driver, and the layer that counts requests.
//!
//! Invariant: label values are bounded: methods of CSI and gRPC codes only, whatever a client sends.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Instant;

use ashlar_platform::observe::{Metric, Unit};
use ashlar_platform::telemetry::{self, Parent};
use tonic::codegen::Service;
use tonic::codegen::http::{Request, Response};
use tonic::{Code, Status};
use tracing::{Instrument as _, Span};

/// Requests by method and code.
pub const RPC_SECONDS: Metric = Metric::seconds(
    "ashlar_csi_rpc_seconds",
    &["method", "code"],
    "Latency of CSI requests, by method and gRPC code",
);
/// Parts of staging.
pub const STAGE_SECONDS: Metric = Metric::seconds(
    "ashlar_csi_stage_seconds",
    &["step"],
    "Duration of the steps of NodeStageVolume: attach, probe, encrypt, unlock, check, format, \
     mount, grow",
);
/// Shared file systems with users.
pub const SHARES: Metric = Metric::gauge(
    "ashlar_csi_shares",
    Unit::Count,
    &["state"],
    "RWX file systems in use, by whether their NFS server responds: served, unserved; \
     reported by the leading controller",
);
/// Servers that were begun.
pub const SHARE_SERVERS_BEGUN: Metric = Metric::counter(
    "ashlar_csi_share_servers_begun_total",
    Unit::Count,
    &["reason"],
    "NFS servers started for RWX file systems, by reason: first, or why the previous server \
     was replaced (gone, ended, stopped, silent, late)",
);
/// Lost nodes with attachments.
pub const POD_FAILOVER_LOST_NODES: Metric = Metric::gauge(
    "ashlar_csi_pod_failover_lost_nodes",
    Unit::Count,
    &[],
    "Nodes that both Kubernetes and Ashlar have lost and that still have Ashlar volumes attached; reported by the controller that leads pod failover",
);
/// Lost nodes that wait for the end of a mass outage.
pub const POD_FAILOVER_SUSPENDED: Metric = Metric::gauge(
    "ashlar_csi_pod_failover_suspended_nodes",
    Unit::Count,
    &[],
    "Lost nodes whose pods are not failed over because most nodes are down, or were within the last minute",
);
/// Pods that stay on lost nodes.
pub const POD_FAILOVER_SKIPPED: Metric = Metric::gauge(
    "ashlar_csi_pod_failover_skipped_pods",
    Unit::Count,
    &[],
    "Pods with Ashlar volumes that pod failover leaves on a lost node; an Event on each pod gives the reason",
);
/// Completed steps of pod failover.
pub const POD_FAILOVER_STEPS: Metric = Metric::counter(
    "ashlar_csi_pod_failover_steps_total",
    Unit::Count,
    &["step"],
    "Completed steps of pod failover: fence_volume, delete_pod, delete_attachment",
);
/// Failed attempts of pod failover.
pub const POD_FAILOVER_ERRORS: Metric = Metric::counter(
    "ashlar_csi_pod_failover_errors_total",
    Unit::Count,
    &[],
    "Attempts to fail over a node that ended with an error and are retried",
);
/// Beginnings of the methods that change something: those are traced.
const TRACED: [&str; 11] = [
    "Create",
    "Delete",
    "ControllerPublish",
    "ControllerUnpublish",
    "ControllerExpand",
    "ControllerModify",
    "NodeStage",
    "NodeUnstage",
    "NodePublish",
    "NodeUnpublish",
    "NodeExpand",
];
/// All of them.
pub const ALL: &[Metric] = &[
    RPC_SECONDS,
    STAGE_SECONDS,
    SHARES,
    SHARE_SERVERS_BEGUN,
    POD_FAILOVER_LOST_NODES,
    POD_FAILOVER_SUSPENDED,
    POD_FAILOVER_SKIPPED,
    POD_FAILOVER_STEPS,
    POD_FAILOVER_ERRORS,
];

/// Measures a step of staging.
pub async fn step<T>(name: &'static str, work: impl Future<Output = T>) -> T {
    let begun = Instant::now();
    let result = work.await;
    STAGE_SECONDS
        .histogram_of(&[name])
        .record(begun.elapsed().as_secs_f64());
    result
}

/// Counts the requests that go through, and logs those that are refused.
#[derive(Clone, Copy, Debug, Default)]
pub struct CountLayer;

impl<S> tower::Layer<S> for CountLayer {
    type Service = Count<S>;

    fn layer(&self, inner: S) -> Count<S> {
        Count { inner }
    }
}

/// A service whose requests are counted.
#[derive(Clone, Debug)]
pub struct Count<S> {
    inner: S,
}

impl<S, A, B> Service<Request<A>> for Count<S>
where
    S: Service<Request<A>, Response = Response<B>>,
    S::Future: Send + 'static,
    S::Error: Send + 'static,
    B: 'static,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = Pin<Box<dyn Future<Output = Result<S::Response, S::Error>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<A>) -> Self::Future {
        let method = method(request.uri().path());
        let begun = Instant::now();
        let span = match TRACED.iter().any(|t| method.starts_with(t)) {
            true => telemetry::span(&method, &Parent::default(), "", ""),
            false => Span::none(),
        };
        let answer = self.inner.call(request).instrument(span.clone());
        Box::pin(async move {
            let answer = answer.await;
            if let Ok(response) = &answer {
                // An error has its status in the headers; a success has it in the trailers.
                let status = Status::from_header_map(response.headers());
                let code = status.as_ref().map_or(Code::Ok, Status::code);
                if let Some(status) = status.filter(|s| s.code() != Code::Ok) {
                    telemetry::failed(&span, status.message());
                    tracing::info!(method, ?code, message = status.message(), "request failed");
                }
                let took = begun.elapsed().as_secs_f64();
                RPC_SECONDS
                    .histogram_of(&[&method, &format!("{code:?}")])
                    .record(took);
            }
            answer
        })
    }
}

/// The method of a path, if it is one of CSI or csi-addons.
fn method(path: &str) -> String {
    let called = ["/csi.v1.", "/identity.", "/reclaimspace.", "/replication."]
        .iter()
        .find_map(|package| path.strip_prefix(package))
        .and_then(|rest| rest.split_once('/'));
    match called {
        Some((_, method)) if crate::rpc::is_method(method) => method.to_owned(),
        _ => "other".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reference_has_every_metric() {
        let reference = include_str!("../../docs/reference/metrics.md");
        ashlar_platform::observe::check_reference(reference, "csi-driver", ALL)
            .unwrap_or_else(|wrong| panic!("{wrong}"));
    }

    #[test]
    fn methods_are_those_of_csi() {
        assert_eq!(method("/csi.v1.Controller/CreateVolume"), "CreateVolume");
        assert_eq!(method("/csi.v1.Node/NodeGetInfo"), "NodeGetInfo");
        let group = "/csi.v1.GroupController/CreateVolumeGroupSnapshot";
        assert_eq!(method(group), "CreateVolumeGroupSnapshot");
        let changed = "/csi.v1.SnapshotMetadata/GetMetadataDelta";
        assert_eq!(method(changed), "GetMetadataDelta");
        for other in [
            "/csi.v1.Controller/Evil",
            "/x/CreateVolume",
            "",
            "/csi.v1.Node",
        ] {
            assert_eq!(method(other), "other");
        }
    }
}
