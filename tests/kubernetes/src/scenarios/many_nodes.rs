//! Capacity tracking with 100 more nodes, which are objects without kubelets.

use std::time::Instant;

use serde_json::{Value, json};

use crate::process::wait_until;
use crate::release::Release;
use crate::workload::{claim, pod};

const NODES: usize = 100;
const TOPOLOGY_KEY: &str = "topology.csi.ashlar.io/node";

fn node_objects(number: usize) -> [Value; 2] {
    let name = format!("fake-{number}");
    let metadata = json!({ "name": name, "labels": { "fake": "true", TOPOLOGY_KEY: name } });
    let driver = json!({ "name": "csi.ashlar.io", "nodeID": name, "topologyKeys": [TOPOLOGY_KEY] });
    [
        json!({
            "apiVersion": "v1",
            "kind": "Node",
            "metadata": metadata,
            "spec": { "unschedulable": true },
        }),
        json!({
            "apiVersion": "storage.k8s.io/v1",
            "kind": "CSINode",
            "metadata": metadata,
            "spec": { "drivers": [driver] },
        }),
    ]
}

pub fn run(release: &Release<'_>) {
    let kubectl = release.cluster.kubectl();
    let items: Vec<_> = (0..NODES).flat_map(node_objects).collect();
    kubectl.apply(&json!({ "apiVersion": "v1", "kind": "List", "items": items }));
    // The chart publishes no capacity for this class, so its objects queue behind all others.
    let start = Instant::now();
    kubectl.apply(&json!({
        "apiVersion": "storage.k8s.io/v1",
        "kind": "StorageClass",
        "metadata": { "name": "late" },
        "provisioner": "csi.ashlar.io",
        "volumeBindingMode": "WaitForFirstConsumer",
        "parameters": { "pool": "main" },
    }));
    kubectl.apply(&claim("late", "late", "ReadWriteOnce"));
    kubectl.apply(&pod("late", "late"));
    kubectl.finish("wait pod/late --for=condition=PodScheduled");
    println!("  pod of a new class scheduled in {:.1?}", start.elapsed());
    wait_until("the capacity of every node", || {
        let all = release.system.items("csistoragecapacities");
        let of_class = all.iter().filter(|c| c["storageClassName"] == "late");
        (of_class.count() > NODES).then_some(())
    });
    kubectl.finish("wait pod/late --for=condition=Ready");
    kubectl.run("delete csinodes,nodes --selector=fake --wait=false");
    kubectl.run("delete storageclass late");
}
