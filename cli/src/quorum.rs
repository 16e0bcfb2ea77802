//! The diagnosis of a metadata cluster that serves no requests, from the members that still run.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use ashlar_platform::grpc::{ConnectOptions, FailoverClient, RetryLimit, RetryPolicy};
use ashlar_platform::identity::Tls;
use ashlar_proto::rpc::metadata as pb;
use futures::future::join_all;
use metadata_raft::reports::Member;
use serde::de::DeserializeOwned;

/// Time for a member to respond by itself.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(1);

/// The responses to a view that needs no leader, from those of `addresses` that give one.
pub async fn ask_each<T: DeserializeOwned>(
    addresses: &[String],
    tls: Option<&Arc<Tls>>,
    request: &pb::GetViewRequest,
) -> Vec<T> {
    let policy = RetryPolicy {
        limit: RetryLimit::OneRound,
        attempt_timeout: MEMBER_TIMEOUT,
        ..RetryPolicy::with_deadline(MEMBER_TIMEOUT)
    };
    let views = addresses.iter().map(async |address| {
        let address = std::slice::from_ref(address);
        let client = FailoverClient::new(address, tls.cloned(), ConnectOptions::default()).ok()?;
        let call = client.unary(
            &policy,
            "query a member",
            request.clone(),
            async |mut c, q| c.get_view(q).await,
        );
        serde_json::from_slice(&call.await.ok()?.json).ok()
    });
    join_all(views).await.into_iter().flatten().collect()
}

/// The reports of the members at `addresses`, by id.
pub async fn members(addresses: &[String], tls: Option<&Arc<Tls>>) -> Vec<Member> {
    let request = pb::GetViewRequest {
        path: "v1/member".to_owned(),
        query: String::new(),
    };
    let mut found: Vec<Member> = ask_each(addresses, tls, &request).await;
    found.sort_by_key(|member| member.id);
    found.dedup_by_key(|member| member.id);
    found
}

/// Why the members serve nothing, unless one of them has a leader or none has reported.
pub fn cause(reports: &[Member]) -> Option<String> {
    if reports.is_empty() || reports.iter().any(|member| member.problem.is_none()) {
        return None;
    }
    let peers = || reports.iter().flat_map(|member| &member.members);
    let running: BTreeSet<_> = peers().filter(|p| p.reached).map(|p| p.id).collect();
    let missing = peers().filter(|peer| !running.contains(&peer.id));
    let missing: BTreeSet<_> = missing
        .map(|peer| format!("member {} at {}", peer.id, peer.address))
        .collect();
    let first = &reports[0];
    Some(match missing.is_empty() {
        true => format!("member {} reports: {}", first.id, first.problem.as_deref()?),
        false => format!(
            "it has no leader: member {} is running, but cannot reach {}",
            first.id,
            Vec::from_iter(missing).join(" or ")
        ),
    })
}
