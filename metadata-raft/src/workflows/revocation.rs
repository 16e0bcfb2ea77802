//! Revocation of access to a multi-attach volume (docs/internals/multi-attach.md, W12).

use std::time::{Duration, Instant};

use ashlar_proto::ids::{ClientId, Epoch, VolumeId};
use tonic::Status;

use crate::consensus::fault::Fault;
use crate::context::Context;
use crate::model::{Command, Operation, Parting, RequestKey};

/// Shorter than the callers' timeout. They retry.
const REVOCATION_TIMEOUT: Duration = Duration::from_millis(2500);

/// Poll interval when no keep-alive arrives.
const POLL_PERIOD: Duration = Duration::from_millis(100);

/// Waits until no primary serves the clients that lost access at `revision` (W12). Returns
/// UNAVAILABLE after [`REVOCATION_TIMEOUT`].
pub(crate) async fn await_revocation(
    cx: &Context,
    id: VolumeId,
    revision: u64,
) -> Result<(), Fault> {
    let began = Instant::now();
    let mut awaits_close = false;
    loop {
        // Subscribe before the check, so that no keep-alive is missed.
        let news = cx.leader.sharers.next_report();
        let followed = |holder| cx.leader.sharers.followed(id, holder);
        let parting = cx.consensus.state().parting(id, revision, followed);
        match parting {
            Parting::Over => {
                if awaits_close {
                    cx.leader.maintenance.stop_awaiting(id);
                }
                return Ok(());
            }
            Parting::Open => {
                awaits_close = true;
                cx.leader.maintenance.await_closed(id);
            }
            Parting::Holder { client, epoch } if cx.leader.is_sharer_unreachable(id, client) => {
                revoke_unreachable_primary(cx, id, client, epoch).await?;
            }
            Parting::Holder { .. } => {}
        }
        let left = REVOCATION_TIMEOUT.saturating_sub(began.elapsed());
        if left.is_zero() {
            let why = "access to the volume is revoked, but its primary may still serve the revoked clients; try again in a moment";
            return Err(Status::unavailable(why).into());
        }
        // The next iteration checks the state in any case.
        let _ = tokio::time::timeout(left.min(POLL_PERIOD), news).await;
    }
}

/// Detaches the primary. The next primary fences it.
async fn revoke_unreachable_primary(
    cx: &Context,
    volume: VolumeId,
    client: ClientId,
    epoch: Epoch,
) -> Result<(), Fault> {
    tracing::warn!(%volume, %client, "the primary of a multi-attach volume is unreachable and has not acknowledged a revocation; detaching it");
    let command = Command {
        request: RequestKey::generate(),
        operation: Operation::CloseVolume {
            volume,
            client,
            epoch,
            clean: false,
        },
    };
    match cx.consensus.propose(command).await {
        // A refusal means a concurrent change.
        Ok(_) | Err(Fault::Status(_)) => Ok(()),
        Err(fault) => Err(fault),
    }
}
