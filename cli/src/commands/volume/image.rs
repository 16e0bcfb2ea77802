//! `ashlar volume import` and `export`. The logic is in `ashlar_backup::image`.

use std::path::Path;

use ashlar_backup::image::{self, Destination, Image, ImportSource};
use ashlar_backup::restore::NewVolume;
use ashlar_platform::input::labels::Labels;
use clap::Args;
use serde::Serialize;

use super::VolumeView;
use crate::commands::backup::Bar;
use crate::commands::{Context, pool};
use crate::error::{CliError, Kind, Result};
use crate::signals::termination;
use crate::size;

/// File name extensions that promise something else than a raw image.
const OTHER_FORMATS: [&str; 12] = [
    "qcow2", "qcow", "qed", "vmdk", "vdi", "vhd", "vhdx", "ova", "gz", "xz", "zst", "bz2",
];

/// Arguments of `volume import`.
#[derive(Args, Debug)]
pub struct ImportArgs {
    /// Name the new volume
    name: String,
    /// Read this file, unmounted device, http(s) URL, nbd://HOST[:PORT]/EXPORT or
    /// nbd+unix:///EXPORT?socket=PATH, or - for standard input. A file may be compressed with gzip,
    /// zstd, xz, lzma or bzip2
    source: String,
    /// Place the replicas in this pool [default: the only pool]
    #[arg(long)]
    pool: Option<String>,
    /// Set the replica count [default: the pool's]
    #[arg(long, value_name = "N")]
    replicas: Option<u32>,
    /// Make the volume larger than the image, such as 20GiB [default: the image's size]
    #[arg(long, value_parser = size::argument)]
    size: Option<u64>,
    /// Set labels, separated by commas (repeatable)
    #[arg(long = "label", visible_alias = "labels", value_name = "NAME=VALUE", value_parser = Labels::parse)]
    labels: Vec<Labels>,
    /// Copy the source as it is, even if it looks like a virtual disk, an archive or a truncated disk
    #[arg(long)]
    raw: bool,
    /// Also read the backing files, data files and extents that the image names. An untrusted image
    /// can name any file or URL
    #[arg(long, conflicts_with = "raw")]
    follow_references: bool,
    /// Fail unless the source, before decompression, has this checksum: a SHA-256 or SHA-512 digest,
    /// or the path or URL of a list such as SHA256SUMS
    #[arg(long, value_name = "DIGEST|LIST")]
    checksum: Option<String>,
}

/// Arguments of `volume export`.
#[derive(Args, Debug)]
pub struct ExportArgs {
    /// Select the volume by name or ID
    volume: String,
    /// Write a raw image to this file, unmounted device or NBD URL
    destination: String,
    /// Export this snapshot of the volume instead of its current data
    #[arg(long)]
    snapshot: Option<String>,
    /// Allow writing over an existing file, a device or an NBD export
    #[arg(long)]
    overwrite: bool,
}

#[derive(Serialize)]
struct ExportedView<'a> {
    volume: String,
    destination: &'a str,
    size_bytes: u64,
    snapshot_unix_ms: u64,
}

/// Runs `volume import`.
pub async fn import(args: &ImportArgs, context: &mut Context) -> Result<()> {
    let mut source = ImportSource::new(&args.source);
    source.raw = args.raw;
    source.follow_references = args.follow_references;
    if let Some(checksum) = &args.checksum {
        let found = ashlar_backup::unstable::find_checksum(checksum, &args.source);
        source.checksum = Some(Box::pin(found).await?);
    }
    // Otherwise the conflict would show only after a download.
    match context.metadata.volume(&args.name).await {
        Ok(volume) if volume.name == args.name => {
            let message = format!("volume {:?} already exists", args.name);
            return Err(CliError::conflict(message)
                .hint("choose another name, or delete it if an import left it incomplete"));
        }
        Err(error) if error.kind == Kind::Unavailable => return Err(error),
        _ => {}
    }
    let pool = match &args.pool {
        Some(pool) => pool.clone(),
        None => pool::only_one(context).await?,
    };
    let new = NewVolume {
        name: args.name.clone(),
        pool: Some(pool),
        replicas: args.replicas,
        size_bytes: args.size,
        labels: Labels::collect(&args.labels),
    };
    let (cluster, bar) = (context.metadata.for_backup(), Bar::new("import"));
    let volume = image::import_from(&cluster, &source, &new, &bar, termination()?).await?;
    drop(bar);
    let sentence = format!(
        "imported volume {}: {}",
        volume.name,
        size::format(volume.size_bytes)
    );
    context.output.done(&VolumeView::new(&volume), &sentence)
}

/// Runs `volume export`.
pub async fn export(args: &ExportArgs, context: &mut Context) -> Result<()> {
    let volume = context.metadata.volume(&args.volume).await?;
    let snapshot = match &args.snapshot {
        Some(name) => Some(context.metadata.snapshot(name).await?),
        None => None,
    };
    if let Some(other) = snapshot
        .as_ref()
        .filter(|s| s.volume_id != volume.volume_id)
    {
        return Err(CliError::usage(format!(
            "snapshot {} belongs to volume {}",
            other.name, other.volume_name
        )));
    }
    let destination = destination(&args.destination, args.overwrite).await?;
    let (cluster, bar) = (context.metadata.for_backup(), Bar::new("export"));
    let cancel = termination()?;
    let snapshot = match snapshot {
        Some(snapshot) => {
            image::export(&cluster, &snapshot, destination, &bar, cancel).await?;
            snapshot
        }
        None => {
            image::export_volume(&cluster, &volume.volume_id, destination, &bar, cancel).await?
        }
    };
    drop(bar);
    let view = ExportedView {
        volume: volume.name,
        destination: &args.destination,
        size_bytes: snapshot.size_bytes,
        snapshot_unix_ms: snapshot.created_unix_ms,
    };
    let size = size::format(view.size_bytes);
    let sentence = format!(
        "exported volume {} ({size}) to {} as a raw image",
        view.volume, view.destination
    );
    context.output.done(&view, &sentence)
}

pub(in crate::commands) async fn destination(
    location: &str,
    overwrite: bool,
) -> Result<Destination> {
    if location == "-" {
        return Err(CliError::usage(
            "cannot export to standard output; name a file",
        ));
    }
    let extension = Path::new(location).extension().unwrap_or_default();
    let is_misnamed = (OTHER_FORMATS.iter()).any(|other| extension.eq_ignore_ascii_case(other));
    if is_misnamed {
        let warning = format!("{location} will hold a raw image, whatever its name says");
        ashlar_platform::terminal::warn(&warning);
    }
    // A mistyped device name must not become a file in /dev.
    let is_device = location.starts_with("/dev/") && !location.starts_with("/dev/shm/");
    if !location.contains("://") && !is_device && Path::new(location).symlink_metadata().is_err() {
        return Ok(Destination::NewFile(location.into()));
    }
    if !overwrite {
        return Err(
            CliError::conflict(format!("the image would overwrite {location}"))
                .hint("add --overwrite to allow that"),
        );
    }
    let image = Image::open(location, true).await?;
    match image.check_raw().await {
        Ok(()) => {}
        Err(other) if is_misnamed => {
            return Err(
                CliError::conflict(format!("cannot overwrite {location}: {other}"))
                    .hint("write a new file, and convert it with `qemu-img convert`"),
            );
        }
        // It may be an earlier export of a volume that holds such an image.
        Err(other) => {
            ashlar_platform::terminal::warn(&format!("{location} becomes a raw image: {other}"));
        }
    }
    Ok(Destination::Existing(image))
}
