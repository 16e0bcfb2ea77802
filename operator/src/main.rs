//! `ashlar-operator`: keeps an Ashlar cluster in step with the Kubernetes cluster that runs it.
//!
//! | Module | Job |
//! |---|---|
//! | `nodes`, `overrides` | Drain guards, deleted nodes, disk files and StorageNodes |
//! | `members` | Volumes and moves of the metadata members |
//! | `pools`, `space`, `volumes` | StoragePools, and StorageVolumes with claim events |
//! | `points`, `reverts`, `forks` | RestorePoints, VolumeReverts and VolumeForks |
//! | `certificates` | The signer of node certificates, the agent that requests them, the first Secrets, and the copy of the CA |
//! | `tunnels` | The NetworkPolicy for the nodes' tunnel addresses |
//! | `release` | The CRDs, and a Helm release whose uninstall was refused |
//!
//! Invariants:
//! - It keeps no state of its own. Each round starts from Raft and the Kubernetes API.
//! - It writes only what differs, and holds no Lease. Two overlapping processes are safe: Raft
//!   approves drains, and the members' disruption budget paces their moves.
//! - No volume I/O waits for it, and no deletion of a custom resource reaches the cluster.

mod certificates;
mod claims;
mod config;
mod context;
mod forks;
mod members;
mod metadata;
mod metrics;
mod nodes;
mod overrides;
mod points;
mod pools;
mod pruning;
mod release;
mod requests;
mod resources;
mod reverts;
mod rounds;
mod scheduling;
mod sets;
mod space;
mod status;
mod tunnels;
mod volumes;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context as _;
use ashlar_kube::{Account, Client};
use ashlar_platform::grpc::Security;
use ashlar_platform::observe::Observer;
use ashlar_platform::telemetry::Telemetry;
use clap::{Args, Parser, Subcommand};
use futures::FutureExt as _;
use tokio::signal::unix::{SignalKind, signal};

use crate::certificates::{agent, secrets};
use crate::config::Config;
use crate::context::Context;
use crate::metadata::Metadata;
use crate::rounds::repeat;

/// Pause between rounds that something waits for.
const FAST: Duration = Duration::from_secs(2);
/// Pause between the other rounds.
const SLOW: Duration = Duration::from_secs(5);
/// Longer than an election or a rolling update keeps the metadata cluster from responding.
const UNKNOWN_AFTER: Duration = Duration::from_secs(30);

/// Run Ashlar's Kubernetes operator.
#[derive(Parser, Debug)]
#[command(name = "ashlar-operator", version)]
struct Arguments {
    /// Use this Kubernetes API server instead of the one in KUBERNETES_SERVICE_HOST.
    #[arg(long, global = true, value_name = "URL")]
    kubernetes: Option<String>,
    /// Read the service account (token, namespace and ca.crt) from this directory.
    #[arg(
        long,
        global = true,
        value_name = "DIR",
        default_value = "/var/run/secrets/kubernetes.io/serviceaccount"
    )]
    kubernetes_account: PathBuf,
    /// Set the log level, or a filter such as `ashlar_operator=debug`.
    #[arg(long, global = true, env = "ASHLAR_LOG", default_value = "info")]
    log: String,
    #[command(flatten)]
    telemetry: Telemetry,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Run the controllers.
    Run(Run),
    /// Get this node's certificate from the operator, and keep renewing it.
    Certificate(agent::Arguments),
    /// Create the Secrets of the CA and of the roles' certificates, unless they exist.
    Secrets(secrets::Arguments),
    /// Do nothing until SIGTERM, as the pods that guard a node's drain do.
    Idle,
}

#[derive(Args, Debug)]
struct Run {
    /// Read the settings from this JSON file, which the chart renders.
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// Connect to these metadata members (comma-separated `host:port`).
    #[arg(long, env = "ASHLAR_METADATA", value_delimiter = ',', required = true)]
    metadata: Vec<String>,
    #[command(flatten)]
    security: Security,
    /// Serve /metrics, /healthz and /readyz on this address.
    #[arg(long, value_name = "IP:PORT")]
    metrics: Option<SocketAddr>,
}

impl Arguments {
    async fn connect(&self) -> anyhow::Result<Client> {
        // The address from the environment needs no DNS, which may depend on this node.
        let in_cluster = || {
            let host = std::env::var("KUBERNETES_SERVICE_HOST")
                .ok()?
                .parse()
                .ok()?;
            let port = std::env::var("KUBERNETES_SERVICE_PORT")
                .ok()?
                .parse()
                .ok()?;
            Some(format!("https://{}", SocketAddr::new(host, port)))
        };
        let url = self.kubernetes.clone().or_else(in_cluster);
        let account = Account {
            url: url.unwrap_or_else(|| "https://kubernetes.default.svc".to_owned()),
            directory: self.kubernetes_account.clone(),
        };
        Ok(Client::open(&account).await?)
    }

    async fn execute(&self) -> anyhow::Result<()> {
        match &self.command {
            Command::Run(options) => run(self.connect().await?, options).await,
            Command::Certificate(options) => agent::run(&self.connect().await?, options).await,
            Command::Secrets(options) => secrets::run(&self.connect().await?, options).await,
            Command::Idle => std::future::pending().await,
        }
    }
}

async fn run(api: Client, options: &Run) -> anyhow::Result<()> {
    let config = Config::read(&options.config)?;
    let metadata = Metadata::new(&options.metadata, options.security.open()?)?;
    let observer = Observer::install("operator", env!("CARGO_PKG_VERSION"), metrics::ALL)?;
    observer.on_scrape(rounds::report);
    let _served = match options.metrics {
        Some(address) => Some(observer.serve(address).await?),
        None => None,
    };
    let cx = &rounds::once("start", Context::start(api, metadata, config)).await;
    observer.set_ready();
    tracing::info!(namespace = cx.api.namespace(), "the operator has started");
    let controllers = [
        repeat("crds", SLOW, async || release::install_crds(cx).await).boxed_local(),
        repeat("release", SLOW, async || release::undo_refusals(cx).await).boxed_local(),
        pruning::run(cx).boxed_local(),
        certificates::signer::run(cx).boxed_local(),
        certificates::trust::run(cx).boxed_local(),
        repeat("members", FAST, async || members::round(cx).await).boxed_local(),
        repeat("overrides", FAST, async || overrides::round(cx).await).boxed_local(),
        repeat("tunnels", SLOW, async || tunnels::round(cx).await).boxed_local(),
        nodes::run(cx).boxed_local(),
        pools::run(cx).boxed_local(),
        volumes::run(cx).boxed_local(),
        points::run(cx).boxed_local(),
        reverts::run(cx).boxed_local(),
        forks::run(cx).boxed_local(),
    ];
    futures::future::join_all(controllers).await;
    Ok(())
}

fn main() -> anyhow::Result<()> {
    let arguments = Arguments::parse();
    let _telemetry = arguments
        .telemetry
        .start("operator", &arguments.log, None)?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let runtime = runtime.context("cannot start the runtime")?;
    let outcome = runtime.block_on(async {
        let mut terminate = signal(SignalKind::terminate()).context("signals")?;
        let mut interrupt = signal(SignalKind::interrupt()).context("signals")?;
        tokio::select! {
            outcome = Box::pin(arguments.execute()) => outcome,
            _ = terminate.recv() => Ok(()),
            _ = interrupt.recv() => Ok(()),
        }
    });
    // A thread that waits for a name server is not waited for.
    runtime.shutdown_background();
    outcome
}
