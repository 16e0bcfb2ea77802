//! The successor's side of an upgrade: the state directory lock, and adoption of handed-over
//! devices.
//!
//! Invariant: a process requests a handover only after it has reached the metadata cluster. The
//! predecessor can keep serving without metadata, but the successor could not open the volumes.

use std::fs::File;
use std::io;
use std::path::Path;
use std::time::Duration;

use ashlar_proto::ids::ClientId;
use rustix::fs::FlockOperation;

use super::handover;
use crate::node::attachment::record::Kind;
use crate::node::attachment::table::Attachments;
use crate::node::device;

pub(in crate::node) const LOCK_POLL: Duration = Duration::from_millis(10);

/// Delay between registration attempts.
const REGISTER_PAUSE: Duration = Duration::from_secs(1);

/// Opens the lock file of a state directory.
pub(in crate::node) fn lock_file(state_dir: &Path) -> io::Result<File> {
    File::options()
        .create(true)
        .truncate(false)
        .write(true)
        .open(state_dir.join("lock"))
}

/// Tries to take the lock without blocking.
pub(in crate::node) fn try_lock(file: &File) -> io::Result<bool> {
    match rustix::fs::flock(file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(true),
        Err(rustix::io::Errno::WOULDBLOCK) => Ok(false),
        Err(errno) => Err(errno.into()),
    }
}

/// Waits until this node is registered (false), or until the predecessor has exited and this
/// process holds the lock (true).
pub(in crate::node) async fn wait_registered(
    attachments: &Attachments,
    file: &File,
) -> io::Result<bool> {
    let known = async {
        let mut is_told = false;
        // Registering first shortens the I/O pause of the handover.
        while let Err(error) = attachments.node().await {
            if !std::mem::replace(&mut is_told, true) {
                tracing::warn!(%error, "cannot register with the metadata cluster; the previous process keeps the \
                 devices for now");
            }
            tokio::time::sleep(REGISTER_PAUSE).await;
        }
    };
    tokio::pin!(known);
    loop {
        tokio::select! {
            () = &mut known => return Ok(false),
            () = tokio::time::sleep(LOCK_POLL) => {}
        }
        if try_lock(file)? {
            return Ok(true);
        }
    }
}

/// Takes over from the process that has the state directory.
pub(in crate::node) async fn take_over_devices(
    attachments: &Attachments,
    client: ClientId,
    state_dir: &Path,
) {
    let dir = state_dir.to_owned();
    let asked = tokio::task::spawn_blocking(move || handover::ask(&dir)).await;
    let mut volumes = match asked {
        Ok(Ok(volumes)) => volumes,
        Ok(Err(error)) => {
            tracing::warn!(%error, "the previous process does not accept a handover; waiting for it to exit");
            return;
        }
        Err(_) => return,
    };
    while let Some(passed) = volumes.recv().await {
        let volume = passed.record.volume.clone();
        let index = passed.record.index;
        let there = index.is_some_and(|i| match passed.record.kind {
            Kind::Nbd => !device::is_gone(i, &passed.record.backend()),
            Kind::Ublk => !device::ublk::is_gone(i, passed.record.volume_id),
            Kind::Loop => attachments.loop_paths(passed.record.volume_id).has(i),
        });
        if !there {
            tracing::warn!(volume, "a handed-over device no longer exists");
            continue;
        }
        if let Err(error) = attachments.recover_device(passed.record, client, Some(passed.sockets))
        {
            tracing::error!(volume, %error, "cannot take over the device");
        }
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {

    use super::*;
    use crate::node::test_host;

    /// There they would wait until metadata answer, and so would all others in turn, as an upgrade goes from node to node.
    #[tokio::test]
    async fn devices_stay_where_they_are_served_while_metadata_do_not_answer_the_next_process() {
        let dir = tempfile::tempdir().unwrap();
        let [before, file, third] = [(); 3].map(|()| lock_file(dir.path()).unwrap());
        assert!(try_lock(&before).unwrap());
        let (unknown, _, _threads) = test_host::attached(dir.path());
        let waiting = wait_registered(&unknown, &file);
        tokio::pin!(waiting);
        let soon = tokio::time::timeout(5 * LOCK_POLL, &mut waiting).await;
        assert!(soon.is_err(), "metadata answer nobody here");
        drop(before);
        assert!(waiting.await.unwrap(), "nobody serves them any more");
        let known = test_host::served(dir.path()).await;
        assert!(!wait_registered(&known.attachments, &third).await.unwrap());
    }
}
