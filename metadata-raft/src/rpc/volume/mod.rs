//! RPCs for volumes, their attachments and their replicas.

pub(crate) mod attach;
pub(crate) mod clones;
pub(crate) mod deletion;
pub(crate) mod floors;
pub(crate) mod force_promote;
pub(crate) mod io_reports;
pub(crate) mod locks;
pub(crate) mod lookup;
pub(crate) mod migrate;
pub(crate) mod modify;
pub(crate) mod provision;
pub(crate) mod publications;
mod replan;
pub(crate) mod replicas;
pub(crate) mod scrubs;
pub(crate) mod settings;
pub(crate) mod sharing;
pub(crate) mod watch;

use std::sync::Arc;

use ashlar_proto::ids::VolumeId;
use ashlar_proto::rpc::metadata as pb;
use tonic::Status;

use crate::consensus::fault::{Fault, unexpected};
use crate::context::Context;
use crate::health::health_message;
use crate::leader::liveness::View;
use crate::model::{Answer, Feature, Mutation, Proposal, RequestKey, State, Volume, view};

pub(crate) fn volume_message(cx: &Context, volume: &Volume) -> pb::Volume {
    cx.with_view(|_, view| judged_message(view, volume))
}

/// A volume with its health.
pub(crate) fn judged_message(view: &View<'_>, volume: &Volume) -> pb::Volume {
    pb::Volume {
        health: Some(health_message(view, volume)),
        used_bytes: Some(view.volume_bytes(volume)),
        ..view::volume(view.state, volume)
    }
}

pub(crate) async fn propose_volume(
    cx: &Context,
    request: RequestKey,
    mutation: impl Into<Mutation>,
) -> Result<pb::Volume, Fault> {
    match cx
        .consensus
        .propose(Proposal::new(request, mutation))
        .await?
    {
        Answer::Volume(volume) => Ok(volume_message(cx, &volume)),
        other => Err(unexpected(&other)),
    }
}

/// The response to an already executed request.
pub(crate) fn remembered_volume(cx: &Context, key: &RequestKey) -> Option<pb::Volume> {
    cx.with_view(|state, view| match &state.remembered(key)?.answer {
        Answer::Volume(volume) => Some(judged_message(view, volume)),
        _ => None,
    })
}

pub(crate) fn find_volume(cx: &Context, id: VolumeId) -> Result<Arc<Volume>, Status> {
    let volume = cx.consensus.state().volume(id).cloned();
    volume.filter(|v| !v.hidden).ok_or_else(|| {
        Status::not_found(format!(
            "volume {id} does not exist; see `ashlar volume list`"
        ))
    })
}

/// Whether the command itself can enforce an unused name. At the first feature level, a concurrent
/// request can still take the name after the check.
pub(crate) fn enforces_new_name(cx: &Context, must_be_new: bool) -> bool {
    must_be_new && cx.consensus.state().supports(Feature::NewNames)
}

/// Fails if the maintenance attachment in `volume` was revoked since. The response would combine it
/// with the current eviction state, which omits a client that has reattached (R11).
pub(crate) fn check_still_held(state: &State, volume: &Volume) -> Result<(), Status> {
    let now = state.volume(volume.id);
    if !volume.is_in_care() || now.is_some_and(|v| v.holder == volume.holder) {
        return Ok(());
    }
    Err(Status::failed_precondition(format!(
        "the maintenance attachment of volume {} was revoked",
        volume.name
    )))
}
