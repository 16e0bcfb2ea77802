//! VolumeSnapshots that are backups: their handles, and requests to the backup workers
//! (docs/internals/backup.md, J9).
//!
//! Invariant: a handle needs nothing but the default repository, so it is valid in any cluster.

use std::time::{Duration, Instant};

use ashlar_platform::os::random::request_id;
use ashlar_proto::ids::SnapshotId;
use ashlar_proto::labels::{CLAIM_REQUEST, requested_bytes};
use ashlar_proto::rpc::metadata::{self as pb, BackupAction};
use tonic::Status;

use super::snapshot_common::{self, timestamp};
use crate::clients::metadata::Metadata;
use crate::error::{Error, Result};
use crate::params::{validate, volume_id};
use crate::rpc;

const PREFIX: &str = "backup-";
/// Time that a call waits for a worker before the caller must retry.
const WORKER_WAIT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The id of a backup, or of the snapshot that it was made from.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Backup(pub SnapshotId);

impl Backup {
    /// Parses a CSI snapshot id.
    pub fn parse(handle: &str) -> Option<Self> {
        snapshot_common::parse(handle.strip_prefix(PREFIX)?).map(Self)
    }

    pub fn handle(self) -> String {
        format!("{PREFIX}{}", self.0)
    }

    /// Returns `None` if the action is still queued or running.
    pub async fn attempt(
        self,
        metadata: &Metadata,
        action: BackupAction,
        volume_id: &[u8],
    ) -> Result<Option<Vec<pb::BackupInfo>>> {
        let request = pb::BackupRequest {
            action: action.into(),
            id: self.0.to_vec(),
            volume_id: volume_id.to_vec(),
            query: None,
        };
        let result = submit(metadata, &self.doing(action), request).await?;
        Ok(result.map(|result| result.backups))
    }

    /// As [`Self::attempt`], but an unfinished action is an error that callers retry.
    pub async fn run(
        self,
        metadata: &Metadata,
        action: BackupAction,
        volume_id: &[u8],
    ) -> Result<Vec<pb::BackupInfo>> {
        let pending = || Status::unavailable("in progress, or waiting for a backup worker");
        let done = self.attempt(metadata, action, volume_id).await?;
        done.ok_or_else(|| Error::remote(self.doing(action), pending()))
    }

    fn doing(self, action: BackupAction) -> String {
        let verb = match action {
            BackupAction::Create => "upload",
            BackupAction::Restore => "restore",
            BackupAction::Delete => "delete",
            BackupAction::Find
            | BackupAction::List
            | BackupAction::History
            | BackupAction::Unspecified => "find",
        };
        format!("{verb} {}", self.handle())
    }

    pub async fn find(self, metadata: &Metadata) -> Result<Option<pb::BackupInfo>> {
        Ok(self.run(metadata, BackupAction::Find, &[]).await?.pop())
    }

    /// The backup as CSI sees it, if it is complete.
    pub async fn snapshot(self, metadata: &Metadata) -> Result<Option<rpc::Snapshot>> {
        Ok(self.find(metadata).await?.map(|info| rpc::Snapshot {
            snapshot_id: self.handle(),
            source_volume_id: volume_id::format(&info.volume_id),
            // external-provisioner refuses a claim that requests less.
            size_bytes: validate::signed(requested_bytes(
                info.labels.get(CLAIM_REQUEST),
                info.size_bytes,
            )),
            creation_time: Some(timestamp(info.snapshot_unix_ms)),
            ready_to_use: true,
            ..rpc::Snapshot::default()
        }))
    }
}

/// Waits for the successful result of a request. Returns `None` if it is still queued or running.
pub(super) async fn submit(
    metadata: &Metadata,
    doing: &str,
    request: pb::BackupRequest,
) -> Result<Option<pb::BackupRunResult>> {
    let began = Instant::now();
    while began.elapsed() < WORKER_WAIT {
        let ask = pb::RequestBackupRequest {
            request_id: request_id(),
            request: Some(request.clone()),
        };
        match metadata
            .ask(doing, ask, async |mut c, q| c.request_backup(q).await)
            .await?
            .result
        {
            None => tokio::time::sleep(POLL_INTERVAL).await,
            Some(result) if result.outcome() == pb::BackupRunOutcome::Done => {
                return Ok(Some(result));
            }
            Some(result) => return Err(Error::remote(doing, Status::internal(result.message))),
        }
    }
    Ok(None)
}
