//! `ashlar snapshot`: point-in-time snapshots of volumes.
//!
//! Invariant: the snapshots that one command creates form a group and share one point in time.

mod diff;
mod revert;

use std::collections::BTreeMap;

use ashlar_platform::input::labels::Labels;
use ashlar_platform::os::random::request_id;
use ashlar_proto::rpc::metadata as pb;
use clap::{Args, Subcommand};
use serde::Serialize;

use super::{Context, SelectorArgs};
use crate::error::{CliError, Result};
use crate::output::{self, Column, cell, health};
use crate::size;

/// Subcommands of `ashlar snapshot`.
#[derive(Subcommand, Debug)]
pub enum SnapshotCommand {
    /// Create a snapshot of a volume, or a crash-consistent group snapshot of several. The volumes
    /// may be in use
    Create(CreateArgs),
    /// List snapshots, oldest first
    List {
        /// List only the snapshots of this volume (name or ID)
        volume: Option<String>,
        /// List only the snapshots in this group
        #[arg(long)]
        group: Option<String>,
        #[command(flatten)]
        selector: SelectorArgs,
    },
    /// Show a snapshot
    Show {
        /// Select the snapshot by name or ID
        snapshot: String,
    },
    /// List the byte ranges of a snapshot that contain data
    Extents {
        /// Select the snapshot by name or ID
        snapshot: String,
    },
    /// List the byte ranges that differ between two snapshots of a volume
    Diff {
        /// Select the older snapshot by name or ID
        base: String,
        /// Select the newer snapshot by name or ID
        snapshot: String,
    },
    /// Create a volume from a snapshot. The clone is available immediately
    Clone {
        /// Select the snapshot by name or ID
        snapshot: String,
        #[command(flatten)]
        clone: Box<super::volume::CloneArgs>,
    },
    /// Revert a detached volume to one of its snapshots
    Revert(revert::RevertArgs),
    /// Revert a volume whose lock was abandoned, as the child of the metadata leader
    #[command(hide = true)]
    EndAbandoned {
        /// Revert to this snapshot
        snapshot: String,
        /// Take over only the lock with this epoch
        #[arg(value_parser = clap::value_parser!(u64).range(1..))]
        lock_epoch: u64,
    },
    /// Delete snapshots. Space is reclaimed in the background; data that clones reference is kept
    Delete(DeleteArgs),
}

/// Arguments of `snapshot create`.
#[derive(Args, Debug)]
pub struct CreateArgs {
    /// Select volumes by name or ID
    #[arg(required = true, value_name = "VOLUME")]
    volumes: Vec<String>,
    /// Name the snapshot. With several volumes, each snapshot is named NAME-VOLUME
    #[arg(long)]
    name: String,
    /// Name the snapshot group [default: NAME for several volumes, no group for one]
    #[arg(long)]
    group: Option<String>,
    /// Set labels, separated by commas (repeatable)
    #[arg(long = "label", visible_alias = "labels", value_name = "NAME=VALUE", value_parser = Labels::parse)]
    labels: Vec<Labels>,
}

/// Arguments of `snapshot delete`.
#[derive(Args, Debug)]
pub struct DeleteArgs {
    /// Select snapshots by name or ID
    #[arg(
        value_name = "SNAPSHOT",
        required_unless_present = "group",
        conflicts_with = "group"
    )]
    snapshots: Vec<String>,
    /// Delete all snapshots in this group
    #[arg(long)]
    group: Option<String>,
    /// Skip the confirmation prompt
    #[arg(short, long)]
    yes: bool,
}

/// A snapshot.
#[derive(Serialize)]
pub struct SnapshotView {
    id: String,
    name: String,
    volume_id: String,
    volume: String,
    /// The volume was deleted; it goes with its last snapshot.
    volume_deleted: bool,
    number: u32,
    size_bytes: u64,
    created_unix_ms: u64,
    /// `pending` (being taken), `ready`, `unavailable` (no usable replica) or `deleting`.
    state: &'static str,
    group_id: Option<String>,
    group: Option<String>,
    labels: BTreeMap<String, String>,
    /// While it is being deleted: replicas that are not done, and what they said is left to look at.
    replicas_left: u32,
    chunks_left: u64,
    /// Volumes that inherit from it.
    clones: u32,
}

impl SnapshotView {
    fn new(snapshot: &pb::Snapshot) -> Self {
        let given = |text: String| (!text.is_empty()).then_some(text);
        Self {
            id: output::id_text(&snapshot.snapshot_id),
            name: snapshot.name.clone(),
            volume_id: output::id_text(&snapshot.volume_id),
            volume: snapshot.volume_name.clone(),
            volume_deleted: snapshot.volume_deleted,
            number: snapshot.number,
            size_bytes: snapshot.size_bytes,
            created_unix_ms: snapshot.created_unix_ms,
            state: match snapshot.state() {
                pb::SnapshotState::Pending | pb::SnapshotState::Unspecified => "pending",
                pb::SnapshotState::Ready if snapshot.unavailable => "unavailable",
                pb::SnapshotState::Ready => "ready",
                pb::SnapshotState::Deleting => "deleting",
            },
            group_id: given(output::id_text(&snapshot.group_id)),
            group: given(snapshot.group_name.clone()),
            labels: snapshot.labels.clone().into_iter().collect(),
            replicas_left: snapshot.replicas_left,
            chunks_left: snapshot.chunks_left,
            clones: snapshot.clones,
        }
    }

    fn volume_text(&self) -> String {
        if self.volume_deleted {
            format!("{} (deleted)", self.volume)
        } else {
            self.volume.clone()
        }
    }

    fn state_text(&self) -> String {
        if self.state == "deleting" {
            format!(
                "deleting, {} chunk(s) remaining on {} replica(s)",
                self.chunks_left, self.replicas_left
            )
        } else {
            self.state.to_owned()
        }
    }

    fn is_well(&self) -> bool {
        !matches!(self.state, "pending" | "unavailable")
    }

    fn group_text(&self) -> &str {
        self.group.as_deref().unwrap_or("-")
    }
}

/// Runs a command.
pub async fn run(command: &SnapshotCommand, context: &mut Context) -> Result<()> {
    match command {
        SnapshotCommand::Create(args) => create(args, context).await,
        SnapshotCommand::List {
            volume,
            group,
            selector,
        } => list(volume.as_deref(), group.as_deref(), selector, context).await,
        SnapshotCommand::Show { snapshot } => show(snapshot, context).await,
        SnapshotCommand::Extents { snapshot } => diff::extents(snapshot, context).await,
        SnapshotCommand::Diff { base, snapshot } => diff::diff(base, snapshot, context).await,
        SnapshotCommand::Clone { snapshot, clone } => {
            let id = context.metadata.snapshot(snapshot).await?.snapshot_id;
            let source = pb::create_volume_request::Source::SnapshotId(id);
            Box::pin(clone.run(source, context)).await
        }
        SnapshotCommand::Revert(args) => revert::run(args, context).await,
        SnapshotCommand::EndAbandoned {
            snapshot,
            lock_epoch,
        } => revert::end_abandoned(snapshot, *lock_epoch, context).await,
        SnapshotCommand::Delete(args) => delete(args, context).await,
    }
}

/// The snapshots of a volume, oldest first.
pub async fn of_volume(volume: &pb::Volume, context: &mut Context) -> Result<Vec<SnapshotView>> {
    let request = pb::ListSnapshotsRequest {
        volume_id: volume.volume_id.clone(),
        ..pb::ListSnapshotsRequest::default()
    };
    let found = context.metadata.snapshots(request).await?;
    Ok(found.iter().map(SnapshotView::new).collect())
}

/// The table of a volume's snapshots under the volume, for people.
pub fn table_of_volume(snapshots: &[SnapshotView], context: &Context) -> Result<()> {
    if snapshots.is_empty() {
        return Ok(());
    }
    let header = [
        Column::Left("snapshot"),
        Column::Right("size"),
        Column::Left("created"),
        Column::Left("state"),
        Column::Left("group"),
    ];
    let row = |s: &SnapshotView| {
        vec![
            cell(&s.name),
            cell(size::format(s.size_bytes)),
            cell(output::time(s.created_unix_ms)),
            health(s.state_text(), s.is_well()),
            cell(s.group_text()),
        ]
    };
    context.output.text("")?;
    context
        .output
        .table(&header, snapshots.iter().map(row).collect())
}

async fn create(args: &CreateArgs, context: &mut Context) -> Result<()> {
    let mut items = Vec::with_capacity(args.volumes.len());
    let several = args.volumes.len() > 1;
    for name in &args.volumes {
        let volume = context.metadata.volume(name).await?;
        items.push(pb::CreateSnapshotItem {
            name: if several {
                format!("{}-{}", args.name, volume.name)
            } else {
                args.name.clone()
            },
            volume_id: volume.volume_id,
            labels: Labels::collect(&args.labels),
        });
    }
    let group = args.group.as_ref().or(several.then_some(&args.name));
    let request = pb::CreateSnapshotsRequest {
        request_id: request_id(),
        items,
        group_name: group.cloned().unwrap_or_default(),
        // An old one of that name would be taken for what is there now.
        must_be_new: true,
        freeze_wait_seconds: 6,
    };
    let doing = format!("create snapshot {:?}", args.name);
    let taken = context
        .metadata
        .call(&doing, request, async |mut c, q| {
            c.create_snapshots(q).await
        })
        .await
        // What to do stands in the refusal; general advice about disks does not fit.
        .map_err(|e| CliError { hint: None, ..e })?;
    let views: Vec<_> = taken.snapshots.iter().map(SnapshotView::new).collect();
    let (names, volumes): (Vec<_>, Vec<_>) = views
        .iter()
        .map(|v| (v.name.as_str(), v.volume.as_str()))
        .unzip();
    let sentence = match views.as_slice() {
        [one] => format!("created snapshot {} of volume {}", one.name, one.volume),
        _ => format!(
            "created snapshots {} of volumes {} at one point in time (group {})",
            names.join(", "),
            volumes.join(", "),
            views.first().map_or("-", SnapshotView::group_text)
        ),
    };
    context.output.done(&views, &sentence)
}

async fn list(
    volume: Option<&str>,
    group: Option<&str>,
    selector: &SelectorArgs,
    context: &mut Context,
) -> Result<()> {
    let mut request = pb::ListSnapshotsRequest::default();
    if let Some(name) = volume {
        request.volume_id = volume_or_deleted(name, context).await?;
    }
    request.group_name = group.unwrap_or_default().to_owned();
    let mut found = context.metadata.snapshots(request).await?;
    found.retain(|snapshot| selector.matches(&snapshot.labels));
    let views: Vec<_> = found.iter().map(SnapshotView::new).collect();
    let header = [
        Column::Left("name"),
        Column::Left("volume"),
        Column::Right("size"),
        Column::Left("created"),
        Column::Left("state"),
        Column::Left("group"),
        Column::Left("id"),
    ];
    context.output.list(&views, &header, |s| {
        vec![
            cell(&s.name),
            cell(s.volume_text()),
            cell(size::format(s.size_bytes)),
            cell(output::time(s.created_unix_ms)),
            health(s.state_text(), s.is_well()),
            cell(s.group_text()),
            cell(&s.id),
        ]
    })
}

/// The id of a volume: one that was deleted is named by its id.
async fn volume_or_deleted(name: &str, context: &mut Context) -> Result<Vec<u8>> {
    match uuid::Uuid::parse_str(name) {
        Ok(id) => Ok(id.into_bytes().to_vec()),
        Err(_) => Ok(context.metadata.volume(name).await?.volume_id),
    }
}

async fn show(name: &str, context: &mut Context) -> Result<()> {
    let view = SnapshotView::new(&context.metadata.snapshot(name).await?);
    let fields = [
        ("Snapshot", view.name.clone()),
        ("ID", view.id.clone()),
        ("Volume", view.volume_text()),
        ("Volume ID", view.volume_id.clone()),
        (
            "Size",
            format!(
                "{} ({} bytes)",
                size::format(view.size_bytes),
                view.size_bytes
            ),
        ),
        ("Created", output::time(view.created_unix_ms)),
        ("State", view.state_text()),
        ("Group", view.group_text().to_owned()),
        ("Number", view.number.to_string()),
        ("Clones", view.clones.to_string()),
        ("Labels", output::labels(&view.labels)),
    ];
    context.output.object(&view, &fields)
}

/// Explains that clones keep the data of a deleted snapshot or volume.
pub fn kept_for_clones(clones: usize) -> String {
    format!(
        "data that {clones} clone(s) reference is kept until they are deleted or flattened \
         (`ashlar volume flatten`)"
    )
}

#[derive(Serialize)]
struct DeletedView {
    id: String,
    name: String,
    deleted: bool,
    /// Volumes that inherit from it: what they need of it stays.
    clones: u32,
}

async fn delete(args: &DeleteArgs, context: &mut Context) -> Result<()> {
    let mut found = Vec::new();
    for name in &args.snapshots {
        found.push(context.metadata.snapshot(name).await?);
    }
    if let Some(group) = &args.group {
        let request = pb::ListSnapshotsRequest {
            group_name: group.clone(),
            ..pb::ListSnapshotsRequest::default()
        };
        found = context.metadata.snapshots(request).await?;
        if found.is_empty() {
            return Err(
                CliError::not_found(format!("snapshot group {group:?} not found"))
                    .hint("list the groups with `ashlar snapshot list`"),
            );
        }
    }
    let names: Vec<_> = found.iter().map(|s| s.name.as_str()).collect();
    let names = names.join(", ");
    match (found.as_slice(), &args.group) {
        ([one], None) => super::confirm("snapshot", &one.name, args.yes)?,
        (_, Some(group)) => {
            let doing = format!("deletes snapshot group {group:?}: {names}");
            super::confirm_that(&doing, group, args.yes)?;
        }
        (several, None) => {
            let doing = format!("deletes {} snapshots: {names}", several.len());
            super::confirm_that(&doing, "yes", args.yes)?;
        }
    }
    let request = pb::DeleteSnapshotsRequest {
        request_id: request_id(),
        snapshot_ids: found.iter().map(|s| s.snapshot_id.clone()).collect(),
    };
    let doing = format!("delete snapshots {names}");
    context
        .metadata
        .call(&doing, request, async |mut c, q| {
            c.delete_snapshots(q).await
        })
        .await?;
    let views: Vec<_> = found
        .iter()
        .map(|s| DeletedView {
            id: output::id_text(&s.snapshot_id),
            name: s.name.clone(),
            deleted: true,
            clones: s.clones,
        })
        .collect();
    let noun = if views.len() == 1 {
        "snapshot"
    } else {
        "snapshots"
    };
    let mut sentence = format!("deleted {noun} {names}; ");
    let clones: usize = views.iter().map(|v| v.clones as usize).sum();
    sentence.push_str(&match clones {
        0 => "space is reclaimed in the background".to_owned(),
        clones => kept_for_clones(clones),
    });
    context.output.done(&views, &sentence)
}
