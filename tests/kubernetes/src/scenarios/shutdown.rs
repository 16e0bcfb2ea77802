//! A worker leaves: by a drain when it is the only one and has an RWX client, and by a shutdown
//! under systemd without a drain.

use std::time::Instant;

use crate::cluster::{DISKLESS_WORKER, STORAGE_WORKER};
use crate::release::Release;
use crate::workload::Writer;

/// What systemd logs when a process outlives SIGKILL, or the final sync or unmount hangs.
const HANGS: [&str; 4] = [
    "Unmounting timed out",
    "Processes still around",
    "Waiting for process",
    "timed out, issuing SIGKILL",
];

/// The writer handles no signal as PID 1 of its container, and so writes until its device is gone.
pub fn run(release: &Release<'_>) {
    drain_the_only_worker(release);
    let (cluster, node) = (release.cluster, DISKLESS_WORKER);
    cluster.on(node, "touch /var/boot-systemd && sync");
    cluster.power_off(node);
    cluster.power_on(node);
    let writer = Writer::new(cluster, "undrained", "ashlar", "ReadWriteOnce");
    let mut pod = crate::workload::pinned(writer.pod(), node);
    pod["spec"]["restartPolicy"] = "Never".into();
    cluster.kubectl().apply(&pod);
    writer.wait_progress(node, 10);

    let start = Instant::now();
    let console = cluster.shut_down(node);
    println!("  the node was off after {:.0?}", start.elapsed());
    assert!(console.contains("Syncing filesystems"), "{console}");
    for hang in HANGS {
        assert!(!console.contains(hang), "{console}");
    }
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
