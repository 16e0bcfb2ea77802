//! The trash with real data: restore, space, maintenance, expiry and the CSI driver.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::time::Duration;

use ashlar_tests::e2e::csi::{Driver, create};
use ashlar_tests::e2e::{Cluster, ClusterSpec, Export, NbdClient, exposition, wait_until};
use csi_driver::rpc::{self, volume_content_source};

const LIMIT: Duration = Duration::from_secs(180);
const BLOCKS: u64 = 1024;

fn cluster(daemons: u32) -> Cluster {
    let cluster = Cluster::up(ClusterSpec {
        members: 1,
        daemons,
        ..ClusterSpec::default().with_disks("256MiB")
    });
    cluster.wait_feature_level();
    cluster.ok(&["pool", "create", "main", "--trash-retention", "1d"]);
    cluster
}

fn attached(cluster: &Cluster, volume: &str, work: impl FnOnce(&mut NbdClient)) {
    let export = Export::start(cluster, volume);
    work(&mut NbdClient::connect_unix(export.socket(), volume).unwrap());
    assert!(export.stop().success());
}

#[test]
fn a_deleted_volume_is_maintained_until_it_is_restored_or_expires() {
    let c = cluster(2);
    c.volume("data", "16MiB", 1);
    attached(&c, "data", |nbd| {
        (0..BLOCKS).for_each(|block| nbd.write_stamp(block, 7).unwrap());
        nbd.flush().unwrap();
    });
    let shown = c.json(&["volume", "show", "data"]);
    let node = shown["replica_list"][0]["node"].as_str().unwrap();
    c.ok(&["volume", "delete", "data", "--yes"]);
    wait_until("the trash to show its space", LIMIT, || {
        let scrape = exposition::scrape(&c, "metadata-1");
        let shown = [
            c.json(&["trash", "list"])[0]["used_bytes"].as_f64()?,
            c.json(&["pool", "show", "main"])["trash_bytes"].as_f64()?,
            scrape.value("ashlar_metadata_trash_bytes", &[])?,
        ];
        shown
            .iter()
            .all(|bytes| *bytes >= (BLOCKS * 4096) as f64)
            .then_some(())
    });

    // Its only replica moves, and the leader restarts, while it is in the trash.
    c.ok(&["node", "drain", node, "--wait"]);
    c.ok(&["dev", "kill", "metadata-1"]);
    c.ok(&["dev", "start", "metadata-1"]);
    let restored = c.json(&[
        "--timeout=120",
        "trash",
        "restore",
        "data",
        "--name",
        "back",
    ]);
    assert_eq!(restored["id"], shown["id"]);
    assert_ne!(
        c.json(&["volume", "show", "back"])["replica_list"][0]["node"],
        node
    );
    attached(&c, "back", |nbd| {
        (0..BLOCKS).for_each(|block| assert_eq!(nbd.read_stamp(block).unwrap(), 7));
    });

    c.ok(&["pool", "update", "main", "--trash-retention", "1s"]);
    c.ok(&["volume", "delete", "back", "--yes"]);
    wait_until("the expired volume's space to be freed", LIMIT, || {
        let is_purged = c.json(&["pool", "show", "main"])["volumes"] == 0;
        (is_purged && c.used_by_disk().iter().all(|used| *used < 1 << 20)).then_some(())
    });
}

#[test]
fn deleted_volumes_are_rebuilt_after_a_node_dies() {
    let c = cluster(3);
    c.ok(&["node", "cordon", "node-3"]);
    for volume in ["trashed", "snapshotted"] {
        c.volume(volume, "16MiB", 2);
        attached(&c, volume, |nbd| nbd.write_stamp(0, 7).unwrap());
    }
    c.ok(&["snapshot", "create", "snapshotted", "--name", "kept"]);
    c.ok(&["volume", "delete", "trashed", "--yes"]);
    c.ok(&["pool", "update", "main", "--trash-retention", "0"]);
    c.ok(&["volume", "delete", "snapshotted", "--yes"]);

    // The daemon looks the volume up before it excludes the dead replica.
    c.ok(&["node", "uncordon", "node-3"]);
    c.ok(&["dev", "kill", "daemon-1"]);
    c.ok(&["node", "drain", "node-1", "--wait", "--wait-timeout", "180"]);
    c.ok(&["dev", "kill", "daemon-2"]);
    c.ok(&["trash", "restore", "trashed"]);
    c.ok(&["volume", "create", "clone", "--from-snapshot", "kept"]);
    for volume in ["trashed", "clone"] {
        attached(&c, volume, |nbd| assert_eq!(nbd.read_stamp(0).unwrap(), 7));
    }
}

#[test]
fn the_driver_trashes_deleted_claims_but_not_failed_clones() {
    let c = cluster(3);
    let driver = Driver::controller_only(&c, "csi");
    let claim = [
        ("csi.storage.k8s.io/pvc/namespace", "shop"),
        ("csi.storage.k8s.io/pvc/name", "db"),
    ];
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let volume_id = runtime.block_on(async {
        let mut controller = driver.controller();
        let created = controller.create_volume(create("pvc-1", 64 << 20, &claim));
        let volume_id = created
            .await
            .unwrap()
            .into_inner()
            .volume
            .unwrap()
            .volume_id;

        // The clone is created, but no disk is left for its fourth replica.
        let source = volume_content_source::Type::Volume(volume_content_source::VolumeSource {
            volume_id: volume_id.clone(),
        });
        let clone = rpc::CreateVolumeRequest {
            volume_content_source: Some(rpc::VolumeContentSource {
                r#type: Some(source),
            }),
            ..create("pvc-2", 64 << 20, &[("replicas", "4")])
        };
        controller.create_volume(clone).await.unwrap_err();

        for _ in 0..2 {
            let delete = rpc::DeleteVolumeRequest {
                volume_id: volume_id.clone(),
                ..Default::default()
            };
            controller.delete_volume(delete).await.unwrap();
        }
        volume_id
    });
    let audit = std::fs::read_to_string(c.dir().join("logs/metadata-1.audit")).unwrap();
    assert!(audit.contains("PurgeVolume"), "{audit}");
    let trash = c.json(&["trash", "list"]);
    assert_eq!(trash.as_array().unwrap().len(), 1, "{trash}");
    assert_eq!(trash[0]["claim"], "shop/db");

    let said = c.ok(&["trash", "restore", "pvc-1"]);
    assert!(
        said.contains("ashlar volume pv pvc-1 --claim shop/db"),
        "{said}"
    );
    let manifest = c.json(&["volume", "pv", "pvc-1", "--claim", "shop/db"]);
    assert_eq!(manifest["spec"]["csi"]["volumeHandle"], volume_id);
}
