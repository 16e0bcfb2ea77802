//! The leader's part of a worker's steps: the commands that each request proposes.
//!
//! Invariant: time, randomness and consensus come only from [`Leader`].

use std::ops::Deref;
use std::time::Duration;

use ashlar_proto::ids::{ClientId, MirrorId, PointId, SnapshotGroupId, SnapshotId, VolumeId};
use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::rpc::metadata::advance_mirror_request::Step;
use tonic::{Code, Status};

use super::convert;
pub use crate::consensus::fault::Fault;
use crate::model::mirror::{Attributes, Mirror, MirrorChange, MirrorRole, NewMirror};
use crate::model::{
    CreateVolume, Feature, NewSnapshot, Operation, RequestKey, ReserveSnapshots, SnapshotGroup,
    State,
};
use crate::rpc::convert::{id, labels, limits, request_key, volume_id};
use crate::rpc::volume::settings::warn_of_copied;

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

/// The services of the metadata leader, which the simulator replaces.
#[expect(async_fn_in_trait, reason = "only the real leader's futures are Send")]
pub trait Leader {
    /// The applied state. It must not be held across an await.
    fn state(&self) -> impl Deref<Target = State>;
    /// Reads the wall clock.
    fn unix_ms(&self) -> u64;
    /// Generates a random id.
    fn new_id(&self) -> [u8; 16];
    /// Chooses the disks of a new volume.
    fn place(&self, request: &pb::CreateVolumeRequest, id: VolumeId)
    -> Result<CreateVolume, Fault>;
    /// Waits until the state includes every committed command.
    async fn linearize(&self) -> Result<(), Fault>;
    /// Commits and applies a change.
    async fn propose(
        &self,
        key: RequestKey,
        id: MirrorId,
        change: MirrorChange,
    ) -> Result<(), Fault>;
    /// Reserves snapshots, and then commits or cancels them (S3).
    async fn take_snapshots(&self, ids: Vec<SnapshotId>, reserve: Operation) -> Result<(), Fault>;
    /// Waits for a duration.
    async fn sleep(&self, duration: Duration);

    /// A mutant: an older worker resumes a transfer whose zeros were deferred (M5).
    fn skips_rewind(&self) -> bool {
        false
    }
}

/// Creates a standby and its missing volumes.
///
/// # Errors
/// If the request is invalid, or a command fails. It can be repeated.
pub async fn adopt(cx: &impl Leader, request: pb::AdoptMirrorRequest) -> Result<MirrorId, Fault> {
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
        now_unix_ms: cx.unix_ms(),
    };
    let change = match has_succession(cx) {
        true => MirrorChange::Succeed(new),
        false => MirrorChange::Adopt(new),
    };
    cx.propose(key, mirror, change).await?;
    for (id, volume) in ids.into_iter().zip(request.volumes) {
        if cx.state().volume(id).is_some() {
            continue;
        }
        warn_of_copied(&volume.name, &volume.labels);
        let mut pool = volume.pool;
        let pools = cx.state().pools().count();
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
        let change = MirrorChange::AddVolume(cx.place(&wish, id)?, limits(volume.limits.as_ref()));
        cx.propose(RequestKey(cx.new_id()), mirror, change).await?;
    }
    Ok(mirror)
}

/// Records a report, an attempt or a checkpoint, or takes a point.
///
/// # Errors
/// If the request is invalid or superseded, or a command fails. It can be repeated.
pub async fn advance(
    cx: &impl Leader,
    request: pb::AdvanceMirrorRequest,
) -> Result<MirrorId, Fault> {
    let mirror = mirror_id(&request.mirror_id)?;
    let change = match request.step {
        None => return Err(Status::invalid_argument("step: is missing").into()),
        Some(Step::Observe(observed)) => {
            MirrorChange::Observe(observed.peer.as_ref().map(convert::peer).transpose()?)
        }
        Some(Step::Begin(begin)) => {
            follow(cx, mirror, begin.volumes).await?;
            if !begin.defers_zeros && begin.point.is_some() && !cx.skips_rewind() {
                rewind(cx, mirror, begin.attempt).await?;
            }
            MirrorChange::Begin {
                owner: client_id(&begin.client_id)?,
                attempt: begin.attempt,
                point: begin.point.map(convert::target).transpose()?,
                now_unix_ms: cx.unix_ms(),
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
            let point = PointId(cx.new_id());
            snapshot(cx, mirror, |reserve| {
                Operation::ReservePoint(mirror, point, reserve)
            })
            .await?;
            return Ok(mirror);
        }
    };
    cx.propose(RequestKey(cx.new_id()), mirror, change).await?;
    Ok(mirror)
}

fn has_succession(cx: &impl Leader) -> bool {
    cx.state().supports(Feature::MirrorSuccession)
}

/// M5. An older worker would skip the zeros that the last checkpoint does not cover.
async fn rewind(cx: &impl Leader, mirror: MirrorId, attempt: u64) -> Result<(), Fault> {
    cx.linearize().await?;
    let transfer = {
        let state = cx.state();
        convert::message(&state, &state.require_mirror(mirror)?, cx.unix_ms()).transfer
    };
    if transfer.is_some_and(|t| t.overwrites || t.zeros_last) {
        let change = MirrorChange::Rewind { attempt };
        cx.propose(RequestKey(cx.new_id()), mirror, change).await?;
    }
    Ok(())
}

/// M15. Labels that do not fit must not hold up the data.
async fn follow(
    cx: &impl Leader,
    mirror: MirrorId,
    volumes: Vec<pb::StandbyVolume>,
) -> Result<(), Fault> {
    for volume in volumes {
        let id = volume_id(&volume.volume_id)?;
        let peer = Attributes {
            labels: labels(volume.labels.clone()),
            limits: limits(volume.limits.as_ref()),
        };
        if !has_succession(cx) || cx.state().mirrors().followed(id) == Some(&peer) {
            continue;
        }
        warn_of_copied(&id.to_string(), &volume.labels);
        match cx
            .propose(
                RequestKey(cx.new_id()),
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
async fn retake_after_rollback(cx: &impl Leader, id: MirrorId, owner: ClientId) {
    let role = cx.state().mirrors().get(id).map(|m| m.role);
    if role != Some(MirrorRole::Promoting) || !has_succession(cx) {
        return;
    }
    let retake = snapshot(cx, id, |reserve| Operation::RetakePoint(id, owner, reserve));
    let is_taken = tokio::select! {
        biased;
        result = retake => result.is_ok(),
        () = cx.sleep(RETAKE_TIMEOUT) => false,
    };
    if !is_taken {
        tracing::warn!(mirror = %id, "cannot snapshot after the rollback; its space returns with the next transfer");
    }
}

async fn snapshot(
    cx: &impl Leader,
    mirror: MirrorId,
    operation: impl FnOnce(ReserveSnapshots) -> Operation,
) -> Result<(), Fault> {
    cx.linearize().await?;
    let reserve = reservation(cx, &cx.state().require_mirror(mirror)?);
    let ids = reserve.snapshots.iter().map(|s| s.id).collect();
    cx.take_snapshots(ids, operation(reserve)).await
}

fn reservation(cx: &impl Leader, mirror: &Mirror) -> ReserveSnapshots {
    let snapshots = mirror.volumes.iter().map(|volume| {
        let id = SnapshotId(cx.new_id());
        NewSnapshot {
            id,
            name: format!("mirror-{id}"),
            volume: *volume,
            labels: [(LABEL.to_owned(), mirror.name.clone())].into(),
        }
    });
    let id = SnapshotGroupId(cx.new_id());
    ReserveSnapshots {
        snapshots: snapshots.collect(),
        group: (mirror.volumes.len() > 1).then(|| SnapshotGroup {
            id,
            name: format!("mirror-{id}"),
        }),
        created_unix_ms: cx.unix_ms(),
    }
}
