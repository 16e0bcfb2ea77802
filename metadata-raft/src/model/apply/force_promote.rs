//! Forced promotion: an operator makes an out-of-sync replica authoritative
//! (docs/internals/recovery.md, L1).
//!
//! Invariants:
//! - The promoted replica is the only in-sync one of its group and has no known incarnation, and
//!   the volume is detached. The next primary reconciles and records the incarnation before
//!   serving.
//! - Inherited data never changes under a clone. A clone's replica is promoted with its parent's,
//!   and a parent's with those of clones that have no other.
//! - One command changes all affected volumes or none. Each volume keeps a record of it.
//!
//! The leader checks disk liveness before proposing (`rpc::volume::force_promote`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ashlar_proto::ids::{
    DiskId, Epoch, GroupIndex, Incarnation, ReplicaState, SnapshotId, VolumeId,
};

use crate::model::command::{Answer, PromoteReplica, PromotedPart, Response};
use crate::model::refusal::Refusal;
pub use crate::model::stored::volume::Promotion;
use crate::model::volume::{Group, Replica, Volume};
use crate::model::{State, validate};

/// Promotions that are kept of a volume, the newest.
const KEPT_MAX: usize = 64;

/// A group of a volume.
type Place = (VolumeId, GroupIndex);

impl Replica {
    /// Whether it is known never to have been a whole copy. A clone's copy is as whole as its parent's.
    pub fn was_never_complete(&self) -> bool {
        self.is_new() && !self.inherits
    }
}

impl State {
    /// What was promoted of a volume, oldest first.
    pub fn promotions(&self, volume: VolumeId) -> &[Promotion] {
        &self.records.of(volume).promotions
    }

    /// What has to be promoted together so that a volume's replicas on a disk are; that volume first.
    ///
    /// # Errors
    /// The refusal, if the volumes do not allow it.
    pub fn promotion_parts(
        &self,
        id: VolumeId,
        disk: DiskId,
        groups: &[GroupIndex],
    ) -> Result<Vec<PromotedPart>, Refusal> {
        if self.disk(disk).is_none() {
            return Err(Refusal::not_found(format!(
                "disk {disk} does not exist; see `ashlar disk list`"
            )));
        }
        let mut found = BTreeSet::<Place>::new();
        let mut queue: Vec<Place> = groups.iter().map(|g| (id, *g)).collect();
        while let Some((volume, group)) = queue.pop() {
            if !found.insert((volume, group)) {
                continue;
            }
            let volume = self.require_replicas(volume)?;
            // Only the leader's heartbeats tell whether such a replica went back in time (R12).
            let has_floor = self
                .floors()
                .of(volume.id)
                .is_some_and(|f| f.disks.contains(&disk));
            check_promotable(volume, group, disk, has_floor)?;
            queue.extend(self.parent_too(volume, group, disk));
            self.clones_too(volume, group, disk, &found, &mut queue)?;
        }
        let mut parts = BTreeMap::<VolumeId, Vec<GroupIndex>>::new();
        for (volume, group) in found {
            parts.entry(volume).or_default().push(group);
        }
        if parts.len() > validate::BATCH_MAX {
            return Err(Refusal::precondition(format!(
                "the promotion would affect {} volumes, but the limit is {}; delete some of the \
                 clones",
                parts.len(),
                validate::BATCH_MAX
            )));
        }
        let first = parts.remove(&id).map(|groups| (id, groups));
        let all = first.into_iter().chain(parts);
        all.map(|(volume, groups)| {
            let epoch = self.require_replicas(volume)?.epoch;
            Ok(PromotedPart {
                volume,
                epoch,
                groups,
            })
        })
        .collect()
    }

    /// The parent's replicas that a clone's one depends on, unless they are in sync: they would be rebuilt, and change what the clone shows.
    fn parent_too(&self, volume: &Volume, group: GroupIndex, disk: DiskId) -> Vec<Place> {
        let inherits = replica(volume, group, disk).is_some_and(|r| r.inherits);
        let parent = volume.parent.and_then(|p| self.volume(p.volume));
        let Some(parent) = parent.filter(|_| inherits) else {
            return Vec::new();
        };
        overlapping(volume, group, parent)
            .filter(|g| replica(parent, *g, disk).is_some_and(|r| r.state != ReplicaState::InSync))
            .map(|g| (parent.id, g))
            .collect()
    }

    /// The clones whose good copies all depend on replicas that are going to be rebuilt.
    fn clones_too(
        &self,
        volume: &Volume,
        group: GroupIndex,
        disk: DiskId,
        found: &BTreeSet<Place>,
        queue: &mut Vec<Place>,
    ) -> Result<(), Refusal> {
        let changes = |r: &Replica| r.inherits && r.disk != disk;
        for (clone, group) in self
            .clones_of(volume.id, None)
            .filter_map(|id| self.volume(id))
            .flat_map(|clone| overlapping(volume, group, clone).map(move |g| (clone, g)))
        {
            let members = &clone.groups[group.0 as usize];
            let Some(on) = members.iter().find(|r| changes(r)) else {
                continue;
            };
            if found.contains(&(clone.id, group)) {
                continue;
            }
            let good = |r: &&Replica| r.state == ReplicaState::InSync && !changes(r);
            if let Some(good) = members.iter().find(good) {
                return Err(Refusal::precondition(format!(
                    "clone {} depends on blocks of volume {} on disk {} that the promotion would \
                     change, and has an in-sync replica on disk {}. Move the dependent replica \
                     with `ashlar replica move {} {}`. If no other disk is eligible, run `ashlar \
                     volume set {} --replicas 1`, or delete the clone",
                    clone.name, volume.name, on.disk, good.disk, clone.name, on.disk, clone.name
                )));
            }
            if !members.iter().any(|r| r.disk == disk) {
                return Err(Refusal::precondition(format!(
                    "clone {} depends on blocks of volume {} on disk {} that the promotion would \
                     change, and has no replica on disk {disk}; delete the clone first if it is \
                     not needed",
                    clone.name, volume.name, on.disk
                )));
            }
            queue.push((clone.id, group));
        }
        Ok(())
    }

    pub(in crate::model) fn promote_replica(&mut self, command: &PromoteReplica) -> Response {
        validate::text("requested_by", &command.by)?;
        let Some(first) = command.parts.first() else {
            return Err(Refusal::invalid("groups: at least one is required"));
        };
        let parts = self.promotion_parts(first.volume, command.disk, &first.groups)?;
        if parts != command.parts {
            return Err(Refusal::aborted(
                "the volumes or their dependents changed concurrently; review them and repeat the \
                 command",
            ));
        }
        let mut volumes = Vec::with_capacity(parts.len());
        for part in &parts {
            let volume = self.require_replicas(part.volume)?;
            self.check_vacant(volume, command.end_holders)?;
            volumes.push(volume.clone());
        }
        let pending = volumes.iter().filter(|v| v.is_snapshot_pending());
        let pending = pending.flat_map(|v| self.snapshots.of_volume(v.id, SnapshotId::NIL));
        let mut cancelled = self.cancellation(pending.map(|s| s.id));
        let mut nexts = Vec::with_capacity(parts.len());
        let mut records = Vec::new();
        let mut left = Vec::new();
        for (part, volume) in parts.iter().zip(&volumes) {
            let settled = cancelled.volumes.remove(&volume.id);
            let mut next = settled.unwrap_or_else(|| Volume::clone(volume));
            let mut done = Vec::with_capacity(part.groups.len());
            for &group in &part.groups {
                let Some(members) = next.groups.get_mut(group.0 as usize) else {
                    return Err(Refusal::internal("the replica group is missing"));
                };
                done.push(promote(members, group, command));
                let stays = |disk| self.is_inherited_on(volume.id, disk);
                let gone = leave(members, command.disk, stays).into_iter();
                left.extend(gone.map(|disk| (disk, volume.id, volume.epoch)));
            }
            let next = self.revoke_grants(next);
            done.iter_mut().for_each(|p| p.epoch = next.volume.epoch);
            records.push((volume.id, done));
            nexts.push(next);
        }
        nexts.extend(cancelled.volumes.into_values().map(|v| self.update(v)));
        let installed = self.commit_all(nexts)?;
        for snapshot in cancelled.snapshots {
            self.snapshots.remove(snapshot);
        }
        for part in &parts {
            // The scrub has not read the promoted replica.
            self.records
                .update(part.volume, |r| r.scrub_checkpoint = None);
            self.damage_mirror(part.volume)?;
        }
        for (disk, volume, epoch) in left {
            let stays = |v: &Arc<Volume>| v.all_replicas().any(|(_, r)| r.disk == disk);
            if !self.volumes.get(&volume).is_some_and(stays) {
                self.garbage.insert((disk, volume), epoch);
            }
        }
        for (volume, done) in records {
            self.records.update(volume, |record| {
                let kept = &mut record.promotions;
                kept.extend(done);
                kept.drain(..kept.len().saturating_sub(KEPT_MAX));
            });
        }
        let volume = installed.into_iter().find(|v| v.id == first.volume);
        let volume = volume.ok_or_else(|| Refusal::internal("the promoted volume is missing"))?;
        Ok(Answer::Volume(volume))
    }

    /// A daemon that holds a volume only to care for it is never in the way.
    fn check_vacant(&self, volume: &Volume, end_holders: bool) -> Result<(), Refusal> {
        match self.users(volume).find(|_| !end_holders) {
            None => Ok(()),
            Some(user) => Err(Refusal::precondition(format!(
                "volume {} is attached by {} ({}); detach it there first, or pass --end-holder, \
                 which revokes the attachment and fails its device",
                volume.name, user.client_name, user.client
            ))),
        }
    }
}

/// The groups of a parent or clone that share chunks with a group of `volume`. One of the two group
/// counts divides the other (G1).
fn overlapping(
    volume: &Volume,
    group: GroupIndex,
    related: &Volume,
) -> impl Iterator<Item = GroupIndex> {
    let step = volume.groups.len().min(related.groups.len());
    (group.0 % step as u32..related.groups.len() as u32)
        .step_by(step)
        .map(GroupIndex)
}

fn replica(volume: &Volume, group: GroupIndex, disk: DiskId) -> Option<&Replica> {
    let members = volume.groups.get(group.0 as usize)?;
    members.iter().find(|r| r.disk == disk)
}

/// The refusal to promote a replica that is in sync.
pub(crate) fn already_in_sync(volume: &Volume, group: GroupIndex, disk: DiskId) -> Refusal {
    Refusal::precondition(format!(
        "the replica of volume {} on disk {disk} is in sync in group {}: there is nothing to promote",
        volume.name, group.0
    ))
}

/// An in-sync replica with a floor passes, because it may have been rolled back. Only heartbeats
/// show that, so the leader decides this case before it proposes.
fn check_promotable(
    volume: &Volume,
    group: GroupIndex,
    disk: DiskId,
    has_floor: bool,
) -> Result<(), Refusal> {
    if group.0 as usize >= volume.groups.len() {
        return Err(Refusal::invalid(format!(
            "group: volume {} has {} groups, numbered from 0",
            volume.name,
            volume.groups.len()
        )));
    }
    let found = replica(volume, group, disk).ok_or_else(|| {
        Refusal::not_found(format!(
            "volume {} has no replica on disk {disk} in group {}; see `ashlar replica list {}`",
            volume.name, group.0, volume.name
        ))
    })?;
    if found.state == ReplicaState::InSync && !has_floor {
        return Err(already_in_sync(volume, group, disk));
    }
    Ok(())
}

/// Takes out the replicas that the one on this disk was to replace, but for those that clones need where they are (C6); their disks.
fn leave(members: &mut Group, disk: DiskId, stays: impl Fn(DiskId) -> bool) -> Vec<DiskId> {
    let leaves = |r: &Replica| r.leaving_for == Some(disk) && !stays(r.disk);
    let left: Vec<_> = members
        .iter()
        .filter(|r| leaves(r))
        .map(|r| r.disk)
        .collect();
    members.retain(|r| !leaves(r));
    left
}

fn promote(members: &mut Group, group: GroupIndex, command: &PromoteReplica) -> Promotion {
    let mut promotion = Promotion {
        group,
        disk: command.disk,
        epoch: Epoch(0),
        at_unix_ms: command.now_unix_ms,
        by: command.by.clone(),
        was: ReplicaState::Stale,
        never_complete: false,
        lost: Vec::new(),
    };
    for replica in members.iter_mut() {
        let own = replica.disk == command.disk;
        if own {
            promotion.was = replica.state;
            promotion.never_complete = replica.was_never_complete();
            replica.incarnation = Incarnation(0);
        } else if replica.state == ReplicaState::InSync {
            promotion.lost.push(replica.disk);
        }
        replica.rebuild_epoch = Epoch(0);
        replica.state = if own {
            ReplicaState::InSync
        } else {
            ReplicaState::Stale
        };
    }
    promotion
}
