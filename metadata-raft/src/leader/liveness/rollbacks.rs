//! Detection of rolled-back replicas from heartbeats (docs/internals/replication.md, R12). Clients
//! check the floor themselves; this covers detached volumes. A corrupt replica reports watermark
//! zero, and so counts as rolled back.
//!
//! Invariant: a heartbeat may predate the floor. So a rollback needs several consecutive heartbeats
//! below a floor that was known at the first of them.

use std::collections::BTreeMap;

use ashlar_proto::ids::{DiskId, Version, VolumeId};
use ashlar_proto::rpc::metadata as pb;

use crate::model::State;

/// Heartbeats in a row that confirm a rollback.
const CONFIRMATIONS: u8 = 3;

#[derive(Clone, Copy, Debug)]
struct Suspect {
    watermark: Version,
    /// The floor at the first of the heartbeats.
    floor: Version,
    heartbeats: u8,
}

/// Replicas whose last reported watermark is below their floor.
#[derive(Default, Debug)]
pub struct Rollbacks(BTreeMap<DiskId, BTreeMap<VolumeId, Suspect>>);

impl Rollbacks {
    /// Takes the report of a healthy disk. A replica that it does not list has no watermark.
    pub fn hear(&mut self, state: &State, disk: DiskId, status: &pb::DiskStatus) {
        let before = self.0.remove(&disk).unwrap_or_default();
        if status.volume_watermarks.len() != status.volumes.len() {
            return;
        }
        let reports = status.volumes.iter().zip(&status.volume_watermarks);
        let reported: BTreeMap<VolumeId, Version> = reports
            .filter_map(|(id, watermark)| Some((VolumeId::from_slice(id)?, (*watermark).into())))
            .collect();
        let suspects = state.volumes_on(disk).filter_map(|volume| {
            let floor = state.floors().of(volume)?.of(disk);
            let watermark = reported.get(&volume).copied().unwrap_or_default();
            let earlier = before.get(&volume).filter(|s| watermark < s.floor);
            let suspect = Suspect {
                watermark,
                floor: earlier.map_or(floor, |s| s.floor),
                heartbeats: earlier.map_or(1, |s| s.heartbeats.saturating_add(1)),
            };
            (watermark < floor).then_some((volume, suspect))
        });
        let suspects: BTreeMap<_, _> = suspects.collect();
        if !suspects.is_empty() {
            self.0.insert(disk, suspects);
        }
    }

    /// Whether the replica went back in time and still counts as in sync.
    pub fn has(&self, state: &State, disk: DiskId, volume: VolumeId) -> bool {
        let suspect = self.0.get(&disk).and_then(|suspects| suspects.get(&volume));
        let floor = state.floors().of(volume).map(|floor| floor.of(disk));
        suspect
            .zip(floor)
            .is_some_and(|(s, floor)| s.heartbeats >= CONFIRMATIONS && s.watermark < floor)
    }

    /// The volumes of such replicas on a disk.
    pub fn on(&self, state: &State, disk: DiskId) -> Vec<VolumeId> {
        let suspects = self.0.get(&disk).into_iter().flat_map(BTreeMap::keys);
        suspects
            .copied()
            .filter(|v| self.has(state, disk, *v))
            .collect()
    }

    /// A disk was removed.
    pub fn forget(&mut self, disk: DiskId) {
        self.0.remove(&disk);
    }
}
