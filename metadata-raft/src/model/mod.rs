//! The replicated state machine: `apply(state, command) -> response`, pure and deterministic.
//!
//! Architecture invariants:
//! - No clock, no randomness, no I/O: everything comes in the command. The simulator runs this very code.
//! - Every change of a volume goes through [`State::commit`], which keeps the derived indexes and checks
//!   the transition against `invariants` *before* it takes effect: a bug here refuses a command, it does
//!   not break a volume.
//! - Apply costs O(size of the volume or thing that changes), never O(number of volumes).
//! - Derived indexes are not part of a snapshot; they are rebuilt from it.

mod action;
mod apply;
mod attachment;
mod cluster;
mod dedup;
mod departure;
mod drain;
pub(crate) mod events;
mod feature;
mod floors;
mod image;
mod indexes;
mod invariants;
pub(crate) mod lock;
pub mod mirror;
mod mutation;
pub(crate) mod notable;
mod pool_settings;
mod rebuilt;
pub mod recovery;
mod refusal;
pub(crate) mod retention;
mod schedule;
mod scrub;
mod snapshot;
mod stored;
#[cfg(test)]
mod tests;
mod tickets;
mod topology;
mod trash;
pub mod validate;
mod verification;
pub mod view;
mod volume;
mod volume_record;

use std::collections::BTreeMap;
use std::sync::Arc;

use ashlar_platform::planted::{PlantedBug, planted};
use ashlar_proto::ids::{ClusterId, DiskId, Epoch, NodeId, PoolId, VolumeId};
use ashlar_proto::unstable::device;
use ashlar_proto::unstable::retention::KeepFor;

pub(crate) use self::action::{Action, Changes, Content};
pub use self::apply::apply;
pub use self::apply::attachers::attacher_id;
pub use self::apply::force_promote::Promotion;
pub(crate) use self::apply::force_promote::already_in_sync;
pub use self::apply::groups::FirstSplit;
pub use self::apply::migration::Migration;
pub(crate) use self::apply::no_such_pool;
use self::attachment::Transition;
pub(crate) use self::attachment::{Job, Obstacle};
pub use self::attachment::{Parting, Sharer, Sharing};
pub use self::cluster::{
    Disk, Domain, FailureDomain, FlattenPolicy, Labels, Node, Part, Pool, PoolSpec, Service,
    ZONE_LABEL,
};
pub use self::command::{
    Answer, Attacher, ChangeReplicas, CloneVolume, Command, CommitSnapshot, CreateVolume, EndScrub,
    LabelVolume, LeaveSharing, LimitsChange, ModifyVolume, MoveGroups, NewSnapshot, OpenVolume,
    Operation, PromoteReplica, PromotedPart, ReplicaChange, RequestKey, ReserveSnapshots, Response,
    SaveScrub, ShareVolume,
};
pub use self::dedup::{RecentAnswers, Remembered};
pub use self::departure::Departure;
pub(crate) use self::feature::Feature;
pub use self::feature::SPLIT_LEVEL;
pub use self::floors::Floors;
pub use self::image::{IMAGE_VERSION, ImageError};
use self::indexes::VolumeIndexes;
pub use self::indexes::{DiskUse, PoolUse};
pub use self::invariants::{check_state, check_transition};
pub(crate) use self::mutation::{Mutation, Proposal};
pub(crate) use self::pool_settings::ZoneSpread;
pub use self::refusal::{Refusal, RefusalCode};
pub(crate) use self::schedule::no_such_schedule;
pub use self::schedule::{
    AHEAD_MS, BackupTarget, KEEP_MAX, Outcome, Run, Schedule, ScheduleId, Schedules, Target,
    UpdateSchedule,
};
pub use self::scrub::{Scrub, ScrubCounts};
pub use self::snapshot::{Snapshot, SnapshotGroup, SnapshotState, Snapshots};
use self::stored::command;
pub use self::tickets::{FormerTicketKey, Seed, TicketKey, TicketPolicy, Tickets};
use self::topology::Topology;
pub use self::trash::TrashEntry;
pub use self::verification::Verification;
pub use self::volume::{
    AttachMode, Attachment, Format, FormatState, Group, Parent, Replica, Source, Volume,
    share_bytes,
};
pub(crate) use self::volume_record::Settings;
use self::volume_record::{VolumeRecord, VolumeRecords};

/// What a command changed, for watchers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Change {
    /// A volume was created, changed or deleted.
    Volume(VolumeId),
    /// A disk's endpoint changed.
    Disk(DiskId),
}

/// Most changes kept for collection between two calls of [`State::take_changes`]; beyond it only the
/// fact that there were more is kept.
const CHANGES_MAX: usize = 4096;

/// The whole replicated state.
#[derive(Clone, Default, Debug)]
pub struct State {
    cluster: ClusterId,
    topology: Topology,
    volumes: BTreeMap<VolumeId, Arc<Volume>>,
    records: VolumeRecords,
    snapshots: Snapshots,
    /// Former replicas whose data a disk is still to drop, with the volume's epoch at that time.
    garbage: BTreeMap<(DiskId, VolumeId), Epoch>,
    answers: RecentAnswers,
    schedules: Schedules,
    keep_for: BTreeMap<ScheduleId, KeepFor>,
    verifications: BTreeMap<ScheduleId, Verification>,
    departures: departure::Departures,
    floors: Floors,
    /// Seconds, by pool; never 0.
    trash_retentions: BTreeMap<PoolId, u64>,
    pool_settings: BTreeMap<PoolId, pool_settings::PoolSettings>,
    mirrors: mirror::Mirrors,
    tickets: Tickets,
    events: events::EventLog,
    /// What every member, daemon and volume client speaks, and the release that raised it; `None`: the first level.
    level: Option<(u32, String)>,

    // Derived.
    indexes: VolumeIndexes,
    /// Grows with every change of the layered replicas, of a layer list, or of what is to be flattened.
    layers_generation: u64,
    changes: Vec<Change>,
    changes_lost: bool,
}

impl State {
    /// An empty state without cluster identity.
    pub fn new() -> Self {
        Self::default()
    }

    /// The cluster's identity; NIL before the first leader gave one.
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// The feature level, and the release that raised it.
    pub fn level(&self) -> (u32, &str) {
        match &self.level {
            Some((level, release)) => (*level, release),
            None => (1, ""),
        }
    }

    /// A node.
    pub fn node(&self, id: NodeId) -> Option<&Node> {
        self.topology.nodes().get(&id)
    }

    /// A node by its name.
    pub fn node_by_name(&self, name: &str) -> Option<&Node> {
        self.topology.node_by_name(name)
    }

    /// All nodes, by id.
    pub fn nodes(&self) -> impl Iterator<Item = &Node> {
        self.topology.nodes().values()
    }

    /// A disk.
    pub fn disk(&self, id: DiskId) -> Option<&Disk> {
        self.topology.disks().get(&id)
    }

    /// All disks, by id.
    pub fn disks(&self) -> impl Iterator<Item = &Disk> {
        self.topology.disks().values()
    }

    /// Whether a node has registered disks.
    pub fn has_disks(&self, node: NodeId) -> bool {
        self.disks_of(node).next().is_some()
    }

    /// A pool.
    pub fn pool(&self, id: PoolId) -> Option<&Pool> {
        self.topology.pools().get(&id)
    }

    /// A pool by its name.
    pub fn pool_by_name(&self, name: &str) -> Option<&Pool> {
        self.topology.pool_by_name(name)
    }

    /// All pools, by id.
    pub fn pools(&self) -> impl Iterator<Item = &Pool> {
        self.topology.pools().values()
    }

    /// A volume; also one that is hidden.
    pub fn volume(&self, id: VolumeId) -> Option<&Arc<Volume>> {
        self.volumes.get(&id)
    }

    /// The snapshots.
    pub fn snapshots(&self) -> &Snapshots {
        &self.snapshots
    }

    /// The schedules.
    pub fn schedules(&self) -> &Schedules {
        &self.schedules
    }

    /// A volume by its name.
    pub fn volume_by_name(&self, name: &str) -> Option<&Arc<Volume>> {
        self.volumes.get(&self.indexes.by_name(name)?)
    }

    /// The volumes of a claim, given as `NAMESPACE/NAME`. It scans them all.
    pub(crate) fn volumes_of_claim<'a>(
        &'a self,
        claim: &'a str,
    ) -> impl Iterator<Item = &'a Arc<Volume>> {
        let all = self.volumes.values().filter(|volume| !volume.hidden);
        all.filter(move |volume| volume.claim().as_deref() == Some(claim))
    }

    /// All volumes, by id, hidden ones included.
    pub fn volumes(&self) -> impl Iterator<Item = &Arc<Volume>> {
        self.volumes.values()
    }

    /// Those with a higher id than this one.
    pub fn volumes_after(&self, after: VolumeId) -> impl Iterator<Item = &Arc<Volume>> {
        use std::ops::Bound::{Excluded, Unbounded};
        let volumes = self.volumes.range((Excluded(after), Unbounded));
        volumes.map(|(_, volume)| volume)
    }

    /// Number of volumes, hidden ones included.
    pub fn volume_count(&self) -> usize {
        self.volumes.len()
    }

    /// Volumes in order of name, those after `after`.
    pub fn volumes_by_name_after(&self, after: &str) -> impl Iterator<Item = &Arc<Volume>> {
        let ids = self.indexes.by_name_after(after);
        ids.filter_map(|id| self.volumes.get(&id))
    }

    /// Volumes with a replica on a disk.
    pub fn volumes_on(&self, disk: DiskId) -> impl Iterator<Item = VolumeId> {
        self.indexes.volumes_on(disk)
    }

    /// Attached volumes with a stale replica on a disk.
    pub fn repairable_on(&self, disk: DiskId) -> impl Iterator<Item = VolumeId> {
        self.indexes.repairable_on(disk)
    }

    /// Volumes that somebody has to hold so that they can be rebuilt, in the order of identities.
    pub fn neglected(&self) -> impl Iterator<Item = VolumeId> {
        let ids = self.indexes.needs_offline_rebuild();
        ids.filter(|id| self.volume(*id).is_some_and(|v| self.needs_care(v)))
    }

    /// Clones whose replicas nobody has made yet.
    pub fn unmade_clones(&self) -> impl Iterator<Item = VolumeId> {
        self.indexes.unmade_clones()
    }

    /// Whether any attached volume has a stale replica.
    pub fn has_repairable(&self) -> bool {
        self.indexes.has_repairable()
    }

    /// Volumes with a replica on a disk that have (or had) snapshots.
    pub fn layered_on(&self, disk: DiskId) -> impl Iterator<Item = VolumeId> {
        self.indexes.layered_on(disk)
    }

    /// Differs from an earlier answer if [`Self::layered_on`], any layer list or [`Self::is_to_flatten`] changed since. Not
    /// replicated.
    pub fn layers_generation(&self) -> u64 {
        self.layers_generation
    }

    /// Replicas that a disk no longer holds but may still have data of.
    pub fn garbage_on(&self, disk: DiskId) -> impl Iterator<Item = (VolumeId, Epoch)> {
        let (low, high) = ((disk, VolumeId([0; 16])), (disk, VolumeId([0xff; 16])));
        self.garbage.range(low..=high).map(|((_, v), e)| (*v, *e))
    }

    /// Number of such replicas on all disks; those that were removed do not count until they return.
    pub fn garbage_count(&self) -> usize {
        let disks = self.topology.disks().keys();
        disks.map(|disk| self.garbage_on(*disk).count()).sum()
    }

    /// What is placed on a disk.
    pub fn disk_use(&self, disk: DiskId) -> DiskUse {
        self.indexes.disk_use(disk)
    }

    /// What is placed in a pool.
    pub fn pool_use(&self, pool: PoolId) -> PoolUse {
        self.indexes.pool_use(pool)
    }

    /// Replicas of attached volumes being rebuilt in the whole cluster.
    pub fn rebuilding(&self) -> u32 {
        self.indexes.rebuilding()
    }

    /// The volumes of these.
    pub fn rebuilds(&self) -> impl Iterator<Item = &Arc<Volume>> {
        self.indexes.rebuilds().filter_map(|id| self.volume(id))
    }

    /// The answer that a request was given, if it is remembered.
    pub fn remembered(&self, request: &RequestKey) -> Option<&Remembered> {
        self.answers.get(request)
    }

    /// Volumes of which replicas have moved, and are still where they were ([`Replica::is_succeeded`]).
    pub fn lingering(&self) -> impl Iterator<Item = &Arc<Volume>> {
        let ids = self.indexes.has_replaced_replicas();
        ids.filter_map(|id| self.volume(id))
    }

    /// What changed since the last call; `None`: too much to list.
    pub fn take_changes(&mut self) -> Option<Vec<Change>> {
        let changes = std::mem::take(&mut self.changes);
        if std::mem::take(&mut self.changes_lost) {
            None
        } else {
            Some(changes)
        }
    }

    /// The failure domain of a registered disk.
    pub fn domain_of(&self, level: FailureDomain, disk: DiskId) -> Option<Domain> {
        let disk = self.topology.disks().get(&disk)?;
        Some(self.domain_on(level, disk, self.topology.nodes().get(&disk.node)?))
    }

    /// The same, for a disk and its node. A device's domain is that of its first disk.
    pub(crate) fn domain_on(&self, level: FailureDomain, disk: &Disk, node: &Node) -> Domain {
        let mut first = None;
        if level == FailureDomain::Disk
            && self.supports(Feature::Devices)
            && let Some(name) = disk.labels.get(device::LABEL)
        {
            let mut neighbors = self.disks_of(disk.node).filter_map(|id| self.disk(id));
            first = neighbors.find(|d| d.labels.get(device::LABEL) == Some(name));
        }
        Domain::of(level, first.unwrap_or(disk), node)
    }

    fn note(&mut self, change: Change) {
        if self.changes.len() < CHANGES_MAX {
            self.changes.push(change);
        } else {
            self.changes_lost = true;
        }
    }

    /// Replaces (or adds) a volume after checking the transition; counts its revision.
    fn commit(&mut self, mut next: Transition) -> Result<Arc<Volume>, Refusal> {
        self.check_next(&mut next.volume)?;
        Ok(self.put(next))
    }

    /// [`Self::commit`] for several different volumes: all of them or none.
    fn commit_all(&mut self, mut nexts: Vec<Transition>) -> Result<Vec<Arc<Volume>>, Refusal> {
        nexts
            .iter_mut()
            .try_for_each(|n| self.check_next(&mut n.volume))?;
        Ok(nexts.into_iter().map(|n| self.put(n)).collect())
    }

    /// [`Self::commit`] of a change that leaves the clients alone.
    fn install(&mut self, next: Volume) -> Result<Arc<Volume>, Refusal> {
        self.commit(self.update(next))
    }

    fn install_all(&mut self, nexts: Vec<Volume>) -> Result<Vec<Arc<Volume>>, Refusal> {
        self.commit_all(nexts.into_iter().map(|n| self.update(n)).collect())
    }

    fn check_next(&self, next: &mut Volume) -> Result<(), Refusal> {
        next.revision += 1;
        let before = self.volumes.get(&next.id);
        check_transition(before.map(|v| &**v), next).map_err(|broken| {
            Refusal::internal(format!(
                "refused, because it would break an invariant of volume {}: {broken}; please \
                 report this as a bug",
                next.name
            ))
        })
    }

    fn put(&mut self, next: Transition) -> Arc<Volume> {
        let next = self.conclude(next);
        let before = self.volumes.get(&next.id).cloned();
        let same_layers = before.as_ref().is_some_and(|b| {
            b.layers == next.layers
                && b.disks() == next.disks()
                && (b.parent, b.flatten) == (next.parent, next.flatten)
        });
        if next.layers.revision > 0 && !same_layers {
            self.layers_generation += 1;
        }
        self.floors.follow(&next, before.is_none());
        if let Some(before) = before {
            if self.supports(Feature::RebuiltReplicas) {
                let known = &self.records.of(next.id).rebuilt;
                let disks = rebuilt::follow(known, &before, &next);
                if disks != *known {
                    self.records.update(next.id, |r| r.rebuilt = disks);
                }
            }
            self.indexes.update(&before, false);
        }
        let next = Arc::new(next);
        self.indexes.update(&next, true);
        if !next.is_unused() && self.idle_since(next.id).is_some() {
            self.records.update(next.id, |r| r.idle_since = None);
        }
        self.volumes.insert(next.id, next.clone());
        self.note(Change::Volume(next.id));
        next
    }

    fn put_record(&mut self, id: VolumeId, record: VolumeRecord) {
        self.set_clients(id, record.clients.clone());
        self.records.update(id, |old| *old = record);
    }

    /// Removes a volume with its snapshots, and remembers what its disks are to drop; what was kept for it alone goes, too.
    fn uninstall(&mut self, volume: &Arc<Volume>) {
        self.indexes.update(volume, false);
        self.volumes.remove(&volume.id);
        self.snapshots.remove_volume(volume.id);
        self.put_record(volume.id, VolumeRecord::default());
        self.floors.remove(volume.id);
        self.retire_epoch(volume.epoch);
        self.layers_generation += u64::from(volume.layers.revision > 0);
        for disk in volume.disks() {
            if !planted(PlantedBug::RemainsForgotten) {
                self.garbage.insert((disk, volume.id), volume.epoch);
            }
        }
        self.note(Change::Volume(volume.id));
        if let Some(parent) = volume.parent {
            self.release(parent);
        }
    }
}
