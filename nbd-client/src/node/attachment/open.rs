//! Opening and closing the volume behind a device, with timeouts.

use std::time::Duration;

use ashlar_proto::ids::{ClientId, Epoch, VolumeId};
use ashlar_proto::rpc::metadata as pb;

use super::record::{Kind, Record};
use super::table::Attachments;
use crate::client::{Ended, Endpoint, HostedVolume, OpenSpec, Phase, VolumeStatus};
use crate::node::device::loopdev::LoopPaths;
use crate::node::error::NodeError;

/// Timeout for closing a volume after a failed open.
const UNDO_TIMEOUT: Duration = Duration::from_secs(5);

/// Waits until an opening volume is served; its status then.
pub(super) async fn wait_served(
    hosted: &HostedVolume,
    limit: Duration,
) -> Result<VolumeStatus, NodeError> {
    let served = hosted.wait(|s| s.phase == Phase::Serving);
    let Ok(status) = tokio::time::timeout(limit, served).await else {
        return Err(NodeError::Unavailable(
            "timed out opening the volume: the metadata cluster or the replicas do not \
             respond; check `ashlar replica list` and retry"
                .into(),
        ));
    };
    match &status.phase {
        Phase::Serving => Ok(status),
        Phase::Ended(Ended::Refused(why)) => Err(NodeError::Precondition(why.clone())),
        Phase::Ended(Ended::Deleted) => Err(NodeError::NotFound("the volume was deleted".into())),
        Phase::Ended(ended) => Err(NodeError::Precondition(format!(
            "cannot open the volume: {ended}"
        ))),
        Phase::Opening => Err(NodeError::Bug("the volume is still opening".into())),
    }
}

/// Like [`wait_served`], but abandons the volume on failure. A process cannot open a volume twice,
/// so a retry needs that.
pub(super) async fn serve_or_abandon(
    hosted: &HostedVolume,
    limit: Duration,
) -> Result<VolumeStatus, NodeError> {
    let served = wait_served(hosted, limit).await;
    if served.is_err() {
        hosted.abandon().await;
        hosted.ended().await;
    }
    served
}

/// Closes a volume, or abandons it if the close times out.
pub(super) async fn close_or_abandon(hosted: &HostedVolume) {
    hosted.close().await;
    let ended = tokio::time::timeout(UNDO_TIMEOUT, hosted.ended());
    if ended.await.is_err() {
        hosted.abandon().await;
        hosted.ended().await;
    }
}

impl Attachments {
    /// The open options for a new or waiting device.
    pub(super) fn device_spec(
        &self,
        found: &pb::Volume,
        client: ClientId,
        record: &Record,
    ) -> OpenSpec {
        let (lasts, volume) = (record.lasts(), record.volume_id);
        OpenSpec {
            lasting: lasts.then(|| own_grant(found, client)),
            loss_note: lasts.then(|| self.shared.records.loss_note(volume)),
            ..OpenSpec::new(volume, found.name.clone(), self.endpoint(record))
        }
    }

    /// The paths behind a volume's loop device.
    pub(in crate::node) fn loop_paths(&self, volume: VolumeId) -> LoopPaths {
        LoopPaths::new(&self.shared.state_dir, volume)
    }

    /// Where a volume is served for its kind of device.
    pub(super) fn endpoint(&self, record: &Record) -> Endpoint {
        match record.kind {
            Kind::Nbd | Kind::Ublk => Endpoint::Given,
            Kind::Loop => Endpoint::Unix(self.loop_paths(record.volume_id).socket),
        }
    }
}

/// The epoch of the client's grant, even if it is evicted; 0 if it has none.
fn own_grant(volume: &pb::Volume, client: ClientId) -> Epoch {
    let holder = volume.holder.as_ref();
    let own = holder.filter(|h| h.client_id == client.to_vec());
    Epoch(own.map_or(0, |h| h.epoch))
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::node::test_host;

    #[tokio::test]
    async fn a_volume_that_does_not_open_in_time_is_left_before_it_is_tried_again() {
        let (host, _threads) = test_host::host(ClientId::generate());
        for _ in 0..2 {
            let spec = OpenSpec::new(VolumeId([7; 16]), "v".into(), Endpoint::Given);
            let hosted = host.open(spec).await;
            while host.stats(false).await.volumes.is_empty() {
                tokio::task::yield_now().await;
            }
            let served = serve_or_abandon(&hosted, Duration::from_millis(1)).await;
            assert!(matches!(served, Err(NodeError::Unavailable(_))));
            assert_eq!(hosted.status().phase, Phase::Ended(Ended::Abandoned));
        }
    }
}
