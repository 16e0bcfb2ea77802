//! Two PersistentVolumes with one handle, as after a restore of Kubernetes objects.
#![expect(clippy::unwrap_used, reason = "tests")]

use ashlar_tests::e2e::csi::Driver;
use ashlar_tests::e2e::{Cluster, ClusterSpec, Kubernetes, wait_until};
use csi_driver::rpc;
use serde_json::{Value, json};
use tonic::Code;

use super::site::{LIMIT, text};

#[test]
fn a_volume_is_deleted_with_its_last_persistent_volume() {
    if !Kubernetes::is_installed() {
        return;
    }
    let cluster = Cluster::up(ClusterSpec {
        members: 1,
        daemons: 1,
        ..ClusterSpec::default().with_disks("256MiB")
    });
    cluster.ok(&["pool", "create", "default", "--replicas", "1"]);
    cluster.ok(&["volume", "create", "db", "--size", "16MiB"]);
    let id = text(&cluster.json(&["volume", "show", "db"])["id"]).to_owned();
    // Without Kubernetes' controllers, the test sets the phases.
    let api = Kubernetes::start(&cluster.scratch("kubernetes"), "csi.shares.enabled=false");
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
    let mut arguments = api.arguments();
    arguments.push("--no-shares".to_owned());
    let arguments: Vec<_> = arguments.iter().map(String::as_str).collect();
    let driver = Driver::start(&cluster, "csi", "node-1", &arguments);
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
