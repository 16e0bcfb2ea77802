//! Failure detection and cluster health with real processes: what `cluster status`, the dashboard
//! and the metrics report, and how the cluster treats cloned nodes and hung disks.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use ashlar_tests::e2e::{
    Cluster, ClusterSpec, Export, Helper, NbdClient, binary, exposition, have, run, run_ok,
    skipped, wait_until,
};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

const PATIENCE: Duration = Duration::from_secs(90);

fn cluster(members: u32, daemons: u32) -> Cluster {
    Cluster::up(ClusterSpec {
        members,
        daemons,
        disk_size: "256MiB",
        ..ClusterSpec::default()
    })
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

/// Starts a storage daemon on ports of its own choice. It logs to the scratch file `log`.
fn daemon(cluster: &Cluster, name: &str, data: &Path, disk: &str, log: &str) -> Helper {
    let log = File::create(cluster.scratch(log)).unwrap();
    let mut command = cluster.command(&binary("storage-daemon"));
    command.args([
        "serve",
        "--metadata",
        &cluster.metadata(),
        "--node-name",
        name,
    ]);
    command.args(["--data-dir", text(data), "--disk", disk]);
    command.stdout(log.try_clone().unwrap()).stderr(log);
    Helper(command.spawn().unwrap())
}

fn log(cluster: &Cluster, name: &str) -> String {
    fs::read_to_string(cluster.scratch(name)).unwrap()
}

fn wait_log(cluster: &Cluster, name: &str, says: &str) {
    wait_until(says, PATIENCE, || {
        log(cluster, name).contains(says).then_some(())
    });
}

/// Formats a new disk file.
fn format(cluster: &Cluster, name: &str, more: &[&str]) -> PathBuf {
    let path = cluster.scratch(name);
    let mut arguments = vec![
        "format",
        "--size",
        "128MiB",
        "--log-size",
        "8MiB",
        text(&path),
    ];
    arguments.extend(more);
    run_ok(text(&binary("storage-daemon")), &arguments);
    path
}

/// Waits until the cluster has so many disks, all alive, and nothing is wrong.
fn wait_ok(cluster: &Cluster, disks: usize) {
    wait_until("health ok", PATIENCE, || {
        let status = cluster.json(&["cluster", "status"]);
        (status["health"] == "ok" && status["disks_alive"] == disks).then_some(())
    });
}

/// Waits until the cluster has this health and this condition; returns the condition.
fn wait_condition(cluster: &Cluster, health: &str, name: &str) -> Value {
    wait_until(name, PATIENCE, || {
        let status = cluster.json(&["cluster", "status"]);
        let mut conditions = status["conditions"].as_array()?.iter();
        let found = conditions.find(|condition| condition["name"] == name)?;
        (status["health"] == health).then(|| found.clone())
    })
}

#[test]
fn status_dashboard_and_metrics_agree_on_a_dead_member() {
    let cluster = cluster(3, 1);
    wait_ok(&cluster, 1);
    let follower = cluster.leader() % 3 + 1;
    let name = "AshlarMetadataMemberDown";
    cluster.ok(&["dev", "kill", &format!("metadata-{follower}")]);
    let condition = wait_condition(&cluster, "degraded", name);
    let subject = condition["subjects"][0].as_str().unwrap();
    assert!(
        subject.starts_with(&format!("member {follower} at ")),
        "{subject}"
    );
    // A busy machine may elect another leader, which needs time to notice the member again.
    wait_until("the same in text, dashboard and metrics", PATIENCE, || {
        let shown = cluster.ok(&["cluster", "status"]);
        let overview = cluster.json(&["dashboard", "--print", "overview"]);
        let scrape = exposition::scrape(&cluster, &format!("metadata-{}", cluster.leader()));
        let agree = shown.contains(subject)
            && shown.contains("remove-member")
            && overview["health"] == "degraded"
            && scrape.value("ashlar_metadata_health", &[("health", "degraded")]) == Some(1.0)
            && scrape.value("ashlar_metadata_conditions", &[("condition", name)]) == Some(1.0);
        agree.then_some(())
    });
    cluster.ok(&["dev", "start", &format!("metadata-{follower}")]);
    wait_ok(&cluster, 1);
}

#[test]
fn missing_zones_and_replica_slots_are_reported_until_they_are_fixed() {
    let cluster = cluster(1, 1);
    let disk = format(&cluster, "small.img", &["--replicas", "1"]);
    let _daemon = daemon(
        &cluster,
        "small",
        &cluster.scratch("small"),
        text(&disk),
        "log",
    );
    wait_ok(&cluster, 2);
    cluster.ok(&[
        "pool",
        "create",
        "p",
        "--replicas",
        "2",
        "--failure-domain",
        "zone",
    ]);
    let zones = wait_condition(&cluster, "degraded", "AshlarPoolZonesMissing");
    assert_eq!(zones["count"], 2);
    cluster.ok(&["pool", "update", "p", "--failure-domain", "node"]);
    wait_ok(&cluster, 2);

    for name in ["first", "second"] {
        cluster.ok(&[
            "volume",
            "create",
            name,
            "--size",
            "1MiB",
            "--min-replicas",
            "2",
        ]);
    }
    Export::start(&cluster, "first").stop();
    let slots = wait_condition(&cluster, "impaired", "AshlarVolumeNoReplicaSlots");
    assert_eq!(slots["subjects"], serde_json::json!(["second"]));
    cluster.ok(&["volume", "delete", "first", "--yes"]);
    wait_ok(&cluster, 2);
}

#[test]
fn a_cloned_node_stays_out_until_it_is_reset_and_a_restarted_one_gets_in() {
    let cluster = cluster(3, 1);
    wait_ok(&cluster, 1);
    let served = || cluster.json(&["disk", "list"])[0].clone();
    let disk = served()["path"].as_str().unwrap().to_owned();
    let (data, cloned_data) = (cluster.dir().join("daemon-1"), cluster.scratch("clone"));
    let cloned_disk = cluster.scratch("clone.img");
    cluster.ok(&["dev", "kill", "daemon-1"]);
    run_ok("cp", &["-a", "--sparse=always", &disk, text(&cloned_disk)]);
    run_ok("cp", &["-a", text(&data), text(&cloned_data)]);
    let file = cloned_data.join("node.json");
    let copied = fs::read_to_string(&file).unwrap();
    fs::write(&file, copied.replace(&disk, text(&cloned_disk))).unwrap();

    // The original comes back at another address.
    let original = daemon(&cluster, "node-1", &data, &disk, "original.log");
    wait_log(&cluster, "original.log", "registered a disk");
    wait_ok(&cluster, 1);
    let before = served();

    // The clone starts while the leader changes.
    let leader = format!("metadata-{}", cluster.leader());
    cluster.ok(&["dev", "kill", &leader]);
    let start_clone = |log| daemon(&cluster, "node-1", &cloned_data, text(&cloned_disk), log);
    let clone = start_clone("clone.log");
    wait_log(&cluster, "clone.log", "storage-daemon format --force");
    assert!(!log(&cluster, "clone.log").contains("registered"));
    assert_eq!(served()["data_address"], before["data_address"]);
    cluster.ok(&["dev", "start", &leader]);
    wait_ok(&cluster, 1);

    // A restart of the clone does not get the identity, even while the original is down.
    drop((original, clone));
    let clone = start_clone("again.log");
    wait_log(&cluster, "again.log", "storage-daemon format --force");
    wait_condition(&cluster, "degraded", "AshlarNodeSilent");
    assert!(!log(&cluster, "again.log").contains("serving a disk"));
    assert_eq!(served()["path"], before["path"]);

    // Without the marker it gets the node. Its outdated copy of the disk is not trusted.
    fs::remove_file(cloned_data.join("duplicate-identity")).unwrap();
    wait_log(&cluster, "again.log", "registered a disk");
    assert_eq!(served()["path"], text(&cloned_disk));
    assert!(log(&cluster, "again.log").contains("new_incarnation=true"));

    // The reset that the log describes makes it a new node.
    drop(clone);
    fs::remove_dir_all(&cloned_data).unwrap();
    format(&cluster, "clone.img", &["--force"]);
    let disk = text(&cloned_disk);
    let _reset = daemon(&cluster, "node-2", &cloned_data, disk, "reset.log");
    wait_log(&cluster, "reset.log", "registered a disk");
    assert_eq!(cluster.json(&["cluster", "status"])["nodes"], 2);
}

#[test]
fn a_disk_that_was_opened_without_metadata_is_distrusted_only_if_it_was_outdated() {
    let cluster = cluster(1, 1);
    wait_ok(&cluster, 1);
    let served = || cluster.json(&["disk", "list"])[0].clone();
    let disk = served()["path"].as_str().unwrap().to_owned();
    let data = cluster.dir().join("daemon-1");
    let node_file = data.join("node.json");
    let copy = |from: &str, to: &str| run_ok("cp", &["--sparse=always", from, to]);
    let start = |log: &str, until| {
        let daemon = daemon(&cluster, "node-1", &data, &disk, log);
        wait_log(&cluster, log, until);
        daemon
    };
    cluster.ok(&["dev", "kill", "daemon-1"]);
    drop(start("first.log", "registered a disk"));

    for (is_outdated, restarts) in [(false, false), (false, true), (true, false), (true, true)] {
        let case = format!("outdated-{is_outdated}-restarts-{restarts}");
        if is_outdated {
            // The machine is restored from an image that lacks its last run.
            let (image, old_file) = (cluster.scratch("old.img"), fs::read(&node_file).unwrap());
            copy(&disk, text(&image));
            drop(start(&format!("{case}-lost.log"), "registered a disk"));
            copy(text(&image), &disk);
            fs::write(&node_file, old_file).unwrap();
        }
        cluster.ok(&["dev", "kill", "metadata-1"]);
        let mut name = format!("{case}.log");
        let mut running = Some(start(&name, "serving a disk"));
        assert!(log(&cluster, &name).contains("new_incarnation=false"));
        if restarts {
            running = None;
        }
        cluster.ok(&["dev", "start", "metadata-1"]);
        if running.is_none() {
            name = format!("{case}-again.log");
            running = Some(start(&name, "serving a disk"));
        }
        wait_log(&cluster, &name, "registered a disk");
        let said = log(&cluster, &name);
        assert_eq!(said.contains("new_incarnation=true"), is_outdated, "{said}");
        drop(running);
    }
}

/// A loop device over FUSE over an NBD server. It hangs while that server is stopped.
struct StoppableDevice {
    device: String,
    mount: PathBuf,
    server: Helper,
    _fuse: Helper,
}

impl StoppableDevice {
    fn over(cluster: &Cluster, file: &Path) -> Self {
        let (socket, mount) = (cluster.scratch("nbd.sock"), cluster.scratch("fuse"));
        let spawn = |program: &str, arguments: &[&str], makes: &Path| {
            let helper = Helper(Command::new(program).args(arguments).spawn().unwrap());
            wait_until(program, PATIENCE, || makes.exists().then_some(()));
            helper
        };
        let server = spawn(
            "qemu-nbd",
            &["-f", "raw", "-k", text(&socket), text(file)],
            &socket,
        );
        fs::create_dir(&mount).unwrap();
        let exported = mount.join("disk");
        let fuse = spawn(
            "nbdfuse",
            &[text(&exported), "--unix", text(&socket)],
            &exported,
        );
        let device = run_ok(
            "losetup",
            &["--find", "--show", "--direct-io=on", text(&exported)],
        );
        Self {
            device: device.trim().to_owned(),
            mount,
            server,
            _fuse: fuse,
        }
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.server.0), signal).unwrap();
    }
}

impl Drop for StoppableDevice {
    fn drop(&mut self) {
        self.signal(Signal::CONT);
        run("losetup", &["--detach", &self.device]);
        run("umount", &["--lazy", text(&self.mount)]);
    }
}

#[test]
fn a_hung_disk_gets_no_replicas_until_it_recovers() {
    if !have(&["qemu-nbd", "nbdfuse", "losetup"]) {
        return;
    }
    let is_usable = |path| File::options().write(true).open(path).is_ok();
    if !["/dev/fuse", "/dev/loop-control"]
        .into_iter()
        .all(is_usable)
    {
        return skipped("needs root, FUSE and loop devices");
    }
    let cluster = cluster(1, 1);
    let data = cluster.scratch("odd");
    // Declared first and dropped last: a daemon cannot be reaped while its disk hangs.
    let _daemon;
    let disk = StoppableDevice::over(&cluster, &format(&cluster, "odd.img", &[]));
    _daemon = daemon(&cluster, "odd", &data, &disk.device, "log");
    wait_ok(&cluster, 2);
    cluster.volume("before", "1MiB", 2);

    disk.signal(Signal::STOP);
    let down = wait_condition(&cluster, "degraded", "AshlarDiskDown");
    assert_eq!(
        down["subjects"][0],
        format!("{} of odd (hung)", disk.device)
    );
    let create = [
        "volume",
        "create",
        "after",
        "--size",
        "1MiB",
        "--replicas",
        "2",
        "--min-replicas",
        "2",
    ];
    let refused = String::from_utf8(cluster.ashlar(&create).stderr).unwrap();
    assert!(refused.contains("the pool has 1"), "{refused}");

    disk.signal(Signal::CONT);
    wait_ok(&cluster, 2);
    cluster.ok(&create);
}

#[test]
fn a_clone_that_was_never_attached_is_flattened() {
    let cluster = cluster(1, 3);
    cluster.volume("v", "4MiB", 3);
    let connect = |export: &Export, name| NbdClient::connect_unix(export.socket(), name).unwrap();
    let export = Export::start(&cluster, "v");
    connect(&export, "v")
        .write_with(0, &[7; 4096], true)
        .unwrap();
    export.stop();
    cluster.ok(&["snapshot", "create", "v", "--name", "s"]);
    cluster.ok(&["volume", "create", "c", "--from-snapshot", "s"]);
    let mut flatten = cluster.command(&binary("ashlar"));
    flatten.args([
        "--dir",
        text(&cluster.dir()),
        "volume",
        "flatten",
        "c",
        "--wait",
    ]);
    let mut flatten = Helper(flatten.spawn().unwrap());
    let ended = wait_until("the flatten", PATIENCE, || flatten.0.try_wait().unwrap());
    assert!(ended.success());
    let export = Export::start(&cluster, "c");
    assert_eq!(connect(&export, "c").read(0, 4096).unwrap(), [7; 4096]);
}
