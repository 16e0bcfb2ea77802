//! Admission of a starting member, and cluster formation.
//!
//! A member that lost its data has lost its votes and log entries. Under its old id, it could elect
//! a leader that lacks committed entries. So a member with an empty log consults the others:
//! - A joining member is admitted if the leader does not know its id.
//! - An initial member is admitted if all initial members respond, most have no data, and none
//!   knows a cluster. An offline member might be the only one that does; only `--recover` skips it.
//!   It is also admitted if it never reached the leader and no pool exists, because the first pool
//!   requires that all members have joined.
//! - A member with no configured peers does not start. Its directory is probably not mounted.
//!
//! An old copy of the directory is as dangerous and cannot be detected locally. So a member with
//! data asks the leader what it has acknowledged. Without a timely response it is admitted, or a
//! fully restarted cluster could never elect a leader. An old copy can therefore still lose entries
//! that no other running member has.
//!
//! A member whose witness shows a loss skips admission, and recovers instead (`rejoin`).
//!
//! Invariants:
//! - Before admission a member accepts no Raft message ([`Admission`]) and starts no cluster. The
//!   exception is a single initial member: it creates a cluster id first, so that members of its
//!   lost cluster cannot resume with it.
//! - A member without data waits indefinitely, and trusts only a leader confirmed by a quorum.
//! - Admission is stored in the log and is lost with it. An admitted member may restart even if it
//!   has committed nothing.
//! - An outdated log is marked as such, because the next start may find no leader.

use std::collections::BTreeMap;
use std::future::Future;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use ashlar_proto::ids::ClusterId;
use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::rpc::metadata::metadata_client::MetadataClient;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use openraft::BasicNode;
use tokio::sync::watch;
use tonic::{Request, Response, Status};

use super::options::Options;
use super::rejoin::rejoin;
use crate::context::Context;
use crate::model::RequestKey;
use crate::raft::log_store::LogStore;
use crate::raft::network::channel;
use crate::raft::server::Admission;
use crate::raft::types::MemberId;
use crate::raft::witness::Recovery;
use crate::rpc::auth::origin::Origin;

/// Delay per rank before an initial member initializes the cluster itself.
const BOOTSTRAP_PATIENCE: Duration = Duration::from_secs(3);

/// Between two attempts to join.
const JOIN_PAUSE: Duration = Duration::from_millis(500);

/// Pause between polls of the other members.
const PAUSE: Duration = Duration::from_millis(100);

/// Timeout of one request, including a confirmation of the leadership.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

/// Decides, without a time limit, whether this member is admitted. Publishes and returns the
/// result.
pub(crate) async fn admit(
    cx: &Context,
    options: &Options,
    log: LogStore,
    admission: &watch::Sender<Admission>,
) -> bool {
    let outcome = match admission_refusal(cx, options, &log).await {
        Ok(None) => Admission::Admitted,
        Ok(Some(why)) => Admission::Refused(why),
        Err(error) => Admission::Refused(format!("cannot read or write the log: {error}")),
    };
    let admitted = outcome == Admission::Admitted;
    admission.send_replace(outcome);
    admitted
}

/// The reason to refuse this member, if any. Admission and an outdated log are persisted.
async fn admission_refusal(
    cx: &Context,
    options: &Options,
    log: &LogStore,
) -> io::Result<Option<String>> {
    if log.is_admitted()? {
        let patience = options.tuning.compare_for;
        let compared = tokio::time::timeout(patience, is_log_outdated(cx, options));
        // A response may arrive even before a zero timeout fires.
        if patience.is_zero() || !compared.await.unwrap_or(false) {
            return Ok(None);
        }
        log.exclude().await?;
        return Ok(Some(data_outdated_message(cx.consensus.id())));
    }
    if has_lost_data(cx, options).await {
        return Ok(Some(data_lost_message(cx.consensus.id())));
    }
    if options.bootstrap.len() == 1 {
        begin_cluster(cx, options).await;
        while cx.consensus.state().cluster().is_nil() {
            tokio::time::sleep(PAUSE).await;
        }
    }
    log.admit().await?;
    Ok(None)
}

/// A reason to refuse the start that follows from local data and options alone.
pub(crate) fn startup_refusal(
    options: &Options,
    log: &LogStore,
    has_snapshot: bool,
    is_recovering: bool,
) -> io::Result<Option<String>> {
    if log.is_outdated()? {
        return Ok(Some(data_outdated_message(options.id)));
    }
    if is_recovering || log.is_admitted()? {
        return Ok(None);
    }
    // A single member that stopped before its admission, for example while awaiting recovery, has
    // both a snapshot and log entries.
    if has_snapshot && !log.has_decisions()? {
        return Ok(Some(data_lost_message(options.id)));
    }
    let belongs_nowhere = options.bootstrap.is_empty() && options.join.is_empty();
    Ok(belongs_nowhere.then(|| {
        format!(
            "{} has no data. If member {} has run before, check that the directory is mounted. A \
             new member needs --join with members of an existing cluster, or --bootstrap with the \
             initial members of a new one",
            options.data.display(),
            options.id
        )
    }))
}

pub(crate) fn data_lost_message(id: MemberId) -> String {
    format!(
        "member {id} has no data, but its cluster is in use. It has lost its Raft votes and must \
         not rejoin under this id. Restore its data directory, start it with --replace-lost, \
         or add a new member (an unused --id, --join and an empty directory) and run `ashlar \
         cluster remove-member {id}`"
    )
}

pub(crate) fn data_outdated_message(id: MemberId) -> String {
    format!(
        "member {id} has an older copy of its data. It has lost Raft votes and log entries and \
         must not rejoin with this copy. Restore its latest data directory, start it with \
         --replace-lost, or add a new member (an unused --id, --join and an empty directory) and \
         run `ashlar cluster remove-member {id}`"
    )
}

/// The state of this member's log at start-up.
pub(super) struct LocalLog {
    id: MemberId,
    /// Nil if the data predates the cluster id.
    cluster: ClusterId,
    /// The term and the number of the last leader that it voted for or followed.
    vote: (u64, MemberId),
    /// The last entry of its log.
    last: Option<u64>,
}

impl LocalLog {
    /// Whether this member acknowledged entries that it now lacks. `None` if the responder cannot
    /// know. Only a newer leader truncates acknowledged entries, and the member then knows that
    /// leader.
    fn lacks_some(&self, reported: &pb::Cluster) -> Option<bool> {
        let is_ours = self.cluster.is_nil() || self.cluster.to_vec() == reported.cluster_id;
        let leads = reported.leader_id == reported.answered_by;
        let knows = is_ours && leads && self.vote <= (reported.term, reported.leader_id);
        knows.then(|| reported.confirmed.get(&self.id).copied() > self.last)
    }
}

/// This member's log and the addresses of the other members. `None` if Raft has stopped, which
/// `Running::ended` reports.
pub(super) async fn local_log(cx: &Context, options: &Options) -> Option<(LocalLog, Vec<String>)> {
    let (id, cluster) = (cx.consensus.id(), cx.consensus.state().cluster());
    let read = cx.consensus.raft().with_raft_state(move |state| {
        let vote = state.vote_ref().leader_id;
        let found = LocalLog {
            id,
            cluster,
            vote: (vote.term, vote.node_id),
            last: state.log_ids.last().map(|last| last.index),
        };
        let members = state.membership_state.effective().nodes();
        let others = members.filter(|(other, _)| **other != id);
        let others: Vec<String> = others.map(|(_, node)| node.addr.clone()).collect();
        (found, others)
    });
    let (found, mut others) = read.await.ok()?;
    // The others may have moved since this copy of the data was made.
    for (other, address) in &options.bootstrap {
        if *other != id && !others.contains(address) {
            others.push(address.clone());
        }
    }
    Some((found, others))
}

/// Whether a leader reports that this member has lost log entries.
async fn is_log_outdated(cx: &Context, options: &Options) -> bool {
    let Some((found, others)) = local_log(cx, options).await else {
        return false;
    };
    let requested = others.iter().map(|address| get_cluster(cx, address));
    let mut answers: FuturesUnordered<_> = requested.collect();
    while let Some(answer) = answers.next().await {
        if let Some(lacks_some) = answer.ok().and_then(|reported| found.lacks_some(&reported)) {
            return lacks_some;
        }
    }
    false
}

/// Polls the other members until it is known whether this member has lost its data.
async fn has_lost_data(cx: &Context, options: &Options) -> bool {
    let mut reported = String::new();
    loop {
        let lost = match options.bootstrap.is_empty() {
            true => has_joined(cx, &options.join).await,
            false => has_begun(cx, options).await,
        };
        match lost {
            Ok(lost) => return lost,
            Err(status) if status.message() == reported => {}
            Err(status) => {
                reported = status.message().to_owned();
                tracing::info!(
                    why = reported,
                    "this member has no data; waiting for the other members to confirm that it is \
                     new"
                );
            }
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Whether a member that joins has done so before.
async fn has_joined(cx: &Context, peers: &[String]) -> Result<bool, Status> {
    let peers: Vec<&str> = peers.iter().map(String::as_str).collect();
    let cluster = confirmed(cx, &peers).await?;
    Ok(cluster.members.iter().any(|m| m.id == cx.consensus.id()))
}

/// Whether the cluster of `--bootstrap` is already in use.
async fn has_begun(cx: &Context, options: &Options) -> Result<bool, Status> {
    let first = &options.bootstrap;
    let others = first.iter().filter(|(id, _)| **id != cx.consensus.id());
    let others: Vec<&str> = others.map(|(_, address)| address.as_str()).collect();
    let (mut new, mut known, mut away) = (1, false, None);
    for address in &others {
        match get_cluster(cx, address).await {
            Ok(reported) => {
                new += usize::from(reported.is_new);
                known |= has_identity(&reported);
            }
            Err(_) => away = Some(address),
        }
    }
    if 2 * new > first.len() && !known {
        return match away.filter(|_| !options.to_recover) {
            None => Ok(false),
            Some(address) => Err(Status::unavailable(format!(
                "the member at {address} does not respond and may belong to an existing cluster; \
                 a new cluster starts only when all members of --bootstrap are running"
            ))),
        };
    }
    let cluster = confirmed(cx, &others).await?;
    if !has_identity(&cluster) {
        // The cluster is being initialized, or awaits recovery.
        return Ok(false);
    }
    if cluster.heard.contains(&cx.consensus.id()) {
        return Ok(true);
    }
    let leader = leader_of(&cluster).ok_or_else(no_leader)?;
    let mut client = cx.peers.client(leader)?;
    let pools = answer(client.list_pools(pb::ListPoolsRequest::default())).await?;
    Ok(!pools.pools.is_empty())
}

/// A member's own view, which needs no leader.
async fn get_cluster(cx: &Context, address: &str) -> Result<pb::Cluster, Status> {
    let mut client = cx.peers.client(address)?;
    answer(client.get_cluster(pb::GetClusterRequest {})).await
}

/// The leader's view, confirmed by a quorum.
pub(super) async fn confirmed(cx: &Context, addresses: &[&str]) -> Result<pb::Cluster, Status> {
    let mut last = no_leader();
    for address in addresses {
        let reported = match get_cluster(cx, address).await {
            Ok(reported) => reported,
            Err(status) => {
                last = status;
                continue;
            }
        };
        let Some(leader) = leader_of(&reported) else {
            last = no_leader();
            continue;
        };
        // The leader confirms its leadership only for a forwarded request.
        let mut request = Request::new(pb::GetClusterRequest {});
        let origin = Origin::of(&request);
        origin.forward(request.metadata_mut());
        let mut client = cx.peers.client(leader)?;
        match answer(client.get_cluster(request)).await {
            Ok(cluster) => return Ok(cluster),
            Err(status) => last = status,
        }
    }
    Err(last)
}

fn has_identity(cluster: &pb::Cluster) -> bool {
    ClusterId::from_slice(&cluster.cluster_id).is_some_and(|id| !id.is_nil())
}

fn no_leader() -> Status {
    Status::unavailable("the other members have no leader")
}

/// The address of the leader.
fn leader_of(cluster: &pb::Cluster) -> Option<&str> {
    let mut members = cluster.members.iter();
    let leader = members.find(|m| m.id == cluster.leader_id)?;
    Some(leader.address.as_str())
}

async fn answer<T>(call: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, Status> {
    match tokio::time::timeout(ANSWER_TIMEOUT, call).await {
        Ok(answered) => answered.map(Response::into_inner),
        Err(_) => Err(Status::deadline_exceeded("a member did not respond")),
    }
}

/// Joins or initializes the cluster once this member is admitted.
pub(crate) async fn join_cluster(
    cx: Arc<Context>,
    options: Options,
    advertise: String,
    log: LogStore,
    admission: watch::Sender<Admission>,
    recovery: Option<Recovery>,
) {
    let takes_part = match recovery {
        None => admit(&cx, &options, log, &admission).await,
        Some(recovery) => rejoin(&cx, &options, log, &admission, recovery)
            .await
            .map_err(|why| admission.send_replace(Admission::Refused(why)))
            .is_ok(),
    };
    if takes_part {
        form_cluster(cx, options, advertise).await;
    }
}

/// Initializes a new cluster or joins an existing one, until this member belongs to one.
async fn form_cluster(cx: Arc<Context>, options: Options, advertise: String) {
    if !options.bootstrap.is_empty() {
        return begin_cluster(&cx, &options).await;
    }
    let mut peers = options.join.iter().cycle();
    while !is_voter(&cx) {
        let Some(peer) = peers.next() else { return };
        if let Err(status) = ask_to_join(peer, &options, &advertise).await {
            tracing::warn!(peer, message = status.message(), "cannot join yet");
        }
        tokio::time::sleep(JOIN_PAUSE).await;
    }
}

/// Initializes the cluster of the first members, unless one of them has.
pub(crate) async fn begin_cluster(cx: &Context, options: &Options) {
    let rank = options
        .bootstrap
        .keys()
        .position(|id| *id == options.id)
        .unwrap_or(0);
    let patience = BOOTSTRAP_PATIENCE * u32::try_from(rank).unwrap_or(0);
    tokio::time::sleep(patience).await;
    if cx.consensus.raft().is_initialized().await.unwrap_or(true) {
        return;
    }
    let members: BTreeMap<MemberId, BasicNode> = options
        .bootstrap
        .iter()
        .map(|(id, address)| (*id, BasicNode::new(address)))
        .collect();
    if let Err(error) = cx.consensus.raft().initialize(members).await {
        tracing::warn!(%error, "the cluster is already initialized");
    }
}

fn is_voter(cx: &Context) -> bool {
    cx.consensus
        .cluster()
        .members
        .iter()
        .any(|m| m.id == cx.consensus.id() && m.voter)
}

async fn ask_to_join(peer: &str, options: &Options, address: &str) -> Result<(), tonic::Status> {
    let channel = channel(peer, options.tls.as_ref())
        .map_err(|e| tonic::Status::invalid_argument(e.to_string()))?;
    let request = pb::AddMemberRequest {
        request_id: RequestKey::generate().0.to_vec(),
        id: options.id,
        address: address.to_owned(),
    };
    MetadataClient::new(channel)
        .add_member(request)
        .await
        .map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_leader_that_is_not_outdated_itself_knows_what_a_member_lacks() {
        let reported = pb::Cluster {
            leader_id: 1,
            answered_by: 1,
            term: 5,
            confirmed: [(2, 100)].into(),
            ..Default::default()
        };
        let found = |vote, last| LocalLog {
            id: 2,
            cluster: ClusterId::default(),
            vote,
            last,
        };
        assert_eq!(found((5, 1), Some(100)).lacks_some(&reported), Some(false));
        assert_eq!(found((5, 1), Some(99)).lacks_some(&reported), Some(true));
        assert_eq!(found((4, 3), None).lacks_some(&reported), Some(true));
        // There may be several leaders in a term, the one with the highest number being the newest: it took back what it did not have.
        assert_eq!(found((5, 3), Some(99)).lacks_some(&reported), None);
        let follower = pb::Cluster {
            answered_by: 3,
            ..reported.clone()
        };
        assert_eq!(found((5, 1), Some(99)).lacks_some(&follower), None);
        let elsewhere = LocalLog {
            cluster: ClusterId::generate(),
            ..found((5, 1), Some(99))
        };
        assert_eq!(elsewhere.lacks_some(&reported), None);
    }
}
