//! Access to a cluster: metadata requests, and volumes as backup sources and restore targets.

use std::io;
use std::time::Duration;

use ashlar_platform::grpc::{CallError, FailoverClient, RetryLimit, RetryPolicy};
use ashlar_platform::unstable::call_any_service;
use ashlar_proto::ids::ClientId;
use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::rpc::metadata::metadata_client::MetadataClient;
use bytes::Bytes;
use nbd_client::block_io::{BlockHost, BlockIo};
use nbd_client::client::{HostConfig, HostError};
use nbd_client::extents::BlockLists;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};
use uuid::Uuid;

use crate::failure::{Failure, FailureKind as Kind, Result};
use crate::repository::{reader, writer};

/// Time limit for an open. After a crash, an open waits for leases and reconciles.
const OPEN_TIMEOUT: Duration = Duration::from_secs(60);
/// Time limit for draining, flushing and closing a volume.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(30);
/// Snapshots per page of a listing.
const PAGE_SIZE: u32 = 500;

/// The cluster to back up from or restore to.
#[derive(Clone, Debug)]
pub struct Cluster {
    client: FailoverClient,
    policy: RetryPolicy,
}

impl Cluster {
    /// Uses `client` for metadata requests, and its identity for storage daemons too.
    pub fn new(client: FailoverClient, policy: RetryPolicy) -> Self {
        Self { client, policy }
    }

    /// Sends a request. `operation` completes "cannot ...".
    pub(crate) async fn call<Q: Clone, A>(
        &self,
        operation: &str,
        request: Q,
        send: impl AsyncFn(MetadataClient<Channel>, Q) -> std::result::Result<Response<A>, Status>,
    ) -> Result<A> {
        let response = self.try_call(operation, request, send).await;
        response.map_err(|error| call_failure(operation, &error))
    }

    /// Like [`Self::call`], with the member's status in the error.
    pub(crate) async fn try_call<Q: Clone, A>(
        &self,
        operation: &str,
        request: Q,
        send: impl AsyncFn(MetadataClient<Channel>, Q) -> std::result::Result<Response<A>, Status>,
    ) -> std::result::Result<A, CallError> {
        (self.client.unary(&self.policy, operation, request, send)).await
    }

    /// Like [`Self::call`], for any service of the members: `send` gets a member's channel.
    pub(crate) async fn call_any_service<A, F>(
        &self,
        operation: &str,
        send: impl FnMut(Channel) -> F,
    ) -> std::result::Result<A, CallError>
    where
        F: Future<Output = std::result::Result<Response<A>, Status>>,
    {
        call_any_service(&self.client, &self.policy, operation, send).await
    }

    /// The same cluster, for calls that try each member once, and the next one after `delay`.
    pub(crate) fn hedged(mut self, delay: Duration) -> Self {
        (self.policy.limit, self.policy.hedge_after) = (RetryLimit::OneRound, Some(delay));
        self
    }

    pub(crate) async fn feature_level(&self) -> Result<u32> {
        let request = pb::GetClusterRequest {};
        let cluster = self.call("read the feature level", request, async |mut c, q| {
            c.get_cluster(q).await
        });
        Ok(cluster.await?.feature_level)
    }

    pub(crate) async fn volume(&self, volume_id: &[u8]) -> Result<pb::Volume> {
        let request = pb::GetVolumeRequest {
            name: String::new(),
            volume_id: volume_id.to_vec(),
        };
        self.call("find the volume", request, async |mut c, q| {
            c.get_volume(q).await
        })
        .await
    }

    /// Lists the snapshots of one volume, or of all.
    pub(crate) async fn snapshots(&self, volume: Option<Uuid>) -> Result<Vec<pb::Snapshot>> {
        let mut request = pb::ListSnapshotsRequest {
            volume_id: volume.map(Vec::from).unwrap_or_default(),
            page_size: PAGE_SIZE,
            ..Default::default()
        };
        let mut snapshots = Vec::new();
        loop {
            let page = self.call("list the snapshots", request.clone(), async |mut c, q| {
                c.list_snapshots(q).await
            });
            let page = page.await?;
            let is_last = page.next_page_token.is_empty() || page.snapshots.is_empty();
            snapshots.extend(page.snapshots);
            if is_last {
                return Ok(snapshots);
            }
            request.page_token = page.next_page_token;
        }
    }

    pub(crate) fn block_lists(&self) -> Result<BlockLists> {
        BlockLists::new(&self.addresses(), self.client.tls().cloned())
            .map_err(|error| Failure::new(Kind::Usage, error.to_string()))
    }

    pub(crate) fn host_config(&self, client: ClientId) -> HostConfig {
        HostConfig {
            metadata: self.addresses(),
            tls: self.client.tls().cloned(),
            client,
            threads: 1,
            local_sockets: None,
            close_timeout: CLOSE_TIMEOUT,
        }
    }

    /// Starts a volume client in this process.
    pub(crate) fn block_host(&self, client: ClientId) -> Result<BlockHost> {
        BlockHost::start(self.host_config(client)).map_err(|error| match &error {
            HostError::Address(_) => Failure::new(Kind::Usage, error.to_string()),
            HostError::Reactor(cause) => Failure::new(Kind::Other, format!("{error}: {cause}")),
        })
    }

    /// The member addresses, starting with the one that responded last. During an upgrade, the
    /// others may reject this process's role.
    fn addresses(&self) -> Vec<String> {
        let mut addresses = self.client.addresses().to_vec();
        addresses.rotate_left(self.client.preferred_index());
        addresses
    }
}

/// Waits until the volume or snapshot `name` is open, and returns its size.
pub(crate) async fn wait_open(io: &BlockIo, name: &str) -> Result<u64> {
    io.ready(OPEN_TIMEOUT).await.map_err(|error| {
        let kind = match error.kind() {
            io::ErrorKind::TimedOut => Kind::Unavailable,
            _ => Kind::Other,
        };
        Failure::new(kind, format!("cannot open {name:?}: {error}"))
    })
}

pub(crate) fn call_failure(operation: &str, error: &CallError) -> Failure {
    let failure = |kind| Failure::new(kind, format!("cannot {operation}: {error}"));
    let CallError::Rejected(status) = error else {
        return failure(Kind::Unavailable).hint("a quorum of metadata members must be running");
    };
    match status.code() {
        Code::NotFound => failure(Kind::NotFound),
        Code::AlreadyExists => failure(Kind::Conflict).hint("choose a different name"),
        Code::FailedPrecondition | Code::Aborted | Code::ResourceExhausted => {
            failure(Kind::Conflict)
        }
        Code::InvalidArgument | Code::OutOfRange => failure(Kind::Usage),
        Code::Unauthenticated | Code::PermissionDenied => failure(Kind::Other)
            .hint("pass --tls-dir with a certificate whose role permits this operation"),
        _ => failure(Kind::Other),
    }
}

#[async_trait::async_trait]
impl writer::Source for BlockIo {
    async fn read(&self, offset: u64, length: u32) -> io::Result<Bytes> {
        BlockIo::read(self, offset, length).await
    }
}

#[async_trait::async_trait]
impl reader::Target for BlockIo {
    async fn write(&self, offset: u64, data: Bytes) -> io::Result<()> {
        BlockIo::write(self, offset, data).await
    }

    async fn flush(&self) -> io::Result<()> {
        BlockIo::flush(self).await
    }
}
