//! `v1/nodes`: nodes and their disks.

use std::cmp::Reverse;

use ashlar_proto::ids::NodeId;
use serde::{Deserialize, Serialize};

use super::Scene;
use crate::dashboard::view;
use crate::health::status::only_attaches;
use crate::model::{Disk, Node, Part, Service, ZONE_LABEL};
use crate::planner::DiskView as _;

/// The whole view, of which [`view::Nodes`] is a part.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NodesReport {
    /// By name.
    pub nodes: Vec<view::Node>,
    /// The largest need first. An older leader omits it.
    #[serde(default)]
    pub cache_shortages: Vec<CacheShortage>,
}

/// A busy disk whose sector cache is too small for the data in use.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct CacheShortage {
    /// The disk.
    pub disk_id: String,
    /// The name of its node.
    pub node: String,
    /// Its path there.
    pub path: String,
    /// Cache misses, as a share of the requests to the device.
    pub miss_percent: u32,
    /// The data in use.
    pub active_bytes: u64,
    /// The size of the cache.
    pub cache_bytes: u64,
    /// The size that would cover the data in use.
    pub needed_cache_bytes: u64,
}

pub(super) fn all(scene: &Scene<'_>) -> NodesReport {
    let mut nodes: Vec<_> = scene.state.nodes().map(|n| node(scene, n)).collect();
    nodes.sort_by(|a, b| a.name.cmp(&b.name));
    let disks = scene.state.disks();
    let mut cache_shortages: Vec<_> = disks.filter_map(|d| cache_shortage(scene, d)).collect();
    cache_shortages.sort_by_key(|shortage| Reverse(shortage.needed_cache_bytes));
    NodesReport {
        nodes,
        cache_shortages,
    }
}

fn cache_shortage(scene: &Scene<'_>, disk: &Disk) -> Option<CacheShortage> {
    let reported = scene.board.cache_shortage(scene.view.now, disk.id)?;
    Some(CacheShortage {
        disk_id: disk.id.to_string(),
        node: scene.state.node(disk.node)?.name.clone(),
        path: disk.path.clone(),
        miss_percent: reported.miss_percent,
        active_bytes: reported.active_bytes,
        cache_bytes: reported.cache_bytes,
        needed_cache_bytes: reported.needed_cache_bytes,
    })
}

/// `alive`, `silent` or `attach_only`.
pub(super) fn node_state(scene: &Scene<'_>, node: &Node) -> &'static str {
    let alive = scene.view.liveness.node_alive(scene.view.now, node.id);
    match (only_attaches(node), alive) {
        (true, _) => "attach_only",
        (false, true) => "alive",
        (false, false) => "silent",
    }
}

/// `alive`, `silent` or `failed`.
pub(super) fn disk_state(scene: &Scene<'_>, disk: &Disk) -> &'static str {
    if scene.view.liveness.disk(disk.id).failed {
        "failed"
    } else if scene.view.alive(disk.id) {
        "alive"
    } else {
        "silent"
    }
}

fn service_name(service: Service) -> &'static str {
    match service {
        Service::InUse => "in_use",
        Service::Cordoned => "cordoned",
        Service::Draining { .. } => "draining",
    }
}

fn node(scene: &Scene<'_>, node: &Node) -> view::Node {
    let liveness = scene.view.liveness;
    let state = node_state(scene, node);
    let age = liveness.age(scene.view.now, node.id);
    let speaks = liveness.speaks(node.id);
    view::Node {
        id: node.id.to_string(),
        name: node.name.clone(),
        zone: node.labels.get(ZONE_LABEL).cloned().unwrap_or_default(),
        state: state.to_owned(),
        silent_seconds: age
            .filter(|_| !only_attaches(node))
            .map(|a| a.as_secs_f64()),
        service: service_name(scene.state.service(Part::Node(node.id))).to_owned(),
        release: speaks
            .map(|(_, release)| release.clone())
            .unwrap_or_default(),
        disks: disks(scene, node.id),
    }
}

fn disks(scene: &Scene<'_>, node: NodeId) -> Vec<view::Disk> {
    let here = scene.state.disks_of(node);
    let here = here.filter_map(|id| scene.state.disk(id));
    let mut disks: Vec<_> = here.map(|d| disk(scene, d)).collect();
    disks.sort_by(|a, b| a.path.cmp(&b.path));
    disks
}

fn disk(scene: &Scene<'_>, disk: &Disk) -> view::Disk {
    let (activity, bad_blocks_found) = scene.board.disk(disk.id);
    view::Disk {
        id: disk.id.to_string(),
        path: disk.path.clone(),
        state: disk_state(scene, disk).to_owned(),
        service: service_name(scene.state.disk_service(disk.id)).to_owned(),
        capacity_bytes: disk.capacity_bytes,
        used_bytes: scene.view.used_bytes(disk.id),
        replicas: scene.state.disk_use(disk.id).replicas,
        activity,
        bad_blocks_found,
        labels: disk.labels.clone(),
    }
}
