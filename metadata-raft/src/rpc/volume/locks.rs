//! The RPCs of lock owners (docs/internals/locks.md).

use std::time::Instant;

use ashlar_proto::ids::{ClientId, Epoch, SnapshotId, VolumeId};
use ashlar_proto::unstable::control::{
    AcquireLockRequest, AcquireLockResponse, DiscardLockedRequest, DiscardLockedResponse, LockMode,
    RenewLockRequest, RenewLockResponse,
};
use ashlar_proto::unstable::lock::TAKE_OVER_AFTER;
use prost::Message as _;
use tonic::Status;

use super::propose_volume;
use crate::consensus::fault::{Fault, refusal_status};
use crate::context::Context;
use crate::model::lock::{AcquireLock, Claim};
use crate::model::{Action, Feature, Proposal};
use crate::rpc::convert::{self, request_key, volume_id};
use crate::workflows::maintenance::vacate;

pub(crate) async fn acquire_lock(
    cx: &Context,
    request: AcquireLockRequest,
) -> Result<AcquireLockResponse, Fault> {
    let (key, volume) = (
        request_key(&request.request_id)?,
        volume_id(&request.volume_id)?,
    );
    let owner = convert::id("client_id", &request.client_id, ClientId::from_slice)?;
    let snapshot = |field, id: &[u8]| {
        SnapshotId::from_slice(id)
            .ok_or_else(|| Status::invalid_argument(format!("{field}: must be 16 bytes")))
    };
    cx.consensus.linearize().await?;
    check_level(cx)?;
    let claim = match request.mode() {
        LockMode::Begin => Claim::Begin {
            undo: snapshot("undo_snapshot_id", &request.undo_snapshot_id)?,
            epoch: Epoch(request.volume_epoch),
        },
        LockMode::TakeOver => Claim::TakeOver {
            lock_epoch: replaced_epoch(cx, volume, owner, request.lock_epoch)?,
            releases_undo: request.release_undo,
        },
        LockMode::Fill => Claim::Fill {
            lock_epoch: replaced_epoch(cx, volume, owner, 0)?,
        },
        LockMode::Unspecified => return Err(Status::invalid_argument("mode: unknown value").into()),
    };
    let action = Action::AcquireLock(AcquireLock {
        volume,
        owner,
        target: snapshot("snapshot_id", &request.snapshot_id)?,
        owner_name: request.client_name,
        claim,
    });
    vacate(cx, volume, None).await?;
    // Before the commit, so that the lock never looks abandoned.
    cx.leader.liveness().hear_client(Instant::now(), owner);
    let locked = propose_volume(cx, key, action).await?;
    Ok(AcquireLockResponse {
        lock_epoch: locked.revision,
        volume: locked.encode_to_vec(),
    })
}

/// The epoch of the lock that `client` may replace (O4). The caller names one unless `wanted` is 0.
fn replaced_epoch(
    cx: &Context,
    volume: VolumeId,
    client: ClientId,
    wanted: u64,
) -> Result<Option<u64>, Status> {
    cx.with_view(|state, view| {
        let lock = state.lock(volume);
        let named = (wanted != 0).then_some(wanted);
        let Some(lock) = lock.filter(|lock| named.is_none_or(|epoch| epoch == lock.epoch)) else {
            // The state machine refuses a stale epoch, unless the request is a retry.
            return Ok(named);
        };
        let silence = view.liveness.client_silence(view.now, lock.owner);
        if lock.owner == client || silence >= Some(TAKE_OVER_AFTER) {
            return Ok(Some(lock.epoch));
        }
        Err(Status::aborted(format!(
            "{} is writing to it; wait for that process, or stop it",
            lock.owner_name
        )))
    })
}

pub(crate) async fn renew_lock(
    cx: &Context,
    request: RenewLockRequest,
) -> Result<RenewLockResponse, Fault> {
    let volume = volume_id(&request.volume_id)?;
    let client = convert::id("client_id", &request.client_id, ClientId::from_slice)?;
    // A deposed leader must not keep the renewals from its successor.
    cx.consensus.linearize().await?;
    let owner = cx.consensus.state().lock(volume).map(|lock| lock.owner);
    if owner != Some(client) {
        return Err(Status::failed_precondition("the caller does not own the lock").into());
    }
    cx.leader.liveness().hear_client(Instant::now(), client);
    Ok(RenewLockResponse {})
}

pub(crate) async fn discard_locked(
    cx: &Context,
    request: DiscardLockedRequest,
) -> Result<DiscardLockedResponse, Fault> {
    let volume = volume_id(&request.volume_id)?;
    let action = Action::DiscardLocked {
        volume,
        lock_epoch: Some(request.lock_epoch),
    };
    let proposal = Proposal::new(request_key(&request.request_id)?, action);
    cx.consensus.linearize().await?;
    check_level(cx)?;
    cx.consensus.propose(proposal).await?;
    Ok(DiscardLockedResponse {})
}

fn check_level(cx: &Context) -> Result<(), Status> {
    let state = cx.consensus.state();
    let supported = state.require(Feature::LockOwners, "a lock with an owner");
    supported.map_err(refusal_status)
}
