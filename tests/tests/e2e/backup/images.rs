//! Import and export of images: files, NBD, virtual disks, compressed files, pipes and URLs.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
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
    shell("tar -cf disk.ova stream && bzip2 -k disk.ova && head -c 60 qcow2 >cut");
    for (file, format) in [
        ("disk.ova", "OVA"),
        ("disk.ova.bz2", "OVA"),
        ("cut", "qcow2"),
    ] {
        assert!(exits(&c, 2, &format!("import refused {file}")).contains(format));
    }
    exits(&c, 3, "show refused");
}

fn small_cluster() -> Cluster {
    let cluster = Cluster::up(ClusterSpec {
        members: 1,
        daemons: 1,
        ..ClusterSpec::default()
    });
    cluster.ok(&["pool", "create", "main", "--replicas", "1"]);
    cluster
}

fn shell(cluster: &Cluster, line: &str) {
    let line = format!("cd {} && {line}", cluster.scratch("").display());
    run_ok("sh", &["-c", &line]);
}

/// Writes `in.img`, which has a hole, and data that does not compress up to its end.
fn noisy_image(cluster: &Cluster) -> Vec<u8> {
    let mut image = super::repositories::noise(1, 3 << 20);
    image[1 << 18..5 << 19].fill(0);
    fs::write(cluster.scratch("in.img"), &image).unwrap();
    image
}

/// Checks and deletes the volume `v`.
#[track_caller]
fn holds(cluster: &Cluster, expected: &[u8]) {
    exits(cluster, 0, "export v out.img");
    assert!(fs::read(cluster.scratch("out.img")).unwrap() == expected);
    fs::remove_file(cluster.scratch("out.img")).unwrap();
    exits(cluster, 0, "delete v --yes");
}

/// Checks that an import fails for this reason, and leaves no volume.
#[track_caller]
fn refused(cluster: &Cluster, import: &mut Command, reason: &str) {
    let output = import.output().unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success(), "{import:?}");
    assert!(error.contains(reason), "{import:?}: {error}");
    assert!(!error.contains("secret"), "{error}");
    exits(cluster, 3, "show v");
}

#[test]
fn a_truncated_virtual_disk_or_part_of_one_is_refused() {
    if !have(&["qemu-img", "qemu-nbd"]) {
        return;
    }
    let c = small_cluster();
    let image = noisy_image(&c);
    shell(&c, "qemu-img convert -f raw -O qcow2 in.img base");
    // The options, the file to cut, and the bytes at its end that may be unused.
    for (format, part, slack) in [
        ("qcow", "disk", 0),
        ("qcow2", "disk", 0),
        ("qcow2 -o extended_l2=on", "disk", 0),
        ("qed", "disk", 0),
        ("vdi", "disk", 0),
        ("vpc -o force_size=on", "disk", 512),
        ("vhdx -o block_size=1M", "disk", 0),
        ("parallels", "disk", 0),
        ("vmdk", "disk", 0),
        ("vmdk -o subformat=streamOptimized", "disk", 1 << 16),
        ("vmdk -o subformat=monolithicFlat", "disk-flat", 0),
        ("vmdk -o subformat=twoGbMaxExtentSparse", "disk-s001", 0),
        ("qcow2 -o data_file=data", "data", 0),
        ("qcow2 -B base -F qcow2", "base", 0),
    ] {
        println!("{format}");
        let input = match part {
            "base" => "-f qcow2 base",
            _ => "-f raw in.img",
        };
        shell(&c, &format!("qemu-img convert -O {format} {input} disk"));
        let import = match part {
            "disk" => "import v disk",
            _ => "import v disk --follow-references",
        };
        if part == "base" {
            shell(&c, "qemu-img create -f qcow2 -b base -F qcow2 disk");
        }
        exits(&c, 0, import);
        holds(&c, &image);
        let file = File::options().write(true).open(c.scratch(part)).unwrap();
        let length = file.metadata().unwrap().len();
        for (cut, reason) in [
            (length - slack - 1, "truncated"),
            (length / 2 / 512 * 512, "image"),
            (1024, "image"),
        ] {
            file.set_len(cut).unwrap();
            refused(&c, &mut volume(&c, import), reason);
        }
    }
}

#[test]
fn compressed_files_and_pipes_are_imported_whole_or_not_at_all() {
    if !have(&["qemu-img", "qemu-nbd", "gzip", "pzstd", "xz", "bzip2"]) {
        return;
    }
    let c = small_cluster();
    let mut image = noisy_image(&c);
    let piped = |line: &str, file: &str| {
        let mut command = volume(&c, line);
        command.stdin(File::open(c.scratch(file)).unwrap());
        command
    };
    shell(&c, "qemu-img convert -f raw -O qcow2 in.img in.qcow2");
    for (compress, reason) in [
        (
            "(head -c 5000 in.img | gzip; tail -c +5001 in.img | gzip)",
            "truncated",
        ),
        ("gzip <in.qcow2", "truncated"),
        ("pzstd -p1 <in.img", "truncated"),
        ("xz -0 <in.img", "xz"),
        ("xz -0 -F lzma <in.img", "LZMA"),
        ("bzip2 <in.img", "bzip2"),
    ] {
        shell(&c, &format!("{compress} >packed; head -c -3 packed >cut"));
        exits(&c, 0, "import v packed");
        holds(&c, &image);
        refused(&c, &mut piped("import v - --size 3MiB", "cut"), reason);
    }
    let mut without_programs = volume(&c, "import v packed");
    without_programs.env("PATH", "/nonexistent");
    refused(&c, &mut without_programs, "`bzip2` is not installed");

    shell(&c, "sha512sum packed >sum");
    let sum = &fs::read_to_string(c.scratch("sum")).unwrap()[..128];
    let mut direct = piped(
        &format!("import v - --size 3MiB --checksum sha512:{sum}"),
        "packed",
    );
    assert!(
        direct
            .env("TMPDIR", "/nonexistent")
            .status()
            .unwrap()
            .success()
    );
    holds(&c, &image);
    for source in ["in.img", "in.qcow2", "packed", "- --size 3MiB"] {
        let line = format!("import v {source} --checksum sha256:{}", &sum[..64]);
        refused(&c, &mut piped(&line, "in.img"), "checksum mismatch");
    }
    refused(
        &c,
        &mut volume(&c, "import v in.img --checksum sha256:12"),
        "64",
    );
    refused(&c, &mut piped("import v - --size 2MiB", "in.img"), "larger");
    refused(&c, &mut volume(&c, "import v -"), "empty");

    // An MBR with a partition from sector 2,048 to one sector beyond the end.
    image[446..512].fill(0);
    image[450] = 0x83;
    image[454..462].copy_from_slice(&[2048_u32.to_le_bytes(), 4097_u32.to_le_bytes()].concat());
    image[510..512].copy_from_slice(&[0x55, 0xaa]);
    fs::write(c.scratch("cut"), &image).unwrap();
    for line in ["import v cut", "import v -", "import v - --size 4MiB"] {
        refused(&c, &mut piped(line, "cut"), "truncated");
    }
    assert!(piped("import v - --raw", "cut").status().unwrap().success());
    holds(&c, &image);
}

/// Serves one response per connection, and returns the URL.
fn http_server(responses: Vec<Vec<u8>>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/disk?secret", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for response in responses {
            let (mut socket, _) = listener.accept().unwrap();
            let lines = BufReader::new(&socket).lines().map_while(Result::ok);
            lines.take_while(|line| !line.is_empty()).for_each(drop);
            let _ = socket.write_all(&response);
        }
    });
    url
}

#[test]
fn a_download_is_imported_whole_or_not_at_all() {
    let c = small_cluster();
    let image = noisy_image(&c);
    let response = |head: &str, body: &[u8]| {
        let head = format!("HTTP/1.1 {head}\r\nConnection: close\r\n\r\n");
        [head.as_bytes(), body].concat()
    };
    let import = |responses: Vec<Vec<u8>>| {
        let mut command = volume(&c, &format!("import v {}", http_server(responses)));
        command.env("NO_PROXY", "127.0.0.1");
        command
    };
    let sized = format!("200 OK\r\nContent-Length: {}", image.len());
    let redirect = response("302 Found\r\nLocation: /other", &[]);
    let mut whole = import(vec![redirect, response(&sized, &image)]);
    assert!(whole.status().unwrap().success());
    holds(&c, &image);
    let chunk = [b"200000\r\n", &image[..2 << 20], b"\r\n"].concat();
    for (response, reason) in [
        (response(&sized, &image[..2 << 20]), "incomplete"),
        (
            response("200 OK\r\nTransfer-Encoding: chunked", &chunk),
            "incomplete",
        ),
        (response("200 OK", &image), "--checksum"),
        (response("404 Not Found", b"gone"), "404"),
        (response("200 OK", b"<!DOCTYPE html>Log in"), "HTML"),
    ] {
        refused(&c, &mut import(vec![response]), reason);
    }
}
