//! The RequestBackup RPC (docs/internals/backup.md, J9).

use std::time::Instant;

use ashlar_proto::backup_request::MEASURED_MAX;
use ashlar_proto::ids::SnapshotId;
use ashlar_proto::rpc::metadata as pb;
use tonic::Status;

use super::convert;
use crate::consensus::fault::{Fault, refusal_status};
use crate::context::Context;
use crate::model::Feature;

/// Two labels and a slash.
const CLAIM_BYTES_MAX: usize = 641;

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
    if action == pb::BackupAction::History {
        check_query(request.query.as_ref())?;
    }
    cx.consensus.linearize().await?;
    Ok(pb::RequestBackupResponse {
        result: submit(cx, request)?,
    })
}

/// An older member that forwards a request drops its query.
fn check_query(query: Option<&pb::BackupHistoryQuery>) -> Result<(), Status> {
    let query = query.ok_or_else(|| {
        Status::invalid_argument("query: is missing; upgrade all metadata members")
    })?;
    if query.claim.len() > CLAIM_BYTES_MAX || query.measure_ids.len() > MEASURED_MAX {
        return Err(Status::invalid_argument(format!(
            "query: accepted are a claim of {CLAIM_BYTES_MAX} bytes and {MEASURED_MAX} measure_ids"
        )));
    }
    let after = Some(&query.after_backup_id).filter(|id| !id.is_empty());
    for id in query.measure_ids.iter().chain(after) {
        convert::id("query", id, SnapshotId::from_slice)?;
    }
    Ok(())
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
