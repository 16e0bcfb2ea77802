//! Cluster-wide listings, membership and metadata backup.

use std::sync::mpsc;
use std::time::Duration;

use crate::harness::{Cluster, column, pb, wait_until};

#[test]
fn listings_cover_all_objects_and_pages() {
    let c = Cluster::with_volumes(&["a", "b", "c"]);
    c.proxy
        .intercept::<_, pb::ListVolumesResponse>("ListVolumes", |request, forward| {
            forward(pb::ListVolumesRequest {
                page_size: 1,
                ..request
            })
        });
    // Neither an attach-only node nor an offline node without disks counts as a storage node.
    c.register_node(9, "");
    c.register_node(8, &c.closed_address());
    c.stop_nodes(&[3, 8]);
    let volumes = c.ok("volume list").prints("NAME SIZE POOL HEALTH");
    assert_eq!(volumes.stdout.lines().count(), 4);
    c.ok("node list")
        .prints("node-3 offline")
        .prints("node-9 attach-only")
        .prints("9.8.7");
    c.ok("node show node-1").prints("/disk-1");
    assert_eq!(
        column(&c.json("disk list --node node-2"), "path"),
        ["/disk-2"]
    );
    assert_eq!(
        column(&c.json("disk list"), "state"),
        ["alive", "alive", "silent"]
    );
    let status = c.json("cluster status");
    assert_eq!(status["nodes_alive"], 2);
    assert_eq!(status["nodes"], 3);
    assert_eq!(status["volumes"], 3);
    assert_eq!(status["members"][0]["leader"], true);
    assert_eq!(status["health_complete"], true);
    c.ok("cluster status").prints("Nodes: 2 of 3 online");
    c.ok("node remove node-9").prints("removed node node-9");
    c.ok("node list").omits("node-9");
}

#[test]
fn status_works_with_a_leader_that_reports_no_health() {
    let c = Cluster::start();
    c.proxy
        .fail("GetView", tonic::Status::unimplemented("older release"));
    assert_eq!(c.json("cluster status")["health_complete"], false);
}

#[test]
fn finalize_needs_no_confirmation_to_do_nothing_and_explains_an_older_leader() {
    let c = Cluster::start();
    c.ok("cluster finalize").prints("nothing to finalize");
    c.ok("status").omits("Upgrade");
    let unknown = tonic::Status::not_found("any text");
    c.proxy.fail("GetView", unknown);
    c.run("cluster finalize --yes")
        .exits(4)
        .reports("leader runs an older release");
    assert_eq!(c.json("status")["upgrade"]["held_back"], false);
}

#[test]
fn removing_a_member_needs_confirmation() {
    let mut c = Cluster::start();
    let address = c.add_member(3);
    c.ok("cluster status")
        .prints("2 voting members, but there should be 1, 3 or 5");
    c.run("cluster remove-member 2 --yes").exits(3);
    c.run("cluster remove-member 3").exits(2).reports(&address);
    assert_eq!(c.info().members.len(), 2);
    c.ok("cluster remove-member 3 --yes")
        .prints("removed member 3; members remaining: 1");
    wait_until("one member remains", || c.info().members.len() == 1);
    c.ok("cluster status").omits("should be");
}

#[test]
fn a_missing_object_exits_with_3_and_suggests_listing() {
    let c = Cluster::start();
    for command in [
        "volume show",
        "node show",
        "node remove",
        "pool show",
        "disk remove",
    ] {
        let outcome = c.run(&format!("{command} nothing"));
        assert_eq!(outcome.exits(3).reports(" list`").stdout, "");
    }
}

#[test]
fn a_metadata_backup_may_stream_for_longer_than_the_timeout() {
    let c = Cluster::with_volumes(&["v"]);
    let (sender, sent) = mpsc::channel();
    c.proxy.trickle(
        "ReadState",
        Duration::from_millis(700),
        move |state: pb::StatePart| {
            sender.send(state.data.clone()).unwrap();
            let parts = state.data.chunks(state.data.len() / 8);
            parts
                .map(|data| pb::StatePart {
                    data: data.to_vec(),
                })
                .collect()
        },
    );
    assert_eq!(c.json("metadata backup saved --timeout 5")["volumes"], 1);
    let saved = std::fs::read(c.directory().join("saved")).unwrap();
    assert!(sent.try_iter().any(|state| state == saved));
}
