//! Health from evidence, with real processes: the CLI, the dashboard, the metrics and CSI agree on
//! volumes whose disks are offline or unreachable.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::time::Duration;

use ashlar_tests::e2e::csi::Driver;
use ashlar_tests::e2e::{
    Cluster, ClusterSpec, Export, Helper, binary, exposition, run_ok, wait_until,
};
use csi_driver::rpc;
use serde_json::Value;

const PATIENCE: Duration = Duration::from_secs(90);

fn cluster(daemons: u32) -> Cluster {
    Cluster::up(ClusterSpec {
        members: 1,
        daemons,
        disk_size: "128MiB",
        ..ClusterSpec::default()
    })
}

/// Waits for a condition, and returns its subjects.
fn wait_subjects(cluster: &Cluster, name: &str) -> Value {
    wait_until(name, PATIENCE, || {
        let status = cluster.json(&["cluster", "status"]);
        let mut conditions = status["conditions"].as_array()?.iter();
        let found = conditions.find(|condition| condition["name"] == name)?;
        Some(found["subjects"].clone())
    })
}

#[test]
fn every_interface_reports_a_detached_volume_without_a_live_disk() {
    let cluster = cluster(1);
    cluster.wait_feature_level();
    cluster.volume("v", "8MiB", 1);
    assert!(Export::start(&cluster, "v").stop().success());
    cluster.ok(&["snapshot", "create", "v", "--name", "s"]);
    let driver = Driver::controller_only(&cluster, "csi");
    cluster.ok(&["dev", "kill", "daemon-1"]);
    assert_eq!(wait_subjects(&cluster, "AshlarVolumeUnavailable")[0], "v");

    let listed = cluster.json(&["volume", "list"])[0].clone();
    assert_eq!(listed["health"], "waiting");
    assert_eq!(listed["replicas_offline"], 1);
    let page = cluster.json(&["dashboard", "--print", "volumes"]);
    assert_eq!(page["volumes"][0]["health"], "waiting");
    assert_eq!(page["volumes"][0]["health_reason"], listed["health_reason"]);
    let scrape = exposition::scrape(&cluster, "metadata-1");
    let waiting = scrape.value("ashlar_metadata_volumes", &[("health", "waiting")]);
    let ready = scrape.value("ashlar_metadata_snapshots", &[("state", "ready")]);
    assert_eq!((waiting, ready), (Some(1.0), Some(0.0)));
    let request = rpc::ControllerGetVolumeHealthRequest {
        volume_id: listed["id"].as_str().unwrap().to_owned(),
        ..Default::default()
    };
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let call = async {
        driver
            .controller()
            .controller_get_volume_health(request)
            .await
    };
    let health = runtime.block_on(call).unwrap().into_inner().volume_health;
    let status = health.unwrap().health_statuses[0].status();
    assert_eq!(status, rpc::VolumeHealthErrorType::Inaccessible);

    // It is kept for its snapshot, and still counts.
    cluster.ok(&["volume", "delete", "v", "--yes"]);
    assert_eq!(
        cluster.json(&["snapshot", "list"])[0]["state"],
        "unavailable"
    );
    let explained = cluster.json(&["volume", "explain", "v"]);
    assert_eq!(explained["kind"], "deleted");
    assert_eq!(explained["waits"][0]["operation"], "io");
    let text = cluster.ok(&["volume", "explain", "v"]);
    assert!(text.contains("of node-1 is offline"), "{text}");

    cluster.ok(&["dev", "start", "daemon-1"]);
    wait_until("health ok", PATIENCE, || {
        (cluster.json(&["cluster", "status"])["health"] == "ok").then_some(())
    });
    assert_eq!(cluster.json(&["snapshot", "list"])[0]["state"], "ready");
}

#[test]
fn a_node_with_a_closed_data_address_is_named_and_gets_no_replicas() {
    let cluster = cluster(2);
    let (disk, data) = (cluster.scratch("disk.img"), cluster.scratch("closed"));
    let (disk, data) = (disk.to_str().unwrap(), data.to_str().unwrap());
    let program = binary("storage-daemon");
    let format = ["format", "--size", "1GiB", "--log-size", "8MiB", disk];
    run_ok(program.to_str().unwrap(), &format);
    // It listens on 127.0.0.1 only, and registers another loopback address.
    let mut command = cluster.command(&program);
    command.args(["serve", "--metadata", &cluster.metadata()]);
    command.args(["--node-name", "closed", "--data-dir", data, "--disk", disk]);
    command.args(["--advertise", "127.0.0.77"]);
    let _daemon = Helper(command.spawn().unwrap());

    let subjects = wait_subjects(&cluster, "AshlarDiskUnreachable");
    let subject = subjects[0].as_str().unwrap();
    assert!(subject.contains("of closed at 127.0.0.77:"), "{subjects}");
    cluster.volume("v", "8MiB", 2);
    let replicas = cluster.json(&["replica", "list", "v", "--brief"]);
    let mut replicas = replicas.as_array().unwrap().iter();
    assert!(replicas.all(|replica| replica["node"] != "closed"));
    assert!(Export::start(&cluster, "v").stop().success());
}
