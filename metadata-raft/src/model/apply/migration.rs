//! Commands for pool migration and idle tracking (docs/internals/rebuild.md, "Pool migration").
//!
//! Invariants:
//! - One command changes a volume's pool once all replicas satisfy the new pool. Cancelling is a
//!   migration to the current pool.
//! - Meanwhile every new replica follows the new pool's rules ([`State::home`]).
//! - A migration changes no configuration itself; replicas move as usual (R7).
//! - An idle volume is unused, and was unused at its recorded time.

use std::collections::BTreeSet;
use std::sync::Arc;

use ashlar_proto::ids::{DiskId, NodeId, PoolId, VolumeId};
use ashlar_proto::placement::Placement;
use ashlar_proto::unstable::settings::PLACEMENT;

use crate::model::command::{Answer, Response};
use crate::model::refusal::Refusal;
pub use crate::model::stored::volume::Migration;
use crate::model::volume::{AttachMode, Volume};
use crate::model::{Pool, State, validate};

impl Volume {
    /// Whether nobody has it or is about to; a storage daemon that cares for it does not count.
    pub fn is_unused(&self) -> bool {
        self.is_left_to_care() && self.readers.is_empty() && self.publications.is_empty()
    }

    /// Whether each group is to have a replica on the node that uses it.
    pub fn wants_local(&self) -> bool {
        PLACEMENT.of(&self.labels) == Placement::Local
    }

    /// Says where its replicas are to be from now on.
    pub(in crate::model) fn place(&mut self, placement: Placement) {
        self.labels.remove(Placement::LABEL);
        self.labels.extend(placement.label());
    }

    /// The node of its holder, if it wants a replica there.
    pub fn draws_to(&self) -> Option<NodeId> {
        let holder = self.holder.as_ref()?;
        let uses = matches!(holder.mode, AttachMode::Exclusive | AttachMode::Lasting);
        let used = uses && !holder.node.is_nil();
        (used && self.wants_local()).then_some(holder.node)
    }
}

impl State {
    /// Where a volume goes, if it goes anywhere.
    pub fn migration(&self, volume: VolumeId) -> Option<Migration> {
        self.records.of(volume).migration
    }

    /// All volumes on their way to another pool.
    pub fn migrations(&self) -> impl Iterator<Item = (VolumeId, Migration)> {
        let ids = self.records.migrating();
        ids.filter_map(|id| Some((id, self.migration(id)?)))
    }

    /// The pool by whose rules replicas of a volume are placed now.
    pub fn home(&self, volume: &Volume) -> Option<&Pool> {
        let to = self.migration(volume.id).map(|m| m.to);
        self.pool(to.unwrap_or(volume.pool))
    }

    /// Disks that a volume has to leave until it lies in a pool by the pool's rules: disks of others, disks that it leaves already, and
    /// all but the first in a failure domain.
    pub fn strays(&self, volume: &Volume, pool: &Pool) -> Vec<DiskId> {
        let level = pool.spec.failure_domain;
        let belongs = |id| {
            let disk = self.disk(id);
            disk.is_some_and(|d| self.node(d.node).is_some_and(|n| pool.spec.selects(d, n)))
        };
        let mut strays = Vec::new();
        for group in &volume.groups {
            let mut taken = BTreeSet::new();
            for replica in group {
                let stays = replica.leaving_for.is_none()
                    && belongs(replica.disk)
                    && (self.domain_of(level, replica.disk)).is_some_and(|d| taken.insert(d));
                if !stays && !strays.contains(&replica.disk) {
                    strays.push(replica.disk);
                }
            }
        }
        strays
    }

    /// Attached volumes that want a replica where they are used, with that node.
    pub fn drawn(&self) -> impl Iterator<Item = (VolumeId, NodeId)> {
        let volumes = self
            .indexes
            .needs_local_replica()
            .filter_map(|id| self.volume(id));
        volumes.filter_map(|v| Some((v.id, v.draws_to()?)))
    }

    /// Whether nobody has a volume, is about to, or will come back to it.
    pub(in crate::model) fn is_idle(&self, volume: &Volume) -> bool {
        volume.is_unused() && self.absent(volume.id).is_none()
    }

    /// Since when nobody uses a volume, as far as that was noted.
    pub fn idle_since(&self, volume: VolumeId) -> Option<u64> {
        self.records.of(volume).idle_since
    }

    /// Volumes that nobody uses and of which that is not noted yet.
    pub fn newly_idle(&self) -> impl Iterator<Item = VolumeId> {
        let volumes = self.volumes.values();
        let idle =
            volumes.filter(|v| !v.hidden && self.is_idle(v) && self.idle_since(v.id).is_none());
        idle.map(|v| v.id)
    }

    pub(in crate::model) fn note_idle(&mut self, volumes: &[VolumeId], now_unix_ms: u64) -> Answer {
        for id in volumes.iter().take(validate::BATCH_MAX) {
            if self.volumes.get(id).is_some_and(|v| self.is_idle(v)) {
                self.records
                    .update(*id, |r| r.idle_since = r.idle_since.or(Some(now_unix_ms)));
            }
        }
        Answer::Done
    }

    pub(in crate::model) fn migrate_volume(
        &mut self,
        id: VolumeId,
        to: PoolId,
        now: u64,
    ) -> Response {
        let volume = self.require_volume(id)?.clone();
        self.set_destination(volume, to, now)
    }

    pub(in crate::model) fn migrate_family(
        &mut self,
        id: VolumeId,
        to: PoolId,
        now: u64,
    ) -> Response {
        let answer = self.migrate_volume(id, to, now)?;
        for member in self.family(id) {
            if let Some(volume) = self.volumes.get(&member).cloned() {
                self.set_destination(volume, to, now)?;
            }
        }
        Ok(answer)
    }

    fn set_destination(&mut self, volume: Arc<Volume>, to: PoolId, now: u64) -> Response {
        let id = volume.id;
        let pool = self.pool(to).ok_or_else(|| {
            Refusal::not_found("pool: the pool does not exist; see `ashlar pool list`")
        })?;
        let there = volume.pool == to && self.strays(&volume, pool).is_empty();
        let known = self.migration(id).map(|m| m.to);
        if known == Some(to) || (there && known.is_none()) {
            return Ok(Answer::Volume(volume));
        }
        let begun_unix_ms = now;
        let next = self.install(Volume::clone(&volume))?;
        let migration = (!there).then_some(Migration { to, begun_unix_ms });
        self.records.update(id, |r| r.migration = migration);
        // The clones that stay behind are flattened meanwhile.
        self.layers_generation += 1;
        Ok(Answer::Volume(next))
    }

    /// The leader saw that a volume has arrived.
    pub(in crate::model) fn end_migration(&mut self, id: VolumeId, to: PoolId) -> Response {
        let wanted = self.migration(id).is_some_and(|m| m.to == to);
        let (Some(volume), Some(pool)) = (self.volumes.get(&id).cloned(), self.pool(to)) else {
            return Ok(Answer::Done);
        };
        if !wanted || !self.strays(&volume, pool).is_empty() {
            return Err(Refusal::aborted(format!(
                "volume {} has not finished migrating to pool {}",
                volume.name, pool.name
            )));
        }
        let mut next = Volume::clone(&volume);
        next.pool = to;
        let next = self.install(next)?;
        self.records.update(id, |r| r.migration = None);
        self.layers_generation += 1;
        Ok(Answer::Volume(next))
    }
}
