//! The controllers for disk files, certificates, the Helm release and tunnels, and the metrics of all.

use ashlar_tests::e2e::exposition::scrape_at;
use ashlar_tests::e2e::{Helper, run_ok};
use serde_json::json;

use super::world::{World, command};

const FAILURES: &str = "ashlar_operator_failures_total";
const AGE: &str = "ashlar_operator_success_age_seconds";

pub fn a_node_without_disks_gets_a_file(world: &World) {
    // The cluster uses disk files, and node-3 has its label from a node pool's template.
    for (node, metadata) in [
        (
            "node-3",
            json!({ "labels": { "ashlar.io/storage": "true" } }),
        ),
        (
            "node-1",
            json!({ "annotations": { "ashlar.io/host-disk": "true" } }),
        ),
    ] {
        world
            .api
            .patch("nodes", node, &json!({ "metadata": metadata }));
    }
    let node = world.object("storagenodes", "node-3", |node| {
        node["status"]["diskCount"] == 1
    });
    let disk = node["status"]["disks"][0]["id"].as_str().unwrap();
    let obstacle = world.config["hostDisk"]["path"].as_str().unwrap();
    std::fs::create_dir(obstacle).unwrap();
    world.cluster.ok(&["disk", "remove", disk]);
    world.wait("a failed round", || {
        let failures =
            scrape_at(&world.metrics).value(FAILURES, &[("controller", "disk-files")])?;
        let is_logged = world.log().contains("node-3: cannot create its disk file");
        (failures > 0.0 && is_logged).then_some(())
    });
    std::fs::remove_dir(obstacle).unwrap();
    world.object("storagenodes", "node-3", |node| {
        let disk = &node["status"]["disks"][0];
        disk["path"] == world.config["hostDisk"]["path"] && disk["state"] == "Online"
    });
}

pub fn a_pod_gets_its_nodes_certificate(world: &World) {
    let spec = json!({
        "nodeName": "node-2",
        "serviceAccountName": "ashlar-storage",
        "containers": [{ "name": "daemon", "image": "unused" }],
    });
    world.api.create(
        "pods",
        &json!({ "metadata": { "name": "storage" }, "spec": spec }),
    );
    let directory = world.cluster.scratch("certificate");
    std::fs::create_dir(&directory).unwrap();
    let signer = world.config["nodeCertificates"]["signerName"]
        .as_str()
        .unwrap();
    let agent = command(
        &world.api,
        &world.cluster,
        "ashlar-storage",
        Some("storage"),
    )
    .args([
        "certificate",
        "--once",
        "--node=node-2",
        "--signer",
        signer,
        "--directory",
    ])
    .arg(&directory)
    .spawn();
    let mut agent = Helper(agent.unwrap());
    assert!(
        world
            .wait("a certificate", || agent.0.try_wait().unwrap())
            .success()
    );
    let [ca, own] = [world.cluster.scratch("ca.crt"), directory.join("tls.crt")]
        .map(|path| path.display().to_string());
    run_ok("openssl", &["verify", "-CAfile", &ca, &own]);
    assert!(run_ok("openssl", &["x509", "-text", "-in", &own]).contains("node-2"));
}

pub fn argo_cd_prunes_nothing(world: &World) {
    for kind in [
        "persistentvolumes",
        "storagenodes",
        "storagepools",
        "storagevolumes",
    ] {
        let mut objects = world.api.all(kind);
        objects.retain(|o| {
            o["metadata"]["labels"]["app.kubernetes.io/managed-by"] == "ashlar-operator"
        });
        assert!(!objects.is_empty(), "{kind}");
        for object in objects {
            let options = &object["metadata"]["annotations"]["argocd.argoproj.io/sync-options"];
            assert_eq!(options, "Prune=false", "{object}");
        }
    }
}

pub fn a_refused_uninstall_is_undone(world: &World) {
    create_revision(world, "release", "1", "uninstalling");
    create_failing_hook(world, "ashlar-pre-delete");
    world.object("secrets", "release", |secret| {
        secret["metadata"]["labels"]["status"] == "deployed"
    });
}

pub fn a_refused_rollback_is_undone(world: &World) {
    create_revision(world, "stopped", "9", "pending-rollback");
    create_revision(world, "refused", "10", "pending-rollback");
    create_failing_hook(world, "ashlar-pre-rollback");
    // Creation times have whole seconds. The hook fails only in `wait`, so one round sees both.
    std::thread::sleep(std::time::Duration::from_secs(1));
    create_revision(world, "later", "11", "pending-rollback");
    world.wait("the deletion of the refused revision", || {
        world.api.get("secrets", "refused").is_none().then_some(())
    });
    for (kept, status) in [("stopped", "failed"), ("later", "pending-rollback")] {
        let secret = world.api.get("secrets", kept).unwrap();
        assert_eq!(secret["metadata"]["labels"]["status"], status);
    }
}

fn create_revision(world: &World, name: &str, version: &str, status: &str) {
    let script = format!(r#"echo '{{"info":{{"status":"{status}"}}}}' | gzip | base64 --wrap=0"#);
    let labels = json!({ "owner": "helm", "name": "ashlar", "version": version, "status": status });
    let secret = json!({
        "metadata": { "name": name, "labels": labels },
        "stringData": { "release": run_ok("sh", &["-c", &script]) },
    });
    world.api.create("secrets", &secret);
}

fn create_failing_hook(world: &World, name: &str) {
    let failing = json!({ "name": "hook", "image": "unused", "args": ["volume", "show", "none"] });
    let pod = json!({ "restartPolicy": "Never", "containers": [failing] });
    let hook = json!({
        "metadata": { "name": name },
        "spec": { "backoffLimit": 0, "template": { "spec": pod } },
    });
    world.api.create("jobs", &hook);
}

/// The NetworkPolicy of `tunnels` has been missing since the start.
pub fn a_failing_controller_shows_in_metrics(world: &World) {
    let of = |name, controller| {
        scrape_at(&world.metrics)
            .value(name, &[("controller", controller)])
            .unwrap()
    };
    // Its rounds are 5 s apart.
    world.wait("three failures", || {
        (of(FAILURES, "tunnels") >= 3.0).then_some(())
    });
    assert!(of(AGE, "tunnels") >= 10.0);
    assert!(
        world
            .log()
            .contains("the NetworkPolicy ashlar-tunnels does not exist")
    );
    scrape_at(&world.metrics)
        .check_documented("operator")
        .unwrap();

    world.api.install(&["networkpolicies-overlay"]);
    let address = json!({ "projectcalico.org/IPv4VXLANTunnelAddr": "198.51.100.1" });
    world.api.patch(
        "nodes",
        "node-1",
        &json!({ "metadata": { "annotations": address } }),
    );
    world.object("networkpolicies", "ashlar-tunnels", |policy| {
        policy["spec"]["ingress"][0]["from"]
            == json!([{ "ipBlock": { "cidr": "198.51.100.1/32" } }])
    });
    let all = "certificates crds disk-files members nodes pods pools release reverts trust tunnels volumes";
    for controller in all.split(' ') {
        world.wait(controller, || (of(AGE, controller) < 10.0).then_some(()));
    }
}

/// A second operator runs under an account without roles, so its caches never fill.
pub fn a_stuck_start_shows_in_metrics(world: &World) {
    let account = json!({ "metadata": { "name": "unbound" } });
    world.api.create("serviceaccounts", &account);
    // The first operator has the only spare port on 127.0.0.1.
    let metrics = format!("127.0.0.2:{}", world.cluster.spare_port().unwrap());
    let stuck = command(&world.api, &world.cluster, "unbound", None)
        .args(["run", "--metadata", &world.cluster.metadata()])
        .args(["--metrics", &metrics, "--config"])
        .arg(world.cluster.scratch("config.json"))
        .spawn();
    let _stuck = Helper(stuck.unwrap());
    let age = |address| scrape_at(address).value(AGE, &[("controller", "start")]);
    world.wait("the age of the start", || {
        std::net::TcpStream::connect(&metrics).ok()?;
        age(&metrics).filter(|seconds| *seconds > 1.0)
    });
    assert_eq!(age(&world.metrics), None);
}
