//! Cordoned and draining nodes and disks.
//!
//! Invariants:
//! - They get no new or moved replicas. Existing replicas are still read, written and rebuilt.
//! - The state only records a drain; `planner::relocation` performs it.

use ashlar_proto::ids::{DiskId, NodeId};

use super::State;
use super::cluster::{Part, Service};
use super::command::{Answer, Response};
use super::departure::Departure;
use super::refusal::Refusal;

impl State {
    /// What an operator said of a node or disk itself.
    pub fn service(&self, part: Part) -> Service {
        self.topology
            .services()
            .get(&part)
            .copied()
            .unwrap_or_default()
    }

    /// What counts for a disk: what was said of it or of its node.
    pub fn disk_service(&self, id: DiskId) -> Service {
        let node = self.topology.disks().get(&id).map(|d| Part::Node(d.node));
        let of_node = match self.disk_departure(id) {
            Some(Departure::Deleted) => Service::Draining { to: None },
            _ => node.map_or(Service::InUse, |n| self.service(n)),
        };
        match (self.service(Part::Disk(id)), of_node) {
            (own @ Service::Draining { .. }, _) => own,
            (_, of_node @ Service::Draining { .. }) => of_node,
            (Service::InUse, of_node) => of_node,
            (own, _) => own,
        }
    }

    /// Disks that are to be emptied.
    pub fn draining(&self) -> impl Iterator<Item = DiskId> {
        let parts = self.topology.services().iter();
        let parts = parts.filter(|(_, s)| matches!(s, Service::Draining { .. }));
        let deleted = self.deleted_nodes().map(|node| Part::Node(node.id));
        parts
            .map(|(part, _)| *part)
            .chain(deleted)
            .flat_map(|part| {
                let (node, disk) = match part {
                    Part::Node(node) => (Some(node), None),
                    Part::Disk(disk) => (None, Some(disk)),
                };
                let of_node = node.into_iter().flat_map(|n| self.disks_of(n));
                of_node.chain(disk)
            })
    }

    /// Disks of a node.
    pub fn disks_of(&self, node: NodeId) -> impl Iterator<Item = DiskId> {
        self.topology.disks_of(node)
    }

    pub(super) fn set_service(&mut self, part: Part, service: Service) -> Response {
        match part {
            Part::Node(id) if !self.topology.nodes().contains_key(&id) => {
                return Err(no_such_node(id));
            }
            // One that is not there yet is wanted from the start on, also if it was removed before.
            Part::Disk(id)
                if !self.topology.disks().contains_key(&id) && service != Service::InUse =>
            {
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
            if !self.topology.disks().contains_key(&to) {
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
        self.topology.set_service(part, service);
        Ok(Answer::Done)
    }
}

/// The refusal for an unknown node.
pub(super) fn no_such_node(id: NodeId) -> Refusal {
    Refusal::not_found(format!("node {id} does not exist; see `ashlar node list`"))
}
