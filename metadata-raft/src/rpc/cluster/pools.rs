//! Pool RPCs.

use ashlar_proto::ids::PoolId;
use ashlar_proto::rpc::metadata as pb;
use tonic::Status;

use crate::consensus::fault::{Fault, unexpected};
use crate::context::Context;
use crate::leader::liveness::View;
use crate::model::{
    Action, Answer, Command, Feature, FlattenPolicy, Mutation, Operation, Pool, Proposal,
    RequestKey, ZoneSpread, view,
};
use crate::rpc::convert;

pub(crate) async fn create_pool(
    cx: &Context,
    request: pb::CreatePoolRequest,
) -> Result<pb::Pool, Fault> {
    let policy = convert::flatten_policy(request.spec.as_ref())?;
    let spread = zone_spread(cx, request.spec.as_ref())?;
    let spec = convert::pool_spec(request.spec)?;
    let pool = Pool {
        id: PoolId::generate(),
        name: request.name.clone(),
        spec,
    };
    let key = convert::request_key(&request.request_id)?;
    check_all_members_joined(cx)?;
    let made = propose_pool(cx, key, Operation::CreatePool(pool)).await?;
    let made = set_zone_spread(cx, spread, made).await?;
    set_flatten_policy(cx, request.name, policy, made).await
}

pub(crate) async fn update_pool(
    cx: &Context,
    request: pb::UpdatePoolRequest,
) -> Result<pb::Pool, Fault> {
    let policy = convert::flatten_policy(request.spec.as_ref())?;
    let spread = zone_spread(cx, request.spec.as_ref())?;
    let spec = convert::pool_spec(request.spec)?;
    let operation = Operation::UpdatePool {
        name: request.name.clone(),
        spec,
    };
    let key = convert::request_key(&request.request_id)?;
    let updated = propose_pool(cx, key, operation).await?;
    let updated = set_zone_spread(cx, spread, updated).await?;
    set_flatten_policy(cx, request.name, policy, updated).await
}

pub(crate) async fn delete_pool(
    cx: &Context,
    request: pb::DeletePoolRequest,
) -> Result<pb::DeletePoolResponse, Fault> {
    let key = convert::request_key(&request.request_id)?;
    cx.consensus
        .propose(Command {
            request: key,
            operation: Operation::DeletePool(request.name),
        })
        .await?;
    Ok(pb::DeletePoolResponse {})
}

pub(crate) async fn list_pools(
    cx: &Context,
    request: pb::ListPoolsRequest,
) -> Result<pb::ListPoolsResponse, Fault> {
    cx.consensus.linearize().await?;
    cx.with_view(|state, view| {
        let message = |pool: &Pool| pool_message(view, pool);
        if request.name.is_empty() {
            return Ok(pb::ListPoolsResponse {
                pools: state.pools().map(message).collect(),
            });
        }
        let pool = state
            .pool_by_name(&request.name)
            .ok_or_else(|| crate::model::no_such_pool(&request.name))?;
        Ok(pb::ListPoolsResponse {
            pools: vec![message(pool)],
        })
    })
}

pub(crate) async fn set_trash_retention(
    cx: &Context,
    request: pb::SetTrashRetentionRequest,
) -> Result<pb::Pool, Fault> {
    let key = convert::request_key(&request.request_id)?;
    let operation = Operation::SetTrashRetention {
        pool: request.pool,
        seconds: request.seconds,
    };
    propose_pool(cx, key, operation).await
}

/// The requested setting. It is checked first, so that a refused request changes nothing.
fn zone_spread(cx: &Context, spec: Option<&pb::PoolSpec>) -> Result<Option<bool>, Fault> {
    let wanted = spec.and_then(|spec| spec.spread_zones);
    if wanted.is_some() {
        cx.consensus
            .state()
            .require(Feature::PoolSettings, "spread_zones")?;
    }
    Ok(wanted)
}

async fn set_zone_spread(
    cx: &Context,
    wanted: Option<bool>,
    pool: pb::Pool,
) -> Result<pb::Pool, Fault> {
    let current = pool.spec.as_ref().and_then(|spec| spec.spread_zones);
    let spread = match wanted.filter(|_| wanted != current) {
        None => return Ok(pool),
        Some(true) => ZoneSpread::On,
        Some(false) => ZoneSpread::Off,
    };
    let action = Action::SpreadZones {
        pool: pool.name,
        spread,
    };
    propose_pool(cx, RequestKey::generate(), action).await
}

/// Sets the flatten policy, which is a separate command. A retried request sets it again.
async fn set_flatten_policy(
    cx: &Context,
    pool: String,
    policy: Option<FlattenPolicy>,
    made: pb::Pool,
) -> Result<pb::Pool, Fault> {
    let current = {
        let state = cx.consensus.state();
        let found = state.pool_by_name(&pool);
        found.map(|p| state.flatten_policy(p.id))
    };
    match policy {
        Some(policy) if current != Some(policy) => {
            let operation = Operation::SetFlattenPolicy { pool, policy };
            propose_pool(cx, RequestKey::generate(), operation).await
        }
        _ => Ok(made),
    }
}

async fn propose_pool(
    cx: &Context,
    request: RequestKey,
    mutation: impl Into<Mutation>,
) -> Result<pb::Pool, Fault> {
    match cx
        .consensus
        .propose(Proposal::new(request, mutation))
        .await?
    {
        Answer::Pool(pool) => Ok(cx.with_view(|_, view| pool_message(view, &pool))),
        other => Err(unexpected(&other)),
    }
}

fn pool_message(view: &View<'_>, pool: &Pool) -> pb::Pool {
    let mut message = view::pool(view.state, pool, |disk| view.space(disk));
    for (volume, _) in view.state.trash().filter(|(v, _)| v.pool == pool.id) {
        message.trash_volume_count += 1;
        message.trash_bytes += view.volume_bytes(volume);
    }
    message
}

/// Rejects the first pool until every member has joined. After that, a member without data must
/// have lost it (`server::bootstrap`).
pub(crate) fn check_all_members_joined(cx: &Context) -> Result<(), Fault> {
    if cx.consensus.state().pools().next().is_some() {
        return Ok(());
    }
    let cluster = cx.consensus.cluster();
    let was_there = |id: u64| id == cx.consensus.id() || cluster.heard.contains(&id);
    let mut voters = cluster.members.iter().filter(|m| m.voter);
    match voters.find(|m| !was_there(m.id)) {
        None => Ok(()),
        Some(missing) => Err(Status::unavailable(format!(
            "cannot create the first pool until metadata member {} has joined; start it, or \
             remove it with `ashlar cluster remove-member {}`",
            missing.id, missing.id
        ))
        .into()),
    }
}
