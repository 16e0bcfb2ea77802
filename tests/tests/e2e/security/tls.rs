//! TLS for NBD over TCP and for the data protocol.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, SystemTime};

use ashlar_proto::access::Role;
use ashlar_proto::address::{DATA_PROTOCOL, DataAddress};
use ashlar_tests::e2e::exposition::wait_metric;
use ashlar_tests::e2e::{
    Authority, Cluster, ClusterSpec, Export, Helper, NbdClient, RestartedDaemon, free_port, have,
    run, run_ok, wait_data_tls, wait_until,
};

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

#[test]
fn nbd_clients_come_with_a_certificate_of_the_cluster_or_not_at_all() {
    if !have(&["nbdinfo", "nbdcopy", "qemu-img"]) {
        return;
    }
    let cluster = Cluster::up(ClusterSpec {
        members: 1,
        tls: true,
        ..ClusterSpec::default()
    });
    cluster.volume("v", "64MiB", 3);
    cluster.ok(&["volume", "publish", "v", "--node", "node-1"]);
    let authority = Authority::of(&cluster);
    let own = cluster.scratch("own");
    authority.issue(&own, Role::Client, "node-1");
    let port = free_port();
    let address = format!("127.0.0.1:{port}");
    let export = Export::start_secure(&cluster, "v", &address, &["--tls-dir", text(&own)]);
    let uri = |directory: &Path| {
        format!(
            "nbds://localhost:{port}/v?tls-certificates={}",
            directory.display()
        )
    };

    let backup = cluster.scratch("backup");
    authority.issue(&backup, Role::Client, "backup");
    let info = run_ok("nbdinfo", &[&uri(&backup)]);
    assert!(info.contains("export-size: 67108864"), "{info}");
    let image = cluster.scratch("image");
    std::fs::write(&image, noise(64 << 20)).unwrap();
    run_ok("nbdcopy", &[text(&image), &uri(&backup)]);
    let credentials = format!(
        "tls-creds-x509,id=tls,endpoint=client,dir={}",
        backup.display()
    );
    let remote = format!(
        "driver=nbd,server.type=inet,server.host=localhost,server.port={port},export=v,tls-creds=tls"
    );
    let local = format!("driver=file,filename={}", image.display());
    run_ok(
        "qemu-img",
        &[
            "compare",
            "--object",
            &credentials,
            "--image-opts",
            &local,
            &remote,
        ],
    );

    // Without TLS, and with certificates that will not do.
    let plain = run("nbdinfo", &[format!("nbd://localhost:{port}/v")]);
    assert!(!plain.status.success());
    let stranger = cluster.scratch("stranger");
    Authority::new().issue(&stranger, Role::Client, "backup");
    // It believes the server, which does not believe it.
    for file in ["ca.crt", "ca-cert.pem"] {
        std::fs::copy(backup.join(file), stranger.join(file)).unwrap();
    }
    let late = cluster.scratch("late");
    let yesterday = SystemTime::now() - Duration::from_secs(24 * 3600);
    authority.issue_until(&late, Role::Client, "backup", yesterday);
    let daemon = cluster.scratch("daemon");
    authority.issue(&daemon, Role::Node, "node-1");
    // It may show none at all, as the server names the authorities that it trusts.
    let refused = run("nbdinfo", &[uri(&stranger)]);
    assert!(!refused.status.success(), "a stranger was let in");
    for (directory, reason) in [
        (&late, "expired"),
        (&daemon, "neither the client nor the admin role"),
    ] {
        let refused = run("nbdinfo", &[uri(directory)]);
        assert!(!refused.status.success(), "{reason}: it was let in");
        wait_until(reason, Duration::from_secs(60), || {
            export.log().contains(reason).then_some(())
        });
    }
    run_ok("nbdinfo", &[&uri(&backup)]);
    assert!(export.stop().success());
}

/// Bytes without a pattern.
fn noise(length: usize) -> Vec<u8> {
    let mut state = 1_u64;
    let mut next = || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state
    };
    (0..length / 8).flat_map(|_| next().to_le_bytes()).collect()
}

/// Looks at everything that crosses the loopback device, and counts the packets that have some text in them.
struct Sniffer {
    child: std::process::Child,
    result: PathBuf,
}

const SNIFF: &str = r#"
import os, signal, socket, sys
s = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3))
s.setsockopt(socket.SOL_SOCKET, 33, 64 << 20)
s.bind(("lo", 0))
s.settimeout(0.2)
on = True
def end(*_):
    global on
    on = False
signal.signal(signal.SIGTERM, end)
print("ready", flush=True)
seen = total = 0
# It may be far behind when it is told to end: it reads on up to a packet of its own, sent again until there was room for one.
last = os.urandom(16)
sender = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
sender.bind(("127.0.0.1", 0))
while True:
    if not on:
        sender.sendto(last, sender.getsockname())
    try:
        packet = s.recv(1 << 17)
    except socket.timeout:
        continue
    if packet.endswith(last):
        break
    total += len(packet)
    seen += sys.argv[1].encode() in packet
open(sys.argv[2], "w").write(f"{seen} {total}")
"#;

impl Sniffer {
    fn start(cluster: &Cluster, pattern: &str) -> Self {
        let result = cluster.scratch("sniffed");
        let _ = std::fs::remove_file(&result);
        let mut child = Command::new("/usr/bin/python3")
            .args(["-c", SNIFF, pattern, text(&result)])
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut ready = [0; 5];
        std::io::Read::read_exact(child.stdout.as_mut().unwrap(), &mut ready)
            .expect("the right to look at packets");
        Self { child, result }
    }

    /// Packets with the pattern, and bytes in all.
    fn stop(mut self) -> (u64, u64) {
        let pid = rustix::process::Pid::from_child(&self.child);
        rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
        self.child.wait().unwrap();
        let result = std::fs::read_to_string(&self.result).unwrap();
        let (seen, total) = result.split_once(' ').unwrap();
        (seen.parse().unwrap(), total.parse().unwrap())
    }
}

const SECRET: &str = "the formula for the secret sauce is";

/// Writes the secret all over the start of a volume, and reads it.
fn spread_secret(client: &mut NbdClient) {
    let block: Vec<u8> = SECRET.bytes().cycle().take(1 << 20).collect();
    for at in 0..8 {
        client.write(at << 20, &block).unwrap();
        assert!(client.read(at << 20, block.len()).unwrap() == block);
    }
    client.flush().unwrap();
}

#[test]
fn a_cluster_changes_over_to_tls_under_load_and_nothing_is_readable_any_more() {
    if !have(&["fio", "/usr/bin/python3"]) {
        return;
    }
    let cluster = Cluster::up(ClusterSpec {
        tls: true,
        ..ClusterSpec::default()
    });
    cluster.volume("v", "256MiB", 3);
    cluster.volume("secret", "64MiB", 3);
    for name in ["v", "secret"] {
        cluster.ok(&["volume", "publish", name, "--node", "node-1"]);
    }
    let authority = Authority::of(&cluster);
    let client = cluster.scratch("client");
    authority.issue(&client, Role::Client, "node-1");
    let tls = ["--tls-dir", text(&client)];
    let export = Export::start_with(&cluster, "v", "v", &tls);
    let secret = Export::start_with(&cluster, "secret", "secret", &tls);
    let mut reader = NbdClient::connect_unix(secret.socket(), "secret").unwrap();
    // The sniffer does see what is not encrypted.
    let sniffer = Sniffer::start(&cluster, SECRET);
    spread_secret(&mut reader);
    assert!(sniffer.stop().0 > 0);

    let uri = format!("--uri={}", export.uri());
    let aux = format!("--aux-path={}", cluster.dir().display());
    let fio = Command::new("fio")
        .args([
            "--thread",
            "--name=tls",
            "--ioengine=nbd",
            &uri,
            "--rw=randwrite",
            "--bsrange=4k-256k",
        ])
        .args([
            "--iodepth=16",
            "--size=256m",
            "--io_size=100g",
            "--verify=crc32c",
            &aux,
        ])
        .args([
            "--verify_fatal=1",
            "--verify_backlog=256",
            "--rate_iops=200",
            "--runtime=40",
            "--time_based",
        ])
        .stdout(Stdio::null())
        .spawn()
        .unwrap();
    let mut fio = Helper(fio);
    let mut daemons = Vec::new();
    for number in 1..=3 {
        daemons.push(RestartedDaemon::replace(&cluster, number, &["--data-tls"]));
        wait_data_tls(&cluster, number as usize);
        // What a daemon missed is pulled from another one: from one without TLS, then from one with it.
        cluster.wait_redundant("v", Duration::from_secs(60));
        cluster.wait_redundant("secret", Duration::from_secs(60));
    }
    // One dies; new certificates come for all while I/O goes on.
    daemons[1].kill();
    for number in 1..=3 {
        let directory = cluster.tls_dir(&format!("daemon-{number}"));
        authority.issue(&directory, Role::Node, &format!("node-{number}"));
    }
    authority.issue(&client, Role::Client, "node-1");
    daemons[1].start();
    cluster.wait_redundant("v", Duration::from_secs(60));
    cluster.wait_redundant("secret", Duration::from_secs(60));

    let sniffer = Sniffer::start(&cluster, SECRET);
    spread_secret(&mut reader);
    // A rebuild between daemons, too.
    daemons[2].kill();
    spread_secret(&mut reader);
    daemons[2].start();
    cluster.wait_redundant("secret", Duration::from_secs(60));
    let (seen, total) = sniffer.stop();
    assert_eq!(seen, 0, "in {total} bytes");
    assert!(total > 16 << 20, "only {total} bytes were seen");
    assert!(fio.0.wait().unwrap().success());
    cluster.wait_redundant("v", Duration::from_secs(60));
}

#[test]
fn a_daemon_that_clients_would_not_believe_does_not_serve() {
    let cluster = Cluster::up(ClusterSpec {
        members: 1,
        daemons: 1,
        tls: true,
        ..ClusterSpec::default()
    });
    let own = cluster.tls_dir("daemon-1");
    let authority = Authority::of(&cluster);
    // The metrics go by the newest files also while nobody connects.
    authority.issue(&own, Role::Node, "node-1");
    let (left, soon) = ("ashlar_certificate_remaining_seconds", 2.0 * 86_400.0);
    wait_metric(&cluster, "daemon-1", left, Duration::from_secs(15), |s| {
        s < soon
    });
    authority.issue(&own, Role::Node, "node-2");
    let wrong = RestartedDaemon::replace(&cluster, 1, &["--data-tls"]);
    wait_until("the daemon's refusal", Duration::from_secs(60), || {
        let log = wrong.log();
        log.contains("clients expect node/node-1").then_some(())
    });
}

/// Speaks TLS with a disk, with a certificate, and asks for nothing.
fn knock(address: &str, directory: &Path) {
    let file = |name: &str| directory.join(name).display().to_string();
    let output = Command::new("openssl")
        .args(["s_client", "-connect", address])
        .args(["-alpn", std::str::from_utf8(DATA_PROTOCOL).unwrap()])
        .args(["-cert", &file("tls.crt"), "-key", &file("tls.key")])
        .args(["-CAfile", &file("ca.crt")])
        .stdin(Stdio::null())
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&output.stdout);
    assert!(said.contains("Certificate chain"), "no TLS there: {said}");
}

#[test]
fn whoever_reaches_a_disk_without_the_right_certificate_is_sent_away() {
    if !have(&["openssl"]) {
        return;
    }
    let cluster = Cluster::up(ClusterSpec {
        members: 1,
        daemons: 1,
        tls: true,
        ..ClusterSpec::default()
    });
    let daemon = RestartedDaemon::replace(&cluster, 1, &["--data-tls"]);
    wait_data_tls(&cluster, 1);
    let disk = cluster.json(&["disk", "list"])[0].clone();
    let address = DataAddress::parse(disk["data_address"].as_str().unwrap());
    let authority = Authority::of(&cluster);
    let directory = cluster.scratch("visitor");
    let refused = |why: &str| {
        knock(address.host_port, &directory);
        wait_until(why, Duration::from_secs(60), || {
            daemon.log().contains(why).then_some(())
        });
    };
    let yesterday = SystemTime::now() - Duration::from_secs(24 * 3600);
    authority.issue_until(&directory, Role::Client, "late", yesterday);
    refused("expired");
    Authority::new().issue(&directory, Role::Client, "stranger");
    refused("a CA that is not");
    authority.issue(&directory, Role::Controller, "driver");
    refused("is not authorized for the data protocol");
    // A local backup worker uses its metadata member's certificate.
    for (role, name) in [
        (Role::Client, "node-1"),
        (Role::Metadata, "1"),
        (Role::Backup, "w"),
    ] {
        authority.issue(&directory, role, name);
        knock(address.host_port, &directory);
    }
    authority.issue(&directory, Role::Controller, "last");
    refused("controller/last is not authorized for the data protocol");
    for let_in in ["client/node-1", "metadata/1", "backup/w"] {
        let refusal = format!("{let_in} is not authorized");
        assert!(!daemon.log().contains(&refusal), "{refusal}");
    }
}
