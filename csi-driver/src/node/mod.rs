//! The Node service: devices become mounts.
//!
//! Invariants: what is there is read from the kernel and from nbd-client in every call, never remembered, so a
//! restart at any moment is harmless; one operation per volume at a time; a mount is trusted only when it is from
//! the device that nbd-client has for the volume, or from the address of its share's server (`rwx`).

mod encrypt;
mod expand;
mod format;
mod freeze;
mod held;
mod info;
mod publish;
mod read_only;
mod reclaim;
mod rwx;
mod stage;
mod stats;

pub use rwx::Served;

use std::collections::HashMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use ashlar_proto::ids::VolumeId;
use ashlar_proto::rpc::node as attach_pb;
use tokio::sync::Notify;
use tonic::{Request, Response, Status};

use self::held::Held;
use crate::clients::metadata::Metadata;
use crate::clients::node_attach::Attacher;
use crate::error::{Error, Result};
use crate::locks::Locks;
use crate::luks::{Secrets, mapper};
use crate::mounter::{self, DeviceNumber};
use crate::params::storage_class::VolumeContext;
use crate::params::validate::Capability;
use crate::params::{validate, volume_id};
use crate::rpc::node_server::Node;
use crate::rpc::node_service_capability::rpc::Type as Kind;
use crate::rpc::{self, NodeServiceCapability, node_service_capability};

/// What the node service can do. No VOLUME_MOUNT_GROUP: ext4 and xfs cannot be mounted for a group.
const CAPABILITIES: [Kind; 4] = [
    Kind::StageUnstageVolume,
    Kind::GetVolumeStats,
    Kind::ExpandVolume,
    Kind::SingleNodeMultiWriter,
];

/// What the node service must know.
#[derive(Clone, Debug)]
pub struct NodeOptions {
    /// The node's name, as Kubernetes and metadata know it.
    pub name: String,
    /// Labels of the node, as `topology.kubernetes.io/zone`.
    pub labels: HashMap<String, String>,
    /// Most volumes on this node; 0: no limit.
    pub max_volumes: i64,
}

/// The service.
#[derive(Clone, Debug)]
pub struct NodeService {
    options: NodeOptions,
    metadata: Metadata,
    attacher: Attacher,
    locks: Locks,
    /// Told when a share was mounted here.
    share_mounted: Arc<Notify>,
}

/// A volume that is to be staged, or was.
#[derive(Clone, Debug)]
struct Staging {
    id: VolumeId,
    path: PathBuf,
    capability: Capability,
    read_only: bool,
    context: VolumeContext,
    /// For an encrypted volume.
    secrets: Secrets,
    /// Where its server is, if nodes share its file system.
    share: Option<IpAddr>,
    /// Whether this process is that server.
    serves: bool,
}

/// A device of nbd-client, or the decrypted device or replay overlay on top of it.
#[derive(Clone, Debug)]
struct Device {
    /// See [`Attacher::device_id`].
    id: VolumeId,
    path: PathBuf,
    number: DeviceNumber,
    /// As large as what pods see.
    size_bytes: u64,
    /// The mapper's name, if it is encrypted.
    mapper: Option<String>,
    attachment: attach_pb::Attachment,
    /// Keeps the device there, and its number, until a mount does.
    _open: Option<Arc<Held>>,
}

type Answer<T> = std::result::Result<Response<T>, Status>;

impl NodeService {
    /// Of this node.
    pub fn new(options: NodeOptions, metadata: Metadata, attacher: Attacher) -> Self {
        Self {
            options,
            metadata,
            attacher,
            locks: Locks::default(),
            share_mounted: Arc::default(),
        }
    }

    /// Whether nbd-client answers.
    pub async fn nbd_client_answers(&self) -> bool {
        self.attacher.answers().await
    }

    /// The device of a volume, decrypted if it is encrypted, if it is attached and not fenced.
    async fn device(&self, id: VolumeId) -> Result<Option<Device>> {
        match self.attacher.find(id).await? {
            // Without a path it is only being made, or another program took it down.
            Some(attachment) if is_fenced(&attachment) || attachment.device.is_empty() => Ok(None),
            Some(attachment) => {
                let device = device(attachment, self.attacher.device_id(id)?)?;
                let device = match mapper::over(device.id, device.number)? {
                    Some(mapper) => device.under(mapper),
                    None => device,
                };
                Ok(Some(device.or_overlay()?.0))
            }
            None => Ok(None),
        }
    }
}

fn is_fenced(attachment: &attach_pb::Attachment) -> bool {
    attachment.state() == attach_pb::AttachmentState::Fenced
}

fn device(attachment: attach_pb::Attachment, id: VolumeId) -> Result<Device> {
    let path = PathBuf::from(&attachment.device);
    let number = mounter::device_number(&path)?;
    Ok(Device {
        id,
        path,
        number,
        size_bytes: attachment.size_bytes,
        mapper: None,
        attachment,
        _open: None,
    })
}

impl Device {
    /// The decrypted device over this one.
    fn under(self, mapper: mapper::Mapper) -> Self {
        Self {
            id: self.id,
            path: mapper.path,
            number: mapper.number,
            size_bytes: mapper.size_bytes,
            mapper: Some(mapper.name),
            attachment: attach_pb::Attachment {
                // The header, at least.
                has_data: Some(true),
                ..self.attachment
            },
            _open: None,
        }
    }
}

/// A volume id of a request. An id that is none of ours belongs to no volume that there is.
fn known_id(text: &str) -> Result<VolumeId> {
    let text = validate::required("volume_id", text)?;
    volume_id::parse(text).ok_or_else(|| Error::NotFound(format!("volume {text} does not exist")))
}

fn answer<T>(result: Result<T>) -> Answer<T> {
    Ok(Response::new(result?))
}

#[tonic::async_trait]
impl Node for NodeService {
    async fn node_stage_volume(
        &self,
        request: Request<rpc::NodeStageVolumeRequest>,
    ) -> Answer<rpc::NodeStageVolumeResponse> {
        answer(self.stage(request.into_inner()).await)
    }

    async fn node_unstage_volume(
        &self,
        request: Request<rpc::NodeUnstageVolumeRequest>,
    ) -> Answer<rpc::NodeUnstageVolumeResponse> {
        answer(self.unstage(request.into_inner()).await)
    }

    async fn node_publish_volume(
        &self,
        request: Request<rpc::NodePublishVolumeRequest>,
    ) -> Answer<rpc::NodePublishVolumeResponse> {
        answer(self.publish(request.into_inner()).await)
    }

    async fn node_unpublish_volume(
        &self,
        request: Request<rpc::NodeUnpublishVolumeRequest>,
    ) -> Answer<rpc::NodeUnpublishVolumeResponse> {
        answer(self.unpublish(request.into_inner()).await)
    }

    async fn node_get_volume_stats(
        &self,
        request: Request<rpc::NodeGetVolumeStatsRequest>,
    ) -> Answer<rpc::NodeGetVolumeStatsResponse> {
        answer(self.stats(request.into_inner()).await)
    }

    async fn node_expand_volume(
        &self,
        request: Request<rpc::NodeExpandVolumeRequest>,
    ) -> Answer<rpc::NodeExpandVolumeResponse> {
        answer(self.expand(request.into_inner()).await)
    }

    async fn node_get_info(
        &self,
        _: Request<rpc::NodeGetInfoRequest>,
    ) -> Answer<rpc::NodeGetInfoResponse> {
        answer(self.info().await)
    }

    async fn node_get_capabilities(
        &self,
        _: Request<rpc::NodeGetCapabilitiesRequest>,
    ) -> Answer<rpc::NodeGetCapabilitiesResponse> {
        let capability = |kind: Kind| NodeServiceCapability {
            r#type: Some(node_service_capability::Type::Rpc(
                node_service_capability::Rpc {
                    r#type: kind.into(),
                },
            )),
        };
        Ok(Response::new(rpc::NodeGetCapabilitiesResponse {
            capabilities: CAPABILITIES.into_iter().map(capability).collect(),
        }))
    }

    async fn node_get_volume_health(
        &self,
        _: Request<rpc::NodeGetVolumeHealthRequest>,
    ) -> Answer<rpc::NodeGetVolumeHealthResponse> {
        Err(Error::Unsupported("volume health comes from the controller service").into())
    }

    async fn node_get_storage_health(
        &self,
        _: Request<rpc::NodeGetStorageHealthRequest>,
    ) -> Answer<rpc::NodeGetStorageHealthResponse> {
        Err(Error::Unsupported("storage health is not supported over CSI; see the metrics").into())
    }
}
