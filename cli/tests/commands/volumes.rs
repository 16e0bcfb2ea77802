//! Pools and volumes: lifecycle, settings, labels and orphans.

use serde_json::json;

use crate::harness::{Client, Cluster, column, pb, request_id};

#[test]
fn pool_and_volume_lifecycle() {
    let c = Cluster::start();
    c.run("volume create v --size 1GiB")
        .exits(4)
        .reports("ashlar pool create");
    let pool = c.json("pool create main --replicas 2");
    assert_eq!(pool["replicas"], 2);
    assert_eq!(pool["overprovision_percent"], 1000);
    c.run("pool create main").exits(4);
    let pool = c.json("pool update main --failure-domain zone --selector media=ssd");
    assert_eq!(pool["failure_domain"], "zone");
    assert_eq!(pool["selector"]["media"], "ssd");
    assert_eq!(pool["replicas"], 2, "omitted settings are unchanged");
    c.run("pool update main").exits(2);
    c.run("volume create v --size 1GiB").exits(4);
    c.ok("pool update main --failure-domain node --no-selector");

    c.ok("volume create v --size 2GiB --replicas 3 --groups 1 --wait")
        .prints("2 GiB");
    c.run("volume resize v 1GiB")
        .exits(4)
        .reports("cannot shrink");
    assert_eq!(c.json("volume resize v 4GiB")["size_bytes"], 4u64 << 30);
    c.stop_nodes(&[3]);
    let volume = c.json("volume show v");
    assert_eq!(volume["size_bytes"], 4u64 << 30);
    assert_eq!(volume["health"], "degraded");
    assert_eq!(volume["replicas_offline"], 1);
    let replicas = volume["replica_list"].as_array().unwrap();
    assert_eq!(replicas.len(), 3);
    for replica in replicas {
        assert_eq!(replica["disk_alive"], replica["node"] != "node-3");
    }
    let id = volume["id"].as_str().unwrap();
    assert_eq!(c.json(&format!("volume show {id}"))["name"], "v");

    c.ok("pool show main").prints("Flatten policy: orphaned");
    c.run("pool delete main").exits(4);
    c.run("volume delete v").exits(2).reports("--yes");
    c.ok("volume delete v --yes");
    c.run("volume delete v --yes").exits(3);
    c.ok("pool delete main");
}

#[test]
fn changed_settings_are_shown() {
    let c = Cluster::with_volumes(&["v"]);
    c.ok("volume show v").prints("QoS limits: none");
    c.run("volume set v").exits(2);
    c.run("volume set v --write-bandwidth fast").exits(2);
    c.run("volume set v --placement near")
        .reports("spread or local");
    c.ok("volume set v --min-replicas 1 --read-iops 100 --write-bandwidth 1MiB")
        .prints("100 reads/s, 1 MiB written/s");
    c.ok("volume set v --placement local")
        .prints("placement: local");
    let volume = c.json("volume show v");
    let limits = json!({
        "read_iops": 100, "write_iops": null, "read_bytes_per_second": null,
        "write_bytes_per_second": 1 << 20, "burst_seconds": 1,
    });
    assert_eq!(volume["limits"], limits);
    assert_eq!(volume["min_replicas"], 1);
}

#[test]
fn labels_are_set_and_removed() {
    let c = Cluster::with_volumes(&[]);
    c.ok("volume create v --size 1GiB --label tier=gold");
    c.ok("volume label v team=a tier- cost=4711")
        .prints("cost=4711,team=a")
        .omits("tier");
    c.run("volume label v").exits(2);
}

#[test]
fn orphans_are_deleted_only_on_request() {
    let c = Cluster::with_volumes(&[]);
    for name in ["pvc-1", "pvc-2"] {
        let request = pb::CreateVolumeRequest {
            request_id: request_id(),
            name: name.to_owned(),
            size_bytes: 1 << 30,
            labels: [("csi.ashlar.io/name".to_owned(), name.to_owned())].into(),
            ..Default::default()
        };
        c.call(request, Client::create_volume);
    }
    let orphans = |flags: &str| column(&c.json(&format!("volume orphans {flags}")), "name");
    assert!(orphans("").is_empty(), "new volumes are not orphans");
    // The member's clock cannot be advanced by days, so the proxy backdates the volumes.
    let backdate = |v: &mut pb::Volume| (v.created_unix_ms, v.idle_since_unix_ms) = (1, 2);
    c.proxy.edit("GetVolume", backdate);
    c.proxy
        .edit("ListVolumes", move |page: &mut pb::ListVolumesResponse| {
            page.volumes.iter_mut().for_each(backdate)
        });
    assert_eq!(orphans(""), ["pvc-1", "pvc-2"]);

    let mut pv = c.json("volume pv pvc-1");
    assert_eq!(
        pv["spec"]["csi"]["volumeHandle"],
        c.json("volume show pvc-1")["id"]
    );
    let save = |file: &str, pv: &serde_json::Value| {
        let list = json!({ "kind": "List", "items": [pv] });
        std::fs::write(c.directory().join(file), list.to_string()).unwrap();
    };
    save("ours", &pv);
    pv["spec"]["csi"]["volumeHandle"] = json!("00000000-0000-0000-0000-000000000009");
    save("foreign", &pv);
    c.run("volume orphans --pv-list foreign --delete --yes")
        .exits(4);
    c.run("volume orphans --delete --yes").exits(2);
    c.run("volume orphans --pv-list ours --delete")
        .exits(4)
        .prints("confirmation required");
    assert_eq!(orphans(""), ["pvc-1", "pvc-2"]);
    assert_eq!(orphans("--pv-list ours"), ["pvc-2"]);

    // A snapshot from an earlier attempt may be outdated, so a new one is taken.
    c.ok("snapshot create pvc-2 --name orphan-pvc-2");
    let deleted = c.json("volume orphans --pv-list ours --delete --yes --keep-snapshot");
    assert_eq!(deleted[0]["deleted"], true);
    assert_eq!(deleted[0]["snapshot"], "orphan-pvc-2-2");
    assert_eq!(
        column(&c.json("snapshot list"), "name"),
        ["orphan-pvc-2", "orphan-pvc-2-2"]
    );
    assert_eq!(orphans(""), ["pvc-1"]);
}
