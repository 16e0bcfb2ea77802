//! The RWX controller's view of its Services, server pods and EndpointSlices.
//!
//! Invariant: once a list has shown that the watches lag, lists replace them until they have caught
//! up. So a watch that hangs on a dead API server does not delay a failover that is in progress.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use tokio::sync::Notify;

use super::Shares;
use super::actions::Share;
use super::record::{Record, server_of, volume_of};
use crate::error::Result;
use crate::kubernetes::When as _;
use crate::kubernetes::objects::name_of;
use crate::kubernetes::{Cache, Client, Object};

/// The objects of all RWX file systems.
pub(super) struct View {
    api: Client,
    labels: String,
    services: Cache<Service>,
    pods: Cache<Pod>,
    slices: Cache<EndpointSlice>,
    changed: Arc<Notify>,
    /// Whether the last list differed from the caches.
    lags: bool,
}

impl View {
    /// Starts the watches.
    pub(super) fn watch(shares: &Shares) -> Self {
        let (api, labels) = (shares.inner.api.clone(), shares.labels());
        let changed = Arc::new(Notify::new());
        Self {
            services: Cache::watch(api.own(), &labels, |_| {}, Some(changed.clone())),
            pods: Cache::watch(api.own(), &labels, |_| {}, Some(changed.clone())),
            slices: Cache::watch(api.own(), &labels, |_| {}, Some(changed.clone())),
            api,
            labels,
            changed,
            lags: false,
        }
    }

    /// Waits until all caches are filled.
    pub(super) async fn ready(&self) {
        tokio::join!(
            self.services.ready(),
            self.pods.ready(),
            self.slices.ready()
        );
    }

    /// Waits for a change since the last call.
    pub(super) async fn changed(&self) {
        self.changed.notified().await;
    }

    /// All file systems, normally from the caches. Not a basis for an action.
    pub(super) async fn current(&mut self) -> Result<Vec<Share>> {
        if self.lags {
            return self.fresh().await;
        }
        let (services, pods) = (copy(&self.services), copy(&self.pods));
        Ok(assemble(services, pods, copy(&self.slices)))
    }

    /// All file systems, read from the API server.
    pub(super) async fn fresh(&mut self) -> Result<Vec<Share>> {
        let (services, pods, slices) = (self.api.own(), self.api.own(), self.api.own());
        let listed = tokio::try_join!(
            services.with_labels(&self.labels),
            pods.with_labels(&self.labels),
            slices.with_labels(&self.labels),
        );
        let (services, pods, slices) = listed.map_err(|e| e.when("list the RWX file systems"))?;
        self.lags = differs(&self.services, &services)
            || differs(&self.pods, &pods)
            || differs(&self.slices, &slices);
        Ok(assemble(services, pods, slices))
    }
}

fn copy<K: Object>(cache: &Cache<K>) -> Vec<K> {
    let mut objects: Vec<K> = cache.objects().iter().map(|o| K::clone(o)).collect();
    // In the order of a list.
    objects.sort_by(|a, b| name_of(a).cmp(name_of(b)));
    objects
}

fn differs<K: Object>(cache: &Cache<K>, listed: &[K]) -> bool {
    let version = |object: &K| object.meta().resource_version.clone();
    let cached: BTreeSet<_> = cache.objects().iter().map(|o| version(o)).collect();
    cached != listed.iter().map(version).collect()
}

/// Groups the objects by volume.
fn assemble(services: Vec<Service>, pods: Vec<Pod>, slices: Vec<EndpointSlice>) -> Vec<Share> {
    let mut pods_of: HashMap<_, Vec<Pod>> = HashMap::new();
    for pod in pods {
        if let Some((volume, _)) = server_of(name_of(&pod)) {
            pods_of.entry(volume).or_default().push(pod);
        }
    }
    let mut slice_of = HashMap::new();
    for slice in slices {
        if let Some(volume) = volume_of(name_of(&slice)) {
            slice_of.insert(volume, slice);
        }
    }
    let mut all = Vec::new();
    for service in services {
        let Some(volume) = volume_of(name_of(&service)) else {
            continue;
        };
        match Record::of(&service) {
            Ok(record) => all.push(Share {
                volume,
                record,
                pods: pods_of.remove(&volume).unwrap_or_default(),
                slice: slice_of.remove(&volume),
                service,
            }),
            Err(error) => tracing::error!(%volume, %error, "cannot manage an RWX file system"),
        }
    }
    all
}
