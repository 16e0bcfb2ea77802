//! A node loses power while its pods write. They run elsewhere with all fsynced data and no human
//! action, and the node's replicas catch up when it returns.

use std::time::Instant;

use serde_json::json;

use crate::cluster::{DISKLESS_WORKER, STORAGE_WORKER};
use crate::release::Release;
use crate::workload::Writer;

pub fn run(release: &Release<'_>) {
    let (cluster, kubectl) = (release.cluster, release.cluster.kubectl());
    kubectl.run(&format!("cordon {DISKLESS_WORKER}"));
    let kinds = [("StatefulSet", "stateful"), ("Deployment", "deployed")];
    let writers = kinds.map(|(kind, name)| {
        let writer = Writer::new(cluster, name, "ashlar", "ReadWriteOnce");
        let labels = json!({ "app": name });
        kubectl.apply(&json!({
            "apiVersion": "apps/v1",
            "kind": kind,
            "metadata": { "name": name },
            "spec": {
                "selector": { "matchLabels": labels },
                "template": { "metadata": { "labels": labels }, "spec": writer.pod()["spec"] },
            },
        }));
        writer
    });
    for writer in &writers {
        writer.wait_progress(STORAGE_WORKER, 25);
    }
    kubectl.exec("stateful-0", "grep '^/dev/nbd.* /data ' /proc/mounts");
    kubectl.run(&format!("uncordon {DISKLESS_WORKER}"));

    cluster.power_off(STORAGE_WORKER);
    let cut = Instant::now();
    kubectl.finish(&format!(
        "wait node/{STORAGE_WORKER} --for=condition=Ready=Unknown"
    ));
    let not_ready = Instant::now();
    println!("  NotReady {:.1?} after the power cut", cut.elapsed());
    for writer in &writers {
        writer.wait_moved(STORAGE_WORKER, DISKLESS_WORKER);
    }
    let time = not_ready.elapsed();
    println!("  both pods write again {time:.1?} after NotReady (target: 30s)");
    assert!(!release.is_healthy(), "a dead node must show in the health");

    cluster.power_on(STORAGE_WORKER);
    release.wait_healthy();
    for writer in &writers {
        writer.wait_progress(DISKLESS_WORKER, 5);
        // Fails if the old pod has started again.
        writer.report(STORAGE_WORKER);
    }
    cluster.on(STORAGE_WORKER, "! grep /dev/nbd /proc/mounts");
}
