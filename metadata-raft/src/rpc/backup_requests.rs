//! The RequestBackup RPC (docs/internals/backup.md, J9).

use std::time::Instant;

use ashlar_proto::ids::SnapshotId;
use ashlar_proto::rpc::metadata as pb;
use tonic::Status;

use super::convert;
use crate::consensus::fault::{Fault, refusal_status};
use crate::context::Context;
use crate::model::Feature;

pub(crate) async fn request_backup(
    cx: &Context,
    request: pb::RequestBackupRequest,
) -> Result<pb::RequestBackupResponse, Fault> {
    let request = request.request.unwrap_or_default();
    let action = request.action();
    if action == pb::BackupAction::Unspecified {
        return Err(Status::invalid_argument("action: unknown value").into());
    }
    if action != pb::BackupAction::List || !request.id.is_empty() {
        convert::id("id", &request.id, SnapshotId::from_slice)?;
    }
    if action == pb::BackupAction::Restore || !request.volume_id.is_empty() {
        convert::volume_id(&request.volume_id)?;
    }
    cx.consensus.linearize().await?;
    Ok(pb::RequestBackupResponse {
        result: submit(cx, request)?,
    })
}

/// Queues a request, or takes its result.
pub(super) fn submit(
    cx: &Context,
    request: pb::BackupRequest,
) -> Result<Option<pb::BackupRunResult>, Status> {
    let supported = cx
        .consensus
        .state()
        .require(Feature::BackupRequests, "a backup request");
    supported.map_err(refusal_status)?;
    cx.leader.backup_runs().request(request, Instant::now())
}
