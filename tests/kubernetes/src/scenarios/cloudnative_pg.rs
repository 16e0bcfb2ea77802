//! CloudNativePG's operator runs three instances on the pinned class of `docs/volumes/databases.md`,
//! under pgbench through a rolling reboot.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use serde_json::json;

use super::default_install::NODES;
use crate::cluster::{Cluster, Node};
use crate::drain::Drain;
use crate::kubectl::{list, name, text};
use crate::manual::{self, node_command};
use crate::process::{self, wait_until};
use crate::release::Release;

const CLUSTER: &str = "clusters.postgresql.cnpg.io/db";
const PASSWORD: &str = "a-password-for-tests";

pub fn run(release: &Release<'_>) {
    let (cluster, kubectl) = (release.cluster, release.cluster.kubectl());
    install(cluster);
    wait_ready(release);
    let placed = placement(release);
    let nodes = BTreeSet::from_iter(placed.values().map(|(node, _)| node));
    assert_eq!((placed.len(), nodes.len()), (6, 3), "{placed:?}");
    for pod in kubectl.items("pods --selector=cnpg.io/podRole=instance") {
        for claim in [name(&pod).to_owned(), format!("{}-wal", name(&pod))] {
            assert_eq!(
                placed[&format!("default/{claim}")].0,
                pod["spec"]["nodeName"]
            );
        }
    }
    process::run(client(cluster, "pgbench").unwrap().arg("--initialize"));

    let (is_done, commits) = (AtomicBool::new(false), AtomicU64::new(0));
    let wait_commits = || {
        let goal = commits.load(Ordering::Relaxed) + 50;
        wait_until("commits", || {
            (commits.load(Ordering::Relaxed) >= goal).then_some(())
        });
    };
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                commits.fetch_add(bench(cluster), Ordering::Relaxed);
            }
        });
        let _stop = Stop(&is_done);
        for node in NODES {
            wait_commits();
            reboot(release, node);
            wait_ready(release);
            assert_eq!(placement(release), placed);
        }
        wait_commits();
    });
    for node in NODES {
        assert_eq!(pulled_blocks(release, node), 0);
    }
    let mut query = client(cluster, "psql").unwrap();
    let found = process::run(query.args(["-tAc", "select count(*) from pgbench_history"]));
    let (found, commits): (u64, _) = (found.trim().parse().unwrap(), commits.into_inner());
    println!("  {commits} commits acknowledged, {found} found; 0 bytes rebuilt");
    assert!(found >= commits, "commits are lost");

    the_runbook_unpins_a_volume(release);

    kubectl.finish(&format!("delete {CLUSTER}"));
    let retained = kubectl.items("persistentvolumes");
    for volume in retained
        .iter()
        .filter(|v| v["spec"]["storageClassName"] == "ashlar-pinned")
    {
        let policy = json!({ "spec": { "persistentVolumeReclaimPolicy": "Delete" } });
        kubectl.patch(&format!("pv/{}", name(volume)), &policy);
    }
    // The host's kernel would keep the devices.
    release.delete_workloads();
}

fn the_runbook_unpins_a_volume(release: &Release<'_>) {
    let (cluster, kubectl) = (release.cluster, release.cluster.kubectl());
    let claim = kubectl.get("pvc/db-1");
    let volume = text(&claim["spec"]["volumeName"]);
    let script = manual::examples("../runbooks/AshlarPinnedNodeGone.md", "sh").remove(0);
    let mut shell = cluster.tool("sh");
    shell.args(["-ec", &script.replace("NAME", volume)]);
    process::run(shell.current_dir(cluster.path("")));
    wait_until("the operator's label", || {
        let shown = release.query(&format!("volume show {volume}"));
        (shown["labels"]["ashlar.io/unpinned"] == "true").then_some(())
    });
    kubectl.wait_for("pvc/db-1", "/status/phase", "Bound");
}

/// Ends the load, also after a panic.
struct Stop<'a>(&'a AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

fn install(cluster: &Cluster) {
    let kubectl = cluster.kubectl();
    kubectl.apply(&std::fs::read_to_string(cluster.prepared("cloudnative-pg.yaml")).unwrap());
    kubectl.finish("rollout status deployment/cnpg-controller-manager --namespace=cnpg-system");
    let mut classes = manual::examples("databases.md", "yaml").into_iter();
    kubectl.apply(
        &classes
            .find(|class| class.contains("placement: pinned"))
            .unwrap(),
    );
    kubectl.apply(&json!({
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": { "name": "owner" },
        "type": "kubernetes.io/basic-auth",
        "stringData": { "username": "app", "password": PASSWORD },
    }));
    let storage = json!({ "storageClass": "ashlar-pinned", "size": "512Mi" });
    let database = json!({
        "apiVersion": "postgresql.cnpg.io/v1",
        "kind": "Cluster",
        "metadata": { "name": "db" },
        "spec": {
            "instances": 3,
            "imageName": "docker.io/library/postgres:15",
            "storage": storage,
            "walStorage": storage,
            "bootstrap": { "initdb": { "database": "app", "owner": "app", "secret": { "name": "owner" } } },
            "postgresql": {
                "synchronous": { "method": "any", "number": 1 },
                "parameters": { "jit": "off", "wal_keep_size": "32MB", "max_wal_size": "128MB" },
            },
        },
    });
    let file = cluster.path("database.json");
    std::fs::write(&file, database.to_string()).unwrap();
    wait_until("the operator's webhook", || {
        let output = kubectl
            .command("apply --filename")
            .arg(&file)
            .output()
            .unwrap();
        output.status.success().then_some(())
    });
}

fn wait_ready(release: &Release<'_>) {
    let kubectl = release.cluster.kubectl();
    for instances in 1..=3 {
        wait_until("an instance", || {
            (kubectl.get(CLUSTER)["status"]["readyInstances"].as_u64() >= Some(instances))
                .then_some(())
        });
    }
    kubectl.wait_for(CLUSTER, "/status/phase", "Cluster in healthy state");
    release.wait_healthy();
}

/// The node and the disk of each claim's only replica.
fn placement(release: &Release<'_>) -> BTreeMap<String, (String, String)> {
    let place = |volume: &serde_json::Value| {
        let shown = release.query(&format!("volume show {}", text(&volume["id"])));
        let replicas = list(&shown["replica_list"]).iter();
        let places =
            replicas.map(|r| (text(&r["node"]).to_owned(), text(&r["disk_id"]).to_owned()));
        let mut places = BTreeSet::from_iter(places);
        assert_eq!(places.len(), 1, "{shown:#}");
        (
            text(&volume["claim"]).to_owned(),
            places.pop_first().unwrap(),
        )
    };
    list(&release.query("volume list"))
        .iter()
        .map(place)
        .collect()
}

/// What rebuilds have written to a node's disk since its boot.
fn pulled_blocks(release: &Release<'_>, node: Node) -> u64 {
    let pods = release.pods("storage");
    let pod = pods.iter().find(|pod| Node::of(pod) == node).unwrap();
    let mut arguments = list(&pod["spec"]["containers"][0]["args"]).iter().map(text);
    let listen = arguments.find(|argument| argument.starts_with("--metrics="));
    let (_, port) = listen.unwrap().rsplit_once(':').unwrap();
    let url = format!("http://{}:{port}/metrics", text(&pod["status"]["podIP"]));
    let metrics = process::run(
        release
            .cluster
            .tool("curl")
            .args(["-fsS", "--noproxy", "*", &url]),
    );
    let line = metrics
        .lines()
        .find(|line| line.starts_with("ashlar_disk_pulled_blocks_total"));
    line.unwrap().rsplit(' ').next().unwrap().parse().unwrap()
}

fn reboot(release: &Release<'_>, node: Node) {
    let (cluster, kubectl) = (release.cluster, release.cluster.kubectl());
    let start = Instant::now();
    Drain::start(cluster, node, "").wait();
    let warning = kubectl.wait_event(&node.to_string(), "DrainApproved");
    assert!(
        warning.contains("loses the only copy of 2 pinned"),
        "{warning}"
    );
    println!("  {node} was drained in {:.0?}", start.elapsed());
    // The host's kernel would keep the devices.
    wait_until("the detaches", || {
        let mut attachments = kubectl.items("volumeattachments").into_iter();
        attachments
            .all(|a| a["spec"]["nodeName"] != node.to_string())
            .then_some(())
    });
    for node in NODES {
        assert_eq!(pulled_blocks(release, node), 0);
    }
    cluster.power_off(node);
    cluster.boot_storage_node(node);
    kubectl.run(&node_command("uncordon", node));
}

/// A program of PostgreSQL that connects to the primary, if there is one.
fn client(cluster: &Cluster, program: &str) -> Option<std::process::Command> {
    let primary = cluster
        .kubectl()
        .items("pods --selector=cnpg.io/instanceRole=primary")
        .pop()?;
    let mut command = cluster.tool(&format!("/usr/lib/postgresql/15/bin/{program}"));
    command.env("PGHOST", primary["status"]["podIP"].as_str()?);
    command.envs([
        ("PGUSER", "app"),
        ("PGPASSWORD", PASSWORD),
        ("PGCONNECT_TIMEOUT", "5"),
    ]);
    Some(command)
}

/// Runs pgbench for a few seconds, and returns the acknowledged commits. A switchover aborts it.
fn bench(cluster: &Cluster) -> u64 {
    let output = client(cluster, "pgbench").map(|mut pgbench| {
        let options = ["--no-vacuum", "--client=2", "--rate=50", "--time=5"];
        pgbench.args(options).output().unwrap().stdout
    });
    let output = String::from_utf8(output.unwrap_or_default()).unwrap();
    let mut lines = output.lines();
    let count =
        lines.find_map(|line| line.strip_prefix("number of transactions actually processed: "));
    count.map_or_else(
        || {
            std::thread::sleep(Duration::from_secs(1));
            0
        },
        |count| count.parse().unwrap(),
    )
}
