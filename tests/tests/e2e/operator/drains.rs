//! The `nodes` and `members` controllers, while `node-3` is drained and replaced.

use serde_json::{Value, json};

use super::world::{World, add_node, condition, name};

fn running_pod(world: &World, component: &str, node: &str) -> Value {
    world.wait(&format!("a {component} pod on {node}"), || {
        world.api.all("pods").into_iter().find(|pod| {
            pod["metadata"]["labels"]["app.kubernetes.io/component"] == component
                && pod["spec"]["nodeName"] == node
                && pod["status"]["phase"] == "Running"
        })
    })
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
    world.event("default", "DrainWaiting");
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
    add_node(api, 4);
    assert_eq!(
        name(&running_pod(world, "metadata", "node-4")),
        name(&member)
    );
    world.event("ashlar-system", "MemberMoving");
    world.wait("the old volume to go", || {
        (api.all("persistentvolumes").len() == 3).then_some(())
    });
    running_pod(world, "drain-guard", "node-4");
}
