//! Recovery of a member with a damaged data directory from the other members (V2, V3).
//!
//! Invariants:
//! - Until the recovery ends, the member grants no vote and starts no election, also after a
//!   restart. It might elect a leader that lacks entries which it had acknowledged.
//! - It accepts entries only from a leader that is at least as new as its last vote. If that vote
//!   is unknown, it waits for a leader that a quorum confirms without it.
//! - The wait has no time limit. The member is not ready meanwhile, and logs what it waits for.

use std::io;
use std::time::{Duration, Instant};

use openraft::raft::VoteRequest;
use tokio::sync::watch;
use tonic::Status;

use super::bootstrap::{confirmed, local_log};
use super::data_directory::{discard_damaged, no_peers_message, way_out};
use super::options::Options;
use crate::context::Context;
use crate::raft::log_store::LogStore;
use crate::raft::server::Admission;
use crate::raft::types::Vote;
use crate::raft::witness::Recovery;
use crate::rpc::router::catch_up;

/// Pause between attempts.
const PAUSE: Duration = Duration::from_millis(250);

/// Interval of the log message while the recovery waits.
const REMINDER: Duration = Duration::from_secs(30);

/// Returns when this member may vote again, or with the reason why it cannot continue.
pub(super) async fn rejoin(
    cx: &Context,
    options: &Options,
    log: LogStore,
    admission: &watch::Sender<Admission>,
    recovery: Recovery,
) -> Result<(), String> {
    let damage = recovery.damage;
    if recovery.is_vote_unknown {
        let peers = local_log(cx, options).await.map(|(_, peers)| peers);
        let mut peers = peers.unwrap_or_default();
        peers.extend(options.join.iter().cloned());
        if peers.is_empty() {
            return Err(no_peers_message(options, damage));
        }
        let peers: Vec<&str> = peers.iter().map(String::as_str).collect();
        retry(options, recovery, || adopt_leader(cx, &peers)).await;
    }
    admission.send_replace(Admission::Admitted);
    retry(options, recovery, || async {
        // Until its first acknowledgement, the leader may count this member for lost entries.
        if !cx.consensus.vitals().has_acknowledged() {
            return Err(Status::unavailable("no leader has sent its log yet"));
        }
        catch_up(cx).await
    })
    .await;
    let failed = |error: io::Error| format!("cannot write the log: {error}");
    log.admit().await.map_err(failed)?;
    let data = options.data.clone();
    let finish = move || {
        log.sync_witness(|record| record.recovery = None)?;
        if let Err(error) = discard_damaged(&data) {
            tracing::warn!(%error, "cannot delete the corrupt files that were set aside");
        }
        Ok(())
    };
    let finished = tokio::task::spawn_blocking(finish).await;
    finished
        .map_err(io::Error::other)
        .and_then(|r| r)
        .map_err(failed)?;
    let voting = &cx.consensus.vitals().voting;
    voting.send_modify(|voting| voting.damage = None);
    tracing::info!("this member has recovered its Raft log from the others, and votes again");
    Ok(())
}

async fn retry<F: Future<Output = Result<(), Status>>>(
    options: &Options,
    Recovery { damage, .. }: Recovery,
    attempt: impl Fn() -> F,
) {
    tracing::warn!("this member does not vote until it has recovered from the others: {damage}");
    let mut reminded = Instant::now();
    while let Err(status) = attempt().await {
        if reminded.elapsed() >= REMINDER {
            reminded = Instant::now();
            tracing::error!(
                cause = status.message(),
                "this member cannot recover yet ({damage}). Start the other members. If a majority \
                 is damaged or lost for good: {}",
                way_out(options, damage)
            );
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Raises this member's vote to that of the current leader, so that it rejects older leaders.
async fn adopt_leader(cx: &Context, peers: &[&str]) -> Result<(), Status> {
    let cluster = confirmed(cx, peers).await?;
    let own = cx.consensus.state().cluster();
    if !own.is_nil() && own.to_vec() != cluster.cluster_id {
        return Err(Status::unavailable("the others belong to another cluster"));
    }
    let raft = cx.consensus.raft();
    let last = raft.with_raft_state(|state| state.log_ids.last().copied());
    let last = last.await.map_err(|e| Status::unavailable(e.to_string()))?;
    // The response goes to nobody. A rejection means that the vote is already newer.
    let vote = VoteRequest::new(Vote::new(cluster.term, cluster.leader_id), last);
    let voted = raft.vote(vote).await;
    voted
        .map(drop)
        .map_err(|e| Status::unavailable(e.to_string()))
}
