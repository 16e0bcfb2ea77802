//! The question of which cluster a client's addresses lead to (docs/internals/metadata.md, I1).

use std::time::Duration;

use ashlar_proto::ids::ClusterId;
use ashlar_proto::rpc::metadata::{Cluster, GetClusterRequest};
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt as _};
use tonic::{Response, Status};

use super::{CallError, FailoverClient, RetryPolicy, call_bound};
use crate::grpc::cluster_id::RESPONSE_HEADER;

/// Time for a member's response.
const TIMEOUT: Duration = Duration::from_secs(2);
/// A pause of this process fails all requests in flight, and could leave a stranger the only vote.
const TRIES: u32 = 2;

/// Binds the client to a cluster, if the members have one.
///
/// # Errors
/// If no member responds within `policy`, or they belong to several clusters without a majority.
pub(super) fn identify<'a>(
    client: &'a FailoverClient,
    policy: &'a RetryPolicy,
    operation: &'a str,
) -> BoxFuture<'a, Result<(), CallError>> {
    Box::pin(async move {
        let binding = &client.0.binding;
        let mut votes = poll(client).await;
        if votes.is_empty() && binding.id().is_none() {
            // This waits for a member as the call itself would, and fails with the same error.
            let any = call_bound(client, policy, operation, |channel| {
                let mut stub = client.stub(channel);
                async move { stub.get_cluster(GetClusterRequest {}).await }
            });
            match any.await {
                Err(CallError::Rejected(_)) => return Ok(()),
                responded => responded?,
            };
            votes = poll(client).await;
        }
        votes.retain(|(_, id)| !id.is_nil());
        if binding.id().is_some() || votes.iter().all(|(_, id)| *id == votes[0].1) {
            return Ok(());
        }
        let address = |member: usize| client.addresses()[member].clone();
        let found = votes
            .iter()
            .map(|(m, id)| format!("{} to {id}", address(*m)));
        Err(CallError::Exhausted {
            member: address(votes[0].0),
            last: Status::unavailable(format!(
                "the addresses lead to different clusters ({}); list only those of one cluster",
                Vec::from_iter(found).join(", ")
            )),
        })
    })
}

/// Asks every address until the vote is settled. Returns the members that responded.
async fn poll(client: &FailoverClient) -> Vec<(usize, ClusterId)> {
    let (binding, addresses) = (&client.0.binding, client.addresses());
    let distinct = (0..addresses.len()).filter(|m| !addresses[..*m].contains(&addresses[*m]));
    let (mut pending, had_id) = (FuturesUnordered::new(), binding.id().is_some());
    for member in distinct {
        pending.push(async move { (member, ask(client, member).await) });
    }
    let (mut members, mut votes, listed) = (Vec::new(), Vec::new(), pending.len());
    let mut largest = 0;
    while let Some((member, response)) = pending.next().await {
        // Behind a proxy that drops the header, no later response would have it either.
        let has_header = (response.iter()).any(|r| r.metadata().contains_key(RESPONSE_HEADER));
        if let Some(cluster) = response.map(Response::into_inner) {
            let id = ClusterId::from_slice(&cluster.cluster_id).unwrap_or_default();
            members.push((member, id));
            largest = largest.max(cluster.members.len());
            votes.push((id, if has_header { cluster.feature_level } else { 0 }));
        }
        if binding.count(&votes, pending.is_empty()) {
            break;
        }
    }
    let is_minority = 2 * members.len() <= listed && largest < listed;
    if let Some(id) = binding.id().filter(|_| is_minority && !had_id) {
        tracing::warn!(
            "only {} of {listed} metadata addresses respond, and lead to cluster {id} with \
             {largest} members; check that it is the one you mean",
            members.len()
        );
    }
    // Below feature level 9, a stranger of an older release cannot be told from its responses.
    let is_other = |(member, id): &(usize, ClusterId)| {
        *member == client.preferred_index() && !id.is_nil() && Some(*id) != binding.id()
    };
    let own = members.iter().find(|(_, id)| Some(*id) == binding.id());
    if let Some((member, _)) = own.filter(|_| members.iter().any(is_other)) {
        client.prefer(*member);
    }
    members
}

async fn ask(client: &FailoverClient, member: usize) -> Option<Response<Cluster>> {
    for _ in 0..TRIES {
        let mut stub = client.stub(client.channel(member));
        match tokio::time::timeout(TIMEOUT, stub.get_cluster(GetClusterRequest {})).await {
            Ok(Ok(response)) => return Some(response),
            _ => client.drop_unmonitored_connection(member),
        }
    }
    None
}
