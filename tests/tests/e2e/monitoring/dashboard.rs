//! The dashboard of real members: its data, its access control and its rendering in a browser.
#![expect(clippy::unwrap_used, reason = "tests")]

mod browser;

use std::io::{Read as _, Write as _};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use ashlar_proto::access::Role;
use ashlar_tests::e2e::{
    Authority, Cluster, ClusterSpec, Export, Helper, NbdClient, RestartedDaemon, binary,
    exposition, free_address, have, run, wait_until,
};
use serde_json::{Value, json};

const LIMIT: Duration = Duration::from_secs(40);
const MIB: u64 = 1 << 20;
const TOKEN: &str = "correct-horse-battery";

/// A member that does not lead, started again with the dashboard.
fn follower_with_dashboard(cluster: &Cluster, address: &str, more: &[&str]) -> RestartedDaemon {
    let leader = cluster.leader();
    let follower = (1..=3).find(|n| *n != leader).unwrap();
    let mut arguments = vec!["--dashboard", address];
    arguments.extend(more);
    let name = format!("metadata-{follower}");
    let member = RestartedDaemon::replace_process(cluster, &name, &arguments);
    let what = format!("a dashboard at {address}: {}", member.log());
    wait_until(&what, LIMIT, || std::net::TcpStream::connect(address).ok());
    member
}

/// A view, which must be there.
fn view(address: &str, path: &str) -> Value {
    let answer = wait_until(path, LIMIT, || {
        let answer = exposition::get(address, &format!("/api/v1/{path}"));
        answer.ok().filter(|(status, _)| *status != 503)
    });
    assert_eq!(answer.0, 200, "{path}: {}", answer.1);
    serde_json::from_str(&answer.1).unwrap()
}

/// A volume of a name that would be markup if somebody made it so, in a label.
fn labelled_volume(cluster: &Cluster) {
    cluster.ok(&["pool", "create", "default"]);
    for (name, team) in [("data", "<img src=x onerror=alert(1)>"), ("logs", "web")] {
        let label = format!("team={team}");
        let create = [
            "volume", "create", name, "--size", "64MiB", "--label", &label,
        ];
        cluster.ok(&create);
    }
}

/// `ashlar top`: for programs, as a text, and live in a terminal until a key ends it. There are two volumes, of which one has data.
fn check_top(cluster: &Cluster) {
    let top = cluster.json(&["top", "--sort", "used"]);
    assert_eq!(top["volumes"][0]["name"], "data", "{top}");
    assert_eq!(top["volumes_total"], 2);
    assert_eq!(top["disks"].as_array().unwrap().len(), 3);
    assert!(
        cluster
            .ok(&["top", "--filter", "team=web"])
            .contains("logs")
    );
    if !have(&["script"]) {
        return;
    }
    let (program, directory) = (binary("ashlar"), cluster.dir());
    let top = format!("{} --dir {} top", program.display(), directory.display());
    let mut terminal = cluster.command(Path::new("script"));
    terminal.args(["--quiet", "--return", "--command", &top, "/dev/null"]);
    terminal.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut terminal = Helper(terminal.spawn().unwrap());
    let mut keys = terminal.0.stdin.take().unwrap();
    let mut shown = terminal.0.stdout.take().unwrap();
    let (mut screens, mut part) = (String::new(), [0; 4096]);
    for (title, key) in [("VOLUME ", "\t"), ("DISK ", "q")] {
        // A screen is drawn every two seconds, until the command ends.
        while !screens.contains(title) {
            let length = shown.read(&mut part).unwrap();
            assert!(length > 0, "no {title}: {screens}");
            screens.push_str(&String::from_utf8_lossy(&part[..length]));
        }
        keys.write_all(key.as_bytes()).unwrap();
    }
    assert!(terminal.0.wait().unwrap().success(), "{screens}");
}

/// Of volumes that claims have, their labels tell costs apart.
fn check_costs_by_claims(cluster: &Cluster) {
    let named = "csi.storage.k8s.io/pv/name=pvc-1";
    let create = [
        "volume", "create", "shop", "--size", "64MiB", "--label", named,
    ];
    cluster.ok(&create);
    let claim =
        json!({ "metadata": { "labels": { "team": "shop" } }, "spec": { "volumeName": "pvc-1" } });
    let claims = cluster.scratch("claims.json");
    let list = json!({ "kind": "PersistentVolumeClaimList", "items": [claim] });
    std::fs::write(&claims, list.to_string()).unwrap();
    let by_team = ["volume", "usage", "--by", "team", "--pvc-list"];
    let usage = cluster.json(&[&by_team[..], &[claims.to_str().unwrap()]].concat());
    let rows = usage.as_array().unwrap().iter();
    let rows: Vec<_> = rows.map(|r| (&r["value"], &r["volumes"])).collect();
    assert_eq!(rows, [(&json!(""), &json!(2)), (&json!("shop"), &json!(1))]);
}

#[test]
fn a_follower_shows_what_the_leader_knows() {
    let cluster = Cluster::up(ClusterSpec::default());
    labelled_volume(&cluster);
    let address = free_address();
    let _member = follower_with_dashboard(&cluster, &address, &[]);
    let export = Export::start(&cluster, "data");
    let mut client = NbdClient::connect_unix(export.socket(), "data").unwrap();
    let block = vec![7; usize::try_from(MIB).unwrap()];
    // Reports come every few seconds, and only what is asked for meanwhile is in them.
    let busy = wait_until("the volume's activity", LIMIT, || {
        for at in 0..16 {
            client.write(at * MIB, &block).unwrap();
        }
        let found = view(&address, "volumes?sort=iops&page_size=1");
        let first = found["volumes"][0].clone();
        let rate = first["activity"]["write_bytes_per_second"]
            .as_f64()
            .unwrap();
        (rate > 0.0).then_some(first)
    });
    assert_eq!(busy["name"], "data");
    assert_eq!(busy["replicas"].as_array().unwrap().len(), 3);
    assert!(busy["activity"]["write_p99_ms"].as_f64().unwrap() > 0.0);
    let found = view(&address, "volumes?filter=team%3Dweb");
    assert_eq!(
        (&found["total"], &found["volumes"][0]["name"]),
        (&1.into(), &"logs".into())
    );
    // Without a page, as the command prints it.
    let path = "volumes?filter=team%3Dweb";
    let printed = cluster.json(&["dashboard", "--print", path]);
    assert_eq!(printed["volumes"][0]["name"], "logs", "{printed}");
    assert_eq!(
        view(&address, "volumes?page=2&page_size=1")["volumes"][0]["name"],
        "logs"
    );

    let overview = view(&address, "overview");
    assert_eq!(overview["leader_id"], cluster.leader());
    assert_eq!(
        (&overview["volumes"]["ok"], &overview["volumes"]["attached"]),
        (&2.into(), &1.into())
    );
    assert_eq!(overview["disks"]["alive"], 3);
    assert_eq!(overview["members"].as_array().unwrap().len(), 3);
    let nodes = view(&address, "nodes");
    assert_eq!(nodes["nodes"][0]["disks"][0]["state"], "alive");
    wait_until("a sample with activity", LIMIT, || {
        client.write(0, &block).unwrap();
        let history = view(&address, "history");
        let mut samples = history["samples"].as_array().unwrap().iter();
        samples
            .any(|s| s["write_iops"].as_f64().unwrap() > 0.0)
            .then_some(())
    });
    let audit = view(&address, "audit?limit=50");
    let entries = audit["entries"].as_array().unwrap();
    assert!(
        entries
            .iter()
            .any(|e| e["method"] == "CreateVolume" && e["outcome"] == "OK"),
        "{audit}"
    );

    check_top(&cluster);
    check_costs_by_claims(&cluster);
    cluster.ok(&["dev", "kill", "daemon-2"]);
    wait_until("the lost replica", LIMIT, || {
        client.write(0, &block).unwrap();
        let rebuilds = view(&address, "rebuilds");
        (rebuilds["rebuilds"][0]["volume"] == "data").then_some(())
    });
    cluster.ok(&["dev", "start", "daemon-2"]);

    for (path, status) in [
        ("/api/v1/nothing", 404),
        ("/api/v1/volumes?sort=x", 400),
        ("/api/v1/nodes?x=1", 400),
        ("/etc", 404),
    ] {
        assert_eq!(exposition::get(&address, path).unwrap().0, status, "{path}");
    }
    let mut stream = std::net::TcpStream::connect(&address).unwrap();
    write!(stream, "POST /api/v1/overview HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\ncontent-length: 0\r\n\r\n").unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    assert_eq!(exposition::read_answer(&answer).unwrap().0, 405);
}

/// Asks over TLS as openssl does it, with a certificate or without; `None`: there was no answer.
fn ask(address: &str, tls: Option<&Path>, headers: &str) -> Option<(u16, String)> {
    let mut command = Command::new("openssl");
    command.args([
        "s_client", "-quiet", "-alpn", "http/1.1", "-connect", address,
    ]);
    if let Some(directory) = tls {
        command.arg("-cert").arg(directory.join("tls.crt"));
        command.arg("-key").arg(directory.join("tls.key"));
    }
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let mut stdin = child.stdin.take().unwrap();
    let request =
        format!("GET /api/v1/overview HTTP/1.1\r\nhost: a\r\nconnection: close\r\n{headers}\r\n");
    let sent = stdin.write_all(request.as_bytes());
    let output = child.wait_with_output().unwrap();
    sent.ok()?;
    exposition::read_answer(&String::from_utf8_lossy(&output.stdout))
}

#[test]
fn only_administrators_and_who_has_the_token_are_told_anything() {
    if !have(&["openssl"]) {
        return;
    }
    let cluster = Cluster::up(ClusterSpec {
        tls: true,
        ..ClusterSpec::default()
    });
    let (address, token) = (free_address(), cluster.scratch("token"));
    std::fs::write(&token, TOKEN).unwrap();
    run("chmod", &["600", token.to_str().unwrap()]);
    let more = ["--dashboard-token-file", token.to_str().unwrap()];
    let _member = follower_with_dashboard(&cluster, &address, &more);
    let admin = cluster.tls_dir("admin");
    let (status, body) = wait_until("an answer", LIMIT, || {
        ask(&address, Some(&admin), "").filter(|(status, _)| *status != 503)
    });
    assert_eq!(status, 200, "{body}");
    let authority = Authority::of(&cluster);
    for (role, name) in [
        (Role::Node, "node-1"),
        (Role::Client, "node-1"),
        (Role::Controller, "x"),
    ] {
        let directory = cluster.scratch(role.name());
        authority.issue(&directory, role, name);
        assert_eq!(
            ask(&address, Some(&directory), "").unwrap().0,
            403,
            "{role}"
        );
    }
    let stranger = cluster.scratch("stranger");
    Authority::new().issue(&stranger, Role::Admin, "ann");
    for directory in [None, Some(stranger.as_path())] {
        let (status, body) = ask(&address, directory, "").unwrap();
        assert_eq!(status, 401, "{body}");
        assert!(!body.contains("leader_id"));
        let right = format!("authorization: Bearer {TOKEN}\r\n");
        assert_eq!(ask(&address, directory, &right).unwrap().0, 200);
        let wrong = "authorization: Bearer wrong-horse-battery\r\n";
        assert_eq!(ask(&address, directory, wrong).unwrap().0, 401);
    }
    // Plain HTTP gets nothing.
    assert!(exposition::get(&address, "/").is_err());
}
