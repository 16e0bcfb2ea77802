//! New storage pods cannot open their disks, and no volume is attached. The rolling update stops at
//! the first node, and continues when the disks are free.

use super::STORAGE;
use crate::kubectl::name;
use crate::process::wait_until;
use crate::release::Release;

/// Failed probes of the new pod that show that the update has stopped.
const FAILED_PROBES: u64 = 6;

/// Locks a disk as soon as its daemon exits: a block device by `O_EXCL`, and a file by `flock`.
const LOCK: &str = "use Fcntl qw(:DEFAULT :flock);
    select(undef, undef, undef, 0.05) until sysopen(DISK, $ARGV[0], O_RDONLY | O_EXCL);
    flock(DISK, LOCK_EX);
    sleep";

pub fn run(release: &Release<'_>) {
    let (cluster, system) = (release.cluster, release.system);
    let lock = format!("perl -e '{LOCK}' /var/lib/disks/one </dev/null >/dev/null 2>&1 & echo $!");
    let lockers = STORAGE.map(|node| (node, cluster.on(node, &lock)));
    let old = release.pods("storage");
    let new_pods = || {
        let mut pods = release.pods("storage");
        pods.retain(|pod| old.iter().all(|other| name(other) != name(pod)));
        assert!(pods.len() <= 1, "the update passed a node without disks");
        pods
    };
    system.run("rollout restart daemonset/ashlar-storage-default");
    wait_until("failed probes of the new pod", || {
        let pod = new_pods().pop()?;
        let selector = format!("involvedObject.name={},reason=Unhealthy", name(&pod));
        let events = system.items(&format!("events --field-selector={selector}"));
        let failures: u64 = events.iter().filter_map(|e| e["count"].as_u64()).sum();
        (failures >= FAILED_PROBES).then_some(())
    });
    let status = &system.get("daemonset/ashlar-storage-default")["status"];
    assert_eq!(status["updatedNumberScheduled"], 1, "{status}");
    assert_eq!(status["numberReady"], 2, "{status}");
    assert!(!release.is_healthy());

    for (node, pid) in lockers {
        cluster.on(node, &format!("kill {pid}"));
    }
    release.wait_healthy();
}
