//! `ashlar backup restore`.

use ashlar_backup::restore::{NewVolume, latest, restore};
use ashlar_backup::restore_in_place::restore_in_place;
use ashlar_platform::input::labels::Labels;
use clap::Args;
use serde::Serialize;

use super::{Bar, RepositoryArgs, termination};
use crate::commands::Context;
use crate::error::Result;
use crate::{output, size};

/// Arguments of `backup restore`.
#[derive(Args, Debug)]
pub struct RestoreArgs {
    /// Backup id or id prefix
    #[arg(required_unless_present = "latest", conflicts_with = "latest")]
    backup: Option<String>,
    /// Restore the most recent backup of this volume (its name at backup time, or its id)
    #[arg(long, value_name = "VOLUME")]
    latest: Option<String>,
    /// The repository
    #[command(flatten)]
    repository: RepositoryArgs,
    /// Name of the new volume
    #[arg(long, required_unless_present = "into")]
    volume: Option<String>,
    /// Overwrite this detached volume (name, ID or NAMESPACE/CLAIM) instead of creating one
    #[arg(long, value_name = "VOLUME", conflicts_with_all = ["volume", "pool", "replicas", "size", "labels"])]
    into: Option<String>,
    /// Skip the confirmation prompt of --into
    #[arg(short, long, requires = "into")]
    yes: bool,
    /// Pool of the new volume [default: the original pool, or the only pool]
    #[arg(long)]
    pool: Option<String>,
    /// Number of replicas [default: the pool's]
    #[arg(long)]
    replicas: Option<u32>,
    /// Grow the new volume to this size, such as 20GiB [default: the original size]
    #[arg(long, value_parser = size::argument)]
    size: Option<u64>,
    /// Add or replace a label of the original volume, as NAME=VALUE (repeatable)
    #[arg(long = "label", visible_alias = "labels", value_parser = Labels::parse)]
    labels: Vec<Labels>,
}

#[derive(Serialize)]
struct RestoredView {
    backup: String,
    volume: String,
    volume_id: String,
    size_bytes: u64,
}

/// Runs the command.
pub async fn run(args: &RestoreArgs, context: &mut Context) -> Result<()> {
    let repository = args.repository.open().await?;
    let manifest = match &args.latest {
        Some(volume) => latest(&repository, volume).await?,
        None => {
            repository
                .backup(args.backup.as_deref().unwrap_or_default())
                .await?
        }
    };
    let new = NewVolume {
        name: args.volume.clone().unwrap_or_default(),
        pool: args.pool.clone(),
        replicas: args.replicas,
        size_bytes: args.size,
        labels: Labels::collect(&args.labels),
    };
    let existing = match &args.into {
        None => None,
        Some(name) => {
            let volume = context.metadata.volume(name).await?;
            let doing = format!(
                "overwrites volume {:?} with a backup; its data are lost unless a snapshot \
                 contains them",
                volume.name
            );
            crate::commands::confirm_that(&doing, &volume.name, args.yes)?;
            Some(volume)
        }
    };
    let (cluster, bar) = (context.metadata.for_backup(), Bar::new("restore"));
    let cancel = termination()?;
    let volume = match &existing {
        None => restore(&cluster, &repository, &manifest, &new, &bar, cancel).await?,
        Some(volume) => {
            restore_in_place(&cluster, &repository, &manifest, volume, &bar, cancel).await?
        }
    };
    drop(bar);
    let view = RestoredView {
        backup: manifest.backup_id.to_string(),
        volume_id: output::id_text(&volume.volume_id),
        volume: volume.name,
        size_bytes: volume.size_bytes,
    };
    let sentence = format!(
        "restored volume {} ({}) from the backup of {} taken at {}",
        view.volume,
        size::format(view.size_bytes),
        manifest.origin.volume_name,
        output::time(manifest.origin.snapshot_unix_ms)
    );
    context.output.done(&view, &sentence)
}
