//! Both clusters and the operator. The test plays the kubelets whenever it waits.

use std::fs::{self, File};
use std::process::Command;
use std::time::Duration;

use ashlar_tests::e2e::{
    Cluster, ClusterSpec, Export, Helper, Kubernetes, NbdClient, binary, wait_until,
};
use ashlar_tests::views::resource_disagreements;
use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};
use serde_json::{Value, json};

const LIMIT: Duration = Duration::from_secs(300);

pub struct World {
    _operator: Helper,
    pub api: Kubernetes,
    pub cluster: Cluster,
    pub config: Value,
    pub metrics: String,
}

pub fn name(object: &Value) -> &str {
    object["metadata"]["name"].as_str().unwrap()
}

/// A condition of an object, or `null`.
pub fn condition<'a>(object: &'a Value, type_: &str) -> &'a Value {
    let mut all = object["status"]["conditions"]
        .as_array()
        .into_iter()
        .flatten();
    all.find(|c| c["type"] == type_).unwrap_or(&Value::Null)
}

impl World {
    pub fn start(values: &str) -> Option<Self> {
        if !Kubernetes::is_installed() {
            return None;
        }
        let cluster = Cluster::up(ClusterSpec {
            members: 1,
            ..ClusterSpec::default()
        });
        let mut api = Kubernetes::start(&cluster.scratch("kubernetes"), values);
        api.start_controllers_with(&[
            "disruption",
            "pvc-protection",
            "pv-protection",
            "deployment",
            "replicaset",
        ]);
        api.install(&["priorityclasses", "operator-rbac", "operator"]);
        (1..=3).for_each(|n| add_node(&api, n));
        let config = configure(&api, &cluster);
        let metrics = format!("127.0.0.1:{}", cluster.spare_port().unwrap());
        let log = File::create(cluster.scratch("operator.log")).unwrap();
        let operator = command(&api, &cluster, "ashlar-operator", None)
            .args([
                "run",
                "--metadata",
                &cluster.metadata(),
                "--metrics",
                &metrics,
                "--config",
            ])
            .arg(cluster.scratch("config.json"))
            .stderr(log)
            .spawn();
        Some(Self {
            _operator: Helper(operator.unwrap()),
            api,
            cluster,
            config,
            metrics,
        })
    }

    pub fn wait<T>(&self, what: &str, mut look: impl FnMut() -> Option<T>) -> T {
        wait_until(what, LIMIT, || {
            self.api
                .all("pods")
                .iter()
                .for_each(|pod| self.kubelet(pod));
            look()
        })
    }

    /// Waits until an object exists and satisfies a condition.
    pub fn object(&self, collection: &str, name: &str, holds: impl Fn(&Value) -> bool) -> Value {
        self.wait(&format!("{collection}/{name}"), || {
            self.api.get(collection, name).filter(&holds)
        })
    }

    /// Waits until the custom resources say what the CLI says.
    pub fn wait_views_agree(&self) {
        let mut last = Vec::new();
        self.wait("agreement of the resources with the CLI", || {
            let found = resource_disagreements(&|words| Ok(self.cluster.json(words)), &|kind| {
                self.api.all(kind)
            });
            if std::mem::replace(&mut last, found.unwrap()) != last {
                println!("disagreements: {last:#?}");
            }
            last.is_empty().then_some(())
        });
    }

    pub fn event(&self, namespace: &str, reason: &str) -> Value {
        self.event_with(namespace, reason, "")
    }

    /// Waits for an Event whose message contains a text.
    pub fn event_with(&self, namespace: &str, reason: &str, text: &str) -> Value {
        self.wait(reason, || {
            let mut all = self.api.all(&format!("{namespace}/events")).into_iter();
            all.find(|event| {
                event["reason"] == reason && event["message"].to_string().contains(text)
            })
        })
    }

    /// Runs `ashlar` for the pod of a Job. Any other pod just becomes ready.
    fn kubelet(&self, pod: &Value) {
        if pod["metadata"]["deletionTimestamp"].is_string() {
            return self.api.remove("pods", name(pod));
        }
        if pod["spec"]["nodeName"].is_null() || pod["status"]["phase"] != "Pending" {
            return;
        }
        let mut status =
            json!({ "phase": "Running", "conditions": [{ "type": "Ready", "status": "True" }] });
        if pod["metadata"]["ownerReferences"][0]["kind"] == "Job" {
            let container = &pod["spec"]["containers"][0];
            let arguments = container["args"].as_array().unwrap().iter();
            let output = self
                .cluster
                .ashlar(&Vec::from_iter(arguments.filter_map(Value::as_str)));
            let end = json!({ "exitCode": output.status.code(), "message": String::from_utf8_lossy(&output.stderr) });
            status = json!({
                "phase": if output.status.success() { "Succeeded" } else { "Failed" },
                "containerStatuses": [{ "name": container["name"], "state": { "terminated": end } }],
            });
        }
        let path = format!("{}/status", name(pod));
        self.api.patch("pods", &path, &json!({ "status": status }));
    }

    /// Writes a stamp to the first block of the volume `v`, and returns the previous one.
    pub fn swap_stamp(&self, stamp: u64) -> u64 {
        let export = Export::start(&self.cluster, "v");
        let mut client = NbdClient::connect_unix(export.socket(), "v").unwrap();
        let previous = client.read_stamp(0).unwrap();
        client.write_stamp(0, stamp).unwrap();
        client.flush().unwrap();
        drop(client);
        assert!(export.stop().success());
        previous
    }

    pub fn log(&self) -> String {
        fs::read_to_string(self.cluster.scratch("operator.log")).unwrap_or_default()
    }
}

impl Drop for World {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("--- operator\n{}", self.log());
        }
    }
}

/// The operator's binary under a service account, whose token may be bound to a pod.
pub fn command(api: &Kubernetes, cluster: &Cluster, account: &str, pod: Option<&str>) -> Command {
    let mut command = cluster.command(&binary("ashlar-operator"));
    command.args(api.arguments_as(account, pod));
    command
}

pub fn add_node(api: &Kubernetes, number: u32) {
    let name = format!("node-{number}");
    let labels = json!({ "kubernetes.io/hostname": name, "kubernetes.io/os": "linux" });
    let status = json!({
        "capacity": { "cpu": "8", "memory": "16Gi", "pods": "100" },
        "conditions": [{ "type": "Ready", "status": "True" }],
    });
    api.create(
        "nodes",
        &json!({ "metadata": { "name": name, "labels": labels }, "status": status }),
    );
}

/// Writes the chart's settings, with their two paths moved into the test's directory.
fn configure(api: &Kubernetes, cluster: &Cluster) -> Value {
    let map = api.get("configmaps", "ashlar-operator").unwrap();
    let mut config: Value = map["data"]["config.json"]
        .as_str()
        .unwrap()
        .parse()
        .unwrap();
    config["hostDisk"]["path"] = json!(cluster.scratch("host-disk"));
    // This machine's file system may be fuller than the chart allows.
    config["hostDisk"]["keepFreePercent"] = json!(1);
    config["nodeCertificates"]["authority"] = json!(cluster.scratch(""));
    let (key, mut ca) = (KeyPair::generate().unwrap(), CertificateParams::default());
    ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    for (file, text) in [
        ("ca.crt", ca.self_signed(&key).unwrap().pem()),
        ("ca.key", key.serialize_pem()),
        ("config.json", config.to_string()),
    ] {
        fs::write(cluster.scratch(file), text).unwrap();
    }
    config
}
