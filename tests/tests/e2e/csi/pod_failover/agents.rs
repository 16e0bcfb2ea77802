//! The parts of Kubernetes that the test plays: the kubelets and the external attacher.
//!
//! A pod "runs" as a real `nbd-client` that has the pod's Ashlar volume open on its node. A claim,
//! its PersistentVolume and the Ashlar volume all have the same name.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_tests::e2e::csi::{Driver, mount};
use ashlar_tests::e2e::{Cluster, Export, Kubernetes};
use csi_driver::rpc;
use csi_driver::rpc::volume_capability::access_mode::Mode;
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use super::{DRIVER, PODS, text};

/// The state of all kubelets, and the attacher's connection to the driver.
pub(super) struct Agents {
    /// The open volumes, by node and name.
    pub(super) exports: BTreeMap<(String, String), Export>,
    /// The nodes whose kubelet does nothing.
    pub(super) down: BTreeSet<String>,
    csi: Driver,
    runtime: Runtime,
}

impl Agents {
    pub(super) fn new(cluster: &Cluster) -> Self {
        Self {
            exports: BTreeMap::new(),
            down: BTreeSet::new(),
            csi: Driver::controller_only(cluster, "attacher"),
            runtime: Runtime::new().unwrap(),
        }
    }

    /// Registers a node without disks, as its CSI node plugin does.
    pub(super) fn register(&self, cluster: &Cluster, node: &str) {
        let plugin = Driver::start(cluster, node, node, &[]);
        let info = async {
            plugin
                .node()
                .node_get_info(rpc::NodeGetInfoRequest {})
                .await
        };
        self.runtime.block_on(info).unwrap();
    }

    /// One round of the attacher and of each kubelet that is up.
    pub(super) fn step(&mut self, cluster: &Cluster, api: &Kubernetes) {
        let volumes = api.all("persistentvolumes").into_iter();
        let volumes = volumes.map(|v| (text(&v["metadata"]["name"]), v["spec"]["csi"].clone()));
        let volumes: BTreeMap<String, Value> = volumes.collect();
        for attachment in api.all("volumeattachments") {
            let name = text(&attachment["spec"]["source"]["persistentVolumeName"]);
            self.attacher(api, &attachment, &volumes[&name]);
        }
        let pods = api.all(PODS);
        for node in api.all("nodes") {
            if !self.down.contains(&text(&node["metadata"]["name"])) {
                self.kubelet(cluster, api, &node, &pods, &volumes);
            }
        }
    }

    fn attacher(&self, api: &Kubernetes, attachment: &Value, csi: &Value) {
        let name = text(&attachment["metadata"]["name"]);
        let (volume_id, node_id) = (
            text(&csi["volumeHandle"]),
            text(&attachment["spec"]["nodeName"]),
        );
        let is_foreign = csi["driver"] != DRIVER;
        let finalizers = |list: &[&str]| {
            let change = json!({ "metadata": { "finalizers": list } });
            api.patch("volumeattachments", &name, &change);
        };
        if attachment["metadata"]["deletionTimestamp"].is_string() {
            let request = rpc::ControllerUnpublishVolumeRequest {
                volume_id,
                node_id,
                ..Default::default()
            };
            let call = async {
                self.csi
                    .controller()
                    .controller_unpublish_volume(request)
                    .await
            };
            if is_foreign || self.runtime.block_on(call).is_ok() {
                finalizers(&[]);
            }
        } else if attachment["status"]["attached"] != true {
            finalizers(&["external-attacher/test"]);
            if is_foreign || self.publish(volume_id, node_id) {
                let change = json!({ "status": { "attached": true } });
                api.patch("volumeattachments", &format!("{name}/status"), &change);
            }
        }
    }

    /// Returns whether the driver has published the volume.
    pub(super) fn publish(&self, volume_id: String, node_id: String) -> bool {
        let request = rpc::ControllerPublishVolumeRequest {
            volume_id,
            node_id,
            volume_capability: Some(mount(Mode::SingleNodeWriter)),
            ..Default::default()
        };
        let call = async {
            self.csi
                .controller()
                .controller_publish_volume(request)
                .await
        };
        self.runtime.block_on(call).is_ok()
    }

    fn kubelet(
        &mut self,
        cluster: &Cluster,
        api: &Kubernetes,
        node: &Value,
        pods: &[Value],
        volumes: &BTreeMap<String, Value>,
    ) {
        let name = text(&node["metadata"]["name"]);
        let unique_name = |claim: &String| {
            let csi = &volumes[claim];
            format!(
                "kubernetes.io/csi/{}^{}",
                text(&csi["driver"]),
                text(&csi["volumeHandle"])
            )
        };
        let pods = pods.iter().filter(|pod| pod["spec"]["nodeName"] == *name);
        let (ending, active): (Vec<&Value>, Vec<&Value>) =
            pods.partition(|pod| pod["metadata"]["deletionTimestamp"].is_string());
        let wanted: BTreeSet<String> = active.iter().flat_map(|pod| claims(pod)).collect();
        self.exports
            .retain(|(on, claim), _| *on != name || wanted.contains(claim));
        let in_use: Vec<String> = wanted.iter().map(unique_name).collect();
        if list(&node["status"]["volumesInUse"]) != in_use.as_slice() {
            let change = json!({ "status": { "volumesInUse": in_use } });
            api.patch("nodes", &format!("{name}/status"), &change);
        }
        for pod in ending {
            api.remove(PODS, &text(&pod["metadata"]["name"]));
        }
        let attached = list(&node["status"]["volumesAttached"]);
        let is_attached =
            |claim: &String| attached.iter().any(|a| a["name"] == *unique_name(claim));
        for pod in active {
            if pod["status"]["phase"] != "Pending" || !claims(pod).iter().all(is_attached) {
                continue;
            }
            for claim in claims(pod)
                .into_iter()
                .filter(|c| volumes[c]["driver"] == DRIVER)
            {
                let process = format!("{claim}-{name}");
                let export = Export::start_with(cluster, &claim, &process, &["--node", &name]);
                self.exports.insert((name.clone(), claim), export);
            }
            let status = format!("{}/status", text(&pod["metadata"]["name"]));
            api.patch(PODS, &status, &json!({ "status": { "phase": "Running" } }));
        }
    }
}

/// The elements of a list that may be absent.
pub(super) fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// The names of a pod's claims.
pub(super) fn claims(pod: &Value) -> Vec<String> {
    let volumes = list(&pod["spec"]["volumes"]).iter();
    volumes
        .map(|v| text(&v["persistentVolumeClaim"]["claimName"]))
        .collect()
}
