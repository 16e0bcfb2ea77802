//! The `pools`, `volumes` and `reverts` controllers.

use serde_json::{Value, json};

use super::world::{World, condition};

const SNAPSHOTS: &str = "snapshot.storage.k8s.io";

fn custom(kind: &str, name: &str) -> Value {
    json!({ "apiVersion": "ashlar.io/v1alpha1", "kind": kind, "metadata": { "name": name } })
}

/// The API server serves a new CRD a moment after its creation.
fn create(world: &World, collection: &str, object: &Value) -> Value {
    world.wait(collection, || world.api.try_create(collection, object))
}

pub fn pools_follow_edits_on_both_sides(world: &World) {
    create(world, "storagepools", &custom("StoragePool", "fast"));
    world.object("storagepools", "fast", |pool| {
        condition(pool, "Applied")["status"] == "True"
    });
    world.api.patch(
        "storagepools",
        "fast",
        &json!({ "spec": { "replicas": 2, "spreadZones": false } }),
    );
    world.object("storagepools", "fast", |pool| {
        pool["status"]["replicas"] == 2 && pool["status"]["spreadZones"] == false
    });
    world.cluster.ok(&[
        "pool",
        "update",
        "fast",
        "--replicas=1",
        "--spread-zones=true",
    ]);
    world.object("storagepools", "fast", |pool| {
        pool["spec"]["replicas"] == 1 && pool["spec"]["spreadZones"] == true
    });
}

pub fn a_claim_is_shown_and_reverted(world: &World) {
    world.cluster.volume("v", "16MiB", 3);
    world.swap_stamp(1);
    world
        .cluster
        .ok(&["snapshot", "create", "v", "--name", "one"]);
    world.swap_stamp(2);
    let volume = world.object("storagevolumes", "v", |v| v["status"]["health"] == "ok");
    assert_eq!(volume["status"]["replicas"][2]["state"], "InSync");
    world.wait_views_agree();
    let id = &volume["status"]["id"];
    world.api.define_snapshots();
    bind_snapshot(
        world,
        "one",
        &world.cluster.json(&["snapshot", "show", "one"])["id"],
    );
    bind_snapshot(world, "lost", id);

    let request = |name: &str| {
        let mut revert = custom("VolumeRevert", name);
        revert["spec"] = json!({ "claimName": "data", "volumeSnapshotName": name });
        create(world, "default/volumereverts", &revert);
    };
    let message_in = |name, phase: &str| {
        let revert = world.object("default/volumereverts", name, |r| {
            r["status"]["phase"] == phase
        });
        revert["status"]["message"].to_string()
    };
    request("one");
    assert!(message_in("one", "Pending").contains("not bound"));
    bind_claim(world, id);
    message_in("one", "Succeeded");
    assert_eq!(world.swap_stamp(3), 1);
    let saved = world.api.get("default/volumereverts", "one").unwrap();
    for (name, field, value) in [
        ("copied", "annotations", &saved["metadata"]["annotations"]),
        (
            "restored",
            "labels",
            &json!({ "velero.io/restore-name": "shop" }),
        ),
    ] {
        let mut copy = custom("VolumeRevert", name);
        copy["metadata"][field] = value.clone();
        copy["spec"] = saved["spec"].clone();
        create(world, "default/volumereverts", &copy);
        assert!(message_in(name, "Failed").contains("restored copy"));
    }
    world.api.remove("default/volumereverts", "one");
    request("one");
    assert!(message_in("one", "Failed").contains("already had a request"));
    request("lost");
    let why = message_in("lost", "Failed");
    assert!(why.contains("snapshot") && !why.contains("error:"), "{why}");
    assert_eq!(world.swap_stamp(4), 3);

    world.cluster.ok(&["dev", "kill", "daemon-1"]);
    world.object("storagevolumes", "v", |v| {
        v["status"]["health"] == "degraded" && v["status"]["claim"] == "default/data"
    });
    assert_eq!(
        world.event("default", "VolumeDegraded")["involvedObject"]["name"],
        "data"
    );
    world.wait_views_agree();
}

pub fn nothing_looks_healthy_without_the_metadata(world: &World) {
    world.cluster.ok(&["dev", "kill", "metadata-1"]);
    for (collection, name, type_) in [
        ("storagevolumes", "v", "Healthy"),
        ("storagenodes", "node-2", "Serving"),
        ("storagepools", "fast", "HasSpace"),
    ] {
        world.object(collection, name, |o| {
            condition(o, type_)["status"] == "Unknown"
        });
    }
}

fn bind_claim(world: &World, volume: &Value) {
    let (modes, size) = (["ReadWriteOnce"], json!({ "storage": "16Mi" }));
    let csi = json!({ "driver": world.config["driverName"], "volumeHandle": volume });
    let persistent = json!({ "accessModes": modes, "capacity": size, "csi": csi });
    let claim = json!({ "accessModes": modes, "resources": { "requests": size } });
    for (collection, spec) in [
        ("persistentvolumes", persistent),
        ("default/persistentvolumeclaims", claim),
    ] {
        world.api.create(
            collection,
            &json!({ "metadata": { "name": "data" }, "spec": spec }),
        );
    }
}

fn bind_snapshot(world: &World, name: &str, handle: &Value) {
    let object = |kind: &str, status: Value| json!({ "apiVersion": format!("{SNAPSHOTS}/v1"), "kind": kind, "metadata": { "name": name }, "status": status });
    let status = json!({ "boundVolumeSnapshotContentName": name, "readyToUse": true });
    let snapshot = create(
        world,
        "default/volumesnapshots",
        &object("VolumeSnapshot", status),
    );
    let mut content = object("VolumeSnapshotContent", json!({ "snapshotHandle": handle }));
    content["spec"] = json!({ "volumeSnapshotRef": { "uid": snapshot["metadata"]["uid"] } });
    create(world, "volumesnapshotcontents", &content);
}
