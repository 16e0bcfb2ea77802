//! Nodes that an orchestrator takes away, and disks that a reinstalled node no longer has
//! (docs/internals/operator.md, N1 to N5).
//!
//! Invariants:
//! - A departure belongs to a node's name, so it outlives a reinstallation. It goes with the node.
//! - An approval names all others that it counted on, so two concurrent ones cannot both succeed.
//! - An orphaned disk is registered, and stops being orphaned when any node registers it again.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_proto::ids::{DiskId, NodeId};

use super::State;
use super::cluster::Node;
use super::command::{Answer, Response};
use super::image::Record;
use super::refusal::Refusal;
pub use super::stored::cluster::Departure;

#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub(super) struct Departures {
    pub nodes: BTreeMap<String, Departure>,
    pub orphaned: BTreeSet<DiskId>,
}

impl Departures {
    pub fn records(&self) -> impl Iterator<Item = Record> {
        let nodes = self.nodes.iter();
        let nodes = nodes.map(|(name, departure)| Record::Departure(name.clone(), *departure));
        nodes.chain(self.orphaned.iter().copied().map(Record::Orphaned))
    }
}

impl State {
    /// The nodes that are departing, by name.
    pub(crate) fn departures(&self) -> &BTreeMap<String, Departure> {
        &self.departures.nodes
    }

    pub(crate) fn departure(&self, node: NodeId) -> Option<Departure> {
        self.departures.nodes.get(&self.node(node)?.name).copied()
    }

    /// The departure of a disk's node.
    pub(crate) fn disk_departure(&self, disk: DiskId) -> Option<Departure> {
        if self.departures.nodes.is_empty() {
            return None;
        }
        self.departure(self.disk(disk)?.node)
    }

    /// The registered nodes that the orchestrator has deleted.
    pub(crate) fn deleted_nodes(&self) -> impl Iterator<Item = &Node> {
        let all = self.departures.nodes.iter();
        let deleted = all.filter(|(_, departure)| **departure == Departure::Deleted);
        deleted.filter_map(|(name, _)| self.node_by_name(name))
    }

    /// The names of the nodes whose drain is approved.
    pub(crate) fn approved_nodes(&self) -> BTreeSet<String> {
        let all = self.departures.nodes.iter();
        let approved = all.filter(|(_, departure)| **departure == Departure::Approved);
        approved.map(|(name, _)| name.clone()).collect()
    }

    /// Whether a disk's node was deleted, or was reinstalled without it.
    pub(crate) fn is_abandoned(&self, disk: DiskId) -> bool {
        self.departures.orphaned.contains(&disk)
            || self.disk_departure(disk) == Some(Departure::Deleted)
    }

    pub(super) fn set_departure(
        &mut self,
        node: &str,
        departure: Option<Departure>,
        approved: &BTreeSet<String>,
    ) -> Response {
        let Some(departure) = departure else {
            self.departures.nodes.remove(node);
            return Ok(Answer::Done);
        };
        if self.node_by_name(node).is_none() {
            return Err(Refusal::not_found("node_name: no such node is registered"));
        }
        if departure == Departure::Approved && self.approved_nodes() != *approved {
            return Err(Refusal::precondition(
                "the drain of another node was approved concurrently; try again",
            ));
        }
        self.departures.nodes.insert(node.to_owned(), departure);
        Ok(Answer::Done)
    }
}
