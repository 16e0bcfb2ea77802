//! The csi-addons services, on the same socket as CSI. Upstream's sidecar calls them.

pub mod replication;

use tonic::{Request, Response, Status};

use crate::node::NodeService;
use crate::rpc::addons::identity::capability::{
    self, Type, reclaim_space, service, volume_replication,
};
use crate::rpc::addons::identity::identity_server::Identity;
use crate::rpc::addons::reclaimspace::reclaim_space_node_server::ReclaimSpaceNode;
use crate::rpc::addons::{identity, reclaimspace};

type Answer<T> = Result<Response<T>, Status>;

/// The Identity service of csi-addons.
#[derive(Clone, Debug)]
pub struct AddonsIdentity {
    /// The CSI driver's name.
    pub name: String,
    /// Whether this process is a controller.
    pub controller: bool,
    /// Whether it is a node plugin.
    pub node: bool,
}

#[tonic::async_trait]
impl Identity for AddonsIdentity {
    async fn get_identity(
        &self,
        _: Request<identity::GetIdentityRequest>,
    ) -> Answer<identity::GetIdentityResponse> {
        Ok(Response::new(identity::GetIdentityResponse {
            name: self.name.clone(),
            vendor_version: env!("CARGO_PKG_VERSION").to_owned(),
        }))
    }

    async fn get_capabilities(
        &self,
        _: Request<identity::GetCapabilitiesRequest>,
    ) -> Answer<identity::GetCapabilitiesResponse> {
        let service = |kind: service::Type| {
            Type::Service(capability::Service {
                r#type: kind.into(),
            })
        };
        let reclaim = |kind: reclaim_space::Type| {
            Type::ReclaimSpace(capability::ReclaimSpace {
                r#type: kind.into(),
            })
        };
        let mut all = Vec::new();
        if self.controller {
            all.push(service(service::Type::ControllerService));
            all.push(Type::VolumeReplication(capability::VolumeReplication {
                r#type: volume_replication::Type::VolumeReplication.into(),
            }));
            // Upstream fails every job without this, and accepts that the call is UNIMPLEMENTED.
            all.push(reclaim(reclaim_space::Type::Offline));
        }
        if self.node {
            all.extend([
                service(service::Type::NodeService),
                reclaim(reclaim_space::Type::Online),
            ]);
        }
        let capabilities = all
            .into_iter()
            .map(|kind| identity::Capability { r#type: Some(kind) });
        Ok(Response::new(identity::GetCapabilitiesResponse {
            capabilities: capabilities.collect(),
        }))
    }

    async fn probe(&self, _: Request<identity::ProbeRequest>) -> Answer<identity::ProbeResponse> {
        Ok(Response::new(identity::ProbeResponse { ready: Some(true) }))
    }
}

#[tonic::async_trait]
impl ReclaimSpaceNode for NodeService {
    async fn node_reclaim_space(
        &self,
        request: Request<reclaimspace::NodeReclaimSpaceRequest>,
    ) -> Answer<reclaimspace::NodeReclaimSpaceResponse> {
        let request = request.into_inner();
        self.reclaim_space(
            &request.volume_id,
            &[request.volume_path, request.staging_target_path],
        )
        .await?;
        Ok(Response::new(reclaimspace::NodeReclaimSpaceResponse {}))
    }
}
