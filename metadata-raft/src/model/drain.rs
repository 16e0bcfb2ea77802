//! Cordoned and draining nodes and disks.
//!
//! Invariants:
//! - They get no new or moved replicas. Existing replicas are still read, written and rebuilt.
//! - The state only records a drain; `planner::relocation` performs it.
//! - Schedulable nodes and disks have no entry. A node's entry is removed with the node.
//! - A removed disk that registers again is cordoned until an operator uncordons it. Its daemon may
//!   have missed the removal, or have the disk on its command line.

use ashlar_proto::ids::{DiskId, NodeId};
use serde::{Deserialize, Serialize};

use super::command::{Answer, Response};
use super::refusal::Refusal;
use super::{State, validate};

/// The feature level from which on removed disks are remembered.
const REMEMBERS_REMOVED: u32 = 2;

/// A node or a disk.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum Part {
    /// A node with all its disks.
    Node(NodeId),
    /// A disk.
    Disk(DiskId),
}

/// What a node or disk is there for.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub enum Service {
    /// Replicas are placed on it.
    #[default]
    InUse,
    /// What is there stays, and nothing new comes.
    Cordoned,
    /// What is there moves away, and nothing new comes.
    Draining {
        /// The disk that gets it where that is allowed; of disks only.
        to: Option<DiskId>,
    },
}

impl State {
    /// What an operator said of a node or disk itself.
    pub fn service(&self, part: Part) -> Service {
        self.services.get(&part).copied().unwrap_or_default()
    }

    /// What counts for a disk: what was said of it or of its node.
    pub fn disk_service(&self, id: DiskId) -> Service {
        let node = self.disks.get(&id).map(|d| Part::Node(d.node));
        let of_node = node.map_or(Service::InUse, |n| self.service(n));
        match (self.service(Part::Disk(id)), of_node) {
            (own @ Service::Draining { .. }, _) => own,
            (_, of_node @ Service::Draining { .. }) => of_node,
            (Service::InUse, of_node) => of_node,
            (own, _) => own,
        }
    }

    /// Disks that are to be emptied.
    pub fn draining(&self) -> impl Iterator<Item = DiskId> {
        let parts = self.services.iter();
        let parts = parts.filter(|(_, s)| matches!(s, Service::Draining { .. }));
        parts.flat_map(|(part, _)| {
            let (node, disk) = match part {
                Part::Node(node) => (Some(*node), None),
                Part::Disk(disk) => (None, Some(*disk)),
            };
            let of_node = node.into_iter().flat_map(|n| self.disks_of(n));
            of_node.chain(disk)
        })
    }

    /// Disks of a node.
    pub fn disks_of(&self, node: NodeId) -> impl Iterator<Item = DiskId> {
        let (low, high) = ((node, DiskId([0; 16])), (node, DiskId([0xff; 16])));
        self.node_disks.range(low..=high).map(|(_, d)| *d)
    }

    /// Remembers that a disk was removed. Of many that never came back the oldest are forgotten.
    pub(super) fn cordon_removed(&mut self, id: DiskId) {
        self.services.remove(&Part::Disk(id));
        // Members of the first release apply the same log.
        if self.level().0 < REMEMBERS_REMOVED {
            return;
        }
        let is_away = |part: &Part| matches!(part, Part::Disk(d) if !self.disks.contains_key(d));
        let away: Vec<Part> = self.services.keys().copied().filter(is_away).collect();
        let surplus = (away.len() + 1).saturating_sub(validate::REMOVED_DISKS_MAX);
        for part in away.iter().take(surplus) {
            self.services.remove(part);
        }
        self.services.insert(Part::Disk(id), Service::Cordoned);
    }

    pub(super) fn set_service(&mut self, part: Part, service: Service) -> Response {
        match part {
            Part::Node(id) if !self.nodes.contains_key(&id) => {
                return Err(no_such_node(id));
            }
            // One that is not there yet is wanted from the start on, also if it was removed before.
            Part::Disk(id) if !self.disks.contains_key(&id) && service != Service::InUse => {
                return Err(Refusal::not_found(format!(
                    "disk {id} does not exist; see `ashlar disk list`"
                )));
            }
            Part::Node(_) | Part::Disk(_) => {}
        }
        if let Service::Draining { to: Some(to) } = service {
            if matches!(part, Part::Node(_)) || part == Part::Disk(to) {
                return Err(Refusal::invalid(
                    "to_disk_id: only a disk can be replaced, and only by a different disk",
                ));
            }
            if !self.disks.contains_key(&to) {
                return Err(Refusal::not_found(format!(
                    "to_disk_id: disk {to} does not exist; see `ashlar disk list`"
                )));
            }
            if self.disk_service(to) != Service::InUse {
                return Err(Refusal::precondition(format!(
                    "to_disk_id: disk {to} is itself cordoned or draining; run `ashlar disk \
                     uncordon` or `ashlar node uncordon`, or choose another disk"
                )));
            }
        }
        if service == Service::InUse {
            self.services.remove(&part);
        } else {
            self.services.insert(part, service);
        }
        Ok(Answer::Done)
    }
}

/// The refusal for an unknown node.
pub(super) fn no_such_node(id: NodeId) -> Refusal {
    Refusal::not_found(format!("node {id} does not exist; see `ashlar node list`"))
}
