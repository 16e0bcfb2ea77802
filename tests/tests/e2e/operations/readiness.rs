//! Disk discovery, readiness probes and upgrade checks of the chart.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::fs::{self, File};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::{FileExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::{Duration, Instant};

use ashlar_tests::e2e::uml::{Kernel, Network};
use ashlar_tests::e2e::{
    AttachNode, Cluster, ClusterSpec, Export, Helper, NbdClient, binary, free_address, have, run,
    run_ok, skipped, wait_until,
};
use rustix::process::{Pid, Signal, kill_process};

const LIMIT: Duration = Duration::from_secs(90);
/// Longer than a daemon takes to settle, so a gate that fails open would open within it.
const HOLD: Duration = Duration::from_secs(5);

fn text(output: &Output) -> String {
    String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned()
}

/// Runs a probe; the error is what it printed.
fn probe(command: &mut Command) -> Result<(), String> {
    let output = command.output().unwrap();
    output.status.success().then_some(()).ok_or(text(&output))
}

fn small_cluster(members: u32, daemons: u32, tls: bool) -> Cluster {
    Cluster::up(ClusterSpec {
        members,
        daemons,
        disk_size: "256MiB",
        tls,
        ..ClusterSpec::default()
    })
}

fn terminate(process: &mut Helper) {
    kill_process(Pid::from_child(&process.0), Signal::TERM).unwrap();
    let status = wait_until("the process exits", LIMIT, || process.0.try_wait().unwrap());
    assert!(status.success(), "{status}");
}

/// A loop device with partitions enabled, detached when dropped.
struct LoopDevice(String);

impl Drop for LoopDevice {
    fn drop(&mut self) {
        run("losetup", &["--detach", &self.0]);
    }
}

#[test]
fn discovery_does_not_format_a_blank_partition_of_the_system_disk() {
    if !have(&["losetup", "addpart"]) {
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let at = |name: &str| directory.path().join(name).to_str().unwrap().to_owned();
    for name in ["system.img", "nvme-data"] {
        File::create(at(name)).unwrap().set_len(130 << 20).unwrap();
    }
    let image = File::options().write(true).open(at("system.img")).unwrap();
    image.write_all_at(b"boot loader", 0).unwrap();
    let attached = run(
        "losetup",
        &["--find", "--show", "--partscan", &at("system.img")],
    );
    if !attached.status.success() {
        return skipped("no loop device can be attached");
    }
    let system = LoopDevice(
        String::from_utf8(attached.stdout)
            .unwrap()
            .trim()
            .to_owned(),
    );
    run_ok("addpart", &[system.0.as_str(), "1", "2048", "262144"]);
    let partition = format!("{}p1", system.0);
    if !Path::new(&partition).exists() {
        return skipped("/dev does not show new partitions");
    }
    symlink(&system.0, at("nvme-system")).unwrap();
    symlink(&partition, at("nvme-system-part1")).unwrap();
    let discover = |disk: &str, exclude: &str| {
        let mut command = Command::new(binary("storage-daemon"));
        command.args(["discover", "--disk", &at(disk), "--exclude", &at(exclude)]);
        command.args(["--data-dir", &at("data"), "--disk-list", &at("list")]);
        probe(command.args(["--skipped-log", &at("skipped")])).unwrap();
        fs::read_to_string(at("list")).unwrap()
    };
    let is_formatted = || {
        let mut start = vec![0; 1 << 20];
        let device = File::open(&partition).unwrap();
        device.read_exact_at(&mut start, 0).unwrap();
        start.iter().any(|&byte| byte != 0)
    };

    assert_eq!(discover("nvme-*", "nvme-system").trim(), at("nvme-data"));
    assert_eq!(discover("nvme-*", "none").trim(), at("nvme-data"));
    assert!(
        fs::read_to_string(at("skipped"))
            .unwrap()
            .contains(&partition)
    );
    assert_eq!(discover("nvme-system-part1", "nvme-system"), "");
    assert!(!is_formatted());
    assert_eq!(discover("nvme-system-part1", "none").trim(), partition);
    assert!(is_formatted());
}

#[test]
fn a_node_without_disks_gets_an_empty_list() {
    let directory = tempfile::tempdir().unwrap();
    let mut command = Command::new(binary("storage-daemon"));
    command.args(["discover", "--data-dir=data", "--disk-list=list"]);
    probe(command.current_dir(&directory)).unwrap();
    assert_eq!(fs::read(directory.path().join("list")).unwrap(), b"");
}

/// The storage daemon of `node-1`, run with the flags and the certificate role that the chart uses.
struct StoragePod<'a> {
    cluster: &'a Cluster,
    _daemon: Helper,
}

impl<'a> StoragePod<'a> {
    fn disk(cluster: &Cluster) -> PathBuf {
        cluster.dir().join("disks/daemon-1-disk-1.img")
    }

    /// Unless `arguments` set a wait, whatever keeps this pod unready does so without a time limit.
    fn start(cluster: &'a Cluster, arguments: &[&str]) -> Self {
        let storage_daemon = |subcommand| {
            let mut command = cluster.command(&binary("storage-daemon"));
            command
                .arg(subcommand)
                .env("ASHLAR_TLS_DIR", cluster.tls_dir("daemon-1"));
            command
                .arg("--data-dir")
                .arg(cluster.dir().join("daemon-1"));
            command.arg("--disk-list").arg(cluster.scratch("list"));
            command
        };
        probe(
            storage_daemon("discover")
                .arg("--disk")
                .arg(Self::disk(cluster)),
        )
        .unwrap();
        let mut serve = storage_daemon("serve");
        serve.args(["--metadata", &cluster.metadata(), "--node-name=node-1"]);
        serve.env("ASHLAR_RESYNC_WAIT", "0");
        serve
            .arg("--ready-socket")
            .arg(cluster.scratch("ready.sock"));
        let _daemon = Helper(serve.args(arguments).spawn().unwrap());
        Self { cluster, _daemon }
    }

    fn ready(&self) -> Result<(), String> {
        let mut command = Command::new(binary("storage-daemon"));
        probe(
            command
                .args(["ready", "--socket"])
                .arg(self.cluster.scratch("ready.sock")),
        )
    }

    /// Waits for the probe to fail with `reason`, and checks that it keeps failing.
    fn assert_unready(&self, reason: &str) {
        wait_until(reason, LIMIT, || {
            self.ready().unwrap_err().contains(reason).then_some(())
        });
        let began = Instant::now();
        wait_until("the probe keeps failing", LIMIT, || {
            self.ready().unwrap_err();
            (began.elapsed() > HOLD).then_some(())
        });
    }

    fn wait_ready(&self) {
        wait_until("the daemon is ready", LIMIT, || self.ready().ok());
    }
}

#[test]
fn a_live_node_with_a_locked_disk_is_not_ready() {
    let cluster = small_cluster(1, 1, true);
    cluster.ok(&["dev", "kill", "daemon-1"]);
    let lock = File::open(StoragePod::disk(&cluster)).unwrap();
    lock.lock().unwrap();
    let pod = StoragePod::start(&cluster, &["--zone=east"]);
    pod.assert_unready("being opened");
    drop(lock);
    pod.wait_ready();
    let nodes = cluster.json(&["node", "list"]);
    assert_eq!(nodes[0]["labels"]["topology.kubernetes.io/zone"], "east");

    // The socket that a killed daemon leaves behind does not pass for a ready one.
    drop(pod);
    let mut command = Command::new(binary("storage-daemon"));
    let dead = probe(
        command
            .args(["ready", "--socket"])
            .arg(cluster.scratch("ready.sock")),
    );
    assert!(dead.unwrap_err().contains("no response"));
}

#[test]
fn a_live_node_with_a_rebuilding_replica_is_not_ready() {
    let cluster = small_cluster(1, 3, true);
    cluster.volume("v", "64MiB", 3);
    let export = Export::start(&cluster, "v");
    let mut client = NbdClient::connect_unix(export.socket(), "v").unwrap();
    cluster.ok(&["dev", "kill", "daemon-1"]);
    for mib in 0..32 {
        client.write(mib << 20, &vec![7; 1 << 20]).unwrap();
    }
    client.flush().unwrap();

    // At this bandwidth the rebuild takes longer than the test.
    let pod = StoragePod::start(&cluster, &["--rebuild-bandwidth=64KiB", "--zone="]);
    pod.assert_unready("a replica of volume v is rebuilding");
    drop(pod);
    let pod = StoragePod::start(&cluster, &[]);
    pod.wait_ready();
    assert!(
        cluster
            .replica_states("v")
            .iter()
            .all(|state| state == "in-sync")
    );

    // Readiness is latched, or an outage would let Kubernetes replace all pods at once.
    cluster.ok(&["dev", "kill", "metadata-1"]);
    pod.ready().unwrap();
}

#[test]
fn a_node_is_ready_once_its_volumes_have_reconciled_after_a_power_loss() {
    let cluster = small_cluster(1, 1, true);
    cluster.volume("open", "64MiB", 1);
    cluster.volume("closed", "64MiB", 1);
    let open = Export::start(&cluster, "open");
    let mut client = NbdClient::connect_unix(open.socket(), "open").unwrap();
    client.write(0, &[7; 4096]).unwrap();
    assert!(Export::start(&cluster, "closed").stop().success());
    let disk = || cluster.json(&["disk", "list"])[0].clone();
    let before = disk();

    cluster.ok(&["dev", "kill", "daemon-1"]);
    // Another note of a disk failure counts as another boot.
    let note = format!("daemon-1/failed-{}", before["id"].as_str().unwrap());
    fs::write(cluster.dir().join(note), [1; 16]).unwrap();
    let pod = StoragePod::start(&cluster, &["--resync-wait=3600"]);
    let _reopened = Export::start(&cluster, "closed");
    pod.wait_ready();
    assert_ne!(disk()["incarnation"], before["incarnation"]);
}

#[test]
fn preflight_refuses_what_would_harm_the_cluster() {
    let cluster = small_cluster(3, 3, false);
    let preflight = |arguments: &str, environment: &[(&str, &str)]| {
        let mut command = cluster.command(&binary("ashlar"));
        command.env("ASHLAR_METADATA", cluster.metadata());
        command.envs(environment.iter().copied());
        command
            .args(["cluster", "preflight"])
            .args(arguments.split(' '));
        let output = command.output().unwrap();
        (output.status.code().unwrap(), text(&output))
    };
    let expect = |arguments: &str, environment: &[(&str, &str)], code: i32, words: &str| {
        let (actual, said) = preflight(arguments, environment);
        assert!(
            actual == code && said.contains(words),
            "{arguments}: {actual}, {said}"
        );
    };
    for replicas in ["3", "2"] {
        cluster.ok(&[
            "pool",
            "create",
            "default",
            "--if-not-exists",
            "--replicas",
            replicas,
        ]);
    }
    assert_eq!(cluster.json(&["pool", "show", "default"])["replicas"], 3);
    expect("uninstall", &[], 0, "no volumes");
    cluster.volume("v", "16MiB", 3);
    expect("uninstall", &[], 4, "1 volumes exist");
    expect("uninstall --force", &[], 0, "--force");
    expect("upgrade --members=3", &[], 0, "in sync");

    let older = [("ASHLAR_SPEAK_LEVEL", "1")];
    wait_until("the feature level rises", LIMIT, || {
        (preflight("rollback", &older).0 != 0).then_some(())
    });
    for operation in ["upgrade", "upgrade --force", "rollback"] {
        expect(operation, &older, 4, "feature level");
        expect(&format!("{operation} --members=1"), &[], 4, "has 3 members");
    }

    // The volume is detached, so its replica stays marked in sync.
    cluster.ok(&["dev", "kill", "daemon-1"]);
    wait_until("the upgrade is refused", LIMIT, || {
        (preflight("upgrade", &[]).0 != 0).then_some(())
    });
    expect("upgrade", &[], 5, "1 volumes are degraded");
    expect("upgrade --force", &[], 0, "not checked");
    expect("rollback", &[], 0, "not checked");

    let missing = cluster.scratch("no-certificate");
    let no_certificate = [("ASHLAR_TLS_DIR", missing.to_str().unwrap())];
    expect("upgrade", &no_certificate, 2, "no-certificate");
    expect("upgrade --force", &no_certificate, 0, "unreachable");

    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = silent.local_addr().unwrap().to_string();
    let unreachable = [("ASHLAR_METADATA", address.as_str())];
    expect("upgrade --timeout=1", &unreachable, 5, "");
    expect("uninstall --timeout=1", &unreachable, 5, "");
    expect("rollback --timeout=1", &unreachable, 0, "unreachable");
}

#[test]
fn a_client_stands_by_after_a_handover_and_serves_again_when_its_successor_exits() {
    let cluster = small_cluster(1, 1, false);
    let metrics = [free_address(), free_address()];
    let nbd_client = |subcommand, pod: &str| {
        let mut command = cluster.command(&binary("nbd-client"));
        command
            .arg(subcommand)
            .arg("--status-file")
            .arg(cluster.scratch(pod));
        command.arg("--socket").arg(cluster.scratch("nbd.sock"));
        command
    };
    let start = |pod| {
        let mut command = nbd_client("node", pod);
        command.args([
            "--standby",
            "--node=node-1",
            "--metadata",
            &cluster.metadata(),
        ]);
        command.args(["--metrics", &metrics[0], "--metrics-fallback", &metrics[1]]);
        Helper(
            command
                .arg("--state-dir")
                .arg(cluster.scratch("state"))
                .spawn()
                .unwrap(),
        )
    };
    let ready = |pod| probe(nbd_client("ready", pod).arg("--volumes"));
    let wait_ready = |pod, standby: bool| {
        wait_until(
            &format!("{pod} is ready, standby: {standby}"),
            LIMIT,
            || {
                let status = fs::read(cluster.scratch(pod)).ok()?;
                let status: serde_json::Value = serde_json::from_slice(&status).ok()?;
                (status["standby"] == standby && ready(pod).is_ok()).then_some(())
            },
        );
    };
    // A failure ends the process, so that kubelet restarts it; only a handover leads to standby.
    fs::write(cluster.scratch("state"), "not a directory").unwrap();
    let mut failed = start("failed");
    let status = wait_until("the client exits", LIMIT, || failed.0.try_wait().unwrap());
    assert!(!status.success());
    fs::remove_file(cluster.scratch("state")).unwrap();

    let mut old = start("old");
    wait_ready("old", false);

    // Without metadata the successor takes nothing over, although the shared socket responds.
    cluster.ok(&["dev", "pause", "metadata-1"]);
    let mut new = start("new");
    wait_until("the successor is not ready", LIMIT, || {
        ready("new")
            .unwrap_err()
            .contains("another process")
            .then_some(())
    });
    cluster.ok(&["dev", "resume", "metadata-1"]);
    wait_ready("new", false);
    wait_ready("old", true);
    TcpStream::connect(&metrics[1]).unwrap();
    let began = Instant::now();
    wait_until("the predecessor stays in standby", LIMIT, || {
        ready("new").unwrap();
        (began.elapsed() > Duration::from_secs(3)).then_some(())
    });

    terminate(&mut new);
    assert!(ready("new").unwrap_err().contains("not running"));
    wait_ready("old", false);
    let _third = start("third");
    wait_ready("old", true);
    terminate(&mut old);
    wait_ready("third", false);
}

#[test]
fn a_client_in_standby_takes_a_kernel_device_back_from_a_killed_successor() {
    if !Kernel::selected().is_installed() {
        return;
    }
    let network = Network::new(1);
    let cluster = Cluster::up(network.cluster());
    cluster.volume("data", "64MiB", 3);
    let mut node = AttachNode::boot(&network, &cluster, 1, "node-1");
    node.restart_service_with("--standby --status-file /run/old");
    node.json("attach data");
    let wait_ready = |node: &mut AttachNode, pod: &str, standby: bool| {
        let probe = format!(
            "grep -q 'standby.:{standby}' /run/{pod} && \
             /share/nbd-client ready --status-file /run/{pod} --volumes"
        );
        wait_until(&probe, LIMIT, || (node.run(&probe).0 == 0).then_some(()));
    };
    let write = |mib: u32| {
        format!("dd if=/run/data of=/dev/nbd0 bs=1M skip={mib} seek={mib} count=1 oflag=direct")
    };
    node.ok("head -c 3M /dev/urandom >/run/data");
    node.ok(&write(0));

    node.start_service_with("--standby --status-file /run/new");
    wait_ready(&mut node, "new", false);
    wait_ready(&mut node, "old", true);
    node.ok(&write(1));

    node.ok("kill -9 $(cat /share/nbd.pid)");
    node.ok(&write(2));
    wait_ready(&mut node, "old", false);
    node.ok("dd if=/dev/nbd0 bs=1M count=3 iflag=direct | cmp - /run/data");
    node.json("detach data");
}

#[test]
fn the_first_member_of_a_grown_cluster_returns_without_data_only_under_a_new_id() {
    let directory = tempfile::tempdir().unwrap();
    let addresses = [(); 3].map(|()| free_address());
    let peers = addresses.join(",");
    let data = |id: usize| directory.path().join(format!("raft{id}"));
    let member = |id: usize| {
        let mut command = Command::new(binary("metadata-raft"));
        command.args([
            "--insecure",
            "--id",
            &id.to_string(),
            "--listen",
            &addresses[id - 1],
        ]);
        command.args([
            "--bootstrap",
            &format!("1={}", addresses[0]),
            "--peers",
            &peers,
        ]);
        command.arg("--data").arg(data(id));
        command
    };
    let ashlar = |arguments: &[&str]| {
        let mut command = Command::new(binary("ashlar"));
        command.args(["--metadata", &peers, "--output=json"]);
        command.args(arguments).output().unwrap()
    };
    let wait_voters = |ids: &[u64]| {
        wait_until(&format!("members {ids:?} vote"), LIMIT, || {
            let status = ashlar(&["cluster", "status"]).stdout;
            let status: serde_json::Value = serde_json::from_slice(&status).ok()?;
            let members = status["members"].as_array()?;
            let votes = |id: &u64| members.iter().any(|m| m["id"] == *id && m["voter"] == true);
            ids.iter().all(votes).then_some(())
        });
    };
    let [first, second, third] = [1, 2, 3].map(|id| Helper(member(id).spawn().unwrap()));
    wait_voters(&[1, 2, 3]);
    let created = ashlar(&["--timeout=60", "pool", "create", "main", "--if-not-exists"]);
    assert!(created.status.success(), "{}", text(&created));

    drop(first);
    fs::remove_dir_all(data(1)).unwrap();
    let signal_others = |signal| {
        for other in [&second, &third] {
            kill_process(Pid::from_child(&other.0), signal).unwrap();
        }
    };
    signal_others(Signal::STOP);
    let log = directory.path().join("log");
    let mut lost = Helper(
        member(1)
            .stderr(File::create(&log).unwrap())
            .spawn()
            .unwrap(),
    );
    // Members that are unreachable for a moment are no permission to start.
    let began = Instant::now();
    wait_until("the member keeps waiting", LIMIT, || {
        assert!(!data(1).exists());
        (began.elapsed() > HOLD).then_some(())
    });
    signal_others(Signal::CONT);
    let status = wait_until("the member refuses to start", LIMIT, || {
        lost.0.try_wait().unwrap()
    });
    let said = fs::read_to_string(log).unwrap();
    assert!(
        !status.success() && said.contains("member 1 has no data"),
        "{said}"
    );

    let _sixth = Helper(
        member(1)
            .args(["--new-id=2=7", "--new-id=1=6"])
            .spawn()
            .unwrap(),
    );
    wait_voters(&[6]);
    assert!(directory.path().join("raft1-6").is_dir() && !data(1).exists());
}
