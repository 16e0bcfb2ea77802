//! `ashlar cluster repairs`: progress and remaining time of replica rebuilds and moves.

use std::time::Duration;

use ashlar_proto::ids::VolumeId;
use ashlar_proto::rpc::metadata as pb;
use metadata_raft::reports::Repairs;
use serde::Serialize;

use crate::commands::Context;
use crate::commands::maintenance::repairs;
use crate::error::Result;
use crate::output::{self, Column, cell, health};
use crate::progress::{done, replica_infos, share};
use crate::size;
use crate::volume_state::state_name;

#[derive(Serialize)]
struct RepairsView {
    /// Replicas of volumes that somebody holds, being rebuilt.
    rebuilding: u32,
    /// Replicas that wait for their turn to leave a lost or draining disk.
    waiting: u32,
    /// Replicas that have to leave and for which there is no disk.
    unplaced: u32,
    unplaced_reasons: Vec<UnplacedView>,
    replicas: Vec<RepairView>,
}

#[derive(Serialize)]
struct UnplacedView {
    volume: String,
    disk_id: String,
    reason: String,
}

#[derive(Serialize)]
struct RepairView {
    volume: String,
    volume_id: String,
    disk_id: String,
    node: String,
    path: String,
    /// `stale`, `rebuilding`, or `offline` if only the disk is at fault.
    state: String,
    /// Of the replica's share of the volume, compared so far; absent where nothing is under way.
    percent: Option<u64>,
    bytes_moved: Option<u64>,
    running_ms: Option<u64>,
    /// Estimated from the pace so far.
    left_ms: Option<u64>,
}

/// What is left at the pace so far; none before there is any.
fn left(done: f64, running_ms: u64) -> Option<u64> {
    (done > 0.01).then(|| (running_ms as f64 * (1.0 - done) / done) as u64)
}

fn text(ms: u64) -> String {
    indicatif::HumanDuration(Duration::from_millis(ms)).to_string()
}

/// No list has these volumes. The view needs an administrator's certificate and an upgraded leader.
async fn of_deleted_volumes(context: &mut Context) -> Vec<RepairView> {
    let all = context.metadata.view::<Repairs>("rebuilds", &[]).await;
    let deleted = all
        .into_iter()
        .flat_map(|all| all.rebuilds)
        .filter(|r| r.deleted);
    let views = deleted.map(|repair| {
        let (replica, ms) = (repair.rebuild.replica, |seconds: f64| {
            (seconds * 1e3) as u64
        });
        RepairView {
            volume: repair.rebuild.volume,
            volume_id: repair.volume_id,
            disk_id: replica.disk_id,
            node: replica.node,
            path: replica.path,
            state: replica.state,
            percent: replica.rebuild.map(|progress| progress.percent as u64),
            bytes_moved: None,
            running_ms: replica.rebuild.map(|progress| ms(progress.running_seconds)),
            left_ms: replica
                .rebuild
                .and_then(|progress| progress.left_seconds)
                .map(ms),
        }
    });
    views.collect()
}

/// Shows them.
pub async fn show(context: &mut Context) -> Result<()> {
    let now = repairs(&mut context.metadata).await?;
    let disks = context.metadata.disks().await?;
    let mut volumes = context.metadata.volumes().await?;
    volumes.sort_by(|a, b| a.name.cmp(&b.name));
    let infos = replica_infos(&mut context.metadata).await?;
    let mut replicas = Vec::new();
    for volume in &volumes {
        let share = share(volume);
        for replica in volume.groups.iter().flat_map(|g| &g.replicas) {
            let disk = disks.iter().find(|d| d.disk_id == replica.disk_id);
            let state = match replica.state() {
                pb::ReplicaState::InSync if disk.is_some_and(|disk| disk.alive) => continue,
                pb::ReplicaState::InSync => "offline",
                _ if !disk.is_some_and(|disk| disk.alive) => state_name(pb::ReplicaState::Stale),
                state => state_name(state),
            };
            let info = infos.get(&(replica.disk_id.clone(), volume.volume_id.clone()));
            let runs = info.filter(|i| i.rebuild_groups > 0);
            let done = runs.and_then(|i| done(i, share));
            replicas.push(RepairView {
                volume: volume.name.clone(),
                volume_id: output::id_text(&volume.volume_id),
                disk_id: output::id_text(&replica.disk_id),
                node: disk.map(|d| d.node_name.clone()).unwrap_or_default(),
                path: disk.map(|d| d.path.clone()).unwrap_or_default(),
                state: state.to_owned(),
                percent: done.map(|d| (d * 100.0) as u64),
                bytes_moved: runs.map(|i| i.rebuild_blocks_moved * 4096),
                running_ms: runs.map(|i| i.rebuild_ms),
                left_ms: runs.zip(done).and_then(|(i, d)| left(d, i.rebuild_ms)),
            });
        }
    }
    replicas.extend(of_deleted_volumes(context).await);
    let unplaced = now.unplaced.iter().map(|u| UnplacedView {
        volume: if u.volume_name.is_empty() {
            VolumeId::from_slice(&u.volume_id).map_or_else(String::new, |id| id.to_string())
        } else {
            u.volume_name.clone()
        },
        disk_id: output::id_text(&u.disk_id),
        reason: u.reason.clone(),
    });
    let view = RepairsView {
        rebuilding: now.rebuilding,
        waiting: now.waiting,
        unplaced: now.unplaced_total,
        unplaced_reasons: unplaced.collect(),
        replicas,
    };
    let fields = [
        ("Rebuilding", view.rebuilding.to_string()),
        ("Queued", view.waiting.to_string()),
        ("Unschedulable", view.unplaced.to_string()),
    ];
    context.output.object(&view, &fields)?;
    let header = [
        Column::Left("volume"),
        Column::Left("state"),
        Column::Left("node"),
        Column::Left("path"),
        Column::Right("progress"),
        Column::Right("moved"),
        Column::Left("eta"),
        Column::Left("disk id"),
    ];
    let dash = || "-".to_owned();
    let rows = view.replicas.iter().map(|r| {
        vec![
            cell(&r.volume),
            health(&r.state, false),
            cell(&r.node),
            cell(&r.path),
            cell(r.percent.map_or_else(dash, |p| format!("{p} %"))),
            cell(r.bytes_moved.map_or_else(dash, size::format)),
            cell(r.left_ms.map_or_else(dash, text)),
            cell(&r.disk_id),
        ]
    });
    let rows = rows.collect();
    context.output.text("")?;
    context.output.table(&header, rows)?;
    if view.unplaced_reasons.is_empty() {
        return Ok(());
    }
    let header = [
        Column::Left("unschedulable"),
        Column::Left("disk id"),
        Column::Left("reason"),
    ];
    let unplaced = view.unplaced_reasons.iter();
    let rows = unplaced.map(|u| vec![cell(&u.volume), cell(&u.disk_id), cell(&u.reason)]);
    let rows = rows.collect();
    context.output.text("")?;
    context.output.table(&header, rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_left_follows_from_the_pace() {
        assert_eq!(left(0.25, 3000), Some(9000));
        assert_eq!(left(0.0, 3000), None);
    }
}
