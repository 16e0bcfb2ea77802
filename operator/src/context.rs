//! What the controllers share: clients, settings and caches.

use std::collections::BTreeMap;
use std::sync::Arc;

use ashlar_kube::events::EventQueue;
use ashlar_kube::{Cache, Client, Object};
use k8s_openapi::api::core::v1::{
    ConfigMap, Namespace, Node, PersistentVolume, PersistentVolumeClaim, Pod,
};
use k8s_openapi::api::storage::v1::StorageClass;
use kube::ResourceExt as _;
use serde_json::{Value, json};

use crate::config::Config;
use crate::metadata::Metadata;
use crate::pruning;

pub const COMPONENT: &str = "app.kubernetes.io/component";

pub struct Context {
    pub api: Client,
    pub metadata: Metadata,
    pub config: Config,
    pub events: EventQueue,
    pub nodes: Cache<Node>,
    /// The pods of the release.
    pub pods: Cache<Pod>,
    /// The claims in the release's namespace.
    pub claims: Cache<PersistentVolumeClaim>,
    pub volumes: Cache<PersistentVolume>,
    pub classes: Cache<StorageClass>,
    namespaces: Cache<Namespace>,
}

impl Context {
    /// Returns once the caches are complete.
    pub async fn start(api: Client, metadata: Metadata, config: Config) -> Self {
        let without_images = |node: &mut Node| {
            if let Some(status) = &mut node.status {
                status.images = None;
            }
        };
        let cx = Self {
            events: EventQueue::start(&api, "ashlar.io/operator", "Reconcile"),
            nodes: Cache::watch(api.all(), "", without_images, None),
            pods: Cache::watch(api.own(), &config.selector(), |_| (), None),
            claims: Cache::watch(api.own(), "", |_| (), None),
            volumes: Cache::watch(api.all(), "", |_| (), None),
            classes: Cache::watch(api.all(), "", |_| (), None),
            namespaces: Cache::watch(api.all(), "", |_| (), None),
            api,
            metadata,
            config,
        };
        tokio::join!(
            cx.nodes.ready(),
            cx.pods.ready(),
            cx.claims.ready(),
            cx.volumes.ready(),
            cx.classes.ready(),
            cx.namespaces.ready()
        );
        cx
    }

    /// The pods of one of the chart's components.
    pub fn pods_of(&self, component: &str) -> Vec<Arc<Pod>> {
        let mut pods = self.pods.objects();
        pods.retain(|pod| label(&**pod, COMPONENT) == Some(component));
        pods
    }

    pub fn namespaces_by_name(&self) -> BTreeMap<String, Arc<Namespace>> {
        let all = self.namespaces.objects().into_iter();
        all.map(|found| (found.name_any(), found)).collect()
    }

    /// The labels of an object that the operator creates.
    pub fn labels(&self, component: &str) -> Value {
        json!({
            "app.kubernetes.io/name": "ashlar",
            "app.kubernetes.io/instance": self.config.release,
            "app.kubernetes.io/managed-by": "ashlar-operator",
            COMPONENT: component,
        })
    }

    /// The metadata of an object that the operator creates without an owner.
    pub fn unowned_metadata(&self, name: &str, component: &str) -> Value {
        json!({ "name": name, "labels": self.labels(component), "annotations": pruning::annotations() })
    }

    /// The owner of objects that must outlive the operator's pod, but not the release.
    pub async fn owner_references(&self) -> anyhow::Result<Value> {
        let name = format!("{}-operator", self.config.name);
        let owner = self.api.own::<ConfigMap>().get(&name).await?;
        let owner = owner.ok_or_else(|| anyhow::anyhow!("the ConfigMap {name} does not exist"))?;
        Ok(json!([{
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "name": name,
            "uid": owner.uid(),
            "controller": true,
        }]))
    }
}

pub fn label<'a>(object: &'a impl Object, key: &str) -> Option<&'a str> {
    object.labels().get(key).map(String::as_str)
}

pub fn annotation<'a>(object: &'a impl Object, key: &str) -> Option<&'a str> {
    object.annotations().get(key).map(String::as_str)
}

/// The time since an object's creation.
pub fn age_seconds(object: &impl Object) -> i64 {
    object
        .creation_timestamp()
        .map_or(0, |at| seconds_since(&at))
}

pub fn seconds_since(time: &k8s_openapi::apimachinery::pkg::apis::meta::v1::Time) -> i64 {
    k8s_openapi::jiff::Timestamp::now().as_second() - time.0.as_second()
}

/// FNV-1a, which unlike the standard hasher is the same in every release.
pub fn stable_hash(text: &str) -> String {
    let step = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3);
    format!("{:016x}", text.bytes().fold(0xcbf2_9ce4_8422_2325, step))
}
