//! Cleanup of broken attachments: loop devices whose server has exited, and volumes left without a
//! device by a restart, or by a forced detach during a metadata outage.
//!
//! An attachment stays `broken` while its device is in use. Then the device is removed, the volume
//! released, and the record deleted.
//!
//! Invariants:
//! - A volume that no process serves is released, so that it can be rebuilt or attached elsewhere.
//!   This needs no replica; the next open reconciles.
//! - The record outlives the release, so the next process can resume the cleanup.

use std::time::Duration;

use ashlar_platform::random;
use ashlar_proto::rpc::metadata as pb;

use super::detach::require_unused;
use super::metadata::with_timeout;
use super::open::close_or_abandon;
use super::record::Record;
use super::table::{Attachment, Attachments, Claim, State, VolumeName};
use crate::client::HostedVolume;
use crate::node::error::NodeError;

/// Pause between looks at whether a broken device is still used.
const LOOK_PAUSE: Duration = Duration::from_secs(1);

impl Attachments {
    /// Shows a device that cannot be taken back, and clears it away as soon as nobody uses it.
    pub(in crate::node) fn adopt_broken(&self, record: Record) -> Result<(), NodeError> {
        let claim = self.claim(record.volume_id)?;
        self.mark_broken(&claim, record);
        Ok(())
    }

    /// As [`Self::adopt_broken`], for who has the claim.
    pub(super) fn mark_broken(&self, claim: &Claim, record: Record) {
        let volume = record.volume_id;
        let mut broken = Attachment {
            record,
            state: State::Broken,
            detail: String::new(),
            hosted: None,
            supervisor: None,
        };
        let name = &broken.record.volume;
        if let Some(device) = broken.device() {
            let device = device.display();
            tracing::error!(
                volume = name, %device,
                "loop device lost its NBD server when the previous process exited; unmount \
                 it, then attach the volume again"
            );
            broken.detail = format!(
                "the previous nbd-client process exited, so I/O on {device} fails \
                 permanently; unmount it and close it, and it will be detached automatically"
            );
        } else {
            tracing::info!(
                volume = name,
                "attachment has no device; releasing its volume"
            );
            broken.detail = "the volume is being released".into();
        }
        claim.set(broken);
        let this = self.clone();
        let task = tokio::spawn(async move {
            loop {
                match this.try_clear(volume).await {
                    Ok(()) => return,
                    Err(error) => {
                        tracing::debug!(%volume, %error, "cannot clean up a broken attachment yet")
                    }
                }
                tokio::time::sleep(LOOK_PAUSE).await;
            }
        });
        claim.change(|a| a.supervisor = Some(task.abort_handle()));
    }

    /// Marks a loop device as broken if its nbdfuse has exited, as it does with the container of
    /// the previous process. Pauses first, for connections that are being passed.
    pub(super) async fn break_without_nbdfuse(
        &self,
        volume: ashlar_proto::ids::VolumeId,
        hosted: &HostedVolume,
    ) -> bool {
        tokio::time::sleep(LOOK_PAUSE).await;
        if hosted.status().connections == 0
            && !self.loop_paths(volume).has_nbdfuse()
            && let Ok(claim) = self.claim(volume)
            && let Some(present) = claim.get().filter(|a| a.state == State::Attached)
        {
            close_or_abandon(hosted).await;
            self.mark_broken(&claim, present.record);
            return true;
        }
        false
    }

    async fn try_clear(&self, volume: ashlar_proto::ids::VolumeId) -> Result<(), NodeError> {
        let claim = self.claim(volume)?;
        match claim.get() {
            Some(present) if present.state == State::Broken => {
                self.clean_up(&claim, &present).await
            }
            _ => Ok(()),
        }
    }

    /// Takes a broken device down and gives its volume back.
    pub(super) async fn clean_up(
        &self,
        claim: &Claim,
        present: &Attachment,
    ) -> Result<(), NodeError> {
        require_unused(present).await?;
        self.take_down(present).await?;
        // The process that listened there did not come to remove it.
        let _ = std::fs::remove_file(self.loop_paths(claim.volume).socket);
        claim.change(|a| {
            a.record.index = None;
            a.detail = "the volume is being released".into();
        });
        if let Err(error) = self.release_volume(&present.record).await {
            claim.change(|a| {
                a.detail =
                    format!("the device is gone, but the volume is not released yet: {error}");
            });
            return Err(error);
        }
        self.shared
            .records
            .remove(claim.volume)
            .map_err(NodeError::Record)?;
        claim.clear();
        tracing::info!(
            volume = present.record.volume,
            "detached a broken attachment"
        );
        Ok(())
    }

    /// Ends this node's hold on a volume that no process serves, and its part in one that is shared, unless it is somebody else's by now.
    pub(super) async fn release_volume(&self, record: &Record) -> Result<(), NodeError> {
        let found = match self.look_up(&VolumeName::Id(record.volume_id)).await {
            Err(NodeError::NotFound(_)) => return Ok(()),
            other => other?,
        };
        // A copy of a machine has its identity and its records, but another name: it takes nothing from it when it starts.
        let node = match record.boot_id == self.shared.boot_id {
            true => None,
            false => Some(self.node().await?.to_vec()),
        };
        let client = self.shared.client.to_vec();
        let is_own = |user: &[u8], at: &[u8]| {
            user == client.as_slice() && node.as_ref().is_none_or(|node| node.as_slice() == at)
        };
        let mut users = found.holder.iter().chain(&found.readers);
        let holds = users.any(|user| is_own(&user.client_id, &user.node_id));
        let mut sharers = found.sharing.iter().flat_map(|sharing| &sharing.sharers);
        let shares = sharers.any(|sharer| is_own(&sharer.client_id, &sharer.node_id));
        // Whoever holds it cannot leave the others. They would miss this client by themselves (W8), but there may be none.
        let steps = [holds.then(Vec::new), shares.then(|| client.clone())];
        for sharer_id in steps.into_iter().flatten() {
            let request = pb::CloseVolumeRequest {
                request_id: random::request_id(),
                volume_id: record.volume_id.to_vec(),
                client_id: client.clone(),
                epoch: found.epoch,
                clean: false,
                sharer_id,
                returns: false,
            };
            let members = self.shared.host.members();
            let closed = members.ask("CloseVolume", |mut c| {
                let request = request.clone();
                async move { c.close_volume(request).await }
            });
            with_timeout(closed).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use ashlar_proto::ids::VolumeId;

    use super::*;
    use crate::node::test_host;

    /// Forgotten, they would be held for ever: nobody else could attach them, or rebuild them. So would one that is shared, if nobody else shares it.
    #[tokio::test]
    async fn volumes_are_given_back_after_a_reboot_and_a_detachment_by_force() {
        for (boot_id, shared) in [
            ("the last one", false),
            ("b", false),
            ("the last one", true),
            ("b", true),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let served = test_host::served(dir.path()).await;
            let (attachments, volume) = (&served.attachments, served.metadata.volume());
            let record = Record {
                volume_id: volume,
                boot_id: boot_id.to_owned(),
                shared,
                ..served.attachment.record.clone()
            };
            // Its process is gone.
            let hosted = served.attachment.hosted.clone().unwrap();
            hosted.abandon().await;
            hosted.ended().await;
            if shared {
                share(attachments, volume).await;
            }
            let (name, shared) = (VolumeName::Id(volume), &attachments.shared);
            assert!(attachments.look_up(&name).await.unwrap().holder.is_some());
            if boot_id == "b" {
                let claim = attachments.claim(volume).unwrap();
                claim.set(Attachment {
                    record,
                    state: State::Recovering,
                    hosted: None,
                    ..served.attachment.clone()
                });
                drop(claim);
                attachments.detach(&name, true).await.unwrap();
            } else {
                shared.records.save(&record).unwrap();
                attachments.recover(shared.client).await.unwrap();
                while !attachments.list(Some(volume)).is_empty() {
                    tokio::task::yield_now().await;
                }
            }
            let left = attachments.look_up(&name).await.unwrap();
            assert!(left.holder.is_none() && left.sharing.is_none());
            assert!(shared.records.load().unwrap().is_empty());
        }
    }

    /// Lists this client among those who share a volume.
    async fn share(attachments: &Attachments, volume: VolumeId) {
        let request = pb::OpenVolumeRequest {
            volume_id: volume.to_vec(),
            client_id: attachments.shared.client.to_vec(),
            mode: pb::AttachMode::Shared.into(),
            share_address: "127.0.0.1:9".to_owned(),
            ..Default::default()
        };
        let members = attachments.shared.host.members();
        let listed = members.ask("OpenVolume", |mut c| {
            let request = request.clone();
            async move { c.open_volume(request).await }
        });
        assert!(listed.await.unwrap().volume.unwrap().sharing.is_some());
    }

    /// As when the process ended after it had taken the device down, and before the volume was closed.
    #[tokio::test]
    async fn a_volume_whose_device_is_gone_is_given_back_and_not_forgotten() {
        let dir = tempfile::tempdir().unwrap();
        let (attachments, record, _threads) = test_host::attached(dir.path());
        let shared = &attachments.shared;
        shared.records.save(&record).unwrap();
        attachments.claim(record.volume_id).unwrap().clear();
        attachments.recover(shared.client).await.unwrap();
        // Metadata do not answer yet.
        let left = attachments.list(None);
        assert_eq!((left.len(), left[0].state), (1, State::Broken));
        assert_eq!(shared.records.load().unwrap().len(), 1);
    }
}
