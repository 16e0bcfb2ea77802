//! Processes whose sandbox denies io_uring.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::fs::File;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use ashlar_platform::reactor::backend::VARIABLE;
use ashlar_tests::e2e::{Cluster, ClusterSpec, Export, NbdClient, binary, exposition, wait_until};
use serde_json::Value;

const DENY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/deny-syscalls.py");

/// A cluster whose only storage daemon is stopped.
fn cluster() -> Cluster {
    let cluster = Cluster::up(ClusterSpec {
        members: 1,
        daemons: 1,
        disk_size: "128MiB",
        ..ClusterSpec::default()
    });
    cluster.volume("v", "16MiB", 1);
    cluster.ok(&["dev", "kill", "daemon-1"]);
    cluster
}

fn sandboxed(cluster: &Cluster, denied: &str, program: &str) -> Command {
    let mut command = cluster.command(Path::new(DENY));
    command
        .arg(denied)
        .arg(binary(program))
        .env_remove(VARIABLE);
    command
}

fn dev_up(cluster: &Cluster, denied: &str) -> Command {
    let mut command = sandboxed(cluster, denied, "ashlar");
    command.arg("--dir").arg(cluster.dir()).args(["dev", "up"]);
    command
}

fn serves_without(denied: &str) {
    let cluster = cluster();
    assert!(dev_up(&cluster, denied).status().unwrap().success());
    let export = Export::start_by(&cluster, "v", sandboxed(&cluster, denied, "nbd-client"));
    let mut nbd = NbdClient::connect_unix(export.socket(), "v").unwrap();
    // Its ends go to the WAL, and its middle directly to the device.
    let data: Vec<u8> = (0..1_u32 << 20).flat_map(u32::to_le_bytes).collect();
    nbd.write(4096, &data).unwrap();
    nbd.flush().unwrap();
    assert!(nbd.read(4096, data.len()).unwrap() == data);

    let node = wait_until("the node reports epoll", Duration::from_secs(120), || {
        let node = cluster.json(&["node", "show", "node-1"]);
        let reason = node["io_backend_reason"].as_str()?;
        reason.contains("io_uring").then_some(node)
    });
    assert_eq!(node["io_backend"], "epoll");
    let metrics = exposition::scrape(&cluster, "daemon-1");
    assert_eq!(
        metrics.value("ashlar_io_backend_info", &[("backend", "epoll")]),
        Some(1.0)
    );

    // The machine's own back end reads what epoll wrote.
    cluster.ok(&["dev", "kill", "daemon-1"]);
    cluster.start_daemon("daemon-1");
    assert!(nbd.read(4096, data.len()).unwrap() == data);
}

#[test]
fn a_volume_is_served_without_io_uring() {
    serves_without("io_uring_setup");
}

#[test]
fn a_volume_is_served_without_io_uring_submission_and_aio() {
    serves_without("io_uring_enter,io_setup");
}

#[test]
fn doctor_warns_about_a_fallback_and_fails_on_an_unusable_choice() {
    for (choice, result, detail) in [
        ("auto", "warning", "using epoll: "),
        ("epoll", "ok", "using epoll: forced"),
        ("io-uring", "failed", "io_uring is forced"),
        ("kqueue", "failed", "use auto, io-uring or epoll"),
    ] {
        let mut doctor = Command::new(DENY);
        doctor.arg("io_uring_setup").arg(binary("ashlar"));
        doctor.args(["doctor", "-o", "json", "--disk", "missing"]);
        let output = doctor.env(VARIABLE, choice).output().unwrap();
        let checks: Vec<Value> = serde_json::from_slice(&output.stdout).unwrap();
        let check = checks.iter().find(|c| c["check"] == "io_uring").unwrap();
        assert_eq!(check["result"], result, "{check}");
        assert!(
            check["detail"].as_str().unwrap().contains(detail),
            "{check}"
        );
    }
}

#[test]
fn dev_up_names_the_cause_when_a_daemon_exits_or_cannot_serve() {
    let cluster = cluster();
    cluster.ok(&["dev", "down"]);
    let failure = |command: &mut Command| {
        let output = command.output().unwrap();
        assert!(!output.status.success());
        String::from_utf8(output.stderr).unwrap()
    };
    let error = failure(dev_up(&cluster, "io_uring_setup").env(VARIABLE, "io-uring"));
    assert!(error.contains("io_uring is forced"), "{error}");

    let disk = File::open(cluster.dir().join("disks/daemon-1-disk-1.img")).unwrap();
    disk.lock().unwrap();
    wait_until("the cause is named", Duration::from_secs(120), || {
        let error = failure(dev_up(&cluster, "io_uring_setup").arg("--ready-timeout=2"));
        error.contains("by another daemon").then_some(())
    });
}
