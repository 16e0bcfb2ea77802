//! Reattachment after the leader has evicted this client as unreachable
//! (docs/internals/attachments.md, R11).
//!
//! Invariants:
//! - The device waits, and `supervisor` reopens the volume as it does after a restart.
//! - The open names the client's previous grant, so it fails if another client has used the volume
//!   since.

use ashlar_proto::ids::VolumeId;

use super::table::{Attachments, State};

impl Attachments {
    /// Opens the volume anew for its device; false if it is lost.
    pub(super) async fn reopen_after_eviction(&self, volume: VolumeId) -> bool {
        self.shared.change(volume, |a| {
            a.state = State::Recovering;
            a.detail = "this node was evicted while unreachable; reopening the volume".into();
            a.hosted = None;
        });
        self.reopen(volume, self.shared.client, None).await
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {

    use super::*;
    use crate::client::Phase;
    use crate::node::attachment::table::VolumeName;
    use crate::node::test_host;

    #[tokio::test]
    async fn a_volume_that_was_set_aside_is_opened_again_for_its_device() {
        let dir = tempfile::tempdir().unwrap();
        let served = test_host::served(dir.path()).await;
        let volume = served.set_aside().await;
        assert!(served.attachments.reopen_after_eviction(volume).await);
        let there = served.attachments.list(Some(volume)).remove(0);
        assert_eq!(there.state, State::Attached);
        assert_eq!(there.hosted.unwrap().status().phase, Phase::Serving);
        let found = served.attachments.look_up(&VolumeName::Id(volume)).await;
        let holder = found.unwrap().holder.unwrap();
        assert!(holder.lasting && holder.client_id == served.attachments.shared.client.to_vec());
    }

    #[tokio::test]
    async fn a_volume_that_was_set_aside_is_given_back_with_its_device() {
        let dir = tempfile::tempdir().unwrap();
        let served = test_host::served(dir.path()).await;
        let name = VolumeName::Id(served.set_aside().await);
        served.attachments.detach(&name, false).await.unwrap();
        let found = served.attachments.look_up(&name).await.unwrap();
        assert_eq!(found.holder, None);
    }
}
