//! Metadata requests of the driver.
//!
//! Invariants:
//! - All attempts of a request carry the same request id, so it is applied once.
//! - A request fails with `UNAVAILABLE` well before the sidecars time out (60 s or more).

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

pub use ashlar_platform::grpc::BadAddress;
use ashlar_platform::grpc::{CallError, ConnectOptions, FailoverClient, RetryPolicy};
use ashlar_platform::identity::Tls;
use ashlar_platform::os::random::request_id;
use ashlar_platform::telemetry::carry;
use ashlar_platform::unstable::call_any_service;
use ashlar_proto::ids::VolumeId;
use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::rpc::metadata::metadata_client::MetadataClient;
use ashlar_proto::unstable::control::schedules_client::SchedulesClient;
use ashlar_proto::unstable::control::shares_client::SharesClient;
use ashlar_proto::unstable::control::{
    ModifyVolumeRequest, ReportUnservedSharesRequest, UnservedShare,
};
use ashlar_proto::weight::Weight;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

use crate::error::{Error, Result};
use crate::params::attributes_class::Attributes;

const RETRY: RetryPolicy = RetryPolicy::with_deadline(Duration::from_secs(15));

/// A [`FailoverClient`] with the driver's retry policy and error type.
#[derive(Clone, Debug)]
pub struct Metadata(FailoverClient);

impl Metadata {
    /// Creates a client that connects on first use. `addresses` holds at least one `host:port`.
    pub fn new(
        addresses: &[String],
        tls: Option<&Arc<Tls>>,
    ) -> std::result::Result<Self, BadAddress> {
        FailoverClient::new(addresses, tls.cloned(), ConnectOptions::default()).map(Self)
    }

    /// Sends a request with failover and trace context. `operation` prefixes errors, as in
    /// "create volume x".
    pub async fn ask<Q, A, F>(&self, operation: &str, request: Q, send: F) -> Result<A>
    where
        Q: Clone,
        F: AsyncFn(
            MetadataClient<Channel>,
            tonic::Request<Q>,
        ) -> std::result::Result<Response<A>, Status>,
    {
        let (send, request) = (&send, &request);
        let attempt = move |client| async move { send(client, carry(request.clone())).await };
        let result = self.0.call(&RETRY, operation, attempt).await;
        result.map_err(|error| self.error(operation, error))
    }

    fn error(&self, operation: &str, error: CallError) -> Error {
        let status = match error {
            CallError::Rejected(status) => status,
            CallError::Exhausted { last, .. } => Status::unavailable(format!(
                "the metadata cluster is unavailable ({}; last error: {}); a quorum of its \
                 members must be running",
                self.0.addresses().join(","),
                last.message()
            )),
        };
        Error::remote(operation, status)
    }

    /// Whether a member answers.
    pub async fn answers(&self) -> bool {
        let request = pb::GetClusterRequest {};
        let asked = self.ask("get the cluster status", request, async |mut c, q| {
            c.get_cluster(q).await
        });
        asked.await.is_ok()
    }

    /// A volume by its id; None if there is none.
    pub async fn volume(&self, id: VolumeId) -> Result<Option<pb::Volume>> {
        let request = pb::GetVolumeRequest {
            name: String::new(),
            volume_id: id.to_vec(),
        };
        self.find(request, &format!("find volume {id}")).await
    }

    /// A volume by its name; None if there is none.
    pub async fn volume_named(&self, name: &str) -> Result<Option<pb::Volume>> {
        let request = pb::GetVolumeRequest {
            name: name.to_owned(),
            volume_id: Vec::new(),
        };
        self.find(request, &format!("find volume {name}")).await
    }

    async fn find(&self, request: pb::GetVolumeRequest, doing: &str) -> Result<Option<pb::Volume>> {
        let answer = self
            .ask(doing, request, async |mut c, q| c.get_volume(q).await)
            .await;
        match answer {
            Ok(volume) => Ok(Some(volume)),
            Err(error) if error.code() == Code::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// A volume by its CSI id, which must exist.
    pub async fn require(&self, csi_id: &str) -> Result<pb::Volume> {
        let absent = || Error::NotFound(format!("volume {csi_id} does not exist"));
        let id = crate::params::volume_id::parse(csi_id).ok_or_else(absent)?;
        self.volume(id).await?.ok_or_else(absent)
    }

    /// Makes a volume as these attributes say, all of them or none; the volume then.
    pub async fn modify(&self, volume: pb::Volume, attributes: &Attributes) -> Result<pb::Volume> {
        if attributes.fits(&volume) {
            return Ok(volume);
        }
        let request = attributes.modify(request_id(), &volume);
        let doing = format!("modify volume {}", volume.name);
        let volume = self
            .ask(&doing, request, async |mut c, q| c.modify_volume(q).await)
            .await?;
        if attributes
            .weight()
            .is_some_and(|weight| !weight.is_in(&volume))
        {
            return Err(Error::Precondition(format!(
                "cannot {doing}: {}",
                Weight::IGNORED
            )));
        }
        tracing::info!(volume = volume.name, ?attributes, "volume modified");
        Ok(volume)
    }

    /// Like [`Self::modify`], and replaces the labels of class schedules in the same command.
    pub(crate) async fn reschedule(
        &self,
        volume: &pb::Volume,
        attributes: &Attributes,
        schedules: HashMap<String, String>,
    ) -> Result<()> {
        let request = ModifyVolumeRequest {
            request_id: request_id(),
            base: Some(attributes.modify(Vec::new(), volume)),
            schedules,
        };
        let send = |channel| {
            let request = carry(request.clone());
            async move { SchedulesClient::new(channel).modify_volume(request).await }
        };
        let doing = format!("change the schedules of volume {}", volume.name);
        let result = call_any_service(&self.0, &RETRY, &doing, send).await;
        result.map_err(|e| self.error(&doing, e))?;
        tracing::info!(volume = volume.name, ?attributes, ?request.schedules, "volume modified");
        Ok(())
    }

    /// Gives a node the right to attach a volume.
    pub async fn publish(&self, volume: VolumeId, node: &str, mode: pb::AttachMode) -> Result<()> {
        let doing = format!("publish volume {volume} to node {node}");
        let request = pb::PublishVolumeRequest {
            request_id: request_id(),
            volume_id: volume.to_vec(),
            node_name: node.to_owned(),
            mode: mode.into(),
        };
        self.ask(&doing, request, async |mut c, q| c.publish_volume(q).await)
            .await
            .map(drop)
    }

    /// Takes that right back, and fences what the node still does; an empty name means every node.
    pub async fn unpublish(&self, volume: VolumeId, node: &str) -> Result<()> {
        let doing = format!("unpublish volume {volume} from node {node}");
        let request = pb::UnpublishVolumeRequest {
            request_id: request_id(),
            volume_id: volume.to_vec(),
            node_name: node.to_owned(),
        };
        self.ask(&doing, request, async |mut c, q| {
            c.unpublish_volume(q).await
        })
        .await
        .map(drop)
    }

    pub(crate) async fn volumes(&self) -> Result<Vec<pb::Volume>> {
        let (mut volumes, mut request) = (Vec::new(), pb::ListVolumesRequest::default());
        loop {
            let page = self.ask("list the volumes", request.clone(), async |mut c, q| {
                c.list_volumes(q).await
            });
            let page = page.await?;
            volumes.extend(page.volumes);
            if page.next_page_token.is_empty() {
                return Ok(volumes);
            }
            request.page_token = page.next_page_token;
        }
    }

    pub(crate) async fn report_unserved_shares(&self, shares: Vec<UnservedShare>) -> Result<()> {
        const OPERATION: &str = "report the RWX file systems without a server";
        let request = ReportUnservedSharesRequest { shares };
        let send = |channel| {
            let request = request.clone();
            async move {
                SharesClient::new(channel)
                    .report_unserved_shares(request)
                    .await
            }
        };
        let result = call_any_service(&self.0, &RETRY, OPERATION, send).await;
        result.map(drop).map_err(|e| self.error(OPERATION, e))
    }

    /// Every pool.
    pub async fn pools(&self) -> Result<Vec<pb::Pool>> {
        let request = pb::ListPoolsRequest {
            name: String::new(),
        };
        let answer = self
            .ask("list the pools", request, async |mut c, q| {
                c.list_pools(q).await
            })
            .await?;
        Ok(answer.pools)
    }

    /// Every node.
    pub async fn nodes(&self) -> Result<Vec<pb::Node>> {
        let answer = self
            .ask(
                "list the nodes",
                pb::ListNodesRequest {},
                async |mut c, q| c.list_nodes(q).await,
            )
            .await?;
        Ok(answer.nodes)
    }

    /// Every disk.
    pub async fn disks(&self) -> Result<Vec<pb::Disk>> {
        let request = pb::ListDisksRequest {
            node_id: Vec::new(),
        };
        let answer = self
            .ask("list the disks", request, async |mut c, q| {
                c.list_disks(q).await
            })
            .await?;
        Ok(answer.disks)
    }
}
