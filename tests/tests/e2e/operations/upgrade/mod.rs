//! A rolling upgrade under I/O. Rollback works until the feature level rises, and is refused after.
//!
//! | Release | Binaries in | Without them |
//! |---|---|---|
//! | 0.1.0 | `ASHLAR_OLD_PROGRAMS` | This build at feature level 1, which debug builds allow |
//! | 0.3.0, whose leader has no event log | `ASHLAR_0_3_PROGRAMS` | Skipped |
//! | The previous one | `ASHLAR_PREVIOUS_PROGRAMS` | Skipped |
#![expect(clippy::unwrap_used, reason = "tests")]

mod hold;
mod writer;

use std::fs::File;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use ashlar_platform::level::LEVEL;
use ashlar_platform::testing::skipped;
use ashlar_tests::e2e::{Cluster, ClusterSpec, Export, Helper, NbdClient, binary, wait_until};
use serde_json::Value;

use self::writer::{BLOCKS, Writer, verify};

const LIMIT: Duration = Duration::from_secs(90);
/// They go back to the older release, and forth again: the others may be newer by then.
const GO_BACK: [&str; 2] = ["metadata-3", "daemon-2"];
const OLDER_LEADER: &str = "the metadata leader runs an older release";

/// An earlier release.
struct Release {
    binaries: Option<PathBuf>,
    /// The highest feature level that it supports.
    level: u64,
}

impl Release {
    fn first() -> Self {
        let binaries = std::env::var_os("ASHLAR_OLD_PROGRAMS").map(PathBuf::from);
        let level = if binaries.is_some() { 2 } else { 1 };
        Self { binaries, level }
    }

    fn of(variable: &str, level: u64) -> Option<Self> {
        let binaries = Some(std::env::var_os(variable)?.into());
        Some(Self { binaries, level })
    }
}

fn older_program(old: &Release, cluster: &Cluster, name: &str) -> Command {
    if let Some(directory) = &old.binaries {
        let mut command = cluster.command(&directory.join(name));
        command.env_remove("ASHLAR_SPEAK_LEVEL");
        return command;
    }
    let mut command = cluster.command(&binary(name));
    command.env("ASHLAR_SPEAK_LEVEL", "1");
    command
}

/// Its `ashlar`, which starts the programs beside it.
fn older(old: &Release, cluster: &Cluster) -> Command {
    let mut command = older_program(old, cluster, "ashlar");
    command
        .arg("--dir")
        .arg(cluster.dir())
        .stdout(Stdio::null());
    command
}

fn start_older(old: &Release, cluster: &Cluster, process: &str) {
    let mut start = older(old, cluster);
    let started = start.args(["dev", "start", process]).status().unwrap();
    assert!(started.success(), "{process}");
}

/// A process of the other release takes the place of one, under I/O.
fn replace(cluster: &Cluster, writer: &Writer, process: &str, by: Option<&Release>) {
    cluster.ok(&["dev", "kill", process]);
    if let Some(old) = by {
        start_older(old, cluster, process);
    } else {
        cluster.ok(&["dev", "start", process]);
    }
    cluster.leader();
    if process.starts_with("daemon") {
        // Its replica counts as in sync until the client has it again or gives it up.
        writer.wait_for_flush();
        cluster.wait_redundant("v", LIMIT);
    }
}

/// Unlike this release, an older leader does not retry when the client holds its writes late (S3).
fn take_snapshot(cluster: &Cluster, name: &str) {
    wait_until("a snapshot", LIMIT, || {
        let output = cluster.ashlar(&["snapshot", "create", "v", "--name", name]);
        let error = String::from_utf8_lossy(&output.stderr);
        let is_taken = output.status.success();
        assert!(is_taken || error.contains("; try again"), "{error}");
        is_taken.then_some(())
    });
}

fn processes() -> Vec<String> {
    let members = (1..=3).map(|n| format!("metadata-{n}"));
    members
        .chain((1..=3).map(|n| format!("daemon-{n}")))
        .collect()
}

fn level(cluster: &Cluster) -> u64 {
    let output = cluster.ashlar(&["-o", "json", "cluster", "status"]);
    let status: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    status["feature_level"].as_u64().unwrap_or(0)
}

/// A cluster of the old release, with a volume `v`.
fn older_cluster(old: &Release, spec: ClusterSpec) -> Cluster {
    let cluster = Cluster::up(spec);
    for process in processes() {
        cluster.ok(&["dev", "kill", &process]);
    }
    // Nothing was decided yet: it begins anew with the older release.
    for part in processes() {
        std::fs::remove_dir_all(cluster.dir().join(part)).unwrap();
    }
    for disk in std::fs::read_dir(cluster.dir().join("disks")).unwrap() {
        std::fs::remove_file(disk.unwrap().path()).unwrap();
    }
    assert!(
        older(old, &cluster)
            .args(["dev", "up"])
            .status()
            .unwrap()
            .success()
    );
    wait_until("the old feature level", LIMIT, || {
        (level(&cluster) == old.level).then_some(())
    });
    cluster.volume("v", "64MiB", 3);
    cluster
}

#[test]
fn the_old_release_shares_its_repository_until_the_owner_upgrades_it() {
    let old = &Release::first();
    if old.binaries.is_none() {
        return skipped("needs ASHLAR_OLD_PROGRAMS");
    }
    let cluster = older_cluster(old, ClusterSpec::default());
    let url = format!("file://{}", cluster.scratch("repository").display());
    let backup = |is_old: bool, line: &str| {
        let mut command = match is_old {
            true => older_program(old, &cluster, "ashlar"),
            false => cluster.command(&binary("ashlar")),
        };
        command.args(["-o", "json", "--metadata", &cluster.metadata(), "backup"]);
        command.args(line.split(' ')).args(["--repository", &url]);
        let output = command.output().unwrap();
        match output.status.success() {
            true => Ok(serde_json::from_slice::<Value>(&output.stdout).unwrap_or_default()),
            false => Err(String::from_utf8_lossy(&output.stderr).into_owned()),
        }
    };
    let connect = |volume: &str| {
        let export = Export::start(&cluster, volume);
        (
            NbdClient::connect_unix(export.socket(), volume).unwrap(),
            export,
        )
    };
    // Backup N adds a block of Ns at N MiB. The releases take turns.
    let create = |number: u8, is_old: bool| {
        let (mut client, export) = connect("v");
        client
            .write(u64::from(number) << 20, &[number; 4096])
            .unwrap();
        drop(client);
        assert!(export.stop().success());
        let created = backup(is_old, "create --volume v").unwrap();
        created["id"].as_str().unwrap().to_owned()
    };
    let check = |id: &str, number: u8, is_old: bool| {
        let volume = format!("copy-{number}-{is_old}");
        backup(is_old, &format!("restore {id} --volume {volume}")).unwrap();
        let (mut client, _export) = connect(&volume);
        for mib in 1..=4 {
            let expected = if mib <= number { mib } else { 0 };
            assert!(client.read(u64::from(mib) << 20, 4096).unwrap() == [expected; 4096]);
        }
    };
    let ids = [create(1, true), create(2, false), create(3, true)];
    backup(false, &format!("delete {} --yes", ids[0])).unwrap();
    for is_old in [false, true] {
        backup(is_old, "gc --grace-hours 0").unwrap();
        backup(is_old, "verify").unwrap();
    }
    check(&ids[1], 2, true);
    backup(false, "upgrade --yes").unwrap();
    let packed = create(4, false);
    for line in ["gc --grace-hours 0", "create --volume v"] {
        let refusal = backup(true, line).unwrap_err();
        assert!(refusal.contains("format"), "{refusal}");
    }
    backup(false, "gc --grace-hours 0").unwrap();
    check(&ids[2], 3, false);
    check(&packed, 4, false);
}

#[test]
fn every_process_is_replaced_under_io_and_then_nothing_goes_back() {
    upgrade_under_io(&Release::first());
}

#[test]
fn release_0_3_is_upgraded_under_io() {
    match Release::of("ASHLAR_0_3_PROGRAMS", 5) {
        Some(old) => upgrade_under_io(&old),
        None => skipped("needs ASHLAR_0_3_PROGRAMS"),
    }
}

#[test]
fn events_wait_while_release_0_3_leads_and_are_kept_once_the_level_rises() {
    let Some(old) = &Release::of("ASHLAR_0_3_PROGRAMS", 5) else {
        return skipped("needs ASHLAR_0_3_PROGRAMS");
    };
    let cluster = older_cluster(old, ClusterSpec::default());
    for words in [&["events"][..], &["cluster", "space"]] {
        let refusal = String::from_utf8(cluster.ashlar(words).stderr).unwrap();
        assert!(refusal.contains(OLDER_LEADER), "{refusal}");
    }
    let restart = |processes: &[String], by: Option<&Release>| {
        for process in processes {
            cluster.ok(&["dev", "kill", process]);
            match by {
                Some(old) => start_older(old, &cluster, process),
                None => _ = cluster.ok(&["dev", "start", process]),
            }
            cluster.leader();
        }
    };
    let processes = processes();
    let (members, daemons) = processes.split_at(3);
    restart(members, None);
    let stream = cluster.scratch("stream");
    let output = File::create(&stream).unwrap();
    let mut follow = cluster.command(&binary("ashlar"));
    follow.args(["--metadata", &cluster.metadata(), "events", "--follow"]);
    follow.stderr(output.try_clone().unwrap()).stdout(output);
    let _follower = Helper(follow.spawn().unwrap());
    let wait_for_line = |part: &str| {
        wait_until(part, LIMIT, || {
            let text = std::fs::read_to_string(&stream).unwrap();
            text.contains(part).then_some(())
        });
    };
    wait_for_line("became the leader");
    restart(members, Some(old));
    wait_for_line(OLDER_LEADER);

    let created = || -> Vec<Value> {
        let events = cluster.json(&["events", "--kind", "request"]);
        let events = events.as_array().unwrap().iter();
        let created = events.filter(|event| event["name"] == "CreateVolume");
        created.map(|event| event["object"].clone()).collect()
    };
    restart(members, None);
    cluster.volume("early", "8MiB", 3);
    assert_eq!(created(), ["volume early"]);
    assert_eq!(level(&cluster), old.level);
    restart(daemons, None);
    cluster.wait_feature_level();
    cluster.volume("late", "8MiB", 3);
    // At this level the cursor passes only committed events.
    wait_for_line("volume late");
    restart(members, None);
    assert_eq!(created(), ["volume early", "volume late"]);
}

fn upgrade_under_io(old: &Release) {
    let cluster = older_cluster(old, ClusterSpec::default());
    // It stays behind until all the others are new.
    let export = Export::start_by(&cluster, "v", older_program(old, &cluster, "nbd-client"));
    let writer = Writer::start(&export, vec![0; BLOCKS as usize]);

    for (n, process) in processes().into_iter().enumerate() {
        replace(&cluster, &writer, &process, None);
        if GO_BACK.contains(&process.as_str()) {
            replace(&cluster, &writer, &process, Some(old));
            replace(&cluster, &writer, &process, None);
        }
        if n < 5 {
            // Old and new work together, and what only the new know is not used.
            assert_eq!(level(&cluster), old.level, "after {process}");
            take_snapshot(&cluster, &format!("s{n}"));
            let early = cluster.ashlar(&["metadata", "recover", "--from-disks", "--yes"]);
            assert!(early.status.success(), "there is nothing to recover");
        }
        assert!(writer.is_running(), "writes go on after {process}");
    }
    wait_until("the leader to wait for the client alone", LIMIT, || {
        let status = cluster.json(&["cluster", "status"]);
        let [only] = &status["upgrade"]["waiting_for"].as_array()?[..] else {
            return None;
        };
        let client = format!("of volume v supports only level {}", old.level);
        only.as_str()?.ends_with(&client).then_some(())
    });
    assert_eq!(level(&cluster), old.level);
    let last = writer.stop();
    assert!(export.stop().success());
    let export = Export::start(&cluster, "v");
    let writer = Writer::start(&export, last);
    wait_until("the level to rise", LIMIT, || {
        (level(&cluster) == u64::from(LEVEL)).then_some(())
    });
    let disk = cluster.dir().join("disks/daemon-2-disk-1.img");
    wait_until("the disk to migrate", LIMIT, || {
        let superblock = storage_daemon::inspect::inspect(&disk).ok()?.superblock?;
        (superblock.format == 3 && superblock.checkpoint_frames > 0).then_some(())
    });
    verify(&export, "v", &writer.stop());
    assert_refused(old, &cluster, LEVEL.into());
}

/// Checks that a member and a daemon of the old release do not start at `level`.
fn assert_refused(old: &Release, cluster: &Cluster, level: u64) {
    for process in ["metadata-2", "daemon-2"] {
        let kept = cluster.dir().join(process).join("level");
        wait_until("the level to be kept", LIMIT, || {
            let text = std::fs::read_to_string(&kept).ok()?;
            text.starts_with(&format!("{level} ")).then_some(())
        });
        cluster.ok(&["dev", "kill", process]);
        start_older(old, cluster, process);
        wait_until("the older release to refuse", LIMIT, || {
            let log = cluster.dir().join(format!("logs/{process}.log"));
            let log = std::fs::read_to_string(log).unwrap();
            log.contains(&format!(
                "this cluster is at feature level {level} since release"
            ))
            .then_some(())
        });
        // It has ended: the newer one can be started again.
        wait_until("the newer release to start", LIMIT, || {
            cluster
                .ok(&["dev", "start", process])
                .contains("started")
                .then_some(())
        });
    }
    cluster.wait_redundant("v", LIMIT);
}
