//! `ashlar cluster status` without a leader: what the running members reach and last knew.

use std::time::Duration;

use metadata_raft::dashboard::view::ClusterHealth;
use metadata_raft::reports::{LastKnown, Member};
use serde::Serialize;

use super::status::condition_lines;
use crate::commands::Context;
use crate::error::Result;
use crate::output::{Column, cell};
use crate::{quorum, size};

#[derive(Serialize)]
struct LeaderlessView<'a> {
    cluster_id: &'a str,
    health: ClusterHealth,
    /// Always 0.
    leader_id: u64,
    cause: &'a str,
    /// The members that responded.
    reports: &'a [Member],
}

/// Prints the members' reports if they have no leader, and otherwise nothing.
pub async fn show(context: &Context) -> Result<()> {
    let (mut addresses, tls) = (context.metadata.addresses(), context.metadata.tls());
    let mut reports = quorum::members(&addresses, tls).await;
    let peers = reports.iter().flat_map(|report| &report.members);
    let unasked = peers.filter(|peer| peer.reached && reports.iter().all(|r| r.id != peer.id));
    let unasked: Vec<_> = unasked.map(|peer| peer.address.clone()).collect();
    if !unasked.is_empty() {
        addresses.extend(unasked);
        reports = quorum::members(&addresses, tls).await;
    }
    let (Some(cause), Some(first)) = (quorum::cause(&reports), reports.first()) else {
        return Ok(());
    };
    let view = LeaderlessView {
        cluster_id: &first.cluster_id,
        health: ClusterHealth::Impaired,
        leader_id: 0,
        cause: &cause,
        reports: &reports,
    };
    let known = reports.iter().filter_map(|r| r.last_known.as_ref());
    let known = known.min_by_key(|known| known.age_seconds);
    let mut fields = vec![
        ("Cluster", first.cluster_id.clone()),
        ("Health", "impaired (no metadata leader)".to_owned()),
    ];
    fields.extend(last_known(known));
    context.output.object(&view, &fields)?;
    context.output.text("")?;
    members(context, &reports)?;
    for condition in known.iter().flat_map(|known| &known.overview.alerts) {
        let lines = condition_lines(condition).join("\n");
        context.output.text(&format!("\nLast known: {lines}"))?;
    }
    Ok(())
}

fn last_known(known: Option<&LastKnown>) -> Vec<(&'static str, String)> {
    let Some(known) = known else {
        let why = "nothing: no running member has a report from a leader";
        return vec![("Last known", why.to_owned())];
    };
    let then = &known.overview;
    let age = humantime::format_duration(Duration::from_secs(known.age_seconds));
    let count = |state| then.nodes.get(state).copied().unwrap_or(0);
    let volumes = then.volumes;
    vec![
        ("Last known", format!("{}, {age} ago", then.health.name())),
        (
            "Nodes then",
            format!("{} online, {} offline", count("alive"), count("silent")),
        ),
        (
            "Volumes then",
            format!(
                "{} ok, {} degraded, {} waiting; {} attached",
                volumes.ok, volumes.degraded, volumes.waiting, volumes.attached
            ),
        ),
        (
            "Space then",
            format!(
                "{} used of {}",
                size::format(then.used_bytes),
                size::format(then.capacity_bytes)
            ),
        ),
    ]
}

fn members(context: &Context, reports: &[Member]) -> Result<()> {
    let header = [
        Column::Right("member"),
        Column::Left("address"),
        Column::Left("state"),
        Column::Left("reaches"),
        Column::Right("term"),
        Column::Right("index"),
    ];
    // The member that has applied most knows the latest membership.
    let newest = reports.iter().max_by_key(|report| report.last_applied);
    let rows = newest.iter().flat_map(|r| &r.members).map(|peer| {
        let mut seen = reports.iter().flat_map(|report| &report.members);
        let state = match seen.any(|p| p.id == peer.id && p.reached) {
            true => "running",
            false => "unreachable",
        };
        let mut row = vec![cell(peer.id), cell(&peer.address), cell(state)];
        match reports.iter().find(|report| report.id == peer.id) {
            None => row.extend(["-"; 3].map(cell)),
            Some(own) => {
                let others = own.members.iter().filter(|p| p.reached && p.id != own.id);
                let others: Vec<_> = others.map(|p| p.id.to_string()).collect();
                let others = match others.is_empty() {
                    true => "none".to_owned(),
                    false => others.join(", "),
                };
                row.extend([cell(others), cell(own.term), cell(own.last_applied)]);
            }
        }
        row
    });
    context.output.table(&header, rows.collect())
}
