//! A member of the metadata cluster.

mod startup;
mod succession;

use std::net::SocketAddr;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use ashlar_platform::grpc::Security;
use ashlar_platform::input::duration;
use ashlar_platform::manual;
use ashlar_platform::observe::Observer;
use ashlar_platform::telemetry::{Started, Telemetry};
use clap::{CommandFactory as _, Parser};
use metadata_raft::raft::config::Tuning;
use metadata_raft::server::{BackupOptions, Options, StartError, TicketTimes};
use metadata_raft::unstable::start_member;
use metadata_raft::{audit_log, metrics};
use tokio::signal::unix::{SignalKind, signal};
use tracing_subscriber::{Layer as _, Registry};

use crate::startup::Membership;
use crate::succession::Succession;

/// At the end, time for threads that still write a snapshot or wait for a name server. What is cut off is as after a
/// crash.
const THREADS_LIMIT: Duration = Duration::from_secs(2);

/// Run a member of Ashlar's metadata cluster, a Raft group of 1, 3 or 5 members.
#[derive(Parser, Debug)]
#[command(name = "metadata-raft", version)]
struct Arguments {
    /// Unique member id. Never reuse an id with an empty data directory.
    #[arg(long)]
    id: u64,
    /// Address to listen on.
    #[arg(long, default_value = "127.0.0.1:7101")]
    listen: SocketAddr,
    /// Address by which other members reach this one, if it differs from --listen.
    #[arg(long)]
    advertise: Option<String>,
    /// Directory for the Raft log and snapshots.
    #[arg(long)]
    data: PathBuf,
    /// The initial members of a new cluster, the same list for each: 1=HOST:PORT,2=HOST:PORT,...
    #[arg(long, value_delimiter = ',', value_parser = member, conflicts_with = "join")]
    bootstrap: Vec<(u64, String)>,
    /// Members of an existing cluster to join: HOST:PORT,...
    #[arg(long, value_delimiter = ',')]
    join: Vec<String>,
    /// Addresses of all members, HOST:PORT,..., so that all can share one command line: a member
    /// whose id is not in --bootstrap joins them.
    #[arg(
        long,
        value_delimiter = ',',
        requires = "bootstrap",
        conflicts_with = "join"
    )]
    peers: Vec<String>,
    /// If --id is OLD, whose data were lost, join as member NEW with the directory DATA-NEW. May be
    /// repeated.
    #[arg(long, value_name = "OLD=NEW", value_parser = startup::parse_new_id, requires = "peers")]
    new_id: Vec<(u64, u64)>,
    /// If this member's data are lost or outdated, join under a new id (103, 203, ... for --id 3)
    /// with the directory DATA-ID, and remove the old id. This needs a quorum of the other members.
    #[arg(long, requires = "peers")]
    replace_lost: bool,
    /// Replace a node's replicas after it has been offline for this long. Its clients are evicted
    /// after the same time, so that storage daemons can rebuild their volumes.
    #[arg(long, value_name = "DURATION", default_value_t = 600, value_parser = duration::seconds_at_least::<1>)]
    replace_after: u64,
    /// Move a replica of a volume with placement `local` to its client's node after it has been
    /// attached there for this long.
    #[arg(long, value_name = "DURATION", default_value_t = 600, value_parser = duration::seconds_at_least::<1>)]
    local_after: u64,
    /// Deregister a node without disks, attachments or publications after it has been offline for
    /// this long. 0: only by `ashlar node remove`.
    #[arg(long, value_name = "DURATION", default_value_t = 24 * 3600, value_parser = ashlar_platform::unstable::period::<0, 400>)]
    forget_after: u64,
    /// Scrub (read and compare all data of) each volume at this interval. 0: only on request.
    #[arg(long, value_name = "DURATION", default_value_t = 7 * 24 * 3600, value_parser = ashlar_platform::unstable::period::<0, 400>)]
    scrub_interval: u64,
    /// Lifetime of tickets for data connections. During a metadata outage, clients can connect to
    /// disks for most of this time. Use the same value on all members.
    #[arg(long, value_name = "DURATION", default_value_t = 24 * 3600, value_parser = duration::seconds_at_least::<10>)]
    ticket_lifetime: u64,
    /// Rotate the ticket signing key at this interval. 0: only by `ashlar cluster
    /// rotate-ticket-key`.
    #[arg(long, value_name = "DURATION", default_value_t = 30 * 24 * 3600, value_parser = ashlar_platform::unstable::period::<0, 400>)]
    ticket_key_rotation: u64,
    /// Start a replacement for a lost cluster, which waits for `ashlar metadata recover` or `ashlar
    /// metadata restore`. Set it on all members. It has no effect on a cluster in use.
    #[arg(long, env = "ASHLAR_METADATA_RECOVER", value_parser = ashlar_platform::boolean::parse)]
    recover: bool,
    /// Keep the feature level after an upgrade until `ashlar cluster finalize`, so that a rollback
    /// stays possible. Set it on every member. Prefer the variable, which releases before
    /// 0.5.0 ignore.
    #[arg(long, env = "ASHLAR_HOLD_FEATURE_LEVEL", value_parser = ashlar_platform::boolean::parse)]
    hold_feature_level: bool,
    /// Write periodic metadata backups to this directory, preferably on another machine's disks.
    #[arg(long, value_name = "DIR")]
    backup_dir: Option<PathBuf>,
    /// Interval between metadata backups. Unchanged metadata is not written again.
    #[arg(long, value_name = "DURATION", default_value_t = 3600, value_parser = duration::seconds_at_least::<1>)]
    backup_interval: u64,
    /// Number of metadata backups to keep.
    #[arg(long, value_name = "N", default_value_t = 48, value_parser = clap::value_parser!(u32).range(1..))]
    backup_keep: u32,
    /// Choose where scheduled volume backups run. Use the same value on all members
    #[arg(
        long,
        value_name = "MODE",
        env = "ASHLAR_BACKUP_WORKER",
        default_value = "local"
    )]
    backup_worker: BackupWorker,
    /// Fail or retry a backup run when its worker has not polled for this long
    #[arg(long, value_name = "DURATION", env = "ASHLAR_BACKUP_LEASE", default_value_t = 30, value_parser = duration::seconds_u32::<3>)]
    backup_lease: u32,
    /// Serve /metrics, /healthz and /readyz on this address. Off by default.
    #[arg(long, value_name = "IP:PORT")]
    metrics: Option<SocketAddr>,
    /// Serve the read-only web dashboard on this address. It uses TLS and requires an admin
    /// certificate or the token; with --insecure it uses plain HTTP. Off by default.
    #[arg(long, value_name = "IP:PORT")]
    dashboard: Option<SocketAddr>,
    /// File with a token (at least 16 characters) for browsers without a certificate. Changes take
    /// effect without a restart.
    #[arg(long, value_name = "PATH", requires = "dashboard")]
    dashboard_token_file: Option<PathBuf>,
    #[command(flatten)]
    security: Security,
    /// Also write the audit log to this file, one JSON object per line. It rotates at 64 MiB and
    /// keeps four old files.
    #[arg(long, value_name = "PATH")]
    audit_log: Option<PathBuf>,
    /// Log level, or filter directives such as `info,openraft=debug`.
    #[arg(long, env = "ASHLAR_LOG", default_value = "info,openraft=warn")]
    log: String,
    #[command(flatten)]
    telemetry: Telemetry,
}

fn member(text: &str) -> anyhow::Result<(u64, String)> {
    let (id, address) = text
        .split_once('=')
        .ok_or_else(|| anyhow!("{text} is not of the form ID=HOST:PORT"))?;
    Ok((
        id.parse().context("the id is not a number")?,
        address.to_owned(),
    ))
}

#[derive(Clone, Copy, PartialEq, Debug, clap::ValueEnum)]
enum BackupWorker {
    /// In a child process of the leader, with the member's certificate and environment
    Local,
    /// Only in separately started `ashlar backup worker` processes
    External,
}

fn main() -> anyhow::Result<()> {
    manual::write_if_requested("ashlar-metadata-raft", Arguments::command);
    let arguments = Arguments::parse();
    let telemetry = start_log(&arguments)?;
    ashlar_platform::descriptors::raise_limit();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .context("cannot start the runtime")?;
    let outcome = runtime.block_on(run(arguments));
    runtime.shutdown_timeout(THREADS_LIMIT);
    drop(telemetry);
    match outcome? {
        End::Stopped => Ok(()),
        // A new process image releases the old directory's locks and the listeners.
        End::NewId => {
            let mut command = std::process::Command::new(std::env::current_exe()?);
            Err(command.args(std::env::args_os().skip(1)).exec()).context("cannot restart")
        }
    }
}

/// Why a member has ended without an error.
enum End {
    Stopped,
    /// Its successor has a directory now.
    NewId,
}

fn start_log(arguments: &Arguments) -> anyhow::Result<Started> {
    let audit = arguments.audit_log.as_deref().map(|path| {
        let layer = audit_log::layer::<Registry>(path);
        let layer = layer.with_context(|| format!("--audit-log {}", path.display()))?;
        Ok::<_, anyhow::Error>(layer.boxed())
    });
    let started = arguments
        .telemetry
        .start("metadata-raft", &arguments.log, audit.transpose()?);
    Ok(started?)
}

async fn run(mut arguments: Arguments) -> anyhow::Result<End> {
    let mut terminate = signal(SignalKind::terminate()).context("signals")?;
    let mut interrupt = signal(SignalKind::interrupt()).context("signals")?;
    let mut stop = std::pin::pin!(async {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    });
    // First of all, so that a member that takes long to start is seen to be alive.
    let observed = match arguments.metrics {
        None => None,
        Some(listen) => {
            let observer =
                Observer::install("metadata-raft", env!("CARGO_PKG_VERSION"), metrics::ALL)?;
            let served = observer.serve(listen).await?;
            Some((observer, served))
        }
    };
    let tls = arguments.security.open()?;
    // clap accepts --join in place of --peers, because they conflict.
    if arguments.replace_lost && arguments.peers.is_empty() {
        arguments.peers.clone_from(&arguments.join);
    }
    let membership = Membership {
        id: arguments.id,
        data: arguments.data,
        bootstrap: arguments.bootstrap.into_iter().collect(),
        join: arguments.join,
    };
    let address = arguments.advertise.clone();
    let address = address.unwrap_or_else(|| arguments.listen.to_string());
    let succession = || Succession::new(&membership, &address, &arguments.peers, tls.clone());
    let succession = arguments.replace_lost.then(succession).transpose()?;
    let succession = succession.filter(Succession::is_possible);
    let latest = succession.as_ref().map(Succession::latest).transpose()?;
    let membership = match latest.flatten() {
        Some((id, data)) => Membership {
            id,
            data,
            ..membership
        }
        .resolve(&[], &arguments.peers, &address),
        None => membership.resolve(&arguments.new_id, &arguments.peers, &address),
    };
    let id = membership.id;
    let check = async {
        // Admission would take an empty joining member for a new one.
        if let Some(succession) = &succession
            && !membership.join.is_empty()
            && !membership.has_data()?
            && succession.is_superseded(id).await
        {
            return Ok(false);
        }
        match membership
            .check_later_members(&arguments.peers, tls.as_ref())
            .await
        {
            Err(_) if succession.is_some() && !membership.has_data()? => Ok(false),
            checked => checked.map(|()| true),
        }
    };
    let may_start = tokio::select! {
        checked = check => checked?,
        () = &mut stop => return Ok(End::Stopped),
    };
    if !may_start {
        return replace(succession, None, stop).await;
    }
    let options = Options {
        id: membership.id,
        listen: arguments.listen,
        advertise: arguments.advertise,
        data: membership.data,
        bootstrap: membership.bootstrap,
        join: membership.join,
        replace_after: Duration::from_secs(arguments.replace_after),
        local_after: Duration::from_secs(arguments.local_after),
        forget_after: Some(arguments.forget_after)
            .filter(|s| *s > 0)
            .map(Duration::from_secs),
        scrub_interval: Some(arguments.scrub_interval)
            .filter(|s| *s > 0)
            .map(Duration::from_secs),
        tls,
        tickets: TicketTimes {
            lifetime: Duration::from_secs(arguments.ticket_lifetime),
            rotation: Some(arguments.ticket_key_rotation)
                .filter(|s| *s > 0)
                .map(Duration::from_secs),
        },
        to_recover: arguments.recover,
        backups: arguments.backup_dir.map(|directory| BackupOptions {
            directory,
            interval: Duration::from_secs(arguments.backup_interval),
            keep: arguments.backup_keep as usize,
        }),
        tuning: Tuning::default(),
    };
    let running = match start_member(options, arguments.hold_feature_level).await {
        Err(why) if why.needs_new_id(id) => return replace(succession, Some(why), stop).await,
        started => started?,
    };
    running
        .member
        .set_backup_lease(Duration::from_secs(arguments.backup_lease.into()));
    if let Some((observer, _)) = &observed {
        running.member.observe(observer);
    }
    let _dashboard = match arguments.dashboard {
        None => None,
        Some(listen) => {
            let token = arguments.dashboard_token_file;
            let served = running.member.serve_dashboard(listen, token).await;
            Some(served.with_context(|| format!("--dashboard {listen}"))?)
        }
    };
    let local_worker = running
        .member
        .supervise_backup_worker(arguments.security.tls_dir.as_deref());
    let superseded = async {
        match &succession {
            Some(succession) => succession.watch(id, || running.member.standing()).await,
            None => std::future::pending().await,
        }
    };
    let ended = tokio::select! {
        () = local_worker, if arguments.backup_worker == BackupWorker::Local => None,
        () = &mut stop => None,
        () = superseded => Some(None),
        why = running.ended() => Some(Some(why)),
    };
    tracing::info!("stopping");
    running.stop().await;
    match ended {
        None => Ok(End::Stopped),
        Some(Some(why)) if !why.needs_new_id(id) => Err(why.into()),
        Some(why) => replace(succession, why, stop).await,
    }
}

/// Prepares the successor of a member whose data are lost, or returns the member's refusal.
async fn replace(
    succession: Option<Succession>,
    refusal: Option<StartError>,
    stop: impl Future<Output = ()>,
) -> anyhow::Result<End> {
    let Some(succession) = succession else {
        return refusal.map_or(Ok(End::Stopped), |why| Err(why.into()));
    };
    tokio::select! {
        begun = succession.begin() => begun.map(|()| End::NewId),
        () = stop => Ok(End::Stopped),
    }
}
