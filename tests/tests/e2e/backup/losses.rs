//! Scattered changes, and a repository that loses data, with one of three nodes gone.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use ashlar_platform::testing::skipped;
use ashlar_tests::e2e::{Cluster, ClusterSpec, Export, NbdClient, have, wait_until};
use serde_json::{Value, json};

use super::repositories::{files, image, noise};

const SIZE: usize = 8 << 20;
const LIMIT: Duration = Duration::from_secs(400);

fn url(cluster: &Cluster) -> String {
    format!("file://{}", cluster.scratch("repository").display())
}

#[track_caller]
fn backup(cluster: &Cluster, code: i32, line: &str) -> Value {
    let line = format!("-o json backup {line} --repository {}", url(cluster));
    let output = cluster.ashlar(&Vec::from_iter(line.split(' ')));
    assert_eq!(
        output.status.code(),
        Some(code),
        "{line}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    serde_json::from_slice(&output.stdout).unwrap_or_default()
}

fn write(cluster: &Cluster, writes: impl IntoIterator<Item = (usize, Vec<u8>)>) {
    let export = Export::start(cluster, "v");
    let mut client = NbdClient::connect_unix(export.socket(), "v").unwrap();
    writes
        .into_iter()
        .for_each(|(offset, data)| client.write(offset as u64, &data).unwrap());
    drop(client);
    assert!(export.stop().success());
}

fn largest_pack(cluster: &Cluster) -> PathBuf {
    files(&cluster.scratch("repository"))
        .into_iter()
        .filter(|file| {
            file.extension()
                .is_some_and(|e| e == "pack" || e == "patch")
        })
        .max_by_key(|file| file.metadata().unwrap().len())
        .unwrap()
}

/// Corrupts the last block of the largest pack.
pub(super) fn corrupt(cluster: &Cluster) {
    let path = largest_pack(cluster);
    let mut bytes = fs::read(&path).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    fs::write(path, bytes).unwrap();
}

#[test]
fn a_lost_pack_is_uploaded_again_and_a_corrupt_one_is_salvaged() {
    let c = Cluster::up(ClusterSpec::default());
    c.volume("v", "12MiB", 3);
    c.wait_feature_level();
    write(&c, [(0, noise(1, SIZE))]);
    c.ok(&["dev", "kill", "daemon-3"]);
    c.ok(&["dev", "kill", "metadata-3"]);
    backup(&c, 0, "create --volume v");
    write(
        &c,
        (0..20).map(|n| (n * 100 * 4096, noise(n as u64 + 2, 4096))),
    );
    let (second, mut expected) = (backup(&c, 0, "create --volume v"), image(&c, "v"));
    assert_eq!(second["read_bytes"], 20 * 4096);
    assert!(
        second["sent_bytes"].as_u64().unwrap() < 21 * 4096,
        "{second}"
    );

    fs::remove_file(largest_pack(&c)).unwrap();
    backup(&c, 1, "restore --latest v --into v --yes");
    backup(&c, 0, "create --volume v");
    backup(
        &c,
        0,
        &format!(
            "restore {} --volume repaired",
            second["id"].as_str().unwrap()
        ),
    );
    assert!(image(&c, "repaired") == expected);

    corrupt(&c);
    let lost = json!([{ "offset": SIZE - 4096, "length": 4096 }]);
    expected[SIZE - 4096..].fill(0);
    assert_eq!(
        backup(&c, 1, "restore --latest v --volume salvaged --salvage")["lost_ranges"],
        lost
    );
    assert!(image(&c, "salvaged") == expected);

    c.ok(&["dev", "down"]);
    let file = c.scratch("restored.img");
    let restore = format!("restore --latest v --file {}", file.display());
    backup(&c, 1, &restore);
    assert!(!file.exists());
    fs::write(&file, vec![0xee; expected.len() + 1]).unwrap();
    backup(&c, 4, &restore);
    assert_eq!(
        backup(&c, 1, &format!("{restore} --overwrite --salvage"))["lost_ranges"],
        lost
    );
    assert!(fs::read(&file).unwrap() == [expected, vec![0xee]].concat());
}

/// A loop device, which is detached when this is dropped.
struct LoopDevice(String);

impl Drop for LoopDevice {
    fn drop(&mut self) {
        let _ = Command::new("losetup").args(["--detach", &self.0]).status();
    }
}

#[test]
fn a_backup_restores_to_a_device_without_a_cluster() {
    if !have(&["losetup"]) || fs::File::open("/dev/loop-control").is_err() {
        return skipped("needs root and loop devices");
    }
    let c = Cluster::up(ClusterSpec {
        members: 1,
        daemons: 1,
        ..ClusterSpec::default()
    });
    c.volume("v", "8MiB", 1);
    write(&c, [(4096, noise(1, SIZE / 2))]);
    backup(&c, 0, "create --volume v");
    let expected = [image(&c, "v"), vec![0xee; 4096]].concat();
    c.ok(&["dev", "down"]);
    let file = c.scratch("device.img");
    fs::write(&file, vec![0xee; expected.len()]).unwrap();
    let mut attach = Command::new("losetup");
    let attached = attach.args(["--find", "--show"]).arg(&file).output();
    let device = LoopDevice(
        String::from_utf8(attached.unwrap().stdout)
            .unwrap()
            .trim()
            .to_owned(),
    );
    let restore = format!("restore --latest v --file {}", device.0);
    backup(&c, 4, &restore);
    backup(&c, 0, &format!("{restore} --overwrite"));
    assert!(fs::read(&file).unwrap() == expected);
}

#[test]
fn changes_across_and_between_pages_are_read_exactly() {
    const PAGE: usize = 4 << 30;
    let c = Cluster::up(ClusterSpec {
        members: 1,
        daemons: 1,
        ..ClusterSpec::default()
    });
    c.ok(&[
        "pool",
        "create",
        "main",
        "--replicas",
        "1",
        "--overprovision",
        "10000",
    ]);
    c.ok(&["volume", "create", "v", "--size", "16GiB"]);
    let writes = [
        2 * PAGE + 8192,
        PAGE - 4096,
        2 * PAGE - 8192,
        4 * PAGE - 8192,
    ]
    .map(|at| (at, noise(at as u64, 8192)));
    write(&c, writes[..1].to_vec());
    backup(&c, 0, "create --volume v");
    write(&c, writes[1..].to_vec());
    assert_eq!(backup(&c, 0, "create --volume v")["read_bytes"], 3 * 8192);
    let path = c.scratch("restored.img");
    backup(
        &c,
        0,
        &format!("restore --latest v --file {}", path.display()),
    );
    for (offset, data) in writes {
        let mut found = vec![0; data.len()];
        fs::File::open(&path)
            .unwrap()
            .read_exact_at(&mut found, offset as u64)
            .unwrap();
        assert!(found == data, "at {offset}");
    }
}

#[test]
fn a_schedule_finds_and_repairs_corruption_and_reports_what_stays_lost() {
    let environment = &[("ASHLAR_BACKUP_VERIFY_PERIOD", "4s")];
    let c = Cluster::up(ClusterSpec {
        members: 1,
        daemons: 1,
        environment,
        ..ClusterSpec::default()
    });
    c.volume("v", "8MiB", 1);
    c.wait_feature_level();
    write(&c, [(0, noise(1, SIZE))]);
    let first = backup(&c, 0, "create --volume v")["id"]
        .as_str()
        .unwrap()
        .to_owned();
    // The volume still has the first of these two corrupt blocks.
    let pack = fs::File::options()
        .write(true)
        .open(largest_pack(&c))
        .unwrap();
    pack.write_all_at(&[0; 64], 1 << 20).unwrap();
    corrupt(&c);
    write(&c, [(SIZE - 4096, noise(2, 4096))]);
    c.ok(&[
        "schedule",
        "create",
        "s",
        "--cron",
        "* * * * *",
        "--volume",
        "v",
        "--keep",
        "100",
        "--backup-to",
        &url(&c),
    ]);
    let wait = |has_problem: bool| {
        wait_until("a verification", LIMIT, || {
            std::thread::sleep(Duration::from_secs(1));
            let shown = c.json(&["schedule", "show", "s"]);
            (shown["verification"]["problem"].is_string() == has_problem
                && shown["last"]["outcome"] == "done")
                .then_some(shown)
        })
    };
    let shown = wait(true);
    assert!(
        shown["verification"]["problem"]
            .to_string()
            .contains(&first),
        "{shown}"
    );
    assert_eq!(backup(&c, 1, "verify")["bad_backups"], json!([first]));
    // The backup that needed the repair was replaced, so it is the base of another but is gone.
    let listed = backup(&c, 0, "list");
    let listed = listed.as_array().unwrap();
    let is_listed = |id: &Value| listed.iter().any(|backup| backup["id"] == *id);
    let mut bases = listed.iter().map(|backup| &backup["base"]);
    assert!(bases.any(|base| base.is_string() && !is_listed(base)));
    let status = c.json(&["cluster", "status"]);
    assert!(
        status["health"] == "degraded" && status.to_string().contains("AshlarBackupCorrupt"),
        "{status}"
    );
    backup(&c, 0, &format!("delete {first} --yes"));
    wait(false);
    assert_eq!(c.json(&["cluster", "status"])["health"], "ok");
    backup(&c, 0, "restore --latest v --volume copy --replicas 1");
    assert!(image(&c, "copy") == image(&c, "v"));
}
