//! The leader's end of an overwrite whose process is gone (docs/internals/locks.md, O5).

use std::pin::pin;

use ashlar_proto::labels::UNDO;
use ashlar_proto::rpc::metadata as pb;

use super::{Overwrite, undo};
use crate::failure::{FailureKind, Result};
use crate::{Cluster, Silent};

/// Takes over exactly the lock of `lock_epoch`, and reverts its volume to `snapshot`.
///
/// # Errors
/// If the lock has changed or its owner is alive, the transfer fails, or `cancel` completes.
pub async fn end_abandoned(
    cluster: &Cluster,
    snapshot: &pb::Snapshot,
    lock_epoch: u64,
    cancel: impl Future<Output = ()>,
) -> Result<()> {
    let is_rollback = snapshot.labels.contains_key(UNDO);
    let revert = Overwrite::revert(cluster, snapshot, &Silent).undo(is_rollback);
    let volume = cluster.volume(&snapshot.volume_id).await?;
    let (mut cancel, mut own) = (pin!(cancel), lock_epoch);
    let mut done = Box::pin(revert.resume(&volume, &mut own, &mut cancel)).await;
    // A revert that has freed space may lack it for the way back, but can still be completed.
    if own != lock_epoch
        && done
            .as_ref()
            .is_err_and(|e| e.kind == FailureKind::Conflict)
    {
        let begun = volume.reverting.as_ref().map(|target| &target.snapshot_id);
        let all = undo::snapshots(cluster, &volume).await?;
        let mut others = all.iter().filter(|s| s.snapshot_id != snapshot.snapshot_id);
        if let Some(target) = others.find(|s| Some(&s.snapshot_id) == begun) {
            let forward = Overwrite::revert(cluster, target, &Silent);
            done = Box::pin(forward.resume(&volume, &mut own, cancel)).await;
        }
    }
    done.map(drop)
}
