//! Installed programs, run outside the checkout: from the package, `make install` and `cargo install`.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use ashlar_tests::e2e::{
    Cluster, ClusterSpec, Helper, NbdClient, binary, have, run_ok, wait_until,
};
use serde_json::Value;

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
const PROGRAMS: [&str; 5] = [
    "ashlar",
    "ashlar-metadata-raft",
    "ashlar-nbd-client",
    "ashlar-storage-daemon",
    "kubectl-ashlar",
];

#[track_caller]
fn succeed(command: &mut Command) -> String {
    let output = command.output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{command:?}: {stderr}");
    String::from_utf8(output.stdout).unwrap()
}

fn built() -> PathBuf {
    binary("ashlar").with_file_name("")
}

/// Checks that the programs in `bin` alone start a cluster and serve a volume.
fn assert_serves_a_volume(bin: &Path) {
    let mut names: Vec<_> = bin
        .read_dir()
        .unwrap()
        .map(|e| e.unwrap().file_name())
        .collect();
    names.sort();
    assert_eq!(names, PROGRAMS);

    // The harness reserves the ports and cleans up. The disks are created anew.
    let cluster = Cluster::up(ClusterSpec {
        members: 1,
        daemons: 1,
        ..ClusterSpec::default()
    });
    let port = cluster.json(&["dev", "status"])["spec"]["base_port"].to_string();
    cluster.ok(&["dev", "down", "--purge"]);
    let installed = |name: &str, line: &str| {
        let mut command = cluster.command(&bin.join(name));
        command
            .current_dir(cluster.scratch(""))
            .args(line.split(' '));
        command.env("ASHLAR_DEV_DIR", cluster.dir());
        command
    };
    let ashlar = |line: &str| succeed(&mut installed("ashlar", line));
    let up = ashlar(&format!(
        "dev up --members 1 --daemons 1 --disk-size 256Mi --base-port {port}"
    ));
    assert!(up.contains("ashlar-nbd-client serve"), "{up}");
    ashlar("pool create main --replicas 1");
    ashlar("volume create data --size 16Mi");
    let serve = format!(
        "serve --volume data --socket data.sock --metadata {}",
        cluster.metadata()
    );
    let _export = Helper(installed("ashlar-nbd-client", &serve).spawn().unwrap());
    let mut client = wait_until("the export", Duration::from_secs(90), || {
        NbdClient::connect_unix(&cluster.scratch("data.sock"), "data").ok()
    });
    client.write(4096, &[7; 4096]).unwrap();
    assert_eq!(client.read(4096, 4096).unwrap(), [7; 4096]);
}

#[test]
fn the_debian_package_serves_a_volume() {
    if !have(&["dpkg-deb", "dpkg-shlibdeps"]) {
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    let mut build = Command::new(format!("{ROOT}/packaging/deb.sh"));
    build.env("DPKG_DEB_COMPRESSOR_TYPE", "none");
    let package = succeed(build.arg(built()).arg(root));
    let package = package.trim();
    assert!(run_ok("dpkg-deb", &["--field", package, "Depends"]).contains("libc6"));
    run_ok("dpkg-deb", &["--extract", package, root.to_str().unwrap()]);
    let unit = root.join("usr/lib/systemd/system/ashlar-storage.service");
    let unit = fs::read_to_string(unit).unwrap();
    assert!(unit.contains("ExecStart=/usr/bin/ashlar-storage-daemon serve"));
    assert_serves_a_volume(&root.join("usr/bin"));
}

#[test]
fn make_install_adds_a_manual_and_uninstall_removes_everything() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    let make = |goal: &str| {
        let mut command = Command::new("make");
        command
            .args(["-C", ROOT, goal, "PREFIX=/opt"])
            .env("DESTDIR", root);
        succeed(command.arg(format!("BIN={}", built().display())));
    };
    make("install");
    for (page, option) in [
        ("ashlar-volume-create", "replicas"),
        ("ashlar-storage-daemon-serve", "metadata"),
        ("ashlar-nbd-client-node", "standby"),
        ("ashlar-metadata-raft", "bootstrap"),
    ] {
        let text = fs::read_to_string(root.join(format!("opt/share/man/man1/{page}.1"))).unwrap();
        assert!(text.contains(&format!(r"\-\-{option}")), "{text}");
    }
    let complete = r#"source "$0"; COMP_WORDS=(ashlar volume fla); COMP_CWORD=2
        _ashlar ashlar fla volume; echo "${COMPREPLY[@]}""#;
    let script = root.join("opt/share/bash-completion/completions/ashlar");
    let completed = run_ok("bash", &["-c", complete, script.to_str().unwrap()]);
    assert_eq!(completed, "flatten\n");
    make("uninstall");
    assert_eq!(run_ok("find", &[root.to_str().unwrap(), "-type", "f"]), "");
}

/// Installs the last commit, without optimization.
#[test]
fn cargo_install_from_git_serves_a_volume() {
    let directory = tempfile::tempdir().unwrap();
    let root = Path::new(ROOT).canonicalize().unwrap();
    let mut command = Command::new(env!("CARGO"));
    command.args("install --locked --debug --features daemons ashlar-cli --git".split(' '));
    command.arg(format!("file://{}", root.display()));
    command.arg("--root").arg(directory.path());
    command
        .arg("--target-dir")
        .arg(directory.path().join("target"));
    command.env("RUSTC_WRAPPER", root.join(".ci/unoptimized-rustc.sh"));
    succeed(
        command
            .env("CARGO_PROFILE_DEV_DEBUG", "0")
            .current_dir(&directory),
    );
    assert_serves_a_volume(&directory.path().join("bin"));
}

#[test]
fn doctor_tells_usable_disks_from_others() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name).display().to_string();
    fs::write(path("blank"), vec![0; 1 << 20]).unwrap();
    fs::write(path("foreign"), vec![1; 1 << 20]).unwrap();
    let mut format = Command::new(binary("storage-daemon"));
    succeed(format.args(["format", &path("ours"), "--size", "64Mi"]));
    for (disk, result, detail) in [
        ("blank", "ok", "; blank"),
        ("ours", "ok", "; Ashlar disk"),
        ("foreign", "failed", "holds other data"),
        ("missing", "failed", "no such file"),
    ] {
        let mut doctor = Command::new(binary("ashlar"));
        let output = doctor
            .args(["doctor", "-o", "json", "--disk", &path(disk)])
            .output()
            .unwrap();
        let checks: Vec<Value> = serde_json::from_slice(&output.stdout).unwrap();
        let ring = checks.iter().find(|check| check["check"] == "io_uring");
        assert_ne!(ring.unwrap()["result"], "failed");
        let check = checks.last().unwrap();
        assert_eq!(check["result"], result, "{check}");
        assert!(
            check["detail"].as_str().unwrap().contains(detail),
            "{check}"
        );
        assert_eq!(output.status.success(), result == "ok", "{checks:?}");
    }
}
