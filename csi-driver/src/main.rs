//! `csi-driver`: volumes of an Ashlar cluster for Kubernetes.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, bail};
use ashlar_platform::grpc::Security;
use ashlar_platform::input::duration;
use ashlar_platform::input::labels::Labels;
use ashlar_platform::telemetry::Telemetry;
use clap::{Parser, ValueEnum};
use csi_driver::identity;
use csi_driver::kubernetes::Account;
use csi_driver::luks::rotate_command;
use csi_driver::mounter::freezer;
use csi_driver::node::NodeOptions;
use csi_driver::rwx;
use csi_driver::rwx::controller::ShareOptions;
use csi_driver::server::listener;
use csi_driver::server::{NodeConfig, Options};
use csi_driver::unstable::serve_in_kubernetes;
use tokio::signal::unix::{SignalKind, signal};

/// Run the Ashlar CSI driver.
///
/// See `csi-driver rotate-key --help` for key rotation of encrypted volumes, and
/// `csi-driver share-server --help` for the NFS server of RWX file systems.
#[derive(Parser, Debug)]
#[command(version)]
struct Arguments {
    /// Select the CSI services to run.
    #[arg(long, value_enum)]
    mode: Mode,
    /// Listen on this Unix socket for kubelet and the sidecars.
    #[arg(long, env = "CSI_ENDPOINT", default_value = "unix:///csi/csi.sock")]
    endpoint: String,
    /// Connect to these metadata members (comma-separated `host:port`).
    #[arg(long, env = "ASHLAR_METADATA", value_delimiter = ',', required = true)]
    metadata: Vec<String>,
    #[command(flatten)]
    security: Security,
    /// Set the Kubernetes node name (modes node and all).
    #[arg(long, env = "ASHLAR_NODE")]
    node: Option<String>,
    /// Connect to the node's nbd-client at this socket (modes node and all).
    #[arg(long, value_name = "PATH", default_value = "/run/ashlar/nbd.sock")]
    nbd_socket: PathBuf,
    /// Freeze mounted file systems for their snapshots, and record them in this directory meanwhile.
    /// `csi-driver thaw-guard` thaws them if this process dies.
    #[arg(long, value_name = "DIR")]
    freeze_dir: Option<PathBuf>,
    /// Trim each mounted file system at this interval. 0 disables it.
    #[arg(long, value_name = "DURATION", default_value_t = 0, value_parser = duration::seconds)]
    trim_interval: u64,
    /// Register under this CSI driver name.
    #[arg(long, default_value = "csi.ashlar.io", value_parser = identity::driver_name)]
    driver_name: String,
    /// Limit the volumes that Kubernetes attaches to this node; 0 means no limit.
    #[arg(long, default_value_t = 128, value_parser = clap::value_parser!(i64).range(0..=65_536))]
    max_volumes_per_node: i64,
    /// Add a node label, such as `topology.kubernetes.io/zone=a` (repeatable). Empty values are
    /// ignored.
    #[arg(long, value_name = "KEY=VALUE", value_parser = Labels::parse)]
    topology_label: Vec<Labels>,
    #[command(flatten)]
    kubernetes: KubernetesArguments,
    /// Serve /metrics, /healthz and /readyz on this address.
    #[arg(long, value_name = "IP:PORT")]
    metrics: Option<SocketAddr>,
    /// Set the log level: error, warn, info, debug, trace, or a filter such as `csi_driver=debug`.
    #[arg(long, env = "ASHLAR_LOG", default_value = "info")]
    log: String,
    #[command(flatten)]
    telemetry: Telemetry,
}

// The controllers that use the Kubernetes API. No doc comment: clap would make it the description of the program.
#[derive(clap::Args, Debug)]
struct KubernetesArguments {
    /// Use this Kubernetes API server, such as https://kubernetes.default.svc, to release stale
    /// publications, run the servers of RWX file systems and for --pod-failover (modes controller and all).
    #[arg(long, value_name = "URL")]
    kubernetes: Option<String>,
    /// Read the service account (token, namespace and ca.crt) from this directory.
    #[arg(
        long,
        value_name = "DIR",
        default_value = "/var/run/secrets/kubernetes.io/serviceaccount"
    )]
    kubernetes_account: PathBuf,
    /// Fence the volumes and delete the managed pods of a node that both Kubernetes and Ashlar
    /// have lost, so that the pods start elsewhere.
    #[arg(long, requires = "kubernetes")]
    pod_failover: bool,
    /// Do not serve RWX file systems, even if --kubernetes is set.
    #[arg(long, requires = "kubernetes")]
    no_shares: bool,
    /// Create NFS server pods from this JSON template. The driver adds the per-volume fields.
    #[arg(
        long,
        value_name = "PATH",
        default_value = "/etc/ashlar/share/pod.json"
    )]
    share_pod: PathBuf,
    /// Select nbd-client pods by these labels (a=b,c=d). NFS servers run only on nodes where such a
    /// pod is ready.
    #[arg(
        long,
        value_name = "LABELS",
        default_value = "app.kubernetes.io/component=nbd-client"
    )]
    share_clients: String,
}

impl KubernetesArguments {
    fn account(&self) -> Option<Account> {
        Some(Account {
            url: self.kubernetes.clone()?,
            directory: self.kubernetes_account.clone(),
        })
    }

    fn pod_failover(&self) -> Option<Account> {
        self.account().filter(|_| self.pod_failover)
    }

    fn shares(&self) -> Option<ShareOptions> {
        Some(ShareOptions {
            account: self.account().filter(|_| !self.no_shares)?,
            pod: self.share_pod.clone(),
            client_pods: self.share_clients.clone(),
        })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Mode {
    /// Identity and Controller.
    Controller,
    /// Identity and Node.
    Node,
    /// Identity, Controller and Node.
    All,
}

fn options(arguments: Arguments) -> anyhow::Result<Options> {
    let node = match arguments.mode {
        Mode::Controller => None,
        Mode::Node | Mode::All => {
            let Some(name) = arguments.node.filter(|n| !n.is_empty()) else {
                bail!("--node NAME is required in this mode: set it to the Kubernetes node name");
            };
            let mut labels: HashMap<String, String> = Labels::collect(&arguments.topology_label);
            labels.retain(|_, value| !value.is_empty());
            Some(NodeConfig {
                options: NodeOptions {
                    name,
                    labels,
                    max_volumes: arguments.max_volumes_per_node,
                },
                nbd_socket: arguments.nbd_socket,
                freeze_dir: arguments.freeze_dir,
                trim_interval: (arguments.trim_interval > 0)
                    .then(|| Duration::from_secs(arguments.trim_interval)),
            })
        }
    };
    Ok(Options {
        socket: listener::endpoint_path(&arguments.endpoint).context("--endpoint")?,
        metadata: arguments.metadata,
        tls: arguments.security.open()?,
        driver_name: arguments.driver_name,
        controller: arguments.mode != Mode::Node,
        shares: arguments.kubernetes.shares(),
        pod_failover: arguments.kubernetes.pod_failover(),
        node,
        metrics: arguments.metrics,
    })
}

/// `csi-driver rotate-key ...`, which serves nothing.
fn rotate_key(words: impl Iterator<Item = std::ffi::OsString>) -> anyhow::Result<()> {
    let arguments = rotate_command::Arguments::parse_from(words);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("cannot start the runtime")?;
    runtime.block_on(rotate_command::run(arguments))
}

fn main() -> anyhow::Result<()> {
    let command = std::env::args_os().nth(1);
    let words = std::env::args_os().skip(1);
    match command.as_deref().and_then(std::ffi::OsStr::to_str) {
        Some(rotate_command::COMMAND) => return rotate_key(words),
        Some(rwx::server::COMMAND) => return rwx::server::main(words),
        Some(freezer::GUARD_COMMAND) => return freezer::guard(words),
        _ => {}
    }
    let arguments = Arguments::parse();
    let _telemetry = arguments
        .telemetry
        .start("csi-driver", &arguments.log, None)?;
    let account = arguments.kubernetes.account();
    let options = options(arguments)?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .context("cannot start the runtime")?;
    let outcome = runtime.block_on(async {
        let mut terminate = signal(SignalKind::terminate()).context("signals")?;
        let mut interrupt = signal(SignalKind::interrupt()).context("signals")?;
        let shutdown = async move {
            tokio::select! {
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
            }
            tracing::info!("stopping");
        };
        serve_in_kubernetes(options, account, shutdown).await?;
        Ok(())
    });
    // A thread that asks a silent name server, or a file system that hangs, is not waited for.
    runtime.shutdown_background();
    outcome
}
