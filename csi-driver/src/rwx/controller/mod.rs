//! RWX controller, which keeps one NFS server pod running for each RWX file system in use.
//!
//! The desired state is an annotation on the volume's Service (`record`). CSI requests only update
//! its users and wait. The leading controller observes the cluster (`view`, `reconciler`), picks
//! the next step (`planner`, `placement`) and executes it (`actions`).
//!
//! Invariants:
//! - The only in-memory state is how long each pod has been unreachable. Any step can be
//!   interrupted and repeated by another controller.
//! - The volume is published exclusively to one server's node, after it is unpublished from the
//!   previous one. The new epoch fences the previous server.
//! - RWX and other access exclude each other. Each side writes before it checks for the other: the
//!   Service is created before publications are read, and vice versa.

mod actions;
mod placement;
mod planner;
mod reconciler;
mod record;
mod servers;
mod template;
mod unserved;
mod view;

use std::collections::HashMap;
use std::fmt;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ashlar_platform::identity::Tls;
use ashlar_proto::ids::VolumeId;
use ashlar_proto::rpc::metadata as pb;
use k8s_openapi::api::core::v1::{Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use serde_json::json;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tonic::Status;

pub use crate::kubernetes::{Account, AccountError};
pub(crate) use planner::SILENCE;
pub use record::Use;

use self::reconciler::Reconciler;
use self::record::{Record, name, pod_name, server_of, volume_of};
use self::servers::Servers;
use crate::clients::metadata::Metadata;
use crate::error::{Error, Result};
use crate::kubernetes::When as _;
use crate::kubernetes::objects::{address_like, cluster_ip, name_of, node_of};
use crate::kubernetes::{ApiError, Client, Leader};
#[doc(hidden)]
pub use crate::params::publish_context::ADDRESS_KEY;
use crate::params::storage_class::{FsType, ShareServer};
use crate::params::validate::{Capability, Mode};

/// Label of all objects of shares; its value is the driver's name.
const LABEL: &str = "csi.ashlar.io/share";
/// Time for a share's first server to come up, before the caller is told to ask again.
const PUBLISH_LIMIT: Duration = Duration::from_secs(25);
/// Pause between two looks for it.
const PUBLISH_PAUSE: Duration = Duration::from_millis(250);
/// Changes of a record that may be lost to somebody quicker.
const TRIES_MAX: u32 = 20;
/// Services that are created at once. The API server aborts a request that times out, so a slow one
/// may finish none of a larger burst.
const CREATIONS_MAX: usize = 4;

/// How shares are served.
#[derive(Clone, Debug)]
pub struct ShareOptions {
    /// The Kubernetes API, and who asks it.
    pub account: Account,
    /// The template of a server's pod.
    pub pod: PathBuf,
    /// Labels of nbd-client's pods, as in `a=b,c=d`: servers go where one is ready.
    pub client_pods: String,
}

/// The shares of a cluster.
#[derive(Clone)]
pub struct Shares {
    inner: Arc<Inner>,
}

struct Inner {
    api: Client,
    metadata: Metadata,
    servers: Servers,
    options: ShareOptions,
    driver_name: String,
    /// When this process began.
    started: Instant,
    creations: Semaphore,
}

impl fmt::Debug for Shares {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Shares({})", self.inner.driver_name)
    }
}

/// Whether a capability asks for a share.
pub fn is_share(capability: &Capability) -> bool {
    capability.mode == Mode::ManyWriters && !capability.is_block()
}

/// What is said where no Kubernetes API is known.
pub fn not_offered() -> Error {
    Error::Precondition(
        "an RWX file system (ReadWriteMany) needs an NFS server pod, but this controller was \
         started without --kubernetes or with --no-shares; set csi.shares.enabled in the \
         chart, or use volumeMode: Block"
            .to_owned(),
    )
}

/// How somebody has a volume that no server of a share has had yet, and what ends that. Who attached it by hand may be mending it: a server would take
/// it away in the middle. A storage daemon that only cares for it leaves by itself.
fn other_use(volume: &pb::Volume) -> Option<String> {
    if let Some(other) = volume.publications.first() {
        return Some(format!(
            "published to node {}, but not as an RWX file system (ReadWriteMany); stop the \
             pod that uses it there",
            other.node_name
        ));
    }
    let holder = volume.holder.as_ref();
    let by_hand = holder.filter(|h| h.mode() != pb::AttachMode::Care);
    by_hand.map(|h| {
        format!(
            "attached by {}, without a publication; detach it there",
            h.client_name
        )
    })
}

/// Who wants to use a share, and how.
#[derive(Clone, Debug)]
pub struct User {
    /// The node.
    pub node: String,
    /// What it may do.
    pub usage: Use,
    /// For the first server: the file system to make if there is none.
    pub fs_type: FsType,
    /// For the first server, too.
    pub server: ShareServer,
    /// For all servers: the secret with the keys, if the volume is encrypted.
    pub secret: Option<String>,
}

/// Whether a node still has the volume after it was taken from a share's users.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Left {
    /// The volume is a share, and the node had no other right.
    Share,
    /// The volume is published as any other, or not at all.
    Other,
}

/// File systems that are held still.
#[derive(Debug, Default)]
struct Frozen(Vec<(VolumeId, IpAddr)>);

impl Shares {
    /// Reads the account.
    pub async fn open(
        options: ShareOptions,
        metadata: Metadata,
        tls: Option<Arc<Tls>>,
        driver_name: String,
    ) -> std::result::Result<Self, AccountError> {
        let inner = Inner {
            api: Client::open(&options.account).await?,
            metadata,
            servers: Servers::new(tls),
            options,
            driver_name,
            started: Instant::now(),
            creations: Semaphore::new(CREATIONS_MAX),
        };
        Ok(Self {
            inner: Arc::new(inner),
        })
    }

    /// Looks after the shares for as long as this process is the one to do it; never returns.
    pub async fn keep(self) {
        let lease = format!("shares.{}", self.inner.driver_name);
        let leader = Leader::new(&self.inner.api, lease);
        let reconciler = Reconciler::new(self, leader.tenure());
        tokio::join!(leader.run(), reconciler.run());
    }

    fn labels(&self) -> String {
        format!("{LABEL}={}", self.inner.driver_name)
    }

    async fn find(&self, volume: VolumeId) -> Result<Option<(Service, Record)>> {
        let found = self.inner.api.own::<Service>().get(&name(volume)).await;
        let found =
            found.map_err(|e| e.when(format!("look up the NFS server of volume {volume}")))?;
        found
            .map(|service| Record::of(&service).map(|record| (service, record)))
            .transpose()
    }

    /// Refuses a volume that is served as a share: nobody else may have it. Who had it before somebody wished to share it (`has_it`) keeps it.
    pub async fn refuse_share(&self, volume: VolumeId, has_it: bool) -> Result<()> {
        match self.find(volume).await? {
            None => Ok(()),
            Some((_, record)) if has_it && record.generation == 0 => Ok(()),
            Some((_, record)) if record.users.is_empty() => Err(Error::Busy(format!(
                "volume {volume}, whose NFS export is being removed,"
            ))),
            Some((_, record)) => {
                let users: Vec<&str> = record.users.keys().map(String::as_str).collect();
                Err(Error::Precondition(format!(
                    "volume {volume} is mounted as an RWX file system (ReadWriteMany) by {}; \
                     stop the pods that mount it first",
                    users.join(", ")
                )))
            }
        }
    }

    /// Whether a volume's publication to `node` is that of its share's server.
    pub async fn is_servers_node(&self, volume: VolumeId, node: &str) -> Result<bool> {
        let found = self.find(volume).await?;
        Ok(found.is_some_and(|(_, r)| r.generation > 0 && r.node == node))
    }

    /// Makes a node a user of a share, and waits until the share has had a server; the address to mount.
    pub async fn publish(&self, volume: VolumeId, user: User) -> Result<IpAddr> {
        let begun = Instant::now();
        loop {
            if let Some(address) = self.try_publish(volume, &user).await? {
                return Ok(address);
            }
            if begun.elapsed() >= PUBLISH_LIMIT {
                let why = format!(
                    "its first NFS server is not up yet: see `kubectl -n {} get pods -l \
                     {LABEL}` and their events. If there is no pod, no node has a ready \
                     nbd-client that can attach volumes",
                    self.inner.api.namespace()
                );
                let doing = format!("export volume {volume}");
                return Err(Error::remote(doing, Status::unavailable(why)));
            }
            tokio::time::sleep(PUBLISH_PAUSE).await;
        }
    }

    async fn try_publish(&self, volume: VolumeId, user: &User) -> Result<Option<IpAddr>> {
        let doing = || format!("export volume {volume} to node {}", user.node);
        let Some((service, mut record)) = self.find(volume).await? else {
            let mut record = Record::new(user.fs_type, user.server, user.secret.clone());
            record.users.insert(user.node.clone(), user.usage);
            return match self.make_service(volume, &record, None).await {
                Ok(_) | Err(ApiError::Exists) => Ok(None),
                Err(error) => Err(error.when(doing())),
            };
        };
        match record.users.get(&user.node) {
            Some(usage) if *usage == user.usage => {}
            Some(_) => {
                return Err(Error::Exists(format!(
                    "volume {volume} is already published to node {} with a different \
                     read-only setting; unpublish it there first",
                    user.node
                )));
            }
            None => {
                record.users.insert(user.node.clone(), user.usage);
                return match self.write(&service, &record).await {
                    Ok(_) | Err(ApiError::Conflict | ApiError::Missing) => Ok(None),
                    Err(error) => Err(error.when(doing())),
                };
            }
        }
        if record.generation == 0 {
            self.refuse_published(volume, &user.node).await?;
            return Ok(None);
        }
        let slice = self
            .inner
            .api
            .own::<EndpointSlice>()
            .get(&name(volume))
            .await;
        let served = slice.map_err(|e| e.when(doing()))?.is_some();
        Ok(cluster_ip(&service).filter(|_| served))
    }

    pub(crate) async fn has_service(&self, volume: VolumeId) -> Result<bool> {
        Ok(self.find(volume).await?.is_some())
    }

    /// Recreates a deleted Service at the address that its users have mounted. Returns whether it did.
    pub(crate) async fn restore(
        &self,
        volume: VolumeId,
        address: IpAddr,
        users: Vec<User>,
        published_to: String,
    ) -> Result<bool> {
        let doing = || format!("recreate the Service {}", name(volume));
        let (Some(first), None) = (users.first(), self.find(volume).await?) else {
            return Ok(false);
        };
        let mut record = Record::new(first.fs_type, first.server, first.secret.clone());
        record.users = users.into_iter().map(|u| (u.node, u.usage)).collect();
        // The last server may still run. Its successor needs another name, and must fence it.
        (record.generation, record.node) = (1, published_to);
        let pods = self.inner.api.own::<Pod>();
        for pod in (pods.with_labels(&self.labels()).await).map_err(|e| e.when(doing()))? {
            if let Some((of, generation)) = server_of(name_of(&pod))
                && of == volume
                && generation >= record.generation
            {
                (record.generation, record.node) = (generation, node_of(&pod).to_owned());
            }
        }
        match self.make_service(volume, &record, Some(address)).await {
            Ok(_) => Ok(true),
            // Another controller came first, and has taken the address.
            Err(_) if self.has_service(volume).await? => Ok(false),
            Err(error) => Err(error.when(doing())),
        }
    }

    /// Refuses to share a volume that somebody has in another way, and forgets the wish.
    async fn refuse_published(&self, volume: VolumeId, node: &str) -> Result<()> {
        let found = self.inner.metadata.volume(volume).await?;
        let why = match found.as_ref().map(other_use) {
            None => Error::NotFound(format!("volume {volume} does not exist")),
            Some(None) => return Ok(()),
            Some(Some(other)) => Error::Precondition(format!("volume {volume} is {other} first")),
        };
        if self.has_server(volume).await? {
            // It was begun meanwhile, and written down before it was published.
            return Ok(());
        }
        self.leave(volume, node).await?;
        Err(why)
    }

    async fn has_server(&self, volume: VolumeId) -> Result<bool> {
        let found = self.find(volume).await?;
        Ok(found.is_some_and(|(_, record)| record.generation > 0))
    }

    /// Takes a node from the users of a share; an empty one: all of them.
    pub async fn leave(&self, volume: VolumeId, node: &str) -> Result<Left> {
        let doing = || format!("remove node {node} from the users of volume {volume}");
        for _ in 0..TRIES_MAX {
            let Some((service, mut record)) = self.find(volume).await? else {
                return Ok(Left::Other);
            };
            let left = match record.generation {
                // It had no server yet, so what there is of publications is somebody else's.
                0 => Left::Other,
                _ => Left::Share,
            };
            let before = record.users.len();
            record.users.retain(|n, _| !node.is_empty() && n != node);
            if record.users.len() == before {
                return Ok(left);
            }
            match self.write(&service, &record).await {
                Ok(_) => return Ok(left),
                Err(ApiError::Conflict | ApiError::Missing) => {}
                Err(error) => return Err(error.when(doing())),
            }
        }
        Err(Error::Busy(format!("the users of volume {volume}")))
    }

    /// The users of every share that has, or had, a server.
    pub async fn users(&self) -> Result<HashMap<VolumeId, Vec<String>>> {
        let services = self.inner.api.own::<Service>();
        let services = services.with_labels(&self.labels()).await;
        let services = services.map_err(|e| e.when("list the RWX file systems"))?;
        let mut users = HashMap::new();
        for service in services {
            let volume = volume_of(name_of(&service));
            if let (Some(volume), Ok(record)) = (volume, Record::of(&service))
                && record.generation > 0
            {
                users.insert(volume, record.users.into_keys().collect());
            }
        }
        Ok(users)
    }

    /// The address of a share's server; `None` if nobody uses the volume as a share.
    async fn server(&self, volume: VolumeId) -> Result<Option<IpAddr>> {
        let Some((service, record)) = self.find(volume).await? else {
            return Ok(None);
        };
        if record.generation == 0 || record.users.is_empty() {
            return Ok(None);
        }
        let doing = || format!("find the NFS server of volume {volume}");
        let pod_name = pod_name(volume, record.generation);
        let pod = self.inner.api.own::<Pod>().get(&pod_name).await;
        let like = cluster_ip(&service);
        let address = match (pod.map_err(|e| e.when(doing()))?, like) {
            (Some(pod), Some(like)) => address_like(&pod, like),
            _ => None,
        };
        let why = "the server is being replaced; retry when it is ready";
        address
            .map(Some)
            .ok_or_else(|| Error::remote(doing(), Status::unavailable(why)))
    }

    /// Grows the file system of a share to its volume's size; false if the volume is no share now, and its node has to do so.
    pub async fn grow(&self, volume: &pb::Volume) -> Result<bool> {
        let Some(id) = VolumeId::from_slice(&volume.volume_id) else {
            return Ok(false);
        };
        let Some(address) = self.server(id).await? else {
            return Ok(false);
        };
        self.inner.servers.grow(address, volume.size_bytes).await?;
        Ok(true)
    }

    /// Does something while the shares among these volumes are whole on them and hold still.
    pub async fn still<T>(
        shares: Option<&Self>,
        volumes: &[VolumeId],
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let Some(shares) = shares else {
            return work.await;
        };
        let mut frozen = Frozen::default();
        let done = match shares.freeze(volumes, &mut frozen).await {
            Ok(()) => work.await,
            Err(error) => Err(error),
        };
        shares.thaw(frozen).await;
        done
    }

    async fn freeze(&self, volumes: &[VolumeId], frozen: &mut Frozen) -> Result<()> {
        let mut shares = Vec::new();
        for volume in volumes {
            let address = self.server(*volume).await?;
            shares.extend(address.map(|address| (*volume, address)));
        }
        // Also if answers are lost.
        frozen.0 = shares;
        let addresses = frozen.0.iter().map(|(_, address)| *address).collect();
        self.inner.servers.freeze_all(addresses).await
    }

    async fn thaw(&self, frozen: Frozen) {
        // At the same time, too: one whose server is silent by now holds up no others.
        let mut thawing = JoinSet::new();
        for (volume, address) in frozen.0 {
            let servers = self.inner.servers.clone();
            thawing.spawn(async move { (volume, servers.thaw(address).await) });
        }
        while let Some(Ok((volume, thawed))) = thawing.join_next().await {
            match thawed {
                Ok(true) => {}
                Ok(false) => {
                    tracing::warn!(%volume, "the file system did not stay frozen until the snapshot completed; \
                         the snapshot is still crash-consistent");
                }
                Err(error) => {
                    tracing::warn!(%volume, %error, "cannot thaw the file system; it thaws automatically when the freeze \
                         expires");
                }
            }
        }
    }

    async fn make_service(
        &self,
        volume: VolumeId,
        record: &Record,
        address: Option<IpAddr>,
    ) -> std::result::Result<Service, ApiError> {
        let service = json!({
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": {
                "name": name(volume),
                "labels": { LABEL: self.inner.driver_name },
                "annotations": record.annotation(),
            },
            // No selector: the controller says where it leads.
            "spec": {
                "clusterIP": address,
                "ports": [{ "name": "nfs", "port": crate::mounter::nfs::NFS_PORT, "protocol": "TCP" }],
            },
        });
        // A deleted Service does not queue, because pods hang without it.
        let _permit = match address {
            Some(_) => None,
            None => tokio::time::timeout(PUBLISH_LIMIT, self.inner.creations.acquire())
                .await
                .map_err(|_| ApiError::Unavailable("still creating other Services".to_owned()))?
                .ok(),
        };
        self.inner.api.own().create(&service).await
    }

    /// Replaces the record, if the Service is still what it was read from.
    async fn write(
        &self,
        service: &Service,
        record: &Record,
    ) -> std::result::Result<Service, ApiError> {
        let change = json!({ "metadata": { "annotations": record.annotation() } });
        self.inner.api.own().patch(service, change).await
    }
}

#[cfg(test)]
mod tests;
