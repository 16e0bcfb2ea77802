//! Volume RPCs: create, get, list and resize.

use ashlar_proto::ids::VolumeId;
use ashlar_proto::rpc::metadata as pb;
use tonic::Status;

use super::clones::{self, create_clone};
use super::replan::{Plan, commit_planned, is_refusal};
use super::{enforces_new_name, judged_message, propose_volume, remembered_volume};
use crate::clock::unix_ms;
use crate::consensus::fault::{Fault, unexpected};
use crate::context::Context;
use crate::model::{
    self, Action, Answer, Content, CreateVolume, Operation, Pool, RequestKey, Settings, State,
    validate,
};
use crate::planner::placement::{self, Wish, growth};
use crate::rpc::convert::{self, round_up, volume_id};
use crate::rpc::schedules::check_class_schedules;

/// Maximum page size.
const PAGE_MAX: u32 = 1000;

pub(crate) async fn create_volume(
    cx: &Context,
    request: pb::CreateVolumeRequest,
) -> Result<pb::Volume, Fault> {
    let key = convert::request_key(&request.request_id)?;
    check_class_schedules(cx, &request.labels)?;
    super::settings::check_new(cx, &request).await?;
    if let Some(source) = request.source.clone() {
        if request.restore {
            return Err(Status::invalid_argument(
                "restore: the target must be a new volume, not a clone",
            )
            .into());
        }
        return create_clone(cx, key, request, &source).await;
    }
    let settings = convert::settings(&request);
    let must_be_new = enforces_new_name(cx, request.must_be_new) && !request.restore;
    let action = |create| {
        let content = match request.restore {
            true => Content::Restore(create),
            false => Content::Empty(create),
        };
        Action::Create {
            content,
            settings: settings.clone(),
            must_be_new,
        }
    };
    // Fixed for the request, so that plans differ only if the state does.
    let (id, now) = (cx.new_volume_id(), unix_ms());
    let plan = || plan_volume(cx, &key, &request, &settings, id, now);
    let commit = |create: CreateVolume| propose_volume(cx, key, action(create));
    // Apply validates the command, so a successful creation needs no read barrier. Any other
    // outcome does, including a refusal, which may result from a stale plan.
    if let Ok(Plan::Commit(create)) = plan() {
        match commit(create).await {
            Err(fault) if is_refusal(&fault) => {}
            made => return made,
        }
    }
    cx.consensus.linearize().await?;
    commit_planned(plan, commit).await
}

/// Places a volume with a given id. `request` must have `must_be_new`.
pub(crate) fn place_volume(
    cx: &Context,
    request: &pb::CreateVolumeRequest,
    id: VolumeId,
) -> Result<CreateVolume, Fault> {
    match plan_volume(
        cx,
        &RequestKey::generate(),
        request,
        &Settings::default(),
        id,
        unix_ms(),
    )? {
        Plan::Commit(create) => Ok(create),
        Plan::Done(_) => Err(Status::internal("a new volume exists already").into()),
    }
}

/// Plans a creation from the local state.
fn plan_volume(
    cx: &Context,
    key: &RequestKey,
    request: &pb::CreateVolumeRequest,
    settings: &Settings,
    id: VolumeId,
    created_unix_ms: u64,
) -> Result<Plan<CreateVolume>, Fault> {
    // Skip placement for a retry or an existing volume: the pool may be full by now.
    cx.with_view(|state, view| {
        if let Some(Answer::Volume(volume)) = state.remembered(key).map(|r| &r.answer) {
            return Ok(Plan::Done(Box::new(judged_message(view, volume))));
        }
        let mut create = new_volume(state, request, id, created_unix_ms)?;
        if request.must_be_new {
            state.check_name_is_free(&create.name)?;
        }
        if let Some(existing) = state.equal_volume(&create, settings) {
            return match existing? {
                Answer::Volume(volume) => Ok(Plan::Done(Box::new(judged_message(view, &volume)))),
                other => Err(unexpected(&other)),
            };
        }
        let pool = state
            .pool(create.pool)
            .ok_or_else(|| model::no_such_pool(&request.pool))?;
        let preferred = state.node_by_name(&request.preferred_node).map(|n| n.id);
        if request.require_preferred_node && preferred.is_none() {
            let shown: String = request
                .preferred_node
                .chars()
                .take(validate::NAME_BYTES_MAX)
                .collect();
            return Err(Status::not_found(format!(
                "preferred_node: no node {shown:?} is registered; see `ashlar node list`"
            ))
            .into());
        }
        let wish = Wish {
            pool: &pool.spec,
            size_bytes: create.size_bytes,
            replicas: create.replicas,
            groups: request.groups,
            preferred,
            require_preferred: request.require_preferred_node,
        };
        let spread = state.zone_spread(pool.id);
        create.groups = placement::place_in_zones(state, view, &wish, create.min_replicas, spread)?;
        Ok(Plan::Commit(create))
    })
}

pub(crate) async fn get_volume(
    cx: &Context,
    request: pb::GetVolumeRequest,
) -> Result<pb::Volume, Fault> {
    let id = if request.volume_id.is_empty() {
        None
    } else {
        Some(volume_id(&request.volume_id)?)
    };
    cx.consensus.linearize().await?;
    let found = cx.with_view(|state, view| {
        let volume = match id {
            Some(id) => state.volume(id).filter(|v| !v.hidden),
            None => super::lookup::by_name_or_claim(state, &request.name)?,
        };
        Ok::<_, Status>(volume.map(|v| clones::message(view, v)))
    })?;
    let mut volume = found.ok_or_else(|| {
        let name = request.name.chars().take(validate::NAME_BYTES_MAX);
        let shown: String = id.map_or_else(|| name.collect(), |id| id.to_string());
        Status::not_found(format!(
            "volume {shown:?} does not exist; see `ashlar volume list`"
        ))
    })?;
    if let Some(migration) = &mut volume.migration {
        migration.waits_for = cx
            .leader
            .relocations
            .blocked_reason(&volume.volume_id)
            .unwrap_or_default();
    }
    Ok(volume)
}

pub(crate) async fn list_volumes(
    cx: &Context,
    request: pb::ListVolumesRequest,
) -> Result<pb::ListVolumesResponse, Fault> {
    cx.consensus.linearize().await?;
    let size = match request.page_size {
        0 => PAGE_MAX,
        size => size.min(PAGE_MAX),
    } as usize;
    let mut volumes: Vec<_> = cx.with_view(|state, view| {
        let page = state.volumes_by_name_after(&request.page_token);
        let page = page.take(size + 1);
        page.map(|v| judged_message(view, v)).collect()
    });
    let more = volumes.len() > size;
    volumes.truncate(size);
    let last = volumes.last().filter(|_| more).map(|v| v.name.clone());
    Ok(pb::ListVolumesResponse {
        volumes,
        next_page_token: last.unwrap_or_default(),
    })
}

pub(crate) async fn resize_volume(
    cx: &Context,
    request: pb::ResizeVolumeRequest,
) -> Result<pb::Volume, Fault> {
    let volume = volume_id(&request.volume_id)?;
    let size_bytes = round_up(request.size_bytes);
    let key = convert::request_key(&request.request_id)?;
    cx.consensus.linearize().await?;
    let plan = || {
        // A retry of a split would be planned as a plain resize, which is another kind of command.
        if let Some(resized) = remembered_volume(cx, &key)
            && (&resized.volume_id, resized.size_bytes) == (&request.volume_id, size_bytes)
        {
            return Ok(Plan::Done(Box::new(resized)));
        }
        plan_resize(cx, volume, size_bytes).map(Plan::Commit)
    };
    let resized = commit_planned(plan, |operation| propose_volume(cx, key, operation)).await;
    cx.leader.hints.relocate.notify_one();
    resized
}

fn plan_resize(cx: &Context, id: VolumeId, size_bytes: u64) -> Result<Operation, Fault> {
    cx.with_view(|state, view| {
        let volume = state.require_volume(id)?;
        let operation = growth::plan(state, view, volume, size_bytes)?;
        if matches!(operation, Operation::SplitVolume { .. })
            && cx.leader.maintenance.keeps_epoch(volume)
        {
            return Err(Status::unavailable(format!(
                "cannot split the replica groups of volume {} while its client restarts; try again",
                volume.name
            ))
            .into());
        }
        Ok(operation)
    })
}

/// The named pool, or the only pool if the name is empty.
fn pool_of<'a>(state: &'a State, name: &str) -> Result<&'a Pool, Fault> {
    let mut pools = state.pools();
    let only = match (name, pools.next(), pools.next()) {
        ("", only, None) => only,
        _ => None,
    };
    let pool = only.or_else(|| state.pool_by_name(name));
    Ok(pool.ok_or_else(|| model::no_such_pool(name))?)
}

/// A creation with its defaults, without a placement.
fn new_volume(
    state: &State,
    request: &pb::CreateVolumeRequest,
    id: VolumeId,
    created_unix_ms: u64,
) -> Result<CreateVolume, Fault> {
    let pool = pool_of(state, &request.pool)?;
    let replicas = match request.replicas {
        0 => pool.spec.replicas,
        replicas => convert::count("replicas", replicas)?,
    };
    let min_replicas = match request.min_replicas {
        0 => validate::default_min_replicas(replicas),
        min => convert::count("min_replicas", min)?,
    };
    let size_bytes = round_up(request.size_bytes);
    validate::name("name", &request.name)?;
    validate::size("size_bytes", size_bytes)?;
    validate::replica_counts(replicas, min_replicas)?;
    Ok(CreateVolume {
        volume: id,
        name: request.name.clone(),
        size_bytes,
        pool: pool.id,
        replicas,
        min_replicas,
        groups: Vec::new(),
        labels: convert::labels(request.labels.clone()),
        created_unix_ms,
    })
}
