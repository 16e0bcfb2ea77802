//! Disk files that are deleted, replaced or short of space, and reports about their hosts.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use ashlar_platform::disk::Backing;
use ashlar_tests::e2e::{Cluster, ClusterSpec, Export, NbdClient, skipped, wait_until};
use storage_daemon::disk_file::{self, FormatRequest};

const LIMIT: Duration = Duration::from_secs(120);
const BLOCKS: u64 = 256;
const MIB: u64 = 1 << 20;
const MISSING: &str = "AshlarDiskFileMissing";

fn cluster(daemons: u32) -> Cluster {
    let spec = ClusterSpec::default().with_disks("128MiB");
    let cluster = Cluster::up(ClusterSpec {
        members: 1,
        daemons,
        ..spec
    });
    cluster.wait_feature_level();
    cluster
}

fn disk(cluster: &Cluster, n: u32) -> PathBuf {
    cluster.dir().join(format!("disks/daemon-{n}-disk-1.img"))
}

/// The subjects of a condition, if it holds.
fn condition(cluster: &Cluster, name: &str) -> Option<String> {
    let status = cluster.json(&["cluster", "status"]);
    let mut all = status["conditions"].as_array().unwrap().iter();
    Some(all.find(|c| c["name"] == name)?["subjects"].to_string())
}

fn wait_condition(cluster: &Cluster, name: &str, text: &str) {
    wait_until(name, LIMIT, || {
        condition(cluster, name).filter(|s| s.contains(text))
    });
}

fn wait_cleared(cluster: &Cluster, name: &str) {
    wait_until("the condition to end", LIMIT, || {
        condition(cluster, name).is_none().then_some(())
    });
}

fn attached(cluster: &Cluster, work: impl FnOnce(&mut NbdClient)) {
    let export = Export::start(cluster, "v");
    let mut client = NbdClient::connect_unix(export.socket(), "v").unwrap();
    client.wait_at_most(LIMIT).unwrap();
    work(&mut client);
    drop(client);
    assert!(export.stop().success());
}

fn write(client: &mut NbdClient, stamp: u64) {
    (0..BLOCKS).for_each(|block| client.write_stamp(block, stamp).unwrap());
    client.flush().unwrap();
}

fn verify(cluster: &Cluster, stamp: u64) {
    attached(cluster, |client| {
        (0..BLOCKS).for_each(|block| assert_eq!(client.read_stamp(block).unwrap(), stamp));
    });
}

fn create(cluster: &Cluster, replicas: u32) {
    cluster.volume("v", "64MiB", replicas);
    attached(cluster, |client| write(client, 1));
}

/// Kills the daemons, checks their files, and starts them again.
fn crash(cluster: &Cluster, daemons: u32) {
    for n in 1..=daemons {
        cluster.ok(&["dev", "kill", &format!("daemon-{n}")]);
        let report = storage_daemon::check::check(&disk(cluster, n), true).unwrap();
        assert!(report.sound(), "{report}");
    }
    (1..=daemons).for_each(|n| cluster.start_daemon(&format!("daemon-{n}")));
}

/// A mounted file system, until this is dropped.
struct Mount(PathBuf);

impl Mount {
    fn new(directory: PathBuf, options: &[&str], source: &Path) -> Option<Self> {
        fs::create_dir(&directory).unwrap();
        let mounted = Command::new("mount")
            .args(options)
            .arg(source)
            .arg(&directory)
            .output();
        mounted
            .is_ok_and(|o| o.status.success())
            .then(|| Self(directory))
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

#[test]
fn all_disk_files_are_deleted_with_their_directories_under_load_and_nothing_is_lost() {
    let c = cluster(3);
    create(&c, 3);
    let mut written = 0;
    attached(&c, |client| {
        for directory in ["disks", "daemon-1"] {
            fs::remove_dir_all(c.dir().join(directory)).unwrap();
        }
        // Each block is written once, so that no lost write is covered by a later one.
        while written < 64 * BLOCKS && !(1..=3).all(|n| disk(&c, n).exists()) {
            client.write_stamp(written, 2).unwrap();
            written += 1;
            std::thread::sleep(Duration::from_millis(1));
        }
    });
    wait_cleared(&c, MISSING);
    assert!(c.dir().join("daemon-1/node.json").exists());
    crash(&c, 3);
    attached(&c, |client| {
        (0..written).for_each(|block| assert_eq!(client.read_stamp(block).unwrap(), 2));
    });
    c.wait_redundant("v", LIMIT);
}

#[test]
fn a_disk_file_that_is_renamed_or_replaced_by_an_old_copy_returns() {
    let c = cluster(1);
    create(&c, 1);
    let path = disk(&c, 1);
    let other = path.with_extension("other");
    fs::rename(&path, &other).unwrap();
    wait_until("the file to return", LIMIT, || path.exists().then_some(()));
    fs::remove_file(&other).unwrap();
    wait_cleared(&c, MISSING);

    fs::copy(&path, &other).unwrap();
    attached(&c, |client| write(client, 2));
    // The daemon leaves a locked file alone, so the condition lasts until it is seen.
    let lock = disk_file::open_at_rest(&other).unwrap();
    fs::rename(&other, &path).unwrap();
    wait_condition(&c, MISSING, "node-1");
    drop(lock);
    wait_cleared(&c, MISSING);
    crash(&c, 1);
    verify(&c, 2);
}

#[test]
fn a_daemon_restores_its_disk_file_before_it_exits() {
    let c = cluster(1);
    create(&c, 1);
    fs::remove_file(disk(&c, 1)).unwrap();
    c.ok(&["dev", "down"]);
    c.ok(&["dev", "up"]);
    verify(&c, 1);
}

#[test]
fn node_show_names_the_io_backend() {
    let c = cluster(1);
    let node = c.json(&["node", "show", "node-1"]);
    let [name, reason] = ["io_backend", "io_backend_reason"].map(|key| node[key].as_str().unwrap());
    assert!(
        ["io_uring", "epoll"].contains(&name) && !reason.is_empty(),
        "{node}"
    );
    assert!(
        c.ok(&["node", "show", "node-1"])
            .contains(&format!("{name} ({reason})"))
    );
}

#[test]
fn a_disk_file_that_cannot_be_restored_holds_upgrades_until_its_replicas_have_moved() {
    let c = cluster(2);
    c.ok(&["node", "cordon", "node-2"]);
    create(&c, 1);
    fs::remove_file(disk(&c, 1)).unwrap();
    fs::create_dir(disk(&c, 1)).unwrap();
    wait_condition(&c, MISSING, "cannot be restored");
    let preflight = |check| c.ashlar(&["cluster", "preflight", check]).status.code();
    assert_eq!(["upgrade", "rollback"].map(preflight), [Some(5); 2]);
    c.ok(&["node", "uncordon", "node-2"]);
    wait_until("the move", LIMIT, || {
        (preflight("upgrade") == Some(0)).then_some(())
    });
    c.ok(&["dev", "kill", "daemon-1"]);
    verify(&c, 1);
}

#[test]
fn a_full_host_file_system_is_named_and_its_deleted_disk_file_returns_with_the_space() {
    const FULL: &str = "AshlarHostFileSystemFull";
    let c = cluster(1);
    let options = ["-t", "tmpfs", "-o", "size=128m"];
    let Some(host) = Mount::new(c.scratch("host"), &options, Path::new("none")) else {
        return skipped("needs root, to mount a small file system");
    };
    let (path, ballast) = (host.0.join("disk"), host.0.join("ballast"));
    File::create(&path).unwrap().set_len(128 * MIB).unwrap();
    let first = c.json(&["disk", "list"]);
    c.ok(&["disk", "cordon", first[0]["id"].as_str().unwrap()]);
    c.ok(&[
        "disk",
        "add",
        "--node=node-1",
        "--format",
        path.to_str().unwrap(),
    ]);
    create(&c, 1);
    assert_eq!(
        Backing::of(File::open(&path).unwrap()).unwrap(),
        Backing::Memory
    );
    assert_eq!(
        condition(&c, "AshlarDiskFileInMemory"),
        None,
        "in `ashlar dev`"
    );
    attached(&c, |client| {
        let mut file = File::create(&ballast).unwrap();
        while file.write_all(&[7; 4096]).is_ok() {}
        std::thread::scope(|scope| {
            scope.spawn(|| client.write(8 * MIB, &vec![7; MIB as usize]).unwrap());
            wait_condition(&c, FULL, "host/disk");
            assert_eq!(condition(&c, "AshlarDiskFailed"), None);
            // The wrong way to free space, and then the right one.
            fs::remove_file(&path).unwrap();
            wait_condition(&c, MISSING, "cannot be restored");
            file.set_len(0).unwrap();
        });
    });
    wait_cleared(&c, FULL);
    wait_cleared(&c, MISSING);
    crash(&c, 1);
    verify(&c, 1);
}

#[test]
fn a_disk_file_on_btrfs_is_overwritten_in_place_however_it_was_created() {
    let dir = tempfile::tempdir().unwrap();
    let image = dir.path().join("image");
    File::create(&image).unwrap().set_len(1024 * MIB).unwrap();
    let made = Command::new("mkfs.btrfs").arg(&image).output().ok();
    let Some(host) =
        made.and_then(|_| Mount::new(dir.path().join("host"), &["-o", "loop"], &image))
    else {
        return skipped("needs root, a loop device and btrfs");
    };
    let backing = |name| Backing::of(File::open(host.0.join(name)).unwrap()).unwrap();
    File::create(host.0.join("empty")).unwrap();
    File::create(host.0.join("sparse"))
        .unwrap()
        .set_len(64 * MIB)
        .unwrap();
    fs::write(host.0.join("short"), [0; 8192]).unwrap();
    assert_eq!(backing("short"), Backing::CopyOnWrite);
    for name in ["new", "empty", "sparse", "short"] {
        let request = FormatRequest {
            size_bytes: Some(64 * MIB),
            ..FormatRequest::default()
        };
        disk_file::format(&host.0.join(name), &request).unwrap();
        assert_eq!(backing(name), Backing::InPlace, "{name}");
        let file = disk_file::open_at_rest(&host.0.join(name)).unwrap();
        assert_eq!(file.is_sparse().unwrap(), name == "sparse", "{name}");
    }
}
