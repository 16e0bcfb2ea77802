//! Disk ownership. A disk may have been moved, copied (`dd`), or be visible to several nodes.
//!
//! Invariants:
//! - A disk changes nodes only if its node no longer has it or has been unreachable for
//!   [`GIVEN_AFTER`](crate::leader::liveness::GIVEN_AFTER). An old copy never takes it over.
//! - Raft assigns a known disk before the node opens it, so only one node does. A new disk is
//!   registered after it is opened.
//! - Clients use the old address until the disk is open.

use tonic::Status;

use crate::consensus::fault::refusal_status;
use crate::leader::liveness::View;
use crate::model::{Disk, Feature, Operation};

/// A node's claim to a disk.
pub(crate) struct DiskClaim<'a> {
    pub disk: &'a Disk,
    /// The superblock's generation; 0 if the daemon does not report it.
    pub generation: u64,
    /// The node has not opened the disk yet.
    pub opens: bool,
}

impl DiskClaim<'_> {
    /// Returns the command to propose, if any, or an error if the node may not have the disk.
    pub fn judge(&self, view: &View<'_>) -> Result<Option<Operation>, Status> {
        let (state, id) = (view.state, self.disk.id);
        let known = state.disk(id);
        let from = known.map(|d| d.node);
        let is_own = from == Some(self.disk.node);
        // Apply checks this too, but then every attempt would enter the log.
        if state.node(self.disk.node).is_none() {
            return Err(Status::failed_precondition(format!(
                "node_id: node {} is not registered; register the node first",
                self.disk.node
            )));
        }
        if self.generation > 0 {
            let checked = state.check_generation(self.disk, self.generation);
            checked.map_err(refusal_status)?;
        }
        if let Some(node) = from.filter(|_| !is_own && view.is_kept(id)) {
            // The response names the owner.
            if self.opens {
                return Ok(None);
            }
            let name = state.node(node).map_or("?", |n| n.name.as_str());
            return Err(Status::permission_denied(format!(
                "disk_id: disk {id} is served by another node, {name}, or was until moments ago; \
                 if the disk was moved, stop that node's storage daemon or remove the disk from \
                 it"
            )));
        }
        let disk = match (known, self.opens) {
            (None, true) => return Ok(None),
            (Some(_), true) if is_own => return Ok(None),
            (Some(known), true) => Disk {
                node: self.disk.node,
                path: self.disk.path.clone(),
                ..known.clone()
            },
            (_, false) => self.disk.clone(),
        };
        let remembers = state.supports(Feature::DiskHistory) && self.generation > 0;
        if known == Some(&disk) && (!remembers || state.generation(id) >= self.generation) {
            return Ok(None);
        }
        Ok(Some(match remembers {
            true => Operation::AdmitDisk {
                disk,
                generation: self.generation,
                from,
            },
            false => Operation::RegisterDisk(disk),
        }))
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::collections::BTreeSet;
    use std::time::{Duration, Instant};

    use ashlar_proto::ids::{DiskId, NodeId};
    use tonic::Code;

    use super::*;
    use crate::leader::liveness::tests::registered;
    use crate::leader::liveness::{DiskReport, GIVEN_AFTER, Liveness};
    use crate::model::{Command, RequestKey, State, apply};

    const DISK: DiskId = DiskId([2; 16]);
    const OWN: NodeId = NodeId([1; 16]);
    const OTHER: NodeId = NodeId([3; 16]);

    struct World {
        state: State,
        liveness: Liveness,
        now: Instant,
    }

    impl World {
        /// The disk is served by its own node, and was registered with generation 10.
        fn new() -> Self {
            let mut world = Self {
                state: registered(OWN, DISK),
                liveness: Liveness::default(),
                now: Instant::now(),
            };
            let release = "0.2.0".to_owned();
            world.apply(Operation::RaiseLevel { level: 2, release });
            let mut node = world.state.node(OWN).unwrap().clone();
            (node.id, node.name) = (OTHER, "other".to_owned());
            world.apply(Operation::RegisterNode(node));
            let opened = world.comes(OWN, 10, false).unwrap();
            world.apply(opened.unwrap());
            world.liveness.begin(world.now);
            let told = std::iter::once((DISK, DiskReport::default()));
            world.liveness.hear(world.now, OWN, told);
            world
        }

        fn apply(&mut self, operation: Operation) {
            let request = RequestKey::generate();
            apply(&mut self.state, &Command { request, operation }).unwrap();
        }

        /// As `register_disk` does for a node that is about to open the disk.
        fn give(&mut self, node: NodeId) {
            let given = self.comes(node, 10, true).unwrap();
            self.apply(given.unwrap());
            self.liveness.give(DISK);
        }

        fn comes(
            &self,
            node: NodeId,
            generation: u64,
            opens: bool,
        ) -> Result<Option<Operation>, Code> {
            let mut disk = self.state.disk(DISK).unwrap().clone();
            disk.node = node;
            let comes = DiskClaim {
                disk: &disk,
                generation,
                opens,
            };
            let view = View {
                state: &self.state,
                liveness: &self.liveness,
                now: self.now,
            };
            comes.judge(&view).map_err(|status| status.code())
        }
    }

    #[test]
    fn a_device_that_two_nodes_see_is_opened_by_one() {
        let mut world = World::new();
        assert_eq!(world.comes(OWN, 10, true), Ok(None), "it restarts");
        // Also while that is cut off for a moment.
        for _ in 0..2 {
            assert_eq!(world.comes(OTHER, 10, true), Ok(None));
            let opened = world.comes(OTHER, 11, false);
            assert_eq!(opened, Err(Code::PermissionDenied));
            world.now += GIVEN_AFTER / 2;
        }
        world.give(OTHER);
        // It is only being opened there, and no heartbeat tells of it. The one before comes back.
        world.now += Duration::from_secs(60);
        let none = std::iter::empty();
        world.liveness.hear(world.now, OTHER, none);
        assert_eq!(world.comes(OWN, 10, true), Ok(None));
        assert_eq!(world.state.disk(DISK).unwrap().node, OTHER);
    }

    #[test]
    fn a_disk_that_was_taken_out_is_opened_elsewhere_at_once_and_an_old_copy_of_it_never() {
        let mut world = World::new();
        let left = world.state.disks_of(OWN);
        world.liveness.hear_own(&BTreeSet::new(), left);
        let copy = world.comes(OTHER, 9, true);
        assert_eq!(copy, Err(Code::AlreadyExists));
        world.give(OTHER);
        assert_eq!(world.comes(OWN, 10, true), Ok(None), "it is the other's");
    }

    #[test]
    fn how_new_disks_are_is_remembered_when_every_member_can() {
        let mut world = World::new();
        let known = world.comes(OWN, 10, false);
        assert_eq!(known, Ok(None));
        let opened = world.comes(OWN, 11, false).unwrap();
        assert!(matches!(opened, Some(Operation::AdmitDisk { .. })));
        world.state = registered(OWN, DISK);
        assert_eq!(world.comes(OWN, 11, false), Ok(None));
    }
}
