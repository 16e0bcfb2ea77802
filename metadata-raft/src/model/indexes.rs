//! Indexes and sums that are derived from the volumes.
//!
//! Invariants:
//! - They are not stored. Reading a snapshot rebuilds them.
//! - Adding a volume and removing the same volume cancel out, so a change costs the size of that
//!   volume.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};

use ashlar_proto::ids::{DiskId, NodeId, PoolId, ReplicaState, SnapshotNumber, VolumeId};

use super::volume::{Group, Parent, Volume};

const FIRST: VolumeId = VolumeId([0; 16]);
const LAST: VolumeId = VolumeId([0xff; 16]);

/// What is derived about a disk from the volumes.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct DiskUse {
    /// Replicas on the disk.
    pub replicas: u32,
    /// Sum of the sizes placed on it.
    pub provisioned_bytes: u64,
    /// Replicas of attached volumes that are being rebuilt on it.
    pub rebuilding: u32,
}

/// What is derived about a pool from the volumes.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct PoolUse {
    /// Volumes in the pool.
    pub volumes: u32,
    /// Sum of the volumes' sizes times their replicas.
    pub provisioned_bytes: u64,
}

/// The indexes of all volumes.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub(super) struct VolumeIndexes {
    /// Without deleted volumes.
    by_name: BTreeMap<String, VolumeId>,
    by_disk: BTreeSet<(DiskId, VolumeId)>,
    /// Clones by their parent.
    children: BTreeSet<(Parent, VolumeId)>,
    /// Stale replicas of attached volumes.
    repairable: BTreeSet<(DiskId, VolumeId)>,
    /// Replicas of volumes that have or had snapshots. Their disks get layer lists.
    layered: BTreeSet<(DiskId, VolumeId)>,
    /// Attached volumes with rebuilding replicas.
    rebuilds: BTreeSet<VolumeId>,
    has_replaced_replicas: BTreeSet<VolumeId>,
    /// Volumes with data that have out-of-sync replicas and no writer.
    needs_offline_rebuild: BTreeSet<VolumeId>,
    needs_local_replica: BTreeSet<VolumeId>,
    /// Clones whose replicas do not exist yet.
    unmade_clones: BTreeSet<VolumeId>,
    /// How often publications and attachments name each node.
    node_uses: BTreeMap<NodeId, u32>,
    disk_use: BTreeMap<DiskId, DiskUse>,
    pool_use: BTreeMap<PoolId, PoolUse>,
    /// Rebuilding replicas of attached volumes.
    rebuilding: u32,
}

impl VolumeIndexes {
    pub(super) fn by_name(&self, name: &str) -> Option<VolumeId> {
        self.by_name.get(name).copied()
    }

    pub(super) fn by_name_after<'a>(
        &'a self,
        after: &str,
    ) -> impl Iterator<Item = VolumeId> + use<'a> {
        let named = self.by_name.range::<str, _>((Excluded(after), Unbounded));
        named.map(|(_, id)| *id)
    }

    pub(super) fn volumes_on(&self, disk: DiskId) -> impl Iterator<Item = VolumeId> {
        on_disk(&self.by_disk, disk)
    }

    pub(super) fn repairable_on(&self, disk: DiskId) -> impl Iterator<Item = VolumeId> {
        on_disk(&self.repairable, disk)
    }

    pub(super) fn has_repairable(&self) -> bool {
        !self.repairable.is_empty()
    }

    pub(super) fn layered_on(&self, disk: DiskId) -> impl Iterator<Item = VolumeId> {
        on_disk(&self.layered, disk)
    }

    pub(super) fn clones(&self) -> impl Iterator<Item = VolumeId> {
        self.children.iter().map(|(_, child)| *child)
    }

    /// The clones of one snapshot of a volume, or of all its snapshots.
    pub(super) fn clones_of(
        &self,
        volume: VolumeId,
        number: Option<SnapshotNumber>,
    ) -> impl Iterator<Item = VolumeId> {
        let at = |limit| Parent {
            volume,
            number: number.unwrap_or(SnapshotNumber(limit)),
        };
        let children = self.children.range((at(0), FIRST)..=(at(u32::MAX), LAST));
        children.map(|(_, child)| *child)
    }

    pub(super) fn unmade_clones(&self) -> impl Iterator<Item = VolumeId> {
        self.unmade_clones.iter().copied()
    }

    pub(super) fn rebuilds(&self) -> impl Iterator<Item = VolumeId> {
        self.rebuilds.iter().copied()
    }

    pub(super) fn has_replaced_replicas(&self) -> impl Iterator<Item = VolumeId> {
        self.has_replaced_replicas.iter().copied()
    }

    pub(super) fn needs_offline_rebuild(&self) -> impl Iterator<Item = VolumeId> {
        self.needs_offline_rebuild.iter().copied()
    }

    pub(super) fn needs_local_replica(&self) -> impl Iterator<Item = VolumeId> {
        self.needs_local_replica.iter().copied()
    }

    pub(super) fn is_node_used(&self, node: NodeId) -> bool {
        self.node_uses.contains_key(&node)
    }

    pub(super) fn disk_use(&self, disk: DiskId) -> DiskUse {
        self.disk_use.get(&disk).copied().unwrap_or_default()
    }

    pub(super) fn pool_use(&self, pool: PoolId) -> PoolUse {
        self.pool_use.get(&pool).copied().unwrap_or_default()
    }

    pub(super) fn rebuilding(&self) -> u32 {
        self.rebuilding
    }

    /// Adds or removes the entries of a volume.
    pub(super) fn update(&mut self, volume: &Volume, add: bool) {
        let count = |n: &mut u32| *n = if add { *n + 1 } else { *n - 1 };
        let sum = |n: &mut u64, bytes: u64| *n = if add { *n + bytes } else { *n - bytes };
        let (id, share) = (volume.id, volume.share_bytes());
        let pool_use = self.pool_use.entry(volume.pool).or_default();
        for (_, replica) in volume.all_replicas() {
            let disk_use = self.disk_use.entry(replica.disk).or_default();
            count(&mut disk_use.replicas);
            sum(&mut disk_use.provisioned_bytes, share);
            sum(&mut pool_use.provisioned_bytes, share);
            if volume.holder.is_some() && replica.state == ReplicaState::Rebuilding {
                count(&mut disk_use.rebuilding);
                count(&mut self.rebuilding);
                set(&mut self.rebuilds, id, add);
            }
            if disk_use.replicas == 0 {
                self.disk_use.remove(&replica.disk);
            }
            let key = (replica.disk, id);
            set(&mut self.by_disk, key, add);
            if volume.holder.is_some() && replica.state == ReplicaState::Stale {
                set(&mut self.repairable, key, add);
            }
            if volume.layers.revision > 0 {
                set(&mut self.layered, key, add);
            }
        }
        count(&mut pool_use.volumes);
        if pool_use.volumes == 0 {
            self.pool_use.remove(&volume.pool);
        }
        self.count_node_uses(volume.nodes(), add);
        if let Some(parent) = volume.parent {
            set(&mut self.children, (parent, id), add);
            if !volume.opened_once {
                set(&mut self.unmade_clones, id, add);
            }
        }
        if volume.is_left_to_care() && volume.has_content() && volume.is_behind() {
            set(&mut self.needs_offline_rebuild, id, add);
        }
        if volume.draws_to().is_some() {
            set(&mut self.needs_local_replica, id, add);
        }
        let has_replaced = |group: &Group| group.iter().any(|r| r.is_succeeded(group));
        if volume.groups.iter().any(has_replaced) {
            set(&mut self.has_replaced_replicas, id, add);
        }
        match (volume.hidden, add) {
            (true, _) => None,
            (false, true) => self.by_name.insert(volume.name.clone(), id),
            (false, false) => self.by_name.remove(&volume.name),
        };
    }

    /// Adds or removes one use of each node.
    pub(super) fn count_node_uses(&mut self, nodes: impl Iterator<Item = NodeId>, add: bool) {
        for node in nodes {
            let uses = self.node_uses.entry(node).or_default();
            *uses = if add { *uses + 1 } else { *uses - 1 };
            if *uses == 0 {
                self.node_uses.remove(&node);
            }
        }
    }
}

fn set<T: Ord>(set: &mut BTreeSet<T>, key: T, add: bool) {
    if add {
        set.insert(key);
    } else {
        set.remove(&key);
    }
}

fn on_disk(set: &BTreeSet<(DiskId, VolumeId)>, disk: DiskId) -> impl Iterator<Item = VolumeId> {
    set.range((disk, FIRST)..=(disk, LAST)).map(|(_, id)| *id)
}
