//! The `nodes` and `members` controllers, while `node-3` is drained and replaced.

use serde_json::{Value, json};

use super::world::{World, add_node, condition, name};

pub fn pods_of(world: &World, component: &str) -> Vec<Value> {
    let mut pods = world.api.all("pods");
    pods.retain(|pod| pod["metadata"]["labels"]["app.kubernetes.io/component"] == component);
    pods
}

pub fn running_pod(world: &World, component: &str, node: &str) -> Value {
    world.wait(&format!("a {component} pod on {node}"), || {
        pods_of(world, component)
            .into_iter()
            .find(|pod| pod["spec"]["nodeName"] == node && pod["status"]["phase"] == "Running")
    })
}

pub fn scale_members(world: &World, replicas: u32) {
    let change = json!({ "spec": { "replicas": replicas } });
    world.api.patch("statefulsets", "ashlar-metadata", &change);
}

pub fn members_get_directories(world: &World) {
    world.api.install(&["metadata"]);
    for node in ["node-1", "node-2", "node-3"] {
        running_pod(world, "metadata", node);
        running_pod(world, "drain-guard", node);
    }
    assert_eq!(world.api.all("persistentvolumes").len(), 3);
}

pub fn a_drain_waits_for_redundancy(world: &World) {
    let (api, cluster) = (&world.api, &world.cluster);
    cluster.wait_feature_level();
    cluster.volume("v", "16MiB", 3);
    world.swap_stamp(1);
    cluster.ok(&["dev", "kill", "daemon-1"]);
    world.object("storagenodes", "node-1", |node| {
        node["status"]["disks"][0]["state"] == "Offline"
    });

    api.patch(
        "nodes",
        "node-3",
        &json!({ "spec": { "unschedulable": true } }),
    );
    assert!(api.evict(name(&running_pod(world, "drain-sentinel", "node-3"))));
    world.object("storagenodes", "node-3", |node| {
        let message = condition(node, "DrainApproved")["message"].as_str();
        message.is_some_and(|text| text.contains("volume v needs 2 in-sync"))
    });
    world.event_with("default", "DrainWaiting", "no rebuild reports progress");
    let guard = running_pod(world, "drain-guard", "node-3");
    assert!(!api.evict(name(&guard)));

    cluster.start_daemon("daemon-1");
    world.object("storagenodes", "node-3", |node| {
        condition(node, "DrainApproved")["status"] == "True"
    });
    world.wait("the guard to go", || {
        api.get("pods", name(&guard)).is_none().then_some(())
    });
}

pub fn a_drained_member_moves(world: &World) {
    let api = &world.api;
    let member = running_pod(world, "metadata", "node-3");
    world.wait("the member's eviction", || {
        api.evict(name(&member)).then_some(())
    });
    // The move may begin before the StatefulSet has replaced the pod. Hold that state.
    scale_members(world, 2);
    world.wait("the StatefulSet to shrink", || {
        let set = api.get("statefulsets", "ashlar-metadata")?;
        let is_seen = set["status"]["observedGeneration"] == set["metadata"]["generation"];
        (is_seen && api.get("pods", name(&member)).is_none()).then_some(())
    });
    add_node(api, 4);
    let event = world.event_with("ashlar-system", "MemberMoving", "is drained");
    assert_eq!(event["involvedObject"]["kind"], "Pod");
    assert_eq!(event["involvedObject"]["name"], name(&member));
    scale_members(world, 3);
    assert_eq!(
        name(&running_pod(world, "metadata", "node-4")),
        name(&member)
    );
    world.wait("the old volume to go", || {
        (api.all("persistentvolumes").len() == 3).then_some(())
    });
    running_pod(world, "drain-guard", "node-4");
}

pub fn an_override_works_with_all_nodes_cordoned(world: &World) {
    let api = &world.api;
    for node in api.all("nodes") {
        api.patch(
            "nodes",
            name(&node),
            &json!({ "spec": { "unschedulable": true } }),
        );
    }
    let operator = pods_of(world, "operator").remove(0);
    assert!(api.evict(name(&operator)));
    let successor = world.wait("another operator", || {
        let mut pods = pods_of(world, "operator").into_iter();
        pods.find(|pod| name(pod) != name(&operator) && pod["status"]["phase"] == "Running")
    });
    assert_ne!(successor["spec"]["nodeName"], "node-3", "it is drained");

    let [first, second] = ["node-1", "node-2"].map(|node| running_pod(world, "metadata", node));
    world.wait("the first member's eviction", || {
        api.evict(name(&first)).then_some(())
    });
    world.object("storagenodes", "node-1", |node| {
        condition(node, "MembersReady")["status"] == "False"
    });
    assert!(api.evict(name(&running_pod(world, "drain-sentinel", "node-2"))));
    world.event_with("default", "DrainWaiting", "it holds a metadata member");
    assert!(!api.evict(name(&second)));

    let allow = json!({ "metadata": { "annotations": { "ashlar.io/allow-drain": "true" } } });
    api.patch("nodes", "node-2", &allow);
    world.wait("the guard and the member to go", || {
        let pods = [pods_of(world, "metadata"), pods_of(world, "drain-guard")].concat();
        pods.iter()
            .all(|pod| pod["spec"]["nodeName"] != "node-2")
            .then_some(())
    });
    api.patch(
        "nodes",
        "node-2",
        &json!({ "spec": { "unschedulable": false } }),
    );
    running_pod(world, "metadata", "node-2");
    world.object("nodes", "node-2", |node| {
        node["metadata"]["annotations"]["ashlar.io/allow-drain"].is_null()
    });
}
