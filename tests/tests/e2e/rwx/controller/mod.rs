//! The RWX controller against a real metadata cluster and kube-apiserver, under the chart's RBAC.
//!
//! The test plays three kubelets. Each server is a real `nbd-client` with a fake `ashlar.share.v1`.
#![expect(clippy::unwrap_used, reason = "tests")]

mod answers;
mod many;
mod network;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use ashlar_tests::e2e::csi::{Driver, create, mount};
use ashlar_tests::e2e::{
    Cluster, ClusterSpec, Export, Kubernetes, NbdClient, have, report_stall, wait_until,
};
use csi_driver::rpc::controller_client::ControllerClient;
use csi_driver::rpc::volume_capability::access_mode::Mode;
use csi_driver::rpc::{self, CreateVolumeRequest};
use rustix::process::Signal;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use tonic::Code;
use tonic::transport::Channel;

use self::answers::{Answers, Asked, Life};
use self::network::{PodNetwork, pod_address};

const GIB: i64 = 1 << 30;
/// Of a share that grows: it still fits on a disk.
const GROWN: i64 = GIB / 2 * 3;
const LIMIT: Duration = Duration::from_secs(60);
/// The promise for clients is 10 s, of which the server's start needs some.
const HANDOVER_MAX: Duration = Duration::from_secs(10);
/// For an answer of the Kubernetes API: what is asked before a server is begun takes longer than one renewal of the Lease lasts.
const API_SLOW_MS: u64 = 700;

/// After these the attacher asks again.
const PASSING: [Code; 3] = [Code::Aborted, Code::Unavailable, Code::DeadlineExceeded];

/// A server's processes on their node.
struct Process {
    node: String,
    /// The volume's name.
    volume: String,
    export: Export,
    answers: tokio::task::JoinHandle<()>,
    life: Arc<Life>,
}

impl Process {
    /// It does nothing any more, and nobody hears that it does not.
    fn freeze(&self) {
        self.life.mute.store(true, Ordering::SeqCst);
        self.export.signal(Signal::STOP);
    }

    fn connect(&self) -> std::io::Result<NbdClient> {
        NbdClient::connect_unix(self.export.socket(), &self.volume)
    }
}

/// What the nodes run, by pod; `down` are those that do nothing any more.
#[derive(Default)]
struct Nodes {
    processes: BTreeMap<String, Process>,
    down: BTreeSet<String>,
}

struct World {
    nodes: Arc<Mutex<Nodes>>,
    stop: Arc<AtomicBool>,
    kubelets: Option<JoinHandle<()>>,
    asked: Asked,
    runtime: Arc<tokio::runtime::Runtime>,
    drivers: Vec<Driver>,
    api: Arc<Kubernetes>,
    cluster: Arc<Cluster>,
}

impl Drop for World {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::SeqCst);
        if let Some(kubelets) = self.kubelets.take() {
            let _ = kubelets.join();
        }
    }
}

fn argument(pod: &Value, name: &str) -> String {
    let arguments = pod["spec"]["containers"][0]["args"].as_array().unwrap();
    let mut values = arguments
        .iter()
        .filter_map(|a| a.as_str()?.strip_prefix(name));
    values.next().unwrap().to_owned()
}

/// One turn of all kubelets.
fn kubelets(
    cluster: &Cluster,
    api: &Kubernetes,
    runtime: &tokio::runtime::Runtime,
    nodes: &mut Nodes,
    asked: &Asked,
) {
    for pod in api.all("pods") {
        let name = pod["metadata"]["name"].as_str().unwrap().to_owned();
        let node = pod["spec"]["nodeName"].as_str().unwrap().to_owned();
        if !name.starts_with("ashlar-share-") || nodes.down.contains(&node) {
            continue;
        }
        if pod["metadata"]["deletionTimestamp"].is_string() {
            if let Some(process) = nodes.processes.remove(&name) {
                process.life.mute.store(true, Ordering::SeqCst);
                process.answers.abort();
                process.export.stop();
            }
            api.remove("pods", &name);
        } else if let Some(process) = nodes.processes.get(&name) {
            if !process.life.serves.load(Ordering::SeqCst) {
                let open = process.connect().is_ok();
                process.life.serves.store(open, Ordering::SeqCst);
            }
        } else if pod["status"]["phase"] == "Pending" {
            let process = begin(cluster, api, runtime, &pod, asked);
            nodes.processes.insert(name, process);
        }
    }
}

/// Starts a pod's processes.
fn begin(
    cluster: &Cluster,
    api: &Kubernetes,
    runtime: &tokio::runtime::Runtime,
    pod: &Value,
    asked: &Asked,
) -> Process {
    let name = pod["metadata"]["name"].as_str().unwrap();
    let node = pod["spec"]["nodeName"].as_str().unwrap().to_owned();
    let id = argument(pod, "--volume=");
    let volumes = cluster.json(&["volume", "list"]);
    let mut volumes = volumes.as_array().unwrap().iter();
    let volume = volumes.find(|v| v["id"] == *id).unwrap()["name"].clone();
    let volume = volume.as_str().unwrap().to_owned();
    let address = pod_address();
    let life = Arc::new(Life::default());
    let answers = Answers {
        volume: id.parse().unwrap(),
        generation: argument(pod, "--generation=").parse().unwrap(),
        life: life.clone(),
        asked: asked.clone(),
    };
    let answers = runtime.spawn(answers.serve(address));
    let export = Export::start_opening(cluster, &volume, name, &["--node", &node]);
    report_running(api, name, address);
    Process {
        node,
        volume,
        export,
        answers,
        life,
    }
}

/// As the kubelet of a pod does when its processes run.
fn report_running(api: &Kubernetes, pod: &str, address: SocketAddr) {
    let status = json!({ "phase": "Running", "startTime": "2026-12-19T18:00:00Z", "podIPs": [{ "ip": address.ip() }] });
    api.patch(
        "pods",
        &format!("{pod}/status"),
        &json!({ "status": status }),
    );
}

/// Enters the pods' network; `None` if the test is skipped.
fn prepare() -> Option<PodNetwork> {
    (Kubernetes::is_installed() && have(&["ip"])).then(PodNetwork::enter)
}

/// A cluster whose three nodes Kubernetes knows, too, and the template of a server's pod.
fn ground() -> (Cluster, Kubernetes) {
    let cluster = Cluster::up(ClusterSpec::default().with_disks("2GiB"));
    cluster.ok(&["pool", "create", "default"]);
    let api = Kubernetes::start(
        &cluster.scratch("kubernetes"),
        "csi.shares.enabled=true,csi.podFailover.enabled=false",
    );
    for node in ["node-1", "node-2", "node-3"] {
        let ready = json!({ "conditions": [{ "type": "Ready", "status": "True" }] });
        let object = json!({ "metadata": { "name": node }, "spec": {}, "status": ready });
        api.create("nodes", &object);
        let labels = json!({ "app.kubernetes.io/component": "nbd-client" });
        let name = format!("nbd-client-{node}");
        let spec = json!({ "nodeName": node, "containers": [{ "name": "client", "image": "ashlar-node" }] });
        api.create(
            "pods",
            &json!({ "metadata": { "name": name, "labels": labels }, "spec": spec }),
        );
        api.patch(
            "pods",
            &format!("{name}/status"),
            &json!({ "status": ready }),
        );
    }
    let template = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {},
        "spec": { "containers": [{ "name": "share-server", "image": "ashlar-node", "args": [] }] },
    });
    std::fs::write(cluster.scratch("pod.json"), template.to_string()).unwrap();
    (cluster, api)
}

/// A controller that looks after shares.
fn driver(cluster: &Cluster, api: &Kubernetes, name: &str) -> Driver {
    let mut arguments = api.arguments();
    let template = cluster.scratch("pod.json");
    arguments.push(format!("--share-pod={}", template.display()));
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    Driver::start(cluster, name, "node-1", &arguments)
}

impl World {
    fn new(drivers: usize) -> Self {
        let (cluster, api) = ground();
        let mut world = Self {
            nodes: Arc::default(),
            stop: Arc::default(),
            kubelets: None,
            asked: Arc::default(),
            runtime: Arc::new(tokio::runtime::Runtime::new().unwrap()),
            drivers: Vec::new(),
            api: Arc::new(api),
            cluster: Arc::new(cluster),
        };
        for number in 0..drivers {
            world.start_driver(&format!("csi-{number}"));
        }
        let (cluster, api) = (world.cluster.clone(), world.api.clone());
        let (runtime, asked) = (world.runtime.clone(), world.asked.clone());
        let (nodes, stop) = (world.nodes.clone(), world.stop.clone());
        world.kubelets = Some(std::thread::spawn(move || {
            while !stop.load(Ordering::SeqCst) {
                kubelets(&cluster, &api, &runtime, &mut nodes.lock().unwrap(), &asked);
                std::thread::sleep(Duration::from_millis(100));
            }
        }));
        world
    }

    fn start_driver(&mut self, name: &str) {
        self.drivers.push(driver(&self.cluster, &self.api, name));
    }

    /// A client of one of them; its connection belongs to the runtime.
    fn controller(&self, driver: usize) -> ControllerClient<Channel> {
        let _inside = self.runtime.enter();
        self.drivers[driver].controller()
    }

    fn make(&self, name: &str) -> String {
        let mut controller = self.controller(0);
        let created = self.runtime.block_on(controller.create_volume(wish(name)));
        created.unwrap().into_inner().volume.unwrap().volume_id
    }

    /// Publishes as the attacher does: until the answer is final.
    fn publish(&self, driver: usize, volume: &str, node: &str) -> String {
        let mut controller = self.controller(driver);
        wait_until("the share", LIMIT, || {
            let request = publish(volume, node, Mode::MultiNodeMultiWriter);
            let answer = self
                .runtime
                .block_on(controller.controller_publish_volume(request));
            match answer {
                Ok(answer) => Some(answer.into_inner().publish_context["shareAddress"].clone()),
                Err(status) => {
                    assert!(PASSING.contains(&status.code()), "{status}");
                    None
                }
            }
        })
    }

    fn unpublish(&self, driver: usize, volume: &str, node: &str) {
        let mut controller = self.controller(driver);
        wait_until("the end of a use", LIMIT, || {
            let request = rpc::ControllerUnpublishVolumeRequest {
                volume_id: volume.to_owned(),
                node_id: node.to_owned(),
                ..Default::default()
            };
            let left = self
                .runtime
                .block_on(controller.controller_unpublish_volume(request));
            left.ok().map(drop)
        });
    }

    /// The nodes to which metadata has published a volume.
    fn published(&self, name: &str) -> Vec<String> {
        let volume = self.cluster.json(&["volume", "show", name]);
        let publications = volume["publications"].as_array().unwrap();
        let node = |p: &Value| p["node"].as_str().unwrap().to_owned();
        publications.iter().map(node).collect()
    }

    /// The pod to which a share's clients are led, and its node, if it serves.
    fn server(&self, volume: &str) -> Option<(String, String)> {
        let slices = self.api.all("endpointslices");
        let name = format!("ashlar-share-{volume}");
        let slice = slices.iter().find(|s| s["metadata"]["name"] == *name)?;
        let address = &slice["endpoints"][0]["addresses"][0];
        let pods = self.api.all("pods");
        let pod = pods
            .iter()
            .find(|p| p["status"]["podIPs"][0]["ip"] == *address)?;
        let name = pod["metadata"]["name"].as_str()?.to_owned();
        let node = pod["spec"]["nodeName"].as_str()?.to_owned();
        let nodes = self.nodes.lock().unwrap();
        let life = &nodes.processes.get(&name)?.life;
        let serves = life.serves.load(Ordering::SeqCst);
        (serves && !nodes.down.contains(&node)).then_some((name, node))
    }

    /// Waits until another server than `old` serves; how long that took, and which it is.
    fn next_server(&self, volume: &str, old: &str) -> (Duration, String, String) {
        let begun = Instant::now();
        let (pod, node) = wait_until("the next server", LIMIT, || {
            self.server(volume).filter(|(pod, _)| pod != old)
        });
        (begun.elapsed(), pod, node)
    }

    fn client(&self, pod: &str) -> NbdClient {
        self.nodes.lock().unwrap().processes[pod].connect().unwrap()
    }
}

fn wish(name: &str) -> CreateVolumeRequest {
    CreateVolumeRequest {
        volume_capabilities: vec![
            mount(Mode::MultiNodeMultiWriter),
            mount(Mode::SingleNodeWriter),
        ],
        ..create(name, GIB, &[("replicas", "2")])
    }
}

fn publish(volume: &str, node: &str, mode: Mode) -> rpc::ControllerPublishVolumeRequest {
    rpc::ControllerPublishVolumeRequest {
        volume_id: volume.to_owned(),
        node_id: node.to_owned(),
        volume_capability: Some(mount(mode)),
        ..Default::default()
    }
}

#[test]
fn a_share_has_one_server_which_is_fenced_when_another_takes_its_place() {
    let Some(_network) = prepare() else { return };
    let world = World::new(1);
    let volume = world.make("files");
    let address = world.publish(0, &volume, "node-1");
    assert_eq!(world.publish(0, &volume, "node-2"), address);
    let (pod, node) = wait_until("a server", LIMIT, || world.server(&volume));
    assert_eq!(world.published("files"), std::slice::from_ref(&node));
    let mut old = world.client(&pod);
    old.write_stamp(3, 1).unwrap();
    old.flush().unwrap();

    // Its users are what the attacher sees, and nobody else gets the volume.
    let mut controller = world.controller(0);
    world.runtime.block_on(async {
        let list = controller.list_volumes(rpc::ListVolumesRequest::default());
        let entries = list.await.unwrap().into_inner().entries;
        let nodes = entries[0].status.clone().unwrap().published_node_ids;
        assert_eq!(nodes, ["node-1", "node-2"]);
        for node in ["node-1", "node-2", "node-3"] {
            let alone = publish(&volume, node, Mode::SingleNodeWriter);
            let status = controller.controller_publish_volume(alone).await;
            assert_eq!(status.unwrap_err().code(), Code::FailedPrecondition);
        }
    });

    // The server's node freezes: it answers nobody, and does not know that it is late.
    {
        let mut nodes = world.nodes.lock().unwrap();
        nodes.down.insert(node.clone());
        nodes.processes[&pod].freeze();
    }
    let (took, next, next_node) = world.next_server(&volume, &pod);
    report_stall("routing to the next server", took, HANDOVER_MAX);
    assert_ne!(next_node, node);
    assert_eq!(world.published("files"), std::slice::from_ref(&next_node));
    let mut new = world.client(&next);
    assert_eq!(new.read_stamp(3).unwrap(), 1);
    new.write_stamp(3, 2).unwrap();
    // It wakes up, and cannot write.
    world.nodes.lock().unwrap().processes[&pod]
        .export
        .signal(Signal::CONT);
    let late = old.write_stamp(3, 3).and_then(|()| old.flush());
    assert!(late.is_err(), "two servers write");
    assert_eq!(new.read_stamp(3).unwrap(), 2);
    world.nodes.lock().unwrap().down.clear();

    // A controller that dies between two servers leaves the volume to nobody, and a server that comes up late may open it then.
    world.cluster.ok(&["volume", "unpublish", "files", "--yes"]);
    let _late = Export::start_with(&world.cluster, "files", "late", &["--node", &next_node]);
    let life = world.nodes.lock().unwrap().processes[&next].life.clone();
    life.mute.store(true, Ordering::SeqCst);
    let (_, _, last_node) = world.next_server(&volume, &next);
    assert_eq!(world.published("files"), [last_node]);

    // Without users nothing is left, and the volume is as any other.
    world.unpublish(0, &volume, "node-1");
    assert!(world.server(&volume).is_some(), "node-2 still uses it");
    world.unpublish(0, &volume, "");
    wait_until("the end of the share", LIMIT, || {
        let left = world.api.all("services").len() + world.api.all("endpointslices").len();
        (left == 0 && world.published("files").is_empty()).then_some(())
    });
    world.runtime.block_on(async {
        let alone = publish(&volume, "node-3", Mode::SingleNodeWriter);
        let answer = controller.controller_publish_volume(alone).await.unwrap();
        let context = answer.into_inner().publish_context;
        assert!(!context.contains_key("shareAddress"));
        // And the other way round.
        let shared = publish(&volume, "node-1", Mode::MultiNodeMultiWriter);
        let status = controller.controller_publish_volume(shared).await;
        assert_eq!(status.unwrap_err().code(), Code::FailedPrecondition);
    });
    assert_eq!(world.published("files"), ["node-3"]);

    // Nor is it taken from who attached it by hand.
    world.unpublish(0, &volume, "");
    let _by_hand = Export::start_with(&world.cluster, "files", "by-hand", &["--node", "node-1"]);
    let shared = publish(&volume, "node-1", Mode::MultiNodeMultiWriter);
    let asked = controller.controller_publish_volume(shared);
    let status = world.runtime.block_on(asked).unwrap_err();
    assert!(status.message().contains("detach it there"), "{status}");
}

#[test]
fn controllers_that_die_and_an_api_that_is_away_only_cost_time() {
    let Some(_network) = prepare() else { return };
    let mut world = World::new(2);
    let volumes: Vec<String> = ["a", "b", "c"].map(|name| world.make(name)).into();
    for (number, volume) in volumes.iter().enumerate() {
        world.publish(number % 2, volume, "node-1");
        world.publish((number + 1) % 2, volume, "node-2");
    }
    for round in 0..3 {
        // Each round takes the disk of another node away: of two copies, one may have missed the last round.
        for name in ["a", "b", "c"] {
            world.cluster.wait_redundant(name, LIMIT);
        }
        let servers: Vec<_> = volumes
            .iter()
            .map(|v| wait_until("a server", LIMIT, || world.server(v)))
            .collect();
        let (_, node) = servers[round].clone();
        let slow_ms = if round == 1 { API_SLOW_MS } else { 0 };
        world.api.set_slow_ms(slow_ms);
        {
            let mut nodes = world.nodes.lock().unwrap();
            nodes.down.insert(node.clone());
            let there = nodes.processes.values().filter(|p| p.node == node);
            there.for_each(Process::freeze);
        }
        // A new controller, which never heard the server, learns from metadata that its node is gone.
        let daemon = node.replace("node-", "daemon-");
        world.cluster.ok(&["dev", "pause", &daemon]);
        // Whoever leads is killed somewhere in the middle; in the last round the API is away as well.
        std::thread::sleep(Duration::from_millis(2300 + 150 * round as u64));
        drop(world.drivers.remove(0));
        world.api.set_away(round == 2);
        std::thread::sleep(Duration::from_secs(if round == 2 { 8 } else { 0 }));
        world.api.set_away(false);
        world.start_driver(&format!("csi-again-{round}"));
        for (volume, (pod, on)) in volumes.iter().zip(&servers) {
            let (pod, node) = match *on == node {
                true => {
                    let (took, next, on) = world.next_server(volume, pod);
                    println!("round {round}: {took:?}");
                    (next, on)
                }
                false => wait_until("a server", LIMIT, || world.server(volume)),
            };
            let mut client = world.client(&pod);
            client.write_stamp(0, round as u64).unwrap();
            let name = ["a", "b", "c"][volumes.iter().position(|v| v == volume).unwrap()];
            assert_eq!(world.published(name), [node]);
        }
        let mut nodes = world.nodes.lock().unwrap();
        for process in nodes.processes.values().filter(|p| p.node == node) {
            process.export.signal(Signal::CONT);
        }
        world.cluster.ok(&["dev", "resume", &daemon]);
        nodes.down.clear();
    }
    for volume in &volumes {
        world.unpublish(0, volume, "");
    }
    wait_until("the end of all shares", LIMIT, || {
        let pods = world.api.all("pods").len();
        (world.api.all("services").is_empty() && pods == 3).then_some(())
    });
}

/// As after an upgrade of the image alone: the role of the previous release has no `watch`.
#[test]
fn a_controller_that_may_not_watch_polls() {
    let Some(_network) = prepare() else { return };
    let mut world = World::new(0);
    let role = world.api.get("roles", "ashlar-shares").unwrap();
    let rules = role["rules"].to_string().replace("watch", "list");
    let change = json!({ "rules": serde_json::from_str::<Value>(&rules).unwrap() });
    world.api.patch("roles", "ashlar-shares", &change);
    world.start_driver("csi");
    wait_until("the refusal", LIMIT, || {
        let log = world.drivers[0].log();
        log.contains("cannot watch").then_some(())
    });
    let volume = world.make("files");
    world.publish(0, &volume, "node-1");
    wait_until("a server", LIMIT, || world.server(&volume));
}

#[test]
fn a_share_holds_still_for_snapshots_and_grows_where_its_server_is() {
    let Some(_network) = prepare() else { return };
    let world = World::new(1);
    let volume = world.make("files");
    world.publish(0, &volume, "node-1");
    let mut controller = world.controller(0);
    let mut groups = {
        let _inside = world.runtime.enter();
        world.drivers[0].group_controller()
    };
    world.runtime.block_on(async {
        let request = rpc::CreateSnapshotRequest {
            name: "one".to_owned(),
            source_volume_id: volume.clone(),
            ..Default::default()
        };
        controller.create_snapshot(request).await.unwrap();
        let request = rpc::CreateVolumeGroupSnapshotRequest {
            name: "all".to_owned(),
            source_volume_ids: vec![volume.clone()],
            ..Default::default()
        };
        groups.create_volume_group_snapshot(request).await.unwrap();
        let request = rpc::ControllerExpandVolumeRequest {
            volume_id: volume.clone(),
            capacity_range: Some(rpc::CapacityRange {
                required_bytes: GROWN,
                limit_bytes: 0,
            }),
            ..Default::default()
        };
        let grown = controller.controller_expand_volume(request).await.unwrap();
        assert!(!grown.into_inner().node_expansion_required);
    });
    let asked = world.asked.lock().unwrap().clone();
    let pairs: Vec<_> = asked.iter().filter(|a| !a.starts_with("grow")).collect();
    assert_eq!(pairs, ["freeze", "thaw", "freeze", "thaw"]);
    assert_eq!(asked.last(), Some(&format!("grow {}", GROWN)));
    // The server of an encrypted one gets the secret that the class names.
    let mut encrypted = wish("encrypted");
    let parameters = [("encryption", "luks2"), ("shareSecret", "keys")];
    let parameters = parameters.map(|(key, value)| (key.to_owned(), value.to_owned()));
    encrypted.parameters.extend(parameters);
    let made = world.runtime.block_on(controller.create_volume(encrypted));
    let volume = made.unwrap().into_inner().volume.unwrap().volume_id;
    world.publish(0, &volume, "node-1");
    let (pod, _) = wait_until("a server", LIMIT, || world.server(&volume));
    let pods = world.api.all("pods");
    let pod = pods.iter().find(|p| p["metadata"]["name"] == *pod).unwrap();
    assert_eq!(pod["spec"]["volumes"][0]["secret"]["secretName"], "keys");
    // The chart's role allows the watches; without them the controller would fall back to polling.
    assert!(!world.drivers[0].log().contains("cannot watch"));
    // One that was made for one node is not said to be for many.
    world.runtime.block_on(async {
        let made = controller.create_volume(create("alone", GIB, &[])).await;
        let asked = rpc::ValidateVolumeCapabilitiesRequest {
            volume_id: made.unwrap().into_inner().volume.unwrap().volume_id,
            volume_capabilities: vec![mount(Mode::MultiNodeMultiWriter)],
            ..Default::default()
        };
        let said = controller.validate_volume_capabilities(asked).await;
        assert!(said.unwrap().into_inner().confirmed.is_none());
    });
}

#[test]
fn a_server_avoids_unfit_nodes_and_its_absence_shows() {
    let Some(_network) = prepare() else { return };
    let world = World::new(1);
    let report = |node: &str, message: &str| {
        let state = json!({ "terminated": { "exitCode": 0, "message": message } });
        let status = json!({ "initContainerStatuses": [{ "name": "check", "state": state }] });
        let pod = format!("nbd-client-{node}/status");
        world.api.patch("pods", &pod, &json!({ "status": status }));
    };
    report("node-1", "the kernel has no nbd");
    let taints = json!([{ "key": "gpu", "effect": "NoSchedule" }]);
    (world.api).patch("nodes", "node-2", &json!({ "spec": { "taints": taints } }));
    let volume = world.make("files");
    world.publish(0, &volume, "node-1");
    let (pod, node) = wait_until("a server", LIMIT, || world.server(&volume));
    assert_eq!(node, "node-3");

    for node in ["node-2", "node-3"] {
        report(node, "the kernel has no nbd");
    }
    world.api.remove("pods", &pod);
    let is_unserved = || {
        let status = world.cluster.json(&["cluster", "status"]);
        status["health"] != "ok"
            && status["conditions"]
                .to_string()
                .contains("AshlarShareUnserved")
    };
    wait_until("the condition", LIMIT, || is_unserved().then_some(()));
    assert!(
        world
            .cluster
            .ok(&["volume", "explain", "files"])
            .contains("export")
    );

    // A tainted node is better than none.
    report("node-2", "");
    assert_eq!(world.next_server(&volume, &pod).2, "node-2");
    wait_until("the end of the condition", LIMIT, || {
        (!is_unserved()).then_some(())
    });
}

#[test]
fn a_deleted_service_returns_with_the_address_that_is_mounted() {
    let Some(_network) = prepare() else { return };
    let world = World::new(2);
    let volume = world.make("files");
    let csi = json!({ "driver": "csi.ashlar.io", "volumeHandle": volume });
    let spec =
        json!({ "csi": csi, "capacity": { "storage": "1Gi" }, "accessModes": ["ReadWriteMany"] });
    let persistent = json!({ "metadata": { "name": "files" }, "spec": spec });
    world.api.create("persistentvolumes", &persistent);
    for node in ["node-1", "node-2"] {
        let source = json!({ "persistentVolumeName": "files" });
        let spec = json!({ "attacher": "csi.ashlar.io", "nodeName": node, "source": source });
        let digest = Sha256::digest(format!("{volume}csi.ashlar.io{node}"));
        let name = format!("csi-{}", hex::encode(digest));
        let attachment = json!({ "metadata": { "name": name }, "spec": spec });
        world.api.create("volumeattachments", &attachment);
        let context = json!({ "shareAddress": world.publish(0, &volume, node) });
        let status = json!({ "status": { "attached": true, "attachmentMetadata": context } });
        (world.api).patch("volumeattachments", &format!("{name}/status"), &status);
    }
    let (pod, _) = wait_until("a server", LIMIT, || world.server(&volume));
    let mut client = world.client(&pod);
    client.write_stamp(3, 1).unwrap();
    client.flush().unwrap();
    drop(client);

    // Without a publication, nothing else keeps a new user from starting afresh.
    world.cluster.ok(&["volume", "unpublish", "files", "--yes"]);
    // Kubernetes deletes what the Service owns.
    let name = format!("ashlar-share-{volume}");
    let before = world.api.get("services", &name).unwrap();
    world.api.remove("services", &name);
    world.api.remove("endpointslices", &name);
    assert!(world.api.evict(&pod));
    assert_eq!(
        world.publish(1, &volume, "node-3"),
        before["spec"]["clusterIP"]
    );
    world.unpublish(1, &volume, "node-3");
    let (_, next, node) = world.next_server(&volume, &pod);
    let after = world.api.get("services", &name).unwrap();
    assert_eq!(after["spec"]["clusterIP"], before["spec"]["clusterIP"]);
    let record = after["metadata"]["annotations"]["csi.ashlar.io/share"].as_str();
    let record: Value = serde_json::from_str(record.unwrap()).unwrap();
    assert_eq!(record["users"], json!({ "node-1": "rw", "node-2": "rw" }));
    assert_eq!(world.published("files"), [node]);
    assert_eq!(world.client(&next).read_stamp(3).unwrap(), 1);
}
