//! A real Kubernetes control plane on loopback, without kubelets: the test plays the nodes.
//!
//! It starts in seconds, where [`KubernetesCluster`](super::KubernetesCluster) takes minutes. The
//! binaries come from `.ci/install-control-plane.sh`.
//!
//! Invariants: the driver connects as the chart's service account, under the chart's RBAC rules,
//! through a proxy that injects faults. The test connects directly, as an administrator.

mod proxy;

use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use reqwest::{Certificate, Method};
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use self::proxy::Proxy;
use super::ports::free_port;
use super::tools::{Helper, go_tool, have, run_ok, wait_until};

/// The namespace of the chart's release.
const NAMESPACE: &str = "ashlar-system";
const ADMIN_TOKEN: &str = "test-administrator";
/// etcd takes `unix://HOST:PORT` as the name of a socket in its working directory.
const ETCD: &str = "unix://etcd-client:0";
const ETCD_PEER: &str = "unix://etcd-peer:0";
const LIMIT: Duration = Duration::from_secs(180);
const MERGE_PATCH: &str = "application/merge-patch+json";

/// A running control plane. It ends when dropped.
///
/// Methods name a collection by its plural, such as `nodes`. A namespaced one is in the release's
/// namespace, unless it is written `NAMESPACE/PLURAL`. They panic if the API server refuses.
pub struct Kubernetes {
    /// Newest first, which is the order in which they are stopped.
    processes: Vec<Helper>,
    directory: PathBuf,
    /// For `helm --set`.
    values: String,
    address: SocketAddr,
    proxy: Proxy,
    client: reqwest::Client,
    runtime: Runtime,
}

fn tool(name: &str) -> String {
    go_tool(&format!("control-plane/bin/{name}"))
}

/// The URL path of a collection.
fn path(collection: &str) -> String {
    let (namespace, plural) = collection
        .split_once('/')
        .unwrap_or((NAMESPACE, collection));
    let (api, is_namespaced) = match plural {
        "namespaces" | "nodes" | "persistentvolumes" => ("api/v1", false),
        "volumeattachments" | "storageclasses" | "csidrivers" | "csinodes" => {
            ("apis/storage.k8s.io/v1", false)
        }
        "csistoragecapacities" => ("apis/storage.k8s.io/v1", true),
        "clusterroles" | "clusterrolebindings" => ("apis/rbac.authorization.k8s.io/v1", false),
        "roles" | "rolebindings" => ("apis/rbac.authorization.k8s.io/v1", true),
        "endpointslices" => ("apis/discovery.k8s.io/v1", true),
        "statefulsets" | "deployments" => ("apis/apps/v1", true),
        "jobs" => ("apis/batch/v1", true),
        "poddisruptionbudgets" => ("apis/policy/v1", true),
        "networkpolicies" => ("apis/networking.k8s.io/v1", true),
        "validatingadmissionpolicies" | "validatingadmissionpolicybindings" => {
            ("apis/admissionregistration.k8s.io/v1", false)
        }
        "priorityclasses" => ("apis/scheduling.k8s.io/v1", false),
        "customresourcedefinitions" => ("apis/apiextensions.k8s.io/v1", false),
        "volumesnapshots" => ("apis/snapshot.storage.k8s.io/v1", true),
        "volumesnapshotcontents" => ("apis/snapshot.storage.k8s.io/v1", false),
        "volumegroupsnapshotcontents" => ("apis/groupsnapshot.storage.k8s.io/v1", false),
        "storagenodes" | "storagepools" | "storagevolumes" | "volumereverts" | "volumeforks"
        | "restorepoints" => ("apis/ashlar.io/v1alpha1", true),
        _ => ("api/v1", true),
    };
    match is_namespaced {
        true => format!("/{api}/namespaces/{namespace}/{plural}"),
        false => format!("/{api}/{plural}"),
    }
}

impl Kubernetes {
    /// Whether the binaries are installed. If not, the running test is reported as skipped.
    pub fn is_installed() -> bool {
        have(&[&tool("etcd"), &tool("kube-apiserver"), &go_tool("helm")])
    }

    /// Starts etcd and kube-apiserver in `directory`, and installs the RBAC objects that the chart
    /// renders with `--set values`.
    ///
    /// # Panics
    /// If that fails.
    pub fn start(directory: &Path, values: &str) -> Self {
        fs::create_dir_all(directory).expect("a directory");
        let own = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).expect("a key");
        for (file, text) in [
            ("ca.crt", own.cert.pem()),
            ("tls.key", own.signing_key.serialize_pem()),
            (
                "tokens",
                format!("{ADMIN_TOKEN},admin,admin,system:masters"),
            ),
        ] {
            fs::write(directory.join(file), text).expect("a file");
        }
        ashlar_platform::unstable::install_crypto_provider();
        let ca = Certificate::from_der(own.cert.der()).expect("a certificate");
        let client = reqwest::Client::builder().no_proxy().timeout(LIMIT);
        let address = SocketAddr::from(([127, 0, 0, 1], free_port()));
        let runtime = Runtime::new().expect("a runtime");
        let mut kubernetes = Self {
            processes: Vec::new(),
            directory: directory.to_owned(),
            values: values.to_owned(),
            address,
            proxy: Proxy::start(&runtime, address),
            client: client.tls_certs_only([ca]).build().expect("a client"),
            runtime,
        };
        kubernetes.start_api_server();
        kubernetes.create("namespaces", &json!({ "metadata": { "name": NAMESPACE } }));
        kubernetes.install(&["serviceaccounts", "rbac"]);
        kubernetes
    }

    fn start_api_server(&mut self) {
        self.spawn(
            "etcd",
            &format!(
                "--data-dir=etcd --unsafe-no-fsync --listen-client-urls={ETCD} \
                 --advertise-client-urls={ETCD} --listen-peer-urls={ETCD_PEER} \
                 --initial-advertise-peer-urls={ETCD_PEER} --initial-cluster=default={ETCD_PEER}"
            ),
        );
        // The two admission plugins depend on controllers that do not run here.
        self.spawn(
            "kube-apiserver",
            &format!(
                "--etcd-servers={ETCD} --bind-address=127.0.0.1 --secure-port={} \
                 --advertise-address=127.0.0.1 --endpoint-reconciler-type=none \
                 --tls-cert-file=ca.crt --tls-private-key-file=tls.key --token-auth-file=tokens \
                 --authorization-mode=RBAC --service-cluster-ip-range=10.96.0.0/16 \
                 --service-account-issuer=https://kubernetes.default.svc \
                 --service-account-signing-key-file=tls.key --service-account-key-file=ca.crt \
                 --disable-admission-plugins=ServiceAccount,TaintNodesByCondition",
                self.address.port()
            ),
        );
        wait_until("kube-apiserver", LIMIT, || {
            for process in &mut self.processes {
                let ended = process.0.try_wait().expect("a child");
                assert_eq!(ended, None, "a process of the control plane has ended");
            }
            let response = self.send(Method::GET, "/readyz", "text/plain", String::new());
            matches!(response, Ok((200, _))).then_some(())
        });
    }

    /// Creates the objects of some of the chart's templates.
    ///
    /// # Panics
    /// If that fails.
    pub fn install(&self, templates: &[&str]) {
        for (collection, document) in self.render(templates) {
            self.create_yaml(&collection, &document);
        }
    }

    /// Applies them as `helm template | kubectl apply --server-side` does. Returns the refusals.
    ///
    /// # Panics
    /// If they cannot be rendered or sent.
    pub fn apply(&self, templates: &[&str]) -> Vec<String> {
        let apply = |(collection, document): (String, String)| {
            let name = document.lines().find_map(|l| l.strip_prefix("  name: "));
            let path = format!(
                "{}/{}?fieldManager=test&force=true",
                path(&collection),
                name.expect("a name")
            );
            let response = self.send(
                Method::PATCH,
                &path,
                "application/apply-patch+yaml",
                document,
            );
            let (code, text) = response.expect("a response");
            (code >= 300).then_some(text)
        };
        self.render(templates)
            .into_iter()
            .filter_map(apply)
            .collect()
    }

    /// The collection and the YAML text of each object.
    fn render(&self, templates: &[&str]) -> Vec<(String, String)> {
        let chart = concat!(env!("CARGO_MANIFEST_DIR"), "/../charts/ashlar");
        let common = [
            "template",
            "ashlar",
            chart,
            "--namespace",
            NAMESPACE,
            "--kube-version=1.34.0",
            "--set",
            &self.values,
        ];
        let mut arguments = common.map(str::to_owned).to_vec();
        arguments.extend(
            templates
                .iter()
                .map(|name| format!("--show-only=templates/{name}.yaml")),
        );
        let mut objects = Vec::new();
        for document in run_ok(&go_tool("helm"), &arguments).split("\n---\n") {
            let kind = document.lines().find_map(|l| l.strip_prefix("kind: "));
            let collection = match kind.expect("a kind") {
                // Without its controller, a quota admits no pod.
                "ResourceQuota" => continue,
                "PriorityClass" => "priorityclasses".to_owned(),
                "NetworkPolicy" => "networkpolicies".to_owned(),
                "ValidatingAdmissionPolicy" => "validatingadmissionpolicies".to_owned(),
                kind => kind.to_lowercase() + "s",
            };
            objects.push((collection, document.to_owned()));
        }
        objects
    }

    /// Starts kube-scheduler, and kube-controller-manager with the controllers for StatefulSets,
    /// Jobs, claims and attachments. No controller judges nodes: the test sets their conditions.
    ///
    /// The attach/detach controller's periodic comparison with the VolumeAttachments is off, so
    /// that it cannot hide a detach that only works after a delay.
    ///
    /// # Panics
    /// If they cannot be started.
    pub fn start_controllers(&mut self) {
        self.start_controllers_with(&[]);
    }

    /// The same, with further controllers.
    ///
    /// # Panics
    /// If they cannot be started.
    pub fn start_controllers_with(&mut self, further: &[&str]) {
        let usual = [
            "statefulset",
            "job",
            "persistentvolume-binder",
            "attachdetach",
        ];
        let controllers = [&usual, further].concat().join(",");
        let server = format!("https://{}", self.address);
        let cluster = json!({ "server": server, "certificate-authority": "ca.crt" });
        let config = json!({
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{ "name": "test", "cluster": cluster }],
            "users": [{ "name": "admin", "user": { "token": ADMIN_TOKEN } }],
            "contexts": [{ "name": "test", "context": { "cluster": "test", "user": "admin" } }],
            "current-context": "test",
        });
        fs::write(self.directory.join("admin.conf"), config.to_string()).expect("a file");
        let common = "--kubeconfig=admin.conf --secure-port=0 --leader-elect=false";
        self.spawn("kube-scheduler", common);
        self.spawn(
            "kube-controller-manager",
            &format!(
                "{common} --flex-volume-plugin-dir=flex --disable-attach-detach-reconcile-sync \
                 --pvclaimbinder-sync-period=1s \
                 --controllers={controllers}"
            ),
        );
    }

    fn spawn(&mut self, name: &str, arguments: &str) {
        let log = File::create(self.directory.join(format!("{name}.log"))).expect("a log");
        let program = fs::canonicalize(tool(name)).expect("an installed binary");
        let child = Command::new(program)
            .args(arguments.split_whitespace())
            .current_dir(&self.directory)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            .spawn();
        self.processes.insert(0, Helper(child.expect("a process")));
    }

    /// The arguments of `csi-driver` that connect it to this API server.
    pub fn arguments(&self) -> Vec<String> {
        self.arguments_as("ashlar-csi-controller", None)
    }

    /// The same for any service account. Its first token is kept, and may be bound to a pod.
    ///
    /// # Panics
    /// If the account or the pod does not exist.
    pub fn arguments_as(&self, account: &str, pod: Option<&str>) -> Vec<String> {
        let directory = self.directory.join(account);
        if fs::create_dir(&directory).is_ok() {
            let path = format!("{}/{account}/token", path("serviceaccounts"));
            let pod = pod.map(|name| json!({ "apiVersion": "v1", "kind": "Pod", "name": name }));
            let body = json!({ "spec": { "boundObjectRef": pod } }).to_string();
            let token = self.request(Method::POST, &path, "application/json", body);
            let token = token.expect("a service account");
            let token = token["status"]["token"].as_str().expect("a token");
            fs::write(directory.join("token"), token).expect("a file");
            fs::write(directory.join("namespace"), NAMESPACE).expect("a file");
            fs::copy(self.directory.join("ca.crt"), directory.join("ca.crt")).expect("a file");
        }
        vec![
            format!("--kubernetes=https://{}", self.proxy.address()),
            format!("--kubernetes-account={}", directory.display()),
        ]
    }

    /// Closes and refuses the driver's connections, or accepts them again.
    pub fn set_away(&self, away: bool) {
        self.proxy.set_away(away);
    }

    /// Delays each of the driver's requests.
    pub fn set_slow_ms(&self, slow_ms: u64) {
        self.proxy.set_delay(Duration::from_millis(slow_ms));
    }

    /// All objects of a collection.
    pub fn all(&self, collection: &str) -> Vec<Value> {
        let list = self.request(Method::GET, &path(collection), "text/plain", String::new());
        let items = list.and_then(|list| list["items"].as_array().cloned());
        items.unwrap_or_default()
    }

    /// An object, if it exists.
    pub fn get(&self, collection: &str, name: &str) -> Option<Value> {
        let path = format!("{}/{name}", path(collection));
        self.request(Method::GET, &path, "text/plain", String::new())
    }

    /// Creates an object.
    ///
    /// # Panics
    /// If it is refused.
    pub fn create(&self, collection: &str, object: &Value) {
        self.try_create(collection, object)
            .expect("an existing collection");
    }

    /// Creates an object and returns it, if its collection exists.
    pub fn try_create(&self, collection: &str, object: &Value) -> Option<Value> {
        let (path, body) = (path(collection), object.to_string());
        self.request(Method::POST, &path, "application/json", body)
    }

    /// Evicts a pod, as a drain does. Returns false if its disruption budget forbids that.
    ///
    /// # Panics
    /// If it fails otherwise.
    pub fn evict(&self, pod: &str) -> bool {
        let path = format!("{}/{pod}/eviction", path("pods"));
        let body =
            json!({ "apiVersion": "policy/v1", "kind": "Eviction", "metadata": { "name": pod } });
        match self.send(Method::POST, &path, "application/json", body.to_string()) {
            Ok((200..300 | 404, _)) => true,
            Ok((429, _)) => false,
            other => panic!("POST {path}: {other:?}"),
        }
    }

    /// Creates an object from its YAML text.
    ///
    /// # Panics
    /// If it is refused.
    pub fn create_yaml(&self, collection: &str, document: &str) {
        let (path, body) = (path(collection), document.to_owned());
        let created = self.request(Method::POST, &path, "application/yaml", body);
        created.expect("an existing collection");
    }

    /// Defines the kinds of the snapshot controller. They have no schemas, unless
    /// `ASHLAR_SNAPSHOT_CRDS` names the `config/crd` directory of external-snapshotter.
    ///
    /// # Panics
    /// If that fails.
    pub fn define_snapshots(&self) {
        for (group, kind, scope) in [
            ("snapshot", "VolumeSnapshot", "Namespaced"),
            ("snapshot", "VolumeSnapshotContent", "Cluster"),
            ("groupsnapshot", "VolumeGroupSnapshotContent", "Cluster"),
        ] {
            let (plural, group) = (kind.to_lowercase() + "s", format!("{group}.storage.k8s.io"));
            if let Ok(directory) = std::env::var("ASHLAR_SNAPSHOT_CRDS") {
                let real = fs::read_to_string(format!("{directory}/{group}_{plural}.yaml"));
                self.create_yaml("customresourcedefinitions", &real.expect("a definition"));
                continue;
            }
            let schema = json!({ "type": "object", "x-kubernetes-preserve-unknown-fields": true });
            let version = json!({ "name": "v1", "served": true, "storage": true, "schema": { "openAPIV3Schema": schema } });
            let approval = json!({ "api-approved.kubernetes.io": "unapproved, for a test" });
            let definition = json!({
                "metadata": { "name": format!("{plural}.{group}"), "annotations": approval },
                "spec": { "group": group, "scope": scope, "names": { "kind": kind, "plural": plural }, "versions": [version] },
            });
            self.create("customresourcedefinitions", &definition);
        }
    }

    /// Applies a merge patch to an object, or to `NAME/status`, if the object exists.
    pub fn patch(&self, collection: &str, name: &str, change: &Value) {
        let path = format!("{}/{name}", path(collection));
        self.request(Method::PATCH, &path, MERGE_PATCH, change.to_string());
    }

    /// Tries a merge patch as a dry run. Returns the response if it is refused.
    ///
    /// # Panics
    /// If it cannot be sent.
    pub fn refusal(&self, collection: &str, name: &str, change: &Value) -> Option<String> {
        let path = format!("{}/{name}?dryRun=All", path(collection));
        let response = self.send(Method::PATCH, &path, MERGE_PATCH, change.to_string());
        let (code, text) = response.expect("a response");
        (code >= 300).then_some(text)
    }

    /// Deletes an object without a grace period, as kubelet does once a pod has stopped.
    pub fn remove(&self, collection: &str, name: &str) {
        let path = format!("{}/{name}?gracePeriodSeconds=0", path(collection));
        self.request(Method::DELETE, &path, "application/json", String::new());
    }

    /// The response; `None` for 404.
    fn request(&self, method: Method, path: &str, kind: &str, body: String) -> Option<Value> {
        // The API server responds with 429 while it fills the cache of a new CRD.
        let response = wait_until(path, LIMIT, || {
            let response = self.send(method.clone(), path, kind, body.clone());
            Some(response.expect("a response")).filter(|(code, _)| *code != 429)
        });
        match response {
            (200..300, text) => Some(serde_json::from_str(&text).expect("JSON")),
            (404, _) => None,
            (code, text) => panic!("{method} {path}: {code} {text}"),
        }
    }

    fn send(
        &self,
        method: Method,
        path: &str,
        kind: &str,
        body: String,
    ) -> reqwest::Result<(u16, String)> {
        let url = format!("https://{}{path}", self.address);
        let request = self.client.request(method, url).bearer_auth(ADMIN_TOKEN);
        self.runtime.block_on(async {
            let response = request
                .header("content-type", kind)
                .body(body)
                .send()
                .await?;
            Ok((response.status().as_u16(), response.text().await?))
        })
    }
}

impl Drop for Kubernetes {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        for name in [
            "etcd",
            "kube-apiserver",
            "kube-controller-manager",
            "kube-scheduler",
        ] {
            if let Ok(log) = fs::read_to_string(self.directory.join(format!("{name}.log"))) {
                let lines: Vec<_> = log.lines().collect();
                eprintln!(
                    "--- {name}\n{}",
                    lines[lines.len().saturating_sub(15)..].join("\n")
                );
            }
        }
    }
}
