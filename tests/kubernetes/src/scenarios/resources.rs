//! Custom resources follow the cluster and change it, cost nothing at idle, and own no data.

use std::time::Duration;

use serde_json::json;

use crate::cluster::{DISKLESS_WORKER, Node};
use crate::kubectl::{list, text};
use crate::process::wait_until;
use crate::release::Release;
use crate::workload::Writer;

const VOLUMES: usize = 1000;
/// Several rounds of every controller.
const IDLE: Duration = Duration::from_secs(30);

pub fn run(release: &Release<'_>) {
    let writer = Writer::new(release.cluster, "shown", "ashlar", "ReadWriteOnce");
    writer.start_on(DISKLESS_WORKER);
    writer.wait_progress(DISKLESS_WORKER, 1);
    change_the_pool(release);
    report_health(release);
    delete_resources(release);
    writer.wait_progress(DISKLESS_WORKER, 5);
    find_a_disk(release);
    stay_idle(release);
}

fn change_the_pool(release: &Release<'_>) {
    let system = release.system;
    let wait_replicas = |count: u32| {
        system.wait_for("storagepool/main", "/status/replicas", count);
        assert_eq!(release.query("pool list")[0]["replicas"], count);
    };
    release.upgrade(&["pool.replicas=2"]);
    wait_replicas(2);
    system.patch("storagepool/main", &json!({ "spec": { "replicas": 3 } }));
    wait_replicas(3);
    let mut invalid =
        system.command(r#"patch storagepool/main --type=merge --patch={"spec":{"replicas":9}}"#);
    assert!(!invalid.output().unwrap().status.success());
}

/// A node loses its storage daemon for a while.
fn report_health(release: &Release<'_>) {
    let (kubectl, node) = (release.cluster.kubectl(), Node(1));
    let volume = release.query("volume show default/shown");
    let resource = format!("storagevolume/{}", text(&volume["name"]));
    release
        .system
        .wait_for(&resource, "/status/claim", "default/shown");
    assert!(
        release
            .cluster
            .plugin("volume list")
            .contains("default/shown")
    );

    kubectl.run(&format!("label node {node} ashlar.io/storage-"));
    println!("  {}", kubectl.wait_event("shown", "VolumeDegraded"));
    release
        .system
        .wait_for(&resource, "/status/health", "degraded");
    release.wait_condition(node, "Serving", "DaemonOffline");
    kubectl.run(&format!("label node {node} ashlar.io/storage=true"));
    kubectl.wait_event("shown", "VolumeHealthy");
    release.wait_healthy();
}

fn delete_resources(release: &Release<'_>) {
    let system = release.system;
    let names = || {
        system
            .command("get ashlar --output=name")
            .output()
            .unwrap()
            .stdout
    };
    let before = names();
    for deletion in [
        "delete storagepools,storagenodes,storagevolumes --all",
        "delete crd storagepools.ashlar.io storagenodes.ashlar.io storagevolumes.ashlar.io",
    ] {
        system.run(&format!("{deletion} --wait=false"));
        wait_until("the resources to return", || {
            (names() == before).then_some(())
        });
        assert_eq!(release.volume_count(), 1);
    }
    println!("{}", system.run("get ashlar"));
}

fn find_a_disk(release: &Release<'_>) {
    let (cluster, node) = (release.cluster, Node(2));
    let resource = format!("storagenode/{node}");
    cluster.on(node, "truncate -s 1G /var/lib/disks/two");
    release.system.wait_for(&resource, "/status/diskCount", 2);
    let disks = release.query("disk list");
    let new = list(&disks)
        .iter()
        .find(|disk| disk["path"] == "/var/lib/disks/two");
    let id = text(&new.unwrap()["id"]);
    release.ashlar(&format!("disk drain {id} --wait"));
    release.ashlar(&format!("disk remove {id}"));
    cluster.on(node, "rm /var/lib/disks/two");
    release.system.wait_for(&resource, "/status/diskCount", 1);
}

fn stay_idle(release: &Release<'_>) {
    let system = release.system;
    let each = |command: &str| {
        let script = format!("seq {VOLUMES} | xargs -P 4 -I N ashlar volume {command} >/dev/null");
        system.exec("ashlar-metadata-1", &script);
    };
    let wait_resources = |count: usize| {
        wait_until(&format!("{count} healthy StorageVolumes"), || {
            let states = system.run("get storagevolumes --output=jsonpath={..status.health}");
            (states == vec!["ok"; count].join(" ")).then_some(())
        });
    };
    each("create idle-N --size=16MiB");
    wait_resources(VOLUMES + 1);
    let before = writes(release);
    assert!(before > VOLUMES as u64);
    std::thread::sleep(IDLE);
    assert_eq!(writes(release), before, "API writes at idle");
    each("delete idle-N --yes");
    wait_resources(1);
}

/// The API server's count of writes to what the operator can write, except the heartbeats of nodes.
fn writes(release: &Release<'_>) -> u64 {
    let metrics = release.system.run("get --raw /metrics");
    let has_any = |line: &str, label: &str, values: &[&str]| {
        values
            .iter()
            .any(|value| line.contains(&format!("{label}=\"{value}\"")))
    };
    let counted = metrics.lines().filter(|line| {
        line.starts_with("apiserver_request_total{")
            && has_any(line, "verb", &["POST", "PUT", "PATCH", "APPLY", "DELETE"])
            && (has_any(
                line,
                "group",
                &[
                    "ashlar.io",
                    "events.k8s.io",
                    "policy",
                    "apiextensions.k8s.io",
                    "batch",
                ],
            ) || has_any(
                line,
                "resource",
                &[
                    "pods",
                    "persistentvolumes",
                    "persistentvolumeclaims",
                    "secrets",
                ],
            ))
    });
    counted
        .map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap())
        .sum()
}
