//! The trash: selection by name and id, conflicts, confirmation and paging.

use crate::harness::{Client, Cluster, column, pb, request_id};

#[test]
fn deleted_volumes_are_listed_restored_and_purged() {
    let c = Cluster::with_volumes(&["gone", "v"]);
    c.ok("volume delete gone --yes").omits("trash");
    c.ok("pool show main").prints("Trash: off");
    c.run("pool update main --trash-retention soon").exits(2);
    c.run("pool update main --trash-retention 99y")
        .exits(2)
        .reports("3650 days");
    c.ok("pool update main --trash-retention 1w");
    assert_eq!(
        c.json("pool update main --replicas 3")["trash_retention_seconds"],
        604_800
    );

    let first = c.json("volume delete v --yes");
    c.ok("volume create v --size 1GiB --label team=a");
    c.ok("volume delete v --yes")
        .prints("stays in the trash until");
    c.ok("pool show main").prints("retention 7d; 2 volume(s)");
    let listed = c.json("trash ls --pool main");
    assert_eq!(column(&listed, "name"), ["v", "v"]);
    assert_eq!(listed[0]["id"], first["id"]);
    assert_eq!(listed[0]["expires_unix_ms"], first["trash_expires_unix_ms"]);
    assert_eq!(
        column(&c.json("trash list -l team=a"), "id"),
        [listed[1]["id"].clone()]
    );
    c.run("trash list --pool other").exits(3);

    c.run("trash restore gone").exits(3);
    c.run("trash restore v").exits(4).reports("by the ID");
    c.run("trash purge v --yes").exits(4);
    let id = first["id"].as_str().unwrap();
    assert_eq!(c.json(&format!("trash restore {id}"))["id"], id);
    c.run("trash restore v")
        .exits(4)
        .reports("choose another name");
    assert_eq!(c.json("trash restore v --name w")["labels"]["team"], "a");

    c.ok("volume delete w --yes");
    c.run("trash purge w").exits(2).reports("--yes");
    c.ok("trash purge w --yes");
    c.run("trash restore w").exits(3);
    assert_eq!(column(&c.json("volume list"), "name"), ["v"]);

    c.ok("volume create x --size 1MiB");
    c.ok("volume delete v --yes");
    c.ok("volume delete x --yes");
    c.run("trash purge v x gone --yes").exits(3);
    c.run("trash purge v x").exits(2).reports("2 volumes");
    assert_eq!(column(&c.json("trash purge v x v -y"), "name"), ["v", "x"]);
    assert!(column(&c.json("trash list"), "name").is_empty());
}

#[test]
fn a_long_trash_is_listed_whole() {
    let c = Cluster::start();
    c.ok("pool create main --trash-retention 1d");
    for n in 0..70 {
        let create = pb::CreateVolumeRequest {
            request_id: request_id(),
            name: format!("v{n}"),
            size_bytes: 1 << 20,
            ..Default::default()
        };
        let delete = pb::DeleteVolumeRequest {
            request_id: request_id(),
            volume_id: c.call(create, Client::create_volume).volume_id,
        };
        c.call(delete, Client::delete_volume);
    }
    assert_eq!(column(&c.json("trash list"), "id").len(), 70);
}
