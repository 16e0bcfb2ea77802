//! Graceful shutdown without a successor.
//!
//! Invariant: in-flight requests complete before connections are dropped. Devices wait for the next
//! process, and exclusive volumes stay attached, so that no other client opens them.

use std::time::Duration;

use super::handover;
use crate::node::attachment::table::{Attachment, Attachments};

/// Drain timeout at shutdown, unless a multi-attach volume needs longer.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

impl Attachments {
    /// Drains requests and drops the connections. Records and grants remain.
    pub(in crate::node) async fn shut_down(&self) {
        // The service still takes calls. A later attachment would not be drained, and a
        // multi-attach device could then not be recovered.
        self.refuse_operations();
        let all = self.list(None);
        let limit = shutdown_timeout(&all);
        tracing::info!(
            attachments = all.len(),
            "shutting down; devices wait for the next process"
        );
        let mut leaving = tokio::task::JoinSet::new();
        for (hosted, record) in all.into_iter().filter_map(|a| {
            if let Some(supervisor) = &a.supervisor {
                supervisor.abort();
            }
            Some((a.hosted?, a.record))
        }) {
            let this = self.clone();
            leaving.spawn(async move {
                let released = hosted.release().await;
                if record.shared && released.is_some() && !hosted.replay.is_running() {
                    return this.leave_sharers(&hosted, &record).await;
                }
                // Persisting now leaves the next open little to reconcile.
                let _ = hosted.ask(crate::engine::ClientOp::Persist).await;
                drop(released);
            });
        }
        let all_left = async { while leaving.join_next().await.is_some() {} };
        if tokio::time::timeout(limit, all_left).await.is_err() {
            tracing::warn!(
                "timed out draining requests or leaving volumes; the kernel will resend \
                 unacknowledged requests"
            );
        }
    }
}

/// The longest drain timeout of all attachments.
fn shutdown_timeout(all: &[Attachment]) -> Duration {
    let drain_timeout = all.iter().map(|a| handover::drain_timeout(&a.record));
    drain_timeout.fold(SHUTDOWN_TIMEOUT, Duration::max)
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {

    use super::*;
    use crate::engine::REQUEST_TIMEOUT;
    use crate::node::error::NodeError;
    use crate::node::test_host;

    /// A disk that hangs has failed by then. Sooner, its device would be given up, and that of another volume only waits.
    #[tokio::test]
    async fn requests_on_a_shared_volume_are_waited_for_longer() {
        let dir = tempfile::tempdir().unwrap();
        let (attachments, record, _threads) = test_host::attached(dir.path());
        assert_eq!(shutdown_timeout(&attachments.list(None)), SHUTDOWN_TIMEOUT);
        let share = |a: &mut Attachment| a.record.shared = true;
        attachments.shared.change(record.volume_id, share);
        assert!(shutdown_timeout(&attachments.list(None)) > REQUEST_TIMEOUT);
    }

    #[tokio::test]
    async fn nothing_is_attached_to_a_process_that_leaves() {
        let dir = tempfile::tempdir().unwrap();
        let (attachments, record, _threads) = test_host::attached(dir.path());
        attachments.shut_down().await;
        let begun = attachments.claim(record.volume_id);
        assert!(matches!(begun, Err(NodeError::Unavailable(_))));
    }
}
