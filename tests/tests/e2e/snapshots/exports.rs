//! One `nbd-client serve` with a volume and its snapshots.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::time::Duration;

use ashlar_tests::e2e::{Cluster, ClusterSpec, Export, NbdClient, wait_until};

#[test]
fn one_process_serves_a_volume_and_its_snapshots_and_refuses_duplicates() {
    const SOON: Duration = Duration::from_secs(90);
    let cluster = Cluster::up(ClusterSpec {
        members: 1,
        daemons: 1,
        tls: true,
        ..ClusterSpec::default()
    });
    cluster.volume("v", "4MiB", 1);
    let socket = |name: &str| cluster.scratch(&format!("{name}.sock"));
    let connect = |name: &str| {
        wait_until(name, SOON, || {
            NbdClient::connect_unix(&socket(name), name).ok()
        })
    };
    let export = Export::start(&cluster, "v");
    for (name, byte) in [("a", 1), ("b", 2)] {
        connect("v").write(0, &[byte; 4096]).unwrap();
        cluster.ok(&["snapshot", "create", "v", "--name", name]);
    }
    assert!(export.stop().success());

    let [at_a, at_b] = ["a", "b"].map(|name| format!("--socket={}", socket(name).display()));
    let shown = cluster.json(&["snapshot", "show", "a"]);
    let by_id = format!("--snapshot={}", shown["id"].as_str().unwrap());
    for (last, at, expected) in [
        ("--volume=v", &at_b, "volume \"v\": it is listed twice"),
        (&by_id, &at_b, "snapshot \"a\": it is listed twice"),
        ("--snapshot=b", &at_a, "\"a\" also uses"),
    ] {
        let error = Export::refused(&cluster, "v", &["--snapshot=a", &at_a, last, at]);
        assert!(error.contains(expected), "{error}");
    }

    let args = ["--threads=1", "--snapshot=a", &at_a, "--snapshot=b", &at_b];
    let export = Export::start_with(&cluster, "v", "v", &args);
    let [mut a, mut b, mut volume] = ["a", "b", "v"].map(connect);
    volume.write(0, &[3; 4096]).unwrap();
    for (client, byte) in [(&mut a, 1), (&mut b, 2), (&mut volume, 3)] {
        assert_eq!(client.read(0, 4096).unwrap(), [byte; 4096]);
    }

    // The end of one export leaves the others, which have the same client id.
    cluster.ok(&["snapshot", "delete", "a", "--yes"]);
    wait_until("the deleted export ends", SOON, || a.read(0, 4096).err());
    cluster.ok(&["snapshot", "create", "v", "--name", "c"]);
    volume.write(0, &[4; 4096]).unwrap();
    assert_eq!(b.read(0, 4096).unwrap(), [2; 4096]);
    assert!(export.stop().success());
    assert_eq!(cluster.json(&["volume", "show", "v"])["clean"], true);
}
