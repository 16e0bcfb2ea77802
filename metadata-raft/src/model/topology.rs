//! The topology: registered nodes, disks and pools, and their cordons and drains.
//!
//! Invariants ([`Topology::check`]):
//! - Names are unique among nodes and among pools, and every disk names a registered node.
//! - Schedulable nodes and disks have no service entry. A node's entry is removed with the node.
//! - A removed disk stays cordoned. Its daemon may have missed the removal, or have the disk on its
//!   command line.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_proto::ids::{DiskId, NodeId, PoolId};

use super::cluster::{Disk, FlattenPolicy, Labels, Node, Part, Pool, Service};
use super::validate;

/// Everything that volumes are placed on.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub(super) struct Topology {
    nodes: BTreeMap<NodeId, Node>,
    disks: BTreeMap<DiskId, Disk>,
    /// The highest superblock generation that each disk was registered with.
    generations: BTreeMap<DiskId, u64>,
    pools: BTreeMap<PoolId, Pool>,
    /// Labels that attaching nodes reported, by node name. A storage daemon's own labels win.
    attacher_labels: BTreeMap<String, Labels>,
    flatten_policies: BTreeMap<PoolId, FlattenPolicy>,
    services: BTreeMap<Part, Service>,

    // Derived.
    node_by_name: BTreeMap<String, NodeId>,
    pool_by_name: BTreeMap<String, PoolId>,
    node_disks: BTreeSet<(NodeId, DiskId)>,
}

impl Topology {
    pub(super) fn nodes(&self) -> &BTreeMap<NodeId, Node> {
        &self.nodes
    }

    pub(super) fn disks(&self) -> &BTreeMap<DiskId, Disk> {
        &self.disks
    }

    pub(super) fn generations(&self) -> &BTreeMap<DiskId, u64> {
        &self.generations
    }

    pub(super) fn pools(&self) -> &BTreeMap<PoolId, Pool> {
        &self.pools
    }

    pub(super) fn attacher_labels(&self) -> &BTreeMap<String, Labels> {
        &self.attacher_labels
    }

    pub(super) fn flatten_policies(&self) -> &BTreeMap<PoolId, FlattenPolicy> {
        &self.flatten_policies
    }

    pub(super) fn services(&self) -> &BTreeMap<Part, Service> {
        &self.services
    }

    pub(super) fn node_by_name(&self, name: &str) -> Option<&Node> {
        self.nodes.get(self.node_by_name.get(name)?)
    }

    pub(super) fn pool_by_name(&self, name: &str) -> Option<&Pool> {
        self.pools.get(self.pool_by_name.get(name)?)
    }

    pub(super) fn disks_of(&self, node: NodeId) -> impl Iterator<Item = DiskId> {
        let all = (node, DiskId([0; 16]))..=(node, DiskId([0xff; 16]));
        self.node_disks.range(all).map(|(_, disk)| *disk)
    }

    /// Adds a node or replaces it.
    pub(super) fn insert_node(&mut self, node: Node) {
        let (id, name) = (node.id, node.name.clone());
        if let Some(old) = self.nodes.insert(id, node) {
            self.node_by_name.remove(&old.name);
        }
        self.node_by_name.insert(name, id);
    }

    /// Removes a node. Its attacher labels stay for the next node of its name.
    pub(super) fn remove_node(&mut self, id: NodeId) {
        if let Some(node) = self.nodes.remove(&id) {
            self.node_by_name.remove(&node.name);
        }
        self.services.remove(&Part::Node(id));
    }

    pub(super) fn set_attacher_labels(&mut self, node: String, labels: Labels) {
        self.attacher_labels.insert(node, labels);
    }

    pub(super) fn remove_attacher_labels(&mut self, node: &str) {
        self.attacher_labels.remove(node);
    }

    /// Adds a disk or replaces it.
    pub(super) fn insert_disk(&mut self, disk: Disk) {
        let key = (disk.node, disk.id);
        if let Some(old) = self.disks.insert(disk.id, disk) {
            self.node_disks.remove(&(old.node, old.id));
        }
        self.node_disks.insert(key);
    }

    /// Assigns all disks of a node to another one, and returns them.
    pub(super) fn move_disks(&mut self, from: NodeId, to: NodeId) -> Vec<DiskId> {
        let ids: Vec<_> = self.disks_of(from).collect();
        for id in &ids {
            if let Some(disk) = self.disks.get(id).cloned() {
                self.insert_disk(Disk { node: to, ..disk });
            }
        }
        ids
    }

    pub(super) fn remove_disk(&mut self, id: DiskId) {
        if let Some(disk) = self.disks.remove(&id) {
            self.node_disks.remove(&(disk.node, id));
        }
        self.generations.remove(&id);
        self.services.remove(&Part::Disk(id));
    }

    /// Cordons a removed disk, and forgets the oldest such disks beyond the limit.
    pub(super) fn cordon_removed(&mut self, id: DiskId) {
        let is_removed = |part: &Part| matches!(part, Part::Disk(d) if !self.disks.contains_key(d));
        let removed: Vec<Part> = self.services.keys().copied().filter(is_removed).collect();
        let surplus = (removed.len() + 1).saturating_sub(validate::REMOVED_DISKS_MAX);
        for part in removed.iter().take(surplus) {
            self.services.remove(part);
        }
        self.services.insert(Part::Disk(id), Service::Cordoned);
    }

    /// Records a disk's generation, unless a higher one is known.
    pub(super) fn raise_generation(&mut self, disk: DiskId, generation: u64) {
        let known = self.generations.entry(disk).or_default();
        *known = generation.max(*known);
    }

    pub(super) fn forget_generations(&mut self) {
        self.generations.clear();
    }

    pub(super) fn set_service(&mut self, part: Part, service: Service) {
        match service {
            Service::InUse => self.services.remove(&part),
            _ => self.services.insert(part, service),
        };
    }

    /// Adds a pool, or replaces it under the same name.
    pub(super) fn insert_pool(&mut self, pool: Pool) {
        self.pool_by_name.insert(pool.name.clone(), pool.id);
        self.pools.insert(pool.id, pool);
    }

    pub(super) fn remove_pool(&mut self, id: PoolId) {
        if let Some(pool) = self.pools.remove(&id) {
            self.pool_by_name.remove(&pool.name);
        }
        self.flatten_policies.remove(&id);
    }

    pub(super) fn set_flatten_policy(&mut self, pool: PoolId, policy: FlattenPolicy) {
        self.flatten_policies.insert(pool, policy);
    }

    /// The part that daemons register by themselves: no pools, cordons or drains.
    pub(super) fn registered(&self) -> Self {
        Self {
            pools: BTreeMap::new(),
            pool_by_name: BTreeMap::new(),
            flatten_policies: BTreeMap::new(),
            services: BTreeMap::new(),
            ..self.clone()
        }
    }

    /// Overlays the topology of a backup with the nodes and disks that are registered now.
    pub(super) fn overlay(&mut self, registered: &Self) {
        let mut renamed = BTreeMap::new();
        for node in registered.nodes.values() {
            let before = self.nodes.values().find(|n| n.name == node.name);
            if let Some(id) = before.map(|n| n.id).filter(|id| *id != node.id) {
                // The daemon lost its data directory: it is the same machine.
                self.nodes.remove(&id);
                renamed.insert(id, node.id);
            }
            self.insert_node(node.clone());
        }
        let moved = self.disks.values().filter_map(|disk| {
            let node = *renamed.get(&disk.node)?;
            Some(Disk {
                node,
                ..disk.clone()
            })
        });
        let disks: Vec<_> = moved.chain(registered.disks.values().cloned()).collect();
        disks.into_iter().for_each(|disk| self.insert_disk(disk));
        self.services.retain(|part, _| match part {
            Part::Node(id) => self.nodes.contains_key(id),
            Part::Disk(_) => true,
        });
    }

    /// Checks the invariants and the indexes; the error names the broken one.
    pub(super) fn check(&self) -> Result<(), &'static str> {
        let require = |holds: bool, what| if holds { Ok(()) } else { Err(what) };
        let is_indexed = |n: &Node| self.node_by_name.get(&n.name) == Some(&n.id);
        require(
            self.node_by_name.len() == self.nodes.len() && self.nodes.values().all(is_indexed),
            "index of node names",
        )?;
        let is_indexed = |p: &Pool| self.pool_by_name.get(&p.name) == Some(&p.id);
        require(
            self.pool_by_name.len() == self.pools.len() && self.pools.values().all(is_indexed),
            "index of pool names",
        )?;
        let mut policies = self.flatten_policies.keys();
        require(
            policies.all(|p| self.pools.contains_key(p)),
            "a policy without pool",
        )?;
        for (part, service) in &self.services {
            let exists = match part {
                Part::Node(id) => self.nodes.contains_key(id),
                Part::Disk(id) => self.disks.contains_key(id) || *service == Service::Cordoned,
            };
            require(exists, "invalid cordon or drain entry")?;
        }
        for disk in self.disks.values() {
            require(self.nodes.contains_key(&disk.node), "disk without node")?;
            require(
                self.node_disks.contains(&(disk.node, disk.id)),
                "index of disks by node",
            )?;
        }
        require(
            self.node_disks.len() == self.disks.len(),
            "index of disks by node",
        )
    }
}
