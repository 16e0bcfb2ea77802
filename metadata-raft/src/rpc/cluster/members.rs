//! The AddMember and RemoveMember RPCs.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use ashlar_proto::rpc::metadata as pb;
use openraft::async_runtime::WatchReceiver as _;
use openraft::{BasicNode, ChangeMembers, Instant as _, RaftMetrics};
use tonic::Status;

use crate::consensus::fault::{Fault, write_fault};
use crate::context::Context;
use crate::model::validate;
use crate::raft::types::{MemberId, TypeConfig};

/// Five voters, plus two replacements.
const VOTERS_MAX: usize = 7;

/// Time for a new member to catch up.
const CATCH_UP_DEADLINE: Duration = Duration::from_secs(45);

/// Time for members to respond before a change. Raft contacts each twice a second.
const ANSWER_DEADLINE: Duration = Duration::from_secs(2);

pub(crate) async fn add_member(
    cx: &Context,
    request: pb::AddMemberRequest,
) -> Result<pb::Cluster, Fault> {
    if request.id == 0 || request.address.is_empty() {
        return Err(Status::invalid_argument(
            "id and address: both are required, and id must not be 0",
        )
        .into());
    }
    validate::text("address", &request.address)?;
    cx.consensus.linearize().await?;
    let _guard = cx.consensus.membership_lock().lock().await;
    let cluster = cx.consensus.cluster();
    if let Some(member) = cluster.members.iter().find(|m| m.id == request.id) {
        if member.address != request.address {
            return Err(Status::already_exists(format!(
                "id: member {} exists with address {}; remove it first, and never reuse an id for \
                 an empty directory",
                member.id, member.address
            ))
            .into());
        }
        if member.voter {
            return Ok(cluster);
        }
    }
    let mut voters = voters(&cluster);
    if voters.len() >= VOTERS_MAX {
        return Err(Status::failed_precondition(format!(
            "a cluster has at most {VOTERS_MAX} members"
        ))
        .into());
    }
    let node = BasicNode::new(&request.address);
    tokio::time::timeout(
        CATCH_UP_DEADLINE,
        cx.consensus.raft().add_learner(request.id, node, true),
    )
    .await
    .map_err(|_| {
        Status::deadline_exceeded(
            "the new member did not catch up in time; check that it is running and reachable",
        )
    })?
    .map_err(write_fault)?;
    // openraft counts a learner as caught up if the log is short, even if it never responded.
    if !missing_from_quorum(cx, &BTreeSet::from([request.id]))
        .await?
        .is_empty()
    {
        return Err(Status::failed_precondition(format!(
            "member {0} does not respond at {1}; check its name resolution. If the address is \
             wrong, run `ashlar cluster remove-member {0}`, and join with another id",
            request.id, request.address
        ))
        .into());
    }
    voters.insert(request.id);
    check_quorum(cx, &voters).await?;
    let add = ChangeMembers::AddVoterIds(BTreeSet::from([request.id]));
    cx.consensus
        .raft()
        .change_membership(add, true)
        .await
        .map_err(write_fault)?;
    Ok(cx.consensus.cluster())
}

pub(crate) async fn remove_member(
    cx: &Context,
    request: pb::RemoveMemberRequest,
) -> Result<pb::Cluster, Fault> {
    cx.consensus.linearize().await?;
    let _guard = cx.consensus.membership_lock().lock().await;
    let cluster = cx.consensus.cluster();
    let Some(member) = cluster.members.iter().find(|m| m.id == request.id) else {
        return Ok(cluster);
    };
    if member.voter {
        let mut left = voters(&cluster);
        left.remove(&request.id);
        if left.is_empty() {
            return Err(Status::failed_precondition("the last member cannot be removed").into());
        }
        check_quorum(cx, &left).await?;
    }
    if request.id == cx.consensus.id() {
        cx.consensus.step_down().await;
        return Err(Fault::NotLeader);
    }
    let ids = BTreeSet::from([request.id]);
    let change = if member.voter {
        ChangeMembers::RemoveVoters(ids)
    } else {
        ChangeMembers::RemoveNodes(ids)
    };
    cx.consensus
        .raft()
        .change_membership(change, false)
        .await
        .map_err(write_fault)?;
    Ok(cx.consensus.cluster())
}

/// Rejects a change whose new voters have no quorum. It could neither complete nor be undone.
async fn check_quorum(cx: &Context, voters: &BTreeSet<MemberId>) -> Result<(), Fault> {
    let silent = missing_from_quorum(cx, voters).await?;
    if silent.is_empty() {
        return Ok(());
    }
    let silent: Vec<String> = silent.iter().map(u64::to_string).collect();
    Err(Status::failed_precondition(format!(
        "the new membership would have no quorum, because these members do not respond: {}. Start \
         or remove them first",
        silent.join(", ")
    ))
    .into())
}

/// The silent members, or none if a majority responds.
async fn missing_from_quorum(
    cx: &Context,
    voters: &BTreeSet<MemberId>,
) -> Result<Vec<MemberId>, Fault> {
    let asked = Instant::now();
    let answers = |seen: &RaftMetrics<TypeConfig>| {
        let silent = silent(seen, voters, asked).len();
        2 * silent < voters.len()
    };
    let answer = cx.consensus.raft().wait(Some(ANSWER_DEADLINE));
    if answer.metrics(answers, "quorum responds").await.is_ok() {
        return Ok(Vec::new());
    }
    if !cx.consensus.is_leader() {
        return Err(Fault::NotLeader);
    }
    let metrics = cx.consensus.raft().metrics();
    Ok(silent(&metrics.borrow_watched(), voters, asked))
}

fn voters(cluster: &pb::Cluster) -> BTreeSet<MemberId> {
    let voters = cluster.members.iter().filter(|m| m.voter);
    voters.map(|m| m.id).collect()
}

/// The voters that have acknowledged no message sent after `since`.
fn silent(
    seen: &RaftMetrics<TypeConfig>,
    voters: &BTreeSet<MemberId>,
    since: Instant,
) -> Vec<MemberId> {
    let has_answered = |id: &MemberId| {
        let last = seen.heartbeat.as_ref().and_then(|sent| *sent.get(id)?);
        *id == seen.id || last.is_some_and(|at| at.into_inner().elapsed() <= since.elapsed())
    };
    let silent = voters.iter().filter(|id| !has_answered(id));
    silent.copied().collect()
}
