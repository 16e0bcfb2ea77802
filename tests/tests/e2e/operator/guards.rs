//! The drain guard under an admission policy, an upgrade and Karpenter's rules.

use serde_json::{Value, json};

use super::drains::{pods_of, running_pod};
use super::world::{World, condition, name};

const OVERRIDE: &str = "ashlar.io/allow-drain";
const TAINT: &str = "karpenter.sh/disrupted";

pub fn a_refused_guard_is_reported_and_blocks_the_cordon(world: &World) {
    let api = &world.api;
    let enforce = |level: &str| {
        let labels = json!({ "pod-security.kubernetes.io/enforce": level });
        api.patch(
            "namespaces",
            "ashlar-system",
            &json!({ "metadata": { "labels": labels } }),
        );
    };
    let cordon = |is: bool| {
        api.patch(
            "nodes",
            "node-1",
            &json!({ "spec": { "unschedulable": is } }),
        )
    };
    enforce("baseline");
    api.remove("pods", name(&running_pod(world, "drain-guard", "node-1")));
    let event = world.event_with("default", "DrainUnguarded", "violates PodSecurity");
    assert!(event["message"].to_string().contains("drain-detect-*"));
    // The same reason on the same node, with another text.
    cordon(true);
    world.event_with("default", "DrainUnguarded", "is cordoned");
    cordon(false);

    api.install(&["cordon-policy"]);
    let cordons = [
        json!({ "unschedulable": true }),
        json!({ "taints": [{ "key": TAINT, "effect": "NoSchedule" }] }),
    ]
    .map(|spec| json!({ "spec": spec }));
    for change in &cordons {
        let refusal = world.wait("a refusal", || api.refusal("nodes", "node-1", change));
        assert!(refusal.contains("DrainUnguarded"), "{refusal}");
        assert_eq!(api.refusal("nodes", "node-2", change), None);
    }
    let allow = json!({ "metadata": { "annotations": { OVERRIDE: "true" } } });
    api.patch("nodes", "node-1", &allow);
    world.cluster.wait_feature_level();
    cordon(true);
    world.object("storagenodes", "node-1", |node| {
        condition(node, "DrainApproved")["status"] == "True"
    });
    cordon(false);
    world.object("nodes", "node-1", |node| {
        node["metadata"]["annotations"][OVERRIDE].is_null()
    });

    enforce("privileged");
    world.object("storagenodes", "node-1", |node| {
        condition(node, "Guarded")["status"] == "True"
    });
    assert_eq!(api.refusal("nodes", "node-1", &cordons[0]), None);
}

pub fn old_guards_are_replaced_without_a_gap(world: &World) {
    let old = ["drain-sentinel", "drain-guard"].map(|kind| running_pod(world, kind, "node-3"));
    let released = json!({ "metadata": { "annotations": null } });
    for pod in &old {
        world.api.patch("pods", name(pod), &released);
    }
    world.wait("the old pods to go", || {
        let holds = |pod: &Value| {
            pod["spec"]["nodeName"] == "node-3" && pod["status"]["phase"] == "Running"
        };
        assert!(pods_of(world, "drain-guard").iter().any(holds));
        old.iter()
            .all(|pod| world.api.get("pods", name(pod)).is_none())
            .then_some(())
    });
}

/// AKS demands that a budget's `minAvailable` is below its pods, and Karpenter that it allows one.
pub fn a_spare_guard_lets_a_drain_begin_but_not_end(world: &World) {
    let api = &world.api;
    let label = |value: Value| {
        let labels = json!({ "kubernetes.azure.com/cluster": value });
        api.patch(
            "nodes",
            "node-2",
            &json!({ "metadata": { "labels": labels } }),
        );
    };
    let wait_budget = |pods: u64| {
        world.wait("the budget", || {
            api.all("poddisruptionbudgets").into_iter().find(|budget| {
                let status = &budget["status"];
                budget["metadata"]["annotations"]["ashlar.io/node"] == "node-2"
                    && (status["expectedPods"] == pods && status["disruptionsAllowed"] == pods - 1)
            })
        })
    };
    let guards = || {
        let mut pods = pods_of(world, "drain-guard");
        pods.retain(|pod| {
            pod["spec"]["nodeName"] == "node-2" && pod["metadata"]["deletionTimestamp"].is_null()
        });
        pods
    };
    label(json!("group"));
    assert_eq!(wait_budget(2)["spec"]["minAvailable"], 1);
    let both = guards();
    both.iter().for_each(|pod| _ = api.evict(name(pod)));
    assert!(guards().iter().any(|pod| name(pod) == name(&both[1])));
    world.wait("a new spare", || (guards().len() == 2).then_some(()));
    label(Value::Null);
    wait_budget(1);
}

/// One pass of Karpenter's drain. Returns whether it would now terminate the machine.
///
/// It ignores pods that tolerate its taint, evicts critical pods after the others, and waits for
/// pods that it must not disrupt.
fn karpenter_drains(world: &World, node: &str) -> bool {
    let tolerates = |t: &Value| {
        (t["key"].is_null() || t["key"] == TAINT)
            && (t["effect"].is_null() || t["effect"] == "NoSchedule")
    };
    let mut pods = world.api.all("pods");
    pods.retain(|pod| {
        let mut tolerations = pod["spec"]["tolerations"].as_array().into_iter().flatten();
        pod["spec"]["nodeName"] == node && !tolerations.any(tolerates)
    });
    let is_critical = |pod: &Value| pod["spec"]["priorityClassName"] == "system-node-critical";
    let are_all_critical = pods.iter().all(is_critical);
    for pod in &pods {
        let is_spared = pod["metadata"]["annotations"]["karpenter.sh/do-not-disrupt"] == "true";
        if is_critical(pod) == are_all_critical && !is_spared {
            world.api.evict(name(pod));
        }
    }
    pods.is_empty()
}

pub fn karpenter_waits_for_redundancy(world: &World) {
    let (api, cluster) = (&world.api, &world.cluster);
    cluster.wait_feature_level();
    cluster.volume("v", "16MiB", 3);
    world.swap_stamp(1);
    cluster.ok(&["dev", "kill", "daemon-1"]);
    world.object("storagenodes", "node-1", |node| {
        node["status"]["disks"][0]["state"] == "Offline"
    });

    let removal = json!({
        "metadata": { "finalizers": ["karpenter.sh/termination"] },
        "spec": { "taints": [{ "key": TAINT, "effect": "NoSchedule" }] },
    });
    api.patch("nodes", "node-3", &removal);
    api.remove("nodes", "node-3");
    world.object("storagenodes", "node-3", |node| {
        assert!(!karpenter_drains(world, "node-3"));
        condition(node, "DrainApproved")["message"]
            .to_string()
            .contains("volume v needs 2 in-sync")
    });

    cluster.start_daemon("daemon-1");
    world.wait("the end of the drain", || {
        karpenter_drains(world, "node-3").then_some(())
    });
    cluster.ok(&["dev", "kill", "daemon-3"]);
    api.patch(
        "nodes",
        "node-3",
        &json!({ "metadata": { "finalizers": null } }),
    );
    assert_eq!(world.swap_stamp(2), 1);
}
