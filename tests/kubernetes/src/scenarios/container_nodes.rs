//! A default install on three nodes like kind's: one kernel, a static `/dev` and a read-only `/sys`.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::default_install::{NODES, REGISTRY, admit};
use crate::cluster::{Cluster, DISKLESS_WORKER, Node, STORAGE_WORKER};
use crate::kubectl::{Kubectl, list, name, text};
use crate::process::wait_until;
use crate::release::Release;
use crate::workload::{ALL_READY, claim, pinned, pod};

const WRITE: &str = "cd /data; head -c 999999 /dev/urandom >file; sha256sum file >sum; sync -f .";
const VERIFY: &str = "cd /data; dd if=file iflag=nocache count=0; sha256sum -c sum";

/// A file beside the first node's disk file, as another driver's volumes would be.
pub(super) const BALLAST: &str = "/var/lib/ashlar/daemon/ballast";

fn remove_workers(cluster: &Cluster) {
    for worker in [STORAGE_WORKER, DISKLESS_WORKER] {
        cluster.power_off(worker);
        cluster.kubectl().finish(&format!("delete node {worker}"));
    }
}

/// Makes the control nodes like kind's, also after a reboot. Returns whether they were not yet.
pub(super) fn prepare_pool(cluster: &Cluster) -> bool {
    if std::fs::File::create_new(cluster.path("container-nodes")).is_err() {
        return false;
    }
    std::fs::File::create(cluster.path("plain-nodes")).unwrap();
    remove_workers(cluster);
    for node in NODES {
        cluster.on(node, include_str!("../../cluster/state-disk.sh"));
        cluster.on(node, include_str!("../../cluster/as-container.sh"));
        (cluster.kubectl()).run(&format!("taint node {node} test.ashlar.io/kind-"));
    }
    true
}

/// Installs the chart without values on such nodes.
pub(super) fn install_on_pool(cluster: &Cluster) -> Release<'_> {
    let release = Release::new(cluster);
    if prepare_pool(cluster) {
        cluster.on(NODES[0], &format!("fallocate --length 3G {BALLAST}"));
        release.install_with(REGISTRY, &[]);
        for node in NODES {
            release.wait_condition(node, "Serving", "Serving");
        }
    }
    release
}

pub fn run(release: &Release<'_>) {
    let (cluster, kubectl) = (release.cluster, release.cluster.kubectl());
    remove_workers(cluster);
    for node in NODES {
        cluster.on(node, include_str!("../../cluster/as-container.sh"));
        admit(cluster, node);
    }
    release.install_with(REGISTRY, &[]);
    release.upgrade(&["defaultStorageClass=ashlar"]);

    let files = ["a", "b", "c"];
    for (name, node) in files.into_iter().zip(NODES) {
        let mut claim = claim(name, "", "ReadWriteOnce");
        claim["spec"]["storageClassName"] = Value::Null;
        claim["spec"]["resources"]["requests"]["storage"] = json!("128Mi");
        kubectl.apply(&claim);
        kubectl.apply(&pinned(pod(name, name), node));
    }
    share_block_volume(kubectl);
    for name in files {
        kubectl.exec(name, WRITE);
    }
    let before = NODES.map(|node| devices(release, node));
    println!("  devices: {before:?}");
    assert_eq!(before.iter().flatten().collect::<BTreeSet<_>>().len(), 6);

    // The first node gives up all its devices, and its client starts again beside the others'.
    kubectl.finish("delete pod a block-1");
    kubectl.apply(&pinned(pod("a", "a"), NODES[1]));
    kubectl.finish(ALL_READY);
    wait_until("the detaches", || {
        devices(release, NODES[0]).is_empty().then_some(())
    });
    restart_client(release, NODES[0]);
    let after = NODES.map(|node| devices(release, node));
    assert!(
        after[0].is_empty() && after[1].is_superset(&before[1]),
        "{after:?}"
    );
    assert_eq!((after[1].len(), &after[2]), (3, &before[2]));
    for name in files {
        kubectl.exec(name, &format!("{VERIFY}; {WRITE}"));
    }
    exchange(kubectl, "block-2", "block-3");

    // A loop device ends with its client's pod. The workload's next pod must get a new one.
    restart_client(release, NODES[2]);
    kubectl.finish("delete pod c");
    kubectl.apply(&pinned(pod("c", "c"), NODES[2]));
    kubectl.finish(ALL_READY);
    for name in files {
        kubectl.exec(name, &format!("{VERIFY}; {WRITE}"));
    }
    // The host's kernel would keep the devices.
    release.delete_workloads();
}

/// Starts a pod `block-N` on each node, all with the same raw block volume.
fn share_block_volume(kubectl: Kubectl<'_>) {
    let mut claim = claim("block", "ashlar", "ReadWriteMany");
    claim["spec"]["volumeMode"] = json!("Block");
    claim["spec"]["resources"]["requests"]["storage"] = json!("16Mi");
    kubectl.apply(&claim);
    for node in NODES {
        let mut pod = pinned(pod(&format!("block-{}", node.0), "block"), node);
        let container = &mut pod["spec"]["containers"][0];
        container["volumeMounts"] = json!([]);
        container["volumeDevices"] = json!([{ "name": "data", "devicePath": "/dev/data" }]);
        kubectl.apply(&pod);
    }
    kubectl.finish(ALL_READY);
    exchange(kubectl, "block-1", "block-3");
}

fn exchange(kubectl: Kubectl<'_>, writer: &str, reader: &str) {
    let write = format!("echo {writer} | dd of=/dev/data bs=4k conv=sync,fsync oflag=direct");
    kubectl.exec(writer, &write);
    let read = kubectl.exec(reader, "dd if=/dev/data bs=4k count=1 iflag=direct");
    assert_eq!(read.lines().next(), Some(writer));
}

fn client(release: &Release<'_>, node: Node) -> String {
    let pods = release.pods("nbd-client");
    let pod = pods
        .iter()
        .find(|pod| text(&pod["spec"]["nodeName"]) == node.to_string());
    name(pod.unwrap()).to_owned()
}

fn restart_client(release: &Release<'_>, node: Node) {
    release
        .system
        .finish(&format!("delete pod {}", client(release, node)));
    release
        .system
        .finish("rollout status daemonset/ashlar-nbd-client");
}

/// The devices that a node's client has attached.
fn devices(release: &Release<'_>, node: Node) -> BTreeSet<String> {
    let listed = release
        .system
        .exec(&client(release, node), "nbd-client list -o json");
    let listed: Value = serde_json::from_str(&listed).unwrap();
    list(&listed)
        .iter()
        .map(|attachment| text(&attachment["device"]).to_owned())
        .collect()
}
