//! A worker leaves: by a drain when it is the only one and has an RWX client, and by a shutdown
//! without a drain.

use std::time::Instant;

use crate::cluster::{DISKLESS_WORKER, STORAGE_WORKER};
use crate::release::Release;
use crate::workload::Writer;

/// What systemd does: SIGTERM to the kubelet and to every container at once, then SIGKILL and sync.
/// The writer handles no signal as PID 1 of its container, and so writes until it is killed.
const SHUT_DOWN: &str = "set -e
    containers=$(cat /sys/fs/cgroup/k8s.io/*/cgroup.procs)
    systemctl stop kubelet &
    kill -TERM $containers || true
    while pgrep -f '^/usr/local/bin/nbd-client node' >/dev/null; do sleep 0.5; done
    kill -KILL $containers 2>/dev/null || true
    while pgrep -x ashlar-writer >/dev/null; do sleep 0.5; done
    sync";

pub fn run(release: &Release<'_>) {
    drain_the_only_worker(release);
    let (cluster, node) = (release.cluster, DISKLESS_WORKER);
    let writer = Writer::new(cluster, "undrained", "ashlar", "ReadWriteOnce");
    let mut pod = crate::workload::pinned(writer.pod(), node);
    pod["spec"]["restartPolicy"] = "Never".into();
    cluster.kubectl().apply(&pod);
    writer.wait_progress(node, 10);

    let start = Instant::now();
    cluster.on(
        node,
        &format!("timeout 120 sh -s <<'END'\n{SHUT_DOWN}\nEND"),
    );
    println!(
        "  the node was synced {:.0?} after SIGTERM",
        start.elapsed()
    );
    cluster.power_off(node);
    // The write that outlasts the device fails, as it must.
    let report = std::fs::read_to_string(writer.report_path(node)).unwrap();
    std::fs::write(
        writer.report_path(node),
        report.split("error ").next().unwrap(),
    )
    .unwrap();
    cluster.power_on(node);
    writer.check_records(node);
}

/// The client needs its server to unmount, and the server has no other node to go to.
fn drain_the_only_worker(release: &Release<'_>) {
    let (kubectl, node) = (release.cluster.kubectl(), DISKLESS_WORKER);
    kubectl.run(&format!("cordon {STORAGE_WORKER}"));
    let writer = Writer::new(release.cluster, "shared", "ashlar", "ReadWriteMany");
    writer.start_on(node);
    writer.wait_progress(node, 5);
    let start = Instant::now();
    kubectl.finish(&format!(
        "drain {node} --ignore-daemonsets --delete-emptydir-data --force"
    ));
    println!("  the only worker was drained in {:.0?}", start.elapsed());
    kubectl.run(&format!("uncordon {STORAGE_WORKER} {node}"));
    writer.check_records(node);
    release.delete_workloads();
}
