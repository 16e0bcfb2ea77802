//! Conversion between mirror messages and the model.

use ashlar_proto::ids::PointId;
use ashlar_proto::rpc::metadata as pb;
use tonic::Status;

use crate::model::mirror::{
    Mirror, MirrorRole, MirrorSettings, MirrorStep, Peer, PeerPoint, Point, PointKind, Position,
    Transfer, TransferStats,
};
use crate::model::{Feature, Format, State, view};
use crate::rpc::convert;
use crate::rpc::volume::publications::format;

/// A mirror, without what workers report.
pub fn message(state: &State, mirror: &Mirror, now_unix_ms: u64) -> pb::Mirror {
    let volumes = mirror.volumes.iter().map(|id| pb::MirrorVolume {
        volume_id: id.to_vec(),
        name: state
            .volume(*id)
            .map(|v| v.name.clone())
            .unwrap_or_default(),
        size_bytes: state.volume(*id).map_or(0, |v| v.size_bytes),
    });
    let (step, step_point_id) = match state.mirror_step(mirror, now_unix_ms) {
        None => (pb::MirrorStep::None, Vec::new()),
        Some(MirrorStep::Adopt) => (pb::MirrorStep::Adopt, Vec::new()),
        Some(MirrorStep::TakePoint) => (pb::MirrorStep::TakePoint, Vec::new()),
        Some(MirrorStep::Receive(point)) => (pb::MirrorStep::Receive, point.to_vec()),
        Some(MirrorStep::RollBack) => (pb::MirrorStep::RollBack, Vec::new()),
    };
    let last_transfer = match mirror.role {
        MirrorRole::Standby => mirror.last_transfer,
        _ => mirror.peer.as_ref().and_then(|peer| peer.last_transfer),
    };
    let saves_space = state.supports(Feature::MirrorSuccession) && !mirror.points.is_empty();
    pb::Mirror {
        mirror_id: mirror.id.to_vec(),
        name: mirror.name.clone(),
        volumes: volumes.collect(),
        role: view::mirror_role(mirror.role).into(),
        settings: Some(settings_message(mirror.settings)),
        points: mirror
            .points
            .iter()
            .map(|p| point_message(state, p))
            .collect(),
        peer: mirror.peer.as_ref().map(peer_message),
        transfer: mirror
            .transfer
            .as_ref()
            .map(|t| transfer_message(t, saves_space)),
        last_transfer: last_transfer.map(stats_message),
        state: mirror.state().into(),
        synced_unix_ms: mirror.synced_unix_ms,
        lag_ms: mirror.lag_ms(now_unix_ms),
        step: step.into(),
        step_point_id,
        attempt: mirror.attempt,
        problem: String::new(),
        peer_silence_ms: None,
    }
}

fn settings_message(settings: MirrorSettings) -> pb::MirrorSettings {
    pb::MirrorSettings {
        interval_seconds: settings.interval_seconds,
        bytes_per_second: settings.bytes_per_second,
    }
}

fn stats_message(stats: TransferStats) -> pb::MirrorTransferStats {
    pb::MirrorTransferStats {
        bytes: stats.bytes,
        duration_ms: stats.duration_ms,
    }
}

fn point_message(state: &State, point: &Point) -> pb::MirrorPoint {
    let snapshots = point
        .snapshots
        .iter()
        .filter_map(|id| state.snapshots().get(*id));
    let snapshots = snapshots.map(|snapshot| pb::MirrorSnapshot {
        snapshot_id: snapshot.id.to_vec(),
        size_bytes: snapshot.size_bytes,
        format: snapshot.format.as_ref().map(view::format),
    });
    pb::MirrorPoint {
        point_id: point.id.to_vec(),
        created_unix_ms: point.created_unix_ms,
        is_final: point.kind == PointKind::Final,
        damaged: point.damaged,
        snapshots: snapshots.collect(),
        inherited: point.kind == PointKind::Inherited,
    }
}

fn peer_message(peer: &Peer) -> pb::MirrorSummary {
    let points = peer.points.iter().map(|point| pb::MirrorPoint {
        point_id: point.id.to_vec(),
        created_unix_ms: point.created_unix_ms,
        is_final: point.is_final,
        damaged: point.damaged,
        snapshots: Vec::new(),
        inherited: false,
    });
    pb::MirrorSummary {
        role: view::mirror_role(peer.role).into(),
        settings: Some(settings_message(peer.settings)),
        points: points.collect(),
        last_transfer: peer.last_transfer.map(stats_message),
    }
}

fn transfer_message(transfer: &Transfer, saves_space: bool) -> pb::MirrorTransfer {
    pb::MirrorTransfer {
        point_id: transfer.point.id.to_vec(),
        base_id: transfer.base.map(PointId::to_vec).unwrap_or_default(),
        position: transfer.position.map(|p| pb::MirrorPosition {
            volume: p.volume,
            offset: p.offset,
        }),
        bytes: transfer.bytes,
        overwrites: saves_space && transfer.base.is_none(),
        zeros_last: saves_space && transfer.base.is_some(),
    }
}

pub(super) fn settings(settings: Option<pb::MirrorSettings>) -> MirrorSettings {
    let settings = settings.unwrap_or_default();
    MirrorSettings {
        interval_seconds: settings.interval_seconds,
        bytes_per_second: settings.bytes_per_second,
    }
}

pub(super) fn position(position: Option<pb::MirrorPosition>) -> Position {
    let pb::MirrorPosition { volume, offset } = position.unwrap_or_default();
    Position { volume, offset }
}

fn point_id(point: &pb::MirrorPoint) -> Result<PointId, Status> {
    convert::id("point_id", &point.point_id, PointId::from_slice)
}

/// The id of a point, and the formats of its volumes.
pub(super) fn target(point: pb::MirrorPoint) -> Result<(PointId, Vec<Option<Format>>), Status> {
    let id = point_id(&point)?;
    let formats = point
        .snapshots
        .into_iter()
        .map(|s| s.format.map(|f| format(Some(f))).transpose());
    Ok((id, formats.collect::<Result<_, _>>()?))
}

/// A report of the peer.
///
/// # Errors
/// If its role or an id is invalid.
pub fn peer(summary: &pb::MirrorSummary) -> Result<Peer, Status> {
    let role = match summary.role() {
        pb::MirrorRole::Primary => MirrorRole::Primary,
        pb::MirrorRole::Demoting => MirrorRole::Demoting,
        pb::MirrorRole::Standby => MirrorRole::Standby,
        pb::MirrorRole::Promoting => MirrorRole::Promoting,
        pb::MirrorRole::Unspecified => {
            return Err(Status::invalid_argument("peer.role: unknown value"));
        }
    };
    let points = summary.points.iter().map(|point| {
        Ok(PeerPoint {
            id: point_id(point)?,
            created_unix_ms: point.created_unix_ms,
            is_final: point.is_final,
            damaged: point.damaged,
        })
    });
    Ok(Peer {
        role,
        settings: settings(summary.settings),
        points: points.collect::<Result<_, Status>>()?,
        last_transfer: summary.last_transfer.map(|t| TransferStats {
            bytes: t.bytes,
            duration_ms: t.duration_ms,
        }),
    })
}
