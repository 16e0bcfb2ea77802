//! `ashlar replica unknown`: replicas that disks hold and the metadata does not know.
//!
//! Invariant: a replica is deleted only if the leader lists it as unknown after its fence was read.
//! A recovery that adopts it meanwhile raises the fence, and the daemon then refuses.

use ashlar_platform::os::random::request_id;
use ashlar_proto::rpc::daemon::DropReplicaRequest;
use clap::Args;
use metadata_raft::dashboard::explain::{UnknownReplica, UnknownReplicas};
use serde::Serialize;

use crate::commands::{Context, confirm_that};
use crate::error::{CliError, Result};
use crate::output::{self, Column, cell};
use crate::progress::{ReplicaInfos, replica_infos};
use crate::size;

/// Arguments of `replica unknown`.
#[derive(Args, Debug)]
pub struct UnknownArgs {
    /// Delete the unknown replicas of the volume with this ID, and their data
    #[arg(long, value_name = "VOLUME_ID")]
    delete: Option<uuid::Uuid>,
    /// Skip the confirmation prompt
    #[arg(short, long, requires = "delete")]
    yes: bool,
}

#[derive(Serialize)]
struct UnknownView {
    #[serde(flatten)]
    replica: UnknownReplica,
    /// The name that the disk has stored; absent if its daemon does not respond.
    volume: Option<String>,
    #[serde(skip)]
    drop: Option<DropReplicaRequest>,
}

impl UnknownView {
    fn new(replica: UnknownReplica, infos: &ReplicaInfos) -> Self {
        let bytes = |id: &str| {
            uuid::Uuid::parse_str(id)
                .unwrap_or_default()
                .as_bytes()
                .to_vec()
        };
        let info = infos.get(&(bytes(&replica.disk_id), bytes(&replica.volume_id)));
        Self {
            replica,
            volume: info.map(|info| info.volume_name.clone()),
            drop: info.map(|info| DropReplicaRequest {
                disk_id: info.disk_id.clone(),
                volume_id: info.volume_id.clone(),
                epoch: info.fence_epoch,
                request_id: request_id(),
            }),
        }
    }
}

/// Runs `replica unknown`.
pub async fn run(args: &UnknownArgs, context: &mut Context) -> Result<()> {
    let infos = replica_infos(&mut context.metadata).await?;
    let found: UnknownReplicas = context.metadata.view("unknown-replicas", &[]).await?;
    let views = found.replicas.into_iter();
    let mut views: Vec<_> = views.map(|r| UnknownView::new(r, &infos)).collect();
    if let Some(id) = args.delete.map(|id| output::id_text(id.as_bytes())) {
        views.retain(|view| view.replica.volume_id == id);
        return delete(&id, &views, args.yes, context).await;
    }
    let header = [
        Column::Left("volume"),
        Column::Left("node"),
        Column::Left("path"),
        Column::Right("used"),
        Column::Left("volume id"),
    ];
    context.output.list(&views, &header, |view| {
        vec![
            cell(view.volume.as_deref().unwrap_or("-")),
            cell(&view.replica.node),
            cell(&view.replica.path),
            cell(size::format(view.replica.used_bytes)),
            cell(&view.replica.volume_id),
        ]
    })
}

async fn delete(id: &str, views: &[UnknownView], yes: bool, context: &mut Context) -> Result<()> {
    if views.is_empty() {
        return Err(CliError::not_found(format!(
            "no online disk has an unknown replica of volume {id}"
        ))
        .hint("run `ashlar replica unknown` to list them"));
    }
    let count = views.len();
    let doing = format!("deletes {count} replica(s) of volume {id}, which may be its only data");
    confirm_that(&doing, "delete", yes)?;
    for view in views {
        let UnknownReplica { node, path, .. } = &view.replica;
        let failed = |cause: &str| {
            CliError::conflict(format!(
                "cannot delete the replica on {path} of {node}: {cause}"
            ))
            .hint("run `ashlar replica unknown` to see what is left, and try again")
        };
        let request = view.drop.clone();
        let request = request.ok_or_else(|| failed("its storage daemon does not list it"))?;
        let address = context.metadata.node(node).await?.admin_address;
        let mut daemon = context.metadata.patient_daemon(&address).await?;
        let dropped = daemon.drop_replica(request).await;
        dropped.map_err(|status| failed(status.message()))?;
    }
    let sentence = format!("deleted {count} unknown replica(s) of volume {id}");
    context.output.done(&views, &sentence)
}
