//! A rolling upgrade under I/O. Rollback works until the feature level rises, and is refused after.
//!
//! `make test-long` starts from release 0.1.0, in `ASHLAR_OLD_PROGRAMS`, and from the previous one, in
//! `ASHLAR_PREVIOUS_PROGRAMS`. Without the former, the first release is this build limited to feature
//! level 1, which debug builds allow.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::fs::File;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use ashlar_platform::level::LEVEL;
use ashlar_platform::testing::skipped;
use ashlar_tests::e2e::{Cluster, ClusterSpec, Export, Helper, NbdClient, binary, wait_until};
use serde_json::Value;

const LIMIT: Duration = Duration::from_secs(90);
const BLOCKS: u64 = 512;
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

    fn previous() -> Option<Self> {
        let binaries = Some(std::env::var_os("ASHLAR_PREVIOUS_PROGRAMS")?.into());
        Some(Self { binaries, level: 5 })
    }
}

fn older_program(old: &Release, cluster: &Cluster, name: &str) -> Command {
    if let Some(directory) = &old.binaries {
        return cluster.command(&directory.join(name));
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

/// Somebody who writes until it is told to stop.
struct Writer {
    stop: Arc<AtomicBool>,
    flushes: Arc<AtomicU64>,
    thread: JoinHandle<Vec<u64>>,
}

impl Writer {
    /// `last`: each block's stamp.
    fn start(export: &Export, last: Vec<u64>) -> Self {
        let client = NbdClient::connect_unix(export.socket(), "v").unwrap();
        let stop = Arc::new(AtomicBool::new(false));
        let flushes = Arc::new(AtomicU64::new(0));
        let (told, counted) = (stop.clone(), flushes.clone());
        let thread = std::thread::spawn(move || write_on(client, last, &told, &counted));
        Self {
            stop,
            flushes,
            thread,
        }
    }

    /// Waits until a flush that was sent from now on is answered: the next one may be under way already.
    fn wait_for_flush(&self) {
        let enough = self.flushes.load(Ordering::Relaxed) + 2;
        wait_until("a flush to be answered", LIMIT, || {
            assert!(!self.thread.is_finished(), "writes go on");
            (self.flushes.load(Ordering::Relaxed) >= enough).then_some(())
        });
    }

    /// What each block has.
    fn stop(self) -> Vec<u64> {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().unwrap()
    }
}

/// Writes ever new stamps until it is told to stop, and checks each block's last one before.
fn write_on(
    mut client: NbdClient,
    mut last: Vec<u64>,
    stop: &AtomicBool,
    flushes: &AtomicU64,
) -> Vec<u64> {
    let mut stamp = last.iter().copied().max().unwrap_or(0);
    while !stop.load(Ordering::Relaxed) {
        // Others need the processor, too.
        std::thread::sleep(Duration::from_millis(1));
        stamp += 1;
        let block = stamp * 37 % BLOCKS;
        assert_eq!(client.read_stamp(block).unwrap(), last[block as usize]);
        client.write_stamp(block, stamp).unwrap();
        last[block as usize] = stamp;
        if stamp % 64 == 0 {
            client.flush().unwrap();
            flushes.fetch_add(1, Ordering::Relaxed);
        }
    }
    client.flush().unwrap();
    last
}

/// A cluster of the old release, with a volume `v`.
fn older_cluster(old: &Release) -> Cluster {
    let cluster = Cluster::up(ClusterSpec::default());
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
    let cluster = older_cluster(old);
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
fn the_previous_release_is_upgraded_under_io() {
    match Release::previous() {
        Some(old) => upgrade_under_io(&old),
        None => skipped("needs ASHLAR_PREVIOUS_PROGRAMS"),
    }
}

#[test]
fn events_wait_for_a_leader_of_this_release_and_are_kept_once_the_level_rises() {
    let Some(old) = &Release::previous() else {
        return skipped("needs ASHLAR_PREVIOUS_PROGRAMS");
    };
    let cluster = older_cluster(old);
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
    wait_for_line("LeaderElected");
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
    let cluster = older_cluster(old);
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
            cluster.ok(&["snapshot", "create", "v", "--name", &format!("s{n}")]);
            let early = cluster.ashlar(&["metadata", "recover", "--from-disks", "--yes"]);
            assert!(early.status.success(), "there is nothing to recover");
        }
        let writes = !writer.thread.is_finished();
        assert!(writes, "writes go on after {process}");
    }
    wait_until("the leader to wait for the client alone", LIMIT, || {
        let logs = (1..=3).map(|n| cluster.dir().join(format!("logs/metadata-{n}.log")));
        let mut logs = logs.map(|log| std::fs::read_to_string(log).unwrap());
        logs.any(|log| log.contains("waits for a volume client of an older release"))
            .then_some(())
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
    let last = writer.stop();
    let mut client = NbdClient::connect_unix(export.socket(), "v").unwrap();
    for (block, stamp) in last.iter().enumerate() {
        assert_eq!(client.read_stamp(block as u64).unwrap(), *stamp);
    }

    for process in ["metadata-2", "daemon-2"] {
        let kept = cluster.dir().join(process).join("level");
        wait_until("the level to be kept", LIMIT, || {
            let text = std::fs::read_to_string(&kept).ok()?;
            text.starts_with(&format!("{LEVEL} ")).then_some(())
        });
        cluster.ok(&["dev", "kill", process]);
        start_older(old, &cluster, process);
        wait_until("the older release to refuse", LIMIT, || {
            let log = cluster.dir().join(format!("logs/{process}.log"));
            let log = std::fs::read_to_string(log).unwrap();
            log.contains(&format!(
                "this cluster is at feature level {LEVEL} since release"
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
