//! The node of the NFS servers loses power. Clients of nfsd and of Ganesha see no error, and keep
//! their open files, their locks and all fsynced data.

use std::time::Duration;

use serde_json::json;

use crate::cluster::{DISKLESS_WORKER, STORAGE_WORKER};
use crate::kubectl::name;
use crate::process::wait_until;
use crate::release::Release;
use crate::workload::{Writer, claim, pinned, pod};

/// How late the clients' node learns of the new servers, as in a large cluster. More than a lease.
const PROXY_LAG: Duration = Duration::from_secs(15);

pub fn run(release: &Release<'_>) {
    let (cluster, kubectl) = (release.cluster, release.cluster.kubectl());
    kubectl.apply(&json!({
        "apiVersion": "storage.k8s.io/v1",
        "kind": "StorageClass",
        "metadata": { "name": "ganesha" },
        "provisioner": "csi.ashlar.io",
        "parameters": { "pool": "main", "shareServer": "ganesha", "csi.storage.k8s.io/fstype": "xfs" },
    }));
    // File handles must not depend on the device, from which XFS derives its fsid. Ganesha starts
    // on its node's first device, and this pod takes the first device of the other node.
    kubectl.apply(&claim("spacer", "ashlar", "ReadWriteOnce"));
    kubectl.apply(&pinned(pod("spacer", "spacer"), DISKLESS_WORKER));
    let writers = [("ganesha", "ganesha"), ("nfsd", "ashlar")].map(|(name, class)| {
        let writer = Writer::new(cluster, name, class, "ReadWriteMany");
        writer.start_on(DISKLESS_WORKER);
        writer.wait_progress(DISKLESS_WORKER, 10);
        writer
    });
    // Servers prefer the node with a replica.
    let both_servers_run = "pgrep -x nfsd && pgrep -x ganesha.nfsd";
    cluster.on(STORAGE_WORKER, both_servers_run);

    cluster.on(DISKLESS_WORKER, "pkill -STOP -x kube-proxy");
    cluster.power_off(STORAGE_WORKER);
    wait_until("both new servers", || {
        let script = format!("{both_servers_run} && echo both; true");
        let output = cluster.on(DISKLESS_WORKER, &script);
        output.contains("both").then_some(())
    });
    std::thread::sleep(PROXY_LAG);
    cluster.on(DISKLESS_WORKER, "pkill -CONT -x kube-proxy");
    for writer in &writers {
        let pause = writer.wait_progress(DISKLESS_WORKER, 10).longest_write;
        println!("  {}: writes paused for {pause:.1?}", writer.name);
    }

    cluster.power_on(STORAGE_WORKER);
    release.wait_healthy();
    // The mounts also outlive their Services, which take the servers with them.
    let servers = "pods --all-namespaces --selector csi.ashlar.io/share";
    let old = kubectl.items(servers);
    (release.system).finish("delete services --selector csi.ashlar.io/share");
    wait_until("the servers of the new Services", || {
        let new = kubectl.items(servers);
        let is_new = |pod| old.iter().all(|o| &o["metadata"]["uid"] != pod);
        let uids = new.iter().map(|pod| &pod["metadata"]["uid"]);
        (uids.filter(|uid| is_new(*uid)).count() == writers.len()).then_some(())
    });
    for writer in &writers {
        writer.wait_progress(DISKLESS_WORKER, 10);
    }
    let rivals = writers.each_ref().map(|writer| {
        let rival = pod(&format!("rival-{}", writer.name), writer.name);
        kubectl.apply(&pinned(rival.clone(), STORAGE_WORKER));
        rival
    });
    kubectl.finish("wait pods --all --for=condition=Ready");
    for (writer, rival) in writers.iter().zip(&rivals) {
        let lock = "/usr/bin/flock --nonblock --conflict-exit-code 9 /data/log true || echo $?";
        let status = kubectl.exec(name(rival), lock);
        assert_eq!(status.trim(), "9", "{} lost its lock", writer.name);
        writer.wait_progress(DISKLESS_WORKER, 1);
    }
    // Another node has none of the records in its cache.
    kubectl.finish("delete pod nfsd ganesha");
    for writer in &writers {
        writer.start_on(STORAGE_WORKER);
    }
    for writer in &writers {
        writer.wait_moved(DISKLESS_WORKER, STORAGE_WORKER);
    }
}
