//! Volumes, their replica groups and their holder.
//!
//! Invariants (checked by `invariants`):
//! - every group has a replica `InSync`, and no disk twice;
//! - `rebuild_epoch` is at most the volume's epoch while a replica is `Rebuilding`, else 0 (R7). A new
//!   epoch restarts every rebuild of the volume, unless it only starts or promotes other rebuilds;
//! - a replica that is `leaving` has its successor in the same group;
//! - who may attach: a volume is published to one node exclusively, or to any number read-only, or to be shared;
//! - a volume has readers (R10) or a holder who may write, and what readers read is clean and made; a daemon may care for it beside them;
//! - at most one snapshot number is reserved and not settled, the highest (docs/internals/snapshots.md, S1);
//! - a hidden volume has live snapshots or is in the trash, and nobody uses it or may;
//! - only a clone's replicas inherit, and one that does not never begins to (docs/internals/snapshots.md, C1 to C7);
//! - a volume that is being reverted, or that a backup is restored to, is opened only for that or for maintenance.

use ashlar_proto::descriptor::MAX_REPLICAS;
use ashlar_proto::ids::{
    CHUNK_SIZE, ClientId, DiskId, Epoch, Incarnation, ReplicaState, SnapshotId,
};

pub use super::stored::volume::{
    AttachMode, Attachment, Format, FormatState, Group, Parent, Replica, Source, Volume,
};
use super::validate;

impl Replica {
    /// A replica of a new volume: there is nothing that it could have missed.
    pub fn new_in_sync(disk: DiskId) -> Self {
        Self {
            disk,
            state: ReplicaState::InSync,
            incarnation: Incarnation(0),
            rebuild_epoch: Epoch(0),
            leaving_for: None,
            inherits: false,
        }
    }

    /// A replica that holds nothing yet.
    pub fn new_stale(disk: DiskId) -> Self {
        Self {
            state: ReplicaState::Stale,
            ..Self::new_in_sync(disk)
        }
    }

    /// Whether it has never been in sync: all of its data are still to come, except for what a clone inherits.
    pub fn is_new(&self) -> bool {
        self.state != ReplicaState::InSync && self.incarnation.0 == 0
    }

    /// The disk on which it is, or its successor, once all that moves has arrived.
    pub fn destination(&self) -> DiskId {
        self.leaving_for.unwrap_or(self.disk)
    }

    /// Whether its successor is in sync. It is in its group then only because others are behind, or because clones need it where it is (C6), and goes when
    /// that is over.
    pub fn is_succeeded(&self, group: &Group) -> bool {
        let successor = group.iter().find(|r| Some(r.disk) == self.leaving_for);
        successor.is_some_and(|r| r.state == ReplicaState::InSync)
    }
}

impl Format {
    /// Whether it is final.
    pub fn is_done(&self) -> bool {
        self.state == FormatState::Formatted
    }
}

impl Volume {
    /// Bytes that one replica of one group may come to hold.
    pub fn share_bytes(&self) -> u64 {
        share_bytes(self.size_bytes, self.groups.len())
    }

    /// The claim that it was last bound to or provisioned for, as `NAMESPACE/NAME`.
    pub(crate) fn claim(&self) -> Option<String> {
        ashlar_proto::unstable::claims::claim(self.id, |key| self.labels.get(key))
    }

    /// Every replica with its group's index.
    pub fn all_replicas(&self) -> impl Iterator<Item = (usize, &Replica)> {
        self.groups
            .iter()
            .enumerate()
            .flat_map(|(g, group)| group.iter().map(move |r| (g, r)))
    }

    /// Every disk of the volume, ascending, each once.
    pub fn disks(&self) -> Vec<DiskId> {
        let mut disks: Vec<_> = self.all_replicas().map(|(_, r)| r.disk).collect();
        disks.sort_unstable();
        disks.dedup();
        disks
    }

    /// The number of groups that have a replica on a disk.
    pub fn groups_on(&self, disk: DiskId) -> u64 {
        self.all_replicas().filter(|(_, r)| r.disk == disk).count() as u64
    }

    /// Makes `epoch + 1` the configuration's epoch; rebuilds in progress start over under it (R7).
    pub(super) fn bump_epoch(&mut self) {
        self.epoch = Epoch(self.epoch.0 + 1);
        for replica in self.groups.iter_mut().flatten() {
            if replica.state == ReplicaState::Rebuilding {
                replica.rebuild_epoch = self.epoch;
            }
        }
    }

    /// Whether a backup is being restored to it, and it is not complete.
    pub fn is_restoring(&self) -> bool {
        self.reverting == Some(SnapshotId::NIL)
    }

    /// Whether the highest number is reserved and not settled (S1).
    pub fn is_snapshot_pending(&self) -> bool {
        self.snapshot > self.layers.settled
    }

    /// Whether readers may join: nobody writes, nothing is to be reconciled, the replicas are made (R10).
    pub fn is_readable(&self) -> bool {
        let is_closed = self.holder.is_none() && self.clean;
        self.opened_once && (is_closed || self.is_read_in_care())
    }

    /// Whether a replica is on its way to another disk.
    pub fn is_moving(&self) -> bool {
        self.all_replicas().any(|(_, r)| r.leaving_for.is_some())
    }

    /// Whether whatever moves has arrived: what it takes the place of only stays for others ([`Replica::is_succeeded`]).
    pub fn has_arrived(&self) -> bool {
        let arrived = |g: &Group| {
            let mut leaving = g.iter().filter(|r| r.leaving_for.is_some());
            leaving.all(|r| r.is_succeeded(g))
        };
        self.groups.iter().all(arrived)
    }

    /// Whether the replicas on a disk have to wait before they move: with another successor there would be more in a group than a descriptor
    /// has room for, and whoever holds the volume ends when it writes one; or the volume would be on more disks than anybody can talk to.
    pub fn is_crowded(&self, disk: DiskId) -> bool {
        // One that has a successor gets another in its place, unless that disk had something whole once: clones may need it there.
        let grows = |g: &&Group| {
            let leaving = g.iter().find(|r| r.disk == disk);
            let was_whole = |to: DiskId| {
                let mut there = self.all_replicas().filter(|(_, r)| r.disk == to);
                there.any(|(_, r)| !r.is_new())
            };
            leaving.is_some_and(|r| r.leaving_for.is_none_or(was_whole))
        };
        let most = self.groups.iter().filter(grows).map(Vec::len).max();
        most.is_some_and(|m| m >= MAX_REPLICAS || self.disks().len() >= validate::DISKS_MOVING_MAX)
    }

    /// Whether a replica on a disk has no successor yet. Then the next move from there is about such ones only; else all of them get another successor.
    pub fn stays_on(&self, disk: DiskId) -> bool {
        let mut replicas = self.all_replicas();
        replicas.any(|(_, r)| r.disk == disk && r.leaving_for.is_none())
    }

    /// The groups that the next move from a disk is about.
    pub fn groups_to_move(&self, disk: DiskId) -> Vec<&Group> {
        let is_first = self.stays_on(disk);
        let moves = |r: &Replica| r.disk == disk && (r.leaving_for.is_none() || !is_first);
        let groups = self.groups.iter();
        groups.filter(|g| g.iter().any(moves)).collect()
    }

    /// Whether a replica on a disk has taken another one's place that is still there ([`Replica::is_succeeded`]).
    pub fn has_taken_over(&self, disk: DiskId) -> bool {
        let former = |r: &Replica| r.leaving_for == Some(disk);
        let mut groups = self.groups.iter();
        groups.any(|g| g.iter().any(|r| former(r) && r.is_succeeded(g)))
    }

    /// Whether a replica on a disk may be linked to the parent's there.
    pub fn inherits_on(&self, disk: DiskId) -> bool {
        self.all_replicas()
            .any(|(_, r)| r.disk == disk && r.inherits)
    }

    /// Whether a storage daemon holds it because nobody writes to it.
    pub fn is_in_care(&self) -> bool {
        self.holder
            .as_ref()
            .is_some_and(|h| h.mode == AttachMode::Care)
    }

    /// Whether nobody has it, but for a storage daemon that cares for it.
    pub fn is_left_to_care(&self) -> bool {
        self.holder.is_none() || self.is_in_care()
    }

    /// Whether it does so beside clients that read: it changes nothing that they can see (R10).
    pub fn is_read_in_care(&self) -> bool {
        self.is_in_care() && !self.readers.is_empty()
    }

    /// Whether something of it is to be rebuilt.
    pub fn is_behind(&self) -> bool {
        let mut replicas = self.all_replicas();
        replicas.any(|(_, r)| r.state != ReplicaState::InSync)
    }

    /// Whether there may be anything in it: somebody held it, or it inherits. A copy of what was never opened has nothing.
    pub fn has_content(&self) -> bool {
        self.opened_once || self.parent.is_some()
    }

    /// Whether its replicas are still to be made, by the first who holds it, and there is nothing that they are to show.
    pub fn is_unmade(&self) -> bool {
        !self.has_content() && self.holder.is_none()
    }

    /// Whether nobody has it, and nothing of it is to be reconciled: the last close was clean, or nobody ever served it. Who opened that and
    /// left early did not close it cleanly, and no storage daemon does, as there is nothing on its disks.
    pub fn is_at_rest(&self) -> bool {
        self.holder.is_none() && (self.clean || self.is_unmade())
    }

    /// Whether `client` holds the volume and `epoch` is current (R0).
    pub fn is_current(&self, client: ClientId, epoch: Epoch) -> bool {
        self.epoch == epoch && self.holder.as_ref().is_some_and(|h| h.client == client)
    }
}

/// Bytes of a volume of `size_bytes` that one of `groups` groups covers, rounded up to whole chunks
/// (but not above the volume's size).
pub fn share_bytes(size_bytes: u64, groups: usize) -> u64 {
    let chunks = size_bytes
        .div_ceil(CHUNK_SIZE)
        .div_ceil((groups as u64).max(1));
    (chunks * CHUNK_SIZE).min(size_bytes)
}
