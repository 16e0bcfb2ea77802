//! Entry point of `storage-daemon`: global options and subcommand dispatch.

mod discover;
mod serve;
mod tools;

use std::path::PathBuf;
use std::process::ExitCode;

use ashlar_platform::manual;
use ashlar_platform::telemetry::Telemetry;
use clap::{Args, CommandFactory as _, Parser, Subcommand};
use storage_daemon::readiness;

use crate::discover::{Discover, discover_disks};
use crate::serve::Serve;
use crate::tools::{
    Check, Format, Inspect, Probe, Replicas, check_disk, format, inspect_disk, list_replicas,
    probe_disk,
};

/// Serve a node's disks to an Ashlar cluster.
#[derive(Parser)]
#[command(name = "storage-daemon", version)]
struct Cli {
    /// Set the log level, or a filter such as `info,storage_daemon=debug`.
    #[arg(long, global = true, env = "ASHLAR_LOG", default_value = "info")]
    log: String,
    #[command(flatten)]
    telemetry: Telemetry,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Serve disks until SIGTERM or SIGINT.
    Serve(Box<Serve>),
    /// Select disks by paths and patterns, format the blank ones, and write a list for `serve`.
    Discover(Discover),
    /// Exit with 0 once the running daemon serves its disks and its replicas are in sync.
    Ready(Ready),
    /// Format a blank file or device as an Ashlar disk.
    Format(Format),
    /// Show whether a disk is blank, an Ashlar disk or holds other data. Nothing is written.
    Probe(Probe),
    /// Show the on-disk structures of a disk, without a daemon.
    Inspect(Inspect),
    /// Check the consistency of an unserved disk. Exit with 1 if there are problems.
    Check(Check),
    /// List the replicas of an unserved disk for `ashlar metadata recover --replicas FILE`. This
    /// fences the clients of the lost cluster.
    Replicas(Replicas),
}

#[derive(Args)]
struct Ready {
    /// Query this socket, the --ready-socket of `serve`.
    #[arg(long, value_name = "PATH", env = "ASHLAR_READY_SOCKET")]
    socket: PathBuf,
}

fn main() -> ExitCode {
    manual::write_if_requested("ashlar-storage-daemon", Cli::command);
    let cli = Cli::parse();
    let telemetry = cli.telemetry.start("storage-daemon", &cli.log, None);
    let outcome = telemetry
        .map_err(anyhow::Error::from)
        // Kept until the end of the command.
        .and_then(|_telemetry| match cli.command {
            Command::Serve(arguments) => serve::serve(*arguments),
            Command::Discover(arguments) => discover_disks(&arguments),
            Command::Ready(arguments) => readiness::probe(&arguments.socket)
                .map_err(|reason| anyhow::anyhow!("not ready: {reason}")),
            Command::Format(arguments) => format(&arguments),
            Command::Probe(arguments) => probe_disk(&arguments),
            Command::Inspect(arguments) => inspect_disk(&arguments),
            Command::Check(arguments) => check_disk(&arguments),
            Command::Replicas(arguments) => list_replicas(&arguments),
        });
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("storage-daemon: {error:#}");
            ExitCode::FAILURE
        }
    }
}
