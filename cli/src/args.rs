//! The command-line grammar: global options and the list of subcommands.

use std::path::PathBuf;
use std::time::Duration;

use ashlar_platform::input::duration;
use clap::{CommandFactory as _, FromArgMatches as _, Parser, Subcommand};

use crate::commands;
use crate::output::Format;

/// Manage an Ashlar cluster: replicated block storage on the nodes' local disks
#[derive(Parser, Debug)]
#[command(name = "ashlar", version, propagate_version = true, after_help = EXIT_CODES)]
pub struct Cli {
    /// Connect to these metadata members, separated by commas [default: the development cluster in
    /// --dir]
    #[arg(long, value_name = "HOST:PORT", env = "ASHLAR_METADATA", value_delimiter = ',', global = true, help_heading = GLOBAL)]
    pub metadata: Vec<String>,
    /// Authenticate with ca.crt, tls.crt and tls.key from this directory [default: the development
    /// cluster's admin certificate, if any]
    #[arg(long, value_name = "DIR", env = "ASHLAR_TLS_DIR", global = true, help_heading = GLOBAL)]
    pub tls_dir: Option<PathBuf>,
    /// Select the output format
    #[arg(short, long, value_name = "FORMAT", value_enum, default_value_t = Format::Table, global = true, help_heading = GLOBAL)]
    pub output: Format,
    /// Retry a metadata request for this long, in seconds or with a unit such as 2m
    #[arg(long, value_name = "DURATION", value_parser = duration::timeout_seconds, default_value_t = 10, global = true, help_heading = GLOBAL)]
    pub timeout: u64,
    /// Use the development cluster in this directory
    #[arg(
        long,
        env = "ASHLAR_DEV_DIR",
        default_value = ".ashlar-dev",
        global = true, help_heading = GLOBAL
    )]
    pub dir: PathBuf,
    /// Log to standard error at this level: error, warn, info, debug, or a tracing filter
    // Not ASHLAR_LOG, which configures the daemon of the pod or unit that the CLI runs in.
    #[arg(long, value_name = "LEVEL", env = "ASHLAR_CLI_LOG", default_value = "warn", global = true, help_heading = GLOBAL)]
    pub log: String,
    /// The subcommand to run.
    #[command(subcommand)]
    pub command: Command,
}

/// Top-level subcommands.
#[derive(Subcommand, Debug)]
pub enum Command {
    /// Run a development cluster of real processes on this machine
    #[command(subcommand)]
    Dev(commands::dev::DevCommand),
    /// Show the cluster's health, like `cluster status`
    Status,
    /// List who did what, and what the cluster saw and did
    Events(commands::events::EventsArgs),
    /// Inspect cluster health and manage cluster-wide settings
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// List, cordon, drain and remove nodes
    #[command(subcommand)]
    Node(commands::node::NodeCommand),
    /// Add, label, drain, replace and remove disks
    #[command(subcommand)]
    Disk(commands::disk::DiskCommand),
    /// Manage storage pools
    #[command(subcommand)]
    Pool(commands::pool::PoolCommand),
    /// Manage volumes and clones
    #[command(subcommand)]
    Volume(commands::volume::VolumeCommand),
    /// List, restore and purge deleted volumes
    #[command(subcommand)]
    Trash(commands::trash::TrashCommand),
    /// Manage point-in-time snapshots of volumes
    #[command(subcommand)]
    Snapshot(commands::snapshot::SnapshotCommand),
    /// Back up and restore volumes using S3, NFS or a local directory
    #[command(subcommand)]
    Backup(commands::backup::BackupCommand),
    /// Schedule recurring snapshots or backups, with retention
    #[command(subcommand)]
    Schedule(commands::schedule::ScheduleCommand),
    /// Mirror volumes to a second cluster, and fail over to it
    #[command(subcommand)]
    Mirror(commands::mirror::MirrorCommand),
    /// List, rebuild, move and force-promote replicas
    #[command(subcommand)]
    Replica(commands::replica::ReplicaCommand),
    /// Verify checksums and compare replicas to find and repair latent corruption
    #[command(subcommand)]
    Scrub(commands::scrub::ScrubCommand),
    /// Manage the cluster CA and mTLS certificates
    #[command(subcommand)]
    Certs(commands::certs::CertsCommand),
    /// Back up, restore and recover the cluster metadata
    #[command(subcommand)]
    Metadata(commands::metadata::MetadataCommand),
    /// Show live I/O statistics of the busiest volumes and disks
    Top(commands::top::TopArgs),
    /// Serve the web dashboard on this machine
    Dashboard(commands::dashboard::DashboardArgs),
    /// Collect diagnostics into one archive, with secrets redacted
    SupportBundle(commands::support_bundle::SupportArgs),
    /// Check this machine's kernel, io_uring, modules and disks. Exits with 1 if a check fails
    Doctor(commands::doctor::DoctorArgs),
    /// Show the release of this command, and of the cluster if one is configured
    Version(commands::version::VersionArgs),
    /// Print a shell completion script: `source <(ashlar completions bash)`
    Completions {
        /// Generate the script for this shell
        #[arg(value_enum)]
        shell: clap_complete::Shell,
    },
    /// Execute a binary in a new session, replacing this process
    #[command(name = "exec-detached", hide = true)]
    ExecDetached {
        /// Run this binary with these arguments
        #[arg(trailing_var_arg = true, allow_hyphen_values = true, required = true)]
        command: Vec<String>,
    },
}

/// The complete grammar, in which every `list` is also `ls`, and every `delete` or `remove` is `rm`.
pub fn grammar() -> clap::Command {
    fn with_aliases(command: clap::Command) -> clap::Command {
        let command = match command.get_name() {
            "list" => command.visible_alias("ls"),
            "delete" | "remove" => command.visible_alias("rm"),
            _ => command,
        };
        command.mut_subcommands(with_aliases)
    }
    with_aliases(Cli::command())
}

impl Cli {
    /// Parses the process's arguments, or exits with the help or a usage error.
    pub fn from_environment() -> Self {
        Self::from_arg_matches(&grammar().get_matches()).unwrap_or_else(|error| error.exit())
    }

    /// The overall time for one request.
    pub fn timeout(&self) -> Duration {
        Duration::from_secs(self.timeout.max(1))
    }
}

/// Subcommands of `ashlar cluster`.
#[derive(Subcommand, Debug)]
pub enum ClusterCommand {
    /// Subcommands that need a connection to the cluster.
    #[command(flatten)]
    Connected(commands::cluster::ClusterCommand),
    /// Check whether an upgrade, a rollback or an uninstall is safe
    #[command(subcommand)]
    Preflight(commands::cluster::preflight::PreflightCommand),
}

const GLOBAL: &str = "Global options";
const EXIT_CODES: &str = "Exit codes: 0 success, 1 error, 2 invalid usage, 3 not found, 4 conflict or failed \
     precondition, 5 unavailable or timed out.";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        grammar().debug_assert();
    }

    /// The CLI reference is generated from the help texts.
    #[test]
    fn every_command_and_argument_has_help() {
        fn check(command: &clap::Command) {
            let name = command.get_name();
            assert!(command.get_about().is_some(), "{name}");
            for argument in command.get_arguments() {
                assert!(
                    argument.get_help().is_some(),
                    "{name} {}",
                    argument.get_id()
                );
            }
            command.get_subcommands().for_each(check);
        }
        check(&grammar());
    }
}
