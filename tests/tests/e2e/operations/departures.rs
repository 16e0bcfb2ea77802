//! What the metadata cluster does when an orchestrator cordons, drains or deletes a node.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::time::Duration;

use ashlar_platform::grpc::{ConnectOptions, FailoverClient, RetryPolicy};
use ashlar_platform::os::random::request_id;
use ashlar_proto::rpc::metadata::{self as pb, Departure};
use ashlar_tests::e2e::csi::{self, Driver};
use ashlar_tests::e2e::{Cluster, ClusterSpec, Export, NbdClient, wait_until};
use csi_driver::{rpc, topology};

const LIMIT: Duration = Duration::from_secs(120);
const BLOCKS: u64 = 256;

fn cluster(members: u32, daemons: u32, replace_after: Option<u64>) -> Cluster {
    let spec = ClusterSpec::default().with_disks("256MiB");
    let cluster = Cluster::up(ClusterSpec {
        members,
        daemons,
        replace_after,
        ..spec
    });
    cluster.wait_feature_level();
    cluster
}

/// Calls the metadata cluster as the operator does.
fn set(cluster: &Cluster, node: &str, departure: Departure) -> pb::NodeDeparture {
    let members: Vec<_> = cluster.metadata().split(',').map(str::to_owned).collect();
    let request = &pb::SetDepartureRequest {
        request_id: request_id(),
        node_name: node.to_owned(),
        departure: departure.into(),
    };
    let call = async {
        let client = FailoverClient::new(&members, None, ConnectOptions::default()).unwrap();
        let retry = RetryPolicy::with_deadline(LIMIT);
        client
            .call(&retry, "set a departure", |mut c| async move {
                c.set_departure(request.clone()).await
            })
            .await
    };
    tokio::runtime::Runtime::new()
        .unwrap()
        .block_on(call)
        .unwrap()
}

fn wait_approved(cluster: &Cluster, node: &str) {
    let ask = || set(cluster, node, Departure::Draining).departure();
    wait_until("the approval", LIMIT, || {
        (ask() == Departure::Approved).then_some(())
    });
}

/// The drain is not approved, and soon gives this reason.
fn wait_refused(cluster: &Cluster, node: &str, reason: &str) {
    wait_until(reason, LIMIT, || {
        let verdict = set(cluster, node, Departure::Draining);
        assert_eq!(verdict.departure(), Departure::Draining);
        verdict.waits_for.contains(reason).then_some(())
    });
}

fn attached(cluster: &Cluster, volume: &str, work: impl Fn(&mut NbdClient, u64)) {
    let export = Export::start(cluster, volume);
    let mut client = NbdClient::connect_unix(export.socket(), volume).unwrap();
    (0..BLOCKS).for_each(|block| work(&mut client, block));
    drop(client);
    assert!(export.stop().success());
}

fn create(cluster: &Cluster, volume: &str, size: &str, replicas: u32) {
    cluster.volume(volume, size, replicas);
    attached(cluster, volume, |nbd, block| {
        nbd.write_stamp(block, 7).unwrap()
    });
}

fn check(cluster: &Cluster, volume: &str) {
    attached(cluster, volume, |nbd, block| {
        assert_eq!(nbd.read_stamp(block).unwrap(), 7)
    });
}

fn nodes_of(cluster: &Cluster, volume: &str) -> Vec<String> {
    let shown = cluster.json(&["volume", "show", volume]);
    let replicas = shown["replica_list"].as_array().unwrap().iter();
    replicas
        .map(|r| r["node"].as_str().unwrap().to_owned())
        .collect()
}

fn daemon(cluster: &Cluster, action: &str, node: &str) {
    cluster.ok(&["dev", action, &node.replace("node-", "daemon-")]);
}

fn is_registered(cluster: &Cluster, node: &str) -> bool {
    let nodes = cluster.json(&["node", "list"]);
    nodes.as_array().unwrap().iter().any(|n| n["name"] == node)
}

#[test]
fn a_drain_moves_only_last_replicas_and_keeps_a_second_drain_waiting() {
    let c = cluster(1, 4, None);
    create(&c, "triple", "16MiB", 3);
    let placed = nodes_of(&c, "triple");
    let (first, second) = (&placed[0], &placed[1]);
    let all = ["node-1", "node-2", "node-3", "node-4"];
    let others = || all.into_iter().filter(|node| node != first);
    // New replicas avoid cordoned nodes where they can.
    others().for_each(|node| drop(set(&c, node, Departure::Cordoned)));
    create(&c, "single", "16MiB", 1);
    assert_eq!(nodes_of(&c, "single"), [first.as_str()]);
    c.volume("anyway", "16MiB", 3);
    others().for_each(|node| drop(set(&c, node, Departure::None)));
    c.ok(&["snapshot", "create", "single", "--name", "kept"]);
    c.ok(&["volume", "create", "clone", "--from-snapshot", "kept"]);

    wait_approved(&c, first);
    assert_eq!(nodes_of(&c, "triple"), placed);
    daemon(&c, "kill", first);
    check(&c, "single");
    check(&c, "clone");
    wait_refused(&c, second, "in-sync replica(s) on other nodes");
    daemon(&c, "start", first);
    set(&c, first, Departure::None);
    wait_approved(&c, second);
    daemon(&c, "kill", second);
    check(&c, "triple");
}

#[test]
fn a_last_replica_without_room_elsewhere_keeps_its_node() {
    let c = cluster(1, 2, None);
    c.ok(&["pool", "create", "default", "--overprovision=100"]);
    create(&c, "one", "160MiB", 1);
    create(&c, "two", "160MiB", 1);
    let node = &nodes_of(&c, "one")[0];
    wait_refused(&c, node, "its replica cannot move");
    c.ok(&["volume", "delete", "two", "--yes"]);
    wait_approved(&c, node);
    daemon(&c, "kill", node);
    check(&c, "one");
}

#[test]
fn a_deleted_node_is_replaced_at_once_but_keeps_what_only_it_has() {
    let c = cluster(1, 4, None);
    create(&c, "triple", "16MiB", 3);
    create(&c, "single", "16MiB", 1);
    let only = nodes_of(&c, "single").remove(0);
    let replaceable = nodes_of(&c, "triple")
        .into_iter()
        .find(|node| *node != only)
        .unwrap();
    daemon(&c, "kill", &replaceable);
    set(&c, &replaceable, Departure::Deleted);
    // The replacement time is 600 s.
    wait_until("the node's records to go", LIMIT, || {
        (!is_registered(&c, &replaceable)).then_some(())
    });
    c.wait_redundant("triple", LIMIT);

    // There is no spare node now.
    daemon(&c, "kill", &only);
    set(&c, &only, Departure::Deleted);
    wait_until("a truthful status", LIMIT, || {
        let health = |volume| c.json(&["volume", "show", volume])["health"].take();
        (health("triple") == "degraded" && health("single") != "ok").then_some(())
    });
    wait_refused(
        &c,
        &nodes_of(&c, "triple")
            .into_iter()
            .find(|node| *node != only)
            .unwrap(),
        "triple",
    );
    assert!(is_registered(&c, &only));

    for node in [&only, &replaceable] {
        daemon(&c, "start", node);
        set(&c, node, Departure::None);
    }
    check(&c, "single");
    check(&c, "triple");
    wait_until("the removed node to register again", LIMIT, || {
        is_registered(&c, &replaceable).then_some(())
    });
}

#[test]
fn a_replica_is_replaced_although_no_leader_lasts_for_the_replacement_time() {
    const REPLACE_AFTER: u64 = 40;
    let c = cluster(3, 4, Some(REPLACE_AFTER));
    create(&c, "data", "16MiB", 3);
    let lost = nodes_of(&c, "data").remove(0);
    daemon(&c, "kill", &lost);
    wait_until("a replacement", 2 * LIMIT, || {
        std::thread::sleep(Duration::from_secs(REPLACE_AFTER / 2));
        if !nodes_of(&c, "data").contains(&lost) {
            return Some(());
        }
        let leader = format!("metadata-{}", c.leader());
        c.ok(&["dev", "kill", &leader]);
        c.leader();
        c.ok(&["dev", "start", &leader]);
        None
    });
    check(&c, "data");
}

fn create_pinned(cluster: &Cluster, volume: &str, node: &str) {
    let driver = Driver::controller_only(cluster, "csi");
    let class = [("replicas", "1"), ("placement", "pinned")];
    let mut request = csi::create(volume, 16 << 20, &class);
    let only = vec![rpc::Topology {
        segments: topology::segments(node, None),
    }];
    request.accessibility_requirements = Some(rpc::TopologyRequirement {
        requisite: Vec::new(),
        preferred: only.clone(),
    });
    let call = async { driver.controller().create_volume(request).await };
    let created = tokio::runtime::Runtime::new().unwrap().block_on(call);
    assert_eq!(
        created
            .unwrap()
            .into_inner()
            .volume
            .unwrap()
            .accessible_topology,
        only
    );
    attached(cluster, volume, |nbd, block| {
        nbd.write_stamp(block, 7).unwrap()
    });
}

fn conditions(cluster: &Cluster) -> String {
    cluster.json(&["cluster", "status"])["conditions"].to_string()
}

#[test]
fn a_pinned_volume_stays_through_a_drain_and_a_set_keeps_apart() {
    let c = cluster(1, 3, None);
    let others = ["node-2", "node-3"];
    others
        .iter()
        .for_each(|node| drop(set(&c, node, Departure::Cordoned)));
    create(&c, "free", "16MiB", 1);
    create_pinned(&c, "pinned", "node-1");
    for volume in ["pinned", "free"] {
        c.ok(&["volume", "label", volume, "ashlar.io/anti-affinity=db"]);
    }
    wait_until("the condition", LIMIT, || {
        conditions(&c)
            .contains("AshlarVolumesColocated")
            .then_some(())
    });

    others
        .iter()
        .for_each(|node| drop(set(&c, node, Departure::None)));
    wait_until("the separation", LIMIT, || {
        (!conditions(&c).contains("AshlarVolumesColocated")).then_some(())
    });
    assert_ne!(nodes_of(&c, "free"), ["node-1"]);
    wait_approved(&c, "node-1");
    assert_eq!(nodes_of(&c, "pinned"), ["node-1"]);
    daemon(&c, "kill", "node-1");

    // With no other domain left, the set delays no drain.
    create(&c, "third", "16MiB", 1);
    c.ok(&["volume", "label", "third", "ashlar.io/anti-affinity=db"]);
    let leaving = &nodes_of(&c, "free")[0];
    wait_approved(&c, leaving);
    daemon(&c, "kill", leaving);
    check(&c, "free");
    check(&c, "third");
    daemon(&c, "start", "node-1");
    check(&c, "pinned");

    let is_reported = || conditions(&c).contains("AshlarPinnedNodeGone");
    assert!(!is_reported());
    set(&c, "node-1", Departure::Deleted);
    wait_until("the condition", LIMIT, || is_reported().then_some(()));
    c.ok(&["volume", "label", "pinned", "ashlar.io/unpinned=true"]);
    wait_until("its end", LIMIT, || (!is_reported()).then_some(()));
}
