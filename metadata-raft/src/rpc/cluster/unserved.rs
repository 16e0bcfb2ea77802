//! The `ReportDisks` RPC.

use std::time::Instant;

use ashlar_proto::unstable::control::{ReportDisksRequest, ReportDisksResponse};

use crate::consensus::fault::Fault;
use crate::context::Context;
use crate::model::validate;

pub(crate) async fn report_disks(
    cx: &Context,
    request: ReportDisksRequest,
) -> Result<ReportDisksResponse, Fault> {
    validate::text("node_name", &request.node_name)?;
    cx.consensus.linearize().await?;
    if request.cluster_id != cx.consensus.state().cluster().0 {
        return Ok(ReportDisksResponse {});
    }
    let (now, name) = (Instant::now(), request.node_name);
    let disks: Vec<_> = {
        let state = cx.consensus.state();
        let node = state.nodes().filter(|node| node.name == name);
        node.flat_map(|node| state.disks_of(node.id)).collect()
    };
    (cx.leader.io_stats).hear_caches(now, &disks, &request.cache_shortages);
    (cx.leader.liveness().unserved).hear(now, name, &request.unserved);
    Ok(ReportDisksResponse {})
}
