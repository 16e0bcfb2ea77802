//! Volume RPCs: delete, and list, restore and purge the trash.

use ashlar_proto::ids::VolumeId;
use ashlar_proto::rpc::metadata as pb;

use super::propose_volume;
use crate::clock::unix_ms;
use crate::consensus::fault::Fault;
use crate::context::Context;
use crate::health::health_message;
use crate::model::{Command, Operation, State};
use crate::rpc::convert::{request_key, volume_id};
use crate::workflows::maintenance::vacate;

/// A page stays below gRPC's 4 MiB even with the largest labels.
const TRASH_PAGE: usize = 64;

pub(crate) async fn delete_volume(
    cx: &Context,
    request: pb::DeleteVolumeRequest,
) -> Result<pb::DeleteVolumeResponse, Fault> {
    let volume = volume_id(&request.volume_id)?;
    let request = request_key(&request.request_id)?;
    vacate(cx, volume, None).await?;
    // A new leader may not have applied the pool's retention yet.
    cx.consensus.linearize().await?;
    let operation = deletion(&cx.consensus.state(), volume);
    cx.consensus.propose(Command { request, operation }).await?;
    let entry = cx.consensus.state().trash_entry(volume);
    Ok(pb::DeleteVolumeResponse {
        trash_expires_unix_ms: entry.map_or(0, |entry| entry.expires_unix_ms),
    })
}

/// Without a retention, this is the command that every feature level supports.
fn deletion(state: &State, volume: VolumeId) -> Operation {
    match state.volume(volume).map(|v| state.trash_retention(v.pool)) {
        None | Some(0) => Operation::DeleteVolume(volume),
        Some(_) => Operation::TrashVolume {
            volume,
            now_unix_ms: unix_ms(),
        },
    }
}

pub(crate) async fn list_trash(
    cx: &Context,
    request: pb::ListTrashRequest,
) -> Result<pb::ListTrashResponse, Fault> {
    let after = match request.after_volume_id.as_slice() {
        [] => VolumeId::NIL,
        id => volume_id(id)?,
    };
    cx.consensus.linearize().await?;
    Ok(cx.with_view(|state, view| {
        let page = state.trash_after(after).take(TRASH_PAGE);
        let volumes = page.map(|(volume, entry)| pb::TrashedVolume {
            volume_id: volume.id.to_vec(),
            name: volume.name.clone(),
            pool: (state.pool(volume.pool).map(|p| p.name.clone())).unwrap_or_default(),
            size_bytes: volume.size_bytes,
            used_bytes: view.volume_bytes(volume),
            labels: volume.labels.clone().into_iter().collect(),
            deleted_unix_ms: entry.deleted_unix_ms,
            expires_unix_ms: entry.expires_unix_ms,
            health: Some(health_message(view, volume)),
        });
        pb::ListTrashResponse {
            volumes: volumes.collect(),
        }
    }))
}

pub(crate) async fn restore_volume(
    cx: &Context,
    request: pb::RestoreVolumeRequest,
) -> Result<pb::Volume, Fault> {
    let key = request_key(&request.request_id)?;
    let operation = Operation::RestoreVolume {
        volume: volume_id(&request.volume_id)?,
        name: request.name,
    };
    propose_volume(cx, key, operation).await
}

pub(crate) async fn purge_volume(
    cx: &Context,
    request: pb::PurgeVolumeRequest,
) -> Result<pb::PurgeVolumeResponse, Fault> {
    let operation = Operation::PurgeVolume(volume_id(&request.volume_id)?);
    let request = request_key(&request.request_id)?;
    cx.consensus.propose(Command { request, operation }).await?;
    Ok(pb::PurgeVolumeResponse {})
}
