//! A pod saturates its node's link of 100 Mbit/s. No replica is excluded and no request times out.

use crate::cluster::DISKLESS_WORKER;
use crate::kubectl::name;
use crate::release::Release;
use crate::workload::{Writer, claim, pinned, pod};

pub fn run(release: &Release<'_>) {
    let (cluster, kubectl) = (release.cluster, release.cluster.kubectl());
    let node = DISKLESS_WORKER;
    let neighbour = Writer::new(cluster, "neighbour", "ashlar", "ReadWriteOnce");
    neighbour.start_on(node);
    kubectl.apply(&claim("bulk", "ashlar", "ReadWriteOnce"));
    kubectl.apply(&pinned(pod("bulk", "bulk"), node));
    kubectl.finish("wait pods --all --for=condition=Ready");

    let mut clients = release.pods("nbd-client").into_iter();
    let client = clients.find(|pod| pod["spec"]["nodeName"] == node.to_string());
    let logs = format!("logs {}", name(&client.unwrap()));
    let earlier = release.system.run(&logs).len();
    let limit = "tc qdisc add dev eth0 root tbf rate 100mbit burst 1m latency 50ms";
    cluster.on(node, &format!("dmesg --clear && {limit}"));
    let write = "dd if=/dev/urandom of=/data/big bs=1M count=100 conv=fsync 2>&1";
    let summary = kubectl.exec("bulk", write);
    let kernel_log = cluster.on(node, "tc qdisc del dev eth0 root && dmesg");

    println!("  {}", summary.lines().last().unwrap());
    let longest = neighbour.wait_progress(node, 1).longest_write;
    println!("  longest fsync on another volume: {longest:.1?}");
    assert!(!kernel_log.contains("timed out"), "{kernel_log}");
    let log = &release.system.run(&logs)[earlier..];
    for sign in ["replica failed", "lost the connection", "state: Stale"] {
        assert!(!log.contains(sign), "{log}");
    }
}
