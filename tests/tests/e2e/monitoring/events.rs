//! The event log, the diagnosis without a quorum, and space accounting, with real processes.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::fs::{self, File};
use std::time::{Duration, Instant};

use ashlar_tests::e2e::{
    Cluster, ClusterSpec, Export, Helper, NbdClient, binary, run_ok, wait_until,
};
use ashlar_tests::views;
use serde_json::Value;

const PATIENCE: Duration = Duration::from_secs(90);

fn cluster(members: u32) -> Cluster {
    let cluster = Cluster::up(ClusterSpec {
        members,
        daemons: 1,
        disk_size: "128MiB",
        ..ClusterSpec::default()
    });
    cluster.wait_feature_level();
    cluster
}

#[track_caller]
fn assert_views_agree(cluster: &Cluster) {
    let found = views::disagreements(&|words| Ok(cluster.json(words)), true);
    assert_eq!(found.unwrap(), [""; 0]);
}

fn named(events: &Value, name: &str) -> Vec<Value> {
    let all = events.as_array().unwrap().iter();
    all.filter(|event| event["name"] == name).cloned().collect()
}

fn every_member_passes_the_user_on(cluster: &Cluster) {
    for (member, n) in cluster.metadata().split(',').zip(0..) {
        let mut create = cluster.command(&binary("ashlar"));
        create.args([
            "--metadata",
            member,
            "pool",
            "create",
            &format!("p{n}"),
            "--replicas=1",
        ]);
        assert!(
            create
                .env("ASHLAR_AUDIT_USER", "oidc:a b\n")
                .status()
                .unwrap()
                .success()
        );
    }
    let mut requests = named(&cluster.json(&["events"]), "CreatePool");
    requests.retain(|event| event["user"] == "oidc:a%20b%0A");
    assert_eq!(requests.len(), 3);
}

#[test]
fn events_outlive_their_leader_and_a_member_without_quorum_says_what_it_knew() {
    let cluster = cluster(3);
    let stream = cluster.scratch("stream");
    let mut follow = cluster.command(&binary("ashlar"));
    follow.args(["--metadata", &cluster.metadata()]);
    follow.args(["events", "--follow", "-o", "json"]);
    let _follower = Helper(
        follow
            .stdout(File::create(&stream).unwrap())
            .spawn()
            .unwrap(),
    );
    let followed = |name: &str| {
        let text = fs::read_to_string(&stream).unwrap();
        let lines = text.lines().filter_map(|line| line.parse::<Value>().ok());
        named(&lines.collect(), name)
    };
    cluster.volume("v", "8MiB", 1);
    every_member_passes_the_user_on(&cluster);

    for count in 1..=2 {
        let reaches = |outcome: &str| {
            let last = followed("AshlarNodeSilent").pop();
            last.filter(|event| event["outcome"] == outcome && event["count"] == count)
        };
        cluster.ok(&["dev", "kill", "daemon-1"]);
        wait_until("the node's death", PATIENCE, || reaches("ongoing"));
        cluster.start_daemon("daemon-1");
        wait_until("its return", PATIENCE, || reaches("ended"));
    }

    let first = cluster.leader();
    cluster.ok(&["dev", "kill", &format!("metadata-{first}")]);
    let down = wait_until("the dead member's role", PATIENCE, || {
        let status = cluster.ashlar(&["-o", "json", "status"]);
        let status: Value = serde_json::from_slice(&status.stdout).ok()?;
        let mut members = status["members"].as_array()?.iter();
        members.find(|member| member["down"] == true).cloned()
    });
    assert_eq!(down["id"], first);
    assert_views_agree(&cluster);
    let of_node = cluster.json(&["events", "--node", "node-1"]);
    let deaths = named(&of_node, "AshlarNodeSilent");
    assert_eq!((deaths.len(), &deaths[0]["count"]), (1, &2.into()));
    assert_eq!(named(&of_node, "CreateVolume").len(), 0);
    let of_volume = cluster.json(&["events", "--volume", "v"]);
    assert_eq!(named(&of_volume, "CreateVolume")[0]["outcome"], "OK");
    assert_eq!(named(&of_volume, "AshlarVolumeUnavailable").len(), 1);
    let earlier = cluster.json(&["events", "--until", "2020-01-01T00:00:00Z"]);
    assert_eq!(earlier, Value::Array(Vec::new()));
    let audit = cluster.ok(&["dashboard", "--print", "audit"]);
    assert!(audit.contains("CreateVolume"), "{audit}");
    wait_until("the follower's event", PATIENCE, || {
        followed("AshlarMetadataMemberDown").pop()
    });
    assert_eq!(followed("CreateVolume").len(), 1);

    let second = cluster.leader();
    let survivor = 6 - first - second;
    cluster.ok(&["dev", "kill", &format!("metadata-{second}")]);
    let lost = Instant::now();
    let blame = format!("member {survivor} is running, but cannot reach");
    let status = wait_until("the survivor's report", PATIENCE, || {
        let output = cluster.ashlar(&["--timeout", "1", "-o", "json", "status"]);
        let status: Value = serde_json::from_slice(&output.stdout).ok()?;
        let peers = status["reports"][0]["members"].as_array()?;
        let is_alone = peers.iter().filter(|p| p["reached"] == true).count() == 1;
        assert_eq!(output.status.code(), Some(5));
        // The error comes from an earlier query, at which the survivor may still have had a leader.
        (is_alone && String::from_utf8_lossy(&output.stderr).contains(&blame)).then_some(status)
    });
    let known = &status["reports"][0]["last_known"];
    assert_eq!(known["overview"]["cluster_id"], status["cluster_id"]);
    assert!(known["age_seconds"].is_u64(), "{known}");
    let kept = cluster.json(&["--timeout", "1", "events"]);
    assert_eq!(named(&kept, "CreateVolume").len(), 1);

    let bundle = cluster.scratch("bundle.tar.zst");
    let bundle = bundle.to_str().unwrap();
    cluster.ok(&["--timeout", "1", "support-bundle", "--to", bundle]);
    for (file, text) in [
        ("cluster-status", "last_known"),
        ("events", "CreateVolume"),
        ("volume-list", "skipped"),
    ] {
        let name = format!("ashlar-support/commands/{file}.json");
        let found = run_ok("tar", &["--zstd", "-xOf", bundle, &name]);
        assert!(found.contains(text), "{name}: {found}");
    }

    // A shorter time without a leader counts as an election.
    std::thread::sleep(Duration::from_secs(6).saturating_sub(lost.elapsed()));
    let at_least = lost.elapsed() - Duration::from_secs(1);
    cluster.ok(&["dev", "start", &format!("metadata-{second}")]);
    wait_until("the outage's event", PATIENCE, || {
        let outage = followed("AshlarNoMetadataLeader").pop()?;
        let lasted = outage["ended_unix_ms"].as_u64()? - outage["last_unix_ms"].as_u64()?;
        (Duration::from_millis(lasted) >= at_least).then_some(())
    });
}

/// Commands, and the sentence of each. A failure is expected if the sentence says so.
#[rustfmt::skip]
const REQUESTS: [(&str, &str); 25] = [
    ("pool create p --replicas 1", "created pool p: replicas 1"),
    ("pool update p --overprovision 200", "changed pool p: overprovisioning from 1000% to 200%"),
    ("pool update p --trash-retention 1h", "changed pool p: trash retention from 0s to 1h"),
    ("volume create db --pool p --size 8MiB --label a=b", "created volume db of 8 MiB in pool p with the labels a=b"),
    ("volume expand db 16MiB", "expanded db from 8 MiB to 16 MiB"),
    ("volume expand db 16388KiB", "expanded db from 16 MiB to 16388 KiB"),
    ("volume set db --read-iops 100 --weight 7", "changed db: read IOPS from unlimited to 100 and weight from 100 to 7"),
    ("volume set db --read-iops none", "changed db: read IOPS from 100 to unlimited"),
    ("volume set db --replicas 2", "could not change db: replicas from 1 to 2"),
    ("volume label db a=c", "set the labels a=c on db"),
    ("volume label db a-", "removed the labels a from db"),
    ("snapshot create db --name s", "took snapshot s of db"),
    ("snapshot clone s copy", "created volume copy as a clone of snapshot s"),
    ("snapshot rollback db s --yes", "finished reverting db to snapshot s"),
    ("snapshot delete s --yes", "deleted snapshot s of db"),
    ("schedule create n --cron @yearly --volume db --keep 7", "created schedule n to snapshot db at \"@yearly\", keeping 7"),
    ("schedule update n --keep 3", "changed schedule n: number kept from 7 to 3"),
    ("schedule pause n", "paused schedule n"),
    ("schedule resume n", "resumed schedule n"),
    ("node cordon node-1", "cordoned node node-1"),
    ("node uncordon node-1", "uncordoned node node-1"),
    ("volume delete copy --yes", "moved copy to the trash for 1h"),
    ("trash restore copy --name back", "restored copy from the trash as back"),
    ("pool delete p", "could not delete pool p"),
    ("schedule pause none", "could not pause schedule none"),
];

#[test]
fn each_request_is_a_sentence_with_its_values_and_only_equal_ones_fold() {
    let cluster = cluster(1);
    for (line, sentence) in REQUESTS {
        let output = cluster.ashlar(&Vec::from_iter(line.split(' ')));
        let fails = sentence.starts_with("could not");
        assert_eq!(output.status.success(), !fails, "{line}: {output:?}");
        // Only a volume that was attached can be reverted.
        if line.starts_with("volume create") {
            assert!(Export::start(&cluster, "db").stop().success());
        }
    }
    cluster.ok(&["schedule", "pause", "n"]);

    let table = cluster.ok(&["events", "--kind", "request"]);
    let audit: Value = cluster
        .ok(&["dashboard", "--print", "audit"])
        .parse()
        .unwrap();
    let events = cluster.json(&["events", "--kind", "request"]);
    for (_, sentence) in REQUESTS {
        assert!(table.contains(sentence), "{sentence}: {table}");
        let mut entries = audit["entries"].as_array().unwrap().iter();
        let is_it = |entry: &Value| entry["sentence"].as_str().unwrap().starts_with(sentence);
        assert!(entries.any(is_it), "{sentence}: {audit}");
    }
    assert!(!table.contains("PauseSchedule"), "{table}");
    let pauses = named(&events, "PauseSchedule");
    let pauses = pauses
        .iter()
        .filter(|event| event["object"] == "schedule n");
    let pauses = pauses.map(|event| format!("{} {}", event["count"], event["sentence"]));
    let expected = [r#"1 "resumed schedule n""#, r#"2 "paused schedule n""#];
    assert_eq!(Vec::from_iter(pauses), expected);

    assert!(!table.contains("aborted"), "{table}");
    for line in ["pool create q", "pool delete q"].repeat(2) {
        cluster.ok(&Vec::from_iter(line.split(' ')));
    }
    let events = cluster.json(&["events", "--kind", "request"]);
    let namesakes = events.as_array().unwrap().iter();
    let namesakes = namesakes.filter(|event| event["object"] == "pool q");
    assert_eq!(Vec::from_iter(namesakes.map(|e| &e["count"])), [1; 4]);

    let missing = cluster.ashlar(&["volume", "explain", "none"]);
    assert_eq!(missing.status.code(), Some(3), "not an older leader");

    cluster.ok(&["dev", "kill", "metadata-1"]);
    cluster.ok(&["dev", "start", "metadata-1"]);
    wait_until("the restart's event", PATIENCE, || {
        let events = cluster.json(&["--timeout", "90", "events"]);
        named(&events, "QuorumRestored").pop()
    });
}

#[test]
fn views_agree_on_a_full_disk_and_name_its_largest_user() {
    let cluster = cluster(1);
    let block = vec![7; 1 << 20];
    let fill = |name: &str, mebibytes: u64| {
        cluster.volume(name, "256MiB", 1);
        let export = Export::start(&cluster, name);
        let mut client = NbdClient::connect_unix(export.socket(), name).unwrap();
        let written = (0..mebibytes).try_for_each(|n| client.write(n << 20, &block));
        (export, written.and_then(|()| client.flush()))
    };
    for (name, mebibytes) in [("kept", 8), ("trashed", 4)] {
        let (export, written) = fill(name, mebibytes);
        assert!(written.is_ok() && export.stop().success());
    }
    cluster.ok(&["snapshot", "create", "kept", "--name", "s"]);
    cluster.ok(&["pool", "update", "default", "--trash-retention", "0"]);
    cluster.ok(&["volume", "delete", "-y", "kept"]);
    cluster.ok(&["pool", "update", "default", "--trash-retention", "1d"]);
    cluster.ok(&["volume", "delete", "-y", "trashed"]);
    let (_export, written) = fill("large", 256);
    written.unwrap_err();

    wait_until("the leader's view of it", PATIENCE, || {
        let (space, status) = (
            cluster.json(&["cluster", "space"]),
            cluster.json(&["status"]),
        );
        let full = named(&status["conditions"], "AshlarPoolFull").pop()?;
        let holds = [
            space["deleted_bytes"] == 8 << 20 && space["trash_bytes"] == 4 << 20,
            cluster.json(&["volume", "list"])[0]["health"] == "degraded",
            full["action"].as_str()?.contains("disks: large with"),
        ];
        (holds == [true; 3]).then_some(())
    });
    assert_views_agree(&cluster);

    cluster.ok(&["dev", "kill", "daemon-1"]);
    wait_until("three offline replicas", PATIENCE, || {
        let repairs = cluster.json(&["cluster", "repairs"]);
        (repairs["replicas"].as_array()?.len() == 3).then_some(())
    });
    assert_views_agree(&cluster);
}

#[test]
fn space_is_divided_between_volumes_and_snapshots_while_their_disks_respond() {
    let cluster = cluster(3);
    cluster.volume("v", "16MiB", 1);
    let export = Export::start(&cluster, "v");
    let mut client = NbdClient::connect_unix(export.socket(), "v").unwrap();
    let mut write = |mebibytes: u64| {
        (0..mebibytes).for_each(|n| client.write(n << 20, &vec![7; 1 << 20]).unwrap());
        client.flush().unwrap();
    };
    write(8);
    cluster.ok(&["snapshot", "create", "v", "--name", "s"]);
    write(3);
    let wait_parts = |expected: [u64; 3]| {
        wait_until("the parts of the space", PATIENCE, || {
            let space = cluster.json(&["--timeout", "2", "cluster", "space"]);
            let parts = ["volume_bytes", "snapshot_bytes", "unmeasured_bytes"];
            (parts.map(|part| space[part].as_u64().unwrap() >> 20) == expected).then_some(())
        });
    };
    wait_parts([11, 3, 0]);
    assert!(export.stop().success());

    // The request waits through the election, so it is among the new leader's first.
    let killed = format!("metadata-{}", cluster.leader());
    cluster.ok(&["dev", "kill", &killed]);
    let space = cluster.json(&["--timeout", "90", "cluster", "space"]);
    assert_eq!(space["volume_bytes"], 11 << 20, "{space}");

    cluster.ok(&["dev", "start", &killed]);
    cluster.ok(&["dev", "kill", &format!("metadata-{}", cluster.leader())]);
    let status = cluster.json(&["--timeout", "90", "status"]);
    let is_known = status["used_bytes"].as_u64() >= Some(11 << 20);
    assert_eq!(status["used_complete"], is_known, "{status}");

    assert_eq!(space["offline_free_bytes"], 0);
    cluster.ok(&["volume", "create", "copy", "--from-snapshot", "s"]);

    cluster.ok(&["dev", "kill", "daemon-1"]);
    wait_parts([11, 0, 11]);
    wait_until("the offline disk's free space", PATIENCE, || {
        let space = cluster.json(&["--timeout", "2", "cluster", "space"]);
        assert_eq!(space["largest"][0]["clones"][0], "copy");
        (space["offline_free_bytes"] != 0).then_some(())
    });
    let status = cluster.json(&["status"]);
    assert_eq!(status["offline_capacity_bytes"], status["capacity_bytes"]);
}
