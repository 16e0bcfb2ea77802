//! The command-line grammar: global options and the list of subcommands.

use std::path::PathBuf;
use std::time::Duration;

use ashlar_platform::input::duration;
use clap::{CommandFactory as _, FromArgMatches as _, Parser, Subcommand};

use crate::output::Format;
use crate::{commands, examples};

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

/// Other names of commands. A row has a command's path, or its name in any group; the synonym that
/// the help lists; and further ones. A sibling's name takes precedence.
const SYNONYMS: [(&str, &str, &[&str]); 15] = [
    ("list", "ls", &[]),
    ("delete", "rm", &["remove", "destroy"]),
    ("remove", "rm", &["delete"]),
    ("show", "get", &["describe", "inspect", "info"]),
    ("update", "set", &["edit", "modify"]),
    ("volume set", "update", &["edit", "modify"]),
    ("volume resize", "expand", &["grow", "extend"]),
    ("volume clone", "copy", &["fork"]),
    ("snapshot create", "take", &[]),
    // `kubectl ashlar` must know these too, because a revert runs in the backup pod.
    ("snapshot revert", "rollback", &["restore"]),
    ("trash restore", "undelete", &["recover"]),
    ("schedule pause", "suspend", &[]),
    ("schedule resume", "unpause", &[]),
    ("node drain", "evacuate", &[]),
    ("scrub stop", "cancel", &[]),
];

/// The complete grammar, with synonyms and examples.
pub fn grammar() -> clap::Command {
    complete(Cli::command(), "")
}

/// Completes the subcommands of `parent`. Its `path` is empty, or ends with a space.
fn complete(parent: clap::Command, path: &str) -> clap::Command {
    let siblings = parent.get_subcommands();
    let names = siblings.flat_map(|command| command.get_name_and_visible_aliases());
    let taken: Vec<String> = names.map(str::to_owned).collect();
    let is_free = |alias: &&str| !taken.iter().any(|name| name == alias);
    parent.mut_subcommands(|mut command| {
        let name = command.get_name().to_owned();
        let path = format!("{path}{name}");
        if let Some((_, listed, others)) =
            SYNONYMS.iter().find(|row| row.0 == name || row.0 == path)
        {
            command = command
                .visible_aliases([*listed].into_iter().filter(is_free))
                .aliases(others.iter().copied().filter(is_free));
        }
        if let Some(examples) = examples::of(&path) {
            command = command.after_help(examples);
        }
        complete(command, &format!("{path} "))
    })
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
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        grammar().debug_assert();
    }

    #[test]
    fn every_synonym_selects_its_command() {
        let grammar = grammar();
        for (path, listed, others) in SYNONYMS {
            let (group, name) = path.rsplit_once(' ').unwrap_or(("", path));
            let groups = grammar
                .get_subcommands()
                .filter(|g| group.is_empty() || g.get_name() == group);
            let groups: Vec<_> = groups
                .filter(|g| g.get_subcommands().any(|c| c.get_name() == name))
                .collect();
            assert!(!groups.is_empty(), "{path}");
            for group in groups {
                for synonym in others.iter().chain([&listed]) {
                    let found = group.find_subcommand(synonym).unwrap().get_name();
                    assert!(found == name || found == *synonym, "{path}: {synonym}");
                }
            }
        }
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
