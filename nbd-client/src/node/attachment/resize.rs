//! The resize operation: grows a device to the size of its volume.
//!
//! Invariant: an NBD device is resized only while its I/O completes. Since Linux 6.9 a resize
//! waits for in-flight requests and blocks netlink commands for all NBD devices, including
//! reconnects.

use std::time::Duration;

use ashlar_platform::clock;
use ashlar_proto::ids::VolumeId;

use super::record::{Kind, Record};
use super::table::{Attachment, Attachments, State, VolumeName};
use crate::client::{Host, HostedVolume};
use crate::engine::ClientOp;
use crate::node::blocking::blocking;
use crate::node::device;
use crate::node::error::NodeError;

/// Time for the metadata cluster's new size to reach the volume's session.
const RESIZE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time in which requests must be answered before a device grows.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(3);
const HEALTH_POLL: Duration = Duration::from_millis(20);

impl Attachments {
    /// Makes a device as large as its volume.
    ///
    /// # Errors
    /// See `node.proto`.
    pub async fn resize(&self, volume: VolumeId) -> Result<Attachment, NodeError> {
        let claim = self.claim(volume)?;
        let present = claim.get().ok_or_else(|| {
            NodeError::NotFound(format!("volume {volume} is not attached to this node"))
        })?;
        let (State::Attached, Some(hosted), Some(index)) =
            (present.state, &present.hosted, present.record.index)
        else {
            return Err(present.not_served());
        };
        let wanted = self.look_up(&VolumeName::Id(volume)).await?.size_bytes;
        let grown = hosted.wait(|s| s.size_bytes >= wanted);
        let status = tokio::time::timeout(RESIZE_TIMEOUT, grown)
            .await
            .map_err(|_| {
                NodeError::Unavailable("the new size has not reached this node yet; retry".into())
            })?;
        match present.record.kind {
            Kind::Nbd | Kind::Ublk => {
                let host = &self.shared.host;
                fit_size(host, &present.record, index, hosted, status.size_bytes).await?;
            }
            // nbdfuse has taken the size when it was started.
            Kind::Loop if device::loop_size_bytes(index) != Some(status.size_bytes) => {
                return Err(NodeError::Precondition(
                    "cannot resize a loop device; detach the volume and attach it again".into(),
                ));
            }
            Kind::Loop => {}
        }
        Ok(present)
    }
}

/// Makes the device as large as the volume, if all its connections carry requests.
pub(super) async fn fit_size(
    host: &Host,
    record: &Record,
    index: u32,
    hosted: &HostedVolume,
    size_bytes: u64,
) -> Result<(), NodeError> {
    if record.kind == Kind::Ublk {
        let volume = record.volume_id;
        return blocking(move || device::ublk::grow(index, volume, size_bytes)).await;
    }
    if device::size_bytes(index).is_some_and(|size| size >= size_bytes) {
        return Ok(());
    }
    let connected = hosted.status().connections >= record.connections as usize;
    if !connected || !are_answered(host, hosted, HEALTH_TIMEOUT).await {
        return Err(NodeError::Unavailable(
            "cannot resize the device while its I/O is stalled; retry".into(),
        ));
    }
    let backend = record.backend();
    blocking(move || device::resize(index, &backend, size_bytes)).await?;
    tracing::info!(volume = record.volume, size_bytes, "resized the device");
    Ok(())
}

/// Whether requests are carried now: a read of the first block is answered, and so is all that was under way before. Where too few replicas are left
/// only writes wait.
async fn are_answered(host: &Host, hosted: &HostedVolume, limit: Duration) -> bool {
    let began = clock::now();
    let read = hosted.ask(ClientOp::Read {
        offset: 0,
        length: 4096,
    });
    if !matches!(tokio::time::timeout(limit, read).await, Ok(Some(Ok(_)))) {
        return false;
    }
    loop {
        let since = clock::now().since(began);
        let all = host.stats(false).await.volumes;
        let volume = all.iter().find(|v| v.index == hosted.index());
        if volume.is_some_and(|v| Duration::from_micros(v.oldest_request_us) <= since) {
            return true;
        }
        if since >= limit {
            return false;
        }
        tokio::time::sleep(HEALTH_POLL).await;
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;
    use crate::client::PassedSocket;
    use crate::node::test_host;

    #[tokio::test]
    async fn a_device_does_not_grow_while_a_write_waits() {
        let dir = tempfile::tempdir().unwrap();
        let served = test_host::served(dir.path()).await;
        let (host, hosted) = (
            &served.attachments.shared.host,
            served.attachment.hosted.as_ref().unwrap(),
        );
        assert!(are_answered(host, hosted, Duration::from_secs(60)).await);
        let (socket, client) = device::socket_pair().unwrap();
        let passed = PassedSocket {
            socket,
            received: Default::default(),
            negotiated: Default::default(),
        };
        hosted.adopt(vec![passed]).await;
        // A write across a megabyte's border, of which only the first block comes.
        let mut write = [0_u8; 28 + 4096];
        write[..4].copy_from_slice(&0x2560_9513_u32.to_be_bytes());
        write[7] = 1;
        write[16..24].copy_from_slice(&((1_u64 << 20) - 4096).to_be_bytes());
        write[24..28].copy_from_slice(&8192_u32.to_be_bytes());
        assert_eq!(rustix::io::write(&client, &write).unwrap(), write.len());
        while host.stats(false).await.volumes[0].requests_in_flight == 0 {
            tokio::task::yield_now().await;
        }
        let limit = Duration::from_millis(100);
        assert!(!are_answered(host, hosted, limit).await);
    }
}
