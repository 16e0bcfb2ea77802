//! RPCs that publish, unpublish and detach volumes, and record their format.

use ashlar_proto::ids::ClientId;
use ashlar_proto::rpc::metadata as pb;
use tonic::Status;

use super::propose_volume;
use crate::consensus::fault::Fault;
use crate::context::Context;
use crate::model::{AttachMode, Format, FormatState, Operation};
use crate::rpc::convert::{self, volume_id};
use crate::workflows::maintenance::vacate;
use crate::workflows::revocation::await_revocation;

pub(crate) async fn publish_volume(
    cx: &Context,
    request: pb::PublishVolumeRequest,
) -> Result<pb::Volume, Fault> {
    let volume = volume_id(&request.volume_id)?;
    let operation = Operation::PublishVolume {
        volume,
        node: request.node_name,
        mode: mode(request.mode)?,
    };
    let key = convert::request_key(&request.request_id)?;
    vacate(cx, volume, None).await?;
    propose_volume(cx, key, operation).await
}

pub(crate) async fn unpublish_volume(
    cx: &Context,
    request: pb::UnpublishVolumeRequest,
) -> Result<pb::Volume, Fault> {
    let id = volume_id(&request.volume_id)?;
    let operation = Operation::UnpublishVolume {
        volume: id,
        node: request.node_name,
    };
    let key = convert::request_key(&request.request_id)?;
    let volume = propose_volume(cx, key, operation).await?;
    await_revocation(cx, id, volume.revision).await?;
    Ok(volume)
}

pub(crate) async fn detach_volume(
    cx: &Context,
    request: pb::DetachVolumeRequest,
) -> Result<pb::Volume, Fault> {
    let id = volume_id(&request.volume_id)?;
    let operation = Operation::DetachClient {
        volume: id,
        client: convert::id("client_id", &request.client_id, ClientId::from_slice)?,
    };
    let key = convert::request_key(&request.request_id)?;
    let volume = propose_volume(cx, key, operation).await?;
    await_revocation(cx, id, volume.revision).await?;
    Ok(volume)
}

pub(crate) async fn set_volume_format(
    cx: &Context,
    request: pb::SetVolumeFormatRequest,
) -> Result<pb::Volume, Fault> {
    let operation = Operation::SetVolumeFormat {
        volume: volume_id(&request.volume_id)?,
        format: format(request.format)?,
    };
    propose_volume(cx, convert::request_key(&request.request_id)?, operation).await
}

fn mode(mode: i32) -> Result<AttachMode, Status> {
    match pb::AttachMode::try_from(mode) {
        Ok(pb::AttachMode::Exclusive | pb::AttachMode::Unspecified) => Ok(AttachMode::Exclusive),
        Ok(pb::AttachMode::ReadOnly) => Ok(AttachMode::ReadOnly),
        Ok(pb::AttachMode::Shared) => Ok(AttachMode::Shared),
        Ok(pb::AttachMode::Care) | Err(_) => Err(Status::invalid_argument(
            "mode: must be exclusive, read-only or shared",
        )),
    }
}

pub(crate) fn format(format: Option<pb::VolumeFormat>) -> Result<Format, Status> {
    let format = format.unwrap_or_default();
    let state = match pb::FormatState::try_from(format.state) {
        Ok(pb::FormatState::Formatting) => FormatState::Formatting,
        Ok(pb::FormatState::Formatted) => FormatState::Formatted,
        Ok(pb::FormatState::Unspecified) | Err(_) => {
            return Err(Status::invalid_argument(
                "format.state: must be FORMATTING or FORMATTED",
            ));
        }
    };
    Ok(Format {
        state,
        fs_type: format.fs_type,
    })
}
