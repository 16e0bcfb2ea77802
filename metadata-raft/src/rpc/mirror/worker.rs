//! The RPCs of mirror workers.

use std::time::Instant;

use ashlar_proto::ids::{ClientId, MirrorId, PointId, SnapshotGroupId, SnapshotId};
use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::rpc::metadata::advance_mirror_request::Step;
use tonic::Status;

use super::{convert, current, propose};
use crate::clock::unix_ms;
use crate::consensus::fault::Fault;
use crate::context::Context;
use crate::model::mirror::{Mirror, MirrorChange, NewMirror};
use crate::model::{NewSnapshot, Operation, RequestKey, ReserveSnapshots, SnapshotGroup};
use crate::rpc::convert::{id, limits, request_key, volume_id};
use crate::rpc::volume::provision::place_volume;
use crate::workflows::snapshot::take_snapshots;

/// Label of the snapshots of points. Its value is the mirror's name.
const LABEL: &str = "ashlar.io/mirror";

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
    propose(cx, key, mirror, MirrorChange::Adopt(new)).await?;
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
        Some(Step::Begin(begin)) => MirrorChange::Begin {
            owner: client_id(&begin.client_id)?,
            attempt: begin.attempt,
            point: begin.point.map(convert::target).transpose()?,
            now_unix_ms: unix_ms(),
        },
        Some(Step::Checkpoint(checkpoint)) => MirrorChange::Checkpoint {
            owner: client_id(&checkpoint.client_id)?,
            position: convert::position(checkpoint.position),
            bytes: checkpoint.bytes,
        },
        Some(Step::TakePoint(_)) => {
            cx.consensus.linearize().await?;
            let reserve = reservation(&cx.consensus.state().require_mirror(mirror)?);
            let ids = reserve.snapshots.iter().map(|s| s.id).collect();
            let operation = Operation::ReservePoint(mirror, PointId::generate(), reserve);
            drop(take_snapshots(cx, RequestKey::generate(), ids, operation).await?);
            return current(cx, mirror);
        }
    };
    propose(cx, RequestKey::generate(), mirror, change).await?;
    current(cx, mirror)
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
