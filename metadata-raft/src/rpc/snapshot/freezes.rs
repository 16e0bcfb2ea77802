//! The PollFreezes RPC (docs/internals/snapshots.md, S12).

use std::collections::BTreeSet;
use std::pin::pin;
use std::time::Duration;

use ashlar_proto::rpc::metadata as pb;
use tokio::time::{Instant, timeout_at};

use crate::consensus::fault::Fault;
use crate::context::Context;
use crate::model::validate;

/// Less than a forwarded request may take.
const POLL_WAIT: Duration = Duration::from_secs(2);

pub(crate) async fn poll_freezes(
    cx: &Context,
    request: pb::PollFreezesRequest,
) -> Result<pb::PollFreezesResponse, Fault> {
    validate::name("node_name", &request.node_name)?;
    let board = &cx.leader.freezes;
    let known: BTreeSet<u64> = request.known.iter().map(|report| report.token).collect();
    let deadline = Instant::now() + POLL_WAIT;
    board.report(&request.node_name, &request.known);
    loop {
        let mut changed = pin!(board.changed.notified());
        changed.as_mut().enable();
        if !cx.consensus.is_leader() {
            return Err(Fault::NotLeader);
        }
        let orders = board.orders_of(&request.node_name);
        let is_news = orders.iter().map(|o| o.token).collect::<BTreeSet<_>>() != known;
        if is_news || Instant::now() >= deadline {
            return Ok(pb::PollFreezesResponse { orders });
        }
        let _ = timeout_at(deadline, changed).await;
    }
}
