//! The previous release is upgraded with the hold, rolled back, upgraded again and finalized, as
//! `docs/install/upgrade.md` says. One writer runs throughout.

use serde_json::Value;

use super::STORAGE;
use crate::cluster::STORAGE_WORKER;
use crate::kubectl::{list, text};
use crate::process;
use crate::release::Release;
use crate::workload::{ALL_READY, Writer, claim, mount};

const CURRENT: &str = env!("CARGO_PKG_VERSION");
const HOLD: &str = "upgrade.holdFeatureLevel=true";

pub fn run(release: &Release<'_>) {
    let cluster = release.cluster;
    let chart = cluster.prepared("previous/charts/ashlar");
    let previous = std::fs::read_to_string(cluster.prepared("previous/version")).unwrap();
    let previous = previous.trim();
    Release::install_chart(cluster, &chart, &STORAGE, &[]);
    let writer = Writer::new(cluster, "writer", "ashlar", "ReadWriteOnce");
    writer.start_on(STORAGE_WORKER);
    writer.wait_progress(STORAGE_WORKER, 5);
    assert_all_run(release, previous);
    let level = || release.query("cluster status")["feature_level"].as_u64();
    let old_level = level().unwrap();

    release.upgrade(&[HOLD]);
    assert_all_run(release, CURRENT);
    let upgrade = &release.query("cluster status")["upgrade"];
    assert_eq!(list(&upgrade["held_by"]).len(), 3, "{upgrade}");
    let new_level = upgrade["supported_level"].as_u64().unwrap();
    assert_eq!(upgrade["held_back"], new_level > old_level, "{upgrade}");
    // What the new release creates must work in the old one.
    let kubectl = cluster.kubectl();
    mount(kubectl, &claim("newer", "ashlar", "ReadWriteOnce"));
    kubectl.finish(ALL_READY);
    kubectl.exec("newer", "echo held | dd of=/data/note conv=fsync");
    kubectl.finish("delete pod newer");
    assert_eq!(level(), Some(old_level));

    let roll_back = || {
        let mut helm = release.helm("rollback");
        helm.args(["1", "--timeout=10m"]);
        helm
    };
    process::run(&mut roll_back());
    release.wait_healthy();
    assert_all_run(release, previous);
    mount(kubectl, &claim("newer", "ashlar", "ReadWriteOnce"));
    kubectl.finish(ALL_READY);
    assert_eq!(kubectl.exec("newer", "cat /data/note"), "held\n");
    writer.wait_progress(STORAGE_WORKER, 5);

    release.upgrade(&[HOLD]);
    assert_all_run(release, CURRENT);
    // The replaced clients delay the rise for a while.
    process::wait_until("the finalized level", || {
        let finalize = "exec ashlar-metadata-1 -- ashlar cluster finalize --yes";
        let output = release.system.command(finalize).output().unwrap();
        assert!(matches!(output.status.code(), Some(0 | 4)), "{output:?}");
        output.status.success().then_some(())
    });
    assert_eq!(level(), Some(new_level));
    if new_level > old_level {
        assert!(!roll_back().output().unwrap().status.success());
        assert_all_run(release, CURRENT);
        // Helm refuses upgrades while the refused revision is pending.
        release.wait_deployed();
        release.upgrade(&[]);
    }
    let longest = writer.wait_progress(STORAGE_WORKER, 5).longest_write;
    println!("  feature level {old_level} to {new_level}; longest fsync: {longest:.1?}");
    writer.check_records(STORAGE_WORKER);
}

/// Waits until the replaced pods are gone, and checks the release of the members' binaries.
fn assert_all_run(release: &Release<'_>, version: &str) {
    let is_current = |container: &Value| {
        let image = text(&container["image"]);
        !image.contains("/ashlar") || image.ends_with(&format!(":{version}"))
    };
    process::wait_until(&format!("all pods to run {version}"), || {
        let mut pods = release.system.items("pods");
        // The pods of drain guards do no work, and keep their image.
        let is_guard = |pod: &Value| text(&pod["metadata"]["name"]).contains("-drain-");
        pods.retain(|pod| pod["status"]["phase"] == "Running" && !is_guard(pod));
        let mut containers = pods.iter().flat_map(|pod| list(&pod["spec"]["containers"]));
        containers.all(is_current).then_some(())
    });
    // A member that responds late has no release.
    let status = process::wait_until("the members' releases", || {
        let status = release.query("cluster status");
        let is_known = list(&status["members"]).iter().all(|m| m["release"] != "");
        is_known.then_some(status)
    });
    let releases = list(&status["members"]).iter().map(|m| text(&m["release"]));
    assert_eq!(releases.collect::<Vec<_>>(), [version; 3], "{status}");
}
