//! `ashlar backup restore`.

use ashlar_backup::Manifest;
use ashlar_backup::image::export_backup;
use ashlar_backup::overwrite::Overwrite;
use ashlar_backup::repository::reader::Contents;
use ashlar_backup::restore::{NewVolume, restore_contents};
use ashlar_platform::input::labels::Labels;
use clap::Args;
use serde::Serialize;

use super::{Bar, RepositoryArgs, describe};
use crate::commands::Context;
use crate::commands::volume::image::destination;
use crate::error::{CliError, Result};
use crate::output::Output;
use crate::signals::termination;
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
    #[arg(long, required_unless_present_any = ["into", "file"])]
    volume: Option<String>,
    /// Overwrite this detached volume (name, ID or NAMESPACE/CLAIM) instead of creating one
    #[arg(long, value_name = "VOLUME", conflicts_with_all = ["volume", "pool", "replicas", "size", "labels"])]
    into: Option<String>,
    /// Write a raw image to this file, unmounted device or NBD URL instead. It needs no cluster
    #[arg(long, value_name = "PATH", conflicts_with_all = ["volume", "into", "pool", "replicas", "size", "labels"])]
    pub(super) file: Option<String>,
    /// Allow --file to write over an existing file, a device or an NBD export
    #[arg(long, requires = "file")]
    overwrite: bool,
    /// Restore what is left of a corrupt backup: lost ranges become zeros and are listed, and the
    /// exit code is then 1
    #[arg(long)]
    salvage: bool,
    /// Reuse the space of the volume's current contents. An interrupted restore then cannot be undone
    #[arg(long, conflicts_with_all = ["volume", "file"])]
    no_undo: bool,
    /// Skip the confirmation prompt of --into
    #[arg(short, long)]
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

#[derive(Serialize)]
struct FileView<'a> {
    backup: String,
    file: &'a str,
    size_bytes: u64,
}

#[derive(Serialize)]
struct LostRange {
    offset: u64,
    length: u64,
}

#[derive(Serialize)]
struct Outcome<T> {
    #[serde(flatten)]
    restored: T,
    lost_ranges: Vec<LostRange>,
}

/// Runs the command with `--file`.
pub(super) async fn to_file(args: &RestoreArgs, file: &str, output: Output) -> Result<()> {
    let (repository, manifest) = args.repository.select(&args.backup, &args.latest).await?;
    let (destination, bar) = (
        destination(file, args.overwrite).await?,
        Bar::new("restore"),
    );
    let contents = Contents::new(&repository, &manifest, &bar).salvage(args.salvage);
    export_backup(&contents, destination, termination()?).await?;
    let lost = contents.lost();
    drop(bar);
    let view = FileView {
        backup: manifest.backup_id.to_string(),
        file,
        size_bytes: manifest.size_bytes,
    };
    let target = format!("{file} ({})", size::format(view.size_bytes));
    report(view, &target, &manifest, &lost, output)
}

/// Runs the command for a volume.
pub async fn run(args: &RestoreArgs, context: &mut Context) -> Result<()> {
    let (repository, manifest) = args.repository.select(&args.backup, &args.latest).await?;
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
            let origin = &manifest.origin;
            let source = match origin.volume_id.as_bytes()[..] == volume.volume_id {
                true => "its backup".to_owned(),
                false => format!(
                    "a backup of another volume, named {:?},",
                    origin.volume_name
                ),
            };
            let doing = format!(
                "overwrites volume {:?} with {source} taken at {}; its data are lost unless a \
                 snapshot contains them",
                volume.name,
                output::time(origin.snapshot_unix_ms)
            );
            crate::commands::confirm_that(&doing, &volume.name, args.yes)?;
            Some(volume)
        }
    };
    let (cluster, bar) = (context.metadata.for_backup(), Bar::new("restore"));
    let cancel = termination()?;
    let contents = Contents::new(&repository, &manifest, &bar).salvage(args.salvage);
    let volume = match &existing {
        None => restore_contents(&cluster, &contents, &new, cancel).await?,
        Some(volume) => {
            let restore = Overwrite::restore(&cluster, &contents, volume).undo(!args.no_undo);
            restore.run(cancel).await?.volume
        }
    };
    let lost = contents.lost();
    drop(bar);
    let view = RestoredView {
        backup: manifest.backup_id.to_string(),
        volume_id: output::id_text(&volume.volume_id),
        volume: volume.name,
        size_bytes: volume.size_bytes,
    };
    let target = format!("volume {} ({})", view.volume, size::format(view.size_bytes));
    report(view, &target, &manifest, &lost, context.output)
}

/// Prints the result, and fails if anything was lost.
fn report(
    restored: impl Serialize,
    target: &str,
    manifest: &Manifest,
    lost: &[std::ops::Range<u64>],
    output: Output,
) -> Result<()> {
    let mut text = format!("restored {target} from {}", describe(manifest));
    let lost_ranges: Vec<_> = lost
        .iter()
        .map(|range| LostRange {
            offset: range.start,
            length: range.end - range.start,
        })
        .collect();
    text.extend(
        lost_ranges
            .iter()
            .map(|range| format!("\nlost: {} bytes at offset {}", range.length, range.offset)),
    );
    let bytes: u64 = lost_ranges.iter().map(|range| range.length).sum();
    output.done(
        &Outcome {
            restored,
            lost_ranges,
        },
        &text,
    )?;
    match bytes {
        0 => Ok(()),
        _ => Err(CliError::error(format!(
            "{} of the backup could not be restored, and read as zeros",
            size::format(bytes)
        ))
        .hint("check the file system or database before you use it")),
    }
}
