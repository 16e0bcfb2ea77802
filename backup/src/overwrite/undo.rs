//! The snapshot that keeps a volume's old contents during an overwrite.
//!
//! Invariant: the newest one is not cleaned up while the volume is locked, or may be.

use std::time::Duration;

use ashlar_platform::grpc::CallError;
use ashlar_platform::os::random::request_id;
use ashlar_proto::ids::{SnapshotId, VolumeId};
use ashlar_proto::labels::UNDO;
use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::unstable::lock::{LEVEL, UNDO_OF_OWNER};
use ashlar_proto::unstable::unresponsive::{BUSY_WAIT, is_busy};
use nbd_client::revert::Revert;
use nbd_client::unstable::revert_locked;
use uuid::Uuid;

use crate::Cluster;
use crate::cluster::call_failure;
use crate::create::plan::listing_failure;
use crate::create::snapshots::delete;
use crate::failure::{Failure, FailureKind as Kind, Result};
use crate::lock::Lock;

const BUSY_PAUSE: Duration = Duration::from_secs(1);

pub(super) fn id(snapshot: &pb::Snapshot) -> SnapshotId {
    SnapshotId::from_slice(&snapshot.snapshot_id).unwrap_or_default()
}

/// A volume's readable snapshots of all kinds, oldest first.
pub(super) async fn snapshots(cluster: &Cluster, volume: &pb::Volume) -> Result<Vec<pb::Snapshot>> {
    let volume = Uuid::from_slice(&volume.volume_id).unwrap_or_default();
    let mut all = cluster.snapshots(Some(volume)).await?;
    all.retain(|snapshot| snapshot.state() == pb::SnapshotState::Ready);
    all.sort_by_key(|snapshot| snapshot.number);
    Ok(all)
}

/// A volume's undo snapshots, oldest first.
pub(super) async fn list(cluster: &Cluster, volume: &pb::Volume) -> Result<Vec<pb::Snapshot>> {
    let mut all = snapshots(cluster, volume).await?;
    all.retain(|snapshot| snapshot.labels.contains_key(UNDO));
    Ok(all)
}

/// Takes an undo snapshot, and deletes those of killed attempts, except the snapshot `source`.
pub(super) async fn take(
    cluster: &Cluster,
    volume: &pb::Volume,
    source: &[u8],
) -> Result<pb::Snapshot> {
    let has_owner = cluster.feature_level().await? >= LEVEL;
    let value = if has_owner { UNDO_OF_OWNER } else { "true" };
    let request = pb::CreateSnapshotsRequest {
        request_id: request_id(),
        items: vec![pb::CreateSnapshotItem {
            name: format!("undo-{}", Uuid::now_v7()),
            volume_id: volume.volume_id.clone(),
            labels: [(UNDO.to_owned(), value.to_owned())].into(),
        }],
        ..Default::default()
    };
    let (operation, mut waited) = ("snapshot its contents", Duration::ZERO);
    let taken = loop {
        let sent = cluster.try_call(operation, request.clone(), async |mut c, q| {
            c.create_snapshots(q).await
        });
        match sent.await {
            // A scheduled snapshot may be under way.
            Err(CallError::Rejected(status)) if is_busy(&status) && waited < BUSY_WAIT => {}
            result => {
                break result
                    .map_err(|e| call_failure(operation, &e))?
                    .snapshots
                    .pop();
            }
        }
        tokio::time::sleep(BUSY_PAUSE).await;
        waited += BUSY_PAUSE;
    };
    let taken = taken.ok_or_else(|| Failure::new(Kind::Other, "the leader sent no snapshot"))?;
    for stale in list(cluster, volume).await? {
        if stale.number < taken.number && stale.snapshot_id != source {
            release(cluster, Some(&stale)).await;
        }
    }
    Ok(taken)
}

/// Deletes the snapshot, unless its volume is locked.
pub(super) async fn release(cluster: &Cluster, undo: Option<&pb::Snapshot>) {
    let Some(undo) = undo else { return };
    let deleted = match cluster.volume(&undo.volume_id).await {
        Ok(volume) if volume.reverting.is_some() => return,
        Ok(volume) => {
            // The end of a lock has deleted it (O2).
            let is_gone = |all: Vec<_>| all.iter().all(|other| id(other) != id(undo));
            if list(cluster, &volume).await.is_ok_and(is_gone) {
                return;
            }
            delete(cluster, vec![undo.snapshot_id.clone()]).await
        }
        Err(error) => Err(error),
    };
    if let Err(error) = deleted {
        tracing::warn!("snapshot {} remains: {error}", undo.name);
    }
}

/// Names the cause of an error before the lock, if a later attempt has deleted this one's snapshot.
pub(super) async fn explain(cluster: &Cluster, undo: &pb::Snapshot, error: Failure) -> Failure {
    let volume = cluster.volume(&undo.volume_id).await;
    let listed = async { list(cluster, &volume?).await }.await;
    match listed.is_ok_and(|all| all.iter().all(|s| s.snapshot_id != undo.snapshot_id)) {
        true => Failure::new(Kind::Conflict, "another process has begun to overwrite it"),
        false => error,
    }
}

/// Fails if the volume was written or force-promoted since the snapshot.
pub(super) async fn check_current(cluster: &Cluster, undo: &pb::Snapshot) -> Result<()> {
    let lists = cluster.block_lists()?;
    let first = async { lists.changed_since(id(undo)).await?.next().await };
    if first.await.map_err(listing_failure)?.is_none() {
        return Ok(());
    }
    let busy = Failure::new(Kind::Conflict, "another client wrote to it meanwhile");
    Err(busy.hint("stop its users, and repeat the command"))
}

/// Restores the old contents and unlocks the volume. The lock must name the snapshot.
pub(super) async fn roll_back(
    cluster: &Cluster,
    Lock { volume, client, .. }: &Lock<'_>,
    undo: &pb::Snapshot,
) -> Result<()> {
    let revert = Revert {
        volume: VolumeId::from_slice(&volume.volume_id).unwrap_or_default(),
        name: volume.name.clone(),
        snapshot: id(undo),
        snapshot_bytes: undo.size_bytes,
    };
    let done = Box::pin(revert_locked(&revert, cluster.host_config(*client))).await;
    done.map(drop)
        .map_err(|error| Failure::new(Kind::Other, error.to_string()))
}
