//! Handover: passes live connections to a new process, so that the kernel sees no dead socket.
//!
//! - The old process listens on `handover.sock` in the state directory.
//! - The new process finds the directory locked, registers its node, connects, and sends a greeting.
//! - For each volume, the old process flushes, drains to a request boundary, records the epoch,
//!   closes the volume, and sends the record and sockets. The new process opens the volume and
//!   serves them. A ublk device has no sockets: its queue ends, and the new process recovers it.
//! - The old process sends the end marker and exits. The new one takes the lock and recovers the
//!   remaining records.
//!
//! Invariants:
//! - A volume is passed only after a clean close whose epoch is recorded, so the successor can
//!   detect another client in between. The close announces the reopen: a reader stays listed, and
//!   the leader orders no maintenance attachment.
//! - The epoch is recorded before the close is requested, and again if it changes. The close may
//!   commit even if its response is lost.
//! - On any failure the sockets are dropped and the device waits for crash recovery. No request
//!   gets an error reply.

mod wire;

use std::io;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use ashlar_proto::ids::Epoch;
use tokio::sync::mpsc;

use self::wire::{Passed, receive, receive_hello, send, send_hello};
use crate::client::{Ended, Released};
use crate::engine::ClientOp;
use crate::node::attachment::record::{Kind, Record, Records};
use crate::node::attachment::table::{Attachment, Attachments, State};

/// Time for either side to say the next thing.
const SILENCE_MAX: Duration = Duration::from_secs(20);
/// Time for operations under way and for devices that are being taken back, before volumes are passed. With the
/// time for the steps of a volume it stays below [`SILENCE_MAX`]. All is served meanwhile.
const OPERATIONS_TIMEOUT: Duration = Duration::from_secs(10);
const OPERATIONS_POLL: Duration = Duration::from_millis(10);
/// Time for a volume's first flush, which is only to make the second a short one.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for requests under way, and for closing: longer, and the crash path is as quick.
const STEP_TIMEOUT: Duration = Duration::from_secs(3);
/// Time for requests under way on a shared volume, whose device survives a crash only without other clients (`shared`). Within it a replica whose disk hangs
/// has failed, and they are answered. If the next process does not wait for so long, it finds in the record that they were.
const SHARED_TIMEOUT: Duration = Duration::from_secs(10);

/// How long requests under way are waited for.
pub(in crate::node) fn drain_timeout(record: &Record) -> Duration {
    match record.shared {
        true => SHARED_TIMEOUT,
        false => STEP_TIMEOUT,
    }
}

/// Where the old process listens.
pub fn path(state_dir: &Path) -> PathBuf {
    state_dir.join("handover.sock")
}

/// Asks the process that has the state directory for its volumes: each comes through the channel, which
/// ends when that process has no more. Blocks until it has agreed.
///
/// # Errors
/// If nobody listens there.
pub(in crate::node) fn ask(state_dir: &Path) -> io::Result<mpsc::Receiver<Passed>> {
    let stream = UnixStream::connect(path(state_dir))?;
    stream.set_read_timeout(Some(SILENCE_MAX))?;
    stream.set_write_timeout(Some(SILENCE_MAX))?;
    send_hello(&stream)?;
    let (sender, receiver) = mpsc::channel(1);
    let read = move || {
        loop {
            match receive(&stream) {
                Ok(Some(passed)) => {
                    if sender.blocking_send(passed).is_err() {
                        return;
                    }
                }
                Ok(None) => return,
                Err(error) => {
                    tracing::error!(%error, "handover was interrupted; the remaining devices go through crash recovery");
                    return;
                }
            }
        }
    };
    std::thread::Builder::new()
        .name("hand-over".into())
        .spawn(read)?;
    Ok(receiver)
}

impl Attachments {
    /// Serves one hand-over; true if everything that could be passed was, and this process is to end.
    pub(in crate::node) async fn hand_over(&self, stream: UnixStream) -> bool {
        let greeted = tokio::task::spawn_blocking(move || {
            stream.set_nonblocking(false)?;
            stream.set_read_timeout(Some(SILENCE_MAX))?;
            stream.set_write_timeout(Some(SILENCE_MAX))?;
            receive_hello(&stream).map(|supports_ublk| (stream, supports_ublk))
        });
        let has_ublk = || self.list(None).iter().any(|a| a.record.kind == Kind::Ublk);
        let stream = match greeted.await {
            Ok(Ok((_, false))) if has_ublk() => {
                tracing::error!(
                    "refused a handover to a release without ublk; detach the ublk volumes first"
                );
                return false;
            }
            Ok(Ok((stream, _))) => stream,
            Ok(Err(error)) => {
                tracing::warn!(%error, "refused a handover");
                return false;
            }
            Err(_) => return false,
        };
        self.refuse_operations();
        let until = tokio::time::Instant::now() + OPERATIONS_TIMEOUT;
        // What was itself only just handed over may not be open yet: to let it go now would drop connections that are alive.
        while (self.operations() > 0 || self.is_recovering()) && tokio::time::Instant::now() < until
        {
            tokio::time::sleep(OPERATIONS_POLL).await;
        }
        let (sender, mut ready) = mpsc::channel::<Passed>(1);
        let sending = tokio::task::spawn_blocking(move || {
            while let Some(passed) = ready.blocking_recv() {
                // If it fails the sockets are dropped here, and the kernel waits for the crash path.
                send(&stream, Some(&passed))?;
            }
            send(&stream, None)
        });
        let mut passing = tokio::task::JoinSet::new();
        for attachment in self.list(None) {
            let (this, sender) = (self.clone(), sender.clone());
            passing.spawn(async move {
                if let Some(passed) = this.close_for_handover(attachment).await {
                    // The sender ended: so do the sockets.
                    let _ = sender.send(passed).await;
                }
            });
        }
        drop(sender);
        while passing.join_next().await.is_some() {}
        match sending.await {
            Ok(Ok(())) => tracing::info!("handover complete"),
            Ok(Err(error)) => {
                tracing::error!(%error, "handover failed; the devices wait for crash recovery")
            }
            Err(error) => {
                tracing::error!(%error, "handover failed; the devices wait for crash recovery")
            }
        }
        true
    }

    /// Closes a volume whose connections go to the next process.
    async fn close_for_handover(&self, attachment: Attachment) -> Option<Passed> {
        if let Some(supervisor) = &attachment.supervisor {
            supervisor.abort();
        }
        let hosted = attachment.hosted.as_ref()?;
        let volume = &attachment.record.volume;
        // W14: a replay ends as by a crash.
        if attachment.state != State::Attached || hosted.replay.is_running() {
            hosted.abandon().await;
            return None;
        }
        // Most of what is to be durable becomes so while requests are still served.
        let _ = tokio::time::timeout(FLUSH_TIMEOUT, hosted.ask(ClientOp::Persist)).await;
        let started = std::time::Instant::now();
        let drain_timeout = drain_timeout(&attachment.record);
        let released = tokio::time::timeout(drain_timeout, hosted.release()).await;
        let Ok(Some(Released { sockets, epoch })) = released else {
            tracing::warn!(
                volume,
                "cannot hand the volume over: its requests did not drain"
            );
            hosted.abandon().await;
            return None;
        };
        let (mut record, records) = (attachment.record.clone(), self.shared.records.clone());
        if !note_close(&records, &mut record, epoch.0) {
            hosted.abandon().await;
            return None;
        }
        let noted = record.clone();
        let note = move |epoch: Epoch| {
            // It has another configuration by now, as when a replica failed meanwhile.
            if noted.closed_epoch != Some(epoch.0) {
                note_close(&records, &mut noted.clone(), epoch.0);
            }
        };
        hosted.close_to_return(note).await;
        let ended = tokio::time::timeout(STEP_TIMEOUT, hosted.ended()).await;
        let Ok(Ended::Closed { epoch }) = ended else {
            tracing::warn!(
                volume,
                ?ended,
                "cannot hand the volume over: it did not close"
            );
            hosted.abandon().await;
            return None;
        };
        record.closed_epoch = Some(epoch);
        tracing::info!(
            volume,
            sockets = sockets.len(),
            bytes = sockets.iter().map(|s| s.received.len()).sum::<usize>(),
            microseconds = started.elapsed().as_micros() as u64,
            "handing over"
        );
        Some(Passed { record, sockets })
    }
}

/// Notes in which epoch a volume is closed; whether that is durable.
fn note_close(records: &Records, record: &mut Record, epoch: u64) -> bool {
    record.closed_epoch = Some(epoch);
    let saved = records.save(record);
    if let Err(error) = &saved {
        tracing::error!(volume = record.volume, %error, "cannot record the epoch in which the volume is closed");
    }
    saved.is_ok()
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {

    use super::wire::tests::passed;
    use super::*;
    use crate::engine::REQUEST_TIMEOUT;
    use crate::node::attachment::reopen_check::{Verdict, verdict};
    use crate::node::attachment::supervisor::NOT_SERVED_YET;
    use crate::node::attachment::table::VolumeName;
    use crate::node::test_host;

    /// Its process is killed, or waits no longer.
    #[tokio::test]
    async fn a_volume_whose_close_was_not_answered_is_opened_again_for_its_device() {
        let dir = tempfile::tempdir().unwrap();
        let served = test_host::served(dir.path()).await;
        let attachments = &served.attachments;
        let noted = || {
            let records = attachments.shared.records.load().unwrap();
            records.first().and_then(|r| r.closed_epoch)
        };
        // The first attempt is refused, for there is another configuration, as when a replica is excluded meanwhile.
        served.metadata.fail_next(1);
        let closed = async {
            while noted().is_none() {
                tokio::task::yield_now().await;
            }
            served.metadata.take_over(attachments.shared.client);
            while !served.metadata.closed_cleanly() {
                tokio::task::yield_now().await;
            }
        };
        tokio::select! {
            biased;
            () = closed => {}
            _ = attachments.close_for_handover(served.attachment.clone()) => panic!("it was told first"),
        }
        let name = VolumeName::Id(served.metadata.volume());
        let found = attachments.look_up(&name).await.unwrap();
        assert!(found.holder.is_none());
        let open = Verdict::Open { first_open: false };
        assert_eq!(verdict(&found, attachments.shared.client, noted()), open);
    }

    #[test]
    fn a_shared_volume_is_handed_over_although_a_disk_hangs() {
        let (passed, _others) = passed(&[]);
        let shared = Record {
            shared: true,
            ..passed.record.clone()
        };
        assert!(drain_timeout(&shared) >= REQUEST_TIMEOUT + STEP_TIMEOUT);
        assert_eq!(drain_timeout(&passed.record), STEP_TIMEOUT);
    }

    #[tokio::test]
    async fn a_device_that_was_served_until_now_is_told_from_one_that_waited() {
        let dir = tempfile::tempdir().unwrap();
        let (attachments, _, _threads) = test_host::attached(dir.path());
        let client = attachments.shared.client;
        for (received, was_served) in [(vec![], false), (vec![&b""[..]], true)] {
            let (passed, _others) = passed(&received);
            let volume = passed.record.volume_id;
            let sockets = was_served.then_some(passed.sockets);
            let begun = attachments.recover_device(passed.record, client, sockets);
            begun.unwrap();
            let detail = attachments.list(Some(volume)).remove(0).detail;
            assert_eq!(detail.contains(NOT_SERVED_YET), was_served, "{detail}");
        }
    }
}
