//! Online changes of a volume's weight, QoS limits, replica count and `min_replicas`.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::time::{Duration, Instant};

use ashlar_tests::e2e::{
    Cluster, ClusterSpec, Export, NbdClient, exposition, free_address, have, run_ok, wait_until,
};

const LIMIT: Duration = Duration::from_secs(60);
const MIB: u64 = 1 << 20;

/// A cluster that may use what is new, with a volume `v`.
fn cluster() -> Cluster {
    let cluster = Cluster::up(ClusterSpec::default());
    cluster.volume("v", "256MiB", 3);
    cluster
}

/// What fio gets of a direction, per second: requests and bytes. What was saved up before is gone when it begins to measure.
fn measured(cluster: &Cluster, export: &Export, direction: &str, block: &str) -> (f64, f64) {
    let output = run_ok(
        "fio",
        &[
            "--name=v",
            "--ioengine=nbd",
            &format!("--uri={}", export.uri()),
            &format!("--rw=rand{direction}"),
            &format!("--bs={block}"),
            "--iodepth=16",
            "--size=256m",
            "--time_based",
            "--ramp_time=2",
            "--runtime=5",
            "--output-format=json",
            &format!("--aux-path={}", cluster.dir().display()),
        ],
    );
    let output: serde_json::Value =
        serde_json::from_str(&output[output.find('{').unwrap()..]).unwrap();
    let job = &output["jobs"][0];
    assert_eq!(job["error"], 0, "{job}");
    let of = |field: &str| job[direction][field].as_f64().unwrap();
    (of("iops"), of("bw_bytes"))
}

fn assert_close(what: &str, found: f64, limit: f64) {
    let off = (found / limit - 1.0).abs();
    assert!(off <= 0.1, "{what}: {found} where {limit} is the limit");
}

#[test]
fn a_volume_gets_what_its_limits_allow() {
    if !have(&["fio"]) {
        return;
    }
    let cluster = cluster();
    let export = Export::start(&cluster, "v");
    cluster.ok(&[
        "volume",
        "set",
        "v",
        "--read-iops",
        "400",
        "--write-iops",
        "200",
    ]);
    let (iops, _) = measured(&cluster, &export, "write", "4k");
    assert_close("writes", iops, 200.0);
    let (iops, _) = measured(&cluster, &export, "read", "4k");
    assert_close("reads", iops, 400.0);

    cluster.ok(&[
        "volume",
        "set",
        "v",
        "--read-iops",
        "none",
        "--write-iops",
        "0",
    ]);
    cluster.ok(&[
        "volume",
        "set",
        "v",
        "--read-bandwidth",
        "16MiB",
        "--write-bandwidth",
        "8MiB",
    ]);
    let shown = cluster.json(&["volume", "show", "v"]);
    assert!(shown["limits"]["read_iops"].is_null(), "{shown}");
    assert_eq!(shown["limits"]["write_bytes_per_second"], 8 * MIB);
    let (_, bytes) = measured(&cluster, &export, "write", "128k");
    assert_close("bytes written", bytes, 8.0 * MIB as f64);
    let (_, bytes) = measured(&cluster, &export, "read", "128k");
    assert_close("bytes read", bytes, 16.0 * MIB as f64);
    assert!(export.stop().success());
}

#[test]
fn clients_that_share_a_volume_get_together_what_its_limits_allow() {
    const WRITES: f64 = 200.0;
    if !have(&["fio"]) {
        return;
    }
    let cluster = cluster();
    let share = |name| Export::start_with(&cluster, "v", name, &["--share", "127.0.0.1:0"]);
    let exports = ["a", "b"].map(share);
    cluster.ok(&["volume", "set", "v", "--write-iops", "200"]);
    let write = |export: &Export| measured(&cluster, export, "write", "4k").0;
    let [a, b] = std::thread::scope(|scope| {
        let write = &write;
        let writing = exports.each_ref().map(|e| scope.spawn(move || write(e)));
        writing.map(|writer| writer.join().unwrap())
    });
    // Each by itself would get all of it. They hear of each other within a second or two.
    let both = (a + b) / WRITES;
    assert!((0.8..1.25).contains(&both), "{a} and {b}");
    assert!(a.min(b) > WRITES / 4.0, "{a} and {b}");
    // While one of them rests the other one has all of it.
    wait_until("the whole limit", LIMIT, || {
        (write(&exports[0]) > WRITES * 0.9).then_some(())
    });
    for export in exports {
        assert!(export.stop().success());
    }
}

#[test]
fn a_weight_reaches_every_disk_and_contending_volumes_keep_their_data() {
    if !have(&["fio"]) {
        return;
    }
    let cluster = cluster();
    cluster.volume("w", "64MiB", 3);
    let exports = ["v", "w"].map(|volume| Export::start(&cluster, volume));
    cluster.ok(&["volume", "set", "v", "--weight", "400"]);
    let disks_told = || {
        let path = |n| cluster.dir().join(format!("logs/daemon-{n}.log"));
        let logs = [1, 2, 3].map(|n| std::fs::read_to_string(path(n)).unwrap());
        let told = logs.iter().filter(|log| log.contains("has a new weight"));
        told.count()
    };
    wait_until("the weight", LIMIT, || (disks_told() == 3).then_some(()));
    let job = |export: &Export| ["--name=job".to_owned(), format!("--uri={}", export.uri())];
    let common = "--ioengine=nbd --thread --rw=randwrite --bsrange=4k-1m --iodepth=32 --size=64m \
                  --verify=crc32c --verify_fatal=1 --verify_state_save=0";
    let jobs = exports.each_ref().map(job).concat();
    let jobs = jobs.iter().map(String::as_str);
    run_ok(
        "fio",
        &common.split_whitespace().chain(jobs).collect::<Vec<_>>(),
    );
    for (volume, export) in ["v", "w"].into_iter().zip(exports) {
        assert_eq!(cluster.replica_states(volume), ["in-sync"; 3]);
        assert!(export.stop().success());
    }
}

#[test]
fn limits_change_under_load_and_outlive_the_client() {
    let cluster = cluster();
    // At 32 KiB per second, 16 MiB is a debt of over eight minutes.
    const LARGE: usize = 16 << 20;
    let address = free_address();
    let export = Export::start_with(&cluster, "v", "v", &["--metrics", &address]);
    let connect = || NbdClient::connect_unix(export.socket(), "v").unwrap();
    let (mut writer, mut other) = (connect(), connect());
    cluster.ok(&["volume", "set", "v", "--write-bandwidth", "32KiB"]);
    let limited = || {
        let shown = exposition::scrape_at(&address);
        let labels = [("volume", "v"), ("operation", "write")];
        let count = shown.value("ashlar_volume_limit_wait_seconds_count", &labels);
        count.unwrap_or(0.0)
    };
    writer.wait_at_most(LIMIT).unwrap();
    other.wait_at_most(LIMIT).unwrap();
    let (completed, completions) = std::sync::mpsc::channel();
    let writing = std::thread::spawn(move || {
        let mut stamp = 0u8;
        loop {
            stamp = stamp.wrapping_add(1);
            writer.write(0, &vec![stamp; LARGE]).unwrap();
            if completed.send(()).is_err() {
                return (writer, stamp);
            }
        }
    });
    // Writes complete until the client learns of the limit.
    wait_until("a write to be throttled", LIMIT, || {
        completions.recv_timeout(Duration::from_secs(6)).err()
    });
    drop(completions);
    other.read(LARGE as u64, 4096).unwrap();
    other.flush().unwrap();
    assert!(
        !writing.is_finished(),
        "reads and flushes overtake the write"
    );

    cluster.ok(&[
        "volume",
        "set",
        "v",
        "--write-bandwidth",
        "none",
        "--write-iops",
        "50",
    ]);
    let (mut writer, stamp) = writing.join().unwrap();
    assert!(limited() >= 1.0, "it is counted");
    assert_eq!(
        writer.read(0, MIB as usize).unwrap(),
        vec![stamp; MIB as usize]
    );
    drop((writer, other));
    assert!(export.stop().success());

    // 50 at once, and 50 in each second after that.
    let export = Export::start(&cluster, "v");
    let mut client = NbdClient::connect_unix(export.socket(), "v").unwrap();
    let began = Instant::now();
    for block in 0..200 {
        client.write_stamp(block, 1).unwrap();
    }
    let took = began.elapsed();
    assert!(
        took >= Duration::from_millis(2900),
        "after a restart: {took:?}"
    );
    assert!(export.stop().success());
}

#[test]
fn a_volume_that_waits_for_replicas_goes_on_when_fewer_are_enough() {
    let cluster = cluster();
    let export = Export::start(&cluster, "v");
    let mut client = NbdClient::connect_unix(export.socket(), "v").unwrap();
    client.wait_at_most(LIMIT).unwrap();
    client.write_stamp(0, 1).unwrap();
    for daemon in ["daemon-2", "daemon-3"] {
        cluster.ok(&["dev", "kill", daemon]);
    }
    let writing = std::thread::spawn(move || {
        client.write_stamp(0, 2).unwrap();
        client
    });
    wait_until("two replicas to be given up", LIMIT, || {
        let states = cluster.replica_states("v");
        (states.iter().filter(|s| *s == "in-sync").count() == 1).then_some(())
    });
    std::thread::sleep(Duration::from_secs(2));
    assert!(!writing.is_finished(), "one replica is not enough");
    for _ in 0..2 {
        cluster.ok(&["volume", "set", "v", "--min-replicas", "1"]);
    }
    let mut client = writing.join().unwrap();
    assert_eq!(client.read_stamp(0).unwrap(), 2);

    for daemon in ["daemon-2", "daemon-3"] {
        cluster.ok(&["dev", "start", daemon]);
    }
    cluster.wait_redundant("v", LIMIT);
    assert!(export.stop().success());
}

#[test]
fn replicas_go_and_come_while_a_volume_is_written() {
    let cluster = cluster();
    let export = Export::start(&cluster, "v");
    let mut client = NbdClient::connect_unix(export.socket(), "v").unwrap();
    let mut round = 0;
    let mut write = |client: &mut NbdClient| {
        round += 1;
        for block in 0..256 {
            client.write_stamp(block * 16, round).unwrap();
        }
        client.flush().unwrap();
        round
    };
    write(&mut client);
    // All of it or nothing: there are three nodes.
    let refused = cluster.ashlar(&["volume", "set", "v", "--replicas", "4", "--read-iops", "5"]);
    assert_eq!(refused.status.code(), Some(4), "{refused:?}");
    let shown = cluster.json(&["volume", "show", "v"]);
    assert_eq!(shown["replicas"], 3);
    assert!(shown["limits"].is_null(), "{shown}");

    cluster.ok(&["volume", "set", "v", "--replicas", "1"]);
    write(&mut client);
    assert_eq!(cluster.replica_states("v"), ["in-sync"]);
    let kept = cluster.json(&["replica", "list", "v"])[0]["node"].clone();
    let kept = kept.as_str().unwrap().replace("node", "daemon");
    wait_until("the others to be dropped", LIMIT, || {
        let used = cluster.used_by_disk();
        (used.iter().filter(|used| **used == 0).count() == 2).then_some(())
    });
    cluster.ok(&["volume", "set", "v", "--replicas", "3"]);
    write(&mut client);
    cluster.wait_redundant("v", LIMIT);
    assert_eq!(cluster.replica_states("v").len(), 3);
    let shown = cluster.json(&["volume", "show", "v"]);
    assert_eq!(shown["min_replicas"], 2, "{shown}");
    let last = write(&mut client);

    // The new ones have everything.
    cluster.ok(&["dev", "kill", &kept]);
    for block in 0..256 {
        assert_eq!(client.read_stamp(block * 16).unwrap(), last);
    }
    assert!(export.stop().success());
}
