//! Schedules with real processes: retention, local and external backup workers, and the loss of
//! workers and leaders.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::fs::File;
use std::io::Write as _;
use std::path::PathBuf;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use ashlar_tests::e2e::{
    Cluster, ClusterSpec, Export, Helper, NbdClient, S3Server, binary, run_ok, wait_until,
};
use rustix::fs::{Mode, OFlags};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

/// Two times of a schedule that is due each minute, and some.
const SOON: Duration = Duration::from_secs(150);

fn shown(cluster: &Cluster, name: &str) -> Value {
    cluster.json(&["schedule", "show", name])
}

fn ready(cluster: &Cluster, volume: &str) -> usize {
    let all = cluster.json(&["snapshot", "list", volume]);
    let all = all.as_array().unwrap();
    all.iter().filter(|s| s["state"] == "ready").count()
}

/// There is one of each volume, and both are of one point in time.
fn check_backups(cluster: &Cluster, url: &str, key: &str) {
    let without_key = cluster.ashlar(&["backup", "list", "--from", url]);
    assert_eq!(without_key.status.code(), Some(2), "they are encrypted");
    let backups = cluster.json(&["backup", "list", "--from", url, "--key-file", key]);
    assert_eq!(backups.as_array().unwrap().len(), 2, "{backups}");
    assert_eq!(backups[0]["schedule"], "away");
    let [one, other] = [0_usize, 1].map(|i| {
        let snapshot = backups[i]["snapshot"].as_str().unwrap();
        cluster.json(&["snapshot", "show", snapshot])
    });
    assert!(one["group_id"].is_string(), "{one}");
    assert_eq!(one["group_id"], other["group_id"], "{other}");
}

#[test]
fn schedules_run_each_minute_keep_the_newest_and_outlive_their_leader() {
    let cluster = Cluster::up(ClusterSpec::default());
    cluster.ok(&["pool", "create", "default"]);
    for (name, label) in [
        ("a", "app=db"),
        ("b", "app=db"),
        ("other", "app=x"),
        ("more", "app=x"),
    ] {
        cluster.ok(&[
            "volume", "create", name, "--size", "16MiB", "--label", label,
        ]);
    }
    // None of them is due before the one that is to be paused is.
    wait_until("a minute that goes on for a while", SOON, || {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
        (now.as_secs() % 60 < 45).then_some(())
    });
    let every = "* * * * *";
    cluster.ok(&[
        "schedule", "create", "group", "--cron", every, "--labels", "app=db", "--keep", "1",
    ]);
    let directory = cluster.scratch("repository");
    let url = format!("file://{}", directory.display());
    let key = cluster.scratch("key");
    std::fs::write(&key, [5; 32]).unwrap();
    let mut create = cluster.command(&binary("ashlar"));
    create
        .arg("--dir")
        .arg(cluster.dir())
        .args(["schedule", "create", "away", "--cron", every])
        .args(["--labels", "app=x", "--keep", "1", "--backup-to", &url])
        .env("ASHLAR_BACKUP_KEY_FILE", &key);
    assert!(create.status().unwrap().success());
    cluster.ok(&[
        "schedule",
        "create",
        "idle",
        "--cron",
        "0 0 1 1 *",
        "--volume",
        "a",
        "--keep",
        "1",
    ]);
    cluster.ok(&[
        "schedule", "create", "paused", "--cron", every, "--volume", "a", "--keep", "1",
    ]);
    cluster.ok(&["schedule", "pause", "paused"]);
    let refused = cluster.ashlar(&[
        "schedule",
        "create",
        "bad",
        "--cron",
        "every day",
        "--volume",
        "a",
        "--keep",
        "1",
    ]);
    assert_eq!(refused.status.code(), Some(2));

    let succeeded = |name: &str| shown(&cluster, name)["succeeded_unix_ms"].as_u64().unwrap();
    wait_until("the first runs", SOON, || {
        (succeeded("group") > 0 && succeeded("away") > 0).then_some(())
    });
    assert_eq!((ready(&cluster, "a"), ready(&cluster, "b")), (1, 1));
    let first = (succeeded("group"), succeeded("away"));

    // The next leader goes on, and deletes what is too old.
    let leader = cluster.leader();
    cluster.ok(&["dev", "kill", &format!("metadata-{leader}")]);
    wait_until("the next runs", SOON, || {
        (succeeded("group") > first.0 && succeeded("away") > first.1).then_some(())
    });
    for volume in ["a", "b", "other", "more"] {
        assert_eq!(ready(&cluster, volume), 1, "snapshots of {volume}");
    }
    check_backups(&cluster, &url, key.to_str().unwrap());
    let group = shown(&cluster, "group");
    assert_eq!(group["failures"], 0, "{group}");
    let idle = shown(&cluster, "idle");
    assert_eq!(idle["runs"], 0);
    let weekly = "0 0 * * 0";
    cluster.ok(&[
        "schedule", "update", "idle", "--cron", weekly, "--keep", "4",
    ]);
    let updated = shown(&cluster, "idle");
    assert_eq!(updated["cron"], weekly);
    assert_eq!(updated["keep"], 4);
    assert_eq!(updated["id"], idle["id"]);
    assert_eq!(shown(&cluster, "paused")["runs"], 0);
    cluster.ok(&["schedule", "delete", "group", "--yes"]);
    let left = cluster.json(&["schedule", "list"]);
    assert_eq!(left.as_array().unwrap().len(), 3, "{left}");
    assert_eq!(ready(&cluster, "a"), 1, "what it made stays");
}

/// An external worker with the `backup` role. Its key file is a FIFO, which blocks each run until
/// the test writes the key.
struct Worker {
    process: Helper,
    key: PathBuf,
}

impl Worker {
    fn start(cluster: &Cluster, name: &str) -> Self {
        let key = cluster.scratch(name);
        run_ok("mkfifo", &[&key]);
        let mut command = cluster.command(&binary("ashlar"));
        command.args(["backup", "worker", "--metadata", &cluster.metadata()]);
        command.env("ASHLAR_TLS_DIR", cluster.tls_dir("backup"));
        command.env("ASHLAR_BACKUP_KEY_FILE", &key);
        Self {
            process: Helper(command.spawn().unwrap()),
            key,
        }
    }

    /// The FIFO's write end, if the worker has started a run.
    fn blocked_run(&self) -> Option<File> {
        let flags = OFlags::WRONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
        rustix::fs::open(&self.key, flags, Mode::empty())
            .ok()
            .map(File::from)
    }
}

/// Runs a command line without quoting.
fn json(cluster: &Cluster, line: &str) -> Value {
    cluster.json(&line.split(' ').collect::<Vec<_>>())
}

#[test]
fn a_backup_run_survives_missing_and_lost_workers_and_a_leader_change() {
    const KEY: [u8; 32] = [5; 32];
    let cluster = Cluster::up(ClusterSpec {
        tls: true,
        environment: &[
            ("ASHLAR_BACKUP_WORKER", "external"),
            ("ASHLAR_BACKUP_LEASE", "8"),
        ],
        ..ClusterSpec::default()
    });
    cluster.volume("v", "4MiB", 3);
    let url = format!("file://{}", cluster.scratch("repository").display());
    cluster.ok(&[
        "schedule",
        "create",
        "s",
        "--cron=* * * * *",
        "--volume=v",
        "--keep=1",
        "--backup-to",
        &url,
    ]);
    let export = Export::start(&cluster, "v");
    let mut client = NbdClient::connect_unix(export.socket(), "v").unwrap();
    client.write(8192, &[7; 4096]).unwrap();
    let expected = client.read(0, 4 << 20).unwrap();
    let [ca, role] = ["ca", "backup"].map(|name| cluster.tls_dir(name).display().to_string());
    json(
        &cluster,
        &format!("certs issue backup w --ca {ca} --out {role}"),
    );

    cluster.ok(&["snapshot", "create", "v", "--name", "own"]);
    let other = format!("--to=file://{}", cluster.scratch("other").display());
    for args in [
        ["snapshot", "delete", "own", "--yes"],
        ["snapshot", "create", "v", "--name=x"],
        ["backup", "create", "--volume=v", &other],
    ] {
        let output = cluster.ashlar(&[&args[..], &["--tls-dir", &role]].concat());
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(error.contains("the backup role"), "{args:?}: {error}");
    }

    wait_until("the missing worker is reported", SOON, || {
        let status = cluster.ashlar(&["cluster", "status", "-o", "json"]).stdout;
        let has_alert = String::from_utf8_lossy(&status).contains("ScheduleFailed");
        (has_alert
            && cluster
                .ok(&["schedule", "show", "s"])
                .contains("no backup worker"))
        .then_some(())
    });

    let mut idle = Vec::from(["a", "b", "c", "d"].map(|name| Worker::start(&cluster, name)));
    let mut next_claim = || {
        let (index, run) = wait_until("a worker claims the run", SOON, || {
            idle.iter()
                .enumerate()
                .find_map(|(index, worker)| Some((index, worker.blocked_run()?)))
        });
        let worker = idle.remove(index);
        assert!(idle.iter().all(|other| other.blocked_run().is_none()));
        (worker, run)
    };
    let _lost = [Signal::TERM, Signal::KILL, Signal::STOP].map(|signal| {
        let (worker, run) = next_claim();
        kill_process(Pid::from_child(&worker.process.0), signal).unwrap();
        (worker, run)
    });
    let (_worker, mut run) = next_claim();
    // No later run can stand in for this one.
    let before = json(&cluster, "schedule pause s");
    assert!(before["failures"].as_u64().unwrap() >= 4, "{before}");
    // Quorum is lost for longer than the lease.
    let leader = cluster.leader();
    let followers = [1, 2].map(|step| format!("metadata-{}", (leader + step - 1) % 3 + 1));
    for follower in &followers {
        cluster.ok(&["dev", "kill", follower]);
    }
    std::thread::sleep(Duration::from_secs(12));
    for follower in &followers {
        cluster.ok(&["dev", "start", follower]);
    }
    wait_until("quorum returns", SOON, || {
        cluster
            .ashlar(&["pool", "list"])
            .status
            .success()
            .then_some(())
    });
    cluster.ok(&["dev", "kill", &format!("metadata-{}", cluster.leader())]);
    run.write_all(&KEY).unwrap();
    drop(run);
    let after = wait_until("the run ends", SOON, || {
        Some(shown(&cluster, "s")).filter(|s| s["last"]["outcome"] != "running")
    });
    assert_eq!(after["last"]["outcome"], "done", "{after}");
    assert_eq!(after["runs"], before["runs"]);

    let key = cluster.scratch("key");
    std::fs::write(&key, KEY).unwrap();
    let from = format!("--from {url} --key-file {}", key.display());
    let backups = json(&cluster, &format!("backup list {from}"));
    let id = backups[0]["id"].as_str().unwrap();
    json(
        &cluster,
        &format!("backup restore {id} --volume restored {from}"),
    );
    let export = Export::start(&cluster, "restored");
    let mut client = NbdClient::connect_unix(export.socket(), "restored").unwrap();
    assert!(client.read(0, 4 << 20).unwrap() == expected);
}

#[test]
fn a_stuck_run_can_be_cancelled_and_frees_its_worker() {
    let cluster = Cluster::up(ClusterSpec {
        environment: &[("ASHLAR_BACKUP_WORKER", "external")],
        ..ClusterSpec::default()
    });
    cluster.volume("v", "4MiB", 3);
    let (fifo, key) = (cluster.scratch("fifo"), cluster.scratch("key"));
    run_ok("mkfifo", &[&fifo]);
    std::fs::write(&key, [5; 32]).unwrap();
    let mut command = cluster.command(&binary("ashlar"));
    command.args(["backup", "worker", "--concurrency=1"]);
    command.args(["--metadata", &cluster.metadata()]);
    let worker = Worker {
        process: Helper(command.spawn().unwrap()),
        key: fifo.clone(),
    };
    let create = |name: &str, key: &PathBuf| {
        let url = format!("--backup-to=file://{}", cluster.scratch(name).display());
        let key = format!("--key-file={}", key.display());
        let rule = ["--cron=* * * * *", "--volume=v", "--keep=1"];
        cluster.ok(&[&["schedule", "create", name, &url, &key], &rule[..]].concat());
    };
    // Nobody writes its key.
    create("stuck", &fifo);
    let _run = wait_until("the run reads its key", SOON, || worker.blocked_run());
    create("other", &key);
    cluster.ok(&["schedule", "pause", "stuck"]);

    let last = &json(&cluster, "schedule cancel stuck")["last"];
    assert_eq!(last["outcome"], "failed");
    assert!(last.to_string().contains("cancelled"), "{last}");
    let again = cluster.ashlar(&["schedule", "cancel", "stuck"]);
    assert_eq!(again.status.code(), Some(4));
    wait_until("a run of the other schedule", SOON, || {
        (shown(&cluster, "other")["last"]["outcome"] == "done").then_some(())
    });
}

#[test]
fn a_run_reports_a_deleted_s3_repository_and_backs_up_to_a_new_one() {
    let cluster = Cluster::up(ClusterSpec {
        environment: &[("ASHLAR_BACKUP_WORKER", "external")],
        ..ClusterSpec::default()
    });
    let Some(server) = S3Server::start(&cluster, "bucket") else {
        return;
    };
    let ashlar = |line: &str| {
        let mut command = cluster.command(&binary("ashlar"));
        command.args(line.split(' ')).envs(server.environment());
        command
    };
    cluster.volume("v", "4MiB", 3);
    let mut worker = ashlar(&format!("backup worker --metadata {}", cluster.metadata()));
    let _worker = Helper(worker.spawn().unwrap());
    let rule = [
        "--cron=* * * * *",
        "--volume=v",
        "--keep=2",
        "--backup-to=s3://bucket/r",
    ];
    cluster.ok(&[&["schedule", "create", "s"], &rule[..]].concat());
    let run = |outcome: &str| {
        let last = || Some(shown(&cluster, "s")["last"].clone());
        wait_until(outcome, SOON, || {
            last().filter(|run| run["outcome"] == outcome)
        })
    };
    run("done");
    server.delete_directory("bucket/r");
    let failed = run("failed").to_string();
    assert!(failed.contains("its backups were missing"), "{failed}");
    let listed = ashlar("-o json backup list --from s3://bucket/r").output();
    let listed: Value = serde_json::from_slice(&listed.unwrap().stdout).unwrap();
    assert!(listed[0]["id"].is_string(), "{listed}");
}

#[test]
fn an_unresponsive_client_fails_only_the_backup_of_its_own_volume() {
    let cluster = Cluster::up(ClusterSpec {
        members: 1,
        daemons: 1,
        ..ClusterSpec::default()
    });
    for volume in ["healthy", "hung"] {
        cluster.volume(volume, "4MiB", 1);
        cluster.ok(&["volume", "label", volume, "app=shop"]);
    }
    let export = Export::start(&cluster, "hung");
    export.signal(Signal::STOP);
    let url = format!("file://{}", cluster.scratch("repository").display());
    let create = [
        "schedule",
        "create",
        "shop",
        "--cron",
        "* * * * *",
        "--keep",
        "3",
    ];
    cluster.ok(&[&create[..], &["--labels", "app=shop", "--backup-to", &url]].concat());
    wait_until("a run that names the volume", 2 * SOON, || {
        let shown = cluster.ok(&["schedule", "show", "shop"]);
        (shown
            .lines()
            .any(|l| l.contains("Last:") && l.contains("hung")))
        .then_some(())
    });
    let backups = cluster.json(&["backup", "list", "--from", &url]);
    let volumes = backups.as_array().unwrap().iter().map(|b| &b["volume"]);
    assert!(backups[0].is_object() && volumes.into_iter().all(|v| v == "healthy"));
}
