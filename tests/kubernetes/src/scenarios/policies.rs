//! Pod Security admission of the worker pods, and the NetworkPolicy for tunnel addresses.

use serde_json::{Value, json};

use crate::cluster::SOURCE;
use crate::kubectl::{Kubectl, text};
use crate::process::{self, run_with_input, wait_until};
use crate::release::Release;

pub fn run(release: &Release<'_>) {
    workers_pass_the_restricted_profile(release);
    tunnel_addresses_follow_the_nodes(release);
}

fn workers_pass_the_restricted_profile(release: &Release<'_>) {
    let kubectl = Kubectl {
        cluster: release.cluster,
        namespace: "restricted",
    };
    kubectl.run("create namespace restricted");
    kubectl.run("label namespace restricted pod-security.kubernetes.io/enforce=restricted");
    kubectl.run("create serviceaccount worker");
    let rendered = |template: &str, kind: &str| {
        let mut helm = release.helm("template");
        helm.arg(format!("{SOURCE}/../../charts/ashlar"));
        helm.arg(format!("--show-only=templates/{template}.yaml"));
        helm.args([
            "--kube-version=1.34.0",
            "--set=backups.enabled=true,mirroring.enabled=true",
        ]);
        let yaml = process::run(
            helm.arg("--set=mirroring.peer=peer.invalid:7430,mirroring.linkSecretName=link"),
        );
        let mut convert = release
            .system
            .command("create --dry-run=client --output=json --filename=-");
        let json = run_with_input(&mut convert, &yaml);
        let objects = serde_json::Deserializer::from_str(&json).into_iter::<Value>();
        objects
            .map(Result::unwrap)
            .find(|object| object["kind"] == kind)
            .unwrap()
    };
    let config = rendered("operator", "ConfigMap");
    let config: Value = serde_json::from_str(text(&config["data"]["config.json"])).unwrap();
    for (workload, response) in [
        (rendered("backup", "Deployment"), "created"),
        (rendered("mirror", "Deployment"), "created"),
        (config["revertJob"].clone(), "created"),
        (rendered("nbd-client", "DaemonSet"), "violates PodSecurity"),
    ] {
        let mut spec = workload["spec"]["template"]["spec"].clone();
        spec["serviceAccountName"] = json!("worker");
        let pod = json!({ "apiVersion": "v1", "kind": "Pod", "metadata": { "name": "worker" }, "spec": spec });
        let file = release.cluster.path("worker.json");
        std::fs::write(&file, pod.to_string()).unwrap();
        let output = kubectl
            .command("create --dry-run=server --filename")
            .arg(file)
            .output()
            .unwrap();
        let output = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(output.contains(response), "{output}");
    }
    kubectl.finish("delete namespace restricted");
}

fn tunnel_addresses_follow_the_nodes(release: &Release<'_>) {
    const POLICY: &str = "networkpolicy/ashlar-tunnels";
    const ANNOTATE: &str = "annotate node node-1 projectcalico.org/IPv4VXLANTunnelAddr";
    let system = release.system;
    release.upgrade(&[
        "networkPolicies.enabled=true",
        "networkPolicies.nodeCIDRs={10.77.0.0/24}",
    ]);
    system.run(&format!("{ANNOTATE}=10.244.1.0"));
    system.wait_for(
        POLICY,
        "/spec/ingress/0/from/0/ipBlock/cidr",
        "10.244.1.0/32",
    );
    let generation = || system.get(POLICY)["metadata"]["generation"].take();
    let before = generation();
    release.upgrade(&[]);
    assert_eq!(generation(), before, "an upgrade keeps the addresses");
    system.run(&format!("{ANNOTATE}-"));
    wait_until("a policy without rules", || {
        system.get(POLICY)["spec"]["ingress"]
            .is_null()
            .then_some(())
    });
    release.upgrade(&["networkPolicies.enabled=false"]);
}
