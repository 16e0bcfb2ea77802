//! Import and export of raw images, as files and over NBD.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::process::Command;
use std::time::Duration;

use ashlar_tests::e2e::{
    Cluster, ClusterSpec, Export, Helper, NbdClient, binary, have, run_ok, wait_until,
};

const MIB: u64 = 1 << 20;
const SIZE: u64 = 32 * MIB;
const LIMIT: Duration = Duration::from_secs(90);

fn cluster() -> Cluster {
    let cluster = Cluster::up(ClusterSpec {
        members: 1,
        ..ClusterSpec::default()
    });
    cluster.ok(&["pool", "create", "main"]);
    cluster
}

/// `ashlar volume ...`, in the directory of the test's files.
fn volume(cluster: &Cluster, line: &str) -> Command {
    let mut command = cluster.command(&binary("ashlar"));
    command
        .current_dir(cluster.scratch(""))
        .arg("--dir")
        .arg(cluster.dir());
    command.arg("volume").args(line.split(' '));
    command
}

/// Returns the standard error.
#[track_caller]
fn exits(cluster: &Cluster, code: i32, line: &str) -> String {
    let output = volume(cluster, line).output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(code), "{line}: {stderr}");
    stderr
}

/// Writes a sparse image that ends within a block, and returns the contents of its volume.
fn sparse_image(cluster: &Cluster, name: &str) -> Vec<u8> {
    let file = File::create(cluster.scratch(name)).unwrap();
    for (offset, length) in [(0, 100), (MIB - 10, 2 * MIB), (SIZE - 1000, 488)] {
        let data: Vec<u8> = (0..length).map(|at| (at % 251) as u8 + 1).collect();
        file.write_all_at(&data, offset).unwrap();
    }
    file.write_all_at(&vec![0; MIB as usize], 8 * MIB).unwrap();
    let mut contents = fs::read(cluster.scratch(name)).unwrap();
    contents.resize(SIZE as usize, 0);
    contents
}

#[test]
fn a_file_survives_import_and_export_and_stays_sparse() {
    let c = cluster();
    let read = |name: &str| fs::read(c.scratch(name)).unwrap();
    let original = sparse_image(&c, "in.img");
    exits(&c, 0, "import data in.img");
    exits(&c, 4, "import data in.img");
    c.ok(&["snapshot", "create", "data", "--name", "imported"]);

    let export = Export::start(&c, "data");
    let mut client = NbdClient::connect_unix(export.socket(), "data").unwrap();
    client.write(0, &[9; 4096]).unwrap();
    let mut changed = original.clone();
    changed[..4096].fill(9);
    exits(&c, 0, "export data now.img");
    assert!(read("now.img") == changed);
    assert!(fs::metadata(c.scratch("now.img")).unwrap().blocks() * 512 < 3 * MIB);
    exits(&c, 0, "export data then.img --snapshot imported");
    assert!(read("then.img") == original);

    // Old data must not show through the volume's holes.
    let old = vec![0xee; (SIZE + 4096) as usize];
    fs::write(c.scratch("old.img"), &old).unwrap();
    exits(&c, 4, "export data old.img");
    assert!(read("old.img") == old);
    exits(&c, 0, "export data old.img --overwrite");
    assert!(read("old.img") == [&changed, &old[..4096]].concat());
    fs::write(c.scratch("small.img"), "small").unwrap();
    exits(&c, 4, "export data small.img --overwrite");
    assert_eq!(read("small.img"), b"small");
    let refused = exits(&c, 4, "export data /dev/ashlar-no-such-group/mistyped");
    assert!(refused.contains("--overwrite"), "{refused}");

    exits(&c, 0, "create unused --size 4MiB");
    exits(&c, 0, "export unused zeros.img");
    assert!(read("zeros.img") == vec![0; 4 << 20]);
    exits(&c, 2, "export unused other.img --snapshot imported");
    let snapshots = c.json(&["snapshot", "list"]);
    let kept = snapshots
        .as_array()
        .unwrap()
        .iter()
        .filter(|s| s["state"] != "deleting");
    assert_eq!(kept.count(), 1, "{snapshots}");
}

fn qemu_nbd(cluster: &Cluster, name: &str, options: &[&str]) -> (Helper, String) {
    let socket = cluster.scratch(&format!("{name}.sock"));
    let mut server = Command::new("qemu-nbd");
    server
        .args(["--persistent", "--export-name", "a b", "--socket"])
        .arg(&socket);
    let server = Helper(
        server
            .args(options)
            .current_dir(cluster.scratch(""))
            .spawn()
            .unwrap(),
    );
    wait_until("qemu-nbd", LIMIT, || {
        NbdClient::connect_unix(&socket, "a b").ok()
    });
    (
        server,
        format!("nbd+unix:///a%20b?socket={}", socket.display()),
    )
}

#[test]
fn qcow2_is_copied_over_nbd() {
    if !have(&["qemu-img", "qemu-nbd"]) {
        return;
    }
    let c = cluster();
    let path = |name: &str| c.scratch(name).display().to_string();
    sparse_image(&c, "in.img");
    run_ok(
        "qemu-img",
        &["convert", "-O", "qcow2", &path("in.img"), &path("in.qcow2")],
    );
    let (_source, url) = qemu_nbd(&c, "source", &["--read-only", "in.qcow2"]);
    exits(&c, 0, &format!("import data {url}"));

    run_ok(
        "qemu-img",
        &["create", "-f", "qcow2", &path("out.qcow2"), "32M"],
    );
    let (_target, url) = qemu_nbd(&c, "target", &["out.qcow2"]);
    exits(&c, 0, &format!("export data {url} --overwrite"));
    run_ok(
        "qemu-img",
        &["compare", "-U", &path("in.img"), &path("out.qcow2")],
    );
    assert!(fs::metadata(path("out.qcow2")).unwrap().len() < 4 * MIB);
}

#[test]
fn a_failed_or_killed_import_leaves_no_usable_volume() {
    if !have(&["qemu-nbd"]) {
        return;
    }
    let c = cluster();
    sparse_image(&c, "in.img");
    let file = "file.driver=file,file.filename=in.img";
    let failing = "driver=raw,file.driver=blkdebug,file.image.driver=file,file.image.filename=in.img,\
                   file.inject-error.0.event=read_aio,file.inject-error.0.sector=4096";
    let (_failing, url) = qemu_nbd(&c, "failing", &["--read-only", "--image-opts", failing]);
    let error = exits(&c, 1, &format!("import data {url}"));
    assert!(
        error.contains("cannot read the source") && error.contains("was deleted"),
        "{error}"
    );
    exits(&c, 3, "show data");

    // At this rate, the import would take an hour.
    let slow = format!("driver=throttle,throttle-group=slow,{file}");
    let group = "throttle-group,id=slow,x-bps-total=1024";
    let options = ["--read-only", "--object", group, "--image-opts", &slow];
    let (_slow, url) = qemu_nbd(&c, "slow", &options);
    let import = Helper(
        volume(&c, &format!("import data {url} --raw"))
            .spawn()
            .unwrap(),
    );
    wait_until("the volume", LIMIT, || {
        c.ashlar(&["volume", "show", "data"])
            .status
            .success()
            .then_some(())
    });
    drop(import);
    assert!(exits(&c, 4, "export data out.img").contains("incomplete"));
    exits(&c, 4, "import data in.img");
    exits(&c, 0, "delete data --yes");
    exits(&c, 0, "import data in.img");
}

#[test]
fn virtual_disks_are_converted_or_refused_by_name() {
    if !have(&["qemu-img", "qemu-nbd", "bzip2"]) {
        return;
    }
    let c = cluster();
    let original = sparse_image(&c, "in.img");
    let shell = |line: &str| {
        run_ok(
            "sh",
            &["-c", &format!("cd {} && {line}", c.scratch("").display())],
        )
    };
    for (name, format, refers) in [
        ("qcow2", "qcow2 -c", false),
        ("vdi", "vdi", false),
        ("vhdx", "vhdx", false),
        ("vhd", "vpc -o force_size=on", false),
        ("stream", "vmdk -o subformat=streamOptimized", false),
        ("descriptor", "vmdk -o subformat=monolithicFlat", true),
        ("overlay", "qcow2 -B in.img -F raw", true),
        ("external", "qcow2 -o data_file=external.raw", true),
    ] {
        shell(&format!(
            "qemu-img convert -f raw -O {format} in.img {name}"
        ));
        let mut import = format!("import {name} {name}");
        if refers {
            assert!(exits(&c, 2, &import).contains("--follow-references"));
            import.push_str(" --follow-references");
        }
        let without_qemu = volume(&c, &import)
            .env("PATH", "/nonexistent")
            .output()
            .unwrap();
        assert!(
            String::from_utf8_lossy(&without_qemu.stderr).contains("format, not raw"),
            "{without_qemu:?}"
        );
        exits(&c, 0, &import);
        exits(&c, 0, &format!("export {name} {name}.out"));
        assert!(
            fs::read(c.scratch(&format!("{name}.out"))).unwrap() == original,
            "{name}"
        );
    }
    shell("tar -cf disk.ova stream && bzip2 -k qcow2 && head -c 60 qcow2 >cut");
    for (file, format) in [
        ("disk.ova", "OVA"),
        ("qcow2.bz2", "bzip2"),
        ("cut", "qcow2"),
    ] {
        assert!(exits(&c, 2, &format!("import refused {file}")).contains(format));
    }
    exits(&c, 3, "show refused");
}
