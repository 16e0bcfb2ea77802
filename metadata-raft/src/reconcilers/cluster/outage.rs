//! A new leader's inquiry into the time before its election (docs/internals/events.md, E6).

use std::time::{Duration, Instant};

use ashlar_proto::rpc::metadata as pb;
use futures::future::join_all;
use serde::Deserialize;

use crate::clock::unix_ms;
use crate::consensus::contacts::{self, Before, Period};
use crate::context::Context;
use crate::health::no_quorum_fault;
use crate::model::events::{About, Kind, Observation};

const MEMBER_TIMEOUT: Duration = Duration::from_secs(2);

/// A part of `v1/member`. An older release lacks it.
#[derive(Deserialize)]
struct Report {
    leader_contacts: Vec<Period>,
}

/// The events of an outage that ended with this leader's `term`. `None` until it has noted its
/// first contact with the quorum. `has_history`: the log has events of an earlier leader.
pub(super) async fn inquire(
    cx: &Context,
    term: u64,
    has_history: bool,
) -> Option<Vec<Observation>> {
    let own_periods = || cx.consensus.contacts().periods(Instant::now());
    let first_of_term = |all: &[Period]| all.iter().find(|p| p.led && p.term == term).copied();
    first_of_term(&own_periods())?;
    let mut voters = cx.consensus.cluster().members;
    voters.retain(|member| member.voter);
    let others = voters.iter().filter(|m| m.id != cx.consensus.id());
    let reports = join_all(others.map(|member| periods_of(cx, &member.address))).await;

    let (now, now_unix_ms) = (Instant::now(), unix_ms());
    let mut periods = own_periods();
    let own = first_of_term(&periods)?;
    let mut responses = 1;
    for (received, report) in reports.into_iter().flatten() {
        let waited = u64::try_from((now - received).as_millis()).unwrap_or(0);
        responses += 1;
        periods.extend(report.into_iter().map(|period| Period {
            began_ms_ago: period.began_ms_ago.saturating_add(waited),
            ended_ms_ago: period.ended_ms_ago.saturating_add(waited),
            ..period
        }));
    }
    let ended_unix_ms = now_unix_ms.saturating_sub(own.began_ms_ago);
    Some(match contacts::before(own, &periods) {
        Before::Outage { lasted_ms } => {
            let began = no_quorum_fault(ended_unix_ms.saturating_sub(lasted_ms));
            let ended = Observation::end(began.topic.clone(), ended_unix_ms);
            vec![began, ended]
        }
        Before::Restart if has_history && responses * 2 > voters.len() => {
            let (object, about) = (String::new(), About::default());
            let seen =
                Observation::new(Kind::Action, "QuorumRestored", object, about, ended_unix_ms);
            vec![
                seen.saying(
                    "the metadata members restarted, after an unknown time without a quorum",
                ),
            ]
        }
        Before::Restart | Before::Election => Vec::new(),
    })
}

async fn periods_of(cx: &Context, address: &str) -> Option<(Instant, Vec<Period>)> {
    let request = pb::GetViewRequest {
        path: "v1/member".to_owned(),
        query: String::new(),
    };
    let mut client = cx.peers.client(address).ok()?;
    let response = tokio::time::timeout(MEMBER_TIMEOUT, client.get_view(request)).await;
    let report: Report = serde_json::from_slice(&response.ok()?.ok()?.get_ref().json).ok()?;
    Some((Instant::now(), report.leader_contacts))
}
