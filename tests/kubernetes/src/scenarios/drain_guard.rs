//! A drain waits without the operator and behind another drain, says why, and can be overridden.

use crate::cluster::{DISKLESS_WORKER, Node};
use crate::drain::Drain;
use crate::kubectl::text;
use crate::manual::node_command;
use crate::process::wait_until;
use crate::release::Release;
use crate::workload::Writer;

const NODES: [Node; 2] = [Node(1), Node(2)];
/// Leaves the members out, because their disruption budget would stop a second drain by itself.
const NO_MEMBERS: &str = "--pod-selector=app.kubernetes.io/component!=metadata";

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

    stop_operator(release);
    let refused = kubectl
        .command(&format!(
            "{} {NO_MEMBERS} --timeout=10s",
            node_command("drain", NODES[0])
        ))
        .output()
        .unwrap();
    assert!(
        !refused.status.success() && guarded(NODES[0]),
        "{refused:?}"
    );

    let mut drains = NODES.map(|node| Drain::start(release.cluster, node, NO_MEMBERS));
    system.run("scale deployment/ashlar-operator --replicas=1");
    let mut has_ended = |index: usize| drains[index].has_ended().then_some(());
    let first = wait_until("one drain", || {
        (0..2).find(|index| has_ended(*index).is_some())
    });
    let second = NODES[1 - first];
    let why = release.wait_condition(second, "DrainApproved", "Waiting");
    println!("  {second} waits, because {why}");
    kubectl.wait_event(&second.to_string(), "DrainWaiting");
    assert!(has_ended(1 - first).is_none() && guarded(second));

    kubectl.run(&node_command("annotate node", second));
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

/// The operator leaves a node whose drain it approves. Then all nodes are cordoned and drained.
pub fn drain_all(release: &Release<'_>) {
    let (cluster, kubectl) = (release.cluster, release.cluster.kubectl());
    let mut nodes: Vec<_> = release.pods("storage").iter().map(Node::of).collect();
    // Pods outlive their deleted node for about a minute.
    nodes.retain(|node| !kubectl.get(&format!("node/{node}")).is_null());
    let wait_guarded = || {
        for node in &nodes {
            release.wait_condition(*node, "Guarded", "Guarded");
        }
    };
    wait_guarded();
    let first = Node::of(&release.pods("operator")[0]);
    Drain::start(cluster, first, "--pod-selector=ashlar.io/guard").wait();
    wait_until("the operator to leave", || {
        let has_left =
            |pod: &serde_json::Value| pod["status"]["phase"] == "Running" && Node::of(pod) != first;
        release.pods("operator").iter().any(has_left).then_some(())
    });

    kubectl.run("cordon --selector=ashlar.io/storage=true");
    Drain::start(cluster, first, "").wait();
    for node in nodes.iter().filter(|node| **node != first) {
        override_drain(release, *node);
    }
    for node in &nodes {
        kubectl.run(&node_command("uncordon", *node));
    }
    release.wait_healthy();
    wait_guarded();
    wait_until("the overrides to go", || {
        (!kubectl.get("nodes").to_string().contains("allow-drain")).then_some(())
    });
}

/// Drains a node that the cluster cannot do without.
pub(super) fn override_drain(release: &Release<'_>, node: Node) {
    let kubectl = release.cluster.kubectl();
    let mut drain = Drain::start(release.cluster, node, "");
    let why = release.wait_condition(node, "DrainApproved", "Waiting");
    println!("  {node} waits, because {why}");
    kubectl.wait_event(&node.to_string(), "DrainWaiting");
    assert!(!drain.has_ended());
    kubectl.run(&node_command("annotate node", node));
    drain.wait();
}

pub(super) fn stop_operator(release: &Release<'_>) {
    release
        .system
        .run("scale deployment/ashlar-operator --replicas=0");
    wait_until("the operator to stop", || {
        release.pods("operator").is_empty().then_some(())
    });
}
