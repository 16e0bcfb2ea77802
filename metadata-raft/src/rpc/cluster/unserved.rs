//! The `ReportUnserved` RPC.

use std::time::Instant;

use ashlar_proto::unstable::control::{ReportUnservedRequest, ReportUnservedResponse};

use crate::consensus::fault::Fault;
use crate::context::Context;
use crate::model::validate;

pub(crate) async fn report_unserved(
    cx: &Context,
    request: ReportUnservedRequest,
) -> Result<ReportUnservedResponse, Fault> {
    validate::text("node_name", &request.node_name)?;
    cx.consensus.linearize().await?;
    if request.cluster_id == cx.consensus.state().cluster().0 {
        let unserved = &mut cx.leader.liveness().unserved;
        unserved.hear(Instant::now(), request.node_name, &request.reasons);
    }
    Ok(ReportUnservedResponse {})
}
