//! `ashlar backup create`.

use std::io::Write as _;
use std::time::Duration;

use ashlar_backup::create::{Backup, Base, Options, Subject};
use ashlar_backup::repository::FORMAT;
use ashlar_backup::{Compression, activity};
use clap::Args;
use serde::Serialize;

use super::{BackupView, Bar, RepositoryArgs};
use crate::commands::Context;
use crate::error::{CliError, Result};
use crate::size;

const PULSE_INTERVAL: Duration = Duration::from_secs(60);

/// Arguments of `backup create`.
#[derive(Args, Debug)]
pub struct CreateArgs {
    /// Back up this existing snapshot (name or id)
    #[arg(long, required_unless_present = "volumes", conflicts_with = "volumes")]
    snapshot: Option<String>,
    /// Snapshot and back up this volume (name or id), keeping the snapshot as the next base. Repeat
    /// to back up several volumes at one point in time
    #[arg(long = "volume", value_name = "VOLUME")]
    volumes: Vec<String>,
    /// The repository, which is created if necessary
    #[command(flatten)]
    repository: RepositoryArgs,
    /// Fail instead of creating a missing repository, for example on an unmounted file system
    #[arg(long)]
    no_create: bool,
    /// Give a new repository this format. Releases before 0.3.0 read only format 1
    #[arg(long, value_name = "N", default_value_t = FORMAT, value_parser = clap::value_parser!(u32).range(1..=FORMAT as i64))]
    repository_format: u32,
    /// Reuse unchanged data from this backup: an id, `none` (read everything), or `auto` (the
    /// newest backup of the volume whose snapshot still exists)
    #[arg(long, default_value = "auto")]
    base: String,
    /// Compress new objects with this algorithm
    #[arg(long, value_enum, default_value_t)]
    compression: Compression,
    /// Record this schedule name in the backup
    #[arg(long)]
    schedule: Option<String>,
    /// Keep only this many backups of the volume with the same --schedule
    #[arg(long, requires = "schedule", value_parser = clap::value_parser!(u32).range(1..))]
    keep: Option<u32>,
    /// Print a line for each minute with progress
    #[arg(long, hide = true)]
    pulse: bool,
}

#[derive(Serialize)]
struct CreatedView {
    #[serde(flatten)]
    backup: BackupView,
    /// The repository had this snapshot already.
    existed: bool,
}

impl CreatedView {
    fn sentence(&self) -> String {
        let backup = &self.backup;
        if self.existed {
            return format!(
                "snapshot {} is already backed up: backup {}",
                backup.snapshot, backup.id
            );
        }
        format!(
            "backup {} of volume {}: {}, {} read of {}, {} sent",
            backup.id,
            backup.volume,
            backup.kind,
            size::format(backup.read_bytes),
            size::format(backup.size_bytes),
            size::format(backup.sent_bytes)
        )
    }
}

/// Runs the command.
pub async fn run(args: &CreateArgs, context: &mut Context) -> Result<()> {
    let base = match args.base.as_str() {
        "auto" => Base::Auto,
        "none" => Base::None,
        _ if args.volumes.len() > 1 => {
            return Err(CliError::usage(
                "with several volumes, --base must be `auto` or `none`",
            ));
        }
        id => Base::Backup(id.to_owned()),
    };
    if args.pulse {
        tokio::spawn(pulse());
    }
    let repository = match args.no_create {
        true => args.repository.open().await?,
        false => {
            args.repository
                .location()
                .open_or_create_as(args.repository_format)
                .await?
        }
    };
    let metadata = &mut context.metadata;
    let subject = match &args.snapshot {
        Some(name) => Subject::Snapshot(Box::new(metadata.snapshot(name).await?)),
        None => {
            let mut ids = Vec::new();
            for volume in &args.volumes {
                ids.push(metadata.volume(volume).await?.volume_id);
            }
            Subject::Volumes(ids)
        }
    };
    let bar = Bar::new("backup");
    let backup = Backup {
        cluster: &metadata.for_backup(),
        repository: &repository,
        options: Options {
            base,
            compression: args.compression,
            schedule: args.schedule.clone(),
            keep: args.keep,
        },
        progress: &bar,
    };
    let report = backup.run(subject).await?;
    drop(bar);
    let views = report.created.iter().map(|created| CreatedView {
        backup: BackupView::new(&created.manifest),
        existed: created.existed,
    });
    match views.collect::<Vec<_>>().as_slice() {
        [] => {}
        [one] if args.volumes.len() <= 1 => context.output.done(one, &one.sentence())?,
        several => {
            let sentences: Vec<_> = several.iter().map(CreatedView::sentence).collect();
            context.output.done(&several, &sentences.join("\n"))?;
        }
    }
    Ok(report.result?)
}

/// Reports progress to an older metadata leader, which runs this command for its schedules.
async fn pulse() {
    loop {
        let before = activity::parts();
        tokio::time::sleep(PULSE_INTERVAL).await;
        if activity::parts() != before {
            // A closed pipe must not fail the backup.
            let _ = writeln!(std::io::stdout(), "{} parts done", activity::parts());
        }
    }
}
