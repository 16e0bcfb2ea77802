//! The RPCs of mirror workers.

use std::time::{Duration, Instant};

use ashlar_proto::ids::{ClientId, MirrorId, PointId, SnapshotGroupId, SnapshotId};
use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::rpc::metadata::advance_mirror_request::Step;
use tonic::{Code, Status};

use super::{convert, current, propose};
use crate::clock::unix_ms;
use crate::consensus::fault::Fault;
use crate::context::Context;
use crate::model::mirror::{Attributes, Mirror, MirrorChange, MirrorRole, NewMirror};
use crate::model::{Feature, NewSnapshot, Operation, RequestKey, ReserveSnapshots, SnapshotGroup};
use crate::rpc::convert::{id, labels, limits, request_key, volume_id};
use crate::rpc::volume::provision::place_volume;
use crate::workflows::snapshot::take_snapshots;

/// Label of the snapshots of points. Its value is the mirror's name.
const LABEL: &str = "ashlar.io/mirror";
/// Below the worker's time limit for a request.
const RETAKE_TIMEOUT: Duration = Duration::from_secs(10);

fn mirror_id(bytes: &[u8]) -> Result<MirrorId, Status> {
    id("mirror_id", bytes, MirrorId::from_slice)
}

fn client_id(bytes: &[u8]) -> Result<ClientId, Status> {
    id("client_id", bytes, ClientId::from_slice)
}

pub(crate) async fn adopt_mirror(
    cx: &Context,
    request: pb::AdoptMirrorRequest,
) -> Result<pb::Mirror, Fault> {
    let (key, mirror) = (
        request_key(&request.request_id)?,
        mirror_id(&request.mirror_id)?,
    );
    let ids = request.volumes.iter().map(|v| volume_id(&v.volume_id));
    let ids = ids.collect::<Result<Vec<_>, _>>()?;
    let new = NewMirror {
        name: request.name,
        volumes: ids.clone(),
        settings: convert::settings(request.settings),
        now_unix_ms: unix_ms(),
    };
    let change = match has_succession(cx) {
        true => MirrorChange::Succeed(new),
        false => MirrorChange::Adopt(new),
    };
    propose(cx, key, mirror, change).await?;
    for (id, volume) in ids.into_iter().zip(request.volumes) {
        if cx.consensus.state().volume(id).is_some() {
            continue;
        }
        let mut pool = volume.pool;
        let pools = cx.consensus.state().pools().count();
        if pools == 1 {
            pool.clear();
        }
        let wish = pb::CreateVolumeRequest {
            name: volume.name,
            size_bytes: volume.size_bytes,
            pool,
            labels: volume.labels,
            must_be_new: true,
            ..pb::CreateVolumeRequest::default()
        };
        let change =
            MirrorChange::AddVolume(place_volume(cx, &wish, id)?, limits(volume.limits.as_ref()));
        propose(cx, RequestKey::generate(), mirror, change).await?;
    }
    current(cx, mirror)
}

pub(crate) async fn advance_mirror(
    cx: &Context,
    request: pb::AdvanceMirrorRequest,
) -> Result<pb::Mirror, Fault> {
    let mirror = mirror_id(&request.mirror_id)?;
    let change = match request.step {
        None => return Err(Status::invalid_argument("step: is missing").into()),
        Some(Step::Observe(observed)) => {
            MirrorChange::Observe(observed.peer.as_ref().map(convert::peer).transpose()?)
        }
        Some(Step::Begin(begin)) => {
            follow(cx, mirror, begin.volumes).await?;
            if !begin.defers_zeros && begin.point.is_some() {
                rewind(cx, mirror, begin.attempt).await?;
            }
            MirrorChange::Begin {
                owner: client_id(&begin.client_id)?,
                attempt: begin.attempt,
                point: begin.point.map(convert::target).transpose()?,
                now_unix_ms: unix_ms(),
            }
        }
        Some(Step::Checkpoint(checkpoint)) => {
            let owner = client_id(&checkpoint.client_id)?;
            retake_after_rollback(cx, mirror, owner).await;
            MirrorChange::Checkpoint {
                owner,
                position: convert::position(checkpoint.position),
                bytes: checkpoint.bytes,
            }
        }
        Some(Step::TakePoint(_)) => {
            let point = PointId::generate();
            snapshot(cx, mirror, |reserve| {
                Operation::ReservePoint(mirror, point, reserve)
            })
            .await?;
            return current(cx, mirror);
        }
    };
    propose(cx, RequestKey::generate(), mirror, change).await?;
    current(cx, mirror)
}

fn has_succession(cx: &Context) -> bool {
    cx.consensus.state().supports(Feature::MirrorSuccession)
}

/// M5. An older worker would skip the zeros that the last checkpoint does not cover.
async fn rewind(cx: &Context, mirror: MirrorId, attempt: u64) -> Result<(), Fault> {
    cx.consensus.linearize().await?;
    let transfer = current(cx, mirror)?.transfer;
    if transfer.is_some_and(|t| t.overwrites || t.zeros_last) {
        let change = MirrorChange::Rewind { attempt };
        propose(cx, RequestKey::generate(), mirror, change).await?;
    }
    Ok(())
}

/// M15. Labels that do not fit must not hold up the data.
async fn follow(
    cx: &Context,
    mirror: MirrorId,
    volumes: Vec<pb::StandbyVolume>,
) -> Result<(), Fault> {
    for volume in volumes {
        let id = volume_id(&volume.volume_id)?;
        let peer = Attributes {
            labels: labels(volume.labels),
            limits: limits(volume.limits.as_ref()),
        };
        if !has_succession(cx) || cx.consensus.state().mirrors().followed(id) == Some(&peer) {
            continue;
        }
        match propose(
            cx,
            RequestKey::generate(),
            mirror,
            MirrorChange::Follow(id, peer),
        )
        .await
        {
            Err(Fault::Status(status)) if status.code() == Code::InvalidArgument => {
                tracing::warn!(volume = %id, "cannot copy the peer's labels and limits: {}", status.message());
            }
            result => result?,
        }
    }
    Ok(())
}

/// M8. It only frees space, so a failure must not hold up the promotion.
async fn retake_after_rollback(cx: &Context, id: MirrorId, owner: ClientId) {
    let role = cx.consensus.state().mirrors().get(id).map(|m| m.role);
    if role != Some(MirrorRole::Promoting) || !has_succession(cx) {
        return;
    }
    let retake = snapshot(cx, id, |reserve| Operation::RetakePoint(id, owner, reserve));
    if !matches!(
        tokio::time::timeout(RETAKE_TIMEOUT, retake).await,
        Ok(Ok(()))
    ) {
        tracing::warn!(mirror = %id, "cannot snapshot after the rollback; its space returns with the next transfer");
    }
}

async fn snapshot(
    cx: &Context,
    mirror: MirrorId,
    operation: impl FnOnce(ReserveSnapshots) -> Operation,
) -> Result<(), Fault> {
    cx.consensus.linearize().await?;
    let reserve = reservation(&cx.consensus.state().require_mirror(mirror)?);
    let ids = reserve.snapshots.iter().map(|s| s.id).collect();
    take_snapshots(cx, RequestKey::generate(), ids, operation(reserve))
        .await
        .map(drop)
}

fn reservation(mirror: &Mirror) -> ReserveSnapshots {
    let snapshots = mirror.volumes.iter().map(|volume| {
        let id = SnapshotId::generate();
        NewSnapshot {
            id,
            name: format!("mirror-{id}"),
            volume: *volume,
            labels: [(LABEL.to_owned(), mirror.name.clone())].into(),
        }
    });
    let id = SnapshotGroupId::generate();
    ReserveSnapshots {
        snapshots: snapshots.collect(),
        group: (mirror.volumes.len() > 1).then(|| SnapshotGroup {
            id,
            name: format!("mirror-{id}"),
        }),
        created_unix_ms: unix_ms(),
    }
}

pub(crate) async fn report_mirrors(
    cx: &Context,
    request: pb::ReportMirrorsRequest,
) -> Result<pb::ReportMirrorsResponse, Fault> {
    cx.leader.mirror_reports.hear(request, Instant::now());
    Ok(pb::ReportMirrorsResponse {})
}
