//! Address changes: the leader records the new address of a member that has moved.
//!
//! An operator gives the new addresses to every member with `--bootstrap`. Raft tries them beside
//! the recorded ones (`raft::network`), which is enough to elect a leader. Followers forward
//! requests to the recorded address, so the leader then updates the membership.
//!
//! Invariant: an address is replaced only if the member responds at the new one and not at the
//! recorded one. An outdated `--bootstrap` therefore changes nothing.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use ashlar_proto::rpc::metadata as pb;
use futures::future::join_all;
use openraft::{BasicNode, ChangeMembers};

use crate::context::Context;
use crate::raft::types::MemberId;
use crate::reconcilers::pacing::{RESYNC_PERIOD, Reconciler};

/// The pause while a configured address differs from the recorded one.
const PERIOD: Duration = Duration::from_secs(1);

/// Time for a member to respond.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs for the life of the member.
pub(crate) async fn run(cx: Arc<Context>, configured: BTreeMap<MemberId, String>) {
    let mut reconciler = Reconciler::periodic(&cx.consensus);
    while reconciler.next_round().await {
        let cluster = cx.consensus.cluster();
        let differing = cluster.members.iter().filter_map(|recorded| {
            let new = configured.get(&recorded.id)?;
            (*new != recorded.address).then_some((recorded, new))
        });
        let checks = differing.map(|(recorded, new)| moved(&cx, &cluster, recorded, new));
        let checks: Vec<_> = checks.collect();
        let checked = join_all(checks).await;
        let period = match checked.is_empty() {
            true => RESYNC_PERIOD,
            false => PERIOD,
        };
        record(&cx, checked.into_iter().flatten().collect()).await;
        reconciler.pause(period, None).await;
    }
}

/// The member with its new address, if it has moved there.
async fn moved(
    cx: &Context,
    cluster: &pb::Cluster,
    recorded: &pb::Member,
    new: &str,
) -> Option<(MemberId, BasicNode)> {
    let (at_old, at_new) = tokio::join!(
        responds(cx, cluster, recorded.id, &recorded.address),
        responds(cx, cluster, recorded.id, new),
    );
    (at_new && !at_old).then(|| (recorded.id, BasicNode::new(new)))
}

/// Whether member `id` of this cluster responds at an address.
async fn responds(cx: &Context, cluster: &pb::Cluster, id: MemberId, address: &str) -> bool {
    let Ok(mut client) = cx.peers.client(address) else {
        return false;
    };
    let response = client.get_cluster(pb::GetClusterRequest {});
    match tokio::time::timeout(RESPONSE_TIMEOUT, response).await {
        Ok(Ok(response)) => {
            let other = response.into_inner();
            other.answered_by == id && other.cluster_id == cluster.cluster_id
        }
        _ => false,
    }
}

async fn record(cx: &Context, moved: BTreeMap<MemberId, BasicNode>) {
    if moved.is_empty() {
        return;
    }
    // A running change may remove these members, so leave them to the next round.
    let Ok(_guard) = cx.consensus.membership_lock().try_lock() else {
        return;
    };
    let addresses = format!("{moved:?}");
    let change = ChangeMembers::SetNodes(moved);
    match cx.consensus.raft().change_membership(change, true).await {
        Ok(_) => tracing::info!(addresses, "recorded new addresses of metadata members"),
        Err(error) => tracing::warn!(addresses, %error, "cannot record new addresses yet"),
    }
}
