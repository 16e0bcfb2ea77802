//! Metadata members whose pods Kubernetes alone would leave pending.

use serde_json::json;

use super::drains::{members_get_directories, pods_of, running_pod, scale_members};
use super::world::{World, add_node, condition, name};

pub fn a_default_class_of_ashlar_strands_no_member(world: &World) {
    let api = &world.api;
    let default = json!({ "storageclass.kubernetes.io/is-default-class": "true" });
    let class = json!({
        "metadata": { "name": "ashlar", "annotations": default },
        "provisioner": world.config["driverName"],
        "volumeBindingMode": "WaitForFirstConsumer",
    });
    api.create("storageclasses", &class);
    members_get_directories(world);

    // The pods and claims go, as with their namespace, and the volumes stay.
    scale_members(world, 0);
    world.wait("the members to go", || {
        pods_of(world, "metadata").is_empty().then_some(())
    });
    let claims = api.all("persistentvolumeclaims");
    for claim in &claims {
        api.remove("persistentvolumeclaims", name(claim));
    }
    world.wait("the claims to go", || {
        api.all("persistentvolumeclaims").is_empty().then_some(())
    });
    scale_members(world, 3);
    for old in &claims {
        let new = world.object("persistentvolumeclaims", name(old), |claim| {
            claim["status"]["phase"] == "Bound"
        });
        assert_eq!(new["spec"]["storageClassName"], "ashlar");
        assert_eq!(new["spec"]["volumeName"], old["spec"]["volumeName"]);
    }
    for node in ["node-1", "node-2", "node-3"] {
        running_pod(world, "metadata", node);
    }
}

/// A member runs on `node-4`.
pub fn a_member_leaves_a_tainted_node(world: &World) {
    world.object("storagenodes", "node-4", |node| {
        condition(node, "MembersReady")["status"] == "True"
    });
    let taints = json!([{ "key": "reserved", "effect": "NoSchedule" }]);
    world
        .api
        .patch("nodes", "node-4", &json!({ "spec": { "taints": taints } }));
    world
        .api
        .remove("pods", name(&running_pod(world, "metadata", "node-4")));
    world.event("default", "MemberDown");
    let pending = world.wait("a member's pod without a node", || {
        let mut pods = pods_of(world, "metadata").into_iter();
        pods.find(|pod| pod["spec"]["nodeName"].is_null())
    });
    add_node(&world.api, 5);
    running_pod(world, "metadata", "node-5");
    running_pod(world, "drain-guard", "node-5");
    let event = world.event_with("ashlar-system", "MemberMoving", "a taint");
    assert_eq!(event["involvedObject"]["uid"], pending["metadata"]["uid"]);
}
