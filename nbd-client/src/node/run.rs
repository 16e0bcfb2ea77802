//! Startup and main loop of the node service. One process at a time owns a state directory.
//!
//! Invariants:
//! - The state directory is locked from before the first record is read until the process exits.
//! - The service socket is replaced by a rename and never removed, so a successor's socket is not
//!   lost.
//! - If a reactor thread fails, the process shuts down as it does on SIGTERM.

use std::fs::{self, File};
use std::io;
use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use ashlar_platform::identity::Tls;
use ashlar_platform::observe::Observer;
use ashlar_proto::rpc::node::node_attach_server::NodeAttachServer;
use tokio::net::UnixListener;
use tokio_stream::wrappers::UnixListenerStream;

use super::attachment::record::{self, Records};
use super::attachment::table::{Attachments, State};
use super::device::owner::Owner;
use super::error::NodeError;
use super::link_monitor::watch_links;
use super::restart::handover;
use super::restart::takeover::{
    LOCK_POLL, lock_file, take_over_devices, try_lock, wait_registered,
};
use super::service::Service;
use crate::client::{Host, HostConfig, HostError, io_stats};
use crate::metrics::ATTACHMENTS;

/// Time for the predecessor to end, once it has handed over (or does not listen).
const LOCK_TIMEOUT: Duration = Duration::from_secs(15);
/// Most connections to the service.
const REQUESTS_MAX: usize = 256;

/// Settings of the daemon.
#[derive(Clone)]
pub struct NodeConfig {
    /// `host:port` of metadata members, at least one.
    pub metadata: Vec<String>,
    /// Who this process is to servers; `None`: it speaks without TLS.
    pub tls: Option<Arc<Tls>>,
    /// Name of this node in the cluster.
    pub node: String,
    /// Where attachments are remembered.
    pub state_dir: PathBuf,
    /// Where the service listens.
    pub socket: PathBuf,
    /// Reactor threads.
    pub threads: usize,
    /// Where storage daemons on this machine have a unix socket per disk.
    pub local_sockets: Option<PathBuf>,
    /// Where clients of other nodes reach this one, for volumes that they share.
    pub share: Option<IpAddr>,
    /// Time for an orderly end of a volume.
    pub close_timeout: Duration,
    /// Where figures are shown, if anywhere.
    pub observer: Option<Arc<Observer>>,
}

/// Why the daemon cannot run.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// The state directory.
    #[error("state directory {}: {what}", path.display())]
    State {
        /// Its path.
        path: PathBuf,
        /// What was tried.
        what: &'static str,
        /// Why it failed.
        #[source]
        source: io::Error,
    },
    /// Another process has the state directory.
    #[error("another nbd-client has locked the state directory {} and does not hand over", .0.display())]
    Locked(PathBuf),
    /// The service socket.
    #[error("cannot listen on {}", path.display())]
    Socket {
        /// Its path.
        path: PathBuf,
        /// Why.
        #[source]
        source: io::Error,
    },
    /// There is no host for volumes.
    #[error(transparent)]
    Host(#[from] HostError),
    /// The records.
    #[error(transparent)]
    Node(#[from] NodeError),
    /// The service ended.
    #[error("the gRPC service failed")]
    Service(#[source] tonic::transport::Error),
    /// A reactor thread ended.
    #[error("a reactor thread exited; restart nbd-client, and the devices will resume")]
    Broken,
}

/// Serves until `shutdown` ends.
///
/// # Errors
/// If it cannot begin, or cannot go on.
pub async fn run(config: NodeConfig, shutdown: impl Future<Output = ()>) -> Result<(), RunError> {
    let state = |what| {
        let path = config.state_dir.clone();
        move |source| RunError::State { path, what, source }
    };
    ashlar_platform::fs::create_private_dir(&config.state_dir)
        .map_err(state("cannot create it"))?;
    let file = lock_file(&config.state_dir).map_err(state("cannot create the lock file"))?;
    let locked = try_lock(&file).map_err(state("cannot lock it"))?;
    let client = record::client_id(&config.state_dir)
        .map_err(state("cannot read or create the client id"))?;
    let records = Records::open(&config.state_dir)
        .map_err(state("cannot create the attachments directory"))?;
    let is_idle = locked && records.load().map_err(NodeError::Record)?.is_empty();
    Owner::establish(&config.state_dir, &config.socket, client, is_idle).map_err(state(
        "cannot record the device owner there and beside the socket",
    ))?;
    ashlar_platform::grpc::remember_addresses_in(&config.state_dir);
    let boot_id = ashlar_platform::boot_id().map_err(state("cannot read the boot id"))?;
    // I3.
    let stored = records.load().map_err(NodeError::Record)?;
    let boot_id = uuid::Uuid::from_bytes(boot_id).to_string();
    let has_devices = stored.iter().any(|record| record.boot_id == boot_id);
    let binding = ashlar_platform::unstable::ClusterBinding::of(&config.metadata);
    (binding.remember_in(&config.state_dir, has_devices))
        .map_err(state("cannot read the cluster id"))?;
    let (host, mut threads) = Host::start(HostConfig {
        metadata: config.metadata.clone(),
        tls: config.tls.clone(),
        client,
        threads: config.threads,
        local_sockets: config.local_sockets.clone(),
        close_timeout: config.close_timeout,
    })?;
    let attachments = Attachments::new(
        host,
        client,
        records,
        boot_id,
        config.state_dir.clone(),
        config.node.clone(),
        config.share,
    );
    let starting = async {
        let alone = locked
            || wait_registered(&attachments, &file)
                .await
                .map_err(state("cannot lock it"))?;
        if !alone {
            take_over_devices(&attachments, client, &config.state_dir).await;
            wait_lock(&file, &config.state_dir).await?;
        }
        Ok::<_, RunError>(attachments.recover(client).await?)
    };
    tokio::pin!(shutdown);
    tokio::select! {
        started = starting => started?,
        () = &mut shutdown => {
            attachments.shut_down().await;
            threads.join();
            return Ok(());
        }
    }
    // Not before: until then the predecessor, which may be of an older release, speaks for this client.
    let _reporting = io_stats::report(&attachments.shared.host, client);
    watch_links(&attachments);
    let successors = listen(&handover::path(&config.state_dir))
        .map_err(state("cannot listen on the handover socket"))?;
    let listener = listen(&config.socket).map_err(|source| RunError::Socket {
        path: config.socket.clone(),
        source,
    })?;
    // For RWX servers, which start in new pods during a failover.
    ashlar_platform::grpc::remember_addresses_in(&config.socket.with_file_name(""));
    let service = NodeAttachServer::new(Service {
        attachments: attachments.clone(),
    });
    let (health, health_service) = tonic_health::server::health_reporter();
    health.set_serving::<NodeAttachServer<Service>>().await;
    let server = tonic::transport::Server::builder()
        .concurrency_limit_per_connection(REQUESTS_MAX)
        .add_service(service)
        .add_service(health_service)
        .serve_with_incoming(UnixListenerStream::new(listener));
    if let Some(observer) = &config.observer {
        observe(observer, &attachments);
    }
    tracing::info!(socket = %config.socket.display(), node = config.node, %client, "ready");
    let outcome = tokio::select! {
        outcome = server => outcome.map_err(RunError::Service),
        () = attachments.shared.broken.notified() => Err(RunError::Broken),
        () = threads.broken() => Err(RunError::Broken),
        () = handed_over(&attachments, successors) => {
            threads.join();
            return Ok(());
        }
        () = &mut shutdown => Ok(()),
        never = Box::pin(attachments.stay_registered()) => match never {},
    };
    attachments.shut_down().await;
    threads.join();
    outcome
}

/// Waits for the end of the process that has the lock.
async fn wait_lock(file: &File, state_dir: &Path) -> Result<(), RunError> {
    let until = tokio::time::Instant::now() + LOCK_TIMEOUT;
    loop {
        match try_lock(file) {
            Ok(true) => return Ok(()),
            Ok(false) if tokio::time::Instant::now() > until => {
                return Err(RunError::Locked(state_dir.to_owned()));
            }
            Ok(false) => tokio::time::sleep(LOCK_POLL).await,
            Err(source) => {
                return Err(RunError::State {
                    path: state_dir.to_owned(),
                    what: "cannot lock it",
                    source,
                });
            }
        }
    }
}

/// Ends when everything was handed over to another process.
async fn handed_over(attachments: &Attachments, successors: UnixListener) {
    loop {
        let stream = match successors.accept().await {
            Ok((stream, _)) => stream.into_std(),
            Err(error) => Err(error),
        };
        match stream {
            Ok(stream) => {
                if attachments.hand_over(stream).await {
                    return;
                }
            }
            Err(error) => {
                tracing::warn!(%error, "cannot accept a handover connection");
                tokio::time::sleep(LOCK_POLL).await;
            }
        }
    }
}

/// Listens on a unix socket that only root may use, in place of a former one.
pub(super) fn listen(path: &Path) -> io::Result<UnixListener> {
    let mut name = path.as_os_str().to_owned();
    name.push(".new");
    let temporary = PathBuf::from(name);
    if let Some(dir) = path.parent() {
        fs::create_dir_all(dir)?;
    }
    match fs::remove_file(&temporary) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let listener = UnixListener::bind(&temporary)?;
    fs::set_permissions(&temporary, fs::Permissions::from_mode(0o600))?;
    fs::rename(&temporary, path)?;
    Ok(listener)
}

/// Shows the figures of volumes and attachments; ready as long as the service runs.
fn observe(observer: &Arc<Observer>, attachments: &Attachments) {
    crate::metrics::observe(observer, &attachments.shared.host);
    let attachments = attachments.clone();
    observer.on_scrape(move |scrape| {
        let all = attachments.list(None);
        for state in State::ALL {
            let count = all.iter().filter(|a| a.state == state).count();
            scrape.set(&ATTACHMENTS, &[state.name()], count as u64);
        }
        std::future::ready(())
    });
    observer.set_ready();
}
