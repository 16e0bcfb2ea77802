//! The `serve` subcommand: options, startup and shutdown.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use ashlar_platform::grpc::{GuardLayer, Incoming, Security};
use ashlar_platform::identity::Identity;
use ashlar_platform::input::labels::Labels;
use ashlar_platform::input::network::Network;
use ashlar_platform::input::{duration, file, size};
use ashlar_platform::observe::Observer;
use ashlar_platform::reactor::backend;
use ashlar_platform::sizing::{self, Resources};
use ashlar_proto::access::Role;
use ashlar_proto::rpc::daemon::storage_daemon_server::StorageDaemonServer;
use clap::Args;
use nbd_client::client::Members;
use storage_daemon::config::{DataListen, DiscardPolicy, NodeFile, ServeConfig};
use storage_daemon::control::{AdminService, OfflineRebuilder, observe, register_and_report};
use storage_daemon::daemon::Daemon;
use storage_daemon::discover::{Rescan, Selector};
use storage_daemon::{metrics, readiness};
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};

/// Threads of the control plane; the disks have their own.
const CONTROL_THREADS: usize = 1;

/// Grace period for admin RPCs at shutdown.
const CALLS_TIMEOUT: Duration = Duration::from_secs(2);

/// Grace period at exit for threads blocked on DNS.
const THREADS_TIMEOUT: Duration = Duration::from_secs(2);

const ZONE_LABEL: &str = "topology.kubernetes.io/zone";

#[derive(Args)]
pub(super) struct Serve {
    /// Connect to these metadata members (`host:port`, comma-separated).
    #[arg(long, env = "ASHLAR_METADATA", value_delimiter = ',', required = true)]
    metadata: Vec<String>,
    #[command(flatten)]
    security: Security,
    /// Register this node under this name, which must be unique in the cluster.
    #[arg(long)]
    node_name: String,
    /// Add node labels, `KEY=VALUE,...`, such as topology.kubernetes.io/zone=a. May be repeated.
    #[arg(long = "label", value_parser = Labels::parse)]
    labels: Vec<Labels>,
    /// Set the label topology.kubernetes.io/zone, unless the value is empty.
    #[arg(long)]
    zone: Option<String>,
    /// Keep the node's identity and disk list in this directory.
    #[arg(long)]
    data_dir: PathBuf,
    /// Serve the admin gRPC API on this address.
    #[arg(long, default_value = "127.0.0.1:0")]
    admin_listen: SocketAddr,
    /// Serve the disks on this IP address. With IP:PORT, the disks use consecutive ports from PORT.
    #[arg(long, default_value = "127.0.0.1")]
    data_listen: DataListen,
    /// Serve the disks on this machine's address in this network (a CIDR or an interface). Only
    /// the port of --data-listen is used then.
    #[arg(long, value_name = "NETWORK", conflicts_with = "advertise")]
    data_network: Option<Network>,
    /// Advertise this IP address. Use it when listening on a wildcard address.
    #[arg(long)]
    advertise: Option<IpAddr>,
    /// Serve this formatted file or block device. May be repeated. Disks can also be added at run
    /// time.
    #[arg(long = "disk")]
    disks: Vec<PathBuf>,
    /// Serve the disks listed in this file too, one path per line, as written by `discover`.
    #[arg(long, value_name = "FILE")]
    disk_list: Option<PathBuf>,
    #[command(flatten)]
    discovery: Discovery,
    #[command(flatten)]
    readiness: Readiness,
    /// Serve each disk on a unix socket in this directory as well, for nbd-client on the same machine.
    #[arg(long, value_name = "DIR", env = "ASHLAR_LOCAL_SOCKETS")]
    local_sockets: Option<PathBuf>,
    /// Require TLS on TCP data connections. First set --tls-dir on all clients and daemons. Unix
    /// sockets are unaffected.
    #[arg(long, env = "ASHLAR_DATA_TLS", value_parser = ashlar_platform::boolean::parse, requires = "tls_dir")]
    data_tls: bool,
    /// Serve /metrics, /healthz and /readyz over HTTP on this address.
    #[arg(long, value_name = "IP:PORT")]
    metrics: Option<SocketAddr>,
    /// Cache this many MiB of page metadata per disk. The default is 1/256 of the memory, or less with
    /// over 8 disks, and from 128 to 4096.
    #[arg(long)]
    cache_mib: Option<usize>,
    /// Give each disk up to this many extra threads for its socket and disk I/O under load. The default
    /// is one per four CPUs, up to 4.
    #[arg(long, value_name = "N", env = "ASHLAR_IO_THREADS", value_parser = clap::value_parser!(u16).range(0..=16))]
    io_threads: Option<u16>,
    /// Choose the I/O back end: auto, io-uring or epoll. `auto` uses io_uring if the kernel allows it.
    #[arg(long, value_name = "NAME", env = backend::VARIABLE, default_value = "auto")]
    io_backend: backend::Preference,
    /// Choose when to discard freed space (TRIM or UNMAP on devices, holes in files).
    #[arg(long, value_enum, default_value_t)]
    discard: DiscardPolicy,
    /// Limit the total rebuild traffic to each disk, such as 100MiB/s. 0 means unlimited.
    #[arg(long, value_name = "SIZE", value_parser = size::rate_argument, default_value = "0")]
    rebuild_bandwidth: u64,
    /// Do not warn about disk files on tmpfs or with copy-on-write, because their data is disposable.
    #[arg(long, env = "ASHLAR_SCRATCH_DISKS", value_parser = ashlar_platform::boolean::parse)]
    scratch_disks: bool,
}

#[derive(Args)]
struct Discovery {
    /// Serve devices that appear later and match this path or pattern, and format the blank ones,
    /// as `discover` does. May be repeated.
    #[arg(long, value_name = "PATH")]
    discover: Vec<Selector>,
    /// Exclude the disks that match this path or pattern from --discover. May be repeated.
    #[arg(long, value_name = "PATH", requires = "discover")]
    exclude: Vec<Selector>,
    /// Let --discover also format disks that read as random bytes, as `discover` does.
    #[arg(long, requires = "discover")]
    format_random: bool,
    /// Look for such devices at this interval. One is used when it is seen for the second time.
    #[arg(long, value_name = "DURATION", default_value_t = 60, value_parser = duration::seconds_at_least::<1>)]
    discover_interval: u64,
}

#[derive(Args)]
struct Readiness {
    /// Answer `storage-daemon ready` on this unix socket.
    #[arg(long, value_name = "PATH", env = "ASHLAR_READY_SOCKET")]
    ready_socket: Option<PathBuf>,
    /// Report ready after this long without progress on replicas of closed volumes, or on
    /// unserved disks without replicas. Rebuilds are awaited without a limit.
    #[arg(
        long,
        value_name = "DURATION",
        value_parser = duration::seconds,
        env = "ASHLAR_RESYNC_WAIT",
        default_value_t = 600
    )]
    resync_wait: u64,
}

pub(super) fn serve(mut arguments: Serve) -> anyhow::Result<()> {
    // Before there are other threads.
    ashlar_platform::os::io_flusher::write_for_others();
    ashlar_platform::os::rlimit::raise_limit();
    if let Some(list) = &arguments.disk_list {
        arguments.disks.extend(read_disk_list(list)?);
    }
    let mut labels: Vec<_> = Labels::collect(&arguments.labels);
    if let Some(zone) = arguments.zone.filter(|zone| !zone.is_empty()) {
        labels.push((ZONE_LABEL.to_owned(), zone));
    }
    let mut disks = Vec::with_capacity(arguments.disks.len());
    for disk in arguments.disks {
        // The same disk under two names would be opened twice.
        let absolute = std::path::absolute(&disk)?;
        let canonical = absolute.canonicalize().unwrap_or(absolute);
        if !disks.contains(&canonical) {
            disks.push(canonical);
        }
    }
    if let Some(network) = &arguments.data_network {
        let address = network.own_address(arguments.data_listen.ip);
        arguments.data_listen.ip = address.map_err(anyhow::Error::msg)?;
    }
    let tls = arguments.security.open()?;
    if let Some(tls) = tls.as_ref().filter(|_| arguments.data_tls) {
        check_identity(&tls.credentials().identity, &arguments.node_name)?;
    }
    backend::select(arguments.io_backend)?;
    let resources = Resources::available();
    sizing::set_io_threads(
        arguments
            .io_threads
            .map_or(resources.io_threads(), usize::from),
    );
    let cache_bytes = arguments
        .cache_mib
        .map_or(resources.sector_cache_bytes(disks.len()), |mib| mib << 20);
    let config = ServeConfig {
        metadata: arguments.metadata,
        node_name: arguments.node_name,
        labels: labels.into_iter().collect(),
        data_dir: arguments.data_dir,
        admin_listen: arguments.admin_listen,
        data_listen: arguments.data_listen,
        advertise: arguments.advertise,
        local_sockets: arguments.local_sockets,
        tls,
        data_tls: arguments.data_tls,
        disks,
        cache_bytes,
        discard: arguments.discard,
        rebuild_bytes_per_second: arguments.rebuild_bandwidth,
    };
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(CONTROL_THREADS)
        .max_blocking_threads(4)
        .enable_all()
        .build()
        .context("cannot start the control plane's threads")?;
    let outcome = runtime.block_on(run(
        config,
        arguments.metrics,
        arguments.readiness,
        arguments.discovery,
        arguments.scratch_disks,
    ));
    runtime.shutdown_timeout(THREADS_TIMEOUT);
    outcome
}

async fn run(
    config: ServeConfig,
    observed_at: Option<SocketAddr>,
    probes: Readiness,
    discovery: Discovery,
    has_scratch_disks: bool,
) -> anyhow::Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let observed = match observed_at {
        None => None,
        Some(listen) => {
            let observer =
                Observer::install("storage-daemon", env!("CARGO_PKG_VERSION"), metrics::ALL)?;
            let served = observer.serve(listen).await?;
            Some((observer, served))
        }
    };
    ashlar_platform::level::check_directory(&config.data_dir)?;
    let file = NodeFile::open(&config.data_dir)?;
    ashlar_platform::grpc::remember_addresses_in(&config.data_dir);
    let binding = ashlar_platform::unstable::ClusterBinding::of(&config.metadata);
    binding.remember_in(&config.data_dir, true)?;
    let metadata = Members::new(&config.metadata, config.tls.clone())?;
    let listener = TcpListener::bind(config.admin_listen)
        .await
        .with_context(|| format!("cannot listen on {}", config.admin_listen))?;
    let admin_address = listener.local_addr()?;
    tracing::info!(node = %file.node(), name = config.node_name, admin = %admin_address, "starting");
    let daemon = Daemon::new(config, file, metadata, admin_address);
    let daemon = Arc::new(daemon.with_scratch_disks(has_scratch_disks));

    if let Some((observer, _)) = &observed {
        observe(&daemon, observer);
    }

    if let Some(socket) = &probes.ready_socket {
        let listener = readiness::listen(socket)
            .with_context(|| format!("cannot listen on --ready-socket {}", socket.display()))?;
        let wait = Duration::from_secs(probes.resync_wait);
        tokio::spawn(readiness::serve(listener, Arc::clone(&daemon), wait));
    }

    let (stop, mut stopped) = tokio::sync::watch::channel(false);
    let (health, health_service) = tonic_health::server::health_reporter();
    health
        .set_service_status("", tonic_health::ServingStatus::Serving)
        .await;
    health
        .set_serving::<StorageDaemonServer<AdminService>>()
        .await;
    let service = AdminService::server(Arc::clone(&daemon));
    let incoming = Incoming::new(listener, daemon.config().tls.clone());
    let mut server = tokio::spawn(
        tonic::transport::Server::builder()
            .layer(GuardLayer)
            .add_service(health_service)
            .add_service(service)
            .serve_with_incoming_shutdown(incoming, async move {
                // Ends also if the sender is gone.
                let _ = stopped.wait_for(|&stop| stop).await;
            }),
    );

    daemon.serve_all().await;
    let rescans = match discovery.discover.is_empty() {
        true => None,
        false => {
            let mut rescan = Rescan::new(discovery.discover, discovery.exclude)?;
            storage_daemon::unstable::set_formats_random(&mut rescan, discovery.format_random);
            let interval = Duration::from_secs(discovery.discover_interval);
            Some(tokio::spawn(rescan.run(Arc::clone(&daemon), interval)))
        }
    };
    let rebuilder = OfflineRebuilder::new(daemon.config(), daemon.node());
    let rebuilder = Arc::new(tokio::sync::Mutex::new(rebuilder));
    let reporter = tokio::spawn(register_and_report(
        Arc::clone(&daemon),
        Arc::clone(&rebuilder),
    ));
    let mut was_reinstalled = false;
    let ended = tokio::select! {
        _ = terminate.recv() => None,
        _ = interrupt.recv() => None,
        () = daemon.regained() => {
            was_reinstalled = true;
            None
        }
        ended = &mut server => Some(ended),
    };
    tracing::info!("stopping");
    reporter.abort();
    if let Some(rescans) = rescans {
        rescans.abort();
    }
    rebuilder.lock().await.shut_down().await;
    daemon.stop_all().await;
    stop.send_replace(true);
    match ended {
        Some(ended) => ended?.context("the admin service failed")?,
        None => {
            if tokio::time::timeout(CALLS_TIMEOUT, server).await.is_err() {
                tracing::warn!("aborted admin RPCs that were still running at shutdown");
            }
        }
    }
    anyhow::ensure!(
        !was_reinstalled,
        "this node was reinstalled and has restored its former identity; restart storage-daemon"
    );
    tracing::info!("stopped");
    Ok(())
}

fn read_disk_list(path: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let list = file::read_config_text(path)
        .with_context(|| format!("cannot read --disk-list {}", path.display()))?;
    Ok(list
        .lines()
        .filter(|line| !line.is_empty())
        .map(PathBuf::from)
        .collect())
}

/// Clients accept only a certificate that names the daemon's node.
fn check_identity(own: &Identity, node_name: &str) -> anyhow::Result<()> {
    anyhow::ensure!(
        own.role == Role::Node && own.is(node_name),
        "--data-tls: the certificate in --tls-dir names {own}, but clients expect {}; issue \
         a certificate for that identity",
        Identity::new(Role::Node, node_name)
    );
    Ok(())
}
