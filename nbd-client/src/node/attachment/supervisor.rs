//! The supervisor task of an attachment: reopens its volume, replaces dead connections, and
//! disconnects the device if the volume is lost.
//!
//! Invariants:
//! - A reopened volume is served only if `reopen_check`, or `shared` for multi-attach, allows it.
//! - Sockets are offered one at a time until the device has its original number. Failed offers are
//!   retried, because a device without connections would block forever. A ublk queue counts as one
//!   connection.

use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::time::Duration;

use ashlar_platform::clock;
use ashlar_proto::ids::{ClientId, VolumeId};

use super::open::{close_or_abandon, serve_or_abandon};
use super::record::{Kind, Record};
use super::reopen_check::{Verdict, names_own_grant, stayed_listed, stayed_unused, verdict};
use super::resize::fit_size;
use super::shared::{note_listings, shared_verdict};
use super::table::{Attachment, Attachments, State, VolumeName, observe};
use crate::client::{Ended, HostedVolume, OpenSpec, PassedSocket, Phase, UblkEvent};
use crate::engine::Replay;
use crate::node::blocking::blocking;
use crate::node::device::{self, DeviceError};
use crate::node::error::NodeError;

/// Pause between offers of a socket that the kernel does not want yet; doubles.
const OFFER_PAUSE_MIN: Duration = Duration::from_millis(10);
const OFFER_PAUSE_MAX: Duration = Duration::from_secs(1);
/// Pause before a volume that cannot be opened is tried again.
const REOPEN_PAUSE: Duration = Duration::from_secs(1);
/// How long one attempt to open may take before its reason is looked at again.
const REOPEN_TIMEOUT: Duration = Duration::from_secs(3600);
/// Time for a worker to take a connection.
const ADOPT_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay before a fenced device returns errors. It lets an NFS server on the device notice the
/// fence and disconnect its clients first.
const ERRORS_AFTER: Duration = Duration::from_secs(2);
/// Pause before the device of a lost volume is tried again to be taken down.
const TAKE_DOWN_PAUSE: Duration = Duration::from_secs(5);

/// The detail of a device that was handed over, until it is served. `nbd-client ready --volumes`
/// fails meanwhile, so that an update that serves nothing does not go on to the next node.
pub(in crate::node) const NOT_SERVED_YET: &str =
    "served by the process before, and not yet by this one";
const USED_MEANWHILE: &str = "another client may have used it during the restart";

/// Offers the kernel a socket: [`device::replace_socket`].
type Offer = fn(u32, &str) -> Result<Option<OwnedFd>, DeviceError>;

impl Attachments {
    /// Starts recovering a device, with new connections unless it was `passed` in a handover.
    pub(in crate::node) fn recover_device(
        &self,
        record: Record,
        client: ClientId,
        passed: Option<Vec<PassedSocket>>,
    ) -> Result<(), NodeError> {
        let claim = self.claim(record.volume_id)?;
        let volume = record.volume_id;
        let fenced = record.fenced.clone();
        let lost = fenced.is_some();
        let why = match passed.is_none() {
            true => "the volume is being opened",
            false => NOT_SERVED_YET,
        };
        claim.set(Attachment {
            record,
            state: if lost {
                State::Fenced
            } else {
                State::Recovering
            },
            detail: fenced.unwrap_or_else(|| why.into()),
            hosted: None,
            supervisor: None,
        });
        let this = self.clone();
        let task = tokio::spawn(async move {
            if lost {
                // The last process may have ended before it came to that.
                this.end_device(volume).await;
            } else if this.reopen(volume, client, passed).await {
                this.watch(volume).await;
            }
        });
        claim.change(|a| a.supervisor = Some(task.abort_handle()));
        Ok(())
    }

    /// Starts the supervisor of a new attachment.
    pub(super) fn supervise(&self, volume: VolumeId) {
        let this = self.clone();
        let task = tokio::spawn(async move { this.watch(volume).await });
        self.shared
            .change(volume, |a| a.supervisor = Some(task.abort_handle()));
    }

    /// Opens the volume of a waiting device; false if it is lost.
    pub(super) async fn reopen(
        &self,
        volume: VolumeId,
        client: ClientId,
        passed: Option<Vec<PassedSocket>>,
    ) -> bool {
        let started = std::time::Instant::now();
        let hosted = loop {
            match self.try_reopen(volume, client).await {
                Ok(Ok(hosted)) => break hosted,
                Ok(Err(why)) => {
                    self.lost(volume, why).await;
                    return false;
                }
                Err(error) => {
                    tracing::warn!(%volume, %error, "cannot reopen the volume of a waiting device; retrying");
                    let detail = match passed.is_none() {
                        true => error.to_string(),
                        false => format!("{NOT_SERVED_YET}: {error}"),
                    };
                    self.shared.change(volume, |a| a.detail = detail);
                    tokio::time::sleep(REOPEN_PAUSE).await;
                }
            }
        };
        let passed = passed.unwrap_or_default();
        let passed_count = passed.len();
        hosted.adopt(passed).await;
        let adopted = hosted.wait(|s| s.connections >= passed_count);
        // Those that died on the way are replaced below.
        let _ = tokio::time::timeout(ADOPT_TIMEOUT, adopted).await;
        let Some(present) = self.shared.get(volume) else {
            return false;
        };
        let offer = device::replace_socket;
        if let Err(error) = self.reconnect(&present, &hosted, offer).await {
            tracing::warn!(%volume, %error, "cannot reconnect the device");
        }
        self.shared.change(volume, |a| {
            a.state = State::Attached;
            a.detail.clear();
        });
        self.await_replay(&present, &hosted);
        observe("take-back", started, &Ok(()));
        tracing::info!(
            volume = present.record.volume,
            device = ?present.device(),
            milliseconds = started.elapsed().as_millis() as u64,
            passed_count,
            "recovered a device"
        );
        if let (Kind::Nbd | Kind::Ublk, Some(index)) = (present.record.kind, present.record.index) {
            let size = hosted.status().size_bytes;
            if let Err(error) =
                fit_size(&self.shared.host, &present.record, index, &hosted, size).await
            {
                tracing::warn!(%volume, %error, "cannot resize the recovered device");
            }
        }
        true
    }

    /// One attempt: the open volume, or why it is lost.
    async fn try_reopen(
        &self,
        volume: VolumeId,
        client: ClientId,
    ) -> Result<Result<HostedVolume, String>, NodeError> {
        // First, so that the grant follows on the look at once.
        let node = self.node().await?;
        let looked = clock::now();
        let found = match self.look_up(&VolumeName::Id(volume)).await {
            Err(NodeError::NotFound(why)) => return Ok(Err(why)),
            other => other?,
        };
        let Some(present) = self.shared.get(volume) else {
            return Ok(Err("it was detached".into()));
        };
        let verdict = match present.record.shared {
            true => shared_verdict(&present.record, &found, &self.shared.node_name, client),
            false => verdict(&found, client, present.record.closed_epoch),
        };
        let first_open = match verdict {
            Verdict::Open { first_open } => first_open,
            Verdict::Lost(why) => return Ok(Err(why)),
        };
        let spec = OpenSpec {
            read_only: present.record.read_only,
            resumed: true,
            node,
            first_open,
            share: self
                .shared
                .share
                .filter(|_| present.record.shared)
                .map(|ip| SocketAddr::new(ip, 0)),
            ..self.device_spec(&found, client, &present.record)
        };
        let is_orderly_shared = present.record.shared && present.record.closed_epoch.is_some();
        let (records, replays) = (
            &self.shared.records,
            present.record.shared && !is_orderly_shared,
        );
        if replays && !note_listings(records, volume, &found).map_err(NodeError::Record)? {
            return Ok(Err(USED_MEANWHILE.into()));
        }
        let replay = match replays {
            true => Replay::start(),
            false => Replay::default(),
        };
        let hosted = self.shared.host.open_with(spec, replay).await;
        self.shared
            .change(volume, |a| a.hosted = Some(hosted.clone()));
        let status = serve_or_abandon(&hosted, REOPEN_TIMEOUT).await?;
        // Another client may have opened the volume between the lookup and the grant.
        let (took, read_only) = (status.granted_at.since(looked), present.record.read_only);
        let came = names_own_grant(&found, &present.record)
            || stayed_listed(&found, client, status.epoch)
            || stayed_unused(&found, took, status.epoch, read_only);
        if !is_orderly_shared && !came {
            // Held, and not served, it would be neither rebuilt nor attached elsewhere.
            close_or_abandon(&hosted).await;
            return Ok(Err(USED_MEANWHILE.into()));
        }
        if present.record.shared
            && let Err(error) = self.serves_again(&present.record)
        {
            hosted.abandon().await;
            hosted.ended().await;
            return Err(error);
        }
        Ok(Ok(hosted))
    }

    /// Gives the kernel new connections for those that are gone, until the volume ends.
    async fn watch(&self, volume: VolumeId) {
        while let Some(present) = self.shared.get(volume)
            && let Some(hosted) = &present.hosted
        {
            let is_loop = present.record.kind == Kind::Loop;
            let wanted = if is_loop {
                1
            } else {
                present.record.connections as usize
            };
            let status = hosted.wait(|s| s.connections < wanted).await;
            if let Phase::Ended(ended) = status.phase {
                if ended == Ended::SetAside && self.reopen_after_eviction(volume).await {
                    continue;
                }
                return self.ended(volume, ended).await;
            }
            if is_loop {
                if self.break_without_nbdfuse(volume, hosted).await {
                    return;
                }
                continue;
            }
            tracing::info!(
                volume = present.record.volume,
                connections = status.connections,
                "the kernel dropped connections; reconnecting"
            );
            let offer = device::replace_socket;
            if let Err(error) = self.reconnect(&present, hosted, offer).await {
                tracing::error!(
                    volume = present.record.volume, %error,
                    "cannot reconnect the device; detach it"
                );
                self.shared.change(volume, |a| a.detail = error.to_string());
                let ended = hosted.ended().await;
                return self.ended(volume, ended).await;
            }
        }
    }

    /// A volume ended without being asked to.
    async fn ended(&self, volume: VolumeId, ended: Ended) {
        match ended {
            Ended::Superseded | Ended::Deleted | Ended::Refused(_) => {
                self.lost(volume, ended.to_string()).await;
            }
            // The device waits for the next process.
            Ended::Failed(_) => self.shared.broken.notify_one(),
            Ended::Closed { .. } | Ended::Abandoned | Ended::SetAside => {}
        }
    }

    /// Fences the attachment, because another client may write. Its I/O will fail.
    async fn lost(&self, volume: VolumeId, why: String) {
        let Some(present) = self.shared.get(volume) else {
            return;
        };
        tracing::error!(
            volume = present.record.volume, why, device = ?present.device(),
            "the volume was taken from this node, and its device will be disconnected; \
             unmount it, then detach it"
        );
        let mut record = present.record.clone();
        record.fenced = Some(why.clone());
        if let Err(error) = self.shared.records.save(&record) {
            tracing::error!(%error, "cannot record that the attachment is fenced");
        }
        self.shared.change(volume, |a| {
            a.state = State::Fenced;
            a.detail = why;
            a.hosted = None;
            a.record = record;
        });
        self.end_device(volume).await;
    }

    /// Disconnects a fenced device, whose I/O would otherwise block forever. A detach cancels this
    /// task and disconnects the device itself.
    async fn end_device(&self, volume: VolumeId) {
        tokio::time::sleep(ERRORS_AFTER).await;
        while let Some(present) = self.shared.get(volume)
            && present.state == State::Fenced
            && let Err(error) = self.take_down(&present).await
        {
            tracing::error!(volume = present.record.volume, %error, "cannot disconnect the device of a fenced attachment; retrying");
            tokio::time::sleep(TAKE_DOWN_PAUSE).await;
        }
    }

    /// Offers sockets until the device has all its connections again, or is gone.
    async fn reconnect(
        &self,
        present: &Attachment,
        hosted: &HostedVolume,
        offer: Offer,
    ) -> Result<(), NodeError> {
        let (Kind::Nbd | Kind::Ublk, Some(index)) = (present.record.kind, present.record.index)
        else {
            return Ok(());
        };
        let (id, volume) = (present.record.volume_id, &present.record.volume);
        let wanted = present.record.connections as usize;
        let mut pause = OFFER_PAUSE_MIN;
        loop {
            let status = hosted.status();
            if status.connections >= wanted || matches!(status.phase, Phase::Ended(_)) {
                return Ok(());
            }
            let is_added = match add_connection(&present.record, index, hosted, offer).await {
                Err(
                    gone @ NodeError::Device(
                        DeviceError::NotOurs { .. } | DeviceError::UblkGone { .. },
                    ),
                ) => return Err(gone),
                Err(error) => {
                    // Not for ever.
                    if pause < OFFER_PAUSE_MAX {
                        tracing::warn!(volume, %error, "cannot replace a connection of the device; retrying");
                    }
                    self.shared.change(id, |a| a.detail = error.to_string());
                    false
                }
                Ok(is_added) => is_added,
            };
            if is_added {
                pause = OFFER_PAUSE_MIN;
                self.shared.change(id, |a| a.detail.clear());
                let adopted = hosted.wait(|s| s.connections > status.connections);
                // If it is lost again meanwhile the next turn offers another.
                let _ = tokio::time::timeout(ADOPT_TIMEOUT, adopted).await;
            } else {
                tokio::time::sleep(pause).await;
                pause = (pause * 2).min(OFFER_PAUSE_MAX);
            }
        }
    }
}

/// Passes a new socket or ublk queue to the worker. Returns false if the kernel accepts none yet.
async fn add_connection(
    record: &Record,
    index: u32,
    hosted: &HostedVolume,
    offer: Offer,
) -> Result<bool, NodeError> {
    if record.kind == Kind::Ublk {
        let (volume, notify) = (record.volume_id, hosted.ublk_notifier());
        let recover = move || device::ublk::recover(index, volume, notify);
        let Some(queue) = blocking(recover).await? else {
            return Ok(false);
        };
        hosted.ublk(UblkEvent::Adopt(queue)).await;
    } else {
        let backend = record.backend();
        let Some(socket) = blocking(move || offer(index, &backend)).await? else {
            return Ok(false);
        };
        let passed = PassedSocket {
            socket,
            received: Default::default(),
            negotiated: Default::default(),
        };
        hosted.adopt(vec![passed]).await;
    }
    Ok(true)
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::sync::Mutex;

    use super::*;
    use crate::node::test_host;

    #[tokio::test]
    async fn a_device_that_is_being_taken_back_grows_later_and_a_lost_one_never() {
        let dir = tempfile::tempdir().unwrap();
        let (attachments, record, _threads) = test_host::attached(dir.path());
        let grow = async |state: State| {
            attachments
                .shared
                .change(record.volume_id, |a| a.state = state);
            attachments.resize(record.volume_id).await.map(drop)
        };
        let later = grow(State::Recovering).await;
        assert!(matches!(later, Err(NodeError::Unavailable(_))), "{later:?}");
        let never = grow(State::Fenced).await;
        assert!(
            matches!(never, Err(NodeError::Precondition(_))),
            "{never:?}"
        );
    }

    #[tokio::test]
    async fn a_device_gets_its_connections_although_an_offer_failed() {
        /// The kernel's ends. The first offer finds no descriptors.
        static TAKEN: Mutex<Vec<Option<OwnedFd>>> = Mutex::new(Vec::new());
        fn offer(_: u32, _: &str) -> Result<Option<OwnedFd>, DeviceError> {
            let mut taken = TAKEN.lock().unwrap();
            if taken.is_empty() {
                taken.push(None);
                let source = rustix::io::Errno::MFILE.into();
                let what = "cannot create a socket pair".into();
                return Err(DeviceError::System { what, source });
            }
            let (ours, kernels) = device::socket_pair()?;
            taken.push(Some(kernels));
            Ok(Some(ours))
        }
        let dir = tempfile::tempdir().unwrap();
        let served = test_host::served(dir.path()).await;
        let hosted = served.attachment.hosted.clone().unwrap();
        let made = served
            .attachments
            .reconnect(&served.attachment, &hosted, offer);
        made.await.unwrap();
        assert_eq!(hosted.status().connections, 2);
    }
}
