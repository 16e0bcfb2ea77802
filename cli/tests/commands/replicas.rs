//! Replica listing, rebuilds, moves and forced promotion.

use std::sync::mpsc;

use crate::harness::pb::AttachMode::Exclusive;
use crate::harness::pb::ReplicaState::{InSync, Stale};
use crate::harness::{Cluster, column, pb, table_time, wait_until};

#[test]
fn replicas_are_listed_and_rebuilt_but_not_moved_without_a_target() {
    let c = Cluster::with_volumes(&["v"]);
    c.attach("v", 1, Exclusive);
    c.stop_nodes(&[3]);
    c.set_replicas("v", &[0], &[3], Stale);
    let replicas = c.json("replica list v");
    assert_eq!(column(&replicas, "volume"), ["v"; 3]);
    for replica in replicas.as_array().unwrap() {
        let stale = replica["node"] == "node-3";
        assert_eq!(replica["state"], if stale { "stale" } else { "in-sync" });
        assert!(replica["used_bytes"].is_null(), "daemons are unreachable");
    }
    assert_eq!(c.json("volume show v")["health"], "degraded");
    c.run("replica rebuild v /disk-1").exits(4);

    c.report(3, |_| {});
    // The leader may start the rebuild first. It must not complete while the CLI can still retry.
    let is_polling = c.proxy.observe_sequence("RebuildReplica", "GetVolume");
    std::thread::scope(|scope| {
        let cli = scope.spawn(|| c.ok("replica rebuild v /disk-3 --wait --wait-timeout 60"));
        wait_until("the CLI awaits the rebuild", || {
            is_polling() || cli.is_finished()
        });
        c.set_replicas("v", &[0], &[3], InSync);
        cli.join().unwrap().prints("all 3 replicas are in sync");
    });
    c.run("replica move v /disk-1").exits(4).reports("disk add");
}

#[test]
fn forced_promotion_previews_the_loss_and_needs_consent() {
    let c = Cluster::with_volumes(&[]);
    c.ok("volume create v --size 1GiB --groups 4");
    c.initialize("v");
    c.ok("snapshot create v --name before");
    c.attach("v", 1, Exclusive);
    let promote = |flags: &str| c.run(&format!("replica promote v /disk-2 {flags}"));
    promote("--accept-data-loss --force-detach")
        .exits(4)
        .reports("cannot promote");

    // Group 1 loses nodes 2 and 3, then its last in-sync replica. Only node 2 returns.
    c.stop_nodes(&[1, 2, 3]);
    c.set_replicas("v", &[1], &[2, 3], Stale);
    c.report(2, |disk| {
        disk.volumes = vec![c.volume("v").volume_id];
        disk.volume_bytes = vec![4 << 20];
    });
    promote("")
        .exits(2)
        .reports("repeat the command with --accept-data-loss")
        .prints("volume v: 1 of 4 groups, 25 % of its blocks")
        .prints("group 1: the replica is stale, with 4 MiB used")
        .prints("lost replica (in-sync): /disk-1 on node-1, unreachable for")
        .prints("other replica (stale)")
        .prints("may be incomplete if taken after the replica became stale: before")
        .prints("attached by host:1")
        .prints("writes block until 2 replicas");
    promote("--force-detach").exits(2);
    promote("--accept-data-loss").exits(4);
    assert!(c.volume("v").promotions.is_empty());

    let epoch = c.volume("v").epoch;
    let (sender, expected_epochs) = mpsc::channel();
    c.proxy
        .intercept::<pb::PromoteReplicaRequest, pb::PromoteReplicaResponse>(
            "PromoteReplica",
            move |request, forward| {
                sender.send(request.expected_epoch).unwrap();
                forward(request)
            },
        );
    let done = promote("--accept-data-loss --end-holder -o json")
        .exits(0)
        .json();
    assert_eq!(expected_epochs.try_iter().last(), Some(epoch));
    assert_eq!(done["applied"], true);
    assert!(done["epoch"].as_u64() > Some(epoch));
    assert!(done["parts"][0]["groups"][0]["others"][0]["silent_ms"].as_u64() > Some(0));

    let record = &c.json("volume show v")["promotions"][0];
    let (time, by) = (
        table_time(&record["at_unix_ms"]),
        record["by"].as_str().unwrap(),
    );
    assert!(by.contains('@'), "{by}");
    c.ok("volume show v")
        .prints(&format!("{time} by {by}, forced: group 1"));
    c.ok("replica list v").prints(&format!(", promoted {time}"));
    c.proxy.edit("GetVolume", |v: &mut pb::Volume| {
        v.promotions[0].never_complete = true
    });
    c.ok("volume show v").prints("never fully built");
}
