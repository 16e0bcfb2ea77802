//! `v1/member`: the addressed member's own knowledge, which needs no leader.

use std::time::Instant;

use serde::Serialize;

use crate::clock::unix_ms;
use crate::consensus::contacts::Period;
use crate::context::Context;
use crate::reports::{LastKnown, Member, Peer};

/// It extends [`Member`] by what only a new leader reads.
#[derive(Serialize)]
pub(super) struct Report {
    #[serde(flatten)]
    member: Member,
    leader_contacts: Vec<Period>,
}

pub(super) fn report(cx: &Context) -> Report {
    let (consensus, vitals) = (&cx.consensus, cx.consensus.vitals());
    let (cluster, reached) = (consensus.cluster(), vitals.report().reached);
    let members = cluster.members.into_iter().map(|member| Peer {
        reached: member.id == consensus.id() || reached.contains(&member.id),
        id: member.id,
        address: member.address,
        voter: member.voter,
    });
    let last_known = vitals.overview().and_then(|known| {
        Some(LastKnown {
            age_seconds: unix_ms().saturating_sub(known.unix_ms) / 1000,
            overview: serde_json::from_slice(&known.json).ok()?,
        })
    });
    let cluster_id = consensus.state().cluster().to_string();
    let member = Member {
        id: consensus.id(),
        cluster_id,
        release: cluster.release,
        term: cluster.term,
        last_applied: cluster.last_applied,
        problem: consensus.readiness().err(),
        members: members.collect(),
        last_known,
    };
    Report {
        member,
        leader_contacts: consensus.contacts().periods(Instant::now()),
    }
}
