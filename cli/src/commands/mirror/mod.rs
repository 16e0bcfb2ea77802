//! `ashlar mirror`: asynchronous replication to a second cluster.

mod drill;
mod roles;
pub mod worker;

use std::time::Duration;

use ashlar_platform::input::size::rate_argument;
use ashlar_platform::os::random::request_id;
use ashlar_proto::rpc::metadata as pb;
use clap::{Args, Subcommand};
use metadata_raft::dashboard::view::Mirror as MirrorView;
use serde::Serialize;

use super::Context;
use crate::error::Result;
use crate::output::{self, Column, cell};
use crate::size;

/// Subcommands of `ashlar mirror`.
#[derive(Subcommand, Debug)]
pub enum MirrorCommand {
    /// Mirror volumes to the peer cluster, or change a mirror's settings
    Enable(EnableArgs),
    /// Show the role, state and lag of one mirror, or of all
    #[command(visible_alias = "list")]
    Status {
        /// Select the mirror [default: all]
        name: Option<String>,
    },
    /// Make this cluster the primary
    Promote {
        #[command(flatten)]
        target: roles::Target,
        /// Do not wait for the peer's demotion. Writes since the last point are lost
        #[arg(long)]
        force: bool,
    },
    /// Make this cluster the standby. The volumes must not be in use
    Demote(roles::Target),
    /// End a split brain: discard this standby's changes, and follow the peer again
    Resync {
        #[command(flatten)]
        target: roles::Target,
        /// Skip the confirmation prompt
        #[arg(short, long)]
        yes: bool,
    },
    /// Clone the newest point into new volumes, while mirroring continues
    Drill(drill::DrillArgs),
    /// Remove a mirror from this cluster. The peer keeps its side
    Disable {
        /// Select the mirror
        name: String,
        /// Also delete the volumes of a standby, bypassing the trash
        #[arg(long)]
        delete_volumes: bool,
        /// Skip the confirmation prompt
        #[arg(short, long)]
        yes: bool,
    },
    /// Run this cluster's mirror worker
    Worker(worker::WorkerArgs),
}

/// Arguments of `mirror enable`.
#[derive(Args, Debug)]
pub struct EnableArgs {
    /// Name the mirror. Without --volume, a new mirror has the volume of this name
    name: String,
    /// Include this volume, by name or ID (repeatable). All are replicated as of one point in time
    #[arg(long = "volume", value_name = "VOLUME")]
    volumes: Vec<String>,
    /// Take a point this often, such as 30s or 1h [default for a new mirror: 5m]
    #[arg(long, value_name = "DURATION", value_parser = ashlar_platform::unstable::period::<1, 60>)]
    interval: Option<u64>,
    /// Limit the compressed data on the link, such as 50MiB/s; 0 removes the limit
    #[arg(long, value_name = "RATE", value_parser = rate)]
    rate_limit: Option<u64>,
}

fn rate(text: &str) -> std::result::Result<u64, String> {
    if text.trim() == "0" {
        Ok(0)
    } else {
        rate_argument(text)
    }
}

/// Runs a command.
pub async fn run(command: &MirrorCommand, context: &mut Context) -> Result<()> {
    match command {
        MirrorCommand::Enable(args) => enable(args, context).await,
        MirrorCommand::Status { name: None } => list(context).await,
        MirrorCommand::Status { name: Some(name) } => show(name, context).await,
        MirrorCommand::Promote { target, force } => roles::promote(target, *force, context).await,
        MirrorCommand::Demote(target) => roles::demote(target, context).await,
        MirrorCommand::Resync { target, yes } => roles::resync(target, *yes, context).await,
        MirrorCommand::Drill(args) => drill::run(args, context).await,
        MirrorCommand::Disable {
            name,
            delete_volumes,
            yes,
        } => disable(name, *delete_volumes, *yes, context).await,
        MirrorCommand::Worker(args) => Box::pin(worker::run(args, context)).await,
    }
}

async fn find(name: &str, context: &Context) -> Result<pb::Mirror> {
    Ok(context.metadata.for_backup().mirror(name).await?)
}

async fn enable(args: &EnableArgs, context: &mut Context) -> Result<()> {
    let mut names = args.volumes.clone();
    if names.is_empty() {
        let mirrors = context.metadata.for_backup().mirrors("").await?;
        if !mirrors.iter().any(|m| m.name == args.name) {
            names.push(args.name.clone());
        }
    }
    let mut volume_ids = Vec::new();
    for name in &names {
        volume_ids.push(context.metadata.volume(name).await?.volume_id);
    }
    let request = pb::EnableMirrorRequest {
        request_id: request_id(),
        name: args.name.clone(),
        volume_ids,
        interval_seconds: args.interval,
        bytes_per_second: args.rate_limit,
    };
    let doing = format!("enable mirror {:?}", args.name);
    let mirror = context
        .metadata
        .call(&doing, request, async |mut c, q| c.enable_mirror(q).await)
        .await?;
    let view = MirrorView::from(&mirror);
    let mut sentence = format!(
        "mirroring {} every {}",
        view.volumes.join(", "),
        span(view.interval_seconds)
    );
    if let Some(problem) = &view.problem {
        sentence.push_str(&format!(", but {problem}"));
    }
    context.output.done(&view, &sentence)
}

#[derive(Serialize)]
struct DisabledView<'a> {
    name: &'a str,
    volumes_deleted: bool,
}

async fn disable(name: &str, delete_volumes: bool, yes: bool, context: &mut Context) -> Result<()> {
    let mirror = find(name, context).await?;
    if delete_volumes {
        super::confirm_that(
            &format!("deletes the volumes of mirror {name:?}"),
            name,
            yes,
        )?;
    }
    let request = pb::DisableMirrorRequest {
        request_id: request_id(),
        name: name.to_owned(),
        delete_volumes,
    };
    let doing = format!("disable mirror {name:?}");
    context
        .metadata
        .call(&doing, request, async |mut c, q| c.disable_mirror(q).await)
        .await?;
    let mut sentence = format!("disabled mirror {name}");
    if mirror.peer.is_some() {
        sentence.push_str("; the peer keeps its side until it is disabled there");
    }
    context.output.done(
        &DisabledView {
            name,
            volumes_deleted: delete_volumes,
        },
        &sentence,
    )
}

fn span(seconds: u64) -> String {
    humantime::format_duration(Duration::from_secs(seconds)).to_string()
}

async fn list(context: &Context) -> Result<()> {
    let mirrors = context.metadata.for_backup().mirrors("").await?;
    let views: Vec<_> = mirrors.iter().map(MirrorView::from).collect();
    let header = [
        Column::Left("name"),
        Column::Left("role"),
        Column::Left("state"),
        Column::Right("volumes"),
        Column::Right("interval"),
        Column::Right("lag"),
        Column::Left("problem"),
    ];
    context.output.list(&views, &header, |m| {
        vec![
            cell(&m.name),
            cell(&m.role),
            output::health(&m.state, m.state == "mirroring"),
            cell(m.volumes.len()),
            cell(span(m.interval_seconds)),
            cell(span(m.lag_ms / 1000)),
            cell(m.problem.as_deref().unwrap_or("-")),
        ]
    })
}

async fn show(name: &str, context: &Context) -> Result<()> {
    let view = MirrorView::from(&find(name, context).await?);
    let or_dash = |text: Option<String>| text.unwrap_or_else(|| "-".to_owned());
    let last = view.last_transfer_bytes.zip(view.last_transfer_ms);
    let fields = [
        ("Name", view.name.clone()),
        ("Volumes", view.volumes.join(", ")),
        ("Role", view.role.clone()),
        ("Peer", or_dash(view.peer_role.clone())),
        ("State", view.state.clone()),
        ("Interval", span(view.interval_seconds)),
        (
            "Rate limit",
            or_dash(
                view.bytes_per_second
                    .map(|rate| format!("{}/s", size::format(rate))),
            ),
        ),
        ("Lag", span(view.lag_ms / 1000)),
        (
            "Newest point here",
            or_dash(view.recovery_point_unix_ms.map(output::time)),
        ),
        (
            "Newest point in both",
            or_dash(view.synced_unix_ms.map(output::time)),
        ),
        (
            "Receiving",
            or_dash(
                view.transfer_bytes
                    .map(|bytes| format!("{} so far", size::format(bytes))),
            ),
        ),
        (
            "Last transfer",
            or_dash(last.map(|(bytes, ms)| {
                format!("{} in {}", size::format(bytes), span(ms.div_ceil(1000)))
            })),
        ),
        ("Problem", or_dash(view.problem.clone())),
    ];
    context.output.object(&view, &fields)
}
