//! Pod failover against a real Ashlar cluster and a real kube-apiserver, kube-controller-manager and
//! kube-scheduler, under the chart's RBAC rules. The test plays the kubelets and the attacher.
#![expect(clippy::unwrap_used, reason = "tests")]

mod agents;
mod world;

use std::time::Instant;

use ashlar_tests::e2e::exposition::scrape_at;
use ashlar_tests::e2e::free_address;
use serde_json::{Value, json};

use self::agents::list;
use self::world::{World, pod_spec};

const DRIVER: &str = "csi.ashlar.io";
/// The workloads' pods, which are not in the driver's namespace.
const PODS: &str = "apps/pods";

fn text(value: &Value) -> String {
    value.as_str().unwrap().to_owned()
}

fn metric(address: &str, name: &str, labels: &[(&str, &str)]) -> Option<f64> {
    scrape_at(address).value(&format!("ashlar_csi_pod_failover_{name}"), labels)
}

/// Creates a Job that gives up after one failure, unless its pod was disrupted.
fn job(world: &World, name: &str, node: &str) {
    world.claim(name);
    let mut pod = pod_spec(node, &[name]);
    pod["restartPolicy"] = json!("Never");
    let rule = json!({ "action": "Ignore", "onPodConditions": [{ "type": "DisruptionTarget" }] });
    let spec = json!({
        "backoffLimit": 0,
        "podFailurePolicy": { "rules": [rule] },
        "template": { "spec": pod },
    });
    let object = json!({ "metadata": { "name": name }, "spec": spec });
    world.api.create("apps/jobs", &object);
}

#[test]
fn managed_pods_leave_nodes_that_both_systems_have_lost_and_all_others_stay() {
    let Some(mut world) = World::start(4) else {
        return;
    };
    let metrics = free_address();
    let _controller = world.controller("csi", &["--metrics", &metrics]);
    world.stateful_set("db", "node-1", &[]);
    world.stateful_set("diskless", "worker-1", &[]);
    job(&world, "batch", "worker-1");
    world.bind("ebs", "ebs.example.com", "vol-1");
    world.stateful_set("mixed", "node-1", &["ebs"]);
    world.claim("bare");
    let bare = json!({ "metadata": { "name": "bare" }, "spec": pod_spec("node-1", &["bare"]) });
    world.api.create(PODS, &bare);
    world.stateful_set("no-kubelet", "worker-2", &[]);
    world.stateful_set("no-client", "worker-3", &[]);
    let moving = [
        ("db", "node-1"),
        ("diskless", "worker-1"),
        ("batch", "worker-1"),
    ];
    let moving = moving.map(|(claim, node)| (claim, node, world.wait_running(claim, node)));
    let staying = [
        ("mixed", "node-1"),
        ("bare", "node-1"),
        ("no-kubelet", "worker-2"),
        ("no-client", "worker-3"),
    ];
    let staying = staying.map(|(claim, node)| (claim, world.wait_running(claim, node)));
    let mut old_clients = Vec::new();
    for (claim, node, _) in &moving {
        let mut client = world.connect(node, claim);
        client.write_stamp(3, 1).unwrap();
        client.flush().unwrap();
        old_clients.push(client);
    }

    // The two partial failures come first, so that a wrong verdict on them would come first, too.
    world.set_ready("worker-2", false);
    for node in ["worker-3", "node-1", "worker-1"] {
        world.set_frozen(node, true);
    }
    for node in ["node-1", "worker-1"] {
        world.set_ready(node, false);
    }
    world.until("the failover", |w| w.event("node-1", "FailoverStarted"));
    let started = Instant::now();
    let mut new_clients = Vec::new();
    for (claim, old_node, pod) in &moving {
        let node = world.wait_replaced(claim, pod);
        println!(
            "{claim} runs on {node} {:?} after the failover began",
            started.elapsed()
        );
        assert_ne!(node, *old_node);
        assert_eq!(world.published(claim), std::slice::from_ref(&node));
        let mut client = world.connect(&node, claim);
        assert_eq!(client.read_stamp(3).unwrap(), 1);
        client.write_stamp(3, 2).unwrap();
        new_clients.push(client);
    }
    for (claim, pod) in &staying {
        world.assert_untouched(claim, pod);
    }
    // Only the volumes of `mixed` and `bare` are left in the status of the lost nodes.
    for (node, left) in [("node-1", 3), ("worker-1", 0)] {
        world.until("the node's status", |w| {
            let status = &w.api.get("nodes", node)?["status"];
            let counts = ["volumesInUse", "volumesAttached"].map(|f| list(&status[f]).len());
            (counts == [left; 2]).then_some(())
        });
    }
    world.until("an Event", |w| w.event("db-0", "FailedOver"));
    for (pod, why) in [("mixed-0", "cannot fence"), ("bare", "no controller")] {
        let message = world.until("an Event", |w| w.event(pod, "FailoverSkipped"));
        assert!(message.contains(why), "{message}");
    }
    assert_eq!(metric(&metrics, "skipped_pods", &[]), Some(2.0));
    assert!(metric(&metrics, "steps_total", &[("step", "delete_pod")]) >= Some(3.0));

    // The nodes return. Their old clients are fenced, and the pods that stayed go on.
    for node in ["node-1", "worker-1"] {
        world.set_frozen(node, false);
    }
    for (mut old, mut new) in old_clients.into_iter().zip(new_clients) {
        assert!(old.write_stamp(3, 3).and_then(|()| old.flush()).is_err());
        assert_eq!(new.read_stamp(3).unwrap(), 2);
    }
    world.set_ready("node-1", true);
    world.until("the end of the loss", |_| {
        (metric(&metrics, "lost_nodes", &[]) == Some(0.0)).then_some(())
    });
    world.connect("node-1", "mixed").write_stamp(0, 1).unwrap();
}

#[test]
fn nothing_is_fenced_or_deleted_in_a_mass_outage() {
    let Some(mut world) = World::start(4) else {
        return;
    };
    let metrics = free_address();
    let _controller = world.controller("csi", &["--metrics", &metrics]);
    world.stateful_set("db", "worker-1", &[]);
    let pod = world.wait_running("db", "worker-1");
    world.set_frozen("worker-1", true);
    for worker in 1..=4 {
        world.set_ready(&format!("worker-{worker}"), false);
    }
    world.until("the suspension", |w| {
        let is_counted = metric(&metrics, "suspended_nodes", &[]) == Some(1.0);
        w.event("worker-1", "FailoverSuspended")
            .filter(|_| is_counted)
    });
    world.assert_untouched("db", &pod);
    world.set_frozen("worker-1", false);
    world.connect("worker-1", "db").write_stamp(0, 1).unwrap();
}

#[test]
fn the_next_leader_completes_an_interrupted_failover_although_the_node_has_returned() {
    let Some(mut world) = World::start(1) else {
        return;
    };
    // The first leader gets no further than the fence: it may not change pods.
    let role = "ashlar-pod-failover";
    let rules = world.api.get("clusterroles", role).unwrap()["rules"].clone();
    let fewer = rules.to_string().replace("pods/status", "none");
    let fewer: Value = serde_json::from_str(&fewer).unwrap();
    world
        .api
        .patch("clusterroles", role, &json!({ "rules": fewer }));
    let first = world.controller("first", &[]);
    world.stateful_set("db", "worker-1", &[]);
    let pod = world.wait_running("db", "worker-1");
    let mut client = world.connect("worker-1", "db");
    client.write_stamp(3, 1).unwrap();
    client.flush().unwrap();
    world.set_frozen("worker-1", true);
    world.set_ready("worker-1", false);
    let message = world.until("the error", |w| w.event("worker-1", "FailoverError"));
    assert!(message.contains("mark pod apps/db-0 Failed"), "{message}");
    assert!(world.published("db").is_empty(), "the fence comes first");
    assert!(world.running("db").is_some());
    assert_eq!(world.attached("db"), ["worker-1"]);
    drop(first);

    // Left alone, the pod would now run for ever on a fenced volume. The node is cordoned because
    // a new attachment to the same node needs the periodic comparison that is off in this test.
    world.set_frozen("worker-1", false);
    world.set_ready("worker-1", true);
    world.api.patch(
        "nodes",
        "worker-1",
        &json!({ "spec": { "unschedulable": true } }),
    );
    let _second = world.controller("second", &[]);
    let node = world.wait_replaced("db", &pod);
    assert_eq!(world.connect(&node, "db").read_stamp(3).unwrap(), 1);
    assert_eq!(world.attached("db"), [node]);
}

#[test]
fn only_a_forgotten_publication_is_released_and_the_wait_for_it_shows() {
    let Some(mut world) = World::start(2) else {
        return;
    };
    world.stateful_set("attached", "worker-1", &[]);
    let pod = world.wait_running("attached", "worker-1");
    world.cluster.volume("outside", "64MiB", 3);
    world.publish("outside", "worker-1");
    world.claim("forgotten");
    world.publish("forgotten", "worker-1");
    let wanting =
        json!({ "metadata": { "name": "wanting" }, "spec": pod_spec("worker-2", &["forgotten"]) });
    world.api.create(PODS, &wanting);
    world.until("the condition", |w| {
        let status = w.cluster.json(&["cluster", "status"]);
        status["conditions"]
            .to_string()
            .contains("AshlarPublishRefused")
            .then_some(())
    });
    let explained = world.cluster.ok(&["volume", "explain", "forgotten"]);
    assert!(
        explained.contains("worker-1") && explained.contains("worker-2"),
        "{explained}"
    );

    let _controller = world.controller("csi", &[]);
    world.wait_running("forgotten", "worker-2");
    world.until("an Event", |w| {
        w.event("forgotten", "StalePublicationReleased")
    });
    world.assert_untouched("attached", &pod);
    assert_eq!(world.published("outside"), ["worker-1"]);
}
