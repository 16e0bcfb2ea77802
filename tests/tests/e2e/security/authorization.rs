//! Certificates, roles, node impersonation and the audit log.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use ashlar_platform::grpc;
use ashlar_platform::identity::{CA_FILE, Tls};
use ashlar_platform::level;
use ashlar_proto::access::Role;
use ashlar_proto::rpc::daemon as daemon_pb;
use ashlar_proto::rpc::daemon::storage_daemon_client::StorageDaemonClient;
use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::rpc::metadata::metadata_client::MetadataClient;
use ashlar_proto::rpc::raft as raft_pb;
use ashlar_proto::rpc::raft::raft_client::RaftClient;
use ashlar_tests::e2e::{Authority, Cluster, ClusterSpec, Export, NbdClient, binary, wait_until};
use serde_json::Value;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

fn secure(members: u32) -> Cluster {
    Cluster::up(ClusterSpec {
        members,
        disk_size: "256MiB",
        tls: true,
        ..ClusterSpec::default()
    })
}

pub(crate) fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap()
}

/// A certificate of the cluster's authority, made by `ashlar certs`.
fn issue(cluster: &Cluster, role: &str, name: &str) -> PathBuf {
    let out = cluster.scratch(&format!("{role}-{name}"));
    let ca = cluster.tls_dir("ca");
    let (ca, place) = (ca.to_str().unwrap(), out.to_str().unwrap());
    cluster.ok(&["certs", "issue", role, name, "--ca", ca, "--out", place]);
    out
}

/// A channel as whoever a directory says.
fn channel(address: &str, directory: &Path, server: Role) -> Channel {
    let tls = Tls::open(directory).unwrap();
    let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
    grpc::connect_lazy(&endpoint, Some(&Arc::clone(&tls)), server)
}

fn metadata(cluster: &Cluster, directory: &Path) -> MetadataClient<Channel> {
    let addresses = cluster.metadata();
    let first = addresses.split(',').next().unwrap();
    MetadataClient::new(channel(first, directory, Role::Metadata))
}

fn request() -> Vec<u8> {
    uuid::Uuid::new_v4().into_bytes().to_vec()
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(answer: Result<T, Status>, code: Code, why: &str) {
    let status = answer.expect_err("it was allowed");
    assert_eq!(status.code(), code, "{status}");
    assert!(status.message().contains(why), "{status}");
}

/// Runs `ashlar` against addresses, with or without a certificate.
fn ashlar(metadata: &str, tls: Option<&Path>, args: &[&str]) -> Output {
    let mut command = Command::new(binary("ashlar"));
    command.args(["--timeout", "2", "--metadata", metadata]);
    if let Some(directory) = tls {
        command.arg("--tls-dir").arg(directory);
    }
    command.args(args).output().unwrap()
}

fn said(output: &Output) -> String {
    assert!(!output.status.success(), "{output:?}");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
fn a_secure_cluster_serves_volumes_and_refuses_strangers() {
    let cluster = secure(3);
    cluster.volume("v", "64MiB", 3);
    let export = Export::start(&cluster, "v");
    let mut nbd = NbdClient::connect_unix(export.socket(), "v").unwrap();
    nbd.write(0, &[7; 4096]).unwrap();
    assert_eq!(nbd.read(0, 4096).unwrap(), vec![7; 4096]);
    drop(nbd);
    drop(export);

    let members = cluster.metadata();
    let plain = said(&ashlar(&members, None, &["pool", "list"]));
    assert!(
        plain.contains("requires TLS") && plain.contains("--tls-dir"),
        "{plain}"
    );

    // Another authority: the client finds out first; one that does not care is told by the server.
    let foreign = cluster.scratch("foreign");
    let stranger = cluster.scratch("stranger");
    let (ca, out) = (foreign.to_str().unwrap(), stranger.to_str().unwrap());
    cluster.ok(&["certs", "init", "--ca", ca]);
    cluster.ok(&["certs", "issue", "admin", "eve", "--ca", ca, "--out", out]);
    let wrong = said(&ashlar(&members, Some(&stranger), &["pool", "list"]));
    assert!(wrong.contains("signed by a CA that is not"), "{wrong}");
    let trusting = |directory: &Path| {
        // Trusts the cluster, and is not trusted by it.
        let both = [cluster.tls_dir("ca"), foreign.clone()]
            .map(|d| std::fs::read(d.join(CA_FILE)).unwrap());
        std::fs::write(directory.join(CA_FILE), both.concat()).unwrap();
        runtime().block_on(async {
            metadata(&cluster, directory)
                .list_pools(pb::ListPoolsRequest::default())
                .await
        })
    };
    assert_refused(
        trusting(&stranger),
        Code::Unauthenticated,
        "a CA that is not",
    );

    // Signed by the cluster's own authority.
    let expired = cluster.scratch("expired");
    let until = SystemTime::now() - Duration::from_secs(60 * 3600);
    Authority::of(&cluster).issue_until(&expired, Role::Admin, "old", until);
    assert_refused(
        trusting(&expired),
        Code::Unauthenticated,
        "expired 2 days ago",
    );

    let client = issue(&cluster, "client", "node-1");
    let no_right = said(&ashlar(
        &members,
        Some(&client),
        &["pool", "create", "mine"],
    ));
    assert!(
        no_right.contains("client/node-1 may not call"),
        "{no_right}"
    );
}

#[test]
fn tls_and_plain_text_do_not_mix_and_nothing_starts_without_a_word() {
    let cluster = Cluster::up(ClusterSpec {
        members: 1,
        daemons: 1,
        disk_size: "256MiB",
        ..ClusterSpec::default()
    });
    let ca = cluster.scratch("ca");
    let own = cluster.scratch("own");
    let (ca, out) = (ca.to_str().unwrap(), own.to_str().unwrap());
    cluster.ok(&["certs", "init", "--ca", ca]);
    cluster.ok(&["certs", "issue", "admin", "ann", "--ca", ca, "--out", out]);
    let plain = said(&ashlar(&cluster.metadata(), Some(&own), &["pool", "list"]));
    assert!(plain.contains("does not speak TLS"), "{plain}");

    let scratch = cluster.scratch("unused");
    let data = scratch.to_str().unwrap();
    for (program, args) in [
        ("metadata-raft", vec!["--id", "1", "--data", data]),
        (
            "storage-daemon",
            vec![
                "serve",
                "--metadata",
                "127.0.0.1:1",
                "--node-name",
                "a",
                "--data-dir",
                data,
            ],
        ),
        (
            "nbd-client",
            vec![
                "serve",
                "--metadata",
                "127.0.0.1:1",
                "--volume",
                "v",
                "--socket",
                data,
            ],
        ),
        (
            "csi-driver",
            vec![
                "--mode",
                "controller",
                "--metadata",
                "127.0.0.1:1",
                "--endpoint",
                "unix:///nowhere/csi.sock",
            ],
        ),
    ] {
        let refusal = |insecure: Option<&str>| {
            let mut command = Command::new(binary(program));
            command
                .args(&args)
                .envs(insecure.map(|value| ("ASHLAR_INSECURE", value)));
            said(&command.output().unwrap())
        };
        for insecure in [None, Some("false "), Some("false\r")] {
            let text = refusal(insecure);
            assert!(
                text.contains("--tls-dir") && text.contains("--insecure"),
                "{program}: {text}"
            );
        }
        let text = refusal(Some("disabled"));
        assert!(text.contains("expected true or false"), "{program}: {text}");
    }
    assert!(!scratch.exists(), "something was made before");
}

/// The row of a list in which `key` is a name.
fn row(list: &Value, name: &str, key: &str) -> Value {
    let mut all = list.as_array().unwrap().iter();
    all.find(|row| row[key] == name).unwrap().clone()
}

/// Its id, as messages have it.
fn id(row: &Value) -> Vec<u8> {
    let id = uuid::Uuid::parse_str(row["id"].as_str().unwrap()).unwrap();
    id.into_bytes().to_vec()
}

#[test]
fn a_node_acts_for_itself_only() {
    let cluster = secure(3);
    cluster.volume("v", "64MiB", 3);
    let (nodes, disks) = (
        cluster.json(&["node", "list"]),
        cluster.json(&["disk", "list"]),
    );
    let node = |name| id(&row(&nodes, name, "name"));
    let (own, other) = (node("node-1"), node("node-2"));
    let foreign_disk = id(&row(&disks, "node-2", "node"));
    let volume = id(&cluster.json(&["volume", "show", "v"]));

    let as_node = cluster.tls_dir("daemon-1");
    let as_client = issue(&cluster, "client", "node-1");
    let pretends = "may not act for node node-2";
    runtime().block_on(async {
        let mut node = metadata(&cluster, &as_node);
        let mut client = metadata(&cluster, &as_client);
        let register = |name: &str, node_id: &[u8]| pb::RegisterNodeRequest {
            request_id: request(),
            node_id: node_id.to_vec(),
            name: name.to_owned(),
            ..Default::default()
        };
        let denied = Code::PermissionDenied;
        assert_refused(
            node.register_node(register("node-2", &own)).await,
            denied,
            pretends,
        );
        assert_refused(
            node.register_node(register("node-1", &other)).await,
            denied,
            pretends,
        );
        let beat = |id: &[u8]| pb::HeartbeatRequest {
            node_id: id.to_vec(),
            speaks_level: level::LEVEL,
            ..Default::default()
        };
        assert_refused(node.heartbeat(beat(&other)).await, denied, pretends);
        node.heartbeat(beat(&own)).await.unwrap();
        let take = pb::RegisterDiskRequest {
            request_id: request(),
            disk_id: foreign_disk,
            node_id: own.clone(),
            path: "/mine".to_owned(),
            data_address: "127.0.0.1:1".to_owned(),
            capacity_bytes: 1 << 30,
            ..Default::default()
        };
        assert_refused(
            node.register_disk(take).await,
            denied,
            "served by another node",
        );

        let open = |node_id: &[u8], mode: pb::AttachMode| pb::OpenVolumeRequest {
            request_id: request(),
            volume_id: volume.clone(),
            client_id: vec![9; 16],
            node_id: node_id.to_vec(),
            mode: mode as i32,
            speaks_level: level::LEVEL,
            ..Default::default()
        };
        let exclusive = pb::AttachMode::Exclusive;
        assert_refused(
            node.open_volume(open(&own, exclusive)).await,
            denied,
            "only attach volumes for maintenance",
        );
        assert_refused(
            client.open_volume(open(&other, exclusive)).await,
            denied,
            pretends,
        );
        assert_refused(
            client.open_volume(open(&[], exclusive)).await,
            denied,
            "--node node-1",
        );
        // Published to nobody is not given to everybody.
        let unpublished = client.open_volume(open(&own, exclusive)).await;
        assert_refused(unpublished, denied, "neither published to its node");
        cluster.ok(&["volume", "publish", "v", "--node", "node-1"]);
        let epoch = client.open_volume(open(&own, exclusive)).await.unwrap();
        let epoch = epoch.into_inner().volume.unwrap().epoch;
        // Everybody can read who holds a volume, and still not speak for it.
        let close = pb::CloseVolumeRequest {
            request_id: request(),
            volume_id: volume.clone(),
            client_id: vec![9; 16],
            epoch,
            clean: false,
            sharer_id: Vec::new(),
            returns: false,
        };
        let mut neighbour = metadata(&cluster, &issue(&cluster, "client", "node-2"));
        let refused = neighbour.close_volume(close.clone()).await;
        assert_refused(refused, denied, "may not act for node node-1");
        client.close_volume(close).await.unwrap();

        // Only members speak Raft, and only administrators to daemons.
        let addresses = cluster.metadata();
        let member = addresses.split(',').next().unwrap();
        let mut raft = RaftClient::new(channel(member, &as_node, Role::Metadata));
        let vote = raft.vote(raft_pb::Envelope::default()).await;
        assert_refused(vote, denied, "allowed roles: metadata");
        let daemon = nodes[0]["admin_address"].as_str().unwrap();
        let mut daemon = StorageDaemonClient::new(channel(daemon, &as_client, Role::Node));
        let drop = daemon
            .drop_replica(daemon_pb::DropReplicaRequest::default())
            .await;
        assert_refused(drop, denied, "client/node-1 may not call");
    });
    // A real daemon under another's name.
    let output = Command::new(binary("storage-daemon"))
        .args([
            "serve",
            "--metadata",
            &cluster.metadata(),
            "--node-name",
            "node-2",
        ])
        .arg("--data-dir")
        .arg(cluster.scratch("liar"))
        .arg("--tls-dir")
        .arg(&as_node)
        .stdout(Stdio::null())
        .stderr(std::fs::File::create(cluster.scratch("liar.log")).unwrap())
        .spawn();
    let mut liar = output.unwrap();
    wait_until("the liar is refused", Duration::from_secs(60), || {
        let log = std::fs::read_to_string(cluster.scratch("liar.log")).unwrap();
        log.contains(pretends).then_some(())
    });
    liar.kill().unwrap();
    liar.wait().unwrap();
}

#[test]
fn a_disk_goes_to_the_node_that_has_it_and_to_none_that_knows_of_it() {
    let cluster = secure(1);
    let own = id(&row(&cluster.json(&["node", "list"]), "node-1", "name"));
    let known = row(&cluster.json(&["disk", "list"]), "node-2", "node");
    let wait = |node: &str, alive: bool| {
        wait_until("the disk to change", Duration::from_secs(60), || {
            let disks = cluster.json(&["disk", "list"]);
            let now = row(&disks, known["id"].as_str().unwrap(), "id");
            (now["node"] == node && now["alive"] == alive).then_some(())
        });
    };
    cluster.ok(&["dev", "kill", "daemon-2"]);
    wait("node-2", false);
    runtime().block_on(async {
        let mut node = metadata(&cluster, &cluster.tls_dir("daemon-1"));
        for secret in [Vec::new(), id(&known), vec![0; 32]] {
            let take = pb::RegisterDiskRequest {
                request_id: request(),
                disk_id: id(&known),
                node_id: own.clone(),
                path: "/mine".to_owned(),
                data_address: "127.0.0.1:1".to_owned(),
                capacity_bytes: 1 << 30,
                secret,
                ..Default::default()
            };
            let taken = node.register_disk(take).await;
            let denied = Code::PermissionDenied;
            assert_refused(taken, denied, "did not prove that it has disk");
        }
    });
    // It is put into that machine.
    let path = known["path"].as_str().unwrap();
    cluster.ok(&["disk", "add", "--node", "node-1", path]);
    wait("node-1", true);
}

#[test]
fn a_client_has_the_volumes_of_its_node_and_their_snapshots_only() {
    let cluster = secure(1);
    for name in ["mine", "other"] {
        cluster.volume(name, "64MiB", 3);
        let export = Export::start(&cluster, name);
        let mut nbd = NbdClient::connect_unix(export.socket(), name).unwrap();
        nbd.write(0, &[7; 4096]).unwrap();
        cluster.ok(&["snapshot", "create", name, "--name", &format!("of-{name}")]);
        drop(nbd);
        assert!(export.stop().success());
    }
    cluster.ok(&["volume", "publish", "mine", "--node", "node-1"]);
    let client = issue(&cluster, "client", "node-1");
    let tls = ["--tls-dir", client.to_str().unwrap()];
    let why = Export::refused(&cluster, "other", &tls);
    assert!(
        why.contains("ashlar volume publish other --node node-1"),
        "{why}"
    );

    let snapshots = cluster.json(&["snapshot", "list"]);
    let view = |name: &str, client_key: Vec<u8>| pb::ViewSnapshotRequest {
        snapshot_id: id(&row(&snapshots, name, "name")),
        client_id: vec![9; 16],
        client_key,
        follows_splits: true,
    };
    let key = || vec![5; 32];
    let denied = Code::PermissionDenied;
    runtime().block_on(async {
        let mut client = metadata(&cluster, &client);
        let given = client.view_snapshot(view("of-mine", key())).await.unwrap();
        assert!(!given.into_inner().ticket.is_empty());
        let foreign = client.view_snapshot(view("of-other", key())).await;
        assert_refused(foreign, denied, "has no access to volume other");
        // The CSI controller asks which blocks have data, and reads none.
        let mut driver = metadata(&cluster, &issue(&cluster, "controller", "csi"));
        let shown = driver.view_snapshot(view("of-other", Vec::new())).await;
        assert!(shown.unwrap().into_inner().ticket.is_empty());
        let read = driver.view_snapshot(view("of-other", key())).await;
        assert_refused(read, denied, "may not get a ticket");
        let mut node = metadata(&cluster, &cluster.tls_dir("daemon-1"));
        let looked = node.view_snapshot(view("of-mine", Vec::new())).await;
        assert_refused(looked, denied, "may not call");
    });

    // Until it is taken back.
    let export = Export::start_with(&cluster, "mine", "mine", &tls);
    assert!(export.stop().success());
    cluster.ok(&["volume", "unpublish", "mine", "--yes"]);
    let why = Export::refused(&cluster, "mine", &tls);
    assert!(why.contains("has no access to volume mine"), "{why}");
}

/// Lines of all members' audit logs about a method.
fn audited(cluster: &Cluster, method: &str) -> Vec<Value> {
    let mut found = Vec::new();
    for member in 1..=3 {
        let path = cluster.dir().join(format!("logs/metadata-{member}.audit"));
        let text = std::fs::read_to_string(path).unwrap();
        let lines = text
            .lines()
            .map(|l| serde_json::from_str::<Value>(l).unwrap());
        found.extend(lines.filter(|l| l["method"] == method));
    }
    found
}

#[test]
fn every_change_is_in_the_audit_log_once_with_who_asked_first() {
    let cluster = secure(3);
    let ann = issue(&cluster, "admin", "ann");
    let leader = cluster.leader();
    let members = cluster.metadata();
    let follower = members
        .split(',')
        .zip(1..)
        .find(|(_, n)| *n != leader)
        .unwrap()
        .0;
    let run = |args: &[&str]| ashlar(follower, Some(&ann), args);
    assert!(run(&["pool", "create", "gold"]).status.success());
    assert!(
        run(&["volume", "create", "v", "--size", "64MiB", "--pool", "gold"])
            .status
            .success()
    );
    assert!(run(&["volume", "delete", "v", "--yes"]).status.success());
    assert!(!run(&["pool", "delete", "tin"]).status.success());
    let one = |method: &str| {
        let lines = audited(&cluster, method);
        assert_eq!(lines.len(), 1, "{method}: {lines:?}");
        let line = lines[0].clone();
        assert_eq!(
            (&line["role"], &line["name"]),
            (&"admin".into(), &"ann".into()),
            "{line}"
        );
        assert!(
            line["address"].as_str().unwrap().starts_with("127.0.0.1:"),
            "{line}"
        );
        assert_eq!(line["request_id"].as_str().unwrap().len(), 32, "{line}");
        assert!(line["timestamp"].is_string(), "{line}");
        line
    };
    assert_eq!(one("CreatePool")["object"], "pool gold");
    assert_eq!(one("CreateVolume")["outcome"], "OK");
    let deleted = one("DeleteVolume");
    assert!(
        deleted["object"]
            .as_str()
            .unwrap()
            .starts_with("volume v ("),
        "{deleted}"
    );
    assert_eq!(one("DeletePool")["outcome"], "NOT_FOUND");
    assert!(audited(&cluster, "ListPools").is_empty());

    let client = issue(&cluster, "client", "node-1");
    let remove = ["node", "remove", "node-1"];
    said(&ashlar(follower, Some(&client), &remove));
    let refused = audited(&cluster, "RemoveNode");
    assert_eq!(refused[0]["outcome"], "PERMISSION_DENIED", "{refused:?}");
    // Storage daemons tell in their own logs.
    let disk = cluster.json(&["disk", "list"])[0]["id"].clone();
    run(&["disk", "label", disk.as_str().unwrap(), "tier=gold"]);
    let told = |line: &str| line.contains("SetDiskLabels") && line.contains("admin/ann");
    assert!(cluster.logs().lines().any(told));
}
