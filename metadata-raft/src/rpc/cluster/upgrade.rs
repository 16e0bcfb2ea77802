//! The `Finalize` RPC (docs/internals/metadata.md, U4).

use ashlar_platform::level;
use ashlar_proto::unstable::control::{FinalizeRequest, FinalizeResponse};
use tonic::Status;

use crate::consensus::fault::Fault;
use crate::context::Context;
use crate::rpc::convert;
use crate::workflows::upgrade::{LevelSurvey, raise};

pub(crate) async fn finalize(
    cx: &Context,
    request: FinalizeRequest,
) -> Result<FinalizeResponse, Fault> {
    let key = convert::request_key(&request.request_id)?;
    let wanted = request.feature_level;
    if wanted < level::FIRST {
        return Err(Status::invalid_argument("feature_level: is missing").into());
    }
    cx.consensus.linearize().await?;
    let waiting_for = LevelSurvey::take(cx).await.waiting_for(wanted);
    if !waiting_for.is_empty() {
        let message = format!("feature level {wanted} waits: {}", waiting_for.join("; "));
        return Err(Status::failed_precondition(message).into());
    }
    let reached = || cx.consensus.state().level().0;
    if reached() < wanted {
        raise(cx, key, wanted).await?;
    }
    Ok(FinalizeResponse {
        feature_level: reached(),
    })
}
