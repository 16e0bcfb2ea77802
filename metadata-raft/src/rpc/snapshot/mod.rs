//! Snapshot RPCs. `workflows::snapshot` has the protocol that takes a snapshot.

pub(crate) mod freezes;
pub(crate) mod reader;
mod space_limit;

use std::time::Duration;

use ashlar_proto::ids::{ClientId, Epoch, SnapshotGroupId, SnapshotId, SnapshotNumber, VolumeId};
use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::unstable::settings;
use tonic::Status;

use super::convert::{self, snapshot_id, volume_id};
use crate::clock::unix_ms;
use crate::consensus::fault::Fault;
use crate::context::Context;
use crate::health::is_snapshot_unavailable;
use crate::leader::liveness::{View, layers};
use crate::model::{
    Answer, Command, NewSnapshot, Operation, ReserveSnapshots, Snapshot, SnapshotGroup,
    SnapshotState, State, validate, view,
};
use crate::rpc::volume::settings::invalid;
use crate::workflows::freeze::freeze;
use crate::workflows::snapshot::take_snapshots;

/// Maximum page size.
const PAGE_MAX: u32 = 1000;

pub(crate) async fn create_snapshots(
    cx: &Context,
    request: pb::CreateSnapshotsRequest,
) -> Result<pb::CreateSnapshotsResponse, Fault> {
    let key = convert::request_key(&request.request_id)?;
    let must_be_new = request.must_be_new;
    let freeze_wait = Duration::from_secs(request.freeze_wait_seconds.into());
    let mut reserve = reservation(request)?;
    let remembered = {
        let state = cx.consensus.state();
        state.remembered(&key).map(|r| r.answer.clone())
    };
    if let Some(Answer::Snapshots(ids)) = remembered {
        cx.consensus.linearize().await?;
        return created_response(cx, &ids);
    }
    cx.with_view(|_, view| space_limit::check(view, &reserve))?;
    let frozen = freeze(cx, &mut reserve, freeze_wait).await?;
    // No read barrier is needed: the commands are validated when they are applied.
    let ids: Vec<_> = reserve.snapshots.iter().map(|s| s.id).collect();
    let (taken, taking) =
        take_snapshots(cx, key, ids.clone(), Operation::ReserveSnapshots(reserve)).await?;
    drop((taking, frozen));
    let answer = created_response(cx, &taken)?;
    // An earlier attempt of this request, whose response was lost, may have created them.
    let is_own = taken == ids || cx.consensus.state().remembered(&key).is_some();
    match must_be_new && !is_own {
        true => Err(already_exists(&answer.snapshots).into()),
        false => Ok(answer),
    }
}

/// The response for committed snapshots.
fn created_response(
    cx: &Context,
    ids: &[SnapshotId],
) -> Result<pb::CreateSnapshotsResponse, Fault> {
    let snapshots = cx.with_view(|state, view| {
        let ready = ids.iter().map(|id| {
            let snapshot = state.snapshots().get(*id);
            let snapshot = snapshot.ok_or_else(|| {
                Status::aborted(
                    "the snapshot was cancelled or deleted concurrently; try again with a new \
                     request_id",
                )
            })?;
            if snapshot.state == SnapshotState::Pending {
                return Err(Status::aborted(format!(
                    "snapshot {} is being taken by another request; try again",
                    snapshot.name
                )));
            }
            Ok(message(state, view, snapshot))
        });
        ready.collect::<Result<Vec<_>, Status>>()
    })?;
    Ok(pb::CreateSnapshotsResponse { snapshots })
}

pub(crate) async fn get_snapshot(
    cx: &Context,
    request: pb::GetSnapshotRequest,
) -> Result<pb::Snapshot, Fault> {
    let id = if request.snapshot_id.is_empty() {
        None
    } else {
        Some(snapshot_id(&request.snapshot_id)?)
    };
    cx.consensus.linearize().await?;
    cx.with_view(|state, view| {
        let snapshots = state.snapshots();
        let found = match id {
            Some(id) => snapshots
                .get(id)
                .filter(|s| s.state != SnapshotState::Hidden),
            None => snapshots.by_name(&request.name),
        };
        let found = found.ok_or_else(|| {
            let shown: String = match id {
                Some(id) => id.to_string(),
                None => request
                    .name
                    .chars()
                    .take(validate::NAME_BYTES_MAX)
                    .collect(),
            };
            Status::not_found(format!(
                "snapshot {shown:?} does not exist; see `ashlar snapshot list`"
            ))
        })?;
        Ok(message(state, view, found))
    })
}

pub(crate) async fn list_snapshots(
    cx: &Context,
    request: pb::ListSnapshotsRequest,
) -> Result<pb::ListSnapshotsResponse, Fault> {
    let after = match request.page_token.as_str() {
        "" => SnapshotId::NIL,
        token => token.parse().map_err(|_| {
            Status::invalid_argument("page_token: must come from a previous response")
        })?,
    };
    let volume = if request.volume_id.is_empty() {
        None
    } else {
        Some(volume_id(&request.volume_id)?)
    };
    let group = if request.group_id.is_empty() {
        None
    } else {
        let id = &request.group_id;
        Some(convert::id("group_id", id, SnapshotGroupId::from_slice)?)
    };
    let size = match request.page_size {
        0 => PAGE_MAX,
        size => size.min(PAGE_MAX),
    } as usize;
    cx.consensus.linearize().await?;
    Ok(cx.with_view(|state, view| {
        let all = state.snapshots();
        let named = &request.group_name;
        let group = match group {
            None if named.is_empty() => None,
            // An unknown group has no snapshots.
            None => Some(
                all.group_by_name(named)
                    .map_or(SnapshotGroupId::NIL, |(id, _)| id),
            ),
            some => some,
        };
        let found: Box<dyn Iterator<Item = _>> = match (group, volume) {
            (Some(group), _) => Box::new(all.of_group(group, after)),
            (None, Some(volume)) => Box::new(all.of_volume(volume, after)),
            (None, None) => Box::new(all.after(after)),
        };
        let mut snapshots: Vec<_> = found
            .filter(|s| volume.is_none_or(|v| v == s.volume))
            // Snapshots that exist only for clones are not listed (C2).
            .filter(|s| s.is_listed())
            .take(size + 1)
            .map(|s| (s.id, message(state, view, s)))
            .collect();
        let more = snapshots.len() > size;
        snapshots.truncate(size);
        let last = snapshots.last().filter(|_| more).map(|s| s.0.to_string());
        pb::ListSnapshotsResponse {
            snapshots: snapshots.into_iter().map(|s| s.1).collect(),
            next_page_token: last.unwrap_or_default(),
        }
    }))
}

pub(crate) async fn delete_snapshots(
    cx: &Context,
    request: pb::DeleteSnapshotsRequest,
) -> Result<pb::DeleteSnapshotsResponse, Fault> {
    let ids = request.snapshot_ids.iter().map(|id| snapshot_id(id));
    let ids = ids.collect::<Result<Vec<_>, Status>>()?;
    let command = Command {
        request: convert::request_key(&request.request_id)?,
        operation: Operation::DeleteSnapshots(ids),
    };
    cx.consensus.propose(command).await?;
    cx.leader.snapshots.gc_hint().notify_one();
    Ok(pb::DeleteSnapshotsResponse {})
}

pub(crate) async fn report_held(
    cx: &Context,
    request: pb::ReportHeldRequest,
) -> Result<pb::ReportHeldResponse, Fault> {
    let id = volume_id(&request.volume_id)?;
    let client = convert::id("client_id", &request.client_id, ClientId::from_slice)?;
    let (epoch, number) = (Epoch(request.epoch), SnapshotNumber(request.number));
    // Stale state is harmless here, because the commit checks the primary and its epoch. A read
    // barrier is needed only if the primary saw the number before this member.
    let pending = match find_pending(cx, id, client, epoch, number) {
        Ok(pending) => pending,
        Err(_) => {
            cx.consensus.linearize().await?;
            find_pending(cx, id, client, epoch, number)?
        }
    };
    cx.leader.snapshots.report(pending, number, (client, epoch));
    Ok(pb::ReportHeldResponse {})
}

/// Finds the pending snapshot of a primary's report in the local state.
fn find_pending(
    cx: &Context,
    id: VolumeId,
    client: ClientId,
    epoch: Epoch,
    number: SnapshotNumber,
) -> Result<SnapshotId, Status> {
    let state = cx.consensus.state();
    let volume = state.volume(id).filter(|v| v.is_current(client, epoch));
    let volume = volume.ok_or_else(|| {
        Status::failed_precondition(format!(
            "volume {id}: client {client} is not the primary at epoch {}",
            epoch.0
        ))
    })?;
    let snapshots = state.snapshots();
    let mut pending = snapshots.pending().filter_map(|s| snapshots.get(s));
    pending
        .find(|s| s.volume == id && s.number == number)
        .map(|s| s.id)
        .ok_or_else(|| {
            Status::failed_precondition(format!(
                "volume {}: snapshot number {} is not pending",
                volume.name, number.0
            ))
        })
}

/// A snapshot with the reported progress of its deletion.
fn message(state: &State, view: &View<'_>, snapshot: &Snapshot) -> pb::Snapshot {
    let left = layers::left(state, view.liveness, snapshot);
    pb::Snapshot {
        replicas_left: left.replicas,
        chunks_left: left.chunks,
        unavailable: is_snapshot_unavailable(view, snapshot),
        ..view::snapshot(state, snapshot)
    }
}

fn reservation(request: pb::CreateSnapshotsRequest) -> Result<ReserveSnapshots, Status> {
    let snapshots = request.items.into_iter().map(|item| {
        // The other settings mean nothing on a snapshot.
        let mut errors = settings::errors(&item.labels).into_iter();
        if let Some(error) = errors.find(|error| error.setting == settings::FREEZE.label) {
            return Err(invalid(error));
        }
        Ok(NewSnapshot {
            id: SnapshotId::generate(),
            name: item.name,
            volume: volume_id(&item.volume_id)?,
            labels: convert::labels(item.labels),
        })
    });
    Ok(ReserveSnapshots {
        snapshots: snapshots.collect::<Result<_, Status>>()?,
        group: (!request.group_name.is_empty()).then(|| SnapshotGroup {
            id: SnapshotGroupId::generate(),
            name: request.group_name,
        }),
        created_unix_ms: unix_ms(),
    })
}

/// The refusal of snapshots that must be new.
fn already_exists(taken: &[pb::Snapshot]) -> Status {
    let first = taken.first().cloned().unwrap_or_default();
    let (name, group) = (first.name, first.group_name);
    let (what, named) = match group.is_empty() {
        true => (format!("snapshot {name}"), name),
        false => (format!("group {group}"), format!("--group {group}")),
    };
    Status::already_exists(format!(
        "{what} already exists with an earlier state of volume {}; choose another name, or delete \
         it first (`ashlar snapshot delete {named}`)",
        first.volume_name
    ))
}
