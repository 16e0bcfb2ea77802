//! RPCs that publish, unpublish and detach volumes, and record their format.

use std::time::Instant;

use ashlar_proto::ids::ClientId;
use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::unstable::control::{ReportUnservedSharesRequest, ReportUnservedSharesResponse};
use tonic::{Code, Status};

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
        node: request.node_name.clone(),
        mode: mode(request.mode)?,
    };
    let key = convert::request_key(&request.request_id)?;
    vacate(cx, volume, None).await?;
    let outcome = propose_volume(cx, key, operation).await;
    let found = cx.consensus.state().volume(volume).cloned();
    let (node, consumers) = (&request.node_name, &mut cx.leader.liveness().consumers);
    match (&outcome, found) {
        (Ok(_), _) => consumers.settle(volume, node),
        (Err(Fault::Status(status)), Some(found)) if status.code() != Code::Unavailable => {
            consumers.refuse(Instant::now(), &found, node, status.message());
        }
        (Err(_), _) => {}
    }
    outcome
}

pub(crate) async fn report_unserved_shares(
    cx: &Context,
    request: ReportUnservedSharesRequest,
) -> Result<ReportUnservedSharesResponse, Fault> {
    if !cx.consensus.is_leader() {
        return Err(Fault::NotLeader);
    }
    let shares = request.shares.iter();
    let shares = shares.map(|share| Ok((volume_id(&share.volume_id)?, share.reason.as_str())));
    let shares = shares.collect::<Result<_, Status>>()?;
    let consumers = &mut cx.leader.liveness().consumers;
    consumers.hear_shares(Instant::now(), shares);
    Ok(ReportUnservedSharesResponse {})
}

pub(crate) async fn unpublish_volume(
    cx: &Context,
    request: pb::UnpublishVolumeRequest,
) -> Result<pb::Volume, Fault> {
    let id = volume_id(&request.volume_id)?;
    let operation = Operation::UnpublishVolume {
        volume: id,
        node: request.node_name.clone(),
    };
    let key = convert::request_key(&request.request_id)?;
    let volume = propose_volume(cx, key, operation).await?;
    (cx.leader.liveness().consumers).settle(id, &request.node_name);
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
