//! Floors of volumes (docs/internals/replication.md, R12).
//!
//! Invariants:
//! - Only the current primary raises a floor, and a floor never falls.
//! - A disk stays listed only while it has an in-sync replica that no operator promoted. Any other
//!   replica may be dropped and created again, or is accepted with its old data.
//! - A clone has a copy of its parent's floor from its creation until its replicas exist.

use std::collections::BTreeMap;

use ashlar_proto::floor::Floor;
use ashlar_proto::ids::{ClientId, DiskId, Epoch, ReplicaState, VolumeId};

use super::State;
use super::attachment::not_current;
use super::command::{Answer, Response};
use super::image::Record;
use super::refusal::Refusal;
use super::volume::Volume;

/// The floors of all volumes.
#[derive(Clone, Default, Debug)]
pub struct Floors {
    own: BTreeMap<VolumeId, Floor>,
    links: BTreeMap<VolumeId, Floor>,
}

impl Floors {
    /// The floor of a volume; `None` if it has not been raised yet.
    pub fn of(&self, volume: VolumeId) -> Option<&Floor> {
        self.own.get(&volume)
    }

    /// The floor that a clone's parent had when the clone was created.
    pub fn of_link(&self, clone: VolumeId) -> Option<&Floor> {
        self.links.get(&clone)
    }

    /// Follows a change of a volume, or its creation.
    pub(super) fn follow(&mut self, volume: &Volume, is_new: bool) {
        if let Some(floor) = self.own.get_mut(&volume.id) {
            floor.disks.retain(|disk| may_be_listed(volume, *disk));
        }
        match volume.parent.filter(|_| !volume.opened_once) {
            None => drop(self.links.remove(&volume.id)),
            Some(parent) if is_new => {
                let floor = self.own.get(&parent.volume).cloned();
                self.links.extend(floor.map(|floor| (volume.id, floor)));
            }
            Some(_) => {}
        }
    }

    pub(super) fn remove(&mut self, volume: VolumeId) {
        self.own.remove(&volume);
        self.links.remove(&volume);
    }

    /// The records for a Raft snapshot.
    pub(super) fn records(&self) -> impl Iterator<Item = Record> {
        let own = self.own.iter().map(|(v, f)| Record::Floor(*v, f.clone()));
        let links = self.links.iter();
        own.chain(links.map(|(v, f)| Record::LinkFloor(*v, f.clone())))
    }

    pub(super) fn restore(&mut self, volume: VolumeId, floor: Floor) {
        self.own.insert(volume, floor);
    }

    pub(super) fn restore_link(&mut self, clone: VolumeId, floor: Floor) {
        self.links.insert(clone, floor);
    }
}

fn may_be_listed(volume: &Volume, disk: DiskId) -> bool {
    let mut replicas = volume.all_replicas().map(|(_, replica)| replica);
    replicas.any(|r| r.disk == disk && r.state == ReplicaState::InSync && r.incarnation.0 != 0)
}

impl State {
    /// The floors of all volumes.
    pub fn floors(&self) -> &Floors {
        &self.floors
    }

    pub(super) fn raise_floor(
        &mut self,
        id: VolumeId,
        client: ClientId,
        epoch: Epoch,
        floor: &Floor,
    ) -> Response {
        let volume = self.require_replicas(id)?.clone();
        if !volume.is_current(client, epoch) {
            return Err(not_current(&volume, client, epoch));
        }
        if floor.watermark.epoch > epoch {
            return Err(Refusal::invalid(
                "floor: the watermark has a later epoch than the volume",
            ));
        }
        if let Some(disk) = floor.disks.iter().find(|d| !may_be_listed(&volume, **d)) {
            return Err(Refusal::invalid(format!(
                "floor: disk {disk} has no in-sync replica of volume {}",
                volume.name
            )));
        }
        if self
            .floors
            .of(id)
            .is_none_or(|f| f.watermark < floor.watermark)
        {
            // A new revision, so that watchers get the floor.
            self.install(Volume::clone(&volume))?;
            self.floors.own.insert(id, floor.clone());
        }
        Ok(Answer::Done)
    }
}
