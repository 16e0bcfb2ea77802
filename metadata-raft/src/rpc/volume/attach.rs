//! The OpenVolume and CloseVolume RPCs.

use std::time::Instant;

use ashlar_proto::ids::{ClientId, Epoch, NodeId};
use ashlar_proto::rpc::metadata as pb;
use tonic::Status;

use super::sharing::{leave_sharing, share_volume};
use super::{check_still_held, propose_volume};
use crate::consensus::fault::{Fault, unexpected};
use crate::context::Context;
use crate::model::{Answer, Command, Feature, OpenVolume, Operation, view};
use crate::rpc::cluster::nodes::check_level;
use crate::rpc::convert::{self, client_key, volume_id};
use crate::workflows::maintenance::{reserve_for_restart, retained_attachment, vacate};

pub(crate) async fn open_volume(
    cx: &Context,
    request: pb::OpenVolumeRequest,
) -> Result<pb::OpenVolumeResponse, Fault> {
    admit_client(cx, &request)?;
    let mode = pb::AttachMode::try_from(request.mode);
    if mode == Ok(pb::AttachMode::Shared) {
        return share_volume(cx, request).await;
    }
    let operation = open_operation(&request)?;
    let open = OpenVolume {
        volume: volume_id(&request.volume_id)?,
        client: convert::id("client_id", &request.client_id, ClientId::from_slice)?,
        node: NodeId::from_slice(&request.node_id).unwrap_or(NodeId::NIL),
        client_name: request.client_name,
        force: request.force,
    };
    let node = open.node;
    let lasts = request.lasting.then_some(Epoch(request.since));
    let (client, client_key) = (open.client, client_key(&request.client_key)?);
    let request = convert::request_key(&request.request_id)?;
    if mode != Ok(pb::AttachMode::Care) {
        vacate(cx, open.volume, Some(&open)).await?;
    }
    // Members at the first feature level do not support eviction.
    let lasts = lasts.filter(|_| cx.consensus.state().supports(Feature::Eviction));
    let operation = match (operation(open), lasts) {
        (Operation::OpenVolume(open), Some(since)) => Operation::OpenToLast(open, since),
        (other, _) => other,
    };
    let answer = cx.consensus.propose(Command { request, operation }).await?;
    let Answer::Opened {
        volume,
        previous_clean,
    } = answer
    else {
        return Err(unexpected(&answer));
    };
    cx.leader.hints.rebuild.notify_one();
    let state = cx.consensus.state();
    check_still_held(&state, &volume)?;
    Ok(pb::OpenVolumeResponse {
        volume: Some(view::volume(&state, &volume)),
        disks: cx.endpoints(&state, &volume),
        cluster_id: state.cluster().to_vec(),
        previous_clean,
        ticket: cx
            .tickets
            .issue_for_attachment(&state, &volume, client, client_key),
        zone: view::zone(&state, node),
    })
}

/// Rejects a client that is too old, and records the feature level of any other. That client
/// also counts as reachable now, because it may not have sent a report yet (R11).
fn admit_client(cx: &Context, request: &pb::OpenVolumeRequest) -> Result<(), Fault> {
    let (client, speaks) = (&request.client_id, request.speaks_level);
    let client = convert::id("client_id", client, ClientId::from_slice)?;
    check_level(cx, "this client", speaks, &request.release)?;
    let (mut liveness, now) = (cx.leader.liveness(), Instant::now());
    liveness.client_levels.hear(now, client, speaks);
    liveness.hear_client(now, client);
    Ok(())
}

pub(crate) async fn close_volume(
    cx: &Context,
    request: pb::CloseVolumeRequest,
) -> Result<pb::Volume, Fault> {
    if !request.sharer_id.is_empty() {
        return leave_sharing(cx, request).await;
    }
    let volume = volume_id(&request.volume_id)?;
    let client = convert::id("client_id", &request.client_id, ClientId::from_slice)?;
    if request.returns {
        if let Some(listed) = retained_attachment(cx, volume, client).await? {
            return Ok(listed);
        }
        reserve_for_restart(cx, volume, client);
    }
    let (epoch, clean) = (Epoch(request.epoch), request.clean);
    let is_noted = request.returns && cx.consensus.state().supports(Feature::Handover);
    let operation = match is_noted {
        true => Operation::CloseToReturn {
            volume,
            client,
            epoch,
            clean,
        },
        false => Operation::CloseVolume {
            volume,
            client,
            epoch,
            clean,
        },
    };
    propose_volume(cx, convert::request_key(&request.request_id)?, operation).await
}

/// The command for an open without multi-attach.
fn open_operation(request: &pb::OpenVolumeRequest) -> Result<fn(OpenVolume) -> Operation, Status> {
    match pb::AttachMode::try_from(request.mode) {
        Ok(pb::AttachMode::Unspecified | pb::AttachMode::Exclusive) if request.revert => {
            Ok(Operation::OpenToRevert)
        }
        Ok(pb::AttachMode::Unspecified | pb::AttachMode::Exclusive) => Ok(Operation::OpenVolume),
        Ok(pb::AttachMode::ReadOnly) if !request.revert => Ok(Operation::JoinVolume),
        Ok(pb::AttachMode::Care) if !request.revert => Ok(Operation::OpenToCare),
        Ok(pb::AttachMode::ReadOnly | pb::AttachMode::Care) => Err(Status::invalid_argument(
            "mode: a revert requires an exclusive attachment",
        )),
        Ok(pb::AttachMode::Shared) | Err(_) => Err(Status::invalid_argument(
            "mode: must be exclusive, read-only or shared",
        )),
    }
}
