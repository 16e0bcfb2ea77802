//! `ashlar cluster status`: health and its causes, capacity, redundancy and membership.

use std::collections::BTreeMap;
use std::time::Duration;

use ashlar_platform::feature_level;
use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::unstable::upgrade::holds_level;
use metadata_raft::dashboard::view::{Alert, ClusterHealth, HealthReport, Overview};
use metadata_raft::unstable::UpgradeReport;
use serde::{Deserialize, Serialize};

use crate::client::Metadata;
use crate::commands::Context;
use crate::error::{Kind, Result};
use crate::output::{self, Column, cell};
use crate::size;
use crate::volume_state::{Redundancy, primary, redundancy, replicas_offline, status};

/// Timeout for querying one member's release.
const MEMBER_TIMEOUT: Duration = Duration::from_millis(500);

const MEMBER_DOWN: &str = "AshlarMetadataMemberDown";

/// `v1/health`.
#[derive(Deserialize)]
struct Health {
    #[serde(flatten)]
    report: HealthReport,
    /// `None` from an older leader.
    members_down: Option<Vec<u64>>,
}

#[derive(Serialize)]
struct MemberView {
    id: u64,
    address: String,
    voter: bool,
    leader: bool,
    /// It does not respond to the leader.
    down: bool,
    /// Empty if the member is unreachable.
    release: String,
    speaks_level: u32,
}

#[derive(Serialize)]
struct StatusView {
    cluster_id: String,
    health: ClusterHealth,
    /// False if the leader did not report its health model, and `health` covers only nodes, disks
    /// and replicas.
    health_complete: bool,
    /// The causes of `health`, and advisories.
    conditions: Vec<Alert>,
    /// The level that every member, daemon and client supports. Newer features stay disabled.
    feature_level: u32,
    /// The level of this release. A release below the cluster's level must not be installed.
    this_program_speaks: u32,
    /// The hold, and what a higher level waits for.
    upgrade: Option<UpgradeReport>,
    /// Releases of the storage daemons, and how many nodes run each.
    daemon_releases: BTreeMap<String, usize>,
    leader_id: u64,
    term: u64,
    last_applied: u64,
    members: Vec<MemberView>,
    nodes_alive: usize,
    /// Storage nodes, except offline ones that have no disks.
    nodes: usize,
    disks_alive: usize,
    disks: usize,
    /// Disks that are fuller than 85 %.
    disks_nearly_full: usize,
    capacity_bytes: u64,
    /// The part of `capacity_bytes` that is on offline disks.
    offline_capacity_bytes: u64,
    used_bytes: u64,
    /// False if a disk with replicas is offline, and has not reported its usage to this leader.
    used_complete: bool,
    provisioned_bytes: u64,
    volumes: usize,
    volumes_attached: usize,
    volumes_degraded: usize,
    volumes_waiting: usize,
    replicas_in_sync: usize,
    /// Those of `replicas_in_sync` whose disks are offline or unreachable.
    replicas_offline: usize,
    replicas: usize,
}

/// Runs `cluster status`.
pub async fn show(context: &mut Context) -> Result<()> {
    let shown = show_from_leader(context).await;
    if shown.as_ref().is_err_and(|e| e.kind == Kind::Unavailable) {
        super::leaderless::show(context).await?;
    }
    shown
}

/// The members that an older leader counts as down.
async fn longest_silent(report: &HealthReport, context: &mut Context) -> Vec<u64> {
    let Some(down) = report.alerts.iter().find(|c| c.name == MEMBER_DOWN) else {
        return Vec::new();
    };
    let overview = context.metadata.view::<Overview>("overview", &[]).await;
    let Overview {
        mut members,
        leader_id,
        ..
    } = overview.unwrap_or_default();
    members.retain(|member| member.id != leader_id);
    let silence = |seconds: Option<f64>| seconds.unwrap_or(f64::INFINITY);
    members.sort_by(|a, b| silence(b.silent_seconds).total_cmp(&silence(a.silent_seconds)));
    members
        .iter()
        .zip(0..down.count)
        .map(|(member, _)| member.id)
        .collect()
}

/// The view of each member that responds, and whether it holds the feature level.
type Answers = BTreeMap<u64, (pb::Cluster, bool)>;

async fn ask_members(cluster: &pb::Cluster, context: &Context) -> Result<Answers> {
    let mut answers = Answers::new();
    for member in &cluster.members {
        let tls = context.metadata.tls().cloned();
        let mut alone = Metadata::new(vec![member.address.clone()], MEMBER_TIMEOUT, tls)?;
        let request = pb::GetClusterRequest {};
        let call = alone.call("query a member", request, async |mut c, q| {
            let response = c.get_cluster(q).await?;
            let holds = holds_level(&response);
            Ok(response.map(|cluster| (cluster, holds)))
        });
        answers.extend(call.await.ok().map(|answer| (member.id, answer)));
    }
    Ok(answers)
}

/// The view of the latest term that has a leader. A member whose disk hangs, or that is cut off,
/// keeps its last view. Within a term, a higher id succeeds a lower one.
fn current(first: pb::Cluster, answers: &Answers) -> pb::Cluster {
    let rank = |view: &pb::Cluster| (view.leader_id != 0, view.term, view.leader_id);
    let views = answers.values().map(|(view, _)| view);
    let newer =
        views.filter(|view| view.cluster_id == first.cluster_id && rank(view) > rank(&first));
    newer
        .max_by_key(|view| rank(view))
        .cloned()
        .unwrap_or(first)
}

async fn show_from_leader(context: &mut Context) -> Result<()> {
    let cluster = context.metadata.cluster().await?;
    // These two wait for a new leader's first heartbeats, which the lists need too.
    let volumes = context.metadata.judged_volumes().await?;
    let health = match context.metadata.view::<Health>("health", &[]).await {
        Err(error) if error.kind == Kind::Unavailable => return Err(error),
        health => health,
    };
    let nodes = context.metadata.nodes().await?;
    let disks = context.metadata.disks().await?;
    let mut answers = ask_members(&cluster, context).await?;
    let mut view = build(current(cluster, &answers), &nodes, &disks, &volumes);
    let mut down = Vec::new();
    match health {
        Ok(Health {
            report,
            members_down,
        }) => {
            down = match members_down {
                Some(down) => down,
                None => longest_silent(&report, context).await,
            };
            view.health = report.health;
            view.conditions = report.alerts;
            view.health_complete = true;
        }
        // The leader runs an older release, or the caller is not an administrator.
        Err(error) => tracing::debug!(%error, "the leader does not report health"),
    }
    let mut held_by = Vec::new();
    for member in &mut view.members {
        member.down = down.contains(&member.id);
        if let Some((answer, holds)) = answers.remove(&member.id) {
            member.release = answer.release;
            member.speaks_level = answer.speaks_level.max(1);
            held_by.extend(holds.then_some(member.id));
        }
    }
    let upgrade = match view.health_complete {
        true => context.metadata.view("upgrade", &[]).await.ok(),
        false => None,
    };
    let upgrade = upgrade.unwrap_or_else(|| upgrade_of_members(&view, held_by));
    let summary = upgrade.summary.clone();
    view.upgrade = Some(upgrade);
    let mut fields = vec![
        ("Cluster", view.cluster_id.clone()),
        ("Health", health_text(&view)),
        (
            "Nodes",
            format!("{} of {} online", view.nodes_alive, view.nodes),
        ),
        (
            "Disks",
            match view.disks_nearly_full {
                0 => format!("{} of {} online", view.disks_alive, view.disks),
                full => format!(
                    "{} of {} online, {full} nearly full",
                    view.disks_alive, view.disks
                ),
            },
        ),
        ("Space", space_text(&view)),
        (
            "Volumes",
            format!(
                "{}, {} attached, {} degraded, {} waiting",
                view.volumes, view.volumes_attached, view.volumes_degraded, view.volumes_waiting
            ),
        ),
        (
            "Replicas",
            format!(
                "{} of {} in sync",
                view.replicas_in_sync.saturating_sub(view.replicas_offline),
                view.replicas
            ),
        ),
        ("Releases", releases(&view)),
        (
            "Raft",
            format!(
                "term {}, index {}{}",
                view.term,
                view.last_applied,
                advice(&view.members)
            ),
        ),
    ];
    if !summary.is_empty() {
        fields.push(("Upgrade", summary));
    }
    context.output.object(&view, &fields)?;
    let header = [
        Column::Right("member"),
        Column::Left("address"),
        Column::Left("role"),
        Column::Left("release"),
    ];
    let rows = view
        .members
        .iter()
        .map(|m| {
            let role = match (m.leader, m.voter) {
                _ if m.down => "down",
                (true, _) => "leader",
                (false, true) => "follower",
                (false, false) => "learner",
            };
            let release = match m.release.as_str() {
                "" => "-",
                release => release,
            };
            vec![cell(m.id), cell(&m.address), cell(role), cell(release)]
        })
        .collect();
    context.output.text("")?;
    context.output.table(&header, rows)?;
    for condition in &view.conditions {
        context.output.text("")?;
        for line in condition_lines(condition) {
            context.output.text(&line)?;
        }
    }
    Ok(())
}

fn health_text(view: &StatusView) -> String {
    let note = match (view.health_complete, view.conditions.is_empty()) {
        (false, _) => {
            " (nodes, disks and replicas only: the full check needs an administrator's \
             certificate and an upgraded leader)"
        }
        (true, false) => " (see below)",
        (true, true) => "",
    };
    format!("{}{note}", view.health.name())
}

fn space_text(view: &StatusView) -> String {
    let offline = match view.offline_capacity_bytes {
        0 => String::new(),
        bytes => format!(" ({} offline)", size::format(bytes)),
    };
    format!(
        "{}{} used of {}{offline}, {} provisioned",
        if view.used_complete { "" } else { "at least " },
        size::format(view.used_bytes),
        size::format(view.capacity_bytes),
        size::format(view.provisioned_bytes)
    )
}

/// What is wrong, with which objects, and the next step.
pub(super) fn condition_lines(condition: &Alert) -> Vec<String> {
    let level = match condition.impact {
        ClusterHealth::Ok => "advisory",
        impact => impact.name(),
    };
    let mut lines = vec![format!(
        "[{level}] {} ({})",
        condition.summary, condition.name
    )];
    let named = condition.subjects.iter().filter(|name| !name.is_empty());
    lines.extend(named.map(|name| format!("  - {name}")));
    if let more @ 1.. = condition
        .count
        .saturating_sub(condition.subjects.len() as u64)
    {
        lines.push(format!("  - and {more} more"));
    }
    lines.push(format!("  {}", condition.action));
    lines
}

/// Warns of an unusual voter count. An even count tolerates no more failures than one fewer.
fn advice(members: &[MemberView]) -> String {
    match members.iter().filter(|m| m.voter).count() {
        0 | 1 | 3 | 5 => String::new(),
        voters => format!("; {voters} voting members, but there should be 1, 3 or 5"),
    }
}

/// The cluster's feature level, and the releases of the storage daemons.
fn releases(view: &StatusView) -> String {
    let daemons = view.daemon_releases.iter();
    let daemons: Vec<_> = daemons
        .map(|(r, n)| format!("{r} on {n} node(s)"))
        .collect();
    format!(
        "feature level {}; {}",
        view.feature_level,
        daemons.join(", ")
    )
}

/// What the members' own responses show, if the leader is older or the caller is no administrator.
fn upgrade_of_members(view: &StatusView, held_by: Vec<u64>) -> UpgradeReport {
    let levels = view.members.iter().map(|member| member.speaks_level);
    let supported = levels.fold(view.feature_level, u32::max);
    let unknown = (supported > view.feature_level)
        .then(|| "every member, storage daemon and volume client must support it".to_owned());
    UpgradeReport::new(
        view.feature_level,
        supported,
        held_by,
        Vec::from_iter(unknown),
    )
}

fn build(
    cluster: pb::Cluster,
    nodes: &[pb::Node],
    disks: &[pb::Disk],
    volumes: &[pb::Volume],
) -> StatusView {
    // Attach-only nodes send no heartbeats, and a diskless node may have been decommissioned.
    let serves = |node: &&pb::Node| {
        let has_disks = disks.iter().any(|d| d.node_id == node.node_id);
        !node.admin_address.is_empty() && (node.alive || has_disks)
    };
    let serving = || nodes.iter().filter(serves);
    let offline = || disks.iter().filter(|d| !d.alive);
    let mut view = StatusView {
        cluster_id: output::id_text(&cluster.cluster_id),
        health: ClusterHealth::Ok,
        health_complete: false,
        conditions: Vec::new(),
        leader_id: cluster.leader_id,
        term: cluster.term,
        last_applied: cluster.last_applied,
        members: cluster
            .members
            .into_iter()
            .map(|m| MemberView {
                id: m.id,
                address: m.address,
                voter: m.voter,
                leader: m.leader,
                down: false,
                release: String::new(),
                speaks_level: 0,
            })
            .collect(),
        feature_level: cluster.feature_level.max(1),
        this_program_speaks: feature_level::spoken(),
        upgrade: None,
        daemon_releases: BTreeMap::new(),
        nodes_alive: serving().filter(|n| n.alive).count(),
        nodes: serving().count(),
        disks_alive: disks.iter().filter(|d| d.alive).count(),
        disks: disks.len(),
        disks_nearly_full: disks
            .iter()
            .filter(|d| crate::commands::disk::is_nearly_full(d.used_bytes, d.capacity_bytes))
            .count(),
        capacity_bytes: disks.iter().map(|d| d.capacity_bytes).sum(),
        offline_capacity_bytes: offline().map(|d| d.capacity_bytes).sum(),
        used_bytes: disks.iter().map(|d| d.used_bytes).sum(),
        used_complete: offline().all(|d| d.used_bytes > 0 || d.replica_count == 0),
        provisioned_bytes: disks.iter().map(|d| d.provisioned_bytes).sum(),
        volumes: volumes.len(),
        volumes_attached: volumes.iter().filter(|v| primary(v).is_some()).count(),
        volumes_degraded: 0,
        volumes_waiting: 0,
        replicas_in_sync: 0,
        replicas_offline: 0,
        replicas: 0,
    };
    for node in nodes.iter().filter(|n| !n.release.is_empty()) {
        *view
            .daemon_releases
            .entry(node.release.clone())
            .or_default() += 1;
    }
    for volume in volumes {
        let Redundancy { in_sync, total } = redundancy(volume);
        let status = status(volume);
        let waiting = matches!(
            status,
            pb::VolumeStatus::Waiting | pb::VolumeStatus::Unavailable
        );
        view.replicas_in_sync += in_sync;
        view.replicas += total;
        view.volumes_degraded += usize::from(status != pb::VolumeStatus::Ok);
        view.replicas_offline += replicas_offline(volume);
        view.volumes_waiting += usize::from(waiting);
    }
    // What the lists alone show. The leader's health model replaces it where that is available.
    if view.volumes_waiting > 0 || view.leader_id == 0 {
        view.health = ClusterHealth::Impaired;
    } else if view.volumes_degraded > 0
        || view.nodes_alive < view.nodes
        || view.disks_alive < view.disks
    {
        view.health = ClusterHealth::Degraded;
    }
    view
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_with_an_old_view_does_not_name_the_leader() {
        let view = |term, leader_id| pb::Cluster {
            term,
            leader_id,
            ..Default::default()
        };
        // A former leader, its successor, and a candidate that is cut off.
        let views = [view(1, 1), view(2, 2), view(9, 0)];
        let answers = Answers::from_iter((1..).zip(views.clone().map(|view| (view, false))));
        for first in views {
            assert_eq!(current(first, &answers), view(2, 2));
        }
    }
}
