//! The `ashlar` program against a metadata server in memory: output, JSON, exit codes, failover.
#![expect(clippy::unwrap_used, reason = "tests")]

mod support;

use std::process::{Command, Output};
use std::time::Duration;

use ashlar_proto::rpc::metadata as pb;
use metadata_raft::backup;
use metadata_raft::model::State;
use serde_json::Value;
use support::{FakeMetadata, Model, STATE_PAUSE};
use tonic::Status;

fn ashlar(metadata: &str, arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_ashlar"))
        .env_remove("ASHLAR_METADATA")
        .env_remove("ASHLAR_CLI_LOG")
        // As in a daemon's pod.
        .env("ASHLAR_LOG", "trace")
        .args(["--metadata", metadata, "--timeout", "2"])
        .args(arguments)
        .output()
        .unwrap()
}

fn code(output: &Output) -> i32 {
    output.status.code().unwrap()
}

fn stdout(output: &Output) -> String {
    String::from_utf8(output.stdout.clone()).unwrap()
}

fn stderr(output: &Output) -> String {
    String::from_utf8(output.stderr.clone()).unwrap()
}

fn json(output: &Output) -> Value {
    assert_eq!(code(output), 0, "{}", stderr(output));
    serde_json::from_slice(&output.stdout).unwrap()
}

/// Three nodes that are not reachable, with a disk each.
fn three_nodes() -> Model {
    let mut model = Model::default();
    for n in 1..=3u8 {
        model.nodes.push(pb::Node {
            node_id: vec![n; 16],
            name: format!("node-{n}"),
            admin_address: "127.0.0.1:1".into(),
            alive: n != 3,
            last_heartbeat_age_ms: 100,
            ..Default::default()
        });
        model.disks.push(pb::Disk {
            disk_id: vec![0x10 + n; 16],
            node_id: vec![n; 16],
            node_name: format!("node-{n}"),
            path: format!("/disk-{n}"),
            capacity_bytes: 10 << 30,
            used_bytes: 1 << 30,
            alive: n != 3,
            ..Default::default()
        });
    }
    model
}

#[test]
fn what_a_pods_daemon_is_to_log_is_not_for_the_command() {
    let server = FakeMetadata::start(three_nodes());
    let nodes = ashlar(&server.address.to_string(), &["node", "list"]);
    assert_eq!((code(&nodes), stderr(&nodes)), (0, String::new()));
}

#[test]
fn a_pool_and_a_volume_are_made_shown_resized_and_deleted() {
    let server = FakeMetadata::start(three_nodes());
    let at = server.address.to_string();
    let volume_before_pool = ashlar(&at, &["volume", "create", "v", "--size", "1GiB"]);
    assert_eq!(code(&volume_before_pool), 4);
    assert!(stderr(&volume_before_pool).contains("ashlar pool create"));

    let pool = json(&ashlar(
        &at,
        &["-o", "json", "pool", "create", "main", "--replicas", "2"],
    ));
    assert_eq!(
        (
            pool["replicas"].as_u64(),
            pool["overprovision_percent"].as_u64()
        ),
        (Some(2), Some(1000))
    );
    let again = ashlar(&at, &["pool", "create", "main"]);
    assert_eq!(code(&again), 4);
    let updated = json(&ashlar(
        &at,
        &[
            "-o",
            "json",
            "pool",
            "update",
            "main",
            "--failure-domain",
            "zone",
            "--selector",
            "media=ssd",
        ],
    ));
    assert_eq!(updated["failure_domain"], "zone");
    assert_eq!(updated["selector"]["media"], "ssd");
    assert_eq!(updated["replicas"], 2, "what is not given stays");
    assert_eq!(code(&ashlar(&at, &["pool", "update", "main"])), 2);

    let created = ashlar(&at, &["volume", "create", "v", "--size", "10GiB", "--wait"]);
    assert_eq!(code(&created), 0, "{}", stderr(&created));
    assert!(stdout(&created).contains("10 GiB"));
    let shown = json(&ashlar(&at, &["-o", "json", "volume", "show", "v"]));
    assert_eq!(shown["size_bytes"], 10u64 << 30);
    assert_eq!(shown["health"], "ok");
    assert_eq!(shown["replica_list"].as_array().unwrap().len(), 3);
    assert_eq!(shown["replica_list"][2]["disk_alive"], false);
    let by_id = json(&ashlar(
        &at,
        &[
            "-o",
            "json",
            "volume",
            "show",
            shown["id"].as_str().unwrap(),
        ],
    ));
    assert_eq!(by_id["name"], "v");

    let smaller = ashlar(&at, &["volume", "resize", "v", "1GiB"]);
    assert_eq!(code(&smaller), 4);
    assert!(stderr(&smaller).contains("only grows"));
    assert_eq!(
        json(&ashlar(
            &at,
            &["-o", "json", "volume", "resize", "v", "20GiB"]
        ))["size_bytes"],
        20u64 << 30
    );
    let pool = stdout(&ashlar(&at, &["pool", "show", "main"]));
    assert!(pool.contains("orphaned"), "{pool}");
    assert_eq!(code(&ashlar(&at, &["pool", "delete", "main"])), 4);
    assert_eq!(
        code(&ashlar(&at, &["volume", "delete", "v"])),
        2,
        "without a terminal --yes is needed"
    );
    assert_eq!(code(&ashlar(&at, &["volume", "delete", "v", "--yes"])), 0);
    assert_eq!(code(&ashlar(&at, &["volume", "delete", "v", "--yes"])), 3);
    assert_eq!(code(&ashlar(&at, &["pool", "delete", "main"])), 0);
}

#[test]
fn what_is_set_of_a_volume_is_shown() {
    let mut model = three_nodes();
    model.volumes.push(pb::Volume {
        volume_id: vec![1; 16],
        name: "v".into(),
        replicas: 3,
        min_replicas: 2,
        ..Default::default()
    });
    let server = FakeMetadata::start(model);
    let at = server.address.to_string();
    let shown = ashlar(&at, &["volume", "show", "v"]);
    let unlimited = |line: &str| line.split_whitespace().eq(["Limits:", "none"]);
    assert!(stdout(&shown).lines().any(unlimited), "{}", stdout(&shown));
    assert_eq!(code(&ashlar(&at, &["volume", "set", "v"])), 2);
    let wrong = ["volume", "set", "v", "--write-bandwidth", "fast"];
    assert_eq!(code(&ashlar(&at, &wrong)), 2);
    let wrong = ashlar(&at, &["volume", "set", "v", "--placement", "near"]);
    assert!(stderr(&wrong).contains("spread or local"));
    let limits = ["--read-iops", "100", "--write-bandwidth", "1MiB"];
    let set = [&["volume", "set", "v", "--min-replicas", "1"][..], &limits].concat();
    let said = ashlar(&at, &set);
    assert_eq!(code(&said), 0, "{}", stderr(&said));
    assert!(stdout(&said).contains("100 reads/s, 1 MiB written/s"));
    let near = ashlar(&at, &["volume", "set", "v", "--placement", "local"]);
    assert!(stdout(&near).contains("placement: local"));
    let shown = json(&ashlar(&at, &["-o", "json", "volume", "show", "v"]));
    let limits = serde_json::json!({
        "read_iops": 100, "write_iops": null, "read_bytes_per_second": null,
        "write_bytes_per_second": 1 << 20, "burst_seconds": 1,
    });
    assert_eq!(
        (&shown["limits"], &shown["min_replicas"]),
        (&limits, &1.into())
    );
}

#[test]
fn labels_of_a_volume_are_given_and_taken_away() {
    let mut model = three_nodes();
    model.volumes.push(pb::Volume {
        volume_id: vec![1; 16],
        name: "v".into(),
        labels: [("tier".to_owned(), "gold".to_owned())].into(),
        ..Default::default()
    });
    let server = FakeMetadata::start(model);
    let at = server.address.to_string();
    let said = ashlar(
        &at,
        &["volume", "label", "v", "team=a", "tier-", "cost=4711"],
    );
    assert_eq!(code(&said), 0, "{}", stderr(&said));
    let text = stdout(&said);
    assert!(text.contains("has the labels cost=4711,team=a"), "{text}");
    assert_eq!(code(&ashlar(&at, &["volume", "label", "v"])), 2);
}

#[test]
fn tables_have_a_row_per_thing_over_all_pages() {
    let mut model = three_nodes();
    for n in 1..=3u8 {
        model.volumes.push(pb::Volume {
            volume_id: vec![n; 16],
            name: format!("volume-{n}"),
            size_bytes: 1 << 30,
            min_replicas: 1,
            ..Default::default()
        });
    }
    model.nodes[0].release = "9.8.7".into();
    // It only attaches volumes, and nobody hears of it.
    model.nodes.push(pb::Node {
        node_id: vec![9; 16],
        name: "node-9".into(),
        ..Default::default()
    });
    // It is gone for good, after its disks were removed.
    model.nodes.push(pb::Node {
        node_id: vec![8; 16],
        name: "node-8".into(),
        admin_address: "127.0.0.1:1".into(),
        ..Default::default()
    });
    let server = FakeMetadata::start(model);
    let at = server.address.to_string();
    let volumes = stdout(&ashlar(&at, &["volume", "list"]));
    assert_eq!(volumes.lines().count(), 4, "{volumes}");
    assert!(volumes.lines().next().unwrap().contains("HEALTH"));
    let nodes = stdout(&ashlar(&at, &["node", "list"]));
    assert!(
        nodes.contains("node-3") && nodes.contains("silent"),
        "{nodes}"
    );
    assert!(nodes.contains("9.8.7"), "{nodes}");
    assert!(stdout(&ashlar(&at, &["node", "show", "node-1"])).contains("/disk-1"));
    let disks = json(&ashlar(
        &at,
        &["-o", "json", "disk", "list", "--node", "node-2"],
    ));
    assert_eq!(disks.as_array().unwrap().len(), 1);
    assert_eq!(disks[0]["path"], "/disk-2");
    let status = json(&ashlar(&at, &["-o", "json", "cluster", "status"]));
    assert_eq!(
        (&status["nodes_alive"], &status["nodes"]),
        (&2.into(), &3.into())
    );
    assert_eq!(status["volumes"], 3);
    assert_eq!(status["members"][0]["leader"], true);
    assert!(stdout(&ashlar(&at, &["cluster", "status"])).contains("2 of 3 alive"));
    let removed = ashlar(&at, &["node", "remove", "node-9"]);
    assert!(stdout(&removed).contains("node-9 is forgotten"));
    assert!(!stdout(&ashlar(&at, &["node", "list"])).contains("node-9"));
}

#[test]
fn a_metadata_member_is_removed_when_that_is_confirmed() {
    let mut model = three_nodes();
    model.members = vec![pb::Member {
        id: 3,
        address: "10.0.0.3:7101".into(),
        voter: true,
        ..Default::default()
    }];
    let server = FakeMetadata::start(model);
    let at = server.address.to_string();
    let status = || stdout(&ashlar(&at, &["cluster", "status"]));
    assert!(status().contains("2 members vote, and there should be 1, 3 or 5"));
    let run = |more: &[&str]| ashlar(&at, &[&["cluster", "remove-member"][..], more].concat());
    assert_eq!(code(&run(&["2", "--yes"])), 3);
    let unasked = run(&["3"]);
    assert_eq!(code(&unasked), 2);
    assert!(stderr(&unasked).contains("10.0.0.3:7101"));
    assert!(stdout(&run(&["3", "--yes"])).contains("member 3 is removed, 1 are left"));
    assert!(server.model.lock().unwrap().members.is_empty());
    assert!(!status().contains("should be"));
}

#[test]
fn what_does_not_exist_ends_with_3_and_says_how_to_look() {
    let server = FakeMetadata::start(three_nodes());
    let at = server.address.to_string();
    for arguments in [
        ["volume", "show", "nothing"],
        ["node", "show", "nothing"],
        ["node", "remove", "nothing"],
        ["pool", "show", "nothing"],
        ["disk", "remove", "nothing"],
    ] {
        let output = ashlar(&at, &arguments);
        assert_eq!(code(&output), 3, "{arguments:?}: {}", stderr(&output));
        assert!(stderr(&output).contains("list"), "{}", stderr(&output));
        assert!(stdout(&output).is_empty());
    }
}

#[test]
fn a_dead_endpoint_is_passed_over_and_the_request_is_not_carried_out_twice() {
    let mut model = three_nodes();
    model.lose_answers = 2;
    let server = FakeMetadata::start(model);
    let at = format!("127.0.0.1:1,{}", server.address);
    let output = ashlar(&at, &["pool", "create", "main"]);
    assert_eq!(code(&output), 0, "{}", stderr(&output));
    let model = server.model.lock().unwrap();
    assert_eq!(model.request_ids.len(), 3);
    assert!(
        model
            .request_ids
            .iter()
            .all(|id| *id == model.request_ids[0]),
        "one id for all tries"
    );
}

#[test]
fn without_an_answer_the_exit_code_is_5() {
    let output = ashlar("127.0.0.1:1", &["node", "list"]);
    assert_eq!(code(&output), 5, "{}", stderr(&output));
    assert!(stderr(&output).contains("hint:"));
    let mut model = three_nodes();
    model.unavailable = true;
    let server = FakeMetadata::start(model);
    assert_eq!(
        code(&ashlar(&server.address.to_string(), &["volume", "list"])),
        5
    );
}

#[test]
fn replicas_are_listed_rebuilt_and_not_moved_without_room() {
    let mut model = three_nodes();
    let replica = |n: u8, state: pb::ReplicaState| pb::Replica {
        disk_id: vec![0x10 + n; 16],
        state: state as i32,
        ..Default::default()
    };
    model.volumes.push(pb::Volume {
        volume_id: vec![9; 16],
        name: "v".into(),
        min_replicas: 2,
        replicas: 3,
        groups: vec![pb::Group {
            replicas: vec![
                replica(1, pb::ReplicaState::InSync),
                replica(2, pb::ReplicaState::InSync),
                replica(3, pb::ReplicaState::Stale),
            ],
        }],
        ..Default::default()
    });
    let server = FakeMetadata::start(model);
    let at = server.address.to_string();
    let list = json(&ashlar(&at, &["-o", "json", "replica", "list", "v"]));
    let states: Vec<&str> = list
        .as_array()
        .unwrap()
        .iter()
        .map(|r| r["state"].as_str().unwrap())
        .collect();
    assert_eq!(states, ["in-sync", "in-sync", "stale"]);
    assert!(
        list[0]["used_bytes"].is_null(),
        "the daemons are not reachable"
    );
    assert_eq!(
        json(&ashlar(&at, &["-o", "json", "volume", "show", "v"]))["health"],
        "degraded"
    );
    assert_eq!(
        code(&ashlar(&at, &["replica", "rebuild", "v", "/disk-1"])),
        4
    );
    let rebuilt = ashlar(
        &at,
        &[
            "replica",
            "rebuild",
            "v",
            "/disk-3",
            "--wait",
            "--wait-timeout",
            "5",
        ],
    );
    assert_eq!(code(&rebuilt), 0, "{}", stderr(&rebuilt));
    let moved = ashlar(&at, &["replica", "move", "v", "/disk-1"]);
    assert_eq!(code(&moved), 4);
    assert!(stderr(&moved).contains("disk add"));
}

#[test]
fn publications_are_shown_taken_back_and_given() {
    let mut model = three_nodes();
    let publication = |node: &str| pb::Publication {
        node_name: node.into(),
        mode: pb::AttachMode::ReadOnly.into(),
    };
    model.volumes.push(pb::Volume {
        volume_id: vec![9; 16],
        name: "v".into(),
        publications: vec![publication("a"), publication("b")],
        holder: Some(pb::Attachment {
            client_id: vec![4; 16],
            client_name: "client-on-a".into(),
            ..Default::default()
        }),
        format: Some(pb::VolumeFormat {
            state: pb::FormatState::Formatting.into(),
            fs_type: "ext4".into(),
        }),
        ..Default::default()
    });
    let server = FakeMetadata::start(model);
    let at = server.address.to_string();
    let shown = ashlar(&at, &["volume", "show", "v"]);
    assert!(stdout(&shown).contains("a (read-only), b (read-only)"));
    assert!(stdout(&shown).contains("ext4, not finished"));
    let shown = json(&ashlar(&at, &["-o", "json", "volume", "show", "v"]));
    assert_eq!(shown["publications"][1]["node"], "b");
    assert_eq!(shown["publications"][1]["mode"], "read-only");
    assert_eq!(shown["format"]["state"], "formatting");

    let unasked = ashlar(&at, &["volume", "unpublish", "v"]);
    assert_eq!(code(&unasked), 2);
    assert!(stderr(&unasked).contains("client-on-a"));
    let elsewhere = ashlar(&at, &["volume", "unpublish", "v", "--node", "c"]);
    assert_eq!(code(&elsewhere), 3, "{}", stderr(&elsewhere));
    assert!(stderr(&elsewhere).contains("not published to c"));
    assert!(server.model.lock().unwrap().request_ids.is_empty());

    let one = ["volume", "unpublish", "v", "--node", "b", "--yes"];
    assert_eq!(code(&ashlar(&at, &one)), 0);
    let left = server.model.lock().unwrap().volumes[0].clone();
    assert_eq!(left.publications, [publication("a")]);
    let all = ashlar(&at, &["volume", "unpublish", "v", "--yes"]);
    assert_eq!(code(&all), 0, "{}", stderr(&all));
    assert!(stdout(&all).contains("client-on-a lost it"));
    let given = ashlar(
        &at,
        &["volume", "publish", "v", "--node", "c", "--read-only"],
    );
    assert!(
        stdout(&given).contains("published to c"),
        "{}",
        stderr(&given)
    );
    let now = server.model.lock().unwrap().volumes[0].publications.clone();
    assert_eq!(now, [publication("c")]);
    assert_eq!(
        code(&ashlar(&at, &["volume", "unpublish", "v", "--yes"])),
        0
    );
    let deleted = ashlar(&at, &["volume", "delete", "v", "--yes"]);
    assert_eq!(code(&deleted), 0, "{}", stderr(&deleted));
}

#[test]
fn whoever_uses_a_volume_is_named() {
    let user = |client: &str, mode: pb::AttachMode| pb::Attachment {
        client_name: client.into(),
        mode: mode.into(),
        ..Default::default()
    };
    let reads = |client| user(client, pb::AttachMode::ReadOnly);
    let mut model = three_nodes();
    model.volumes.push(pb::Volume {
        volume_id: vec![1; 16],
        name: "read".into(),
        readers: vec![reads("a:1"), reads("b:2")],
        ..Default::default()
    });
    model.volumes.push(pb::Volume {
        volume_id: vec![2; 16],
        name: "cared-for".into(),
        holder: Some(user("c:3", pb::AttachMode::Care)),
        ..Default::default()
    });
    model.volumes.push(pb::Volume {
        volume_id: vec![3; 16],
        name: "left".into(),
        holder: Some(user("d:4", pb::AttachMode::Exclusive)),
        holder_absent: true,
        ..Default::default()
    });
    let server = FakeMetadata::start(model);
    let at = server.address.to_string();
    let shown = |volume: &str| stdout(&ashlar(&at, &["volume", "show", volume]));
    assert!(shown("read").contains("a:1, b:2 (read)"));
    assert!(shown("cared-for").contains("c:3 (care)"));
    assert!(shown("left").contains("d:4 (away)"));
    // Whoever only cares for a volume is in nobody's way.
    let delete = |volume: &str| ashlar(&at, &["volume", "delete", volume, "--yes"]);
    assert_eq!(code(&delete("cared-for")), 0);
    let used = delete("left");
    assert_eq!(code(&used), 4);
    assert!(stderr(&used).contains("ashlar volume detach left"));
}

#[test]
fn a_volume_is_taken_from_a_client_that_is_gone_when_that_is_confirmed() {
    let client = |n: u8, mode: pb::AttachMode| pb::Attachment {
        client_id: vec![n; 16],
        client_name: format!("host:{n}"),
        mode: mode.into(),
        ..Default::default()
    };
    let mut model = three_nodes();
    model.volumes.push(pb::Volume {
        volume_id: vec![1; 16],
        name: "held".into(),
        holder: Some(client(1, pb::AttachMode::Exclusive)),
        ..Default::default()
    });
    model.volumes.push(pb::Volume {
        volume_id: vec![2; 16],
        name: "read".into(),
        readers: [2, 3].map(|n| client(n, pb::AttachMode::ReadOnly)).into(),
        ..Default::default()
    });
    let server = FakeMetadata::start(model);
    let at = server.address.to_string();
    let run = |arguments: &[&str]| ashlar(&at, &[&["volume"][..], arguments].concat());
    let published = run(&["unpublish", "held"]);
    assert!(stdout(&published).contains("ashlar volume detach held"));
    let unasked = run(&["detach", "held"]);
    assert_eq!(code(&unasked), 2);
    assert!(stderr(&unasked).contains("if that client still runs"));
    let detached = run(&["detach", "held", "--yes"]);
    assert_eq!(code(&detached), 0, "{}", stderr(&detached));
    assert!(stdout(&detached).contains("host:1 does not have volume held"));
    assert!(stdout(&run(&["detach", "held", "--yes"])).contains("no client"));
    assert_eq!(code(&run(&["delete", "held", "--yes"])), 0);

    let which = run(&["detach", "read", "--yes"]);
    assert_eq!(code(&which), 2);
    assert!(
        stderr(&which).contains("host:2, host:3"),
        "{}",
        stderr(&which)
    );
    let other = run(&["detach", "read", "--client", "host:9", "--yes"]);
    assert_eq!(code(&other), 3, "{}", stderr(&other));
    let one = run(&["detach", "read", "--client", "host:3", "--yes"]);
    assert_eq!(code(&one), 0, "{}", stderr(&one));
    let left = server.model.lock().unwrap().volumes[0].readers.clone();
    assert_eq!(left, [client(2, pb::AttachMode::ReadOnly)]);
}

#[test]
fn a_published_volume_is_not_deleted() {
    let mut model = three_nodes();
    model.volumes.push(pb::Volume {
        volume_id: vec![9; 16],
        name: "v".into(),
        publications: vec![pb::Publication {
            node_name: "worker".into(),
            mode: pb::AttachMode::Exclusive.into(),
        }],
        ..Default::default()
    });
    let server = FakeMetadata::start(model);
    let at = server.address.to_string();
    let deleted = ashlar(&at, &["volume", "delete", "v", "--yes"]);
    assert_eq!(code(&deleted), 4);
    assert!(stderr(&deleted).contains("worker"));
}

#[test]
fn usage_errors_end_with_2_and_completions_are_printed() {
    let server = FakeMetadata::start(Model::default());
    let at = server.address.to_string();
    assert_eq!(
        code(&ashlar(
            &at,
            &["volume", "create", "v", "--size", "10 apples"]
        )),
        2
    );
    assert_eq!(code(&ashlar(&at, &["nonsense"])), 2);
    let nowhere = tempfile::tempdir().unwrap();
    let no_cluster = Command::new(env!("CARGO_BIN_EXE_ashlar"))
        .env_remove("ASHLAR_METADATA")
        .arg("--dir")
        .arg(nowhere.path())
        .args(["node", "list"])
        .output()
        .unwrap();
    assert_eq!(code(&no_cluster), 2);
    assert!(stderr(&no_cluster).contains("ashlar dev up"));
    for shell in ["bash", "zsh", "fish"] {
        let output = ashlar(&at, &["completions", shell]);
        assert_eq!(code(&output), 0);
        assert!(stdout(&output).contains("ashlar"));
    }
}

#[test]
fn a_development_cluster_that_is_not_there_is_down_already() {
    let directory = tempfile::tempdir().unwrap();
    let dev = |arguments: &[&str]| {
        Command::new(env!("CARGO_BIN_EXE_ashlar"))
            .arg("--dir")
            .arg(directory.path().join("none"))
            .arg("dev")
            .args(arguments)
            .output()
            .unwrap()
    };
    assert_eq!(code(&dev(&["down"])), 0);
    assert_eq!(code(&dev(&["status"])), 3);
    assert_eq!(code(&dev(&["kill", "daemon-1"])), 3);
    assert_eq!(code(&dev(&["kill", "bogus"])), 2);
    assert_eq!(code(&dev(&["up", "--members", "2"])), 2);
}

/// A server with a pool and the volumes `a` and `b`.
fn two_volumes() -> (FakeMetadata, String) {
    let server = FakeMetadata::start(three_nodes());
    let at = server.address.to_string();
    json(&ashlar(&at, &["-o", "json", "pool", "create", "main"]));
    for name in ["a", "b"] {
        let create = ["-o", "json", "volume", "create", name, "--size", "1GiB"];
        json(&ashlar(&at, &create));
    }
    (server, at)
}

#[test]
fn snapshots_are_taken_listed_shown_and_deleted() {
    let (server, at) = two_volumes();
    let run = |arguments: &[&str]| ashlar(&at, arguments);
    let taken = run(&["snapshot", "create", "a", "--name", "s", "--label", "k=v"]);
    assert_eq!(code(&taken), 0, "{}", stderr(&taken));
    assert_eq!(stdout(&taken), "snapshot s of volume a is taken\n");
    let both = run(&["-o", "json", "snapshot", "create", "a", "b", "--name", "n"]);
    let both = json(&both);
    assert_eq!(
        (&both[0]["name"], &both[1]["name"]),
        (&"n-a".into(), &"n-b".into())
    );
    assert_eq!(both[0]["group"], "n", "several are a group");
    assert_eq!(server.model.lock().unwrap().snapshots.len(), 3);

    let names = |arguments: &[&str]| -> Vec<String> {
        let all = json(&ashlar(&at, arguments));
        let all = all.as_array().unwrap().iter();
        all.map(|s| s["name"].as_str().unwrap().to_owned())
            .collect()
    };
    let list = ["-o", "json", "snapshot", "list"];
    assert_eq!(names(&list), ["s", "n-a", "n-b"]);
    assert_eq!(names(&[&list[..], &["a"]].concat()), ["s", "n-a"]);
    assert_eq!(
        names(&[&list[..], &["--group", "n"]].concat()),
        ["n-a", "n-b"]
    );
    assert_eq!(code(&run(&["snapshot", "list", "none"])), 3);
    let table = stdout(&run(&["snapshot", "list"]));
    assert!(
        table.contains("NAME") && table.contains("2023-11-14 22:13:20"),
        "{table}"
    );

    let shown = json(&run(&["-o", "json", "snapshot", "show", "s"]));
    assert_eq!(shown["state"], "ready");
    assert_eq!(shown["labels"]["k"], "v");
    assert_eq!(shown["size_bytes"], 1u64 << 30);
    let by_id = run(&["snapshot", "show", shown["id"].as_str().unwrap()]);
    assert!(stdout(&by_id).contains("s\n"), "{}", stdout(&by_id));
    assert!(stdout(&by_id).contains("Copies:"), "{}", stdout(&by_id));
    let absent = run(&["snapshot", "show", "none"]);
    assert_eq!(code(&absent), 3);
    assert!(stderr(&absent).contains("ashlar snapshot list"));
    let volume = json(&run(&["-o", "json", "volume", "show", "a"]));
    assert_eq!(volume["snapshots"].as_array().unwrap().len(), 2);
    assert!(stdout(&run(&["volume", "show", "a"])).contains("n-a"));

    assert_eq!(code(&run(&["snapshot", "delete", "s"])), 2, "needs --yes");
    assert_eq!(code(&run(&["snapshot", "delete", "--yes"])), 2, "of what?");
    let deleted = run(&["snapshot", "delete", "s", "--yes"]);
    assert_eq!(code(&deleted), 0, "{}", stderr(&deleted));
    assert!(stdout(&deleted).starts_with("snapshot s is deleted"));
    let group = json(&run(&[
        "-o", "json", "snapshot", "delete", "--group", "n", "-y",
    ]));
    assert_eq!(group.as_array().unwrap().len(), 2);
    assert!(names(&list).is_empty());
    assert_eq!(code(&run(&["snapshot", "delete", "--group", "n", "-y"])), 3);
}

#[test]
fn who_deletes_what_has_copies_hears_that_they_keep_the_data() {
    let (server, at) = two_volumes();
    let taken = ashlar(&at, &["snapshot", "create", "a", "--name", "s"]);
    assert_eq!(code(&taken), 0, "{}", stderr(&taken));
    {
        let mut model = server.model.lock().unwrap();
        model.snapshots[0].clones = 1;
        let source = model.snapshots[0].volume_id.clone();
        for volume in &mut model.volumes {
            if volume.volume_id == source {
                volume.layers = Some(pb::LayerList {
                    revision: 1,
                    settled: 1,
                    live: vec![1],
                });
            } else {
                volume.parent = Some(pb::VolumeParent {
                    volume_id: source.clone(),
                    ..Default::default()
                });
            }
        }
    }
    for (noun, name) in [("snapshot", "s"), ("volume", "a")] {
        let said = stdout(&ashlar(&at, &[noun, "delete", name, "--yes"]));
        assert!(said.contains("copies (1) take blocks"), "{said}");
    }
}

#[test]
fn what_is_made_under_a_name_that_is_taken_is_not_what_is_there() {
    let (server, at) = two_volumes();
    let snapshot = ["snapshot", "create", "a", "--name", "s"];
    let volume = ["volume", "create", "a", "--size", "1GiB"];
    assert_eq!(code(&ashlar(&at, &snapshot)), 0);
    for again in [&snapshot, &volume] {
        let refused = ashlar(&at, again);
        assert_eq!(code(&refused), 4, "{}", stdout(&refused));
        assert!(stderr(&refused).contains("of that name"));
    }
    assert_eq!(server.model.lock().unwrap().snapshots.len(), 1);
}

#[test]
fn a_snapshot_that_cannot_be_taken_says_why() {
    let (server, at) = two_volumes();
    for (status, expected) in [
        (tonic::Status::aborted("not held in time: try again"), 4),
        (
            tonic::Status::resource_exhausted("1000 snapshots; delete some"),
            4,
        ),
        (tonic::Status::failed_precondition("attach it once"), 4),
        (tonic::Status::invalid_argument("name: not a valid name"), 2),
    ] {
        let message = status.message().to_owned();
        server.model.lock().unwrap().no_snapshots = Some(status);
        let refused = ashlar(&at, &["snapshot", "create", "a", "--name", "s"]);
        assert_eq!(code(&refused), expected);
        assert!(stderr(&refused).contains(&message), "{}", stderr(&refused));
        assert!(
            !stderr(&refused).contains("disk add"),
            "{}",
            stderr(&refused)
        );
    }
    assert_eq!(code(&ashlar(&at, &["snapshot", "create", "a"])), 2);
    assert_eq!(
        code(&ashlar(&at, &["snapshot", "create", "--name", "s"])),
        2
    );
}

#[test]
fn a_snapshot_on_its_way_out_shows_its_progress() {
    let (server, at) = two_volumes();
    server.model.lock().unwrap().snapshots.push(pb::Snapshot {
        snapshot_id: vec![9; 16],
        name: "old".into(),
        volume_id: vec![1; 16],
        volume_name: "a".into(),
        state: pb::SnapshotState::Deleting.into(),
        replicas_left: 2,
        chunks_left: 17,
        volume_deleted: true,
        ..Default::default()
    });
    let table = stdout(&ashlar(&at, &["snapshot", "list"]));
    assert!(
        table.contains("deleting, 17 chunks to look at on 2 replicas"),
        "{table}"
    );
    assert!(table.contains("a (deleted)"), "{table}");
}

#[test]
fn nodes_and_disks_go_out_of_service_and_back() {
    let mut model = three_nodes();
    model.disks[0].replica_count = 2;
    model.disks[1].used_bytes = 9 << 30;
    model.repairs = pb::Repairs {
        waiting: 1,
        unplaced_total: 3,
        unplaced: ["no living disk has room", "two zones are needed"]
            .map(|reason| pb::Unplaced {
                volume_name: "v".into(),
                reason: reason.into(),
                ..Default::default()
            })
            .into(),
        ..Default::default()
    };
    let server = FakeMetadata::start(model);
    let at = server.address.to_string();
    let state = |what: &str, n: usize| {
        let shown = json(&ashlar(&at, &["-o", "json", what, "list"]));
        shown[n]["service"].as_str().unwrap().to_owned()
    };
    assert_eq!(state("node", 0), "in-use");
    let cordoned = ashlar(&at, &["node", "cordon", "node-1"]);
    assert!(stdout(&cordoned).contains("the 2 that are there stay"));
    assert_eq!(state("node", 0), "cordoned");
    let shown = ashlar(&at, &["node", "show", "node-1"]);
    assert!(stdout(&shown).contains("alive, cordoned"));

    // Nothing can leave: that is said, and the wait ends.
    let begun = ashlar(&at, &["node", "drain", "node-1"]);
    assert!(stdout(&begun).contains("2 replicas (1 GiB) leave node node-1"));
    let wait = ["node", "drain", "node-1", "--wait", "--wait-timeout", "1"];
    let stuck = ashlar(&at, &wait);
    assert_eq!(code(&stuck), 5, "{}", stderr(&stuck));
    let text = stderr(&stuck);
    assert!(text.contains("2 replicas are still there"), "{text}");
    assert!(
        text.contains("no living disk has room (and 2 more"),
        "{text}"
    );
    let repairs = json(&ashlar(&at, &["-o", "json", "cluster", "repairs"]));
    assert_eq!(
        (repairs["waiting"].as_u64(), repairs["unplaced"].as_u64()),
        (Some(1), Some(3))
    );
    let table = stdout(&ashlar(&at, &["cluster", "repairs"]));
    assert!(table.contains("two zones are needed"), "{table}");
    server.model.lock().unwrap().disks[0].replica_count = 0;
    let drained = ashlar(&at, &wait);
    assert!(stdout(&drained).contains("node node-1 holds no replica"));
    assert_eq!(code(&ashlar(&at, &["node", "uncordon", "node-1"])), 0);
    assert_eq!(state("node", 0), "in-use");

    assert_eq!(
        code(&ashlar(&at, &["disk", "evacuate", "/disk-2", "--wait"])),
        0
    );
    assert_eq!(state("disk", 1), "draining");
    let disks = ashlar(&at, &["disk", "list"]);
    assert!(
        stdout(&disks).contains("alive, draining, nearly full"),
        "{}",
        stdout(&disks)
    );
    let status = json(&ashlar(&at, &["-o", "json", "cluster", "status"]));
    assert_eq!(status["disks_nearly_full"], 1);
    assert_eq!(code(&ashlar(&at, &["disk", "uncordon", "/disk-2"])), 0);
    assert_eq!(state("disk", 1), "in-use");
    let itself = ashlar(&at, &["disk", "replace", "/disk-2", "/disk-2"]);
    assert_eq!(code(&itself), 2);
    // One that is gone may have a successor in its place: the node is asked, which is not there.
    let successor = ashlar(&at, &["disk", "replace", "/disk-3", "/disk-3"]);
    assert_eq!(code(&successor), 5, "{}", stderr(&successor));
    assert_eq!(code(&ashlar(&at, &["disk", "cordon", "nothing"])), 3);
}

#[test]
fn who_removes_a_disk_of_a_silent_node_hears_that_it_may_come_back() {
    let server = FakeMetadata::start(three_nodes());
    let at = server.address.to_string();
    let removed = ashlar(&at, &["disk", "remove", "node-3:/disk-3"]);
    assert_eq!(code(&removed), 0, "{}", stderr(&removed));
    let told = stdout(&removed);
    assert!(told.contains("was not told"), "{told}");
    assert!(told.contains("`ashlar disk uncordon 13131313-"), "{told}");
}

#[test]
fn a_disk_that_takes_long_to_open_is_waited_for() {
    let server = FakeMetadata::start(three_nodes());
    let at = server.address.to_string();
    server.model.lock().unwrap().nodes[0].admin_address = at.clone();
    let add = ["-o", "json", "disk", "add", "--node", "node-1", "/full"];
    let added = ashlar(&at, &add);
    assert_eq!(json(&added)["path"], "/full");
    assert!(stderr(&added).contains("waiting"), "{}", stderr(&added));
}

#[test]
fn scrubs_are_begun_shown_and_stopped() {
    let volume = |id: u8, name: &str| pb::Volume {
        volume_id: vec![id; 16],
        name: name.to_owned(),
        opened_once: true,
        ..pb::Volume::default()
    };
    let scrub = |id: u8, name: &str, unmended_blocks| pb::Scrub {
        volume_id: vec![id; 16],
        volume_name: name.to_owned(),
        ended_unix_ms: 1000,
        last: Some(pb::ScrubReport {
            bad_blocks: 3,
            unmended_blocks,
            ..pb::ScrubReport::default()
        }),
        ..pb::Scrub::default()
    };
    let fake = FakeMetadata::start(Model {
        volumes: vec![volume(1, "a"), volume(2, "b"), volume(3, "gone")],
        scrubs: vec![scrub(1, "a", 0), scrub(2, "b", 1)],
        ..Model::default()
    });
    let address = fake.address.to_string();
    let run = |arguments: &[&str]| ashlar(&address, arguments);
    let all = json(&run(&["-o", "json", "scrub", "status"]));
    assert_eq!(
        (&all[0]["state"], &all[1]["bad_blocks"]),
        (&"done".into(), &3.into())
    );
    assert!(stdout(&run(&["scrub", "status"])).contains("LEFT OUT"));
    assert_eq!(code(&run(&["scrub", "start", "a"])), 0);
    let one = json(&run(&["-o", "json", "scrub", "status", "a"]));
    assert_eq!(one["state"], "waiting", "nobody holds it");
    let running = json(&run(&["-o", "json", "scrub", "status", "--running"]));
    assert_eq!(running.as_array().unwrap().len(), 1);
    let late = run(&["scrub", "start", "a", "--wait", "--wait-timeout", "1"]);
    assert_eq!(code(&late), 5, "{}", stderr(&late));
    assert!(
        stderr(&late).contains("scrub status a"),
        "{}",
        stderr(&late)
    );
    assert_eq!(code(&run(&["scrub", "stop", "--all"])), 0);
    let running = json(&run(&["-o", "json", "scrub", "status", "--running"]));
    assert_eq!(running, Value::Array(Vec::new()));
    // One that is given up has found nothing, whatever the one before it found; and a volume that is deleted meanwhile ends no wait.
    fake.model.lock().unwrap().no_scrubs = true;
    let stopped = run(&["-o", "json", "scrub", "start", "--all", "--wait"]);
    assert_eq!(code(&stopped), 4, "{}", stderr(&stopped));
    let shown: Value = serde_json::from_slice(&stopped.stdout).unwrap();
    assert_eq!(shown.as_array().unwrap().len(), 2, "{shown}");
    assert_eq!(shown[1]["state"], "stopped");
    assert_eq!(code(&run(&["scrub", "start"])), 2);
    assert_eq!(code(&run(&["scrub", "start", "c"])), 3);
}

#[test]
fn the_last_resort_says_what_may_be_lost_and_needs_a_word() {
    let server = FakeMetadata::start(three_nodes());
    let at = server.address.to_string();
    assert_eq!(code(&ashlar(&at, &["pool", "create", "main"])), 0);
    let create = ["volume", "create", "v1", "--size", "1GiB"];
    assert_eq!(code(&ashlar(&at, &create)), 0);
    let command = ["replica", "promote", "v1", "/disk-2"];
    let with = |more: &[&'static str]| [&command[..], more].concat();
    let (volume, lost) = {
        let mut model = server.model.lock().unwrap();
        let lost = model.disks[0].disk_id.clone();
        model.volumes[0].epoch = 7;
        (model.volumes[0].clone(), lost)
    };
    let other = |state: pb::ReplicaState| pb::OtherCopy {
        disk_id: lost.clone(),
        node_name: "node-1".into(),
        path: "/disk-1".into(),
        state: state.into(),
        silent_ms: 61_000,
        ..Default::default()
    };
    let group = pb::PromotedGroup {
        group: 1,
        was: pb::ReplicaState::Stale.into(),
        used_bytes: 4 << 20,
        others: vec![
            other(pb::ReplicaState::InSync),
            other(pb::ReplicaState::Stale),
        ],
        ..Default::default()
    };
    let part = pb::PromotedPart {
        volume_id: volume.volume_id.clone(),
        volume_name: "v1".into(),
        groups_total: 4,
        groups: vec![group],
        snapshot_names: vec!["before".into()],
        attached_by: vec!["host-9".into()],
        min_replicas: 2,
        ..Default::default()
    };
    let planned = pb::PromoteReplicaResponse {
        applied: false,
        volume: Some(volume),
        parts: vec![part],
    };
    server.model.lock().unwrap().promotion = Some(Ok(planned));

    let asked = ashlar(&at, &command);
    assert_eq!(code(&asked), 2, "{}", stderr(&asked));
    assert!(stderr(&asked).contains("repeat the command with --accept-data-loss"));
    let text = stdout(&asked);
    for part in [
        "volume v1: 1 of 4 groups, 25 % of its blocks",
        "group 1: the copy is stale, with 4 MiB used",
        "good copy, lost (in-sync): /disk-1 on node-1, not heard of for 61 s",
        "another old copy (stale)",
        "may be incomplete, if they were taken after the copy fell behind: before",
        "attached by host-9",
        "writes wait until 2 copies",
    ] {
        assert!(text.contains(part), "{part}: {text}");
    }
    assert_eq!(code(&ashlar(&at, &with(&["--end-holder"]))), 2);
    assert_eq!(code(&ashlar(&at, &with(&["--accept-data-loss"]))), 4);
    let done = with(&["--accept-data-loss", "--end-holder", "-o", "json"]);
    let done = json(&ashlar(&at, &done));
    assert_eq!(
        (done["applied"].as_bool(), done["epoch"].as_u64()),
        (Some(true), Some(8))
    );
    assert_eq!(
        done["parts"][0]["groups"][0]["others"][0]["silent_ms"],
        61_000
    );

    // It stays to be seen.
    {
        let mut model = server.model.lock().unwrap();
        let disk_id = model.disks[1].disk_id.clone();
        model.volumes[0].promotions = vec![pb::Promotion {
            disk_id,
            at_unix_ms: 1_700_000_000_000,
            by: "ann@desk".into(),
            never_complete: true,
            lost_disk_ids: vec![lost.clone()],
            ..Default::default()
        }];
        model.promotion = Some(Err(Status::failed_precondition("disk x has a good copy")));
    }
    let shown = stdout(&ashlar(&at, &["volume", "show", "v1"]));
    assert!(
        shown.contains("2023-11-14 22:13:20 by ann@desk, as a last resort: group 0"),
        "{shown}"
    );
    assert!(shown.contains("never a whole copy"), "{shown}");
    let list = stdout(&ashlar(&at, &["replica", "list", "v1"]));
    assert!(list.contains(", promoted 2023-11-14 22:13:20"), "{list}");
    let refused = ashlar(&at, &with(&["--accept-data-loss"]));
    assert_eq!(code(&refused), 4);
    assert!(stderr(&refused).contains("has a good copy"));
}

/// Answers as `kubectl` does: one of two metadata pods is broken.
const KUBECTL: &str = r#"#!/bin/sh
case "$*" in
*"-o name") echo pod/broken; echo pod/well ;;
*"exec pod/well "*) echo '{"said": "'"$*"'"}' ;;
*) echo "error: $*" >&2; exit 1 ;;
esac
"#;

#[test]
fn a_support_bundle_asks_a_metadata_pod_where_no_address_is_given() {
    use std::os::unix::fs::PermissionsExt as _;
    let directory = tempfile::tempdir().unwrap();
    let (kubectl, bundle) = (
        directory.path().join("kubectl"),
        directory.path().join("bundle"),
    );
    std::fs::write(&kubectl, KUBECTL).unwrap();
    std::fs::set_permissions(&kubectl, std::fs::Permissions::from_mode(0o755)).unwrap();
    let run = |more: &[&str]| {
        let path = format!("{}:/usr/bin:/bin", directory.path().display());
        Command::new(env!("CARGO_BIN_EXE_ashlar"))
            .env_remove("ASHLAR_METADATA")
            .env("PATH", path)
            .arg("--dir")
            .arg(directory.path().join("none"))
            .args(["support-bundle", "--to"])
            .arg(&bundle)
            .args(more)
            .output()
            .unwrap()
    };
    assert_eq!(code(&run(&[])), 2, "nobody says where the cluster is");
    let made = run(&["--kubernetes", "storage"]);
    assert_eq!(code(&made), 0, "{}", stderr(&made));
    let file = std::fs::File::open(&bundle).unwrap();
    let text = zstd::stream::decode_all(file).unwrap();
    let text = String::from_utf8_lossy(&text);
    for command in ["volume list", "dashboard --print overview"] {
        let asked = format!("exec pod/well -c metadata-raft -- ashlar --output json {command}");
        assert!(text.contains(&asked), "{text}");
    }
}

#[test]
fn a_schedule_keeps_no_credentials_of_its_repository() {
    // It is refused before anybody is asked.
    let arguments = "schedule create s --volume v --keep 1 --backup-to s3://AKIA:hidden@bucket/a";
    let mut arguments: Vec<_> = arguments.split(' ').collect();
    arguments.extend(["--cron", "0 3 * * *"]);
    let refused = ashlar("127.0.0.1:1", &arguments);
    assert_eq!(code(&refused), 2, "{}", stderr(&refused));
    assert!(stderr(&refused).contains("AWS_ACCESS_KEY_ID"));
    assert!(!stderr(&refused).contains("hidden"));
}

#[test]
fn what_only_says_what_it_would_do_takes_nobodys_lock_away() {
    let arguments = "backup gc --from file:///nowhere --dry-run --break-locks";
    let arguments: Vec<_> = arguments.split(' ').collect();
    let refused = ashlar("127.0.0.1:1", &arguments);
    assert_eq!(code(&refused), 2, "{}", stderr(&refused));
}

#[test]
fn a_volume_that_changed_its_truth_while_others_were_backed_up_is_not_backed_up_with_them() {
    let mut model = three_nodes();
    // When the first snapshot is looked at again, to be backed up.
    model.promoted = ["", "", "log"].into();
    let server = FakeMetadata::start(model);
    let at = server.address.to_string();
    assert_eq!(code(&ashlar(&at, &["pool", "create", "default"])), 0);
    for name in ["data", "log"] {
        // Nobody ever wrote to them, so there is nothing to be read.
        let made = ashlar(&at, &["volume", "create", name, "--size", "4MiB"]);
        assert_eq!(code(&made), 0, "{}", stderr(&made));
    }
    let directory = tempfile::tempdir().unwrap();
    let url = format!("file://{}", directory.path().display());
    let create = ["-o", "json", "backup", "create", "--to", &url];
    let both = ["--volume", "data", "--volume", "log"];
    let made = ashlar(&at, &[&create[..], &both].concat());
    assert_eq!(code(&made), 4, "{}", stderr(&made));
    assert!(
        stderr(&made).contains("made the truth"),
        "{}",
        stderr(&made)
    );
    let listed: Value = serde_json::from_slice(&made.stdout).unwrap();
    assert_eq!(listed.as_array().unwrap().len(), 1, "{listed}");
    assert_eq!(listed[0]["volume"], "data");
    // Only the snapshot that is a base from now on is left.
    let left = server.model.lock().unwrap().snapshots.clone();
    let left: Vec<_> = left.iter().map(|s| s.volume_name.as_str()).collect();
    assert_eq!(left, ["data"]);
}

#[test]
fn what_was_kept_for_the_next_backup_of_a_deleted_volume_goes_with_that_of_another() {
    let (server, at) = two_volumes();
    let directory = tempfile::tempdir().unwrap();
    let url = format!("file://{}", directory.path().display());
    let back_up = |volume: &str| {
        let create = ["-o", "json", "backup", "create", "--to", &url, "--volume"];
        json(&ashlar(&at, &[&create[..], &[volume]].concat()))
    };
    back_up("a");
    let own = ashlar(&at, &["snapshot", "create", "a", "--name", "own"]);
    assert_eq!(code(&own), 0, "{}", stderr(&own));
    {
        let mut model = server.model.lock().unwrap();
        model.volumes.retain(|v| v.name != "a");
        for snapshot in &mut model.snapshots {
            snapshot.volume_deleted = true;
        }
    }
    back_up("b");
    let left = server.model.lock().unwrap().snapshots.clone();
    let left: Vec<_> = left.iter().map(|s| s.volume_name.as_str()).collect();
    assert_eq!(left, ["a", "b"], "the user's own one stays");
}

#[test]
fn garbage_is_collected_once_for_all_volumes_of_a_run() {
    // Nobody ever wrote to them, so there is nothing to be read.
    let (_server, at) = two_volumes();
    let directory = tempfile::tempdir().unwrap();
    let url = format!("file://{}", directory.path().display());
    let create = "--log info backup create --base none --schedule nightly --keep 1 --volume a --volume b --to";
    let create: Vec<_> = create.split(' ').chain([url.as_str()]).collect();
    let refused = ashlar(&at, &[&create[..], &["--no-create"]].concat());
    assert_eq!(code(&refused), 3, "no repository: {}", stderr(&refused));
    // The second run deletes the backups of the first one.
    for collections in [0, 1] {
        let made = ashlar(&at, &create);
        let said = stderr(&made);
        assert_eq!(code(&made), 0, "{said}");
        assert_eq!(said.matches("garbage was").count(), collections, "{said}");
    }
    let listed = json(&ashlar(
        &at,
        &["-o", "json", "backup", "list", "--from", &url],
    ));
    assert_eq!(listed.as_array().unwrap().len(), 2, "{listed}");

    // With a backup that cannot be read none ever is: that is told, by a run that is complete otherwise.
    let id = "00000000-0000-0000-0000-000000000009";
    let damaged = directory.path().join(format!("volumes/{id}/{id}.manifest"));
    std::fs::create_dir(damaged.parent().unwrap()).unwrap();
    std::fs::write(damaged, "x").unwrap();
    let made = ashlar(&at, &create);
    assert_eq!(code(&made), 4, "{}", stderr(&made));
    assert!(stderr(&made).contains(id), "{}", stderr(&made));
    assert_eq!(stdout(&made).lines().count(), 2, "both are there");
}

#[test]
fn the_metadata_are_saved_however_long_they_take_to_arrive() {
    let bytes = backup::encode(&State::new(), 7).unwrap();
    // Longer than the time for an answer, which is that of `--timeout` here.
    let parts = bytes.chunks(bytes.len() / 6).map(<[u8]>::to_vec);
    let parts: Vec<_> = parts.collect();
    assert!(STATE_PAUSE * parts.len() as u32 > Duration::from_secs(2));
    let server = FakeMetadata::start(Model {
        state: parts,
        ..Model::default()
    });
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("saved");
    let save = ["metadata", "backup", file.to_str().unwrap()];
    let saved = ashlar(&server.address.to_string(), &save);
    assert_eq!(code(&saved), 0, "{}", stderr(&saved));
    assert_eq!(std::fs::read(file).unwrap(), bytes);
}

#[test]
fn orphans_are_listed_and_only_deleted_when_that_is_said() {
    let csi = |n: u8| pb::Volume {
        volume_id: vec![n; 16],
        name: format!("pvc-{n}"),
        size_bytes: 1 << 30,
        created_unix_ms: 1,
        idle_since_unix_ms: 2,
        labels: [("csi.ashlar.io/name".to_owned(), format!("pvc-{n}"))].into(),
        ..Default::default()
    };
    let mut model = three_nodes();
    model.volumes.extend([csi(1), csi(2)]);
    let server = FakeMetadata::start(model);
    let at = server.address.to_string();
    let directory = tempfile::tempdir().unwrap();
    let list = |handle: &str| {
        let path = directory.path().join("pvs.json");
        let csi = serde_json::json!({ "driver": "csi.ashlar.io", "volumeHandle": handle });
        let item = serde_json::json!({ "kind": "PersistentVolume", "spec": { "csi": csi } });
        let all = serde_json::json!({ "kind": "List", "items": [item] });
        std::fs::write(&path, all.to_string()).unwrap();
        path.display().to_string()
    };
    let names = |arguments: &[&str]| {
        let all = [&["-o", "json", "volume", "orphans"][..], arguments].concat();
        let found = json(&ashlar(&at, &all));
        let found = found.as_array().unwrap().iter();
        let names: Vec<_> = found
            .map(|v| v["name"].as_str().unwrap().to_owned())
            .collect();
        names
    };
    assert_eq!(names(&[]), ["pvc-1", "pvc-2"]);
    // That of another cluster deletes nothing.
    let other = list("00000000-0000-0000-0000-000000000009");
    let refused = ashlar(
        &at,
        &[
            "volume",
            "orphans",
            "--pv-list",
            &other,
            "--delete",
            "--yes",
        ],
    );
    assert_eq!(code(&refused), 4, "{}", stderr(&refused));
    // Without a list somebody has to look at each.
    let blind = ashlar(&at, &["volume", "orphans", "--delete", "--yes"]);
    assert_eq!(code(&blind), 2, "{}", stderr(&blind));
    assert_eq!(names(&[]), ["pvc-1", "pvc-2"]);
    let known = list("01010101-0101-0101-0101-010101010101");
    assert_eq!(names(&["--pv-list", &known]), ["pvc-2"]);
    let not_asked = ashlar(&at, &["volume", "orphans", "--pv-list", &known, "--delete"]);
    assert_eq!(code(&not_asked), 4, "nobody can confirm it here");
    // That of an attempt that failed may be old by now: another one is taken.
    server.model.lock().unwrap().snapshots.push(pb::Snapshot {
        snapshot_id: vec![9; 16],
        name: "orphan-pvc-2".into(),
        volume_id: vec![2; 16],
        ..Default::default()
    });
    let delete = ["--pv-list", &known, "--delete", "--yes"];
    let keep = ["-o", "json", "volume", "orphans", "--keep-snapshot"];
    let kept = json(&ashlar(&at, &[&keep[..], &delete].concat()));
    assert_eq!(kept[0]["deleted"], true, "{kept}");
    assert_eq!(kept[0]["snapshot"], "orphan-pvc-2-2");
    let snapshots = server.model.lock().unwrap().snapshots.clone();
    let snapshots: Vec<_> = snapshots.iter().map(|s| s.name.as_str()).collect();
    assert_eq!(snapshots, ["orphan-pvc-2", "orphan-pvc-2-2"]);
    assert_eq!(names(&[]), ["pvc-1"]);

    let manifest = json(&ashlar(&at, &["-o", "json", "volume", "pv", "pvc-1"]));
    let handle = &manifest["spec"]["csi"]["volumeHandle"];
    assert_eq!(handle, "01010101-0101-0101-0101-010101010101");
}
