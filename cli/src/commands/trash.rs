//! `ashlar trash`: deleted volumes that can still be restored.

use std::collections::BTreeMap;

use ashlar_platform::os::random::request_id;
use ashlar_proto::rpc::metadata as pb;
use clap::Subcommand;
use serde::Serialize;

use super::volume::VolumeView;
use super::{Context, SelectorArgs};
use crate::error::{CliError, Result};
use crate::kubectl::claim_of;
use crate::output::{self, Column, cell};
use crate::size;

/// Subcommands of `ashlar trash`.
#[derive(Subcommand, Debug)]
pub enum TrashCommand {
    /// List the volumes in the trash, and the space that they use
    List {
        /// List only the volumes in this pool
        #[arg(long)]
        pool: Option<String>,
        #[command(flatten)]
        selector: SelectorArgs,
    },
    /// Restore a volume with its ID, data, labels and settings
    Restore {
        /// Select the volume by name or ID
        volume: String,
        /// Rename the volume [default: its former name]
        #[arg(long)]
        name: Option<String>,
    },
    /// Delete volumes permanently. Their snapshots are kept
    Purge {
        /// Select volumes by name or ID
        #[arg(required = true, value_name = "VOLUME")]
        volumes: Vec<String>,
        /// Skip the confirmation prompt
        #[arg(short, long)]
        yes: bool,
    },
}

#[derive(Serialize)]
struct TrashedView {
    id: String,
    name: String,
    pool: String,
    /// `NAMESPACE/NAME`, if the CSI driver created the volume.
    claim: Option<String>,
    size_bytes: u64,
    used_bytes: u64,
    labels: BTreeMap<String, String>,
    deleted_unix_ms: u64,
    expires_unix_ms: u64,
    /// As of a volume; `unknown` with an older leader.
    health: &'static str,
}

impl TrashedView {
    fn new(volume: pb::TrashedVolume) -> Self {
        Self {
            health: volume.health.unwrap_or_default().status().name(),
            id: output::id_text(&volume.volume_id),
            name: volume.name,
            pool: volume.pool,
            claim: claim_of(&volume.volume_id, &volume.labels),
            size_bytes: volume.size_bytes,
            used_bytes: volume.used_bytes,
            labels: volume.labels.into_iter().collect(),
            deleted_unix_ms: volume.deleted_unix_ms,
            expires_unix_ms: volume.expires_unix_ms,
        }
    }
}

/// Runs a command.
pub async fn run(command: &TrashCommand, context: &mut Context) -> Result<()> {
    match command {
        TrashCommand::List { pool, selector } => list(pool.as_deref(), selector, context).await,
        TrashCommand::Restore { volume, name } => restore(volume, name.as_deref(), context).await,
        TrashCommand::Purge { volumes, yes } => purge(volumes, *yes, context).await,
    }
}

async fn list(pool: Option<&str>, selector: &SelectorArgs, context: &mut Context) -> Result<()> {
    if let Some(pool) = pool {
        context.metadata.pool(pool).await?;
    }
    let mut volumes = all(context).await?;
    volumes.retain(|v| pool.is_none_or(|pool| pool == v.pool) && selector.matches(&v.labels));
    volumes.sort_by_key(|v| v.deleted_unix_ms);
    let views: Vec<TrashedView> = volumes.into_iter().map(TrashedView::new).collect();
    let header = [
        Column::Left("name"),
        Column::Left("claim"),
        Column::Left("pool"),
        Column::Right("size"),
        Column::Right("used"),
        Column::Left("deleted"),
        Column::Left("expires"),
        Column::Left("id"),
        Column::Left("health"),
    ];
    context.output.list(&views, &header, |v| {
        vec![
            cell(&v.name),
            cell(v.claim.as_deref().unwrap_or("-")),
            cell(&v.pool),
            cell(size::format(v.size_bytes)),
            cell(size::format(v.used_bytes)),
            cell(output::time(v.deleted_unix_ms)),
            cell(output::time(v.expires_unix_ms)),
            cell(&v.id),
            output::health(v.health, v.health == "ok"),
        ]
    })
}

async fn restore(volume: &str, name: Option<&str>, context: &mut Context) -> Result<()> {
    let trashed = find(volume, &all(context).await?)?.clone();
    let request = pb::RestoreVolumeRequest {
        request_id: request_id(),
        volume_id: trashed.volume_id,
        name: name.unwrap_or_default().to_owned(),
    };
    let doing = format!("restore volume {:?}", trashed.name);
    let volume = context
        .metadata
        .call(&doing, request, async |mut c, q| c.restore_volume(q).await)
        .await?;
    let mut sentence = format!("restored volume {}", volume.name);
    if let Some(claim) = claim_of(&volume.volume_id, &volume.labels) {
        sentence.push_str(&format!(
            "; to bind it again, apply the output of `ashlar volume pv {} --claim {claim}`",
            volume.name
        ));
    }
    context.output.done(&VolumeView::new(&volume), &sentence)
}

#[derive(Serialize)]
struct PurgedView {
    id: String,
    name: String,
    purged: bool,
}

async fn purge(names: &[String], yes: bool, context: &mut Context) -> Result<()> {
    let trash = all(context).await?;
    let mut found = BTreeMap::new();
    for name in names {
        let trashed = find(name, &trash)?;
        found.insert(&trashed.volume_id, trashed.name.as_str());
    }
    let listed = Vec::from_iter(found.values().copied()).join(", ");
    match found.len() {
        1 => super::confirm("volume", &listed, yes)?,
        count => {
            let doing = format!("deletes {count} volumes and their data: {listed}");
            super::confirm_that(&doing, "yes", yes)?;
        }
    }
    let mut views = Vec::new();
    for (id, name) in found {
        let request = pb::PurgeVolumeRequest {
            request_id: request_id(),
            volume_id: id.clone(),
        };
        let doing = format!("purge volume {name:?}");
        context
            .metadata
            .call(&doing, request, async |mut c, q| c.purge_volume(q).await)
            .await?;
        views.push(PurgedView {
            id: output::id_text(id),
            name: name.to_owned(),
            purged: true,
        });
    }
    let output = &context.output;
    match (names, views.as_slice()) {
        ([_], [one]) => output.done(one, &format!("purged volume {listed}")),
        _ => output.done(&views, &format!("purged volumes {listed}")),
    }
}

/// Finds a volume by id, or by a name that only one volume in the trash has.
fn find<'a>(text: &str, trash: &'a [pb::TrashedVolume]) -> Result<&'a pb::TrashedVolume> {
    let id = uuid::Uuid::parse_str(text).ok();
    let mut volumes = Vec::from_iter(trash);
    volumes.retain(|v| v.name == text || id.is_some_and(|id| v.volume_id == id.as_bytes()));
    match volumes.len() {
        0 => Err(
            CliError::not_found(format!("volume {text:?} is not in the trash"))
                .hint("run `ashlar trash list` to see the volumes there"),
        ),
        1 => Ok(volumes.remove(0)),
        count => Err(
            CliError::conflict(format!("{count} volumes in the trash are named {text}"))
                .hint("select one by the ID that `ashlar trash list` shows"),
        ),
    }
}

pub(super) async fn all(context: &mut Context) -> Result<Vec<pb::TrashedVolume>> {
    let mut volumes: Vec<pb::TrashedVolume> = Vec::new();
    loop {
        let request = pb::ListTrashRequest {
            after_volume_id: volumes
                .last()
                .map(|v| v.volume_id.clone())
                .unwrap_or_default(),
        };
        let page = context
            .metadata
            .call("list the trash", request, async |mut c, q| {
                c.list_trash(q).await
            })
            .await?;
        if page.volumes.is_empty() {
            return Ok(volumes);
        }
        volumes.extend(page.volumes);
    }
}
