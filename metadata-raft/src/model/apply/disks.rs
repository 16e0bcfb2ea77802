//! Commands for disks that move between nodes, and detection of copied disks.
//!
//! Invariants:
//! - A superblock's generation grows with every open, and the recorded one never falls. A lower one
//!   marks an old copy that lacks acknowledged writes; it cannot move the disk to another node.
//! - On the disk's own node, a lower generation is a rollback. The disk stays registered, and its
//!   daemon learns that all its replicas are corrupt (docs/internals/store.md).
//! - Of two concurrent claims, one succeeds.

use ashlar_proto::ids::{DiskId, NodeId};

use crate::model::cluster::Disk;
use crate::model::command::Response;
use crate::model::refusal::Refusal;
use crate::model::{State, validate};

impl State {
    /// The highest generation of its superblock that a disk was registered with; 0: none is known.
    pub fn generation(&self, disk: DiskId) -> u64 {
        self.topology.generations().get(&disk).copied().unwrap_or(0)
    }

    /// Refuses an old copy of a disk that another node has, or had.
    pub(crate) fn check_generation(&self, disk: &Disk, generation: u64) -> Result<(), Refusal> {
        if generation >= validate::GENERATION_MAX {
            return Err(Refusal::invalid("generation: out of range"));
        }
        let known = self
            .topology
            .disks()
            .get(&disk.id)
            .filter(|d| d.node != disk.node);
        let Some(known) = known.filter(|_| generation < self.generation(disk.id)) else {
            return Ok(());
        };
        let node = self
            .topology
            .nodes()
            .get(&known.node)
            .map_or("?", |n| n.name.as_str());
        Err(Refusal::exists(format!(
            "disk_id: this device is an old copy of disk {} and lacks later writes on node \
             {node}; remove the device. If the original disk is lost, its replicas are rebuilt \
             from other replicas",
            disk.id
        )))
    }

    pub(in crate::model) fn admit_disk(
        &mut self,
        disk: &Disk,
        generation: u64,
        from: Option<NodeId>,
    ) -> Response {
        self.check_generation(disk, generation)?;
        let node = self.topology.disks().get(&disk.id).map(|d| d.node);
        if node != from && node != Some(disk.node) {
            return Err(Refusal::precondition(format!(
                "disk_id: another node claimed disk {} concurrently",
                disk.id
            )));
        }
        let answer = self.register_disk(disk)?;
        self.topology.raise_generation(disk.id, generation);
        Ok(answer)
    }
}
