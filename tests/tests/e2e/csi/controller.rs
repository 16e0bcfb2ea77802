//! The Controller service against a real metadata cluster, as the sidecars use it.
#![expect(clippy::unwrap_used, reason = "tests")]

use ashlar_tests::e2e::csi::{Driver, block, create, mount};
use ashlar_tests::e2e::{Cluster, ClusterSpec, free_address, go_tool, have, run};
use csi_driver::rpc::volume_capability::access_mode::Mode;
use csi_driver::rpc::{self, CapacityRange};
use tonic::Code;

const MIB: i64 = 1 << 20;
const GIB: i64 = 1 << 30;

struct World {
    driver: Driver,
    cluster: Cluster,
    runtime: tokio::runtime::Runtime,
}

fn world() -> World {
    let cluster = Cluster::up(ClusterSpec::default());
    cluster.ok(&["pool", "create", "default"]);
    World {
        driver: Driver::start(&cluster, "csi", "node-1", &[]),
        cluster,
        runtime: tokio::runtime::Runtime::new().unwrap(),
    }
}

fn id(response: rpc::CreateVolumeResponse) -> String {
    response.volume.unwrap().volume_id
}

fn publish(volume: &str, node: &str, readonly: bool) -> rpc::ControllerPublishVolumeRequest {
    rpc::ControllerPublishVolumeRequest {
        volume_id: volume.to_owned(),
        node_id: node.to_owned(),
        volume_capability: Some(mount(Mode::SingleNodeWriter)),
        readonly,
        ..Default::default()
    }
}

fn unpublish(volume: &str, node: &str) -> rpc::ControllerUnpublishVolumeRequest {
    rpc::ControllerUnpublishVolumeRequest {
        volume_id: volume.to_owned(),
        node_id: node.to_owned(),
        ..Default::default()
    }
}

fn delete(volume: &str) -> rpc::DeleteVolumeRequest {
    rpc::DeleteVolumeRequest {
        volume_id: volume.to_owned(),
        ..Default::default()
    }
}

#[test]
fn volumes_are_made_once_by_whichever_controller_and_deleted_once() {
    let world = world();
    // Two controllers overlap while leadership changes.
    let other = Driver::start(&world.cluster, "csi2", "node-2", &[]);
    world.runtime.block_on(async {
        let (mut a, mut b) = (world.driver.controller(), other.controller());
        let request = create(
            "Odd Name/1",
            GIB,
            &[("replicas", "2"), ("mkfsOptions", "-m 1")],
        );
        let first = a.create_volume(request.clone()).await.unwrap().into_inner();
        let second = b.create_volume(request.clone()).await.unwrap().into_inner();
        assert_eq!(first, second);
        let volume = first.volume.clone().unwrap();
        assert_eq!(volume.capacity_bytes, GIB);
        assert_eq!(volume.volume_context["mkfsOptions"], "-m 1");
        // Both at the same moment: one volume, or ABORTED for a caller that then asks again.
        let twice = create("race", GIB, &[]);
        let (x, y) = tokio::join!(
            a.create_volume(twice.clone()),
            b.create_volume(twice.clone())
        );
        assert_eq!(id(x.unwrap().into_inner()), id(y.unwrap().into_inner()));

        for (other, part) in [
            (
                create(
                    "Odd Name/1",
                    2 * GIB,
                    &[("replicas", "2"), ("mkfsOptions", "-m 1")],
                ),
                "size",
            ),
            (
                create(
                    "Odd Name/1",
                    GIB,
                    &[("replicas", "3"), ("mkfsOptions", "-m 1")],
                ),
                "replica count",
            ),
            (
                create("Odd Name/1", GIB, &[("replicas", "2")]),
                "mkfsOptions",
            ),
        ] {
            let status = b.create_volume(other).await.unwrap_err();
            assert_eq!(status.code(), Code::AlreadyExists);
            assert!(status.message().contains(part), "{status}");
        }
        let list = a
            .list_volumes(rpc::ListVolumesRequest::default())
            .await
            .unwrap()
            .into_inner();
        assert_eq!(list.entries.len(), 2);
        for entry in list.entries {
            let volume = entry.volume.unwrap().volume_id;
            b.delete_volume(delete(&volume)).await.unwrap();
            a.delete_volume(delete(&volume)).await.unwrap();
        }
        let list = b
            .list_volumes(rpc::ListVolumesRequest::default())
            .await
            .unwrap()
            .into_inner();
        assert!(list.entries.is_empty());
    });
}

#[test]
fn wishes_are_checked_before_anything_is_made() {
    let world = world();
    world.runtime.block_on(async {
        let mut controller = world.driver.controller();
        let mut refused = vec![
            (
                create("a", GIB, &[("replica", "3")]),
                Code::InvalidArgument,
                "replicas (1 to 5)",
            ),
            (
                create("a", GIB, &[("pool", "fast")]),
                Code::InvalidArgument,
                "accepted: default",
            ),
            (
                create("a", GIB, &[("placement", "local")]),
                Code::InvalidArgument,
                "WaitForFirstConsumer",
            ),
            (
                create(&"x".repeat(129), GIB, &[]),
                Code::InvalidArgument,
                "128 bytes",
            ),
            (
                create("a", 2 << 50, &[]),
                Code::OutOfRange,
                "maximum volume size",
            ),
        ];
        let mut limit = create("a", GIB + 1, &[]);
        limit.capacity_range = Some(CapacityRange {
            required_bytes: GIB + 1,
            limit_bytes: GIB + 2,
        });
        refused.push((limit, Code::OutOfRange, "limit_bytes"));
        let mut second = create("a", GIB, &[]);
        second
            .volume_capabilities
            .push(block(Mode::MultiNodeSingleWriter));
        refused.push((second, Code::InvalidArgument, "raw block volume"));
        let mut shared = create("a", GIB, &[]);
        shared.volume_capabilities = vec![mount(Mode::MultiNodeMultiWriter)];
        refused.push((shared, Code::FailedPrecondition, "--kubernetes"));
        let mut mutable = create("a", GIB, &[]);
        mutable
            .mutable_parameters
            .insert("iops".into(), "100".into());
        refused.push((mutable, Code::InvalidArgument, "iops"));
        let mut secret = create("a", GIB, &[("replica", "3")]);
        secret.secrets.insert("key".into(), "hunter2".into());
        refused.push((secret, Code::InvalidArgument, "replica"));
        for (request, code, part) in refused {
            let status = controller.create_volume(request).await.unwrap_err();
            assert_eq!(status.code(), code, "{status}");
            assert!(status.message().contains(part), "{status}");
            assert!(status.details().is_empty());
        }
        let list = controller
            .list_volumes(rpc::ListVolumesRequest::default())
            .await
            .unwrap();
        assert!(list.into_inner().entries.is_empty());
    });
    assert!(!world.driver.log().contains("hunter2"));
}

#[test]
fn a_local_volume_has_a_replica_on_its_node_or_is_not_made() {
    let world = world();
    world.runtime.block_on(async {
        let mut controller = world.driver.controller();
        let local = |name: &str, node: &str| {
            let mut request = create(name, GIB, &[("placement", "local"), ("replicas", "1")]);
            request.accessibility_requirements = Some(rpc::TopologyRequirement {
                requisite: Vec::new(),
                preferred: vec![rpc::Topology {
                    segments: csi_driver::topology::segments(node, None),
                }],
            });
            request
        };
        for node in ["node-1", "node-2", "node-3"] {
            controller.create_volume(local(node, node)).await.unwrap();
            let replicas = world.cluster.json(&["replica", "list", node]);
            assert_eq!(replicas[0]["node"], node, "{replicas}");
        }
        let status = controller
            .create_volume(local("nowhere", "node-9"))
            .await
            .unwrap_err();
        assert_eq!(status.code(), Code::ResourceExhausted, "{status}");
    });
}

#[test]
fn a_volume_that_was_there_already_is_used_by_its_handle() {
    let world = world();
    world.cluster.volume("by-hand", "64MiB", 3);
    let manifest = world.cluster.json(&["volume", "pv", "by-hand"]);
    let handle = manifest["spec"]["csi"]["volumeHandle"].as_str().unwrap();
    world.runtime.block_on(async {
        let mut controller = world.driver.controller();
        let asked = rpc::ValidateVolumeCapabilitiesRequest {
            volume_id: handle.to_owned(),
            volume_capabilities: vec![mount(Mode::SingleNodeWriter)],
            ..Default::default()
        };
        let valid = controller.validate_volume_capabilities(asked).await;
        assert!(valid.unwrap().into_inner().confirmed.is_some());
        let published = controller.controller_publish_volume(publish(handle, "node-1", false));
        published.await.unwrap();
        let unpublished = controller.controller_unpublish_volume(unpublish(handle, "node-1"));
        unpublished.await.unwrap();
        controller.delete_volume(delete(handle)).await.unwrap();
    });
}

#[test]
fn a_volume_is_published_to_one_node_at_a_time() {
    let world = world();
    world.runtime.block_on(async {
        let mut controller = world.driver.controller();
        let volume = id(controller
            .create_volume(create("a", GIB, &[]))
            .await
            .unwrap()
            .into_inner());
        let published = controller
            .controller_publish_volume(publish(&volume, "node-1", false))
            .await;
        let context = published.unwrap().into_inner().publish_context;
        assert_eq!(context["readOnly"], "false");
        controller
            .controller_publish_volume(publish(&volume, "node-1", false))
            .await
            .unwrap();
        for (request, code) in [
            (publish(&volume, "node-1", true), Code::AlreadyExists),
            (publish(&volume, "node-2", false), Code::FailedPrecondition),
            (publish(&volume, "node-9", false), Code::NotFound),
            (
                publish("01890000-0000-7000-8000-000000000000", "node-1", false),
                Code::NotFound,
            ),
        ] {
            let status = controller
                .controller_publish_volume(request.clone())
                .await
                .unwrap_err();
            assert_eq!(status.code(), code, "{request:?}: {status}");
        }
        let get = rpc::ControllerGetVolumeRequest {
            volume_id: volume.clone(),
        };
        let found = controller
            .controller_get_volume(get.clone())
            .await
            .unwrap()
            .into_inner();
        assert_eq!(found.status.unwrap().published_node_ids, ["node-1"]);
        let status = controller.delete_volume(delete(&volume)).await.unwrap_err();
        assert_eq!(status.code(), Code::FailedPrecondition, "{status}");
        for _ in 0..2 {
            controller
                .controller_unpublish_volume(unpublish(&volume, "node-1"))
                .await
                .unwrap();
        }
        // Readers may be many; an empty node means all.
        for node in ["node-1", "node-2"] {
            controller
                .controller_publish_volume(publish(&volume, node, true))
                .await
                .unwrap();
        }
        let list = controller
            .list_volumes(rpc::ListVolumesRequest::default())
            .await
            .unwrap()
            .into_inner();
        let mut nodes = list.entries[0].status.clone().unwrap().published_node_ids;
        nodes.sort();
        assert_eq!(nodes, ["node-1", "node-2"]);
        controller
            .controller_unpublish_volume(unpublish(&volume, ""))
            .await
            .unwrap();
        let found = controller
            .controller_get_volume(get)
            .await
            .unwrap()
            .into_inner();
        assert!(found.status.unwrap().published_node_ids.is_empty());
        controller.delete_volume(delete(&volume)).await.unwrap();
        controller
            .controller_unpublish_volume(unpublish(&volume, "node-1"))
            .await
            .unwrap();
    });
}

#[test]
fn a_raw_block_volume_is_published_to_several_nodes_that_share_it() {
    let world = world();
    world.runtime.block_on(async {
        let mut controller = world.driver.controller();
        let shared = Some(block(Mode::MultiNodeMultiWriter));
        let mut wish = create("a", GIB, &[]);
        wish.volume_capabilities = shared.clone().into_iter().collect();
        let volume = id(controller.create_volume(wish).await.unwrap().into_inner());
        for node in ["node-1", "node-2"] {
            let request = rpc::ControllerPublishVolumeRequest {
                volume_capability: shared.clone(),
                ..publish(&volume, node, false)
            };
            controller.controller_publish_volume(request).await.unwrap();
        }
        let alone = publish(&volume, "node-3", false);
        let status = controller.controller_publish_volume(alone).await;
        let status = status.unwrap_err();
        assert_eq!(status.code(), Code::FailedPrecondition, "{status}");
        assert!(status.message().contains("for multi-attach"), "{status}");
    });
}

#[test]
fn volumes_are_listed_by_pages_and_grow_and_count_against_the_capacity() {
    let world = world();
    world.runtime.block_on(async {
        let mut controller = world.driver.controller();
        let capacity = async || {
            let mut controller = world.driver.controller();
            let answer = controller
                .get_capacity(rpc::GetCapacityRequest::default())
                .await;
            answer.unwrap().into_inner().available_capacity
        };
        let before = capacity().await;
        let mut volumes = Vec::new();
        let claim = [
            ("csi.storage.k8s.io/pvc/namespace", "shop"),
            ("csi.storage.k8s.io/pvc/name", "db"),
        ];
        for n in 0..5 {
            let made = controller
                .create_volume(create(&format!("v{n}"), 64 * MIB, &claim))
                .await;
            volumes.push(id(made.unwrap().into_inner()));
        }
        // Capacities are rounded down by less than 1/64.
        let taken = before - capacity().await;
        assert!(
            taken > 0 && (taken - 5 * 64 * MIB).abs() < before / 64,
            "{taken} of {before}"
        );
        let mut seen = Vec::new();
        let mut token = String::new();
        loop {
            let request = rpc::ListVolumesRequest {
                max_entries: 2,
                starting_token: token,
            };
            let page = controller.list_volumes(request).await.unwrap().into_inner();
            assert!(page.entries.len() <= 2);
            seen.extend(
                page.entries
                    .into_iter()
                    .map(|e| e.volume.unwrap().volume_id),
            );
            token = page.next_token;
            if token.is_empty() {
                break;
            }
        }
        assert_eq!(seen, volumes);
        let bad = rpc::ListVolumesRequest {
            max_entries: -1,
            ..Default::default()
        };
        assert_eq!(
            controller.list_volumes(bad).await.unwrap_err().code(),
            Code::InvalidArgument
        );

        let grow = |bytes: i64, limit: i64| rpc::ControllerExpandVolumeRequest {
            volume_id: volumes[0].clone(),
            capacity_range: Some(CapacityRange {
                required_bytes: bytes,
                limit_bytes: limit,
            }),
            ..Default::default()
        };
        for _ in 0..2 {
            let grown = controller
                .controller_expand_volume(grow(128 * MIB, 0))
                .await
                .unwrap()
                .into_inner();
            assert_eq!(
                (grown.capacity_bytes, grown.node_expansion_required),
                (128 * MIB, true)
            );
        }
        let status = controller
            .controller_expand_volume(grow(MIB, 64 * MIB))
            .await
            .unwrap_err();
        assert_eq!(status.code(), Code::OutOfRange);
        // Only after a final error does external-resizer accept a smaller request.
        let huge = controller.controller_expand_volume(grow(10_000 * GIB, 0));
        let status = huge.await.unwrap_err();
        assert_eq!(status.code(), Code::OutOfRange, "{status}");
        let resized = (world.cluster).ashlar(&["volume", "resize", &volumes[0], "128MiB"]);
        let warning = String::from_utf8_lossy(&resized.stderr);
        assert!(warning.contains("shop/db requests 128Mi"), "{resized:?}");
        let mut modify = rpc::ControllerModifyVolumeRequest {
            volume_id: volumes[0].clone(),
            ..Default::default()
        };
        controller
            .controller_modify_volume(modify.clone())
            .await
            .unwrap();
        modify.mutable_parameters.insert("iops".into(), "1".into());
        let status = controller
            .controller_modify_volume(modify)
            .await
            .unwrap_err();
        assert_eq!(status.code(), Code::InvalidArgument);
        assert!(status.message().contains("iops"), "{status}");
    });
}

#[test]
fn replicas_and_limits_come_from_both_classes_and_change_together() {
    let world = world();
    let map = |pairs: &[(&str, &str)]| {
        let pairs = pairs.iter();
        pairs
            .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()))
            .collect()
    };
    world.runtime.block_on(async {
        let mut controller = world.driver.controller();
        let mut request = create(
            "a",
            GIB,
            &[("replicas", "2"), ("readIops", "100"), ("weight", "400")],
        );
        request.mutable_parameters = map(&[("readIops", "200"), ("writeBandwidth", "10Mi")]);
        let volume = id(controller
            .create_volume(request.clone())
            .await
            .unwrap()
            .into_inner());
        let shown = world.cluster.json(&["volume", "show", "a"]);
        assert_eq!(shown["replicas"], 2);
        assert_eq!(shown["limits"]["read_iops"], 200);
        assert_eq!(shown["limits"]["write_bytes_per_second"], 10 * MIB);

        // A repetition of CreateVolume finds the volume, and gives it what is asked for.
        world
            .cluster
            .ok(&["volume", "set", "a", "--read-iops", "5"]);
        let again = controller.create_volume(request).await.unwrap();
        assert_eq!(id(again.into_inner()), volume);
        let shown = world.cluster.json(&["volume", "show", "a"]);
        assert_eq!(shown["limits"]["read_iops"], 200);

        let modify = |pairs: &[(&str, &str)]| rpc::ControllerModifyVolumeRequest {
            volume_id: volume.clone(),
            mutable_parameters: map(pairs),
            ..Default::default()
        };
        // There are three nodes: nothing of it is done.
        let all = [
            ("replicas", "4"),
            ("readIops", "300"),
            ("weight", "5"),
            ("placement", "local"),
        ];
        let refused = controller.controller_modify_volume(modify(&all)).await;
        let status = refused.unwrap_err();
        assert_ne!(status.code(), Code::Internal, "{status}");
        let shown = world.cluster.json(&["volume", "show", "a"]);
        assert_eq!(shown["replicas"], 2);
        assert_eq!(shown["limits"]["read_iops"], 200);
        assert!(shown["labels"]["csi.ashlar.io/placement"].is_null());
        assert_eq!(shown["weight"], 400);
        let all = [
            ("weight", "50"),
            ("replicas", "3"),
            ("readIops", "none"),
            ("placement", "local"),
        ];
        for _ in 0..2 {
            let modified = controller.controller_modify_volume(modify(&all)).await;
            modified.unwrap();
            let shown = world.cluster.json(&["volume", "show", "a"]);
            assert_eq!(shown["replicas"], 3);
            assert_eq!(shown["min_replicas"], 2);
            assert!(shown["limits"]["read_iops"].is_null(), "{shown}");
            assert_eq!(shown["weight"], 50);
            assert_eq!(shown["labels"]["csi.ashlar.io/placement"], "local");
            assert_eq!(shown["limits"]["write_bytes_per_second"], 10 * MIB);
        }
    });
}

#[test]
fn the_controller_goes_on_when_the_metadata_leader_dies() {
    let world = world();
    let leader = world.cluster.leader();
    world
        .cluster
        .ok(&["dev", "kill", &format!("metadata-{leader}")]);
    world.runtime.block_on(async {
        let mut controller = world.driver.controller();
        let made = controller
            .create_volume(create("after", GIB, &[]))
            .await
            .unwrap();
        controller
            .delete_volume(delete(&id(made.into_inner())))
            .await
            .unwrap();
    });
}

#[test]
fn go_clients_are_let_in_whatever_they_send_as_authority() {
    let client = go_tool("csi-client");
    if !have(&[&client]) {
        return;
    }
    let world = world();
    let socket = world.driver.socket().to_string_lossy().into_owned();
    let output = run(&client, &[socket.as_str(), "csi.ashlar.io"]);
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success(), "{text}");
    assert_eq!(
        text.lines().filter(|l| l.ends_with(": ok")).count(),
        6,
        "{text}"
    );
}

#[test]
fn metrics_count_requests_by_method_and_code() {
    if !have(&["curl"]) {
        return;
    }
    let cluster = Cluster::up(ClusterSpec::default());
    cluster.ok(&["pool", "create", "default"]);
    let address = free_address();
    let driver = Driver::start(&cluster, "csi", "node-1", &["--metrics", &address]);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let mut controller = driver.controller();
        controller
            .create_volume(create("a", GIB, &[]))
            .await
            .unwrap();
        controller
            .create_volume(create("a", 2 * GIB, &[]))
            .await
            .unwrap_err();
    });
    let output = run("curl", &["-sS", &format!("http://{address}/metrics")]);
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    for code in ["Ok", "AlreadyExists"] {
        let series =
            format!("ashlar_csi_rpc_seconds_count{{method=\"CreateVolume\",code=\"{code}\"}} 1");
        assert!(text.contains(&series), "{text}");
    }
}
