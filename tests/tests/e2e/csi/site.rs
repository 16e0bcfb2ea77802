//! An Ashlar cluster with a Kubernetes control plane. The test plays external-provisioner, the
//! snapshot controller, and the kubelet's part of `kubectl exec`.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use ashlar_tests::e2e::csi::{Driver, block, create, mount};
use ashlar_tests::e2e::{
    Cluster, ClusterSpec, Export, Helper, Kubernetes, NbdClient, binary, wait_until,
};
use csi_driver::rpc::volume_capability::access_mode::Mode;
use csi_driver::rpc::{self, volume_content_source};
use serde_json::{Value, json};
use tokio::runtime::Runtime;
use tonic::{Code, Status};

pub const LIMIT: Duration = Duration::from_secs(300);
const DRIVER: &str = "csi.ashlar.io";
const KUBECTL: &str = r#"#!/bin/sh
PATH=${PATH#*:}
[ "$1" = exec ] || exec kubectl "$@"
while [ "$1" != ashlar ]; do shift; done
shift
exec "$ASHLAR" --metadata "$MEMBERS" "$@"
"#;

pub struct Site {
    _worker: Helper,
    driver: Driver,
    pub api: Kubernetes,
    pub cluster: Cluster,
    runtime: Runtime,
}

pub fn text(value: &Value) -> &str {
    value.as_str().unwrap()
}

impl Site {
    pub fn start(repository: &Path) -> Self {
        Self::with_controllers(repository, &["pvc-protection"])
    }

    pub fn with_controllers(repository: &Path, controllers: &[&str]) -> Self {
        let cluster = Cluster::up(ClusterSpec {
            members: 1,
            daemons: 1,
            environment: &[("ASHLAR_BACKUP_WORKER", "external")],
            ..ClusterSpec::default().with_disks("256MiB")
        });
        cluster.wait_feature_level();
        cluster.ok(&["pool", "create", "default", "--replicas", "1"]);
        let values = format!(
            "snapshots.enabled=true,backups.enabled=true,backups.repository=file://{}",
            repository.display()
        );
        let mut api = Kubernetes::start(&cluster.scratch("kubernetes"), &values);
        api.start_controllers_with(controllers);
        let pod = json!({ "metadata": {}, "spec": { "containers": [{ "name": "share-server" }] } });
        fs::write(cluster.scratch("pod.json"), pod.to_string()).unwrap();
        let mut arguments = api.arguments();
        let template = cluster.scratch("pod.json");
        arguments.push(format!("--share-pod={}", template.display()));
        let arguments: Vec<_> = arguments.iter().map(String::as_str).collect();
        let worker = cluster
            .command(&binary("ashlar"))
            .args(["backup", "worker", "--metadata", &cluster.metadata()])
            .arg(format!("--repository=file://{}", repository.display()))
            .stderr(File::create(cluster.dir().join("logs/worker.log")).unwrap())
            .spawn();
        Self {
            _worker: Helper(worker.unwrap()),
            driver: Driver::start(&cluster, "csi", "node-1", &arguments),
            api,
            cluster,
            runtime: Runtime::new().unwrap(),
        }
    }

    /// Starts the operator, without its care for nodes, pools and certificates.
    pub fn operator(&self) -> Helper {
        if self.api.get("configmaps", "ashlar-operator").is_none() {
            (self.api).install(&["priorityclasses", "operator-rbac", "operator"]);
        }
        let map = self.api.get("configmaps", "ashlar-operator").unwrap();
        let mut config: Value = text(&map["data"]["config.json"]).parse().unwrap();
        for key in ["guardPod", "pool", "hostDisk", "nodeCertificates", "trust"] {
            config[key] = Value::Null;
        }
        fs::write(self.cluster.scratch("config.json"), config.to_string()).unwrap();
        let operator = (self.cluster.command(&binary("ashlar-operator")))
            .args(self.api.arguments_as("ashlar-operator", None))
            .args(["run", "--metadata", &self.cluster.metadata(), "--config"])
            .arg(self.cluster.scratch("config.json"))
            .stderr(File::create(self.cluster.dir().join("logs/operator.log")).unwrap())
            .spawn();
        Helper(operator.unwrap())
    }

    /// Adds what the plugin looks for: the snapshot kinds, a node with the driver, a metadata pod.
    pub fn prepare_plugin(&self) {
        self.api.define_snapshots();
        let node = json!({ "name": "node-1" });
        self.api.create("nodes", &json!({ "metadata": node }));
        let drivers = json!({ "drivers": [{ "name": DRIVER, "nodeID": "node-1" }] });
        (self.api).create("csinodes", &json!({ "metadata": node, "spec": drivers }));
        let labels = json!({ "app.kubernetes.io/name": "ashlar", "app.kubernetes.io/component": "metadata" });
        let spec = json!({ "nodeName": "node-1", "containers": [{ "name": "metadata-raft", "image": "none" }] });
        let pod = json!({ "metadata": { "name": "member", "labels": labels }, "spec": spec });
        self.api.create("pods", &pod);
        let running = json!({ "status": { "phase": "Running" } });
        self.api.patch("pods", "member/status", &running);
        let shim = self.cluster.scratch("bin");
        fs::create_dir(&shim).unwrap();
        fs::write(shim.join("kubectl"), KUBECTL).unwrap();
        fs::set_permissions(shim.join("kubectl"), fs::Permissions::from_mode(0o755)).unwrap();
    }

    /// `kubectl ashlar restore`.
    pub fn restore(&self, arguments: &str) -> Command {
        let (shim, path) = (self.cluster.scratch("bin"), std::env::var("PATH").unwrap());
        let mut command = self.cluster.command(&binary("kubectl-ashlar"));
        command
            .args(["-n", "ashlar-system", "restore"])
            .args(arguments.split_whitespace())
            .env("PATH", format!("{}:{path}", shim.display()))
            .env("KUBECONFIG", self.cluster.scratch("kubernetes/admin.conf"))
            .env("KUBECACHEDIR", self.cluster.scratch("kubectl-cache"))
            .env("ASHLAR", binary("ashlar"))
            .env("MEMBERS", self.cluster.metadata());
        command
    }

    pub fn class(&self, name: &str, binding: &str, parameters: &Value) {
        let class = json!({
            "metadata": { "name": name },
            "provisioner": DRIVER,
            "volumeBindingMode": binding,
            "parameters": parameters,
        });
        self.api.create("storageclasses", &class);
    }

    /// The claim `NAMESPACE/NAME`.
    pub fn claim(&self, claim: &str) -> Option<Value> {
        let (namespace, name) = claim.split_once('/').unwrap();
        (self.api).get(&format!("{namespace}/persistentvolumeclaims"), name)
    }

    /// Repeats CreateVolume while it is in progress.
    pub fn create(&self, request: &rpc::CreateVolumeRequest) -> Result<rpc::Volume, Status> {
        wait_until("CreateVolume", LIMIT, || {
            let call = async {
                self.driver
                    .controller()
                    .create_volume(request.clone())
                    .await
            };
            match self.runtime.block_on(call) {
                Err(status) if status.message().contains("in progress") => None,
                Err(status) if status.code() == Code::Aborted => None,
                result => Some(result.map(|response| response.into_inner().volume.unwrap())),
            }
        })
    }

    /// Provisions a claim once Kubernetes requests that, and waits until it is bound.
    pub fn provision(&self, claim: &str) {
        let object = wait_until("the request to provision", LIMIT, || {
            self.claim(claim).filter(|object| {
                let annotations = &object["metadata"]["annotations"];
                annotations["volume.kubernetes.io/storage-provisioner"] == DRIVER
            })
        });
        let (metadata, spec) = (&object["metadata"], &object["spec"]);
        let request = self.request(metadata, spec);
        let volume = self.create(&request).unwrap();
        assert_eq!(volume.content_source, request.volume_content_source);
        let reference = json!({ "namespace": metadata["namespace"], "name": metadata["name"], "uid": metadata["uid"] });
        let persistent = json!({
            "metadata": { "name": request.name },
            "spec": {
                "capacity": { "storage": volume.capacity_bytes.to_string() },
                "accessModes": spec["accessModes"],
                "volumeMode": spec["volumeMode"],
                "storageClassName": spec["storageClassName"],
                "claimRef": reference,
                "csi": { "driver": DRIVER, "volumeHandle": volume.volume_id },
            },
        });
        self.api.create("persistentvolumes", &persistent);
        wait_until("the claim is bound", LIMIT, || {
            self.claim(claim)
                .filter(|c| c["status"]["phase"] == "Bound")
        });
    }

    pub fn request(&self, metadata: &Value, spec: &Value) -> rpc::CreateVolumeRequest {
        let (name, namespace) = (text(&metadata["name"]), text(&metadata["namespace"]));
        let class = (self.api).get("storageclasses", text(&spec["storageClassName"]));
        let class = class.unwrap();
        let parameters = class["parameters"].as_object().into_iter().flatten();
        let mut parameters: Vec<_> = parameters.map(|(k, v)| (k.as_str(), text(v))).collect();
        parameters.push(("csi.storage.k8s.io/pvc/name", name));
        parameters.push(("csi.storage.k8s.io/pvc/namespace", namespace));
        let size = text(&spec["resources"]["requests"]["storage"]).strip_suffix("Mi");
        let size = size.unwrap().parse::<i64>().unwrap() << 20;
        let mode = match text(&spec["accessModes"][0]) {
            "ReadWriteMany" => Mode::MultiNodeMultiWriter,
            _ => Mode::SingleNodeMultiWriter,
        };
        let is_block = spec["volumeMode"] == "Block";
        let source = spec["dataSource"]["name"].as_str().map(|snapshot| {
            let content = wait_until("the VolumeSnapshot", LIMIT, || {
                let found = (self.api).get(&format!("{namespace}/volumesnapshots"), snapshot)?;
                let content = text(&found["spec"]["source"]["volumeSnapshotContentName"]);
                self.api.get("volumesnapshotcontents", content)
            });
            let reference = json!({ "namespace": namespace, "name": snapshot });
            assert_eq!(content["spec"]["volumeSnapshotRef"], reference);
            assert_eq!(content["spec"]["deletionPolicy"], "Retain");
            let snapshot_id = text(&content["spec"]["source"]["snapshotHandle"]).to_owned();
            let source = volume_content_source::SnapshotSource { snapshot_id };
            let r#type = Some(volume_content_source::Type::Snapshot(source));
            rpc::VolumeContentSource { r#type }
        });
        let volume = format!("pvc-{}", text(&metadata["uid"]));
        rpc::CreateVolumeRequest {
            volume_capabilities: vec![if is_block { block(mode) } else { mount(mode) }],
            volume_content_source: source,
            ..create(&volume, size, &parameters)
        }
    }

    /// The name of a bound claim's volume.
    pub fn volume(&self, claim: &str) -> String {
        text(&self.claim(claim).unwrap()["spec"]["volumeName"]).to_owned()
    }

    pub fn attached<T>(&self, volume: &str, work: impl FnOnce(&mut NbdClient) -> T) -> T {
        let export = Export::start(&self.cluster, volume);
        let result = work(&mut NbdClient::connect_unix(export.socket(), volume).unwrap());
        assert!(export.stop().success());
        result
    }

    /// Runs `work` while a volume is published to a node, as for a pod.
    pub fn published(&self, volume: &str, work: impl FnOnce()) {
        let persistent = self.api.get("persistentvolumes", volume).unwrap();
        let volume_id = text(&persistent["spec"]["csi"]["volumeHandle"]).to_owned();
        let publish = rpc::ControllerPublishVolumeRequest {
            volume_id: volume_id.clone(),
            node_id: "node-1".into(),
            volume_capability: Some(block(Mode::SingleNodeWriter)),
            ..Default::default()
        };
        let unpublish = rpc::ControllerUnpublishVolumeRequest {
            volume_id,
            node_id: "node-1".into(),
            ..Default::default()
        };
        let mut controller = self.runtime.block_on(async { self.driver.controller() });
        let published = controller.controller_publish_volume(publish);
        self.runtime.block_on(published).unwrap();
        work();
        let unpublished = controller.controller_unpublish_volume(unpublish);
        self.runtime.block_on(unpublished).unwrap();
    }

    /// All bytes of a volume.
    pub fn read(&self, volume: &str) -> Vec<u8> {
        self.attached(volume, |nbd| {
            let parts = (0..nbd.size).step_by(1 << 20);
            let parts: Vec<_> = parts.map(|at| nbd.read(at, 1 << 20).unwrap()).collect();
            parts.concat()
        })
    }
}
