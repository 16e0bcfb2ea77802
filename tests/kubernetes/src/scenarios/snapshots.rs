//! Snapshots of mounted file systems are frozen, a stuck driver thaws, claims are reverted with
//! kubectl, and deleted files free their space.

use serde_json::{Value, json};

use crate::cluster::DISKLESS_WORKER;
use crate::kubectl::{Kubectl, list, name, text};
use crate::process::wait_until;
use crate::release::{Release, install_prerequisites};
use crate::workload::{ALL_READY, Writer, mount, pinned, pod, restored, snapshot};

/// Stops the driver once it has recorded a freeze, so that nothing but the guard can thaw. The
/// script completes the freeze if the driver had yet to start it.
const STOP_WHILE_FROZEN: &str = "cd /var/lib/kubelet/plugins/csi.ashlar.io/frozen
    driver=$(pgrep -f '^/usr/local/bin/csi-driver --mode=node')
    {
        until test -s *; do :; done
        kill -STOP $driver; sleep 2
        fsfreeze --freeze $(cat *)
    } </dev/null >/dev/null 2>&1 &";

pub fn run(release: &Release<'_>) {
    let (cluster, kubectl) = (release.cluster, release.cluster.kubectl());
    install_prerequisites(cluster);
    release.upgrade(&["snapshots.enabled=true", "csi.trim.intervalSeconds=10"]);
    let writer = Writer::new(cluster, "live", "ashlar", "ReadWriteOnce");
    writer.start_on(DISKLESS_WORKER);
    writer.wait_progress(DISKLESS_WORKER, 1);

    // Without a freeze this would stay in the page cache.
    cluster.on(DISKLESS_WORKER, "sysctl vm.dirty_writeback_centisecs=0");
    kubectl.exec("live", "echo unsynced >/data/note");
    snapshot(kubectl, "frozen", "live");
    cluster.on(DISKLESS_WORKER, "sysctl vm.dirty_writeback_centisecs=500");
    let handle = delete_a_copy(kubectl, "frozen");
    mount(kubectl, &restored("copy", "frozen"));
    kubectl.finish(ALL_READY);
    assert_eq!(kubectl.exec("copy", "cat /data/note"), "unsynced\n");
    let longest = writer.wait_progress(DISKLESS_WORKER, 5).longest_write;
    println!("  longest fsync around a snapshot: {longest:.1?}");

    thaw_without_the_driver(release, &writer);

    kubectl.exec("live", "echo later | dd of=/data/note conv=fsync");
    revert(
        kubectl,
        "live",
        json!({ "volumeSnapshotName": "frozen" }),
        "Succeeded",
    );
    assert_eq!(kubectl.exec("live", "cat /data/note"), "unsynced\n");
    // That is the snapshot of another claim.
    revert(
        kubectl,
        "copy",
        json!({ "volumeSnapshotName": "frozen" }),
        "Failed",
    );
    trim(release);
    kubectl.finish("delete volumesnapshots --all");
    wait_until("the deletion of the snapshot", || {
        let all = release.query("snapshot list");
        list(&all).iter().all(|s| s["id"] != handle).then_some(())
    });
    release.upgrade(&["csi.trim.intervalSeconds=86400"]);
}

/// Copies a VolumeSnapshot and its content as a restore tool does, and deletes the copy. Returns
/// the handle of the snapshot, which the original must still have.
fn delete_a_copy(kubectl: Kubectl<'_>, original: &str) -> Value {
    let snapshot = kubectl.get(&format!("volumesnapshot/{original}"));
    let content = text(&snapshot["status"]["boundVolumeSnapshotContentName"]);
    let mut content = kubectl.get(&format!("volumesnapshotcontent/{content}"));
    let handle = content["status"].take()["snapshotHandle"].take();
    let metadata = json!({ "name": "twin", "namespace": snapshot["metadata"]["namespace"] });
    content["metadata"] = json!({ "name": "twin" });
    content["spec"]["source"] = json!({ "snapshotHandle": handle });
    content["spec"]["volumeSnapshotRef"] = metadata.clone();
    assert_eq!(content["spec"]["deletionPolicy"], "Delete");
    kubectl.apply(&content);
    kubectl.apply(&json!({
        "apiVersion": snapshot["apiVersion"],
        "kind": "VolumeSnapshot",
        "metadata": metadata,
        "spec": { "source": { "volumeSnapshotContentName": "twin" } },
    }));
    kubectl.wait_for("volumesnapshot/twin", "/status/readyToUse", true);
    kubectl.finish("delete volumesnapshot twin");
    assert!(kubectl.get("volumesnapshotcontent/twin").is_null());
    handle
}

/// Requests a revert, stops the claim's pod, and starts an idle one after the request has ended.
pub fn revert(kubectl: Kubectl<'_>, claim: &str, mut spec: Value, outcome: &str) {
    let request = format!("volumerevert/{claim}");
    spec["claimName"] = json!(claim);
    kubectl.apply(&json!({
        "apiVersion": "ashlar.io/v1alpha1",
        "kind": "VolumeRevert",
        "metadata": { "name": claim },
        "spec": spec,
    }));
    if !kubectl.get(&format!("pod/{claim}")).is_null() {
        kubectl.wait_for(&request, "/status/phase", "Pending");
        kubectl.finish(&format!("delete pod {claim}"));
    }
    let status = wait_until(&request, || {
        let status = kubectl.get(&request)["status"].take();
        (status["phase"] == "Succeeded" || status["phase"] == "Failed").then_some(status)
    });
    assert_eq!(status["phase"], outcome, "{status}");
    kubectl.finish(&format!("delete {request}"));
    kubectl.apply(&pinned(pod(claim, claim), DISKLESS_WORKER));
    kubectl.finish(ALL_READY);
}

fn thaw_without_the_driver(release: &Release<'_>, writer: &Writer<'_>) {
    let cluster = release.cluster;
    let mut pods = release.pods("csi-node").into_iter();
    let plugin = pods
        .find(|pod| pod["spec"]["nodeName"] == DISKLESS_WORKER.to_string())
        .unwrap();
    cluster.on(DISKLESS_WORKER, STOP_WHILE_FROZEN);
    snapshot(cluster.kubectl(), "abandoned", writer.name);
    wait_until("the guard to thaw", || {
        let log = release
            .system
            .run(&format!("logs {} -c thaw-guard", name(&plugin)));
        log.contains("thawed a file system").then_some(())
    });
    let longest = writer.wait_progress(DISKLESS_WORKER, 5).longest_write;
    println!("  longest fsync with a stuck driver: {longest:.1?}");
    cluster.on(
        DISKLESS_WORKER,
        "pkill -KILL -f '^/usr/local/bin/csi-driver --mode=node' || true",
    );
}

/// No pod may write meanwhile: a disk with much free space frees pages only once it is idle.
fn trim(release: &Release<'_>) {
    let (kubectl, before) = (release.cluster.kubectl(), release.used_mib());
    kubectl.exec(
        "live",
        "dd if=/dev/urandom of=/data/large bs=1M count=32 conv=fsync",
    );
    let full = wait_until("the file's replicas", || {
        Some(release.used_mib()).filter(|mib| *mib >= before + 64)
    });
    kubectl.exec("live", "rm /data/large; sync");
    wait_until("a recurring trim", || {
        (release.used_mib() + 48 <= full).then_some(())
    });
}
