//! The ReadState and RestoreState RPCs, for metadata backup and recovery
//! (docs/internals/recovery.md, L2).

use std::pin::Pin;

use ashlar_proto::ids::ClusterId;
use ashlar_proto::rpc::metadata as pb;
use tokio_stream::Stream;
use tonic::Status;

use crate::backup;
use crate::clock::unix_ms;
use crate::consensus::fault::Fault;
use crate::context::Context;
use crate::model::recovery::{Opening, RestoreStep, STEP_BYTES_MAX};
use crate::model::{Command, Operation, RequestKey, Seed};
use crate::rpc::convert;
use crate::rpc::router::catch_up;

/// Bytes of the state in one message.
const PART_BYTES: usize = 1024 * 1024;

/// The bytes of a backup in parts.
pub type StateStream = Pin<Box<dyn Stream<Item = Result<pb::StatePart, Status>> + Send>>;

pub(crate) async fn read_state(cx: &Context) -> Result<StateStream, Status> {
    catch_up(cx).await?;
    let state = cx.consensus.state().for_image();
    let now = unix_ms();
    let bytes = tokio::task::spawn_blocking(move || backup::encode(&state, now))
        .await
        .map_err(|e| Status::internal(e.to_string()))?
        .map_err(|e| Status::internal(e.to_string()))?;
    let starts = (0..bytes.len()).step_by(PART_BYTES);
    let parts = starts.map(move |at| {
        let end = bytes.len().min(at + PART_BYTES);
        Ok(pb::StatePart {
            data: bytes[at..end].to_vec(),
        })
    });
    Ok(Box::pin(tokio_stream::iter(parts)))
}

pub(crate) async fn restore_state(
    cx: &Context,
    request: pb::RestoreStateRequest,
) -> Result<pb::RestoreStateResponse, Fault> {
    if request.records.len() > STEP_BYTES_MAX {
        return Err(Status::invalid_argument("records: too many in one step").into());
    }
    let opening = match request.cluster_id.is_empty() {
        true => None,
        false => Some(Opening {
            cluster: convert::id("cluster_id", &request.cluster_id, ClusterId::from_slice)?,
            volumes: request.volumes,
            snapshots: request.snapshots,
        }),
    };
    let empty = cx.consensus.state().cluster().is_nil();
    if opening.is_some() && empty && !cx.consensus.startup().to_recover {
        return Err(Status::failed_precondition(
            "this member was not started with --recover; stop the members, delete their data \
             directories, and start all of them with --recover",
        )
        .into());
    }
    if opening.is_some() && empty {
        // As in a new cluster, the ticket key precedes the cluster id. A backup may already contain
        // one.
        let key = Command {
            request: RequestKey::generate(),
            operation: Operation::InitializeTickets {
                seed: Seed(ashlar_platform::random::bytes()),
                now_unix_ms: unix_ms(),
            },
        };
        cx.consensus.propose(key).await?;
    }
    let step = RestoreStep {
        first: request.first,
        version: request.version,
        records: request.records,
        opening,
    };
    let command = Command {
        request: convert::request_key(&request.request_id)?,
        operation: Operation::Restore(step),
    };
    cx.consensus.propose(command).await?;
    Ok(pb::RestoreStateResponse {})
}
