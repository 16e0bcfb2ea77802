//! Assembly of the CSI services on the driver's socket.

pub mod h2_authority;
pub mod listener;
pub mod shutdown;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use ashlar_platform::identity::Tls;
use ashlar_platform::observe::{ObserveError, Observer};
use nbd_client::extents::BlockLists;
use tonic::transport::Server;

use self::listener::{ListenError, connections, listen};
use self::shutdown::Cut;
use crate::addons::AddonsIdentity;
use crate::addons::replication::ReplicationService;
use crate::clients::metadata::{BadAddress, Metadata};
use crate::clients::node_attach::Attacher;
use crate::controller::ControllerService;
use crate::controller::group::GroupControllerService;
use crate::controller::snapshot_metadata::SnapshotMetadataService;
use crate::failover::Failover;
use crate::identity::IdentityService;
use crate::kubernetes::Kubernetes;
use crate::kubernetes::{Account, AccountError};
use crate::metrics::{self, CountLayer};
use crate::mounter::freezer::Freezer;
use crate::node::{NodeOptions, NodeService};
use crate::rpc::addons::identity::identity_server::IdentityServer as AddonsIdentityServer;
use crate::rpc::addons::reclaimspace::reclaim_space_node_server::ReclaimSpaceNodeServer;
use crate::rpc::addons::replication::controller_server::ControllerServer as ReplicationServer;
use crate::rpc::controller_server::ControllerServer;
use crate::rpc::group_controller_server::GroupControllerServer;
use crate::rpc::identity_server::IdentityServer;
use crate::rpc::node_server::NodeServer;
use crate::rpc::snapshot_metadata_server::SnapshotMetadataServer;
use crate::rwx::controller::{ShareOptions, Shares};

/// Largest request that is read: capabilities and maps are bounded, so this is plenty.
const MESSAGE_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Requests at a time on one connection.
const CONCURRENT_MAX: u32 = 256;
/// HTTP/2 pings, so that a client that is gone is noticed.
const KEEPALIVE: Duration = Duration::from_secs(60);
/// Pause before the node's registration is tried again.
const REGISTER_PAUSE: Duration = Duration::from_secs(5);
/// Between two registrations of the node: metadata forget one of which nothing is heard for a day.
const REGISTER_PERIOD: Duration = Duration::from_secs(600);

/// Pause between two looks at what the driver needs.
const WATCH_PAUSE: Duration = Duration::from_secs(5);

/// What is served.
#[derive(Clone, Debug)]
pub struct Options {
    /// The socket.
    pub socket: PathBuf,
    /// Metadata members, `host:port`.
    pub metadata: Vec<String>,
    /// Who this process is to the metadata cluster; `None`: it speaks without TLS.
    pub tls: Option<Arc<Tls>>,
    /// As in `csi.ashlar.io`.
    pub driver_name: String,
    /// Whether the Controller, GroupController and SnapshotMetadata services are served.
    pub controller: bool,
    /// How the controller serves shared file systems; `None`: it does not.
    pub shares: Option<ShareOptions>,
    /// The account with which the controller fails pods over; `None`: it does not.
    pub pod_failover: Option<Account>,
    /// The Node service, if it is served.
    pub node: Option<NodeConfig>,
    /// Where to serve metrics and health over HTTP.
    pub metrics: Option<SocketAddr>,
}

/// Of the Node service.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// The node.
    pub options: NodeOptions,
    /// Socket of nbd-client.
    pub nbd_socket: PathBuf,
    /// Where frozen file systems are recorded; `None`: snapshots freeze nothing.
    pub freeze_dir: Option<PathBuf>,
    /// Time between trims of a mounted file system; `None`: only on request.
    pub trim_interval: Option<Duration>,
}

/// Why nothing is served.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// An address is none.
    #[error(transparent)]
    Address(#[from] BadAddress),
    /// Likewise.
    #[error(transparent)]
    Lists(nbd_client::client::BadAddress),
    /// No Kubernetes API.
    #[error(transparent)]
    Account(#[from] AccountError),
    /// No socket.
    #[error(transparent)]
    Listen(#[from] ListenError),
    /// The path of nbd-client's socket is none.
    #[error("--nbd-socket {0}: {1}")]
    NbdSocket(PathBuf, #[source] tonic::transport::Error),
    /// No metrics.
    #[error(transparent)]
    Observe(#[from] ObserveError),
    /// The server failed.
    #[error("serve: {0}")]
    Server(#[from] tonic::transport::Error),
}

/// Serves until `shutdown`; requests that are under way have the time for it that [`self::shutdown`] says.
pub async fn serve(
    options: Options,
    shutdown: impl Future<Output = ()> + Send,
) -> Result<(), ServeError> {
    let shares = options.shares.as_ref().map(|shares| &shares.account);
    let account = shares.or(options.pod_failover.as_ref()).cloned();
    serve_in_kubernetes(options, account, shutdown).await
}

/// As [`serve`]. With an account, the controller also follows claims and VolumeAttachments.
pub(crate) async fn serve_in_kubernetes(
    options: Options,
    account: Option<Account>,
    shutdown: impl Future<Output = ()> + Send,
) -> Result<(), ServeError> {
    ashlar_platform::grpc::remember_addresses_in(&options.socket.with_file_name(""));
    let binding = ashlar_platform::unstable::ClusterBinding::of(&options.metadata);
    if let Err(error) = binding.remember_in(&options.socket.with_file_name(""), false) {
        tracing::warn!(%error, "cannot read the cluster id");
    }
    let metadata = Metadata::new(&options.metadata, options.tls.as_ref())?;
    let observer = match options.metrics {
        None => None,
        Some(address) => {
            let version = env!("CARGO_PKG_VERSION");
            let observer = Observer::install("csi-driver", version, metrics::ALL)?;
            Some((observer.serve(address).await?, observer))
        }
    };
    let identity = IdentityService::new(options.driver_name.clone(), options.controller);
    let shares = match options.shares.filter(|_| options.controller) {
        None => None,
        Some(settings) => {
            let (tls, name) = (options.tls.clone(), options.driver_name.clone());
            Some(Shares::open(settings, metadata.clone(), tls, name).await?)
        }
    };
    let failover = match options.pod_failover.filter(|_| options.controller) {
        None => None,
        Some(account) => {
            Some(Failover::open(&account, metadata.clone(), options.driver_name.clone()).await?)
        }
    };
    let kubernetes = match account.filter(|_| options.controller) {
        None => None,
        Some(account) => Some(Kubernetes::open(&account, options.driver_name.clone()).await?),
    };
    let controller = options.controller.then(|| {
        ControllerService::new(metadata.clone(), shares.clone()).with_kubernetes(kubernetes.clone())
    });
    let group_controller = options.controller.then(|| {
        GroupControllerService::new(metadata.clone(), shares.clone()).with_kubernetes(kubernetes)
    });
    let snapshot_metadata = match options.controller {
        false => None,
        true => {
            let lists = BlockLists::new(&options.metadata, options.tls.clone())
                .map_err(ServeError::Lists)?;
            Some(SnapshotMetadataService::new(lists))
        }
    };
    let config = options.node.as_ref();
    let freezer = config.and_then(|c| c.freeze_dir.clone()).map(Freezer);
    let trim_interval = config.and_then(|c| c.trim_interval);
    if let Some(freezer) = &freezer {
        freezer.thaw_older(Duration::ZERO).await;
    }
    let node = match options.node {
        None => None,
        Some(config) => Some(node(config, metadata.clone())?),
    };
    let replication = options
        .controller
        .then(|| ReplicationService(metadata.clone()));
    let addons = AddonsIdentity {
        name: options.driver_name.clone(),
        controller: options.controller,
        node: node.is_some(),
    };
    let listener = listen(&options.socket).await?;
    if let Some(shares) = shares {
        tokio::spawn(shares.keep());
    }
    if let Some(controller) = controller.clone() {
        tokio::spawn(controller.release_stale_publications());
    }
    if let Some(failover) = failover {
        tokio::spawn(failover.run());
    }
    if let Some(node) = node.clone() {
        tokio::spawn(register(node.clone()));
        if let Some(freezer) = &freezer {
            tokio::spawn(freezer.clone().watch());
            tokio::spawn(node.clone().follow_freezes(freezer.clone()));
        }
        if let Some(interval) = trim_interval {
            tokio::spawn(node.clone().trim_periodically(interval));
        }
        tokio::spawn(node.keep_connected(options.driver_name.clone()));
    }
    if let Some((_, observer)) = &observer {
        tokio::spawn(watch(observer.clone(), metadata, node.clone()));
    }
    let (health, health_service) = tonic_health::server::health_reporter();
    health
        .set_serving::<IdentityServer<IdentityService>>()
        .await;
    let (cut, cut_layer) = Cut::new();
    let router =
        Server::builder()
            .layer(CountLayer)
            .layer(cut_layer)
            .max_concurrent_streams(Some(CONCURRENT_MAX))
            .http2_keepalive_interval(Some(KEEPALIVE))
            .add_service(health_service)
            .add_service(IdentityServer::new(identity))
            .add_optional_service(controller.map(|service| {
                ControllerServer::new(service).max_decoding_message_size(MESSAGE_BYTES_MAX)
            }))
            .add_optional_service(group_controller.map(|service| {
                GroupControllerServer::new(service).max_decoding_message_size(MESSAGE_BYTES_MAX)
            }))
            .add_optional_service(snapshot_metadata.map(SnapshotMetadataServer::new))
            .add_service(AddonsIdentityServer::new(addons))
            .add_optional_service(replication.map(ReplicationServer::new))
            .add_optional_service(node.clone().map(ReclaimSpaceNodeServer::new))
            .add_optional_service(node.map(|service| {
                NodeServer::new(service).max_decoding_message_size(MESSAGE_BYTES_MAX)
            }));
    tracing::info!(
        driver = options.driver_name,
        controller = options.controller,
        socket = %options.socket.display(),
        "serving CSI"
    );
    let (began, begun) = tokio::sync::oneshot::channel();
    let shutdown = async move {
        shutdown.await;
        // Nobody waits for it only if serving has ended.
        let _ = began.send(());
    };
    let limited = async {
        match begun.await {
            Ok(()) => cut.after_limits().await,
            Err(_) => std::future::pending().await,
        }
    };
    tokio::select! {
        served = router.serve_with_incoming_shutdown(connections(listener), shutdown) => served?,
        () = limited => {}
    }
    remove(&options.socket);
    if let Some(freezer) = freezer {
        freezer.thaw_older(Duration::ZERO).await;
    }
    Ok(())
}

fn node(config: NodeConfig, metadata: Metadata) -> Result<NodeService, ServeError> {
    crate::luks::RENEWALS.resume(config.nbd_socket.with_file_name("vault-tokens"));
    let attacher = Attacher::new(&config.nbd_socket)
        .map_err(|e| ServeError::NbdSocket(config.nbd_socket.clone(), e))?;
    Ok(NodeService::new(config.options, metadata, attacher))
}

/// Makes the node known, so that volumes can be published to it before anybody asks for its topology, and says again and again that it is
/// there.
async fn register(node: NodeService) {
    let mut is_told = false;
    loop {
        let outcome = node.register().await;
        if let Err(error) = &outcome
            && !is_told
        {
            tracing::warn!(%error, "cannot register this node; retrying");
        }
        is_told = outcome.is_err();
        let pause = if is_told {
            REGISTER_PAUSE
        } else {
            REGISTER_PERIOD
        };
        tokio::time::sleep(pause).await;
    }
}

/// Says whether what the driver needs answers.
async fn watch(observer: Arc<Observer>, metadata: Metadata, node: Option<NodeService>) {
    loop {
        let nbd = match &node {
            Some(node) => node.nbd_client_answers().await,
            None => true,
        };
        match (metadata.answers().await, nbd) {
            (true, true) => observer.set_ready(),
            (false, _) => observer.set_not_ready("the metadata cluster is unavailable"),
            (_, false) => observer.set_not_ready("nbd-client on this node is not responding"),
        }
        tokio::time::sleep(WATCH_PAUSE).await;
    }
}

fn remove(socket: &Path) {
    if let Err(error) = std::fs::remove_file(socket)
        && error.kind() != std::io::ErrorKind::NotFound
    {
        tracing::warn!(%error, socket = %socket.display(), "cannot remove the socket");
    }
}
