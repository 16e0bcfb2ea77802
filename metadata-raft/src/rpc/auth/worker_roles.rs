//! Object-level limits of the `backup` (J8) and `mirror` roles, in addition to the table of RPCs.

use ashlar_proto::access::{BACKUP_SNAPSHOT_LABEL as LABEL, Role};
use ashlar_proto::backup_request::SOURCE_LABEL;
use ashlar_proto::ids::{SnapshotId, VolumeId};
use ashlar_proto::rpc::metadata as pb;
use tonic::Status;

use super::origin::Origin;
use super::request_scope::{Actor, Object, Scope};
use crate::consensus::fault::Fault;
use crate::context::Context;
use crate::model::{State, Volume};
use crate::rpc::router::catch_up;

pub(super) fn is_worker(role: Role) -> bool {
    matches!(role, Role::Backup | Role::Mirror)
}

pub(super) async fn check(cx: &Context, role: Role, scope: &Scope<'_>) -> Result<(), Fault> {
    if matches!((scope.actor, scope.object), (Actor::Any, None)) {
        return Ok(());
    }
    cx.consensus.linearize().await?;
    let state = cx.consensus.state();
    let is_backup = role == Role::Backup;
    let is_allowed = match (scope.actor, scope.object) {
        (Actor::Viewer { volume }, _) => is_backup || may_watch(&state, role, volume),
        (Actor::Reader { snapshot, ticket }, _) => {
            (is_backup && !ticket) || may_use(&state, role, snapshot)
        }
        (Actor::Opener { volume, mode, .. }, _) => {
            mode == pb::AttachMode::Exclusive as i32 && may_write(&state, role, volume)
        }
        (Actor::Holders { volumes, .. }, _) => volumes
            .iter()
            .all(|v| may_watch(&state, role, &v.volume_id)),
        (Actor::Holder { volume, .. }, _) | (Actor::Any, Some(Object::Volume(volume))) => {
            may_write(&state, role, volume)
        }
        (_, Some(Object::Snapshots(ids))) => ids.iter().all(|id| may_use(&state, role, id)),
        (_, Some(Object::NewSnapshots(items))) => items.iter().all(|i| may_take(cx, &state, i)),
        (_, Some(Object::Mirror(_))) => !is_backup,
        _ => false,
    };
    if is_allowed {
        Ok(())
    } else {
        Err(denied(role).into())
    }
}

/// The check of WatchVolumes, which any member serves.
pub(crate) async fn check_watch(
    cx: &Context,
    origin: &Origin,
    volumes: &[Vec<u8>],
) -> Result<(), Status> {
    let Some(role) = origin
        .caller
        .identity()
        .map(|i| i.role)
        .filter(|role| is_worker(*role))
    else {
        return Ok(());
    };
    catch_up(cx).await?;
    let state = cx.consensus.state();
    match !volumes.is_empty() && volumes.iter().all(|id| may_watch(&state, role, id)) {
        true => Ok(()),
        false => Err(denied(role)),
    }
}

fn denied(role: Role) -> Status {
    Status::permission_denied(match role {
        Role::Backup => {
            "the backup role can snapshot only volumes of a running backup schedule, read or \
             delete only backup snapshots, and write only volumes that await a requested restore; \
             use an admin certificate"
        }
        _ => {
            "the mirror role can read only the points of mirrors, and write only standby volumes; \
             use an admin certificate"
        }
    })
}

fn find<'a>(state: &'a State, id: &[u8]) -> Option<&'a Volume> {
    Some(&**state.volume(VolumeId::from_slice(id)?)?)
}

fn may_watch(state: &State, role: Role, id: &[u8]) -> bool {
    match role {
        Role::Backup => may_write(state, role, id),
        _ => find(state, id).is_some_and(|v| state.mirrors().of_volume(v.id).is_some()),
    }
}

fn may_write(state: &State, role: Role, id: &[u8]) -> bool {
    find(state, id).is_some_and(|volume| match role {
        Role::Backup => volume.is_restoring() && volume.labels.contains_key(SOURCE_LABEL),
        _ => state.mirrors().is_standby(volume.id),
    })
}

/// A missing snapshot passes, so that the handler reports it.
fn may_use(state: &State, role: Role, id: &[u8]) -> bool {
    let snapshot = SnapshotId::from_slice(id).and_then(|id| state.snapshots().get(id));
    snapshot.is_none_or(|snapshot| match role {
        Role::Backup => snapshot.labels.contains_key(LABEL),
        _ => state.mirror_of_snapshot(snapshot.id).is_some(),
    })
}

fn may_take(cx: &Context, state: &State, item: &pb::CreateSnapshotItem) -> bool {
    let is_in_job = cx.leader.backup_runs().includes(&item.volume_id);
    // Another label could make the snapshot count towards a schedule's retention.
    item.labels.keys().eq([LABEL]) && (is_in_job || is_selected(state, &item.volume_id))
}

/// Covers the jobs of a previous leader, which this one does not know.
fn is_selected(state: &State, volume_id: &[u8]) -> bool {
    let schedules = state.schedules().iter();
    let mut running = schedules.filter(|s| s.backup.is_some() && s.is_running());
    find(state, volume_id).is_some_and(|volume| running.any(|s| s.target.selects(volume)))
}
