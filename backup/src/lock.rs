//! This process's lock on a volume that it reverts, restores or imports (docs/internals/locks.md).
//!
//! Invariants:
//! - The lock's client id opens the volume, so the cluster can refuse every step after a takeover.
//! - The lock is renewed until this value is dropped. Dropping it does not unlock the volume.
//! - Below feature level 9 the same calls send the released requests, and the lock has no owner.

use std::time::Duration;

use ashlar_platform::os::random::request_id;
use ashlar_proto::ids::{ClientId, SnapshotId, VolumeId};
use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::unstable::control::locks_client::LocksClient;
use ashlar_proto::unstable::control::{
    AcquireLockRequest, DiscardLockedRequest, LockMode, RenewLockRequest,
};
use ashlar_proto::unstable::lock::{LEVEL, RENEW_INTERVAL, TAKE_OVER_AFTER};
use nbd_client::block_io::{BlockHost, BlockIo};
use nbd_client::client::{Endpoint, OpenSpec};
use prost::Message as _;
use tokio::task::JoinHandle;
use tonic::Code;

use crate::cluster::{Cluster, call_failure};
use crate::failure::{Failure, FailureKind as Kind, Result};

/// Long enough for the lease of an owner that has just died.
const TAKE_OVER_TIMEOUT: Duration = TAKE_OVER_AFTER.saturating_add(Duration::from_secs(3));
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// The state in which the caller expects the volume.
#[derive(Clone, Copy)]
pub(crate) enum Claim<'a> {
    /// Unlocked, and equal to this undo snapshot at the volume's epoch.
    Begin(&'a pb::Snapshot),
    /// Locked, at this lock epoch unless that is 0.
    TakeOver(u64),
    /// Created for a restore or an import, and never completed.
    Fill,
}

pub(crate) struct Lock<'a> {
    cluster: &'a Cluster,
    /// As of the last change of the lock.
    pub volume: pb::Volume,
    pub client: ClientId,
    /// `None` if the lock has no owner (O6).
    pub epoch: Option<u64>,
    renewal: Option<JoinHandle<()>>,
}

impl<'a> Lock<'a> {
    /// Locks `volume` for a revert to the snapshot `target`, or for a restore if that is `NIL`.
    pub async fn acquire(
        cluster: &'a Cluster,
        client: ClientId,
        volume: &pb::Volume,
        target: &[u8],
        claim: Claim<'_>,
    ) -> Result<Self> {
        let mut lock = Self {
            cluster,
            volume: volume.clone(),
            client,
            epoch: None,
            renewal: None,
        };
        if cluster.feature_level().await? < LEVEL {
            lock.redirect(target).await?;
            return Ok(lock);
        }
        let mut request = lock.request(target);
        match claim {
            Claim::Begin(undo) => {
                request.set_mode(LockMode::Begin);
                request.undo_snapshot_id.clone_from(&undo.snapshot_id);
                request.volume_epoch = volume.epoch;
            }
            Claim::TakeOver(epoch) => request.lock_epoch = epoch,
            Claim::Fill => request.set_mode(LockMode::Fill),
        }
        lock.send(request).await?;
        let renewal = RenewLockRequest {
            volume_id: volume.volume_id.clone(),
            client_id: client.to_vec(),
        };
        lock.renewal = Some(tokio::spawn(renew(cluster.clone(), renewal)));
        Ok(lock)
    }

    /// Changes the snapshot that the volume is being reverted to.
    pub async fn redirect(&mut self, target: &[u8]) -> Result<()> {
        if self.epoch.is_some() {
            return self.send(self.request(target)).await;
        }
        if self.volume.reverting.is_some() && self.target() == target {
            return Ok(());
        }
        let request = pb::BeginRevertRequest {
            request_id: request_id(),
            volume_id: self.volume.volume_id.clone(),
            snapshot_id: target.to_vec(),
        };
        let begun =
            (self.cluster).call("lock it", request, async |mut c, q| c.begin_revert(q).await);
        self.volume = begun.await?;
        Ok(())
    }

    /// Gives up the way back, and has the cluster delete the undo snapshot that the lock names.
    pub async fn release_undo(&mut self) -> Result<()> {
        if self.epoch.is_none() {
            return Ok(());
        }
        let request = AcquireLockRequest {
            release_undo: true,
            ..self.request(&self.target())
        };
        self.send(request).await
    }

    /// Begins to open the volume. `host` must have this lock's client id.
    pub async fn open(&self, host: BlockHost) -> BlockIo {
        let id = VolumeId::from_slice(&self.volume.volume_id).unwrap_or_default();
        let spec = OpenSpec {
            // An earlier attempt that is still attached is fenced.
            force: true,
            revert: true,
            first_open: !self.volume.opened_once,
            ..OpenSpec::new(id, self.volume.name.clone(), Endpoint::Given)
        };
        host.open(spec).await
    }

    /// Unlocks the volume. Fails if it was opened since the close in `epoch`.
    pub async fn end(&self, epoch: u64) -> Result<pb::Volume> {
        let request = pb::EndRevertRequest {
            request_id: request_id(),
            volume_id: self.volume.volume_id.clone(),
            snapshot_id: self.target(),
            client_id: self.client.to_vec(),
            epoch,
        };
        let ended = (self.cluster).call("unlock the volume", request, async |mut c, q| {
            c.end_revert(q).await
        });
        ended.await
    }

    /// Deletes a new volume that was closed in `epoch`, unless another process took it over since.
    pub async fn discard(&self, epoch: u64) -> Result<()> {
        let (cluster, volume_id) = (self.cluster, self.volume.volume_id.clone());
        let operation = "delete the volume";
        if let Some(lock_epoch) = self.epoch {
            let request = DiscardLockedRequest {
                request_id: request_id(),
                volume_id,
                lock_epoch,
            };
            let deleted = cluster.call_any_service(operation, |channel| {
                let request = request.clone();
                async move { LocksClient::new(channel).discard_locked(request).await }
            });
            let deleted = deleted.await.map(drop);
            return deleted.map_err(|error| call_failure(operation, &error));
        }
        let now = cluster.volume(&volume_id).await?;
        if now.epoch != epoch || now.reverting != self.volume.reverting {
            let message = "another process is restoring it";
            return Err(Failure::new(Kind::Conflict, message));
        }
        let request = pb::DeleteVolumeRequest {
            request_id: request_id(),
            volume_id,
        };
        let deleted = cluster.call(operation, request, async |mut c, q| {
            c.delete_volume(q).await
        });
        deleted.await.map(drop)
    }

    fn target(&self) -> Vec<u8> {
        let target = self.volume.reverting.as_ref();
        target.map_or_else(|| SnapshotId::NIL.to_vec(), |to| to.snapshot_id.clone())
    }

    /// A request that changes this lock.
    fn request(&self, target: &[u8]) -> AcquireLockRequest {
        let host = rustix::system::uname();
        let (host, process) = (host.nodename().to_string_lossy(), std::process::id());
        AcquireLockRequest {
            request_id: request_id(),
            volume_id: self.volume.volume_id.clone(),
            client_id: self.client.to_vec(),
            client_name: format!("process {process} on {host}"),
            mode: LockMode::TakeOver.into(),
            snapshot_id: target.to_vec(),
            lock_epoch: self.epoch.unwrap_or(0),
            ..AcquireLockRequest::default()
        }
    }

    async fn send(&mut self, request: AcquireLockRequest) -> Result<()> {
        // Counted in pauses, so that a stop of this process does not use it up.
        let (operation, mut waited) = ("lock it", Duration::ZERO);
        let response = loop {
            let sent = self.cluster.call_any_service(operation, |channel| {
                let request = request.clone();
                async move { LocksClient::new(channel).acquire_lock(request).await }
            });
            match sent.await {
                Err(ashlar_platform::grpc::CallError::Rejected(status))
                    if status.code() == Code::Aborted && waited < TAKE_OVER_TIMEOUT => {}
                result => break result.map_err(|error| call_failure(operation, &error))?,
            }
            tokio::time::sleep(RETRY_PAUSE).await;
            waited += RETRY_PAUSE;
        };
        let volume = pb::Volume::decode(response.volume.as_slice());
        self.volume = volume.map_err(|error| Failure::new(Kind::Other, error.to_string()))?;
        self.epoch = Some(response.lock_epoch);
        Ok(())
    }
}

impl Drop for Lock<'_> {
    fn drop(&mut self) {
        if let Some(renewal) = &self.renewal {
            renewal.abort();
        }
    }
}

async fn renew(cluster: Cluster, request: RenewLockRequest) {
    let cluster = cluster.hedged(RENEW_INTERVAL);
    loop {
        tokio::time::sleep(RENEW_INTERVAL).await;
        // After a takeover, the next step of the transfer fails.
        let _ = cluster
            .call_any_service("renew the lock", |channel| {
                let request = request.clone();
                async move { LocksClient::new(channel).renew_lock(request).await }
            })
            .await;
    }
}
