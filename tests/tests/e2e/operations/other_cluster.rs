//! A new cluster at the address of an old one, whose storage daemon keeps running (I1 to I3).
#![expect(clippy::unwrap_used, reason = "tests")]

use std::time::Duration;

use ashlar_tests::e2e::{Cluster, ClusterSpec, Export, NbdClient, wait_until};

const LIMIT: Duration = Duration::from_secs(120);

#[test]
fn a_daemon_keeps_its_data_from_a_stranger_which_says_why_it_has_no_disk() {
    let cluster = Cluster::up(ClusterSpec {
        members: 1,
        daemons: 1,
        ..ClusterSpec::default()
    });
    cluster.wait_feature_level();
    cluster.volume("v", "4MiB", 1);
    let export = Export::start(&cluster, "v");
    let mut client = NbdClient::connect_unix(export.socket(), "v").unwrap();
    client.write_stamp(1, 7).unwrap();

    let (data, kept) = (cluster.dir().join("metadata-1"), cluster.scratch("kept"));
    let replace_member = |change: &dyn Fn() -> std::io::Result<()>| {
        cluster.ok(&["dev", "kill", "metadata-1"]);
        change().unwrap();
        cluster.ok(&["dev", "start", "metadata-1"]);
        cluster.leader();
    };
    replace_member(&|| std::fs::rename(&data, &kept));
    client.write_stamp(2, 8).unwrap();
    client.flush().unwrap();
    cluster.ok(&["dev", "kill", "daemon-1"]);
    cluster.ok(&["dev", "start", "daemon-1"]);
    wait_until("the reason", LIMIT, || {
        let status = cluster.ashlar(&["cluster", "status"]).stdout;
        (String::from_utf8_lossy(&status).contains("belongs to cluster")).then_some(())
    });
    assert!(cluster.json(&["disk", "list"])[0].is_null());

    replace_member(&|| std::fs::remove_dir_all(&data).and(std::fs::rename(&kept, &data)));
    assert_eq!(
        [1, 2].map(|block| client.read_stamp(block).unwrap()),
        [7, 8]
    );
    wait_until("the daemon's return", LIMIT, || {
        (cluster.json(&["cluster", "status"])["disks_alive"] == 1).then_some(())
    });
}
