//! The detach operation: flushes, removes the device, closes the volume, and deletes the record.
//!
//! Invariants:
//! - A mounted device is removed only by force, or if the attachment is fenced.
//! - Unless forced, all acknowledged writes are durable before the device is removed. A possible
//!   loss that no flush has reported is returned to the caller.
//! - Every step is idempotent, so a retry resumes a failed detach.

use std::io;
use std::path::Path;
use std::time::Duration;

use rustix::io::Errno;

use super::record::{Kind, Record};
use super::table::{Attachment, Attachments, Claim, State, VolumeName, observe};
use crate::client::{Ended, HostedVolume, Phase, UblkEvent};
use crate::engine::ClientOp;
use crate::node::blocking::blocking;
use crate::node::device::{self, DeviceError};
use crate::node::device::{guest, loopdev};
use crate::node::error::NodeError;

/// Time for a flush before the device is taken down.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(20);
/// Time for the volume to close.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(20);
/// Time for a look at whether a device is mounted.
const LOOK_TIMEOUT: Duration = Duration::from_secs(5);
const LOST: &str = "all replicas of the volume lost power, and unflushed writes may be lost. Check the file \
 system or application data. Repeat the command to detach";
const UNANSWERED: &str =
    "the volume's replicas do not respond; retry, or detach with --force and lose unflushed writes";

impl Attachments {
    /// Ends an attachment; there need not be one.
    ///
    /// # Errors
    /// See `node.proto`.
    pub async fn detach(&self, volume: &VolumeName, force: bool) -> Result<(), NodeError> {
        let id = match volume {
            VolumeName::Id(id) => *id,
            VolumeName::Name(name) => match self.find(name) {
                Some(id) => id,
                None => return Ok(()),
            },
        };
        let claim = self.claim(id)?;
        let Some(present) = claim.get() else {
            return Ok(());
        };
        let started = std::time::Instant::now();
        let outcome = self.detach_present(&claim, &present, force).await;
        observe("detach", started, &outcome);
        outcome
    }

    async fn detach_present(
        &self,
        claim: &Claim,
        present: &Attachment,
        force: bool,
    ) -> Result<(), NodeError> {
        if present.state == State::Broken {
            return self.detach_broken(claim, present, force).await;
        }
        let lost = present.state == State::Fenced;
        if !force && !lost {
            release_guest(present).await;
            require_unused(present).await?;
            if present.state == State::Recovering {
                return Err(NodeError::Unavailable(format!(
                    "the device of volume {} is being recovered: {}; retry, or detach with --force",
                    present.record.volume, present.detail
                )));
            }
            if let Some(hosted) = &present.hosted {
                // First, for it costs no thread to wait for replicas that do not answer.
                flush(hosted).await?;
                write_back(present).await?;
            }
        }
        if let Some(supervisor) = &present.supervisor {
            supervisor.abort();
        }
        claim.change(|a| {
            a.state = State::Detaching;
            a.detail = "being detached".into();
        });
        if force
            && present.record.shared
            && let Some(hosted) = &present.hosted
        {
            // Its kernel has no time-out: while it waits to send, on a connection that is not received from, it takes no device down.
            hosted.close().await;
        }
        self.take_down(present).await?;
        self.forget_device(claim, &present.record);
        let is_left = match close(claim, force || lost).await? {
            // Metadata still wait for this client.
            Some(Ended::SetAside) => true,
            None | Some(Ended::Abandoned | Ended::Failed(_)) => force && !lost,
            Some(_) => false,
        };
        // Held, and served by nobody, it would be neither rebuilt nor attached elsewhere.
        if is_left
            && let Err(error) = self.release_volume(&present.record).await
            && let Some(left) = claim.get()
        {
            tracing::warn!(volume = left.record.volume, %error, "detached; the volume will be released when the metadata cluster responds");
            self.mark_broken(claim, left.record);
            return Ok(());
        }
        self.shared
            .records
            .remove(claim.volume)
            .map_err(NodeError::Record)?;
        claim.clear();
        tracing::info!(volume = present.record.volume, "detached");
        Ok(())
    }

    /// Ends an attachment that is no use to anybody: a broken one, or one whose device another program took down (`qemu-nbd -d`, `nbd-client -d`).
    pub(super) async fn remove_defunct(&self, claim: &Claim) -> Result<(), NodeError> {
        match claim.get() {
            Some(present) if present.state == State::Broken => self.clean_up(claim, &present).await,
            Some(present) if present.state == State::Attached && present.device().is_none() => {
                tracing::warn!(
                    volume = present.record.volume,
                    "another process disconnected the device; removing the attachment"
                );
                self.detach_present(claim, &present, false).await
            }
            _ => Ok(()),
        }
    }

    /// The device is gone, and its number may be another volume's next: who goes on with this detach must not ask whether that one is
    /// in use. A loop device stays if somebody has it open.
    fn forget_device(&self, claim: &Claim, record: &Record) {
        let loop_paths = self.loop_paths(record.volume_id);
        let stays = |index: &u32| record.kind == Kind::Loop && loop_paths.has(*index);
        let index = record.index.filter(stays);
        claim.change(|a| a.record.index = index);
    }

    /// What the task that watches over a broken device would do by itself; by force also while it is used.
    async fn detach_broken(
        &self,
        claim: &Claim,
        present: &Attachment,
        force: bool,
    ) -> Result<(), NodeError> {
        if force && require_unused(present).await.is_err() {
            // It goes with its last user, who gets errors anyway.
            self.take_down(present).await?;
            claim.change(|a| a.record.index = None);
        }
        let present = claim.get().unwrap_or_else(|| present.clone());
        self.clean_up(claim, &present).await
    }

    /// Takes the device down, if it is still this volume's.
    pub(super) async fn take_down(&self, present: &Attachment) -> Result<(), NodeError> {
        let index = present.record.index;
        let backend = present.record.backend();
        match present.record.kind {
            Kind::Nbd => {
                let down = move || match index.map(|i| device::disconnect(i, &backend)) {
                    None | Some(Err(DeviceError::NotOurs { .. })) => Ok(()),
                    Some(outcome) => outcome,
                };
                blocking(down).await
            }
            Kind::Ublk => {
                if let Some(hosted) = &present.hosted {
                    hosted.ublk(UblkEvent::Drop).await;
                }
                let volume = present.record.volume_id;
                blocking(move || index.map_or(Ok(()), |i| device::ublk::remove(i, volume))).await
            }
            Kind::Loop => {
                let loop_paths = self.loop_paths(present.record.volume_id);
                blocking(move || loopdev::detach(&loop_paths, index)).await
            }
        }
    }
}

/// What it cannot release shows as a use of the device.
async fn release_guest(present: &Attachment) {
    let Some(path) = present
        .device()
        .filter(|_| present.state == State::Attached)
    else {
        return;
    };
    let releasing = tokio::task::spawn_blocking(move || guest::release(&path));
    if let Ok(Ok(Err(error))) = tokio::time::timeout(LOOK_TIMEOUT, releasing).await {
        let volume = &present.record.volume;
        tracing::warn!(volume, %error, "cannot remove the host's view of the volume's contents");
    }
}

pub(super) async fn require_unused(present: &Attachment) -> Result<(), NodeError> {
    let Some(path) = present.device() else {
        return Ok(());
    };
    let look = {
        let path = path.clone();
        tokio::task::spawn_blocking(move || device::in_use(&path))
    };
    match tokio::time::timeout(LOOK_TIMEOUT, look).await {
        Ok(Ok(looked)) => unused(&path, looked),
        Ok(Err(_)) | Err(_) => Err(NodeError::Unavailable(format!(
            "{} does not respond; wait for the volume's replicas, or detach with --force and \
             lose unflushed writes",
            path.display()
        ))),
    }
}

fn unused(path: &Path, looked: io::Result<bool>) -> Result<(), NodeError> {
    let holders = guest::holder_names(path).join(", ");
    let path = path.display();
    let errno = looked.as_ref().err().and_then(Errno::from_io_error);
    match (looked, errno) {
        (Ok(true), _) if !holders.is_empty() => Err(NodeError::Precondition(format!(
            "{path} is in use by {holders}: unmount and deactivate those on the node first"
        ))),
        (Ok(true), _) => Err(NodeError::Precondition(format!(
            "{path} is in use: unmount it first"
        ))),
        (Err(error), Some(Errno::MFILE | Errno::NFILE | Errno::NOMEM)) => Err(
            NodeError::Unavailable(format!("cannot check whether {path} is in use: {error}")),
        ),
        // Without a node, or with one that does not open, nothing can be mounted from here.
        (Ok(false) | Err(_), _) => Ok(()),
    }
}

/// What was written to the device and never synced goes to the volume, and is durable there. Later it could only fail.
async fn write_back(present: &Attachment) -> Result<(), NodeError> {
    let Some(path) = present.device().filter(|_| !present.record.read_only) else {
        return Ok(());
    };
    let writing = tokio::task::spawn_blocking(move || device::write_back(&path));
    match tokio::time::timeout(FLUSH_TIMEOUT, writing).await {
        Ok(Ok(Err(error))) => {
            let volume = &present.record.volume;
            tracing::warn!(volume, %error, "cannot write back the device's page cache; unsynced writes are lost");
            Ok(())
        }
        Ok(_) => Ok(()),
        Err(_) => Err(NodeError::Unavailable(UNANSWERED.into())),
    }
}

/// In place of the device's users: it fails once if writes may be lost, and none of theirs did.
async fn flush(hosted: &HostedVolume) -> Result<(), NodeError> {
    match tokio::time::timeout(FLUSH_TIMEOUT, hosted.ask(ClientOp::Flush)).await {
        Ok(Some(Ok(_)) | None) => Ok(()),
        Ok(Some(Err(_))) => Err(NodeError::Precondition(LOST.into())),
        Err(_) => Err(NodeError::Unavailable(UNANSWERED.into())),
    }
}

/// Closes the volume, or leaves it if it does not close and that is allowed; what became of it. `None`: this process had not opened it.
async fn close(claim: &Claim, force: bool) -> Result<Option<Ended>, NodeError> {
    // As it is by now: it may just have been opened again for a device that waited.
    let Some(Attachment {
        record,
        hosted: Some(hosted),
        ..
    }) = claim.get()
    else {
        return Ok(None);
    };
    if !matches!(hosted.status().phase, Phase::Ended(_)) {
        hosted.close().await;
    }
    let ended = match tokio::time::timeout(CLOSE_TIMEOUT, hosted.ended()).await {
        Ok(ended) => ended,
        Err(_) if force => {
            hosted.abandon().await;
            hosted.ended().await
        }
        Err(_) => {
            claim.change(|a| a.detail = "timed out closing the volume".into());
            return Err(NodeError::Unavailable(
                "the device is removed, but closing the volume timed out: the metadata \
                 cluster or the replicas do not respond; retry"
                    .into(),
            ));
        }
    };
    if !matches!(ended, Ended::Closed { .. }) {
        tracing::warn!(volume = record.volume, how = %ended, "detached a volume that was not closed");
    }
    claim.change(|a| a.hosted = None);
    Ok(Some(ended))
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::super::attach::AttachRequest;
    use super::*;
    use crate::engine::ClientReply;
    use crate::node::test_host;

    #[test]
    fn a_device_that_cannot_be_looked_at_for_want_of_descriptors_may_be_mounted() {
        let look = |looked| unused(Path::new("/dev/nbd0"), looked);
        assert!(look(Ok(false)).is_ok() && look(Err(Errno::NOENT.into())).is_ok());
        for looked in [Ok(true), Err(Errno::MFILE.into())] {
            assert!(look(looked).is_err());
        }
    }

    #[tokio::test]
    async fn a_volume_does_not_show_the_next_device_of_its_number() {
        let dir = tempfile::tempdir().unwrap();
        let (attachments, record, _threads) = test_host::attached(dir.path());
        for state in [State::Attached, State::Fenced] {
            let change = |a: &mut Attachment| a.state = state;
            attachments.shared.change(record.volume_id, change);
            assert_eq!(attachments.list(None)[0].device(), None, "{state:?}");
        }
    }

    #[tokio::test]
    async fn a_volume_whose_device_another_program_took_down_is_attached_anew() {
        let dir = tempfile::tempdir().unwrap();
        let (attachments, record, _threads) = test_host::attached(dir.path());
        let attaching = attachments.attach(AttachRequest {
            volume: VolumeName::Id(record.volume_id),
            read_only: false,
            kind: Kind::Nbd,
            connections: 0,
            block_size: 0,
            force: false,
            probe_data: false,
            share: false,
            trust_suspects: false,
        });
        let ended = async {
            while !attachments.list(None).is_empty() {
                tokio::task::yield_now().await;
            }
        };
        tokio::select! {
            biased;
            // Metadata are asked, and do not answer.
            made = attaching => panic!("{:?}", made.map(|(present, _)| present.device())),
            () = ended => {}
        }
    }

    #[tokio::test]
    async fn who_detaches_a_volume_is_told_of_a_loss_of_which_no_flush_has_told() {
        let dir = tempfile::tempdir().unwrap();
        let served = test_host::served(dir.path()).await;
        let (attachments, volume) = (&served.attachments, served.set_aside().await);
        let note = attachments.shared.records.loss_note(volume);
        note.make().unwrap();
        assert!(attachments.reopen_after_eviction(volume).await);
        let name = VolumeName::Id(volume);
        let told = attachments.detach(&name, false).await;
        assert!(matches!(told, Err(NodeError::Precondition(why)) if why == LOST));
        // Once, also if the device is used after all.
        let hosted = attachments.list(Some(volume)).remove(0).hosted.unwrap();
        let flushed = hosted.ask(ClientOp::Flush).await;
        assert_eq!(flushed, Some(Ok(ClientReply::Done)));
        attachments.detach(&name, false).await.unwrap();
        assert!(!note.is_there());
    }

    #[tokio::test]
    async fn a_detach_that_goes_on_leaves_the_next_device_of_that_number_alone() {
        let dir = tempfile::tempdir().unwrap();
        let (attachments, record, _threads) = test_host::attached(dir.path());
        // What follows on the end of the device fails the first time.
        let kept = dir.path().join("attachments");
        std::fs::remove_dir(&kept).unwrap();
        let name = VolumeName::Id(record.volume_id);
        let failed = attachments.detach(&name, false).await;
        assert!(matches!(failed, Err(NodeError::Record(_))));
        let left = attachments.list(None);
        assert_eq!((left[0].state, left[0].device()), (State::Detaching, None));
        std::fs::create_dir(&kept).unwrap();
        attachments.detach(&name, false).await.unwrap();
        assert!(attachments.list(None).is_empty());
    }
}
