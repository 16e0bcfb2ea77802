//! A drain waits without the operator and behind another drain, says why, and can be overridden.

use std::process::Stdio;

use crate::cluster::{DISKLESS_WORKER, Node};
use crate::kubectl::text;
use crate::process::{Background, wait_until};
use crate::release::Release;
use crate::workload::Writer;

const NODES: [Node; 2] = [Node(1), Node(2)];
/// Leaves the members out, because their disruption budget would stop a second drain by itself.
const DRAIN: &str = "drain --ignore-daemonsets --delete-emptydir-data \
    --pod-selector=app.kubernetes.io/component!=metadata";

pub fn run(release: &Release<'_>) {
    let (kubectl, system) = (release.cluster.kubectl(), release.system);
    let guarded = |node: Node| {
        let guards = release.pods("drain-guard");
        guards.iter().any(|pod| {
            pod["spec"]["nodeName"] == node.to_string() && pod["status"]["phase"] == "Running"
        })
    };
    let wait_guarded = || {
        wait_until("the guards", || {
            NODES.into_iter().all(guarded).then_some(())
        })
    };
    let writer = Writer::new(release.cluster, "guarded", "ashlar", "ReadWriteOnce");
    writer.start_on(DISKLESS_WORKER);
    writer.wait_progress(DISKLESS_WORKER, 1);
    wait_guarded();

    system.run("scale deployment/ashlar-operator --replicas=0");
    wait_until("the operator to stop", || {
        release.pods("operator").is_empty().then_some(())
    });
    let refused = kubectl
        .command(&format!("{DRAIN} --timeout=10s {}", NODES[0]))
        .output()
        .unwrap();
    assert!(
        !refused.status.success() && guarded(NODES[0]),
        "{refused:?}"
    );

    let mut drains = NODES.map(|node| {
        let mut command = kubectl.command(&format!("{DRAIN} {node}"));
        Background(
            command
                .stdout(Stdio::null())
                .stderr(Stdio::null())
                .spawn()
                .unwrap(),
        )
    });
    system.run("scale deployment/ashlar-operator --replicas=1");
    let mut has_ended = |index: usize| {
        drains[index]
            .0
            .try_wait()
            .unwrap()
            .inspect(|status| assert!(status.success()))
    };
    let first = wait_until("one drain", || {
        (0..2).find(|index| has_ended(*index).is_some())
    });
    let second = NODES[1 - first];
    let why = release.wait_condition(second, "DrainApproved", "Waiting");
    println!("  {second} waits, because {why}");
    kubectl.wait_event(&second.to_string(), "DrainWaiting");
    assert!(has_ended(1 - first).is_none() && guarded(second));

    kubectl.run(&format!(
        "annotate node {second} ashlar.io/allow-drain=true"
    ));
    wait_until("the overridden drain", || has_ended(1 - first));
    kubectl.wait_event(&second.to_string(), "DrainOverridden");
    kubectl.run(&format!("uncordon {} {}", NODES[0], NODES[1]));
    wait_guarded();
    let node = kubectl.get(&format!("node/{second}"));
    assert_eq!(
        text(&node["metadata"]["annotations"]["ashlar.io/allow-drain"]),
        ""
    );
}
