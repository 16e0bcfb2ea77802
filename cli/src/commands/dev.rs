//! `ashlar dev`: a development cluster on this machine.

use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use ashlar_platform::input::duration;
use clap::{Args, Subcommand};
use rustix::process::Signal;
use serde::Serialize;

use crate::dev::cluster::{DevCluster, check_space, first_taken, free_ports};
use crate::dev::process::{self, Condition};
use crate::dev::state::{DAEMONS_MAX, DISKS_MAX, MEMBERS_MAX, Name, Spec, State, admin_tls};
use crate::error::{CliError, Context as _, Result};
use crate::output::{Column, Output, cell, health};
use crate::size;

/// Size of a disk unless said otherwise.
const DISK_SIZE_DEFAULT: u64 = 4 << 30;
/// Smallest disk that makes sense.
const DISK_SIZE_MIN: u64 = 64 << 20;

/// Subcommands of `ashlar dev`.
#[derive(Subcommand, Debug)]
pub enum DevCommand {
    /// Create the cluster if needed, start its stopped processes and wait until it is ready
    Up(UpArgs),
    /// Stop all processes of the cluster
    Down {
        /// Also delete the cluster's data
        #[arg(long)]
        purge: bool,
    },
    /// Show the state of each process
    Status,
    /// Print the environment variables for connecting: `eval "$(ashlar dev env)"`
    Env,
    /// Start one process
    Start {
        /// Select the process, such as metadata-1 or daemon-2
        name: Name,
    },
    /// Kill one process with SIGKILL to simulate a crash
    Kill {
        /// Select the process, such as metadata-1 or daemon-2
        name: Name,
    },
    /// Pause one process with SIGSTOP to simulate a hung machine
    Pause {
        /// Select the process, such as metadata-1 or daemon-2
        name: Name,
    },
    /// Resume a paused process
    Resume {
        /// Select the process, such as metadata-1 or daemon-2
        name: Name,
    },
}

/// Arguments of `dev up`. An omitted option keeps the existing cluster's value, or the default.
#[derive(Args, Debug)]
pub struct UpArgs {
    /// Run this many storage daemons [default: 3]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=i64::from(DAEMONS_MAX)))]
    daemons: Option<u32>,
    /// Run this many metadata members: 1, 3 or 5 [default: 3]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=i64::from(MEMBERS_MAX)))]
    members: Option<u32>,
    /// Set the size of each disk [default: 4GiB]
    #[arg(long, value_name = "SIZE", value_parser = size::argument)]
    disk_size: Option<u64>,
    /// Create this many disks per storage daemon [default: 1]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=i64::from(DISKS_MAX)))]
    disks_per_daemon: Option<u32>,
    /// Use consecutive ports starting at this one [default: a free range]
    #[arg(long)]
    base_port: Option<u16>,
    /// Listen on this IP address. Without --tls, it must be unreachable for untrusted users
    /// [default: 127.0.0.1]
    #[arg(long)]
    address: Option<IpAddr>,
    /// Replace a storage daemon's replicas after it has been offline for this long [default: 10m]
    #[arg(long, value_name = "DURATION", value_parser = duration::seconds_at_least::<1>)]
    replace_after: Option<u64>,
    /// Move a replica of a volume with `local` placement to a node that has used the volume for
    /// this long [default: 10m]
    #[arg(long, value_name = "DURATION", value_parser = duration::seconds_at_least::<1>)]
    local_after: Option<u64>,
    /// Scrub each volume at this interval; 0 disables automatic scrubs [default: 7d]
    #[arg(long, value_name = "DURATION", value_parser = duration::seconds)]
    scrub_interval: Option<u64>,
    /// Enable mTLS with generated certificates
    #[arg(long)]
    tls: bool,
    /// Set the lifetime of data connection tickets, at least 10s [default: 1d]
    #[arg(long, value_name = "DURATION", value_parser = duration::seconds_at_least::<10>)]
    ticket_lifetime: Option<u64>,
    /// Write each new disk file in full first, so that it performs like a used disk in benchmarks
    #[arg(long)]
    preallocate: bool,
    /// Create new disk files sparse. A disk then fails if the file system below it fills up
    #[arg(long, conflicts_with = "preallocate")]
    sparse: bool,
    /// Set the size of each new disk's write-ahead log [default: based on the disk size]
    #[arg(long, value_name = "SIZE", value_parser = size::argument)]
    log_size: Option<u64>,
    /// Wait at most this long for the cluster to become ready
    #[arg(long, default_value_t = 30, value_name = "DURATION", value_parser = duration::timeout_seconds)]
    ready_timeout: u64,
}

impl UpArgs {
    fn spec(&self, existing: Option<&Spec>) -> Result<Spec> {
        if let Some(existing) = existing {
            self.check_same(existing)?;
            return Ok(existing.clone());
        }
        let mut spec = Spec {
            members: self.members.unwrap_or(3),
            daemons: self.daemons.unwrap_or(3),
            disks_per_daemon: self.disks_per_daemon.unwrap_or(1),
            disk_size_bytes: self.disk_size.unwrap_or(DISK_SIZE_DEFAULT),
            base_port: self.base_port.unwrap_or(0),
            address: self.address.unwrap_or(Ipv4Addr::LOCALHOST.into()),
            metrics: true,
            tls: self.tls,
            replace_after_seconds: self.replace_after,
            local_after_seconds: self.local_after,
            scrub_interval_seconds: self.scrub_interval,
            ticket_lifetime_seconds: self.ticket_lifetime,
        };
        if spec.members.is_multiple_of(2) {
            return Err(CliError::usage("--members must be 1, 3 or 5"));
        }
        if spec.disk_size_bytes < DISK_SIZE_MIN {
            return Err(CliError::usage(format!(
                "--disk-size must be at least {}",
                size::format(DISK_SIZE_MIN)
            )));
        }
        if self.base_port.is_none() {
            spec.base_port = free_ports(spec.address, spec.port_count())?;
            return Ok(spec);
        }
        let count = u16::try_from(spec.port_count())
            .ok()
            .filter(|count| spec.base_port > 0 && spec.base_port.checked_add(*count).is_some())
            .ok_or_else(|| CliError::usage("--base-port leaves too few ports above it"))?;
        if let Some(port) = first_taken(spec.address, spec.base_port, count) {
            return Err(
                CliError::conflict(format!("port {port} is already in use")).hint(format!(
                    "the cluster needs {count} consecutive ports; omit --base-port to select a \
                     free range"
                )),
            );
        }
        Ok(spec)
    }

    fn check_same(&self, existing: &Spec) -> Result<()> {
        let differs = [
            (
                "--members",
                self.members.is_some_and(|v| v != existing.members),
            ),
            (
                "--daemons",
                self.daemons.is_some_and(|v| v != existing.daemons),
            ),
            (
                "--disks-per-daemon",
                self.disks_per_daemon
                    .is_some_and(|v| v != existing.disks_per_daemon),
            ),
            (
                "--disk-size",
                self.disk_size
                    .is_some_and(|v| v != existing.disk_size_bytes),
            ),
            (
                "--base-port",
                self.base_port.is_some_and(|v| v != existing.base_port),
            ),
            (
                "--replace-after",
                self.replace_after
                    .is_some_and(|v| Some(v) != existing.replace_after_seconds),
            ),
            (
                "--local-after",
                self.local_after
                    .is_some_and(|v| Some(v) != existing.local_after_seconds),
            ),
            (
                "--scrub-interval",
                self.scrub_interval
                    .is_some_and(|v| Some(v) != existing.scrub_interval_seconds),
            ),
            ("--tls", self.tls && !existing.tls),
            (
                "--ticket-lifetime",
                self.ticket_lifetime
                    .is_some_and(|v| Some(v) != existing.ticket_lifetime_seconds),
            ),
            (
                "--address",
                self.address.is_some_and(|v| v != existing.address),
            ),
        ];
        match differs.iter().find(|(_, differs)| *differs) {
            None => Ok(()),
            Some((option, _)) => Err(CliError::conflict(format!(
                "the cluster already exists with a different {option}"
            ))
            .hint(
                "omit the option, delete the cluster (`ashlar dev down --purge`), or \
                         use another --dir",
            )),
        }
    }
}

#[derive(Serialize)]
struct ProcessView {
    name: String,
    condition: Condition,
    /// Of a metadata member; false where none is known.
    leader: bool,
    pid: Option<i32>,
    uptime_seconds: Option<u64>,
    rss_bytes: Option<u64>,
    address: String,
    /// Where /metrics, /healthz and /readyz are answered over HTTP, `IP:PORT`.
    metrics_address: Option<String>,
    log: PathBuf,
}

#[derive(Serialize)]
struct DevView {
    directory: PathBuf,
    /// For `--metadata`.
    metadata: Vec<String>,
    spec: Spec,
    leader_id: u64,
    processes: Vec<ProcessView>,
}

/// Runs a command.
pub async fn run(command: &DevCommand, directory: &Path, output: Output) -> Result<()> {
    match command {
        DevCommand::Up(args) => up(args, directory, output).await,
        DevCommand::Down { purge } => down(directory, *purge, output),
        DevCommand::Env => {
            let state = State::load_existing(directory)?;
            let metadata = state.spec.member_addresses().join(",");
            let tls_dir = state.spec.tls.then(|| admin_tls(directory));
            let tls_dir = tls_dir.map(std::path::absolute).transpose();
            let tls_dir = tls_dir.context(|| "find the certificates".to_owned())?;
            let security = match &tls_dir {
                Some(tls_dir) => {
                    let tls_dir = for_shell(tls_dir);
                    format!("export ASHLAR_TLS_DIR={tls_dir}\nunset ASHLAR_INSECURE")
                }
                None => "export ASHLAR_INSECURE=1\nunset ASHLAR_TLS_DIR".to_owned(),
            };
            let line = format!("export ASHLAR_METADATA={metadata}\n{security}");
            output.done(&EnvView { metadata, tls_dir }, &line)
        }
        DevCommand::Status => status(&DevCluster::open(directory)?, output).await,
        DevCommand::Start { name } => {
            let started = DevCluster::open(directory)?.start(*name)?;
            done(
                *name,
                if started {
                    "started"
                } else {
                    "running already"
                },
                output,
            )
        }
        DevCommand::Kill { name } => {
            DevCluster::open(directory)?.kill(*name)?;
            done(*name, "killed", output)
        }
        DevCommand::Pause { name } => {
            DevCluster::open(directory)?.signal(*name, Signal::STOP)?;
            done(*name, "paused", output)
        }
        DevCommand::Resume { name } => {
            DevCluster::open(directory)?.signal(*name, Signal::CONT)?;
            done(*name, "resumed", output)
        }
    }
}

#[derive(Serialize)]
struct EnvView {
    metadata: String,
    /// For `--tls-dir`; without it programs need `--insecure`.
    tls_dir: Option<PathBuf>,
}

#[derive(Serialize)]
struct DoneView<'a> {
    name: String,
    result: &'a str,
}

/// A path as a word of a shell: in quotes if it would be something else without.
fn for_shell(path: &Path) -> String {
    let text = path.display().to_string();
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_./".contains(c);
    match text.chars().all(is_plain) {
        true => text,
        false => format!("'{}'", text.replace('\'', r"'\''")),
    }
}

fn done(name: Name, result: &str, output: Output) -> Result<()> {
    output.done(
        &DoneView {
            name: name.to_string(),
            result,
        },
        &format!("{name}: {result}"),
    )
}

async fn up(args: &UpArgs, directory: &Path, output: Output) -> Result<()> {
    let mut cluster = DevCluster::open_or_create(directory, |existing| {
        let spec = args.spec(existing)?;
        if !args.sparse {
            check_space(directory, &spec)?;
        }
        Ok(spec)
    })?;
    cluster.preallocate = args.preallocate;
    cluster.sparse = args.sparse;
    cluster.log_bytes = args.log_size;
    let mut started = 0;
    for name in cluster.state.spec.names() {
        if cluster.condition(name) == Condition::Paused {
            cluster.signal(name, Signal::CONT)?;
        }
        started += usize::from(cluster.start(name)?);
    }
    cluster
        .wait_ready(Duration::from_secs(args.ready_timeout))
        .await?;
    status(&cluster, output).await?;
    let option = if directory == Path::new(".ashlar-dev") {
        String::new()
    } else {
        format!(" --dir {}", for_shell(directory))
    };
    let client = process::sibling("nbd-client").unwrap_or_else(|_| "nbd-client".into());
    let client = client.file_name().unwrap_or_default().display();
    output.text(&format!(
        "\nReady ({started} processes started). Next:\n  eval \"$(ashlar{option} dev env)\"\n  ashlar pool create \
         main\n  ashlar volume create first --size 1GiB\n  {client} serve --volume first --socket /tmp/first.sock"
    ))
}

#[derive(Serialize)]
struct DownView<'a> {
    directory: &'a Path,
    killed: Vec<String>,
    purged: bool,
}

fn down(directory: &Path, purge: bool, output: Output) -> Result<()> {
    let cluster = match DevCluster::open(directory) {
        Ok(cluster) => cluster,
        // Nothing to stop is what was asked for.
        Err(e) if e.kind == crate::error::Kind::NotFound => {
            let view = DownView {
                directory,
                killed: Vec::new(),
                purged: purge,
            };
            return output.done(&view, &e.message);
        }
        Err(e) => return Err(e),
    };
    let count = cluster.state.spec.names().len();
    let mut killed = Vec::new();
    if purge {
        cluster.kill_all()?;
        cluster.purge()?;
    } else {
        killed.extend(cluster.stop_all()?.iter().map(ToString::to_string));
    }
    let mut sentence = format!("stopped {count} processes");
    if !killed.is_empty() {
        sentence += &format!(
            " (killed after the shutdown timeout: {})",
            killed.join(", ")
        );
    }
    sentence += if purge {
        " and deleted the data"
    } else {
        "; the data is kept (restart with `ashlar dev up`, or delete it with `ashlar dev down \
         --purge`)"
    };
    output.done(
        &DownView {
            directory,
            killed,
            purged: purge,
        },
        &sentence,
    )
}

async fn status(cluster: &DevCluster, output: Output) -> Result<()> {
    let spec = cluster.state.spec.clone();
    let any_member = spec
        .names()
        .into_iter()
        .any(|n| matches!(n, Name::Metadata(_)) && cluster.condition(n) == Condition::Running);
    let leader = if any_member {
        cluster.leader().await.map_or(0, |c| c.leader_id)
    } else {
        0
    };
    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_millis() as u64;
    let processes = spec
        .names()
        .into_iter()
        .map(|name| {
            let record = cluster.record(name).filter(|r| r.is_alive());
            ProcessView {
                name: name.to_string(),
                condition: cluster.condition(name),
                leader: matches!(name, Name::Metadata(n) if u64::from(n) == leader),
                pid: record.map(|r| r.pid),
                uptime_seconds: record.map(|r| now.saturating_sub(r.started_unix_ms) / 1000),
                rss_bytes: record.and_then(|r| r.rss_bytes()),
                address: match name {
                    Name::Metadata(n) => spec.member_address(n),
                    Name::Daemon(n) => spec.admin_address(n),
                },
                metrics_address: spec.metrics_address(name),
                log: cluster.log(name),
            }
        })
        .collect();
    let view = DevView {
        directory: cluster.directory().to_owned(),
        metadata: spec.member_addresses(),
        spec,
        leader_id: leader,
        processes,
    };
    if output.is_structured() {
        return output.done(&view, "");
    }
    show_table(&view, output)
}

fn show_table(view: &DevView, output: Output) -> Result<()> {
    let header = [
        Column::Left("process"),
        Column::Left("state"),
        Column::Left("role"),
        Column::Right("pid"),
        Column::Right("uptime"),
        Column::Right("memory"),
        Column::Left("address"),
        Column::Left("metrics"),
    ];
    let dash = || "-".to_owned();
    let rows = view
        .processes
        .iter()
        .map(|p| {
            let state = match p.condition {
                Condition::Running => "running",
                Condition::Paused => "paused",
                Condition::Stopped => "stopped",
            };
            vec![
                cell(&p.name),
                health(state, p.condition == Condition::Running),
                cell(if p.leader { "leader" } else { "-" }),
                cell(p.pid.map_or_else(dash, |v| v.to_string())),
                cell(p.uptime_seconds.map_or_else(dash, |v| format!("{v} s"))),
                cell(p.rss_bytes.map_or_else(dash, size::format)),
                cell(&p.address),
                cell(p.metrics_address.as_deref().unwrap_or("-")),
            ]
        })
        .collect();
    output.table(&header, rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shell_reads_a_path_as_it_is() {
        for (path, word) in [
            ("/tmp/ashlar-1/dev_2.d", "/tmp/ashlar-1/dev_2.d"),
            ("/home/a b/$x", "'/home/a b/$x'"),
            ("/it's", r"'/it'\''s'"),
        ] {
            assert_eq!(for_shell(Path::new(path)), word);
        }
    }
}
