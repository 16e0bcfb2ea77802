//! Metadata polling for an open snapshot (docs/internals/snapshots.md, S9).
//!
//! Invariant: the reader keeps running while the snapshot exists, even if the volume changes its
//! primary or is deleted. Replicas reject a reader with an outdated view, which then refreshes it,
//! so no watch is needed.

use std::sync::atomic::Ordering;
use std::time::Duration;

use ashlar_proto::ids::{ClusterId, SnapshotId};
use ashlar_proto::limits::Limits;
use ashlar_proto::rpc::metadata as pb;
use tonic::Code;

use super::Volume;
use crate::client::messages::ToWorker;
use crate::client::snapshot::ask_view;
use crate::engine::SessionEvent;

/// How often a reader looks whether its snapshot is still there, and where the disks are.
const FOLLOW_INTERVAL: Duration = Duration::from_secs(2);

impl Volume {
    /// The snapshot's volume as it is now; [`SessionEvent::Deleted`] if the snapshot is gone.
    pub(super) async fn refresh_snapshot(&self, snapshot: SnapshotId) -> Option<SessionEvent> {
        let request = pb::ViewSnapshotRequest {
            snapshot_id: snapshot.to_vec(),
            client_id: self.client.to_vec(),
            client_key: self.key.0.to_vec(),
            follows_splits: true,
        };
        let shown = match ask_view(&self.members, request).await {
            Ok(shown) => shown,
            Err(status) if status.code() == Code::NotFound => {
                tracing::error!(
                    snapshot = self.name,
                    "the snapshot was deleted while being read"
                );
                return Some(SessionEvent::Deleted);
            }
            Err(status) => {
                tracing::error!(snapshot = self.name, %status, "cannot get the snapshot from the metadata cluster");
                return None;
            }
        };
        if let Some(cluster) = ClusterId::from_slice(&shown.cluster_id) {
            self.worker.send(ToWorker::Cluster(cluster)).await;
        }
        self.take_ticket(shown.ticket).await;
        let mut view = self.view(shown.volume.as_ref(), &shown.disks)?;
        // They are for who uses the volume.
        view.limits = Limits::default();
        self.granted_epoch.store(view.epoch.0, Ordering::Relaxed);
        Some(SessionEvent::ConfigChanged(Box::new(view)))
    }

    /// Tells the session how the volume is, until its tasks end.
    pub(super) async fn follow_snapshot(&self, snapshot: SnapshotId) {
        loop {
            tokio::time::sleep(FOLLOW_INTERVAL).await;
            if let Some(event) = self.refresh_snapshot(snapshot).await {
                self.tell(event).await;
            }
        }
    }
}
