//! The examples of `docs/volumes/csi-addons.md`, with upstream's controller and sidecars. The peer is a
//! development cluster beside the control plane.

use std::fs::File;
use std::process::Command;

use serde_json::{Value, json};

use crate::cluster::Cluster;
use crate::kubectl::text;
use crate::manual;
use crate::process::{self, Background, wait_until};
use crate::release::Release;
use crate::workload::{ALL_READY, claim, mount, pod};

const PAGE: &str = "csi-addons.md";
const PEER_ADDRESS: &str = "10.77.0.1:7430";
const REPLICATION: &str = "volumereplication/data";

struct Peer<'a>(&'a Cluster);

impl Peer<'_> {
    fn command(&self, line: &str) -> Command {
        let mut command = self.0.tool("ashlar");
        command
            .current_dir(self.0.path(""))
            .args(["--dir", "peer"])
            .args(line.split_whitespace());
        command
    }

    fn run(&self, line: &str) -> String {
        process::run(&mut self.command(line))
    }

    fn wait(&self, field: &str, value: &str) {
        wait_until(&format!("the peer's {field} = {value}"), || {
            let mirrors: Value =
                serde_json::from_str(&self.run("mirror status --output=json")).unwrap();
            (mirrors[0][field] == value).then_some(())
        });
    }
}

impl Drop for Peer<'_> {
    fn drop(&mut self) {
        let _ = self.command("dev down").output();
    }
}

/// Returns the peer's worker.
fn connect(release: &Release<'_>, peer: &Peer<'_>) -> Background {
    let cluster = release.cluster;
    peer.run("dev up --members=1 --daemons=1 --disk-size=2GiB --sparse");
    peer.run("pool create default --replicas=1");
    peer.run("certs init --ca=link-ca");
    peer.run("certs issue mirror east --ca=link-ca --out=east");
    peer.run("certs issue mirror west --ca=link-ca --out=west");
    release.system.run(&format!(
        "create secret generic link --from-file={}",
        cluster.path("east").display()
    ));
    // One of the CRDs has duplicate keys, which server-side apply rejects.
    process::run(
        cluster
            .tool("kubectl")
            .args(["apply", "--filename"])
            .arg(cluster.prepared("csi-addons.yaml")),
    );
    release.upgrade(&[
        "csiAddons.enabled=true",
        "mirroring.enabled=true",
        &format!("mirroring.peer={PEER_ADDRESS}"),
        "mirroring.linkSecretName=link",
        "mirroring.service.type=NodePort",
    ]);
    let port = &release.system.get("service/ashlar-mirror")["spec"]["ports"][0]["nodePort"];
    let mut worker = peer.command(&format!(
        "mirror worker --listen={PEER_ADDRESS} --peer=10.77.0.101:{port} --link-tls-dir=west"
    ));
    worker.stderr(File::create(cluster.path("peer-worker.log")).unwrap());
    Background(worker.spawn().unwrap())
}

pub fn run(release: &Release<'_>) {
    let (kubectl, peer) = (release.cluster.kubectl(), Peer(release.cluster));
    let _worker = connect(release, &peer);
    mount(kubectl, &claim("data", "ashlar", "ReadWriteOnce"));
    kubectl.finish(ALL_READY);
    let volume = text(&kubectl.get("pvc/data")["spec"]["volumeName"]).to_owned();
    reclaim_space(release);

    let wish = |state: &str, reached: &str| {
        kubectl.patch(
            REPLICATION,
            &json!({ "spec": { "replicationState": state } }),
        );
        kubectl.wait_for(REPLICATION, "/status/state", reached);
    };
    kubectl.apply(&manual::object(PAGE, "VolumeReplicationClass"));
    kubectl.apply(&manual::object(PAGE, "VolumeReplication"));
    kubectl.wait_for(REPLICATION, "/status/state", "Primary");
    peer.wait("state", "mirroring");

    // A planned failover. Only the final point has the file.
    kubectl.exec("data", "echo written-in-the-east >/data/note");
    kubectl.finish("delete pod data");
    wish("secondary", "Secondary");
    peer.wait("state", "handed-over");
    peer.run(&format!("mirror promote {volume}"));
    peer.run(&format!("volume export {volume} peer.img"));
    let image = release.cluster.path("peer.img");
    let mut read = Command::new("debugfs");
    assert_eq!(
        process::run(read.args(["-R", "cat /note"]).arg(&image)),
        "written-in-the-east\n"
    );

    // The failback.
    peer.run(&format!("mirror demote {volume}"));
    wish("primary", "Primary");
    kubectl.apply(&pod("data", "data"));
    kubectl.finish(ALL_READY);
    kubectl.exec("data", "echo discarded >/data/note");

    // A split brain, which this cluster loses.
    kubectl.finish("delete pod data");
    peer.run(&format!("mirror promote {volume} --force"));
    peer.wait("state", "split-brain");
    wish("secondary", "Secondary");
    kubectl.patch(
        REPLICATION,
        &json!({ "spec": { "replicationState": "resync" } }),
    );
    peer.wait("state", "mirroring");
    peer.run(&format!("mirror demote {volume}"));
    wish("primary", "Primary");
    kubectl.apply(&pod("data", "data"));
    kubectl.finish(ALL_READY);
    assert_eq!(
        kubectl.exec("data", "cat /data/note"),
        "written-in-the-east\n"
    );
    wait_until("the time of the last transfer", || {
        kubectl.get(REPLICATION)["status"]["lastSyncTime"]
            .is_string()
            .then_some(())
    });

    kubectl.finish(&format!("delete {REPLICATION}"));
    assert_eq!(release.ashlar("--output=json mirror status").trim(), "[]");
}

fn reclaim_space(release: &Release<'_>) {
    let kubectl = release.cluster.kubectl();
    let before = release.used_mib();
    kubectl.exec(
        "data",
        "dd if=/dev/urandom of=/data/large bs=1M count=32 conv=fsync",
    );
    let full = wait_until("three replicas of the file", || {
        Some(release.used_mib()).filter(|mib| *mib >= 96)
    });
    kubectl.exec("data", "rm /data/large");
    kubectl.apply(&manual::object(PAGE, "ReclaimSpaceJob"));
    kubectl.wait_for("reclaimspacejob/data", "/status/result", "Succeeded");
    let after = wait_until("the reclaimed space", || {
        Some(release.used_mib()).filter(|mib| *mib < before + 48)
    });
    println!(
        "  disks used {before} MiB, {full} MiB with a file, and {after} MiB after its deletion and the job"
    );
    kubectl.finish("delete reclaimspacejob/data");
}
