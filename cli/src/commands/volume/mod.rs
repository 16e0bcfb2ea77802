//! `ashlar volume`: the subcommand list, and create, resize and delete.

mod clone;
mod explain;
mod handover;
pub(super) mod image;
mod keys;
mod luks;
mod migrate;
mod modify;
mod orphans;
mod publish;
mod pv;
pub(super) mod space;
mod usage;
mod view;

use std::collections::HashMap;

use ashlar_platform::input::labels::Labels;
use ashlar_platform::os::random::request_id;
use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::rpc::metadata::create_volume_request::Source;
use ashlar_proto::weight::Weight;
use clap::{Args, Subcommand};
use serde::Serialize;

pub(super) use self::view::VolumeView;
use super::{Context, SelectorArgs, pool, snapshot};
use crate::error::{CliError, Result};
use crate::progress::{WaitArgs, wait_in_sync};
use crate::volume_state::primary;
use crate::{output, size};

/// Subcommands of `ashlar volume`.
#[derive(Subcommand, Debug)]
pub enum VolumeCommand {
    /// Create a thin-provisioned volume or a clone
    Create(CreateArgs),
    /// Clone a volume, which may be in use. The clone is available immediately
    Clone {
        /// Select the source by name or ID
        volume: String,
        #[command(flatten)]
        clone: CloneArgs,
    },
    /// List volumes
    List {
        /// List only the volumes in this pool
        #[arg(long)]
        pool: Option<String>,
        #[command(flatten)]
        selector: SelectorArgs,
    },
    /// Show a volume with its replicas and snapshots
    Show {
        /// Select the volume by name or ID
        volume: String,
    },
    /// Show why a volume is not healthy, what its operations wait for, and how to end each wait
    Explain {
        /// Select the volume by name or ID. It may be deleted or in the trash
        volume: String,
    },
    /// Expand a volume, which may be in use
    Resize {
        /// Select the volume by name or ID
        volume: String,
        /// Expand to this size, such as 20GiB
        #[arg(value_parser = size::argument)]
        size: u64,
    },
    /// Delete a detached volume, or move it to the trash if its pool has a retention. Its
    /// snapshots, and any data that snapshots or clones reference, are kept
    Delete {
        /// Select the volume by name or ID
        volume: String,
        /// Skip the confirmation prompt
        #[arg(short, long)]
        yes: bool,
    },
    /// Copy a raw image, block device or NBD export into a new volume
    Import(image::ImportArgs),
    /// Copy a volume, which may be in use, to a raw image, block device or NBD export
    Export(image::ExportArgs),
    /// Make a clone independent of its source by copying the shared data in the background
    Flatten(clone::FlattenArgs),
    /// Change the weight, QoS limits, placement or replica count of a volume, which may be in use
    Set(modify::SetArgs),
    /// Change the volume labels that schedules and `volume usage --by` use
    Label(modify::LabelArgs),
    /// Migrate a volume, which may be in use, to another pool
    Migrate(migrate::MigrateArgs),
    /// Print a Kubernetes PersistentVolume manifest for an existing volume
    Pv(pv::ManifestArgs),
    /// List unused volumes that Kubernetes provisioned, and optionally delete them
    Orphans(orphans::OrphansArgs),
    /// List the encryption keys that volumes, snapshots and backups need. Exits with 1 if one is unknown
    Keys(keys::KeysArgs),
    /// Show the unique and shared space of a volume and each of its snapshots
    Space(space::SpaceArgs),
    /// Summarize space usage by pool and label
    Usage(usage::UsageArgs),
    /// Allow clients with a node's certificate to attach a volume. The CSI driver does this
    /// automatically
    Publish(publish::PublishArgs),
    /// Revoke a permanently lost node's access to a volume. A client still attached there is fenced
    /// immediately
    Unpublish(publish::UnpublishArgs),
    /// Force-detach a volume from a dead client, such as a killed `nbd-client serve`
    Detach(publish::DetachArgs),
    /// Make another client the primary of a multi-attach volume, for example during VM live
    /// migration
    HandOver(handover::HandOverArgs),
}

/// Arguments of `volume create`.
#[derive(Args, Debug)]
pub struct CreateArgs {
    /// Name the new volume
    name: String,
    /// Set the size, such as 10GiB [default for a clone: the source's size]
    #[arg(long, value_parser = size::argument, required_unless_present_any = ["from_snapshot", "from_volume"])]
    size: Option<u64>,
    #[command(flatten)]
    source: clone::SourceArgs,
    #[command(flatten)]
    settings: NewVolumeArgs,
}

/// Arguments of `volume clone` and `snapshot clone`, after the source.
#[derive(Args, Debug)]
pub struct CloneArgs {
    /// Name the new volume
    name: String,
    /// Set a larger size, such as 20GiB [default: the source's size]
    #[arg(long, value_parser = size::argument)]
    size: Option<u64>,
    #[command(flatten)]
    settings: NewVolumeArgs,
}

/// The settings of a new volume or clone.
#[derive(Args, Debug)]
struct NewVolumeArgs {
    /// Place the replicas in this pool. A clone starts in its source's pool and migrates in the
    /// background [default: the only pool, or the source's]
    #[arg(long)]
    pool: Option<String>,
    /// Set the replica count [default: the pool's]
    #[arg(long, value_name = "N")]
    replicas: Option<u32>,
    /// Require this many in-sync replicas for writes [default: 2 with 3 or more replicas, otherwise
    /// 1]
    #[arg(long, value_name = "N")]
    min_replicas: Option<u32>,
    /// Stripe the volume across this many replica groups [default: based on size and disk count]
    #[arg(long, value_name = "N")]
    groups: Option<u32>,
    #[command(flatten)]
    limits: modify::LimitArgs,
    /// Set the volume's share of a busy disk, from 1 to 1000 [default: 100]
    #[arg(long, value_name = "N")]
    weight: Option<Weight>,
    /// Place one replica on this node if possible
    #[arg(long, value_name = "NODE")]
    preferred_node: Option<String>,
    /// Set labels, separated by commas (repeatable)
    #[arg(long = "label", visible_alias = "labels", value_name = "NAME=VALUE", value_parser = Labels::parse)]
    labels: Vec<Labels>,
    #[command(flatten)]
    wait: WaitArgs,
}

/// Runs a command.
pub fn run<'a>(command: &'a VolumeCommand, context: &'a mut Context) -> super::Running<'a> {
    match command {
        VolumeCommand::Create(args) => Box::pin(async move {
            let source = args.source.find(context).await?;
            create(&args.name, args.size, source, &args.settings, context).await
        }),
        VolumeCommand::Clone { volume, clone } => Box::pin(async move {
            let source = context.metadata.volume(volume).await?.volume_id;
            clone.run(Source::VolumeId(source), context).await
        }),
        VolumeCommand::List { pool, selector } => {
            Box::pin(view::list(pool.as_deref(), selector, context))
        }
        VolumeCommand::Show { volume } => Box::pin(view::show(volume, context)),
        VolumeCommand::Explain { volume } => Box::pin(explain::run(volume, context)),
        VolumeCommand::Resize { volume, size } => Box::pin(resize(volume, *size, context)),
        VolumeCommand::Delete { volume, yes } => Box::pin(delete(volume, *yes, context)),
        VolumeCommand::Import(args) => Box::pin(image::import(args, context)),
        VolumeCommand::Export(args) => Box::pin(image::export(args, context)),
        VolumeCommand::Flatten(args) => Box::pin(clone::flatten(args, context)),
        VolumeCommand::Set(args) => Box::pin(modify::set(args, context)),
        VolumeCommand::Label(args) => Box::pin(modify::label(args, context)),
        VolumeCommand::Migrate(args) => Box::pin(migrate::migrate(args, context)),
        VolumeCommand::Pv(args) => Box::pin(pv::print(args, context)),
        VolumeCommand::Orphans(args) => Box::pin(orphans::run(args, context)),
        VolumeCommand::Keys(args) => Box::pin(keys::list(args, context)),
        VolumeCommand::Space(args) => Box::pin(space::show(args, context)),
        VolumeCommand::Usage(args) => Box::pin(usage::show(args, context)),
        VolumeCommand::Publish(args) => Box::pin(publish::publish(args, context)),
        VolumeCommand::Unpublish(args) => Box::pin(publish::unpublish(args, context)),
        VolumeCommand::Detach(args) => Box::pin(publish::detach(args, context)),
        VolumeCommand::HandOver(args) => Box::pin(handover::hand_over(args, context)),
    }
}

impl CloneArgs {
    /// Creates the clone.
    pub(super) async fn run(&self, source: Source, context: &mut Context) -> Result<()> {
        create(&self.name, self.size, Some(source), &self.settings, context).await
    }
}

async fn create(
    name: &str,
    size: Option<u64>,
    source: Option<Source>,
    args: &NewVolumeArgs,
    context: &mut Context,
) -> Result<()> {
    let pool = match &args.pool {
        Some(pool) => pool.clone(),
        None if source.is_some() => String::new(),
        None => pool::only_one(context).await?,
    };
    let mut labels: HashMap<String, String> = Labels::collect(&args.labels);
    labels.extend(args.weight.map(Weight::label));
    let request = pb::CreateVolumeRequest {
        request_id: request_id(),
        name: name.to_owned(),
        size_bytes: size.unwrap_or(0),
        pool,
        replicas: args.replicas.unwrap_or(0),
        min_replicas: args.min_replicas.unwrap_or(0),
        groups: args.groups.unwrap_or(0),
        labels,
        preferred_node: args.preferred_node.clone().unwrap_or_default(),
        source,
        limits: args.limits.of_new(),
        must_be_new: true,
        ..pb::CreateVolumeRequest::default()
    };
    let doing = format!("create volume {name:?}");
    let mut volume = context
        .metadata
        .call(&doing, request, async |mut c, q| c.create_volume(q).await)
        .await?;
    if args.wait.wait {
        volume = wait_in_sync(&mut context.metadata, &volume, args.wait).await?;
    }
    let view = VolumeView::new(&volume);
    let sentence = format!(
        "created volume {}: {}, {} replica(s), {} group(s), pool {}",
        volume.name,
        size::format(volume.size_bytes),
        volume.replicas,
        volume.groups.len(),
        volume.pool
    );
    context.output.done(&view, &sentence)
}

async fn resize(name: &str, size_bytes: u64, context: &mut Context) -> Result<()> {
    let volume = context.metadata.volume(name).await?;
    if size_bytes < volume.size_bytes {
        return Err(CliError::conflict(format!(
            "cannot shrink volume {}: its size is {}",
            volume.name,
            size::format(volume.size_bytes)
        ))
        .hint("create a smaller volume and copy the data, for example with nbdcopy"));
    }
    let request = pb::ResizeVolumeRequest {
        request_id: request_id(),
        volume_id: volume.volume_id,
        size_bytes,
    };
    let doing = format!("resize volume {:?}", volume.name);
    let volume = context
        .metadata
        .call(&doing, request, async |mut c, q| c.resize_volume(q).await)
        .await?;
    if let Some(claim) = crate::kubectl::claim_of(&volume.volume_id, &volume.labels) {
        let size = ashlar_platform::input::size::quantity(volume.size_bytes);
        ashlar_platform::terminal::warn(&format!(
            "running pods see the new size only after claim {claim} requests {size}"
        ));
    }
    let view = VolumeView::new(&volume);
    let sentence = format!(
        "resized volume {} to {}",
        volume.name,
        size::format(volume.size_bytes)
    );
    context.output.done(&view, &sentence)
}

#[derive(Serialize)]
struct DeletedView {
    id: String,
    name: String,
    deleted: bool,
    /// They stay until they are deleted, too.
    snapshots: usize,
    /// Volumes that inherit from it: what they need of it stays.
    clones: usize,
    /// Until when the volume can be restored; `None` if it is not in the trash.
    trash_expires_unix_ms: Option<u64>,
}

async fn delete(name: &str, yes: bool, context: &mut Context) -> Result<()> {
    let volume = context.metadata.volume(name).await?;
    // Who reverts it, or restores a backup to it, may be dead.
    if let Some(user) = primary(&volume).filter(|_| volume.reverting.is_none()) {
        return Err(CliError::conflict(format!(
            "cannot delete volume {}: it is in use by {}",
            volume.name, user.client_name
        ))
        .hint(format!(
            "stop that client or detach the volume there; if the client is dead, run `ashlar \
             volume detach {}`",
            volume.name
        )));
    }
    if !volume.publications.is_empty() {
        return Err(CliError::conflict(format!(
            "cannot delete volume {}: it is still published to {}",
            volume.name,
            publish::text(&publish::views(&volume))
        ))
        .hint(
            "stop the workload on that node first (in Kubernetes, the pod); if the node is \
             permanently lost, run `ashlar volume unpublish`",
        ));
    }
    super::confirm("volume", &volume.name, yes)?;
    let (snapshots, clones) = clone::keepers(&volume, context).await?;
    let request = pb::DeleteVolumeRequest {
        request_id: request_id(),
        volume_id: volume.volume_id.clone(),
    };
    let doing = format!("delete volume {:?}", volume.name);
    let deleted = context
        .metadata
        .call(&doing, request, async |mut c, q| c.delete_volume(q).await)
        .await?;
    let view = DeletedView {
        id: output::id_text(&volume.volume_id),
        name: volume.name,
        deleted: true,
        snapshots,
        clones,
        trash_expires_unix_ms: Some(deleted.trash_expires_unix_ms).filter(|ms| *ms > 0),
    };
    let mut sentence = format!("deleted volume {}", view.name);
    if let Some(expires) = view.trash_expires_unix_ms {
        let until = output::time(expires);
        sentence.push_str(&format!("; it stays in the trash until {until}"));
    }
    if view.snapshots > 0 {
        sentence.push_str(&format!(
            "; its {} snapshot(s) are kept (`ashlar snapshot list {}`)",
            view.snapshots, view.id
        ));
    }
    if view.clones > 0 {
        sentence.push_str(&format!("; {}", snapshot::kept_for_clones(view.clones)));
    }
    context.output.done(&view, &sentence)
}
