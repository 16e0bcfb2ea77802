//! The monitor: probes this member's disk and the other members, keeps the cluster time, and
//! transfers the leadership to a fitter member.
//!
//! Invariant: a round never waits for this member's disk or for openraft's core.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ashlar_platform::identity;
use ashlar_platform::os::clock::{self as monotonic, Time};
use ashlar_proto::rpc::raft::raft_client::RaftClient;
use ashlar_proto::rpc::{metadata, raft as pb};
use futures::FutureExt as _;
use futures::future::join_all;
use openraft::async_runtime::WatchReceiver as _;
use tonic::{Code, Status};

use crate::clock::{Timekeeper, unix_ms};
use crate::consensus::survey::{Probed, SLOW_SYNC_MS};
use crate::context::Context;
use crate::raft::log_store::LogStore;
use crate::raft::types::MemberId;
use crate::raft::vitals::Syncer;

/// Pause between rounds.
const PERIOD: Duration = Duration::from_secs(3);

/// Time for a member to respond. It also bounds the error of a clock reading.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Failed probes in a row after which a member is unreachable.
const FAILURES_MIN: u32 = 3;

/// Pause between probes of a healthy disk. It bounds how far the synced witness lags.
const DISK_PERIOD: Duration = Duration::from_secs(10);

/// Applied entries that a successor may lack.
const LAG_MAX: u64 = 64;

/// Pause after a leadership transfer before this member tries another.
const TRANSFER_PAUSE: Duration = Duration::from_secs(30);

/// Syncs the witness and measures the free space, so that an idle member notices a bad disk too.
/// Runs for the life of the member.
pub(super) async fn watch_disk(cx: Arc<Context>, log: LogStore, data: PathBuf) {
    let vitals = cx.consensus.vitals();
    let mut roles = cx.consensus.raft().server_metrics();
    loop {
        let members = roles.borrow_and_update().membership_config.clone();
        let others = members.nodes().map(|(id, _)| *id != cx.consensus.id());
        let has_peers = others.max();
        let (log, data, timer) = (log.clone(), data.clone(), vitals.clone());
        let probe = move || {
            timer.sync(Syncer::Probe, || {
                let space = rustix::fs::statvfs(&data)?;
                timer.publish(|report| {
                    report.free_bytes = space.f_bavail.saturating_mul(space.f_frsize);
                    report.capacity_bytes = space.f_blocks.saturating_mul(space.f_frsize);
                });
                log.sync_witness(|record| {
                    record.has_peers = has_peers.or(record.has_peers);
                    record.unix_ms = unix_ms();
                })
            })
        };
        let probed = tokio::task::spawn_blocking(probe).await;
        let error = probed.map_err(io::Error::other).and_then(|r| r).err();
        vitals.publish(|r| r.disk_error = error.map(|e| e.to_string()).unwrap_or_default());
        // Faster probes clear the condition sooner once the disk has recovered.
        let pause = match vitals.report().sync_ms > SLOW_SYNC_MS {
            true => PERIOD,
            false => DISK_PERIOD,
        };
        let membership_change = async {
            while roles.changed().await.is_ok() {
                if roles.borrow_watched().membership_config != members {
                    return;
                }
            }
            std::future::pending().await
        };
        let _ = tokio::time::timeout(pause, membership_change).await;
    }
}

/// Probes all members in rounds. Runs for the life of the member.
pub(super) async fn watch_members(cx: Arc<Context>, mut timekeeper: Timekeeper) {
    let mut failures = BTreeMap::new();
    let mut transferred_at: Option<Instant> = None;
    loop {
        let validity = identity::validity_report().unwrap_or_default();
        cx.consensus.vitals().publish(|report| {
            report.certificate_remaining_seconds = validity.remaining_seconds;
            report.certificate_lifetime_seconds = validity.lifetime_seconds;
        });
        let cluster = cx.consensus.cluster();
        let others = cluster.members.iter().filter(|m| m.id != cx.consensus.id());
        let probes = others.map(|member| probe(&cx, &cluster, member).map(|r| (member.id, r)));
        let responses = join_all(probes).await;
        failures = count_failures(&cx, &responses, &failures);
        share_outages(&cx, &responses);
        let round = evaluate(&cx, responses, &mut timekeeper);
        let silence = cx.consensus.member_silence().into_iter();
        let following = silence.filter(|(_, silence)| silence.is_some_and(|s| s < PERIOD));
        let following = following.map(|(member, _)| member).collect();
        cx.consensus.survey().update(&round, &following);
        if transferred_at.is_none_or(|at| at.elapsed() >= TRANSFER_PAUSE)
            && let Some(successor) = successor(&cx, &following)
        {
            tracing::warn!(
                successor,
                "transferring the leadership to a fitter member; see `ashlar cluster status`"
            );
            transferred_at = Some(Instant::now());
            let trigger = cx.consensus.raft().trigger();
            // `Running::ended` reports a stopped Raft node.
            let _ = tokio::time::timeout(PERIOD, trigger.transfer_leader(successor)).await;
        }
        tokio::time::sleep(PERIOD).await;
    }
}

/// A member's report and the time at which it arrived.
type Response = Result<(pb::ProbeResponse, Time), Status>;

async fn probe(cx: &Context, cluster: &metadata::Cluster, member: &metadata::Member) -> Response {
    #[cfg(test)]
    if cx.consensus.vitals().is_cut_off(member.id) {
        return Err(Status::unavailable("cut off"));
    }
    let mut client = RaftClient::new(cx.peers.channel(&member.address)?);
    let request = pb::ProbeRequest {
        cluster_id: cluster.cluster_id.clone(),
        member: member.id,
        padding: Vec::new(),
    };
    let sent = monotonic::now();
    let response = tokio::time::timeout(PROBE_TIMEOUT, client.probe(request)).await;
    let arrived = monotonic::now();
    // The name led to another member.
    if matches!(&response, Ok(Err(status)) if status.code() == tonic::Code::FailedPrecondition) {
        cx.peers.forget(&member.address);
    }
    match response {
        // After a pause of this process, a response can beat the timer and still be old.
        Ok(response) if arrived.since(sent) <= PROBE_TIMEOUT => {
            Ok((response?.into_inner(), arrived))
        }
        _ => Err(Status::deadline_exceeded("the probe timed out")),
    }
}

/// Publishes the leader's outages, or keeps those that it has published (H8).
fn share_outages(cx: &Context, responses: &[(MemberId, Response)]) {
    let role = cx.consensus.role();
    let leads = role.leading_term.is_some() && role.in_touch;
    let own = leads.then(|| cx.with_view(|_, view| view.outages()));
    let vitals = cx.consensus.vitals();
    vitals.publish(|report| {
        report.outages = own.clone().unwrap_or_default();
        report.reports_outages = leads;
    });
    let reports = responses.iter().filter_map(|(_, r)| r.as_ref().ok());
    let mut of_leader = reports.filter(|(report, _)| report.reports_outages);
    if let Some(outages) = own.or_else(|| Some(of_leader.next()?.0.outages.clone())) {
        cx.leader.liveness().outages.hear(Instant::now(), outages);
    }
}

/// Counts failed probes in a row, and publishes which members this one reaches.
fn count_failures(
    cx: &Context,
    responses: &[(MemberId, Response)],
    before: &BTreeMap<MemberId, u32>,
) -> BTreeMap<MemberId, u32> {
    let count = |(member, response): &(MemberId, Response)| match response {
        Err(status) if status.code() != Code::Unimplemented => (
            *member,
            before.get(member).map_or(1, |n| n.saturating_add(1)),
        ),
        _ => (*member, 0),
    };
    let failures: BTreeMap<_, _> = responses.iter().map(count).collect();
    let with = |test: fn(u32) -> bool| {
        let matching = failures.iter().filter(|(_, count)| test(**count));
        matching.map(|(member, _)| *member).collect()
    };
    cx.consensus.vitals().publish(|report| {
        report.reached = with(|count| count == 0);
        report.unreachable = with(|count| count >= FAILURES_MIN);
    });
    failures
}

/// Adds this member's own report, sets the cluster time, and compares each clock with it.
fn evaluate(
    cx: &Context,
    mut responses: Vec<(MemberId, Response)>,
    timekeeper: &mut Timekeeper,
) -> BTreeMap<MemberId, Probed> {
    let (own, now) = (cx.consensus.vitals().report(), monotonic::now());
    let clock = |(report, at): &(pb::ProbeResponse, Time)| {
        let passed = now.since(*at).as_millis() as u64;
        report.unix_ms.saturating_add(passed)
    };
    let reports = responses.iter().filter_map(|(_, r)| r.as_ref().ok());
    let others: Vec<u64> = reports.map(clock).collect();
    let cluster_ms = timekeeper.observe(now, own.unix_ms, &others);
    timekeeper.publish();
    responses.push((cx.consensus.id(), Ok((own, now))));
    let classify = |response: Response| match response {
        Ok(response) => {
            let ahead_ms = clock(&response).wrapping_sub(cluster_ms) as i64;
            Probed::Reported(Box::new(response.0), ahead_ms)
        }
        Err(status) if status.code() == Code::Unimplemented => Probed::Unsupported,
        Err(status) if rejects_validity(&status) => {
            Probed::RejectsValidity(status.message().to_owned())
        }
        Err(_) => Probed::Failed,
    };
    let responses = responses.into_iter();
    responses.map(|(id, r)| (id, classify(r))).collect()
}

/// A clock that is off by more than the certificates' validity cannot be read, but it shows in the
/// member's reason for rejecting a certificate.
fn rejects_validity(status: &Status) -> bool {
    let is_valid_here = identity::remaining().is_some_and(|left| !left.is_zero());
    let is_about_time = ["becomes valid", "expired"].map(|text| status.message().contains(text));
    status.code() == Code::Unauthenticated && is_valid_here && is_about_time.contains(&true)
}

/// The voter to which this member should transfer its leadership, if any.
fn successor(cx: &Context, following: &BTreeSet<MemberId>) -> Option<MemberId> {
    let cluster = cx.consensus.cluster();
    let voters = cluster.members.iter().filter(|m| m.voter).map(|m| m.id);
    // A transfer to a member that is far behind would only interrupt the service.
    let is_current = |member: &MemberId| {
        let confirmed = cluster.confirmed.get(member);
        confirmed.is_some_and(|index| cluster.last_applied.saturating_sub(*index) <= LAG_MAX)
    };
    let candidates = voters.filter(|m| following.contains(m) && is_current(m));
    let survey = cx.consensus.survey();
    survey.better_leader(cx.consensus.id(), candidates)
}
