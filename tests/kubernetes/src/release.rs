//! Ashlar's Helm release, installed and upgraded as `docs/install/kubernetes.md` says.

use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;

use crate::cluster::{Cluster, Node, SOURCE};
use crate::kubectl::{Kubectl, list, text};
use crate::process::{run, wait_until};

const NAMESPACE: &str = "ashlar-system";

pub struct Release<'a> {
    pub cluster: &'a Cluster,
    /// kubectl in the release's namespace.
    pub system: Kubectl<'a>,
}

impl<'a> Release<'a> {
    /// The release, which need not be installed.
    pub fn new(cluster: &'a Cluster) -> Self {
        let system = Kubectl {
            cluster,
            namespace: NAMESPACE,
        };
        Self { cluster, system }
    }

    /// Installs the chart with disks on `storage`, unless the cluster has a release.
    pub fn install(cluster: &'a Cluster, storage: &[Node], settings: &[&str]) -> Self {
        Self::install_chart(cluster, &current_chart(), storage, settings)
    }

    /// As [`Self::install`], with the chart of any release.
    pub fn install_chart(
        cluster: &'a Cluster,
        chart: &Path,
        storage: &[Node],
        settings: &[&str],
    ) -> Self {
        let release = Self::new(cluster);
        let system = release.system;
        if !system.get(&format!("namespace/{NAMESPACE}")).is_null() {
            return release;
        }
        println!("Installing the chart");
        for node in storage {
            system.run(&format!("label node {node} ashlar.io/storage=true"));
        }
        release.create_namespace();
        let values = format!("--values={SOURCE}/values.yaml");
        release.deploy("install", chart, &values, settings);
        assert!(release.ashlar("pool list").contains("main"));
        for pod in system.items("pods") {
            for container in list(&pod["status"]["containerStatuses"]) {
                assert_eq!(container["restartCount"], 0, "{container}");
            }
        }
        // The CLI prints its answer, and no warning.
        let mut command = system.command("exec ashlar-metadata-1 -- ashlar node list");
        let stderr = command.output().unwrap().stderr;
        assert_eq!(String::from_utf8_lossy(&stderr), "");
        release
    }

    /// Creates the namespace, and runs `helm install` with an argument that gives values.
    pub fn install_with(&self, values: &str, settings: &[&str]) {
        self.create_namespace();
        self.deploy("install", &current_chart(), values, settings);
    }

    pub fn create_namespace(&self) {
        self.system.run(&format!("create namespace {NAMESPACE}"));
        let level = "pod-security.kubernetes.io/enforce=privileged";
        self.system
            .run(&format!("label namespace {NAMESPACE} {level}"));
    }

    pub fn upgrade(&self, settings: &[&str]) {
        let values = "--reset-then-reuse-values";
        self.deploy("upgrade", &current_chart(), values, settings);
    }

    pub fn helm(&self, operation: &str) -> Command {
        let mut helm = self.cluster.tool("helm");
        helm.args([operation, "ashlar", "--namespace", NAMESPACE]);
        helm
    }

    fn deploy(&self, operation: &str, chart: &Path, values: &str, settings: &[&str]) {
        let mut helm = self.helm(operation);
        helm.arg(chart).args([values, "--timeout=10m"]);
        run(helm.args(settings.iter().map(|setting| format!("--set={setting}"))));
        self.wait_healthy();
    }

    /// Waits until the operator has undone what a refused hook left in Helm's record.
    pub fn wait_deployed(&self) {
        wait_until("a deployed release", || {
            let status = run(&mut self.helm("status"));
            status.contains("STATUS: deployed").then_some(())
        });
    }

    /// Waits until every pod is current and ready, and Ashlar reports no problem.
    pub fn wait_healthy(&self) {
        let workloads = "get statefulsets,deployments,daemonsets --output=name";
        for workload in self.system.run(workloads).lines() {
            self.system.finish(&format!("rollout status {workload}"));
        }
        wait_until("a healthy cluster", || self.is_healthy().then_some(()));
    }

    pub fn is_healthy(&self) -> bool {
        let status = "exec ashlar-metadata-1 -- ashlar --output json cluster status";
        let output = self.system.command(status).output().unwrap();
        let status: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        status["health"] == "ok"
    }

    /// Runs the CLI in a metadata pod.
    pub fn ashlar(&self, line: &str) -> String {
        self.system
            .run(&format!("exec ashlar-metadata-1 -- ashlar {line}"))
    }

    /// The CLI's JSON output, from the first member that responds.
    pub fn query(&self, line: &str) -> Value {
        let ask = |member| {
            let line =
                format!("exec ashlar-metadata-{member} -- ashlar --timeout=5 --output=json {line}");
            serde_json::from_slice(&self.system.command(&line).output().unwrap().stdout).ok()
        };
        wait_until(line, || (1..=3).find_map(ask))
    }

    /// Waits until a StorageNode's condition has a reason, and returns its message.
    pub fn wait_condition(&self, node: Node, condition: &str, reason: &str) -> String {
        wait_until(&format!("{condition} of {node} to be {reason}"), || {
            let resource = self.system.get(&format!("storagenode/{node}"));
            let mut all = list(&resource["status"]["conditions"]).iter();
            let found = all.find(|c| c["type"] == condition && c["reason"] == reason)?;
            Some(text(&found["message"]).to_owned())
        })
    }

    /// The nodes of the metadata members, sorted.
    pub fn member_nodes(&self) -> Vec<String> {
        let node = |pod: &Value| text(&pod["spec"]["nodeName"]).to_owned();
        let mut nodes: Vec<_> = self.pods("metadata").iter().map(node).collect();
        nodes.sort();
        nodes
    }

    /// The space that replicas use on all disks.
    pub fn used_mib(&self) -> u64 {
        let disks = self.query("disk list");
        list(&disks)
            .iter()
            .filter_map(|disk| disk["used_bytes"].as_u64())
            .sum::<u64>()
            >> 20
    }

    pub fn volume_count(&self) -> usize {
        let volumes = self.ashlar("--output json volume list");
        serde_json::from_str::<Vec<Value>>(&volumes).unwrap().len()
    }

    /// The pods of one of the chart's components.
    pub fn pods(&self, component: &str) -> Vec<Value> {
        let selector = format!("app.kubernetes.io/component={component}");
        self.system.items(&format!("pods --selector={selector}"))
    }

    /// Deletes all workloads and claims, and waits until their volumes are gone.
    pub fn delete_workloads(&self) {
        let all = "delete deployments,statefulsets,pods,pvc --all";
        self.cluster.kubectl().finish(all);
        wait_until("the deletion of all volumes", || {
            (self.volume_count() == 0).then_some(())
        });
    }
}

pub fn current_chart() -> PathBuf {
    Path::new(SOURCE).join("../../charts/ashlar")
}

/// Adds the snapshot controller, its CRDs and those of the Prometheus operator.
pub fn install_prerequisites(cluster: &Cluster) {
    let objects = std::fs::read_to_string(cluster.prepared("objects.yaml")).unwrap();
    cluster.kubectl().apply(&objects);
}
