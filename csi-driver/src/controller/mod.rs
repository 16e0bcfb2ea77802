//! The Controller service: volumes are made, published, grown and listed by metadata; this is a translation.
//!
//! Invariants: the controller holds no state, and nothing depends on there being one of it: two that overlap are
//! kept apart by metadata (names, publications, request ids). The locks and the last inventory only spare work.

mod backups;
mod caches;
mod capacity;
mod claims;
mod contents;
mod create;
mod delete;
mod expand;
mod fork;
pub mod group;
mod health;
mod lost_shares;
mod publish;
pub mod snapshot_common;
pub mod snapshot_metadata;
mod snapshots;
mod source;
mod stale;
mod volumes;

#[doc(hidden)]
pub use crate::params::publish_context::{MULTI_ATTACH_KEY, READ_ONLY_KEY};

use std::collections::HashMap;

use ashlar_proto::ids::VolumeId;
use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::unstable::affinity::PINNED_NODE;
use tonic::{Request, Response, Status};

use crate::clients::metadata::Metadata;
use crate::error::Result;
use crate::kubernetes::Kubernetes;
use crate::locks::Locks;
use crate::params::storage_class::context_of_labels;
use crate::params::{topology, validate, volume_id};
use crate::rpc::controller_server::Controller;
use crate::rpc::controller_service_capability::rpc::Type as Capability;
use crate::rpc::{self, ControllerServiceCapability, controller_service_capability};
use crate::rwx::controller::Shares;

/// What the controller can do.
const CAPABILITIES: [Capability; 16] = [
    Capability::CreateDeleteVolume,
    Capability::PublishUnpublishVolume,
    Capability::ListVolumes,
    Capability::GetCapacity,
    Capability::PublishReadonly,
    Capability::ExpandVolume,
    Capability::ListVolumesPublishedNodes,
    Capability::GetVolume,
    Capability::SingleNodeMultiWriter,
    Capability::ModifyVolume,
    Capability::CreateDeleteSnapshot,
    Capability::ListSnapshots,
    Capability::GetSnapshot,
    Capability::CloneVolume,
    Capability::GetVolumeHealth,
    Capability::ListVolumeHealth,
];

/// The service.
#[derive(Clone, Debug)]
pub struct ControllerService {
    metadata: Metadata,
    locks: Locks,
    last_inventory: capacity::LastInventory,
    /// None: no Kubernetes API is known, and no file system can be shared.
    shares: Option<Shares>,
    kubernetes: Option<Kubernetes>,
    caches: caches::Caches,
}

type Answer<T> = std::result::Result<Response<T>, Status>;

impl ControllerService {
    /// Of this cluster.
    pub fn new(metadata: Metadata, shares: Option<Shares>) -> Self {
        Self {
            metadata,
            locks: Locks::default(),
            last_inventory: capacity::LastInventory::default(),
            shares,
            kubernetes: None,
            caches: caches::Caches::default(),
        }
    }

    /// Lets it read claims and their classes, and send events about them.
    pub(crate) fn with_kubernetes(self, kubernetes: Option<Kubernetes>) -> Self {
        Self { kubernetes, ..self }
    }

    /// The answer to what changes how much room there is.
    fn answer_change<T>(&self, result: Result<T>) -> Answer<T> {
        self.last_inventory.forget();
        answer(result)
    }
}

/// A volume as CSI sees it. Only a pinned one has a topology.
fn csi_volume(volume: &pb::Volume) -> rpc::Volume {
    let pinned = volume.labels.get(PINNED_NODE).map(|node| rpc::Topology {
        segments: topology::segments(node, None),
    });
    rpc::Volume {
        capacity_bytes: validate::signed(volume.size_bytes),
        volume_id: volume_id::format(&volume.volume_id),
        volume_context: context_of_labels(&volume.labels),
        content_source: source::content_source(volume),
        accessible_topology: Vec::from_iter(pinned),
    }
}

/// The nodes that a volume is published to. One that is shared as a file system is published to its server's node, which is nobody's matter:
/// its users are those that mount it.
fn published_nodes(volume: &pb::Volume, users: &HashMap<VolumeId, Vec<String>>) -> Vec<String> {
    let id = VolumeId::from_slice(&volume.volume_id);
    if let Some(users) = id.and_then(|id| users.get(&id)) {
        return users.clone();
    }
    let nodes = volume.publications.iter();
    nodes.map(|p| p.node_name.clone()).collect()
}

fn answer<T>(result: Result<T>) -> Answer<T> {
    Ok(Response::new(result?))
}

#[tonic::async_trait]
impl Controller for ControllerService {
    async fn create_volume(
        &self,
        request: Request<rpc::CreateVolumeRequest>,
    ) -> Answer<rpc::CreateVolumeResponse> {
        self.answer_change(Box::pin(self.create(request.into_inner())).await)
    }

    async fn delete_volume(
        &self,
        request: Request<rpc::DeleteVolumeRequest>,
    ) -> Answer<rpc::DeleteVolumeResponse> {
        self.answer_change(self.delete(request.into_inner()).await)
    }

    async fn controller_publish_volume(
        &self,
        request: Request<rpc::ControllerPublishVolumeRequest>,
    ) -> Answer<rpc::ControllerPublishVolumeResponse> {
        answer(self.publish(request.into_inner()).await)
    }

    async fn controller_unpublish_volume(
        &self,
        request: Request<rpc::ControllerUnpublishVolumeRequest>,
    ) -> Answer<rpc::ControllerUnpublishVolumeResponse> {
        answer(self.unpublish(request.into_inner()).await)
    }

    async fn validate_volume_capabilities(
        &self,
        request: Request<rpc::ValidateVolumeCapabilitiesRequest>,
    ) -> Answer<rpc::ValidateVolumeCapabilitiesResponse> {
        answer(self.validate(request.into_inner()).await)
    }

    async fn list_volumes(
        &self,
        request: Request<rpc::ListVolumesRequest>,
    ) -> Answer<rpc::ListVolumesResponse> {
        answer(self.list(request.into_inner()).await)
    }

    async fn controller_get_volume(
        &self,
        request: Request<rpc::ControllerGetVolumeRequest>,
    ) -> Answer<rpc::ControllerGetVolumeResponse> {
        answer(self.get(request.into_inner()).await)
    }

    async fn get_capacity(
        &self,
        request: Request<rpc::GetCapacityRequest>,
    ) -> Answer<rpc::GetCapacityResponse> {
        answer(self.capacity(request.into_inner()).await)
    }

    async fn controller_expand_volume(
        &self,
        request: Request<rpc::ControllerExpandVolumeRequest>,
    ) -> Answer<rpc::ControllerExpandVolumeResponse> {
        self.answer_change(self.expand(request.into_inner()).await)
    }

    async fn controller_modify_volume(
        &self,
        request: Request<rpc::ControllerModifyVolumeRequest>,
    ) -> Answer<rpc::ControllerModifyVolumeResponse> {
        self.answer_change(self.modify(request.into_inner()).await)
    }

    async fn controller_get_capabilities(
        &self,
        _: Request<rpc::ControllerGetCapabilitiesRequest>,
    ) -> Answer<rpc::ControllerGetCapabilitiesResponse> {
        let capability = |kind: Capability| ControllerServiceCapability {
            r#type: Some(controller_service_capability::Type::Rpc(
                controller_service_capability::Rpc {
                    r#type: kind.into(),
                },
            )),
        };
        Ok(Response::new(rpc::ControllerGetCapabilitiesResponse {
            capabilities: CAPABILITIES.into_iter().map(capability).collect(),
        }))
    }

    async fn controller_list_volume_health(
        &self,
        request: Request<rpc::ControllerListVolumeHealthRequest>,
    ) -> Answer<rpc::ControllerListVolumeHealthResponse> {
        answer(self.list_health(request.into_inner()).await)
    }

    async fn controller_get_volume_health(
        &self,
        request: Request<rpc::ControllerGetVolumeHealthRequest>,
    ) -> Answer<rpc::ControllerGetVolumeHealthResponse> {
        answer(self.health(request.into_inner()).await)
    }

    async fn create_snapshot(
        &self,
        request: Request<rpc::CreateSnapshotRequest>,
    ) -> Answer<rpc::CreateSnapshotResponse> {
        answer(self.take_snapshot(request.into_inner()).await)
    }

    async fn delete_snapshot(
        &self,
        request: Request<rpc::DeleteSnapshotRequest>,
    ) -> Answer<rpc::DeleteSnapshotResponse> {
        answer(self.drop_snapshot(request.into_inner()).await)
    }

    async fn list_snapshots(
        &self,
        request: Request<rpc::ListSnapshotsRequest>,
    ) -> Answer<rpc::ListSnapshotsResponse> {
        answer(self.snapshots(request.into_inner()).await)
    }

    async fn get_snapshot(
        &self,
        request: Request<rpc::GetSnapshotRequest>,
    ) -> Answer<rpc::GetSnapshotResponse> {
        answer(self.snapshot(request.into_inner()).await)
    }
}
