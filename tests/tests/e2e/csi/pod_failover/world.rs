//! An Ashlar cluster and a Kubernetes control plane that share their nodes, and workloads on them.

use std::time::Duration;

use ashlar_tests::e2e::csi::Driver;
use ashlar_tests::e2e::{Cluster, ClusterSpec, Export, Kubernetes, NbdClient, wait_until};
use rustix::process::Signal;
use serde_json::{Value, json};

use super::agents::{Agents, claims, list};
use super::{DRIVER, PODS, text};

/// Far below the 6 minutes after which Kubernetes detaches a volume by itself.
const LIMIT: Duration = Duration::from_secs(150);

/// The nodes `node-1` to `node-3` have disks; `worker-N` only mount volumes.
pub(super) struct World {
    agents: Agents,
    pub(super) api: Kubernetes,
    pub(super) cluster: Cluster,
}

impl World {
    /// `None` if the test is skipped.
    pub(super) fn start(workers: u32) -> Option<Self> {
        if !Kubernetes::is_installed() {
            return None;
        }
        let cluster = Cluster::up(ClusterSpec::default());
        let mut api = Kubernetes::start(&cluster.scratch("kubernetes"), "csi.shares.enabled=false");
        api.start_controllers();
        api.create("namespaces", &json!({ "metadata": { "name": "apps" } }));
        let agents = Agents::new(&cluster);
        let workers: Vec<_> = (1..=workers).map(|n| format!("worker-{n}")).collect();
        for worker in &workers {
            agents.register(&cluster, worker);
        }
        for name in (1..=3).map(|n| format!("node-{n}")).chain(workers) {
            let metadata = json!({
                "name": name,
                "labels": { "kubernetes.io/hostname": name },
                "annotations": { "volumes.kubernetes.io/controller-managed-attach-detach": "true" },
            });
            let status = json!({
                "capacity": { "pods": "110", "cpu": "8", "memory": "32Gi" },
                "conditions": [{ "type": "Ready", "status": "True" }],
            });
            api.create("nodes", &json!({ "metadata": metadata, "status": status }));
        }
        Some(Self {
            agents,
            api,
            cluster,
        })
    }

    /// Starts a controller with the flags that the chart gives it by default.
    pub(super) fn controller(&self, name: &str, more: &[&str]) -> Driver {
        let connection = self.api.arguments();
        let mut arguments = vec!["--pod-failover", "--no-shares"];
        arguments.extend(
            connection
                .iter()
                .map(String::as_str)
                .chain(more.iter().copied()),
        );
        // Its node service registers `node-3`, which no test takes down.
        Driver::start(&self.cluster, name, "node-3", &arguments)
    }

    /// Plays the kubelets and the attacher until the condition holds.
    pub(super) fn until<T>(&mut self, what: &str, condition: impl Fn(&Self) -> Option<T>) -> T {
        wait_until(what, LIMIT, || {
            self.agents.step(&self.cluster, &self.api);
            std::thread::sleep(Duration::from_millis(100));
            condition(self)
        })
    }

    /// Creates an Ashlar volume with a PersistentVolume and a claim.
    pub(super) fn claim(&self, name: &str) {
        self.cluster.volume(name, "64MiB", 3);
        let id = text(&self.cluster.json(&["volume", "show", name])["id"]);
        self.bind(name, DRIVER, &id);
    }

    /// Creates an RWO PersistentVolume and a claim that is bound to it.
    pub(super) fn bind(&self, name: &str, driver: &str, handle: &str) {
        let (metadata, modes) = (json!({ "name": name }), ["ReadWriteOnce"]);
        let size = json!({ "storage": "64Mi" });
        let csi = json!({ "driver": driver, "volumeHandle": handle });
        let spec = json!({ "accessModes": modes, "capacity": size, "csi": csi });
        self.api.create(
            "persistentvolumes",
            &json!({ "metadata": metadata, "spec": spec }),
        );
        let resources = json!({ "requests": size });
        let spec = json!({ "accessModes": modes, "resources": resources, "volumeName": name });
        let claim = json!({ "metadata": metadata, "spec": spec });
        self.api.create("apps/persistentvolumeclaims", &claim);
    }

    /// Creates a StatefulSet with one pod that prefers `node`, and has a new claim of the same name
    /// and the existing claims `more`.
    pub(super) fn stateful_set(&self, name: &str, node: &str, more: &[&str]) {
        self.claim(name);
        let labels = json!({ "app": name });
        let pod = pod_spec(node, &[&[name], more].concat());
        let template = json!({ "metadata": { "labels": labels }, "spec": pod });
        let spec = json!({ "selector": { "matchLabels": labels }, "template": template });
        let object = json!({ "metadata": { "name": name }, "spec": spec });
        self.api.create("apps/statefulsets", &object);
    }

    /// The pod that runs with a claim and is not being deleted.
    pub(super) fn running(&self, claim: &str) -> Option<Value> {
        self.api.all(PODS).into_iter().find(|pod| {
            claims(pod).iter().any(|name| name == claim)
                && pod["status"]["phase"] == "Running"
                && pod["metadata"]["deletionTimestamp"].is_null()
        })
    }

    /// Waits until a pod runs with a claim, which must be on `node`.
    pub(super) fn wait_running(&mut self, claim: &str, node: &str) -> Value {
        let pod = self.until(claim, |world| world.running(claim));
        assert_eq!(pod["spec"]["nodeName"], node, "{claim}");
        pod
    }

    /// Waits until another pod than `old` runs with a claim. Returns its node.
    pub(super) fn wait_replaced(&mut self, claim: &str, old: &Value) -> String {
        let pod = self.until(&format!("the replacement for {claim}"), |world| {
            let pod = world.running(claim)?;
            (pod["metadata"]["uid"] != old["metadata"]["uid"]).then_some(pod)
        });
        text(&pod["spec"]["nodeName"])
    }

    /// Asserts that a pod still runs, and that its volume is neither fenced nor being detached.
    pub(super) fn assert_untouched(&self, claim: &str, pod: &Value) {
        let now = self.running(claim).unwrap_or_default();
        assert_eq!(now["metadata"]["uid"], pod["metadata"]["uid"], "{claim}");
        let node = text(&pod["spec"]["nodeName"]);
        assert_eq!(self.attached(claim), std::slice::from_ref(&node), "{claim}");
        assert_eq!(self.published(claim), [node], "{claim}");
    }

    /// Publishes a volume without a VolumeAttachment.
    pub(super) fn publish(&self, volume: &str, node: &str) {
        let id = text(&self.cluster.json(&["volume", "show", volume])["id"]);
        assert!(self.agents.publish(id, node.to_owned()));
    }

    /// The nodes to which Ashlar has published a volume.
    pub(super) fn published(&self, volume: &str) -> Vec<String> {
        let volume = self.cluster.json(&["volume", "show", volume]);
        list(&volume["publications"])
            .iter()
            .map(|p| text(&p["node"]))
            .collect()
    }

    /// The nodes with a VolumeAttachment of a volume that is not being deleted.
    pub(super) fn attached(&self, volume: &str) -> Vec<String> {
        let all = self.api.all("volumeattachments").into_iter();
        all.filter(|a| a["spec"]["source"]["persistentVolumeName"] == volume)
            .filter(|a| a["metadata"]["deletionTimestamp"].is_null())
            .map(|a| text(&a["spec"]["nodeName"]))
            .collect()
    }

    /// The message of an Event about a node or a pod.
    pub(super) fn event(&self, object: &str, reason: &str) -> Option<String> {
        let mut events = ["default/events", "apps/events"]
            .iter()
            .flat_map(|c| self.api.all(c));
        let event = events.find(|e| e["involvedObject"]["name"] == object && e["reason"] == reason);
        event.map(|event| text(&event["message"]))
    }

    /// A connection to a volume that is open on a node.
    pub(super) fn connect(&self, node: &str, volume: &str) -> NbdClient {
        let export = &self.agents.exports[&(node.to_owned(), volume.to_owned())];
        NbdClient::connect_unix(export.socket(), volume).unwrap()
    }

    /// Freezes or thaws the Ashlar processes of a node.
    pub(super) fn set_frozen(&self, node: &str, frozen: bool) {
        let (signal, verb) = match frozen {
            true => (Signal::STOP, "pause"),
            false => (Signal::CONT, "resume"),
        };
        let exports = self.agents.exports.iter();
        let exports = exports.filter(|((on, _), _)| on == node).map(|(_, e)| e);
        exports.for_each(|export: &Export| export.signal(signal));
        if let Some(number) = node.strip_prefix("node-") {
            self.cluster.ok(&["dev", verb, &format!("daemon-{number}")]);
        }
    }

    /// Stops or restarts a node's kubelet, and sets the condition and the taint as the node
    /// lifecycle controller would.
    pub(super) fn set_ready(&mut self, node: &str, ready: bool) {
        let (status, taints) = if ready {
            self.agents.down.remove(node);
            ("True", json!([]))
        } else {
            self.agents.down.insert(node.to_owned());
            let taint = json!({ "key": "node.kubernetes.io/unreachable", "effect": "NoSchedule" });
            ("Unknown", json!([taint]))
        };
        self.api
            .patch("nodes", node, &json!({ "spec": { "taints": taints } }));
        let status = json!({ "status": { "conditions": [{ "type": "Ready", "status": status }] } });
        self.api.patch("nodes", &format!("{node}/status"), &status);
    }
}

/// The spec of a pod with these claims that prefers `node`.
pub(super) fn pod_spec(node: &str, claims: &[&str]) -> Value {
    let volume =
        |claim: &&str| json!({ "name": claim, "persistentVolumeClaim": { "claimName": claim } });
    let mount = |claim: &&str| json!({ "name": claim, "mountPath": format!("/{claim}") });
    let mounts: Vec<_> = claims.iter().map(mount).collect();
    let on_node = json!({ "key": "kubernetes.io/hostname", "operator": "In", "values": [node] });
    let preferred = json!([{ "weight": 100, "preference": { "matchExpressions": [on_node] } }]);
    json!({
        "containers": [{ "name": "app", "image": "app", "volumeMounts": mounts }],
        "volumes": claims.iter().map(volume).collect::<Vec<_>>(),
        "affinity": { "nodeAffinity": { "preferredDuringSchedulingIgnoredDuringExecution": preferred } },
    })
}
