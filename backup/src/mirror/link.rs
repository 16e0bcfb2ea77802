//! The client of the peer's worker.

use std::sync::Arc;
use std::time::Duration;

use ashlar_platform::grpc;
use ashlar_platform::identity::Tls;
use ashlar_proto::access::Role;
use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::rpc::mirror::mirror_link_client::MirrorLinkClient;
use ashlar_proto::rpc::mirror::{DescribeRequest, DescribeResponse, ListRequest, ListResponse};
use tonic::transport::{Channel, Endpoint};
use tonic::{Response, Status};

use crate::failure::{Failure, FailureKind as Kind, Result};

/// Time limit for a connection, a ping, or a call without volume data.
pub(super) const TIMEOUT: Duration = Duration::from_secs(15);
/// Unacknowledged bytes per transfer, which fill 1 Gbit/s at a round trip of 130 ms.
const WINDOW_BYTES: u32 = 16 << 20;
const RESPONSE_BYTES_MAX: usize = 16 << 20;

pub(super) type Client = MirrorLinkClient<Channel>;

pub(super) struct Link {
    endpoint: Endpoint,
    tls: Option<Arc<Tls>>,
    control: Client,
}

impl Link {
    pub fn new(address: &str, tls: Option<Arc<Tls>>) -> Result<Self> {
        let endpoint = Endpoint::from_shared(format!("http://{address}")).ok();
        let endpoint = endpoint.filter(|e| e.uri().port().is_some());
        let invalid = || {
            Failure::new(
                Kind::Usage,
                format!("the peer address {address:?} is not HOST:PORT"),
            )
        };
        let endpoint = endpoint
            .ok_or_else(invalid)?
            .connect_timeout(TIMEOUT)
            .http2_keep_alive_interval(TIMEOUT)
            // A response waits behind the data that a congested link has queued.
            .keep_alive_timeout(4 * TIMEOUT)
            .initial_stream_window_size(WINDOW_BYTES)
            .initial_connection_window_size(WINDOW_BYTES);
        let control = client(&endpoint, tls.as_ref());
        Ok(Self {
            endpoint,
            tls,
            control,
        })
    }

    /// A client with its own connection, so that a transfer delays no other call.
    pub fn connect(&self) -> Client {
        client(&self.endpoint, self.tls.as_ref())
    }

    pub async fn list(&self) -> Result<ListResponse> {
        unary(self.control.clone().list(ListRequest {})).await
    }

    pub async fn describe(&self, mirror: &pb::Mirror, volumes: bool) -> Result<DescribeResponse> {
        let request = DescribeRequest {
            name: mirror.name.clone(),
            mirror_id: mirror.mirror_id.clone(),
            volumes,
        };
        unary(self.control.clone().describe(request)).await
    }
}

fn client(endpoint: &Endpoint, tls: Option<&Arc<Tls>>) -> Client {
    Client::new(grpc::connect_lazy(endpoint, tls, Role::Mirror))
        .max_decoding_message_size(RESPONSE_BYTES_MAX)
}

async fn unary<T>(
    call: impl Future<Output = std::result::Result<Response<T>, Status>>,
) -> Result<T> {
    let timed_out = |_| Err(Status::deadline_exceeded("it did not respond in time"));
    let response = tokio::time::timeout(TIMEOUT, call)
        .await
        .unwrap_or_else(timed_out);
    response
        .map(Response::into_inner)
        .map_err(|status| failure(&status))
}

/// A failed call.
pub(super) fn failure(status: &Status) -> Failure {
    let cause = std::error::Error::source(status).map(grpc::failure_text);
    let cause = cause.unwrap_or_else(|| status.message().to_owned());
    Failure::new(
        Kind::Unavailable,
        format!("cannot read from the peer: {cause}"),
    )
}
