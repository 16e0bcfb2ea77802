//! `--replace-lost`: a member that starts with an empty or outdated directory replaces itself.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::time::Duration;

use ashlar_tests::e2e::{Cluster, ClusterSpec, RestartedDaemon, wait_until};

const LIMIT: Duration = Duration::from_secs(120);

fn wait_voters(cluster: &Cluster, wanted: [u64; 3]) {
    wait_until(&format!("the members {wanted:?}"), LIMIT, || {
        let output = cluster.ashlar(&["--output=json", "cluster", "status"]);
        let status: serde_json::Value = serde_json::from_slice(&output.stdout).ok()?;
        let members = status["members"].as_array()?;
        let ids = members.iter().map(|member| member["id"].as_u64().unwrap());
        (ids.eq(wanted) && members.iter().all(|member| member["voter"] == true)).then_some(())
    });
}

#[test]
fn a_member_without_its_data_joins_under_a_new_id_only_with_a_quorum() {
    let c = Cluster::up(ClusterSpec {
        daemons: 1,
        ..ClusterSpec::default().with_disks("256MiB")
    });
    c.volume("kept", "16MiB", 1);
    let peers = format!("--peers={}", c.metadata());
    let mut third = RestartedDaemon::replace_process(&c, "metadata-3", &[&peers, "--replace-lost"]);
    let (original, successor) = (c.dir().join("metadata-3"), c.dir().join("metadata-3-103"));

    third.kill();
    std::fs::rename(&original, c.scratch("old-node")).unwrap();
    third.start();
    wait_voters(&c, [1, 2, 103]);
    third.crash();
    wait_voters(&c, [1, 2, 103]);

    // Its first node returns, while only one other member is up.
    third.kill();
    std::fs::remove_dir_all(&successor).unwrap();
    let _ = std::fs::remove_dir_all(&original);
    std::fs::rename(c.scratch("old-node"), &original).unwrap();
    c.ok(&["dev", "kill", "metadata-2"]);
    third.start();
    assert!(
        !c.ashlar(&[
            "--timeout=8",
            "volume",
            "create",
            "split",
            "--size=1MiB",
            "--replicas=1"
        ])
        .status
        .success()
    );
    assert!(!c.dir().join("metadata-3-203").exists());
    c.ok(&["dev", "start", "metadata-2"]);
    wait_voters(&c, [1, 2, 203]);

    c.ok(&["dev", "kill", "metadata-1"]);
    c.ok(&["--timeout=60", "volume", "show", "kept"]);
}
