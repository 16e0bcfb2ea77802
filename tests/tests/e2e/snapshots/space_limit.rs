//! The limit on the space of a volume's snapshots.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::time::Duration;

use ashlar_tests::e2e::{Cluster, ClusterSpec, Export, NbdClient, wait_until};

#[test]
fn snapshots_beyond_the_limit_are_refused_while_writes_and_backups_continue() {
    let c = Cluster::up(ClusterSpec {
        members: 1,
        daemons: 1,
        ..ClusterSpec::default().with_disks("256MiB")
    });
    c.volume("data", "8MiB", 1);
    c.ok(&[
        "volume",
        "label",
        "data",
        "ashlar.io/snapshot-space-limit=150%",
    ]);
    let export = Export::start(&c, "data");
    let mut client = NbdClient::connect_unix(export.socket(), "data").unwrap();
    let mut overwrite = |byte| {
        (0..8).for_each(|part| client.write(part << 20, &vec![byte; 1 << 20]).unwrap());
        client.flush().unwrap();
    };
    let snapshot = |name| c.ashlar(&["snapshot", "create", "data", "--name", name]);
    let limit = Duration::from_secs(120);

    overwrite(1);
    assert!(snapshot("first").status.success());
    overwrite(2);
    let refusal = wait_until("a refusal", limit, || {
        let output = snapshot("second");
        if output.status.success() {
            // The disk has yet to report its use.
            c.ok(&["snapshot", "delete", "second", "--yes"]);
            return None;
        }
        Some(String::from_utf8(output.stderr).unwrap())
    });
    assert!(refusal.contains("the limit is 12"), "{refusal}");
    overwrite(3);
    let repository = format!("--to=file://{}", c.scratch("repository").display());
    c.ok(&["backup", "create", "--volume=data", &repository]);
    c.ok(&["snapshot", "delete", "first", "--yes"]);
    wait_until("room for a snapshot", limit, || {
        snapshot("third").status.success().then_some(())
    });
}
