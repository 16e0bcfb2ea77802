//! The MigrateVolume RPC.
//!
//! Invariants:
//! - A migration starts only if the whole volume fits. A later shortage appears in `waits_for`.
//! - A clone for another pool is created beside its source and then migrated. Each retry requests
//!   the migration until it is recorded.

use ashlar_proto::ids::VolumeId;
use ashlar_proto::rpc::metadata as pb;

use super::{find_volume, propose_volume, remembered_volume};
use crate::clock::unix_ms;
use crate::consensus::fault::Fault;
use crate::context::Context;
use crate::model::{Action, Feature, Mutation, Operation, RequestKey, no_such_pool};
use crate::planner::placement::migration_space;
use crate::planner::relocation::migrate;
use crate::rpc::convert::{self, volume_id};

pub(crate) async fn migrate_volume(
    cx: &Context,
    request: pb::MigrateVolumeRequest,
) -> Result<pb::Volume, Fault> {
    let id = volume_id(&request.volume_id)?;
    let key = convert::request_key(&request.request_id)?;
    cx.consensus.linearize().await?;
    match remembered_volume(cx, &key) {
        Some(volume) => Ok(volume),
        None if request.family => {
            start_migration(cx, key, id, &request.pool, Subject::Family).await
        }
        None => start_migration(cx, key, id, &request.pool, Subject::Volume).await,
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Subject {
    Volume,
    Family,
    /// A clone that was just created for the pool. It is usable while it waits for space.
    NewClone,
}

async fn start_migration(
    cx: &Context,
    key: RequestKey,
    id: VolumeId,
    pool: &str,
    subject: Subject,
) -> Result<pb::Volume, Fault> {
    find_volume(cx, id)?;
    let to = cx.with_view(|state, view| {
        let pool = state.pool_by_name(pool).ok_or_else(|| no_such_pool(pool))?;
        let mut members = vec![id];
        if subject == Subject::Family {
            state.require(Feature::FamilyMoves, "family: migrating a family")?;
            members = state.family(id);
        }
        // A repeated request was checked before its own replicas took the space.
        members.retain(|id| state.migration(*id).is_none_or(|m| m.to != pool.id));
        for volume in members.iter().filter_map(|id| state.volume(*id)) {
            if pool.id == volume.pool {
                // Migrating back needs no free space, only enough failure domains.
                migrate::check_domains(state, volume, pool, volume.replicas)?;
                continue;
            }
            let min_online = match volume.source.is_some() && !volume.opened_once {
                true => volume.min_replicas,
                false => volume.replicas,
            };
            migrate::check_room_degraded(state, view, volume, volume.size_bytes, pool, min_online)?;
        }
        if subject != Subject::NewClone {
            migration_space::check(state, view, &members.into_iter().collect(), pool)?;
        }
        Ok::<_, Fault>(pool.id)
    })?;
    let (volume, now_unix_ms) = (id, unix_ms());
    let mutation: Mutation = match subject {
        Subject::Family => Action::MigrateFamily {
            volume,
            to,
            now_unix_ms,
        }
        .into(),
        Subject::Volume | Subject::NewClone => Operation::MigrateVolume {
            volume,
            to,
            now_unix_ms,
        }
        .into(),
    };
    let sent = propose_volume(cx, key, mutation).await;
    cx.leader.hints.relocate.notify_one();
    sent
}

/// Migrates a clone to the requested pool, unless it is already there or on its way.
pub(crate) async fn migrate_clone(
    cx: &Context,
    copy: pb::Volume,
    pool: &str,
) -> Result<pb::Volume, Fault> {
    let to = copy.migration.as_ref().map_or(&copy.pool, |m| &m.pool);
    if pool.is_empty() || to == pool {
        return Ok(copy);
    }
    let id = volume_id(&copy.volume_id)?;
    start_migration(cx, RequestKey::generate(), id, pool, Subject::NewClone).await
}
