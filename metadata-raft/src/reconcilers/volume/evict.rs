//! Eviction of unreachable primaries, so that daemons can rebuild their volumes (`planner::evict`).
//!
//! Invariants:
//! - A new leader continues the count, but first gives every client time to report.
//! - A client that is connected to any storage daemon is not evicted. It can still serve I/O, and
//!   an eviction would block it until it reaches the metadata cluster.
//! - A mistaken eviction only pauses the I/O of a client that can reattach (R11). Any other stops.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ashlar_platform::planted::{PlantedBug, planted};
use ashlar_proto::ids::ClientId;

use crate::consensus::role::leads;
use crate::context::Context;
use crate::leader::client_search::SEARCH_TIME;
use crate::model::{Command, Proposal, RequestKey, State};
use crate::planner::evict;

/// Pause between rounds.
const PERIOD: Duration = Duration::from_secs(2);

/// A live client reports its volumes within this time.
const EVICT_AFTER_MIN: Duration = Duration::from_secs(25);

/// Evicts primaries that have been unreachable for `replace_after`.
pub(crate) async fn run(cx: Arc<Context>, replace_after: Duration) {
    let mut role = cx.consensus.watch_role();
    let after = replace_after.max(EVICT_AFTER_MIN);
    while leads(&mut role).await {
        let listens = {
            let (liveness, now) = (cx.leader.liveness(), Instant::now());
            let since = liveness.listening_since().unwrap_or(now);
            // After a stall of this process, the daemons need time to report again.
            liveness.led_for(now) >= EVICT_AFTER_MIN && now.duration_since(since) >= SEARCH_TIME
        };
        round(&cx, listens.then_some(after)).await;
        tokio::select! {
            () = tokio::time::sleep(PERIOD) => {}
            _ = role.changed() => {}
        }
    }
}

/// A client is unreachable after `after`. `None`: this leader has not listened for long enough.
async fn round(cx: &Context, after: Option<Duration>) {
    let after = after.filter(|_| !planted(PlantedBug::NoEviction));
    let (silent, blocking) = cx.with_view(|state, view| {
        let silence = |client| view.liveness.client_outage(view.now, client);
        let deleted = clients_of_deleted_nodes(state);
        let is_silent = |client| {
            let limit = after.map(|after| match deleted.contains(&client) {
                true => EVICT_AFTER_MIN,
                false => after,
            });
            limit.is_some() && silence(client) >= limit
        };
        let is_stalled = |volume| cx.leader.maintenance.is_stalled(volume);
        let blocking = evict::plan_detaches(state, view, is_silent, is_stalled);
        (evict::plan(state, view, is_silent), blocking)
    });
    for detach in blocking {
        tracing::warn!(
            volume = %detach.volume,
            client = %detach.client,
            "detaching an evicted client, because its volume's replicas lost power and cannot be rebuilt while it may return"
        );
        let proposal = Proposal::new(RequestKey::generate(), detach.action());
        // If the leader has changed, the next round plans again.
        let _ = cx.consensus.propose(proposal).await;
    }
    let clients = silent.iter().map(|s| s.client).collect();
    let missing = cx.leader.client_search.update(Instant::now(), &clients);
    for one in silent.iter().filter(|s| missing.contains(&s.client)) {
        let (volume, client) = (one.volume, one.client);
        tracing::warn!(%volume, %client, "evicting an unreachable client; storage daemons maintain its volume until it reattaches");
        let command = Command {
            request: RequestKey::generate(),
            operation: one.operation(),
        };
        // If the volume or the leader has changed, the next round plans again.
        let _ = cx.consensus.propose(command).await;
    }
}

fn clients_of_deleted_nodes(state: &State) -> BTreeSet<ClientId> {
    let nodes: BTreeSet<_> = state.deleted_nodes().map(|node| node.id).collect();
    if nodes.is_empty() {
        return BTreeSet::new();
    }
    let writers = state.volumes().filter_map(|volume| state.writer(volume));
    let deleted = writers.filter(|writer| nodes.contains(&writer.node));
    deleted.map(|writer| writer.client).collect()
}
