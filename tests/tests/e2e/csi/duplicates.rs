//! Several PersistentVolumes or snapshot contents with one handle, as after a restore of Kubernetes objects.
#![expect(clippy::unwrap_used, reason = "tests")]

use ashlar_tests::e2e::csi::Driver;
use ashlar_tests::e2e::{Cluster, ClusterSpec, Kubernetes, wait_until};
use csi_driver::rpc;
use serde_json::{Value, json};
use tonic::Code;

use super::site::{LIMIT, text};

/// A cluster with the volume `db`, whose id is returned, and an API without controllers.
fn start() -> Option<(Cluster, Kubernetes, String)> {
    if !Kubernetes::is_installed() {
        return None;
    }
    let cluster = Cluster::up(ClusterSpec {
        members: 1,
        daemons: 1,
        ..ClusterSpec::default().with_disks("256MiB")
    });
    cluster.ok(&["pool", "create", "default", "--replicas", "1"]);
    cluster.ok(&["volume", "create", "db", "--size", "16MiB"]);
    let id = text(&cluster.json(&["volume", "show", "db"])["id"]).to_owned();
    let values = "csi.shares.enabled=false,snapshots.enabled=true,snapshots.groups.enabled=true";
    let api = Kubernetes::start(&cluster.scratch("kubernetes"), values);
    Some((cluster, api, id))
}

fn start_driver(cluster: &Cluster, api: &Kubernetes) -> Driver {
    let mut arguments = api.arguments();
    arguments.push("--no-shares".to_owned());
    let arguments: Vec<_> = arguments.iter().map(String::as_str).collect();
    Driver::start(cluster, "csi", "node-1", &arguments)
}

#[test]
fn a_volume_is_deleted_with_its_last_persistent_volume() {
    let Some((cluster, api, id)) = start() else {
        return;
    };
    let set_phase = |name: &str, phase: &str| {
        let status = json!({ "status": { "phase": phase } });
        api.patch("persistentvolumes", &format!("{name}/status"), &status);
    };
    for (name, phase) in [("original", "Bound"), ("restored", "Released")] {
        let spec = json!({
            "capacity": { "storage": "16Mi" },
            "accessModes": ["ReadWriteOnce"],
            "persistentVolumeReclaimPolicy": "Delete",
            "csi": { "driver": "csi.ashlar.io", "volumeHandle": id },
        });
        let volume = json!({ "metadata": { "name": name }, "spec": spec });
        api.create("persistentvolumes", &volume);
        set_phase(name, phase);
    }
    let driver = start_driver(&cluster, &api);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let delete = || {
        let code = wait_until("DeleteVolume", LIMIT, || {
            let request = rpc::DeleteVolumeRequest {
                volume_id: id.clone(),
                ..Default::default()
            };
            let call = async { driver.controller().delete_volume(request).await };
            let code = runtime.block_on(call).err().map_or(Code::Ok, |e| e.code());
            (code != Code::Unavailable).then_some(code)
        });
        let exists = cluster.json(&["volume", "list"]) != Value::Array(Vec::new());
        (code, exists)
    };

    assert_eq!(delete(), (Code::Ok, true));
    let unprotected = json!({ "metadata": { "finalizers": null } });
    api.patch("persistentvolumes", "restored", &unprotected);
    api.remove("persistentvolumes", "restored");
    assert_eq!(delete(), (Code::FailedPrecondition, true));
    set_phase("original", "Released");
    assert_eq!(delete(), (Code::Ok, false));
}

#[test]
fn a_snapshot_outlives_the_copies_of_its_content() {
    let Some((cluster, api, volume)) = start() else {
        return;
    };
    api.define_snapshots();
    let driver = start_driver(&cluster, &api);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let is_ready = |id: &str| {
        let all = cluster.json(&["snapshot", "list"]);
        (all.as_array().unwrap().iter()).any(|s| s["id"] == id && s["state"] == "ready")
    };
    let request = rpc::CreateVolumeGroupSnapshotRequest {
        name: "group".to_owned(),
        source_volume_ids: vec![volume.clone()],
        ..Default::default()
    };
    let taken = runtime.block_on(async {
        let mut groups = driver.group_controller();
        groups.create_volume_group_snapshot(request).await
    });
    let group = taken.unwrap().into_inner().group_snapshot.unwrap();
    let member = &group.snapshots[0].snapshot_id;
    let status = json!({ "volumeGroupSnapshotHandle": group.group_snapshot_id });
    let of_group = Contents {
        api: &api,
        group: "groupsnapshot",
        kind: "VolumeGroupSnapshot",
        taken: json!({ "volumeHandles": [volume] }),
        imported: json!({ "groupSnapshotHandles": status }),
        status,
    };
    of_group.keep_until_the_last(|| {
        wait_until("DeleteVolumeGroupSnapshot", LIMIT, || {
            let request = rpc::DeleteVolumeGroupSnapshotRequest {
                group_snapshot_id: group.group_snapshot_id.clone(),
                snapshot_ids: vec![member.clone()],
                ..Default::default()
            };
            runtime.block_on(async {
                let mut groups = driver.group_controller();
                groups.delete_volume_group_snapshot(request).await.ok()
            })
        });
        is_ready(member)
    });

    cluster.ok(&["snapshot", "create", "db", "--name=single"]);
    let id = text(&cluster.json(&["snapshot", "show", "single"])["id"]).to_owned();
    let of_snapshot = |id: &str| Contents {
        api: &api,
        group: "snapshot",
        kind: "VolumeSnapshot",
        taken: json!({ "volumeHandle": volume }),
        imported: json!({ "snapshotHandle": id }),
        status: json!({ "snapshotHandle": id }),
    };
    // Those of another snapshot fill the list's first page.
    for n in 0..500 {
        of_snapshot(member).create(&format!("a{n}"), "Delete", "");
    }
    of_snapshot(&id).keep_until_the_last(|| {
        wait_until("DeleteSnapshot", LIMIT, || {
            let request = rpc::DeleteSnapshotRequest {
                snapshot_id: id.clone(),
                ..Default::default()
            };
            let call = async { driver.controller().delete_snapshot(request).await };
            runtime.block_on(call).ok()
        });
        is_ready(&id)
    });
}

/// The contents of one snapshot or group snapshot.
struct Contents<'a> {
    api: &'a Kubernetes,
    group: &'a str,
    kind: &'a str,
    /// The sources of the original and of a copy.
    taken: Value,
    imported: Value,
    /// Only the original has it, as while the snapshotter has not seen a copy.
    status: Value,
}

impl Contents<'_> {
    fn collection(&self) -> String {
        self.kind.to_lowercase() + "contents"
    }

    /// `uid` is that of its snapshot object, or empty.
    fn create(&self, name: &str, policy: &str, uid: &str) {
        let mut content = json!({
            "apiVersion": format!("{}.storage.k8s.io/v1", self.group),
            "kind": format!("{}Content", self.kind),
            "metadata": { "name": name, "finalizers": ["example.com/snapshotter"] },
            "spec": { "driver": "csi.ashlar.io", "deletionPolicy": policy, "source": self.imported },
        });
        content["spec"][format!("v{}Ref", &self.kind[1..])] = json!({ "uid": uid });
        if name == "original" {
            content["spec"]["source"] = self.taken.clone();
            content["status"] = self.status.clone();
        }
        wait_until("the definition", LIMIT, || {
            self.api.try_create(&self.collection(), &content)
        });
    }

    /// Does what the snapshot controller does when a content's snapshot object is deleted.
    fn release(&self, name: &str) {
        let (group, kind) = (self.group, self.kind.to_lowercase());
        let key = format!("{group}.storage.kubernetes.io/{kind}-being-deleted");
        let mark = json!({ "metadata": { "annotations": { key: "yes" } } });
        self.api.patch(&self.collection(), name, &mark);
    }

    /// `delete` makes the snapshotter's request, and says whether the data is left.
    fn keep_until_the_last(&self, delete: impl Fn() -> bool) {
        self.create("original", "Retain", "1");
        self.create("retained", "Retain", "2");
        self.create("unbound", "Delete", "");
        self.api.remove(&self.collection(), "unbound");
        assert!(delete(), "the original keeps it");
        self.create("copy", "Delete", "3");
        self.release("original");
        assert!(delete(), "the copy keeps it");
        self.api.remove(&self.collection(), "copy");
        assert!(delete(), "the copy's snapshot object keeps it");
        self.release("copy");
        assert!(!delete());
    }
}
