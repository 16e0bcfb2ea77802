//! `ashlar replica`: replica locations and states, manual rebuilds and moves.

pub mod promote;
mod unknown;

use ashlar_platform::os::random::request_id;
use ashlar_proto::rpc::metadata as pb;
use clap::Subcommand;
use serde::Serialize;

use self::promote::promoted_unix_ms;
use super::Context;
use crate::client::{find_disk, find_living_disk};
use crate::error::{CliError, Result};
use crate::output::{self, Column, cell, health};
use crate::progress::{ReplicaInfos, WaitArgs, done, replica_infos, share, wait_in_sync};
use crate::size;
use crate::volume_state::{redundancy, state_name};

/// Subcommands of `ashlar replica`.
#[derive(Subcommand, Debug)]
pub enum ReplicaCommand {
    /// List replicas, with the usage and rebuild progress that storage daemons report
    List {
        /// List only the replicas of this volume (name or ID)
        volume: Option<String>,
        /// List only the replicas on this disk (ID, unique ID prefix or suffix, path, or NODE:PATH)
        #[arg(long)]
        disk: Option<String>,
        /// Query only the metadata cluster, not the storage daemons
        #[arg(long)]
        brief: bool,
    },
    /// Rebuild a stale replica now, without waiting for the automatic rebuild
    Rebuild {
        /// Select the volume by name or ID
        volume: String,
        /// Rebuild the replica on this disk (ID, path or NODE:PATH)
        disk: String,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Move a replica to another disk. The old replica is dropped once the new one is built
    Move {
        /// Select the volume by name or ID
        volume: String,
        /// Move the replica off this disk (ID, path or NODE:PATH)
        from: String,
        /// Move the replica to this disk [default: automatic placement]
        #[arg(long)]
        to: Option<String>,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Force-promote a stale replica after all in-sync replicas are lost
    ///
    /// Writes that the replica missed are lost. Without --accept-data-loss, the command only
    /// reports the possible loss.
    Promote(promote::PromoteArgs),
    /// List or delete replicas that disks hold and the metadata does not know
    ///
    /// Ashlar never deletes them by itself. If their volumes are missing, run `ashlar metadata
    /// recover --from-disks` instead.
    Unknown(unknown::UnknownArgs),
}

#[derive(Serialize)]
struct ReplicaView {
    volume: String,
    volume_id: String,
    group: usize,
    disk_id: String,
    node: String,
    path: String,
    state: &'static str,
    /// Without it, a replica in any state is unusable.
    disk_alive: bool,
    /// An operator made it the truth without its being in sync then.
    #[serde(skip_serializing_if = "Option::is_none")]
    promoted_unix_ms: Option<u64>,
    incarnation: u64,
    rebuild_epoch: u64,
    /// Absent where the daemon does not answer, or is not asked.
    used_bytes: Option<u64>,
    fence_epoch: Option<u64>,
    suspect: Option<bool>,
    damaged: Option<bool>,
    rebuild_chunks_done: Option<u32>,
    rebuild_chunks_total: Option<u32>,
    rebuild_blocks_moved: Option<u64>,
    /// Compared so far; absent where nothing is under way.
    rebuild_percent: Option<u64>,
}

/// Runs a command.
pub async fn run(command: &ReplicaCommand, context: &mut Context) -> Result<()> {
    match command {
        ReplicaCommand::List {
            volume,
            disk,
            brief,
        } => list(volume.as_deref(), disk.as_deref(), *brief, context).await,
        ReplicaCommand::Rebuild { volume, disk, wait } => {
            rebuild(volume, disk, *wait, context).await
        }
        ReplicaCommand::Move {
            volume,
            from,
            to,
            wait,
        } => move_replica(volume, from, to.as_deref(), *wait, context).await,
        ReplicaCommand::Promote(args) => promote::run(args, context).await,
        ReplicaCommand::Unknown(args) => unknown::run(args, context).await,
    }
}

async fn list(
    volume: Option<&str>,
    disk: Option<&str>,
    brief: bool,
    context: &mut Context,
) -> Result<()> {
    let mut volumes = match volume {
        Some(name) => vec![context.metadata.volume(name).await?],
        None => context.metadata.volumes().await?,
    };
    volumes.sort_by(|a, b| a.name.cmp(&b.name));
    let disks = context.metadata.disks().await?;
    let only = disk.map(|text| find_disk(&disks, text)).transpose()?;
    let infos = match brief {
        true => ReplicaInfos::new(),
        false => replica_infos(&mut context.metadata).await?,
    };
    let mut views = Vec::new();
    for volume in &volumes {
        for (group, replica) in volume
            .groups
            .iter()
            .enumerate()
            .flat_map(|(i, g)| g.replicas.iter().map(move |r| (i, r)))
        {
            if only.is_some_and(|d| d.disk_id != replica.disk_id) {
                continue;
            }
            let disk = disks.iter().find(|d| d.disk_id == replica.disk_id);
            let info = infos.get(&(replica.disk_id.clone(), volume.volume_id.clone()));
            views.push(ReplicaView {
                volume: volume.name.clone(),
                volume_id: output::id_text(&volume.volume_id),
                group,
                disk_id: output::id_text(&replica.disk_id),
                node: disk.map(|d| d.node_name.clone()).unwrap_or_default(),
                path: disk.map(|d| d.path.clone()).unwrap_or_default(),
                state: state_name(replica.state()),
                disk_alive: disk.is_some_and(|disk| disk.alive),
                promoted_unix_ms: promoted_unix_ms(volume, group, &replica.disk_id),
                incarnation: replica.incarnation,
                rebuild_epoch: replica.rebuild_epoch,
                used_bytes: info.map(|i| i.used_bytes),
                fence_epoch: info.map(|i| i.fence_epoch),
                suspect: info.map(|i| i.suspect),
                damaged: info.map(|i| i.damaged),
                rebuild_chunks_done: info.map(|i| i.rebuild_chunks_done),
                rebuild_chunks_total: info.map(|i| i.rebuild_chunks_total),
                rebuild_blocks_moved: info.map(|i| i.rebuild_blocks_moved),
                rebuild_percent: info
                    .and_then(|i| done(i, share(volume)))
                    .map(|done| (done * 100.0) as u64),
            });
        }
    }
    let header = [
        Column::Left("volume"),
        Column::Right("group"),
        Column::Left("state"),
        Column::Left("node"),
        Column::Left("path"),
        Column::Right("used"),
        Column::Left("rebuild"),
        Column::Left("disk id"),
    ];
    context.output.list(&views, &header, |r| {
        vec![
            cell(&r.volume),
            cell(r.group),
            match r.disk_alive {
                true => health(state_text(r), r.state == "in-sync"),
                false => health(format!("{} (offline)", state_text(r)), false),
            },
            cell(&r.node),
            cell(&r.path),
            cell(r.used_bytes.map_or_else(|| "-".to_owned(), size::format)),
            cell(rebuild_text(r)),
            cell(&r.disk_id),
        ]
    })
}

/// The state, and whether it is one by an operator's word.
fn state_text(replica: &ReplicaView) -> String {
    match replica.promoted_unix_ms {
        Some(at) => format!("{}, promoted {}", replica.state, output::time(at)),
        None => replica.state.to_owned(),
    }
}

/// `30 %, 300 blocks` of a rebuild that runs, `40 chunks, 300 blocks` of the last one since the daemon started; `-` if there was none.
fn rebuild_text(replica: &ReplicaView) -> String {
    let moved = replica.rebuild_blocks_moved.unwrap_or(0);
    match (replica.rebuild_percent, replica.rebuild_chunks_done) {
        (Some(percent), _) => format!("{percent} %, {moved} blocks"),
        (None, Some(chunks)) if chunks > 0 || moved > 0 => {
            format!("{chunks} chunks, {moved} blocks")
        }
        _ => "-".to_owned(),
    }
}

#[derive(Serialize)]
struct ChangedView {
    volume: String,
    volume_id: String,
    epoch: u64,
    replicas_in_sync: usize,
    replicas_total: usize,
}

fn changed(volume: &pb::Volume) -> ChangedView {
    let replicas = redundancy(volume);
    ChangedView {
        volume: volume.name.clone(),
        volume_id: output::id_text(&volume.volume_id),
        epoch: volume.epoch,
        replicas_in_sync: replicas.in_sync,
        replicas_total: replicas.total,
    }
}

async fn finish(
    context: &mut Context,
    mut volume: pb::Volume,
    wait: WaitArgs,
    begun: &str,
) -> Result<()> {
    if wait.wait {
        volume = wait_in_sync(&mut context.metadata, &volume, wait).await?;
    }
    let view = changed(&volume);
    let sentence = if wait.wait {
        format!(
            "volume {}: all {} replicas are in sync",
            view.volume, view.replicas_total
        )
    } else {
        format!(
            "volume {}: {begun}; check progress with `ashlar replica list {}`",
            view.volume, view.volume
        )
    };
    context.output.done(&view, &sentence)
}

/// The disk with that name, which must hold a replica of the volume.
pub fn replica_disk(volume: &pb::Volume, disks: &[pb::Disk], text: &str) -> Result<Vec<u8>> {
    let disk = find_disk(disks, text)?;
    let holds = volume
        .groups
        .iter()
        .flat_map(|g| &g.replicas)
        .any(|r| r.disk_id == disk.disk_id);
    if holds {
        return Ok(disk.disk_id.clone());
    }
    Err(CliError::not_found(format!(
        "volume {} has no replica on disk {text}",
        volume.name
    ))
    .hint(format!(
        "locate its replicas with `ashlar replica list {}`",
        volume.name
    )))
}

async fn rebuild(volume: &str, disk: &str, wait: WaitArgs, context: &mut Context) -> Result<()> {
    let volume = context.metadata.volume(volume).await?;
    let disks = context.metadata.disks().await?;
    let disk_id = replica_disk(&volume, &disks, disk)?;
    let request = pb::RebuildReplicaRequest {
        request_id: request_id(),
        volume_id: volume.volume_id.clone(),
        disk_id,
    };
    let doing = format!("rebuild the replica of {:?}", volume.name);
    let volume = context
        .metadata
        .call(&doing, request, async |mut c, q| c.rebuild_replica(q).await)
        .await?;
    finish(context, volume, wait, "started the rebuild").await
}

async fn move_replica(
    volume: &str,
    from: &str,
    to: Option<&str>,
    wait: WaitArgs,
    context: &mut Context,
) -> Result<()> {
    let volume = context.metadata.volume(volume).await?;
    let disks = context.metadata.disks().await?;
    let from_disk_id = replica_disk(&volume, &disks, from)?;
    let to_disk_id = match to {
        Some(text) => find_living_disk(&disks, text)?.disk_id.clone(),
        None => Vec::new(),
    };
    let request = pb::MoveReplicaRequest {
        request_id: request_id(),
        volume_id: volume.volume_id.clone(),
        from_disk_id,
        to_disk_id,
    };
    let doing = format!("move the replica of {:?}", volume.name);
    let volume = context
        .metadata
        .call(&doing, request, async |mut c, q| c.move_replica(q).await)
        .await?;
    let begun = match volume.holder {
        Some(_) => "started the move",
        None => "scheduled the move as an offline rebuild",
    };
    finish(context, volume, wait, begun).await
}
