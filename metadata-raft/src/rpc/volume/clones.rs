//! Clone, flatten and revert RPCs (docs/internals/snapshots.md, C1, C7).
//!
//! Invariants:
//! - Cloning a volume takes a snapshot, which the clone command deletes. After a failure, the
//!   `snapshot_gc` reconciler deletes it.
//! - A retry finds the clone by name and source, even if the source was deleted.

use std::time::Duration;

use ashlar_proto::ids::{ClientId, Epoch, SnapshotId, VolumeId};
use ashlar_proto::rpc::metadata as pb;
use tonic::Status;

use super::migrate::migrate_clone;
use super::{enforces_new_name, judged_message, propose_volume};
use crate::clock::unix_ms;
use crate::consensus::fault::{Fault, unexpected};
use crate::context::Context;
use crate::leader::liveness::{View, layers};
use crate::model::{
    Action, Answer, CloneVolume, Content, Feature, NewSnapshot, Operation, RequestKey,
    ReserveSnapshots, Source, State, Volume, no_such_pool, validate,
};
use crate::planner::relocation::{self, migrate};
use crate::rpc::convert::{self, round_up, snapshot_id, volume_id};
use crate::workflows::freeze::freeze;
use crate::workflows::maintenance::vacate;
use crate::workflows::snapshot::take_snapshots;

/// Less than the time for which callers retry.
const FREEZE_WAIT: Duration = Duration::from_secs(6);

/// The next step of a clone request.
enum Plan {
    /// The volume already exists.
    Existing(Box<pb::Volume>),
    /// Clone the given snapshot. If it is `NIL`, first take one of this volume.
    Make(CloneVolume, VolumeId),
}

pub(crate) async fn create_clone(
    cx: &Context,
    key: RequestKey,
    request: pb::CreateVolumeRequest,
    source: &pb::create_volume_request::Source,
) -> Result<pb::Volume, Fault> {
    let pool = request.pool.clone();
    let copy = clone_in_place(cx, key, request, source).await?;
    migrate_clone(cx, copy, &pool).await
}

async fn clone_in_place(
    cx: &Context,
    key: RequestKey,
    request: pb::CreateVolumeRequest,
    source: &pb::create_volume_request::Source,
) -> Result<pb::Volume, Fault> {
    use pb::create_volume_request::Source as Asked;
    let source = match source {
        Asked::SnapshotId(id) => Source::Snapshot(snapshot_id(id)?),
        Asked::VolumeId(id) => Source::Volume(volume_id(id)?),
    };
    cx.consensus.linearize().await?;
    let plan =
        cx.with_view(|state, view| plan(state, view, &key, &request, source, cx.new_volume_id()))?;
    let must_be_new = enforces_new_name(cx, request.must_be_new);
    let action = |clone| {
        let (content, settings) = (Content::Clone(clone), convert::settings(&request));
        Action::Create {
            content,
            settings,
            must_be_new,
        }
    };
    let (mut clone, of) = match plan {
        Plan::Existing(volume) => return Ok(*volume),
        Plan::Make(clone, of) => (clone, of),
    };
    if !clone.snapshot.is_nil() {
        return propose_volume(cx, key, action(clone)).await;
    }
    let id = SnapshotId::generate();
    let mut reserve = ReserveSnapshots {
        snapshots: vec![NewSnapshot {
            id,
            name: format!("clone-{id}"),
            volume: of,
            labels: crate::model::Labels::new(),
        }],
        group: None,
        created_unix_ms: clone.created_unix_ms,
    };
    let frozen = freeze(cx, &mut reserve, FREEZE_WAIT).await?;
    // The snapshot needs its own request key; the caller's key is for the clone.
    let commit = RequestKey::generate();
    let (ids, taking) =
        take_snapshots(cx, commit, vec![id], Operation::ReserveForClone(reserve)).await?;
    drop(frozen);
    clone.snapshot = ids.first().copied().unwrap_or(id);
    if request.size_bytes == 0
        && let Some(taken) = cx.consensus.state().snapshots().get(clone.snapshot)
    {
        clone.size_bytes = taken.size_bytes;
    }
    let made = propose_volume(cx, key, action(clone)).await;
    drop(taking);
    made
}

pub(crate) async fn flatten_volume(
    cx: &Context,
    request: pb::FlattenVolumeRequest,
) -> Result<pb::Volume, Fault> {
    let key = convert::request_key(&request.request_id)?;
    let operation = Operation::FlattenVolume(volume_id(&request.volume_id)?);
    propose_volume(cx, key, operation).await
}

pub(crate) async fn begin_revert(
    cx: &Context,
    request: pb::BeginRevertRequest,
) -> Result<pb::Volume, Fault> {
    let key = convert::request_key(&request.request_id)?;
    let volume = volume_id(&request.volume_id)?;
    let operation = Operation::BeginRevert {
        volume,
        snapshot: snapshot_id(&request.snapshot_id)?,
    };
    vacate(cx, volume, None).await?;
    propose_volume(cx, key, operation).await
}

pub(crate) async fn end_revert(
    cx: &Context,
    request: pb::EndRevertRequest,
) -> Result<pb::Volume, Fault> {
    let key = convert::request_key(&request.request_id)?;
    let operation = Operation::EndRevert {
        volume: volume_id(&request.volume_id)?,
        snapshot: snapshot_id(&request.snapshot_id)?,
        client: convert::id("client_id", &request.client_id, ClientId::from_slice)?,
        epoch: Epoch(request.epoch),
    };
    propose_volume(cx, key, operation).await
}

/// A volume with the reported progress of its flattening.
pub(crate) fn message(view: &View<'_>, volume: &Volume) -> pb::Volume {
    let mut message = judged_message(view, volume);
    if let Some(flatten) = &mut message.flatten {
        let left = layers::inherited(view.liveness, volume);
        flatten.replicas_left = left.replicas;
        flatten.chunks_left = left.chunks;
    }
    message
}

fn plan(
    state: &State,
    view: &View<'_>,
    key: &RequestKey,
    request: &pb::CreateVolumeRequest,
    source: Source,
    id: VolumeId,
) -> Result<Plan, Fault> {
    if let Some(Answer::Volume(volume)) = state.remembered(key).map(|r| &r.answer) {
        return Ok(Plan::Existing(Box::new(judged_message(view, volume))));
    }
    validate::name("name", &request.name)?;
    if request.must_be_new {
        state.check_name_is_free(&request.name)?;
    }
    let min_replicas = match request.min_replicas {
        0 => None,
        min => Some(convert::count("min_replicas", min)?),
    };
    let size_bytes = match request.size_bytes {
        0 => None,
        size => Some(round_up(size)),
    };
    let mut clone = CloneVolume {
        volume: id,
        name: request.name.clone(),
        size_bytes: size_bytes.unwrap_or(0),
        min_replicas: min_replicas.unwrap_or(0),
        snapshot: SnapshotId::NIL,
        source,
        labels: convert::labels(request.labels.clone()),
        created_unix_ms: unix_ms(),
    };
    if let Some(existing) = state.volume_by_name(&request.name) {
        let settings = convert::settings(request);
        clone.size_bytes = size_bytes.unwrap_or(existing.size_bytes);
        clone.min_replicas = min_replicas.unwrap_or(existing.min_replicas);
        return match state.equal_clone(&clone, &settings) {
            Some(Ok(Answer::Volume(volume))) => {
                Ok(Plan::Existing(Box::new(judged_message(view, &volume))))
            }
            Some(Ok(other)) => Err(unexpected(&other)),
            Some(Err(refusal)) => Err(refusal.into()),
            None => Err(Status::internal("the name index refers to a missing volume").into()),
        };
    }
    let (origin, size) = match source {
        Source::Snapshot(id) => {
            let snapshot = state.snapshots().get(id).filter(|s| s.is_shown());
            let snapshot = snapshot.ok_or_else(|| {
                Status::not_found(format!(
                    "source: snapshot {id} does not exist; see `ashlar snapshot list`"
                ))
            })?;
            clone.snapshot = id;
            (state.volume(snapshot.volume), snapshot.size_bytes)
        }
        Source::Volume(id) => {
            let volume = state.volume(id).filter(|v| !v.hidden);
            (volume, volume.map_or(0, |v| v.size_bytes))
        }
    };
    let origin = origin.ok_or_else(|| {
        Status::not_found("source: that volume does not exist; see `ashlar volume list`")
    })?;
    clone.size_bytes = size_bytes.unwrap_or(size);
    clone.min_replicas = min_replicas.unwrap_or(origin.min_replicas);
    validate::size("size_bytes", clone.size_bytes)?;
    validate::replica_counts(origin.replicas, clone.min_replicas)?;
    if clone.size_bytes < size {
        return Err(Status::invalid_argument(format!(
            "size_bytes: {} is less than the {size} bytes of the source; a clone must be at least \
             as large",
            clone.size_bytes
        ))
        .into());
    }
    state.check_growth(origin.id, clone.size_bytes)?;
    check_place(state, request, origin)?;
    check_pool(state, view, &request.pool, origin, clone.size_bytes)?;
    state.check_may_clone(origin)?;
    relocation::check_may_clone(state, view, origin)?;
    Ok(Plan::Make(clone, origin.id))
}

/// Checks that the clone can migrate to the requested pool.
fn check_pool(
    state: &State,
    view: &View<'_>,
    pool: &str,
    origin: &Volume,
    size_bytes: u64,
) -> Result<(), Fault> {
    if pool.is_empty() {
        return Ok(());
    }
    // NOT_FOUND is reserved for a missing source.
    let unknown = || Status::invalid_argument(format!("pool: {}", no_such_pool(pool)));
    let pool = state.pool_by_name(pool).ok_or_else(unknown)?;
    if pool.id == origin.pool {
        return Ok(());
    }
    state.require(Feature::Migration, "pool: cloning into another pool")?;
    migrate::check_room_degraded(state, view, origin, size_bytes, pool, origin.min_replicas)?;
    Ok(())
}

/// Checks the request against the source's placement, which a clone inherits.
fn check_place(
    state: &State,
    request: &pb::CreateVolumeRequest,
    origin: &Volume,
) -> Result<(), Fault> {
    let pool = state
        .pool(origin.pool)
        .map_or("", |pool| pool.name.as_str());
    let (replicas, groups) = (u32::from(origin.replicas), origin.groups.len() as u32);
    let same = (request.replicas == 0 || request.replicas == replicas)
        && (request.groups == 0 || request.groups == groups);
    if !same {
        return Err(Status::invalid_argument(format!(
            "a clone is created on the disks of its source, in pool {pool} with {replicas} \
             replicas in {groups} groups; omit replicas and groups, and change the replica count \
             afterwards"
        ))
        .into());
    }
    let node = state.node_by_name(&request.preferred_node).map(|n| n.id);
    let on_node = |disk| state.disk(disk).is_some_and(|d| Some(d.node) == node);
    let mut staying = (origin.all_replicas()).filter(|(_, r)| r.leaving_for.is_none());
    if request.require_preferred_node && !staying.any(|(_, r)| on_node(r.disk)) {
        return Err(Status::resource_exhausted(format!(
            "preferred_node: no replica of the source is on node {:?}, and a clone is created on \
             the disks of its source; move a replica there first (`ashlar replica move`)",
            request.preferred_node
        ))
        .into());
    }
    Ok(())
}
