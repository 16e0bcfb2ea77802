//! The tasks of `docs/README.md`: every class, an upgrade under load, snapshots, clones,
//! changes to a claim, imports, backups and the uninstall.

use serde_json::json;

use crate::cluster::STORAGE_WORKER;
use crate::kubectl::{Kubectl, text};
use crate::process::{self, wait_until};
use crate::release::{Release, install_prerequisites};
use crate::s3;
use crate::workload::{ALL_READY, Writer, claim, mount, pod, snapshot};

pub fn run(release: &Release<'_>) {
    let kubectl = release.cluster.kubectl();
    let writer = Writer::new(release.cluster, "first", "ashlar", "ReadWriteOnce");
    writer.start_on(STORAGE_WORKER);
    use_every_class(kubectl);
    assert_eq!(release.volume_count(), 4);
    upgrade_with_everything_on(release);
    let longest = writer.wait_progress(STORAGE_WORKER, 5).longest_write;
    println!("  longest fsync while Ashlar's pods were replaced: {longest:.1?}");
    // In this order, because a volume cannot drop a replica that its clones read from.
    modify_and_grow(kubectl);
    snapshot_and_clone(kubectl);
    use_an_ephemeral_volume(kubectl);
    import_a_volume(release);
    back_up(release);
    writer.wait_progress(STORAGE_WORKER, 5);
    for kind in ["volumegroupsnapshots", "volumesnapshots"] {
        kubectl.finish(&format!("delete {kind} --all"));
    }
}

pub fn uninstall(release: &Release<'_>) {
    release.ashlar("volume create last --size 1GiB");
    let refused = release.helm("uninstall").output().unwrap();
    assert!(!refused.status.success());
    let why = release.system.run("logs job/ashlar-pre-delete");
    assert!(why.contains("volumes exist"), "{why}");
    // The refusal recommends this upgrade, which Helm rejects for a release that is `uninstalling`.
    release.wait_deployed();
    release.upgrade(&["uninstall.force=true"]);
    process::run(&mut release.helm("uninstall"));
    wait_until("the end of the drain guards", || {
        (release.pods("drain-guard").is_empty() && release.system.items("pdb").is_empty())
            .then_some(())
    });
}

fn use_every_class(kubectl: Kubectl<'_>) {
    let single = claim("single", "ashlar-single", "ReadWriteOnce");
    let scratch = claim("scratch", "ashlar-scratch", "ReadWriteOncePod");
    let mut device = claim("device", "ashlar", "ReadWriteMany");
    device["spec"]["volumeMode"] = json!("Block");
    for claim in [single, scratch, device] {
        mount(kubectl, &claim);
    }
    kubectl.finish(ALL_READY);
}

fn upgrade_with_everything_on(release: &Release<'_>) {
    install_prerequisites(release.cluster);
    s3::create_secret(release);
    release.upgrade(&[
        // Changes every pod.
        "logFormat=json",
        "snapshots.enabled=true",
        "snapshots.groups.enabled=true",
        "backups.enabled=true",
        "backups.secretName=backups",
        "metadata.dashboard.enabled=true",
        "metrics.serviceMonitor.enabled=true",
        "metrics.prometheusRule.enabled=true",
        "metrics.dashboard.enabled=true",
        "networkPolicies.enabled=true",
        "networkPolicies.nodeCIDRs={10.77.0.0/24}",
    ]);
}

fn snapshot_and_clone(kubectl: Kubectl<'_>) {
    let note = |word| {
        kubectl.exec(
            "first",
            &format!("echo {word} | dd of=/data/note conv=fsync"),
        )
    };
    note("before");
    snapshot(kubectl, "one", "first");
    note("after");
    kubectl.run("label pvc --all group=all");
    kubectl.apply(
        "apiVersion: groupsnapshot.storage.k8s.io/v1beta2
kind: VolumeGroupSnapshot
metadata: { name: all }
spec: { volumeGroupSnapshotClassName: ashlar, source: { selector: { matchLabels: { group: all } } } }",
    );
    kubectl.wait_for("volumegroupsnapshot/all", "/status/readyToUse", true);

    let mut restored = claim("restored", "ashlar", "ReadWriteOnce");
    restored["spec"]["resources"]["requests"]["storage"] = json!("3Gi");
    restored["spec"]["dataSource"] =
        json!({ "apiGroup": "snapshot.storage.k8s.io", "kind": "VolumeSnapshot", "name": "one" });
    let mut clone = claim("clone", "ashlar", "ReadWriteOnce");
    clone["spec"]["resources"]["requests"]["storage"] = json!("2Gi");
    clone["spec"]["dataSource"] = json!({ "kind": "PersistentVolumeClaim", "name": "first" });
    mount(kubectl, &restored);
    mount(kubectl, &clone);
    kubectl.finish(ALL_READY);
    assert_eq!(kubectl.exec("restored", "cat /data/note"), "before\n");
    assert_eq!(kubectl.exec("clone", "cat /data/note"), "after\n");
}

fn modify_and_grow(kubectl: Kubectl<'_>) {
    kubectl.apply(
        "apiVersion: storage.k8s.io/v1
kind: VolumeAttributesClass
metadata: { name: gold }
driverName: csi.ashlar.io
parameters: { readIops: none, writeIops: '5000', writeBandwidth: 400Mi, replicas: '2', placement: local, weight: '400' }",
    );
    let change = json!({ "spec": {
        "volumeAttributesClassName": "gold",
        "resources": { "requests": { "storage": "2Gi" } },
    } });
    kubectl.patch("pvc/first", &change);
    let current_class = "/status/currentVolumeAttributesClassName";
    kubectl.wait_for("pvc/first", current_class, "gold");
    // A change to the pod makes kubelet grow the file system before its next periodic sync.
    kubectl.run("annotate pod first grown=true");
    kubectl.wait_for("pvc/first", "/status/capacity/storage", "2Gi");
}

fn use_an_ephemeral_volume(kubectl: Kubectl<'_>) {
    let template = json!({ "spec": claim("", "ashlar-scratch", "ReadWriteOnce")["spec"] });
    let mut pod = pod("ephemeral", "");
    pod["spec"]["volumes"][0] =
        json!({ "name": "data", "ephemeral": { "volumeClaimTemplate": template } });
    kubectl.apply(&pod);
    kubectl.finish(ALL_READY);
    kubectl.wait_for("pvc/ephemeral-data", "/status/phase", "Bound");
    kubectl.finish("delete pod ephemeral");
    wait_until("the deletion of the ephemeral claim", || {
        kubectl.get("pvc/ephemeral-data").is_null().then_some(())
    });
}

fn import_a_volume(release: &Release<'_>) {
    let kubectl = release.cluster.kubectl();
    release.ashlar("volume create imported --size 1GiB");
    kubectl.apply(&release.ashlar("volume pv imported --claim default/imported --reclaim delete"));
    mount(kubectl, &claim("imported", "", "ReadWriteOnce"));
    kubectl.finish(ALL_READY);
    kubectl.wait_for("pvc/imported", "/spec/volumeName", "imported");
}

fn back_up(release: &Release<'_>) {
    let cluster = release.cluster;
    let _server = s3::serve(cluster);
    let claim = cluster.kubectl().get("pvc/first");
    let volume = text(&claim["spec"]["volumeName"]);
    let repository = "s3://bucket/ashlar --key-file=/etc/ashlar/backup/key";
    assert!(cluster.plugin("volume ls").contains(volume));
    let backup = |line: String| cluster.plugin(&format!("backup {line}"));
    backup(format!("create --volume {volume} --to {repository}"));
    let backups = backup(format!("list --from {repository}"));
    assert!(backups.contains(volume), "{backups}");

    // The worker container runs schedules, with the backup role.
    let schedule = "exec deploy/ashlar-backup -c toolbox -- ashlar schedule";
    let mut create = release.system.command(&format!(
        "{schedule} create minutely --keep 2 --volume {volume} --backup-to {repository} --cron"
    ));
    process::run(create.arg("* * * * *"));
    wait_until("a scheduled backup", || {
        let log = release.system.run("logs deploy/ashlar-backup -c worker");
        log.contains("backup run succeeded").then_some(())
    });
    let after = backup(format!("list --from {repository}"));
    assert!(after.lines().count() > backups.lines().count(), "{after}");
    release.system.run(&format!("{schedule} pause minutely"));
}
