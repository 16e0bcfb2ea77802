//! Flux's controllers install the chart, roll a failed upgrade back, and upgrade it. Helm does the
//! same by hand. One pod uses its volume throughout.

use std::fs::File;
use std::process::Command;

use serde_json::{Value, json};

use super::container_nodes::prepare_pool;
use super::default_install::{NODES, REGISTRY};
use crate::cluster::Cluster;
use crate::kubectl::list;
use crate::process::{self, Background, wait_until};
use crate::release::{Release, current_chart};
use crate::workload::{ALL_READY, claim, mount};

const REPOSITORY: &str = "10.77.0.1:8879";
const ARTIFACTS: &str = "10.77.0.1:9090";
const OBJECT: &str = "helmrelease/ashlar";
/// No node has this label, so the hook that checks an upgrade never starts.
const STUCK_HOOKS: &str = "hooks.nodeSelector.missing=label";
/// It changes the nodes of the chart's CSIStorageCapacity objects.
const CLIENT_NODES: &str = r"nbdClient.nodeSelector.test\.ashlar\.io/kind=control";

pub fn run(release: &Release<'_>) {
    let (cluster, kubectl, system) = (release.cluster, release.cluster.kubectl(), release.system);
    prepare_pool(cluster);
    release.create_namespace();
    let _servers = start_flux(cluster);
    let metadata = json!({ "name": "ashlar", "namespace": system.namespace });
    system.apply(&json!({
        "apiVersion": "source.toolkit.fluxcd.io/v1",
        "kind": "HelmRepository",
        "metadata": metadata,
        "spec": { "interval": "10m", "url": format!("http://{REPOSITORY}") },
    }));
    // Waits until the HelmRelease has a condition for the new values.
    let deploy = |mut values: Value, timeout: &str, condition: &str| {
        values["image"]["registry"] = json!(REGISTRY.rsplit('=').next());
        system.apply(&json!({
            "apiVersion": "helm.toolkit.fluxcd.io/v2",
            "kind": "HelmRelease",
            "metadata": metadata,
            "spec": {
                "interval": "10s",
                "chart": { "spec": { "chart": "ashlar", "sourceRef": { "kind": "HelmRepository", "name": "ashlar" } } },
                "driftDetection": { "mode": "enabled" },
                "upgrade": { "timeout": timeout, "remediation": { "remediateLastFailure": true } },
                "values": values,
            },
        }));
        wait_until(&format!("{OBJECT} to be {condition}"), || {
            let object = system.get(OBJECT);
            let holds = |c: &Value| {
                let is_current = c["observedGeneration"] == object["metadata"]["generation"];
                c["type"] == condition && is_current && c["status"] == "True"
            };
            list(&object["status"]["conditions"])
                .iter()
                .any(holds)
                .then_some(())
        });
        release.wait_healthy();
    };
    deploy(json!({}), "5m", "Ready");
    for node in NODES {
        release.wait_condition(node, "Serving", "Serving");
    }
    mount(kubectl, &claim("data", "ashlar", "ReadWriteOnce"));
    kubectl.finish(ALL_READY);
    let write = |word: &str| {
        kubectl.exec(
            "data",
            &format!("echo {word} >>/data/log; sync -f /data; cat /data/log"),
        )
    };
    write("installed");

    let failing = json!({
        "hooks": { "nodeSelector": { "missing": "label" } },
        "nbdClient": { "nodeSelector": { "test.ashlar.io/kind": "control" } },
    });
    deploy(failing, "10s", "Remediated");
    write("remediated");
    deploy(
        json!({ "operator": { "spareGuardPod": true }, "storage": { "hostDisk": { "maxSize": "50Gi" } } }),
        "5m",
        "Ready",
    );
    wait_until("the spare guards", || {
        (release.pods("drain-guard").len() == 6).then_some(())
    });
    write("upgraded");
    let drift = system.items("events --field-selector=reason=DriftDetected");
    assert!(drift.is_empty(), "{drift:#?}");

    system.patch(OBJECT, &json!({ "spec": { "suspend": true } }));
    a_failed_upgrade_stays_failed_and_is_rolled_back(release);
    assert_eq!(write("done"), "installed\nremediated\nupgraded\ndone\n");
    // The host's kernel would keep the device.
    release.delete_workloads();
}

/// Serves the chart, and runs the controllers beside the control plane.
fn start_flux(cluster: &Cluster) -> [Background; 3] {
    (cluster.kubectl()).apply(&std::fs::read_to_string(cluster.prepared("flux.yaml")).unwrap());
    cluster
        .kubectl()
        .finish("wait crds --all --for=condition=Established");
    let (charts, artifacts) = (cluster.path("charts"), cluster.path("artifacts"));
    let mut package = cluster.tool("helm");
    process::run(
        package
            .arg("package")
            .arg(current_chart())
            .arg("--destination")
            .arg(&charts),
    );
    process::run(cluster.tool("helm").args(["repo", "index"]).arg(&charts));
    std::fs::create_dir_all(&artifacts).unwrap();

    let mut server = cluster.tool("busybox");
    server
        .args(["httpd", "-f", "-p", REPOSITORY, "-h"])
        .arg(charts);
    let controller = |name: &str| {
        let mut command = cluster.tool(cluster.prepared("flux").join(name).to_str().unwrap());
        command
            .args(["--metrics-addr=0", "--health-addr=0"])
            .env("NO_PROXY", "*")
            .env("no_proxy", "*");
        command.stderr(File::create(cluster.path(&format!("{name}.log"))).unwrap());
        command
    };
    let mut source = controller("source-controller");
    source.args(["--storage-addr", ARTIFACTS, "--storage-adv-addr", ARTIFACTS]);
    source.arg("--storage-path").arg(artifacts);
    [server, source, controller("helm-controller")]
        .map(|mut command| Background(command.spawn().unwrap()))
}

fn a_failed_upgrade_stays_failed_and_is_rolled_back(release: &Release<'_>) {
    let fails = |helm: &mut Command| assert!(!helm.output().unwrap().status.success());
    let status = || {
        let shown = process::run(release.helm("status").arg("--output=json"));
        serde_json::from_str::<Value>(&shown).unwrap()["info"]["status"].take()
    };
    let upgrade = |settings: &[&str]| {
        let mut helm = release.helm("upgrade");
        helm.arg(current_chart())
            .args(["--reset-then-reuse-values", "--timeout=10s"]);
        fails(helm.args(settings.iter().map(|setting| format!("--set={setting}"))));
    };
    upgrade(&[STUCK_HOOKS, CLIENT_NODES]);
    process::run(&mut release.helm("rollback"));
    assert_eq!(status(), "deployed");

    // The API server rejects this one, so the hook of its uninstall can run.
    upgrade(&["csi.controller.podAnnotations.-invalid=key"]);
    fails(&mut release.helm("uninstall"));
    let marked = wait_until("the operator to mark the release", || {
        Some(status()).filter(|s| s != "uninstalling")
    });
    assert_eq!(marked, "failed");
    process::run(&mut release.helm("rollback"));
    release.wait_healthy();
}
