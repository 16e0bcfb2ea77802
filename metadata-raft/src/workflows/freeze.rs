//! The freeze of mounted file systems around a snapshot (docs/internals/snapshots.md, S12).
//!
//! Invariant: a node that is slow or gone delays a snapshot for a bounded time. The snapshot is
//! crash-consistent then, and lacks the label that says it was frozen.

use std::pin::pin;
use std::time::Duration;

use ashlar_proto::labels::FROZEN;
use ashlar_proto::unstable::settings::FREEZE;
use tonic::Status;

use crate::context::Context;
use crate::leader::freezes::Freeze;
use crate::model::{AttachMode, Labels, ReserveSnapshots, validate};

/// The wait of one attempt. Clients give an attempt 3 s.
const ATTEMPT_WAIT: Duration = Duration::from_millis(1500);
/// The longest wait that a request may ask for.
pub(crate) const WAIT_MAX: Duration = Duration::from_secs(30);

/// Freezes the file systems of a reservation until the result is dropped, and labels the snapshots
/// of those that are frozen. Fails as unavailable if a node has needed less than `wait` so far.
pub(crate) async fn freeze<'a>(
    cx: &'a Context,
    reserve: &mut ReserveSnapshots,
    wait: Duration,
) -> Result<Freeze<'a>, Status> {
    let board = &cx.leader.freezes;
    let wanted = mounted(cx, reserve);
    let freeze = board.order(wanted);
    let completed = async {
        loop {
            let mut changed = pin!(board.changed.notified());
            changed.as_mut().enable();
            if freeze.pending_for().is_none() {
                return;
            }
            changed.await;
        }
    };
    let _ = tokio::time::timeout(ATTEMPT_WAIT, completed).await;
    match freeze.pending_for() {
        Some(pending) if pending < wait.min(WAIT_MAX) => {
            freeze.leave_for_retry();
            return Err(Status::unavailable(
                "a file system is being synced for the snapshot; try again",
            ));
        }
        Some(_) => {
            tracing::warn!("a file system did not freeze in time; its snapshot is crash-consistent")
        }
        None => {}
    }
    for snapshot in &mut reserve.snapshots {
        if freeze.is_frozen(snapshot.volume) && snapshot.labels.len() < validate::LABELS_MAX {
            snapshot.labels.insert(FROZEN.to_owned(), "true".to_owned());
        }
    }
    Ok(freeze)
}

/// The volumes that may be mounted for writing, with their nodes.
fn mounted(cx: &Context, reserve: &ReserveSnapshots) -> Vec<(ashlar_proto::ids::VolumeId, String)> {
    let state = cx.consensus.state();
    if state.existing_snapshots(reserve).is_some() {
        return Vec::new();
    }
    let opts_out = |labels: &Labels| !FREEZE.of(labels);
    let snapshots = reserve.snapshots.iter().filter(|s| !opts_out(&s.labels));
    let volumes = snapshots.filter_map(|snapshot| state.volume(snapshot.volume));
    let volumes = volumes.filter(|v| !opts_out(&v.labels) && v.holder.is_some() && !v.is_in_care());
    let nodes = volumes.filter_map(|volume| {
        let (node, mode) = volume.publications.first_key_value()?;
        (*mode == AttachMode::Exclusive).then(|| (volume.id, node.clone()))
    });
    nodes.collect()
}
