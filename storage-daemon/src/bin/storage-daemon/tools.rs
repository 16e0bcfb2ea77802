//! The offline subcommands: `format`, `probe`, `inspect`, `check` and `replicas`.

use std::path::PathBuf;

use anyhow::Context as _;
use ashlar_platform::disk::{DiskFile, OpenOptions};
use ashlar_platform::input::size;
use ashlar_platform::terminal;
use ashlar_proto::replica_list;
use clap::{Args, ValueEnum};
use storage_daemon::disk_file::{self, Contents};
use storage_daemon::tools::{self, check, inspect};

#[derive(Args)]
pub(super) struct Format {
    /// Use this file or block device.
    disk: PathBuf,
    /// Create or grow the file to this size, such as 100GiB.
    #[arg(long, value_parser = size::argument)]
    size: Option<u64>,
    /// Format even if the disk is not blank, destroying its data.
    #[arg(long)]
    force: bool,
    /// Set the write-ahead log size: at least 4 MiB, and 8 KiB per replica slot. The default
    /// depends on the disk size.
    #[arg(long, value_parser = size::argument)]
    log_size: Option<u64>,
    /// Reserve this many replica slots. The default depends on the disk size.
    #[arg(long)]
    replicas: Option<u32>,
}

#[derive(Args)]
pub(super) struct Probe {
    /// Use this file or block device.
    disk: PathBuf,
}

#[derive(Args)]
pub(super) struct Inspect {
    /// Use this file or block device.
    disk: PathBuf,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

#[derive(Args)]
pub(super) struct Replicas {
    /// Use this file or block device.
    disk: PathBuf,
    /// Write the list to this file.
    #[arg(long, value_name = "FILE")]
    to: PathBuf,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Output {
    /// Print a summary.
    Text,
    /// Print JSON.
    Json,
}

#[derive(Args)]
pub(super) struct Check {
    /// Use this file or block device.
    disk: PathBuf,
    /// Verify the checksums of all data pages too. This reads all stored data.
    #[arg(long)]
    data: bool,
    /// Select the output format.
    #[arg(short, long, value_enum, default_value = "text")]
    output: Output,
}

pub(super) fn format(arguments: &Format) -> anyhow::Result<()> {
    let request = disk_file::FormatRequest {
        size_bytes: arguments.size,
        force: arguments.force,
        log_bytes: arguments.log_size,
        replica_slots: arguments.replicas,
    };
    let superblock = disk_file::format(&arguments.disk, &request)?;
    let geometry = superblock.geometry;
    terminal::print(&format!(
        "formatted {} as disk {}: {} MiB for data, {} MiB of write-ahead log, up to {} replicas",
        arguments.disk.display(),
        superblock.disk,
        (u64::from(geometry.page_count) * ashlar_proto::ids::PAGE_SIZE as u64) >> 20,
        geometry.log_bytes >> 20,
        geometry.slot_count,
    ))?;
    Ok(())
}

/// Prints `blank`, `foreign` or `ashlar DISK-ID`. It takes no lock, so the disk may be in use.
pub(super) fn probe_disk(arguments: &Probe) -> anyhow::Result<()> {
    let options = OpenOptions {
        direct: true,
        ..OpenOptions::inspect()
    };
    let line = match disk_file::contents(&DiskFile::open(&arguments.disk, options)?)? {
        Contents::Blank => "blank".to_owned(),
        Contents::Foreign => "foreign".to_owned(),
        Contents::Ashlar(superblock) => format!("ashlar {}", superblock.disk),
        Contents::Damaged(error) => anyhow::bail!("unreadable Ashlar superblock: {error}"),
    };
    Ok(terminal::print(&line)?)
}

pub(super) fn inspect_disk(arguments: &Inspect) -> anyhow::Result<()> {
    let report = inspect::inspect(&arguments.disk)?;
    match arguments.json {
        true => terminal::print(&serde_json::to_string_pretty(&report)?)?,
        false => terminal::write(report.to_string().as_bytes())?,
    }
    Ok(())
}

pub(super) fn check_disk(arguments: &Check) -> anyhow::Result<()> {
    let report = check::check(&arguments.disk, arguments.data)?;
    match arguments.output {
        Output::Json => terminal::print(&serde_json::to_string_pretty(&report)?)?,
        Output::Text => terminal::write(report.to_string().as_bytes())?,
    }
    anyhow::ensure!(
        report.sound(),
        "{}: {} problems",
        arguments.disk.display(),
        report.problem_count
    );
    Ok(())
}

pub(super) fn list_replicas(arguments: &Replicas) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let list = runtime.block_on(tools::replica_list::replicas(&arguments.disk))?;
    let to = arguments.to.display();
    std::fs::write(&arguments.to, replica_list::encode(&list))
        .with_context(|| format!("cannot write {to}"))?;
    terminal::print(&format!(
        "{}: {} replicas, listed in {to}; next, run `ashlar metadata recover --from-disks \
         --replicas {to}`",
        arguments.disk.display(),
        list.replicas.len()
    ))?;
    Ok(())
}
