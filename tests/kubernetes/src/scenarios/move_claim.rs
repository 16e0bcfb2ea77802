//! `docs/volumes/move-a-claim.md`, from a `local` PersistentVolume.

use serde_json::json;

use crate::cluster::DISKLESS_WORKER;
use crate::manual;
use crate::process::{self, WAIT_MAX};
use crate::release::Release;
use crate::workload::{ALL_READY, claim, mount, pod};

const FILL: &str =
    "cd /data; mkdir -m 750 db; seq 100000 >db/table; chown -R 999:998 db; ln -s db/table .link";
const DESCRIBE: &str = "cd /data; stat -c '%N %a %u:%g' db db/table .link; md5sum db/table";

pub fn run(release: &Release<'_>) {
    let (cluster, kubectl) = (release.cluster, release.cluster.kubectl());
    cluster.on(DISKLESS_WORKER, "mkdir -p /var/lib/other");
    let node = json!({ "key": "kubernetes.io/hostname", "operator": "In", "values": [DISKLESS_WORKER.to_string()] });
    kubectl.apply(&json!({
        "apiVersion": "v1",
        "kind": "PersistentVolume",
        "metadata": { "name": "other" },
        "spec": {
            "storageClassName": "other",
            "accessModes": ["ReadWriteOnce"],
            "capacity": { "storage": "1Gi" },
            "local": { "path": "/var/lib/other" },
            "nodeAffinity": { "required": { "nodeSelectorTerms": [{ "matchExpressions": [node] }] } },
        },
    }));
    mount(kubectl, &claim("data", "other", "ReadWriteOnce"));
    kubectl.finish(ALL_READY);
    kubectl.exec("data", FILL);
    let before = kubectl.exec("data", DESCRIBE);
    kubectl.finish("delete pod data");

    let mut shell = cluster.tool("timeout");
    shell
        .arg((2 * WAIT_MAX).as_secs().to_string())
        .args(["sh", "-ec"]);
    process::run(shell.arg(manual::examples("move-a-claim.md", "sh").concat()));

    kubectl.apply(&pod("data", "data"));
    kubectl.finish(ALL_READY);
    assert_eq!(kubectl.exec("data", DESCRIBE), before);
    assert!(
        kubectl
            .exec("data", "grep ' /data ' /proc/mounts")
            .starts_with("/dev/nbd")
    );
    kubectl.wait_for("pv/other", "/status/phase", "Released");
    kubectl.finish("delete pv other");
}
