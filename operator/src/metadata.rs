//! Requests to the metadata cluster and to storage daemons.

use std::sync::Arc;
use std::time::Duration;

use ashlar_platform::grpc::{self, CallError, ConnectOptions, FailoverClient, RetryPolicy};
use ashlar_platform::identity::Tls;
use ashlar_platform::os::random::request_id;
use ashlar_platform::unstable::call_any_service;
use ashlar_proto::access::Role;
use ashlar_proto::ids::SnapshotId;
use ashlar_proto::rpc::daemon::storage_daemon_client::StorageDaemonClient;
use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::rpc::metadata::metadata_client::MetadataClient;
use ashlar_proto::unstable::control::HoldPointsRequest;
use ashlar_proto::unstable::control::schedules_client::SchedulesClient;
use serde::de::DeserializeOwned;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Response, Status};

const RETRY: RetryPolicy = RetryPolicy::with_deadline(Duration::from_secs(6));
const PAGE_SIZE: u32 = 500;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// A daemon may have to allocate, format and open a disk.
const DAEMON_TIMEOUT: Duration = Duration::from_secs(120);

/// A request that failed, with the cluster's explanation.
#[derive(Debug, thiserror::Error)]
#[error("cannot {operation}: {}", status.message())]
pub struct Refused {
    operation: &'static str,
    pub status: Status,
}

impl Refused {
    fn new(operation: &'static str, error: CallError) -> Self {
        let status = match error {
            CallError::Rejected(status) => status,
            // The last cause differs from round to round, and would be written each time.
            CallError::Exhausted { last, .. } => {
                let cause = last.message();
                tracing::debug!(operation, cause, "no metadata leader responds");
                Status::unavailable("the metadata cluster is unavailable")
            }
        };
        Self { operation, status }
    }
}

pub type Result<T> = std::result::Result<T, Refused>;

pub struct Metadata {
    client: FailoverClient,
    tls: Option<Arc<Tls>>,
}

impl Metadata {
    pub fn new(addresses: &[String], tls: Option<Arc<Tls>>) -> anyhow::Result<Self> {
        let client = FailoverClient::new(addresses, tls.clone(), ConnectOptions::default())?;
        Ok(Self { client, tls })
    }

    /// Keeps the points of unfinished requests from expiring (RP6).
    pub async fn hold_points(&self, ids: Vec<String>) -> anyhow::Result<()> {
        let ids = ids.iter().filter_map(|id| id.parse::<SnapshotId>().ok());
        let request = HoldPointsRequest {
            ids: ids.map(|id| id.to_vec()).collect(),
        };
        if request.ids.is_empty() {
            return Ok(());
        }
        let send = |channel| {
            let request = request.clone();
            async move { SchedulesClient::new(channel).hold_points(request).await }
        };
        let operation = "hold the restore points";
        match Box::pin(call_any_service(&self.client, &RETRY, operation, send)).await {
            Ok(_) => Ok(()),
            // An older leader has no holds.
            Err(CallError::Rejected(status)) if status.code() == Code::Unimplemented => Ok(()),
            Err(error) => Err(Refused::new(operation, error).into()),
        }
    }

    /// Sends a request with failover. All attempts carry the same request id.
    pub async fn call<Q: Clone, A>(
        &self,
        operation: &'static str,
        request: Q,
        send: impl AsyncFn(MetadataClient<Channel>, Q) -> std::result::Result<Response<A>, Status>,
    ) -> Result<A> {
        let (send, request) = (&send, &request);
        let attempt = move |client| async move { send(client, request.clone()).await };
        let outcome = Box::pin(self.client.call(&RETRY, operation, attempt)).await;
        outcome.map_err(|error| Refused::new(operation, error))
    }

    pub async fn nodes(&self) -> Result<Vec<pb::Node>> {
        let listed = self.call(
            "list the nodes",
            pb::ListNodesRequest {},
            async |mut c, q| c.list_nodes(q).await,
        );
        Ok(listed.await?.nodes)
    }

    pub async fn disks(&self) -> Result<Vec<pb::Disk>> {
        let request = pb::ListDisksRequest::default();
        let listed = self.call("list the disks", request, async |mut c, q| {
            c.list_disks(q).await
        });
        Ok(listed.await?.disks)
    }

    pub async fn pools(&self) -> Result<Vec<pb::Pool>> {
        let request = pb::ListPoolsRequest::default();
        let listed = self.call("list the pools", request, async |mut c, q| {
            c.list_pools(q).await
        });
        Ok(listed.await?.pools)
    }

    pub async fn volumes(&self) -> Result<Vec<pb::Volume>> {
        let (mut volumes, mut page_token) = (Vec::new(), String::new());
        loop {
            let request = pb::ListVolumesRequest {
                page_token,
                page_size: PAGE_SIZE,
            };
            let page = self.call("list the volumes", request, async |mut c, q| {
                c.list_volumes(q).await
            });
            let page = page.await?;
            volumes.extend(page.volumes);
            page_token = page.next_page_token;
            if page_token.is_empty() {
                return Ok(volumes);
            }
        }
    }

    /// A view of the dashboard's API, such as `v1/health`.
    pub async fn view<T: DeserializeOwned>(&self, path: &str) -> anyhow::Result<T> {
        let request = pb::GetViewRequest {
            path: path.to_owned(),
            query: String::new(),
        };
        let view = self.call("read the cluster's status", request, async |mut c, q| {
            c.get_view(q).await
        });
        Ok(serde_json::from_slice(&view.await?.json)?)
    }

    pub async fn departures(&self) -> Result<Vec<pb::NodeDeparture>> {
        let request = pb::ListDeparturesRequest {};
        let listed = self.call("list the departures", request, async |mut c, q| {
            c.list_departures(q).await
        });
        Ok(listed.await?.departures)
    }

    pub async fn set_departure(
        &self,
        node: &str,
        departure: pb::Departure,
    ) -> Result<pb::NodeDeparture> {
        let request = pb::SetDepartureRequest {
            request_id: request_id(),
            node_name: node.to_owned(),
            departure: departure.into(),
        };
        self.call("record the departure", request, async |mut c, q| {
            c.set_departure(q).await
        })
        .await
    }

    pub async fn set_service(
        &self,
        part: pb::set_service_request::Part,
        service: pb::Service,
    ) -> Result<()> {
        let request = pb::SetServiceRequest {
            request_id: request_id(),
            part: Some(part),
            service: service.into(),
            to_disk_id: Vec::new(),
        };
        let set = self.call("change the scheduling", request, async |mut c, q| {
            c.set_service(q).await
        });
        set.await.map(drop)
    }

    /// A client of a node's storage daemon, which connects on first use.
    pub fn daemon(&self, node: &pb::Node) -> anyhow::Result<StorageDaemonClient<Channel>> {
        let endpoint = Endpoint::from_shared(format!("http://{}", node.admin_address))?;
        let endpoint = endpoint
            .connect_timeout(CONNECT_TIMEOUT)
            .timeout(DAEMON_TIMEOUT);
        let channel = grpc::connect_lazy(&endpoint, self.tls.as_ref(), Role::Node);
        Ok(StorageDaemonClient::new(channel))
    }
}
