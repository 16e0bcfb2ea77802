//! The `discover` subcommand: options and output files.

use std::path::PathBuf;

use anyhow::Context as _;
use ashlar_platform::terminal;
use clap::Args;
use storage_daemon::discover::{Outcome, Selector};
use storage_daemon::unstable;

#[derive(Args)]
pub(super) struct Discover {
    /// Select disks by path or shell pattern. A pattern never selects a partition. May be repeated.
    #[arg(long = "disk", value_name = "PATH")]
    disks: Vec<Selector>,
    /// Exclude the disks that match this path or pattern, and their partitions. May be repeated.
    #[arg(long, value_name = "PATH")]
    exclude: Vec<Selector>,
    /// Also format disks that read as random bytes, as new encrypted cloud disks may. That destroys
    /// data that is encrypted without a header.
    #[arg(long)]
    format_random: bool,
    /// Read the previously served disks from this directory, the --data-dir of `serve`.
    #[arg(long)]
    data_dir: PathBuf,
    /// Write the selected disks to this file, for `serve --disk-list`.
    #[arg(long, value_name = "FILE")]
    disk_list: PathBuf,
    /// Write the skipped disks and the reasons to this file.
    #[arg(long, value_name = "FILE")]
    skipped_log: Option<PathBuf>,
}

pub(super) fn discover_disks(arguments: &Discover) -> anyhow::Result<()> {
    let found = unstable::discover_disks(
        &arguments.disks,
        &arguments.exclude,
        &arguments.data_dir,
        arguments.format_random,
    )?;
    let (mut list, mut skipped) = (String::new(), String::new());
    for (path, outcome) in &found {
        let line = format!("{}: {outcome}\n", path.display());
        terminal::write(line.as_bytes())?;
        if outcome.is_served() {
            list += &format!("{}\n", path.display());
        } else if matches!(outcome, Outcome::Skipped(_)) {
            skipped += &line;
        }
    }
    terminal::print(&format!(
        "{} disks to serve, {} skipped",
        list.lines().count(),
        skipped.lines().count()
    ))?;
    if let Some(log) = &arguments.skipped_log
        && let Err(error) = std::fs::write(log, skipped)
    {
        tracing::warn!(%error, path = %log.display(), "cannot write the log of skipped disks");
    }
    std::fs::write(&arguments.disk_list, list)
        .with_context(|| format!("cannot write {}", arguments.disk_list.display()))
}
