//! Replicas that a disk holds and the replicated state does not know, as after a lost Raft log or
//! the restore of an old metadata backup.
//!
//! Invariants:
//! - They are only reported. A disk drops a replica only for a garbage record (`replica_gc`).
//! - A heartbeat may predate a deletion, so a replica counts after several in a row.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_proto::ids::{DiskId, VolumeId};

use super::View;
use crate::model::State;

/// Heartbeats in a row that confirm an unknown replica.
const CONFIRMATIONS: u8 = 3;

/// By disk: the unknown replicas, and the heartbeats in a row that listed each.
#[derive(Default, Debug)]
pub(crate) struct UnknownReplicas(BTreeMap<DiskId, BTreeMap<VolumeId, u8>>);

impl UnknownReplicas {
    /// Takes the volume ids in the report of a healthy disk.
    pub fn hear(&mut self, state: &State, disk: DiskId, held: &[Vec<u8>]) {
        let before = self.0.remove(&disk).unwrap_or_default();
        let known = known_on(state, disk);
        let held = held.iter().filter_map(|id| VolumeId::from_slice(id));
        let count = |id| before.get(&id).map_or(1, |n| n.saturating_add(1));
        let unknown = held.filter(|id| !known.contains(id));
        let unknown: BTreeMap<_, _> = unknown.map(|id| (id, count(id))).collect();
        if !unknown.is_empty() {
            self.0.insert(disk, unknown);
        }
    }

    pub fn forget(&mut self, disk: DiskId) {
        self.0.remove(&disk);
    }
}

fn known_on(state: &State, disk: DiskId) -> BTreeSet<VolumeId> {
    let garbage = state.garbage_on(disk).map(|(volume, _)| volume);
    state.volumes_on(disk).chain(garbage).collect()
}

impl View<'_> {
    /// The unknown replicas on the disks that are served.
    pub(crate) fn unknown_replicas(&self) -> Vec<(DiskId, VolumeId)> {
        let mut found = Vec::new();
        let disks = self.liveness.unknown_replicas.0.iter();
        for (&disk, replicas) in disks.filter(|(disk, _)| self.is_served(**disk)) {
            let known = known_on(self.state, disk);
            let confirmed = replicas.iter().filter(|(_, n)| **n >= CONFIRMATIONS);
            let unknown = confirmed.filter(|(id, _)| !known.contains(id));
            found.extend(unknown.map(|(id, _)| (disk, *id)));
        }
        found
    }
}
