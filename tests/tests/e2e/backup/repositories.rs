//! Full and incremental backups to a directory and to S3: under load, interrupted, corrupted,
//! repaired, and restored in another cluster.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::io::Write as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use ashlar_tests::e2e::{
    Cluster, ClusterSpec, Export, NbdClient, S3_ARCHIVED, S3Server, binary, catch, faulty_s3,
    wait_until,
};
use serde_json::Value;

const MIB: usize = 1024 * 1024;
const SIZE: &str = "48MiB";

/// A cluster and a repository.
struct World<'a> {
    cluster: &'a Cluster,
    url: String,
    key: PathBuf,
    environment: Vec<(String, String)>,
}

impl World<'_> {
    fn command(&self, args: &[&str]) -> Command {
        let mut command = self.cluster.command(&binary("ashlar"));
        command
            .args(["-o", "json", "--dir"])
            .arg(self.cluster.dir())
            .arg("backup")
            .args(args)
            .env("ASHLAR_BACKUP_REPOSITORY", &self.url)
            .env("ASHLAR_BACKUP_KEY_FILE", &self.key)
            .envs(self.environment.iter().cloned());
        command
    }

    fn run(&self, args: &[&str]) -> Output {
        self.command(args).output().unwrap()
    }

    fn ok(&self, args: &[&str]) -> Value {
        let output = self.run(args);
        assert!(
            output.status.success(),
            "backup {args:?}: {}\n{}\n{}",
            String::from_utf8_lossy(&output.stdout),
            String::from_utf8_lossy(&output.stderr),
            self.cluster.logs()
        );
        serde_json::from_slice(&output.stdout).unwrap()
    }

    fn code(&self, args: &[&str]) -> i32 {
        self.run(args).status.code().unwrap()
    }

    fn listed(&self) -> usize {
        self.ok(&["list"]).as_array().unwrap().len()
    }
}

fn text<'a>(value: &'a Value, field: &str) -> &'a str {
    value[field]
        .as_str()
        .unwrap_or_else(|| panic!("{field}: {value}"))
}

/// Bytes that do not shrink.
pub(super) fn noise(seed: u64, length: usize) -> Vec<u8> {
    let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let mut next = || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state
    };
    std::iter::repeat_with(|| next().to_le_bytes())
        .flatten()
        .take(length)
        .collect()
}

fn connect(export: &Export, volume: &str) -> NbdClient {
    NbdClient::connect_unix(export.socket(), volume).unwrap()
}

/// The content of a volume.
pub(super) fn image(cluster: &Cluster, volume: &str) -> Vec<u8> {
    let export = Export::start(cluster, volume);
    let mut client = connect(&export, volume);
    let size = client.size as usize;
    let mut bytes = Vec::with_capacity(size);
    while bytes.len() < size {
        let length = (size - bytes.len()).min(4 * MIB);
        bytes.extend(client.read(bytes.len() as u64, length).unwrap());
    }
    drop(client);
    assert!(export.stop().success());
    bytes
}

/// Full and incremental, deleted, collected, restored; returns the ids of what is left and what it shows.
fn round(world: &World<'_>, volume: &str) -> Vec<(String, Vec<u8>)> {
    let cluster = world.cluster;
    let export = Export::start(cluster, volume);
    let mut client = connect(&export, volume);
    let mut expected = vec![0; client.size as usize];
    let write = |client: &mut NbdClient, expected: &mut Vec<u8>, at: usize, data: &[u8]| {
        client.write(at as u64, data).unwrap();
        expected[at..at + data.len()].copy_from_slice(data);
    };
    write(&mut client, &mut expected, 0, &noise(1, 6 * MIB));
    write(&mut client, &mut expected, 20 * MIB + 4096, &[b'x'; 70_000]);
    client.flush().unwrap();

    // The volume stays attached all the time.
    let full = world.ok(&["create", "--volume", volume]);
    assert_eq!(text(&full, "kind"), "full");
    assert!(
        full["read_bytes"].as_u64().unwrap() <= 10 * MIB as u64,
        "only what is allocated: {full}"
    );
    let first = expected.clone();

    write(&mut client, &mut expected, 2 * MIB, &noise(2, 8192));
    write(&mut client, &mut expected, 40 * MIB, &noise(3, 4096));
    client.trim(4 * MIB as u64, MIB as u32).unwrap();
    expected[4 * MIB..5 * MIB].fill(0);
    client.flush().unwrap();
    let increment = world.ok(&["create", "--volume", volume, "--compression", "lz4"]);
    assert_eq!(text(&increment, "kind"), "incremental");
    assert_eq!(increment["base"], full["id"]);
    assert!(
        increment["read_bytes"].as_u64().unwrap() <= 4 * MIB as u64,
        "{increment}"
    );
    assert!(
        increment["sent_bytes"].as_u64().unwrap() < 3 * MIB as u64,
        "{increment}"
    );
    // Only the newest snapshot is kept as a base.
    let snapshots = cluster.json(&["snapshot", "list", volume]);
    let ready = snapshots
        .as_array()
        .unwrap()
        .iter()
        .filter(|s| s["state"] == "ready");
    assert_eq!(ready.count(), 1, "{snapshots}");
    // The same snapshot again is nothing new.
    let again = world.ok(&["create", "--snapshot", text(&increment, "snapshot")]);
    assert_eq!(
        (&again["existed"], &again["id"]),
        (&Value::Bool(true), &increment["id"])
    );
    drop(client);
    assert!(export.stop().success());
    assert!(
        world.ok(&["verify"])["problems"]
            .as_array()
            .unwrap()
            .is_empty()
    );
    vec![
        (text(&full, "id").to_owned(), first),
        (text(&increment, "id").to_owned(), expected),
    ]
}

fn restore_and_compare(world: &World<'_>, backups: &[(String, Vec<u8>)], prefix: &str) {
    for (number, (id, expected)) in backups.iter().enumerate() {
        let name = format!("{prefix}-{number}");
        world.ok(&["restore", id, "--volume", &name]);
        let found = image(world.cluster, &name);
        assert!(found == *expected, "volume {name} differs");
    }
}

#[test]
fn backups_in_a_directory_survive_everything_that_they_should() {
    let cluster = Cluster::up(ClusterSpec::default());
    cluster.volume("one", SIZE, 3);
    let directory = cluster.scratch("repository");
    let key = cluster.scratch("key");
    std::fs::write(&key, b"a passphrase of some length\n").unwrap();
    let world = World {
        cluster: &cluster,
        url: format!("file://{}", directory.display()),
        key,
        environment: Vec::new(),
    };
    assert_eq!(world.code(&["list"]), 3, "no repository");
    // The counts of objects below are those of format 1.
    cluster.volume("empty", "4MiB", 3);
    world.ok(&["create", "--volume", "empty", "--repository-format", "1"]);
    let mut backups = round(&world, "one");
    restore_and_compare(&world, &backups, "copy");
    a_copy_that_nobody_has_attached_is_backed_up(&world, &backups[1].1);
    for path in files(&directory).iter().chain([&directory]) {
        let mode = std::fs::metadata(path).unwrap().mode();
        assert_eq!(mode & 0o077, 0, "{} is not private", path.display());
    }

    let wrong = World {
        key: cluster.scratch("other-key"),
        url: world.url.clone(),
        environment: Vec::new(),
        cluster: &cluster,
    };
    std::fs::write(&wrong.key, [9; 32]).unwrap();
    assert_eq!(wrong.code(&["list"]), 2, "the wrong key");
    for at in 0..8 {
        assert_no_plaintext(&directory, &backups[0].1[at * 512 * 1024..][..64]);
    }

    killed_backups_are_not_listed(&world);
    a_damaged_object_is_found_and_healed(&world, &directory, &backups);

    assert_eq!(world.ok(&["create", "--volume", "one"])["format"], 1);
    world.ok(&["upgrade", "--yes"]);
    let packed = world.ok(&["create", "--volume", "one"]);
    assert_eq!(
        (text(&packed, "kind"), packed["format"].as_u64()),
        ("full", Some(2))
    );
    assert_no_plaintext(&directory.join("packs"), &backups[1].1[..64]);
    backups.push((text(&packed, "id").to_owned(), backups[1].1.clone()));

    // Another cluster, with one of everything.
    let other = Cluster::up(ClusterSpec {
        members: 1,
        daemons: 1,
        ..ClusterSpec::default()
    });
    other.ok(&["pool", "create", "small", "--replicas", "1"]);
    let there = World {
        cluster: &other,
        url: world.url.clone(),
        key: world.key.clone(),
        environment: Vec::new(),
    };
    restore_and_compare(&there, &backups, "moved");

    // The newer one does not need the older one; when all are gone nothing is left.
    world.ok(&["delete", &backups[0].0, "--yes"]);
    world.ok(&["gc", "--grace-hours", "0"]);
    restore_and_compare(&world, &backups[1..], "alone");
    let left = world.ok(&["list"]);
    for backup in left.as_array().unwrap() {
        world.ok(&["delete", text(backup, "id"), "--yes"]);
    }
    let collected = world.ok(&["gc", "--grace-hours", "0"]);
    assert!(
        collected["deleted_objects"].as_u64().unwrap() > 0,
        "{collected}"
    );
    assert_eq!(collected["kept_bytes"], 0, "{collected}");
}

fn a_copy_that_nobody_has_attached_is_backed_up(world: &World<'_>, expected: &[u8]) {
    let cluster = world.cluster;
    cluster.ok(&["volume", "create", "unused", "--from-volume", "one"]);
    let made = world.ok(&["create", "--volume", "unused"]);
    let id = text(&made, "id").to_owned();
    let restored = world.ok(&["restore", "--latest", "unused", "--volume", "of-unused"]);
    assert_eq!(restored["backup"], id);
    assert!(
        image(cluster, "of-unused") == expected,
        "the volume differs"
    );
}

fn assert_no_plaintext(directory: &Path, plain: &[u8]) {
    for file in files(directory) {
        let bytes = std::fs::read(&file).unwrap();
        let found = bytes.windows(plain.len()).any(|w| w == plain);
        assert!(!found, "{} shows content", file.display());
    }
}

pub(super) fn files(directory: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(files(&path));
        } else {
            found.push(path);
        }
    }
    found.sort();
    found
}

fn killed_backups_are_not_listed(world: &World<'_>) {
    let cluster = world.cluster;
    cluster.volume("big", "128MiB", 3);
    let export = Export::start(cluster, "big");
    let mut client = connect(&export, "big");
    let mut expected = Vec::new();
    for part in 0..32u64 {
        let data = noise(100 + part, 2 * MIB);
        client.write(part * 2 * MIB as u64, &data).unwrap();
        expected.extend(data);
    }
    expected.resize(client.size as usize, 0);
    client.flush().unwrap();
    cluster.ok(&["snapshot", "create", "big", "--name", "big-1"]);
    let before = world.listed();
    let objects = |world: &World<'_>| files(Path::new(&world.url["file://".len()..])).len();
    let were = objects(world);
    let temporary = cluster.scratch("temporary");
    std::fs::create_dir(&temporary).unwrap();
    for after in [1, 8, 24] {
        let mut child = world
            .command(&["create", "--snapshot", "big-1"])
            .env("TMPDIR", &temporary)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let many = |at_least: usize| objects(world) >= were + at_least;
        wait_until("some objects", Duration::from_secs(60), || {
            (many(after) || child.try_wait().unwrap().is_some()).then_some(())
        });
        child.kill().unwrap();
        child.wait().unwrap();
    }
    let left = std::fs::read_dir(&temporary).unwrap().count();
    assert_eq!(left, 0, "in the temporary directory");
    assert_eq!(world.listed(), before, "a backup that was killed is listed");
    assert_eq!(
        world.code(&["gc", "--grace-hours", "0"]),
        4,
        "the locks of the dead are young"
    );
    let done = world.ok(&["create", "--snapshot", "big-1"]);
    assert!(
        done["sent_objects"].as_u64().unwrap() < 60,
        "what was sent is not sent again: {done}"
    );
    assert_eq!(world.listed(), before + 1);
    world.ok(&["gc", "--grace-hours", "0", "--break-locks"]);
    an_interrupted_restore_leaves_no_volume(world, text(&done, "id"));
    what_a_killed_restore_leaves_is_for_nobody(world, text(&done, "id"), "big-copy-0");
    // The same restore once more takes it up.
    restore_and_compare(
        world,
        &[(text(&done, "id").to_owned(), expected)],
        "big-copy",
    );
    drop(client);
    assert!(export.stop().success());
}

/// A restore that has just made its volume.
fn begin_restore(world: &World<'_>, backup: &str, volume: &str) -> Child {
    let child = world
        .command(&["restore", backup, "--volume", volume])
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    catch("the new volume", Duration::from_secs(60), || {
        let shown = world.cluster.ashlar(&["volume", "show", volume]);
        shown.status.success().then_some(())
    });
    child
}

fn an_interrupted_restore_leaves_no_volume(world: &World<'_>, backup: &str) {
    let mut child = begin_restore(world, backup, "half");
    let pid = rustix::process::Pid::from_child(&child);
    rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
    assert_eq!(child.wait().unwrap().code(), Some(1));
    let shown = world.cluster.ashlar(&["volume", "show", "half"]);
    assert_eq!(shown.status.code(), Some(3));
}

fn what_a_killed_restore_leaves_is_for_nobody(world: &World<'_>, backup: &str, volume: &str) {
    let cluster = world.cluster;
    let kill_one = || {
        let mut child = begin_restore(world, backup, volume);
        child.kill().unwrap();
        child.wait().unwrap();
        let shown = cluster.json(&["volume", "show", volume]);
        assert_eq!(shown["health"], "restoring", "{shown}");
    };
    kill_one();
    // Although the dead process has it.
    cluster.ok(&["volume", "delete", volume, "--yes"]);
    kill_one();
    let said = Export::refused(cluster, volume, &["--force"]);
    assert!(said.contains("restore` again"), "{said}");
    let uses = [
        ["volume", "publish", volume, "--node", "node-1"],
        ["snapshot", "create", volume, "--name", "half"],
        ["volume", "create", "half", "--from-volume", volume],
    ];
    for args in uses {
        let output = cluster.ashlar(&args);
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(said.contains("restore` again"), "{args:?}: {said}");
    }
}

fn a_damaged_object_is_found_and_healed(
    world: &World<'_>,
    directory: &Path,
    backups: &[(String, Vec<u8>)],
) {
    let victim = files(&directory.join("data")).into_iter().next().unwrap();
    let good = std::fs::read(&victim).unwrap();
    let mut bad = good.clone();
    let middle = bad.len() / 2;
    bad[middle] ^= 0x10;
    std::fs::File::create(&victim)
        .unwrap()
        .write_all(&bad)
        .unwrap();
    assert_eq!(world.code(&["verify", "--quick"]), 0, "nothing is missing");
    let output = world.run(&["verify"]);
    assert_eq!(output.status.code(), Some(1));
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    let bad_backups: Vec<_> = report["bad_backups"].as_array().unwrap().iter().collect();
    assert!(!bad_backups.is_empty(), "{report}");
    let id = bad_backups[0].as_str().unwrap();
    assert_eq!(world.code(&["restore", id, "--volume", "never"]), 1);
    let shown = world.cluster.ashlar(&["volume", "show", "never"]);
    assert_eq!(
        shown.status.code(),
        Some(3),
        "what was half restored is gone"
    );
    // The object is one of what is still in a volume: the next backup stores it again, although there is one to start from.
    assert_eq!(world.code(&["verify", "--delete-damaged"]), 1);
    for volume in ["one", "big", "copy-0"] {
        world.ok(&["create", "--volume", volume]);
    }
    let report = world.ok(&["verify"]);
    assert!(
        report["problems"].as_array().unwrap().is_empty(),
        "{report}"
    );
    assert!(std::fs::read(&victim).unwrap().len() > 72);
    assert!(!backups.is_empty());
}

#[test]
fn backups_in_an_s3_server_restore_exactly() {
    let cluster = Cluster::up(ClusterSpec::default());
    let Some(server) = S3Server::start(&cluster, "bucket") else {
        return;
    };
    cluster.volume("one", SIZE, 3);
    let key = cluster.scratch("key");
    std::fs::write(&key, [5; 32]).unwrap();
    // As from a Secret that was created from files.
    let with_newline = |(name, value)| (name, format!("{value}\n"));
    let world = World {
        cluster: &cluster,
        url: "s3://bucket/some/prefix".to_owned(),
        key,
        environment: server.environment().into_iter().map(with_newline).collect(),
    };
    let backups = round(&world, "one");
    restore_and_compare(&world, &backups, "copy");
    world.ok(&["delete", &backups[0].0, "--yes"]);
    world.ok(&["gc", "--grace-hours", "0"]);
    restore_and_compare(&world, &backups[1..], "alone");
    // With a wrong secret it says so.
    let mut environment = server.environment();
    environment.push(("AWS_SECRET_ACCESS_KEY".into(), "else".into()));
    let nobody = World {
        environment,
        url: world.url.clone(),
        key: world.key.clone(),
        cluster: &cluster,
    };
    assert_eq!(nobody.code(&["list"]), 5);
}

#[test]
fn a_backup_succeeds_exactly_when_an_unusual_s3_store_has_its_manifest() {
    let cluster = Cluster::up(ClusterSpec {
        members: 1,
        ..ClusterSpec::default()
    });
    let Some(server) = S3Server::start(&cluster, "bucket") else {
        return;
    };
    cluster.volume("one", "4MiB", 3);
    let key = cluster.scratch("key");
    std::fs::write(&key, [5; 32]).unwrap();
    let behind = |prefix: &str, endpoint: String| World {
        cluster: &cluster,
        url: format!("s3://bucket/{prefix}"),
        key: key.clone(),
        environment: [
            server.environment(),
            vec![("AWS_ENDPOINT_URL".into(), endpoint)],
        ]
        .concat(),
    };
    let create = ["create", "--volume", "one"];
    let puts = |head: &str, what: &str| head.starts_with("put ") && head.contains(what);

    let always = faulty_s3(&server, move |head| puts(head, "/volumes/").then_some(409));
    let world = behind("conflicts", always);
    assert_eq!((world.code(&create), world.listed()), (5, 0));

    // The first write of the description, and of the manifest, meets a conflict.
    let seen = [AtomicU32::new(0), AtomicU32::new(0)];
    let once = faulty_s3(&server, move |head| {
        let object = ["/ashlar-repository", "/volumes/"]
            .iter()
            .position(|o| puts(head, o))?;
        (seen[object].fetch_add(1, Ordering::Relaxed) == 0).then_some(409)
    });
    let unconditional = faulty_s3(&server, |head| {
        head.contains("if-none-match").then_some(501)
    });
    let object_lock = faulty_s3(&server, move |head| {
        (puts(head, "") && !head.contains("x-amz-checksum-")).then_some(400)
    });
    let no_bulk_delete = faulty_s3(&server, |head| head.starts_with("post ").then_some(501));
    let export = Export::start(&cluster, "one");
    connect(&export, "one").write(0, &noise(1, MIB)).unwrap();
    for world in [
        behind("conflict", once),
        behind("plain", unconditional),
        behind("locked", object_lock),
        behind("single", no_bulk_delete),
    ] {
        let backup = world.ok(&create);
        assert_eq!(world.listed(), 1);
        world.ok(&["verify"]);
        world.ok(&["delete", text(&backup, "id"), "--yes"]);
        for deleted in [2, 0] {
            assert_eq!(
                world.ok(&["gc", "--grace-hours", "0"])["deleted_objects"],
                deleted
            );
        }
    }
}

#[test]
fn a_slow_uplink_carries_each_pack_once() {
    let cluster = Cluster::up(ClusterSpec {
        members: 1,
        daemons: 1,
        ..ClusterSpec::default()
    });
    let Some(server) = S3Server::start(&cluster, "bucket") else {
        return;
    };
    cluster.volume("one", "16MiB", 1);
    let export = Export::start(&cluster, "one");
    connect(&export, "one")
        .write(0, &noise(1, 16 * MIB))
        .unwrap();
    static UPLOADS: AtomicU32 = AtomicU32::new(0);
    let slow = faulty_s3(&server, |head| {
        if head.starts_with("put ") && head.contains(".pack ") {
            UPLOADS.fetch_add(1, Ordering::Relaxed);
            // 16 MiB at 2 Mbit/s.
            std::thread::sleep(Duration::from_secs(67));
        }
        None
    });
    let key = cluster.scratch("key");
    std::fs::write(&key, [5; 32]).unwrap();
    let environment = [
        server.environment(),
        vec![("AWS_ENDPOINT_URL".into(), slow)],
    ]
    .concat();
    let world = World {
        cluster: &cluster,
        url: "s3://bucket/slow".into(),
        key,
        environment,
    };
    world.ok(&["create", "--volume", "one"]);
    world.ok(&["verify"]);
    assert_eq!(UPLOADS.load(Ordering::Relaxed), 1);
}

#[test]
fn a_backup_does_not_depend_on_archived_objects() {
    let cluster = Cluster::up(ClusterSpec {
        members: 1,
        daemons: 1,
        ..ClusterSpec::default()
    });
    let Some(server) = S3Server::start(&cluster, "bucket") else {
        return;
    };
    cluster.volume("one", "4MiB", 1);
    let key = cluster.scratch("key");
    std::fs::write(&key, [5; 32]).unwrap();
    // The lifecycle rule takes the objects of the first backup, except the small ones.
    let has_aged = std::sync::Arc::new(std::sync::atomic::AtomicBool::new(false));
    let (large, is_archived) = (std::sync::Mutex::new(Vec::new()), has_aged.clone());
    let endpoint = faulty_s3(&server, move |head| {
        let (object, mut large) = (head.split(' ').nth(1)?, large.lock().unwrap());
        if is_archived.load(Ordering::Relaxed) {
            let is_read = head.starts_with("get ") && large.iter().any(|o| o == object);
            return is_read.then_some(S3_ARCHIVED);
        }
        let bytes = head
            .lines()
            .find_map(|l| l.strip_prefix("content-length: "));
        large.extend((bytes?.parse::<usize>().unwrap() >= MIB / 8).then(|| object.to_owned()));
        None
    });
    let world = World {
        cluster: &cluster,
        url: "s3://bucket/ashlar".into(),
        key,
        environment: [
            server.environment(),
            vec![("AWS_ENDPOINT_URL".into(), endpoint)],
        ]
        .concat(),
    };
    let file = cluster.scratch("image");
    let restore = [
        "restore",
        "--latest",
        "one",
        "--overwrite",
        "--file",
        file.to_str().unwrap(),
    ];
    for (seed, bytes) in [(1, 4 * MIB), (2, 4096)] {
        let export = Export::start(&cluster, "one");
        connect(&export, "one")
            .write(0, &noise(seed, bytes))
            .unwrap();
        assert!(export.stop().success());
        world.ok(&["create", "--volume", "one"]);
        world.ok(&restore);
        assert!(std::fs::read(&file).unwrap() == image(&cluster, "one"));
        has_aged.store(true, Ordering::Relaxed);
        assert_eq!(world.code(&restore) == 0, seed == 2);
    }
}
