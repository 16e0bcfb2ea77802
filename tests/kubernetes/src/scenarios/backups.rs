//! The examples of `docs/volumes/kubernetes-backups.md`.

use serde_json::{Value, json};

use super::snapshots::revert;
use crate::kubectl::text;
use crate::process::wait_until;
use crate::release::{Release, install_prerequisites};
use crate::workload::{ALL_READY, claim, mount, pod};
use crate::{manual, s3};

const PAGE: &str = "kubernetes-backups.md";

pub fn run(release: &Release<'_>) {
    let (cluster, kubectl) = (release.cluster, release.cluster.kubectl());
    let _server = s3::serve(cluster);
    install_prerequisites(cluster);
    s3::create_secret(release);
    release.upgrade(&s3::SETTINGS);
    let backups = || -> Vec<Value> {
        let list = cluster.plugin("backup list --output=json --key-file=/etc/ashlar/backup/key");
        serde_json::from_str(&list).unwrap()
    };
    let example = |kind| manual::object(PAGE, kind);
    let restore = || {
        kubectl.apply(&example("PersistentVolumeClaim"));
        kubectl.apply(&pod("restored", "data-restored"));
        kubectl.finish(ALL_READY);
        assert_eq!(kubectl.exec("restored", "cat /data/note"), "monday\n");
    };

    mount(kubectl, &claim("data", "ashlar", "ReadWriteOnce"));
    kubectl.finish(ALL_READY);
    kubectl.exec("data", "echo monday | dd of=/data/note conv=fsync");
    kubectl.apply(&example("VolumeSnapshot"));
    kubectl.wait_for("volumesnapshot/monday", "/status/readyToUse", true);
    kubectl.exec("data", "echo tuesday | dd of=/data/note conv=fsync");
    restore();
    revert(
        kubectl,
        "data",
        json!({ "volumeSnapshotName": "monday" }),
        "Succeeded",
    );
    assert_eq!(kubectl.exec("data", "cat /data/note"), "monday\n");
    kubectl.exec("restored", "echo wednesday | dd of=/data/note conv=fsync");
    kubectl.finish("delete pod restored");
    revert(
        kubectl,
        "data-restored",
        json!({ "backupId": backups()[0]["id"] }),
        "Succeeded",
    );
    assert_eq!(kubectl.exec("data-restored", "cat /data/note"), "monday\n");

    // As in a new cluster, nothing is left but the repository.
    kubectl.finish("delete volumesnapshots --all");
    kubectl.finish("delete volumesnapshotcontents --all");
    let backup = backups().pop().unwrap();
    release.ashlar(&format!(
        "snapshot delete {} --yes",
        text(&backup["snapshot"])
    ));
    release.delete_workloads();
    let import = manual::examples(PAGE, "yaml")
        .into_iter()
        .find(|e| e.contains("BACKUP_ID"));
    kubectl.apply(&import.unwrap().replace("BACKUP_ID", text(&backup["id"])));
    kubectl.wait_for("volumesnapshot/monday", "/status/readyToUse", true);
    restore();
    kubectl.patch(
        "volumesnapshotcontent/monday",
        &json!({ "spec": { "deletionPolicy": "Delete" } }),
    );
    kubectl.finish("delete volumesnapshots --all");
    wait_until("the deletion of the backup", || {
        backups().is_empty().then_some(())
    });

    kubectl.apply(&example("StorageClass").replace("0 3 * * *", "* * * * *"));
    mount(
        kubectl,
        &claim("scheduled", "ashlar-protected", "ReadWriteOnce"),
    );
    wait_until("a scheduled backup", || backups().pop());
}
