//! Snapshots, snapshot groups and clones.

use tonic::Status;

use crate::harness::{Cluster, column, pb, table_time, wait_until};

#[test]
fn snapshot_lifecycle() {
    let c = Cluster::with_volumes(&["a", "b"]);
    c.proxy
        .intercept::<_, pb::ListSnapshotsResponse>("ListSnapshots", |request, forward| {
            forward(pb::ListSnapshotsRequest {
                page_size: 1,
                ..request
            })
        });
    let created = c.ok("snapshot create a --name s --label k=v");
    assert_eq!(created.stdout, "created snapshot s of volume a\n");
    let group = c.json("snapshot create a b --name n");
    assert_eq!(column(&group, "name"), ["n-a", "n-b"]);
    assert_eq!(column(&group, "group"), ["n", "n"]);

    let names = |line| column(&c.json(line), "name");
    assert_eq!(names("snapshot list"), ["s", "n-a", "n-b"]);
    assert_eq!(names("snapshot list a"), ["s", "n-a"]);
    assert_eq!(names("snapshot list --group n"), ["n-a", "n-b"]);
    c.run("snapshot list none").exits(3);

    let snapshot = c.json("snapshot show s");
    assert_eq!(snapshot["state"], "ready");
    assert_eq!(snapshot["labels"]["k"], "v");
    assert_eq!(snapshot["size_bytes"], 1u64 << 30);
    c.ok("snapshot list")
        .prints("NAME")
        .prints(&table_time(&snapshot["created_unix_ms"]));
    let id = snapshot["id"].as_str().unwrap();
    c.ok(&format!("snapshot show {id}"))
        .prints("Snapshot: s ")
        .prints("Clones: 0");
    c.run("snapshot show none")
        .exits(3)
        .reports("ashlar snapshot list");
    assert_eq!(
        column(&c.json("volume show a")["snapshots"], "name"),
        ["s", "n-a"]
    );
    c.ok("volume show a").prints("n-a");

    c.run("snapshot delete s").exits(2).reports("--yes");
    c.run("snapshot delete --yes").exits(2);
    c.ok("snapshot delete s --yes")
        .prints("deleted snapshot s;");
    assert_eq!(names("snapshot delete --group n -y"), ["n-a", "n-b"]);
    wait_until("the snapshots are gone", || {
        names("snapshot list").is_empty()
    });
    c.run("snapshot delete --group n -y").exits(3);
}

#[test]
fn deleting_a_source_reports_that_clones_keep_its_data() {
    let c = Cluster::with_volumes(&["a"]);
    c.initialize("a");
    c.ok("snapshot create a --name s");
    c.ok("volume create b --from-snapshot s");
    for line in ["snapshot delete s --yes", "volume delete a --yes"] {
        c.ok(line).prints("data that 1 clone(s) reference is kept");
    }
}

#[test]
fn clone_and_expand_are_verbs() {
    let c = Cluster::with_volumes(&["a"]);
    c.initialize("a");
    c.ok("snapshot take a --name s");
    let clone = c.json("snapshot clone s b --size 2GiB --label k=v");
    assert_eq!(clone["parent"]["snapshot"], "s");
    assert_eq!(clone["size_bytes"], 2u64 << 30);
    assert_eq!(clone["labels"]["k"], "v");
    assert_eq!(c.json("volume clone a c")["parent"]["volume"], "a");
    c.run("volume clone a c").exits(4);
    c.run("volume clone none d").exits(3);
    c.ok("volume expand a 3GiB");
    assert_eq!(c.json("volume get a")["size_bytes"], 3u64 << 30);
}

#[test]
fn creating_under_an_existing_name_is_a_conflict() {
    let c = Cluster::with_volumes(&["a"]);
    c.ok("snapshot create a --name s");
    c.run("snapshot create a --name s")
        .exits(4)
        .reports("cannot create snapshot \"s\"");
    c.run("volume create a --size 1GiB --groups 1")
        .exits(4)
        .reports("choose a different name");
    assert_eq!(column(&c.json("snapshot list"), "name"), ["s"]);
}

#[test]
fn a_refused_snapshot_reports_the_cause_without_generic_advice() {
    let c = Cluster::with_volumes(&["a"]);
    c.run("snapshot create a").exits(2);
    c.run("snapshot create --name s").exits(2);
    for (status, code) in [
        (Status::aborted("writes were not paused in time"), 4),
        (Status::resource_exhausted("too many snapshots"), 4),
        (Status::failed_precondition("attach it once"), 4),
        (Status::invalid_argument("invalid name"), 2),
    ] {
        c.proxy.fail("CreateSnapshots", status.clone());
        c.run("snapshot create a --name s")
            .exits(code)
            .reports(status.message())
            .omits("disk add");
    }
}

#[test]
fn snapshot_deletion_shows_its_progress() {
    let c = Cluster::with_volumes(&["a"]);
    c.initialize("a");
    // Deletion completes at once on disks that report no replica.
    let volume_id = c.volume("a").volume_id;
    for node in 1..=3 {
        c.report(node, |disk| disk.volumes = vec![volume_id.clone()]);
    }
    c.ok("snapshot create a --name old");
    c.ok("snapshot create a --name kept");
    c.ok("snapshot delete old --yes");
    let volume = c.volume("a");
    for (node, chunks_left) in [(1, 10), (2, 7), (3, 0)] {
        c.report(node, |disk| {
            disk.layers = vec![pb::ReplicaLayers {
                volume_id: volume.volume_id.clone(),
                revision: volume.layers.as_ref().unwrap().revision,
                chunks_left,
                ..Default::default()
            }];
        });
    }
    c.ok("snapshot list")
        .prints("deleting, 17 chunk(s) remaining on 2 replica(s)");
    c.ok("volume delete a --yes");
    c.ok("snapshot list").prints("kept a (deleted)");
}
