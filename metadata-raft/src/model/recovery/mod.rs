//! Metadata from what disks remember, and from a backup (docs/internals/recovery.md, L2): what can be taken, and the state that it makes.
//!
//! Invariants:
//! - Pure: disks are listed, fenced and listed again by the caller; identities and times are given.
//! - What a plan adds is a state that passes every check, before anything is sent.
//! - Epochs, and revisions of volumes and layer lists, end above all that may exist: at a multiple of [`GENERATION`].
//! - What is not taken is not touched.

mod choose;
mod clones;
mod records;
mod unfinished;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ashlar_proto::descriptor::VolumeDescriptor;
use ashlar_proto::ids::{
    ClusterId, DiskId, Epoch, GroupIndex, Incarnation, NodeId, PoolId, SnapshotId, SnapshotNumber,
    VolumeId,
};
use ashlar_proto::layers::LayerList;

use self::choose::{Choice, Evidence, Looked};
use super::apply::force_promote::Promotion;
use super::cluster::{Disk, Node, Pool, PoolSpec};
use super::snapshot::{Snapshot, SnapshotState};
use super::volume::{Format, Volume};
use super::{ImageError, State, validate};

pub use self::choose::Verdict;
pub use self::records::{Opening, RestoreStep, STEP_BYTES_MAX, steps};

/// Epochs and revisions go up to the next multiple.
pub const GENERATION: u64 = Epoch::GENERATION;
/// The node of disks that nobody has registered (again).
pub const MISSING_NODE_NAME: &str = "missing";

/// A replica as its disk describes it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FoundReplica {
    /// The volume.
    pub volume: VolumeId,
    /// Lower epochs are refused.
    pub fence: Epoch,
    /// It takes blocks from the parent's replica on the disk.
    pub linked: bool,
    /// The highest layer that holds anything.
    pub newest_layer: SnapshotNumber,
    /// The last configuration; `None`: none was ever written, or it is rotten.
    pub descriptor: Option<VolumeDescriptor>,
}

/// A disk that was looked at: these are all its replicas.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FoundDisk {
    /// The disk.
    pub disk: DiskId,
    /// The store's life.
    pub incarnation: Incarnation,
    /// Ascending by volume, or not.
    pub replicas: Vec<FoundReplica>,
}

/// What the operator agreed to.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Consent {
    /// No disk is missing but those that are named: `Covered` is as good as `Complete`.
    pub nothing_else_missing: bool,
    /// Volumes that are taken even so.
    pub accept_loss: BTreeSet<VolumeId>,
    /// The same of all that are `Lossy`. What was `Dropped` has to be named.
    pub accept_loss_of_all: bool,
}

/// What a plan is made of.
#[derive(Clone, Copy, Debug)]
pub struct Sources<'a> {
    /// The metadata that there are now: of an empty cluster, or one that is to get what it lacks.
    pub current: &'a State,
    /// Every disk that was looked at.
    pub found: &'a [FoundDisk],
    /// An older state; only for an empty cluster.
    pub backup: Option<&'a State>,
    /// The identity on the disks, or of the backup.
    pub cluster: ClusterId,
    /// At which replicas are fenced; 0: see [`Plan::epoch`].
    pub fenced: Epoch,
    /// The pool of volumes of which no backup knows it.
    pub pool: &'a str,
    /// For a new pool.
    pub pool_id: PoolId,
    /// For the record of a promotion (L1).
    pub now_unix_ms: u64,
}

/// What becomes of a volume.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Fate {
    /// Metadata have it already.
    Known,
    /// It is taken, and this is how sure its contents are.
    Taken(Verdict),
    /// It would need the operator's consent.
    Left(Verdict),
    /// There is no copy of a part of it.
    NoCopy,
    /// It inherits from a volume that is not taken.
    NoParent(VolumeId),
    /// The backup says that it was deleted.
    Deleted,
}

/// A volume that was found.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Outcome {
    /// The volume.
    pub volume: VolumeId,
    /// The name that it gets.
    pub name: String,
    /// In bytes.
    pub size_bytes: u64,
    /// See there.
    pub fate: Fate,
    /// Disks with replicas that count, and that were not found.
    pub missing: BTreeSet<DiskId>,
    /// Replicas that become the truth as a last resort.
    pub promoted: Vec<(GroupIndex, DiskId)>,
    /// Snapshots that lost their names.
    pub snapshots_unnamed: u32,
    /// Of one that was being reverted, or restored, by what the backup says: what to do.
    pub unfinished: Option<String>,
}

/// What a recovery does.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The metadata afterwards.
    pub state: State,
    /// At which every replica of what is taken has to be fenced before the plan counts.
    pub epoch: Epoch,
    /// Every volume that was found, or is in the backup, by id.
    pub outcomes: Vec<Outcome>,
    /// Replicas that belong to nobody any more, and are dropped.
    pub garbage: usize,
}

fn next_generation(value: u64) -> u64 {
    Epoch(value).next_generation().0
}

/// Decides what is taken, and makes the state.
///
/// # Errors
/// The state that would come out is not consistent: a bug, or disks that contradict each other.
pub fn plan(sources: &Sources<'_>, consent: &Consent) -> Result<Plan, ImageError> {
    let mut planner = Planner::new(sources);
    planner.judge(consent);
    planner.settle_parents();
    let taken = planner.candidates.iter();
    let mut taken = taken.filter(|(_, c)| matches!(c.fate, Fate::Taken(_)));
    if let Some((id, _)) = taken.find(|(_, c)| c.epoch > planner.epoch()) {
        return Err(ImageError::Inconsistent(format!(
            "volume {id} was fenced again during the recovery; check whether another recovery or \
             the old cluster is running"
        )));
    }
    planner.build()
}

/// A volume on its way into the plan.
struct Candidate<'a> {
    evidence: Evidence<'a>,
    choice: Option<Choice>,
    fate: Fate,
    /// Any replica that was found inherits.
    linked: bool,
    /// The highest layer that any of them has.
    newest_layer: SnapshotNumber,
    /// Highest fence or epoch anywhere.
    epoch: Epoch,
}

struct Planner<'a> {
    sources: &'a Sources<'a>,
    /// What is kept of the current state.
    base: State,
    looked: Looked,
    candidates: BTreeMap<VolumeId, Candidate<'a>>,
}

impl<'a> Planner<'a> {
    fn new(sources: &'a Sources<'a>) -> Self {
        let looked = sources.found.iter().map(|d| (d.disk, d.incarnation));
        let mut planner = Self {
            sources,
            base: match sources.current.cluster.is_nil() {
                // Volumes there are from an attempt that was interrupted.
                true => sources.current.registered(),
                false => sources.current.for_image(),
            },
            looked: looked.collect(),
            candidates: BTreeMap::new(),
        };
        for disk in sources.found {
            for replica in &disk.replicas {
                let candidate = planner.candidate(replica.volume);
                let described = replica.descriptor.as_ref();
                candidate.evidence.replicas.insert(disk.disk, described);
                candidate.linked |= replica.linked;
                candidate.newest_layer = candidate.newest_layer.max(replica.newest_layer);
                let epoch = described.map_or(Epoch(0), |d| d.epoch);
                candidate.epoch = candidate.epoch.max(replica.fence).max(epoch);
            }
        }
        for volume in sources.backup.iter().flat_map(|b| b.volumes()) {
            let candidate = planner.candidate(volume.id);
            candidate.evidence.backup = Some(volume);
            candidate.epoch = candidate.epoch.max(volume.epoch);
        }
        planner
    }

    fn candidate(&mut self, volume: VolumeId) -> &mut Candidate<'a> {
        let fresh = || Candidate {
            evidence: Evidence::default(),
            choice: None,
            fate: Fate::NoCopy,
            linked: false,
            newest_layer: SnapshotNumber(0),
            epoch: Epoch(0),
        };
        self.candidates.entry(volume).or_insert_with(fresh)
    }

    /// Each volume by itself.
    fn judge(&mut self, consent: &Consent) {
        let (current, backup) = (&self.base, self.sources.backup);
        let deleted: BTreeSet<VolumeId> = backup
            .iter()
            .flat_map(|b| b.garbage.keys())
            .map(|(_, volume)| *volume)
            .filter(|v| backup.is_some_and(|b| b.volume(*v).is_none()))
            .collect();
        for (id, candidate) in &mut self.candidates {
            if current.volume(*id).is_some() {
                candidate.fate = Fate::Known;
                continue;
            }
            if deleted.contains(id) || current.garbage.keys().any(|(_, v)| v == id) {
                candidate.fate = Fate::Deleted;
                continue;
            }
            let evidence = &candidate.evidence;
            let described = evidence.descriptors().map(|d| d.min_replicas).max();
            let kept = evidence.backup.map(|b| b.min_replicas);
            let min_replicas = described.or(kept).unwrap_or(1);
            candidate.choice = evidence.choose(&self.looked, min_replicas);
            let Some(choice) = &candidate.choice else {
                continue;
            };
            let accepted = match choice.verdict {
                Verdict::Complete => true,
                Verdict::Covered => consent.nothing_else_missing || consent.accept_loss_of_all,
                Verdict::Lossy => consent.accept_loss_of_all,
                Verdict::Dropped => false,
            };
            candidate.fate = if accepted || consent.accept_loss.contains(id) {
                Fate::Taken(choice.verdict)
            } else {
                Fate::Left(choice.verdict)
            };
        }
    }

    fn is_taken(&self, id: VolumeId) -> bool {
        let candidate = self.candidates.get(&id);
        candidate.is_some_and(|c| matches!(c.fate, Fate::Taken(_)))
    }

    fn epoch(&self) -> Epoch {
        if self.sources.fenced > Epoch(0) {
            return self.sources.fenced;
        }
        let taken = self.candidates.values();
        let taken = taken.filter(|c| matches!(c.fate, Fate::Taken(_)));
        Epoch(next_generation(taken.map(|c| c.epoch.0).max().unwrap_or(0)))
    }

    fn build(self) -> Result<Plan, ImageError> {
        let sources = self.sources;
        let mut state = match sources.backup {
            None => self.base.clone(),
            Some(backup) => records::merged(&self.base, backup, &self.looked),
        };
        state.cluster = sources.cluster;
        let epoch = self.epoch();
        let mut pool = None;
        let mut outcomes = Vec::with_capacity(self.candidates.len());
        let mut names: BTreeSet<String> = (state.volumes.values().filter(|v| !v.hidden))
            .map(|v| v.name.clone())
            .collect();
        let mut snapshot_names: BTreeSet<String> = (state.snapshots.iter())
            .filter(|s| s.is_shown())
            .map(|s| s.name.clone())
            .collect();
        // The newest first: an older one of the same name was deleted, and is kept for its snapshots.
        for (id, candidate) in self.candidates.iter().rev() {
            let mut outcome = outcome(*id, candidate);
            if let (Fate::Taken(_), Some(choice)) = (&candidate.fate, &candidate.choice) {
                let kept = candidate.evidence.backup;
                let pool = match kept.map(|b| b.pool) {
                    Some(pool) => pool,
                    None => *pool.get_or_insert_with(|| pool_of(&mut state, sources)),
                };
                let mut volume = self.volume(*id, candidate, choice, pool, epoch);
                if !volume.hidden {
                    volume.name = free_name(&names, &volume.name, *id);
                    names.insert(volume.name.clone());
                }
                outcome.name.clone_from(&volume.name);
                let snapshots = snapshots_of(&volume, sources.backup, &mut snapshot_names);
                outcome.snapshots_unnamed = snapshots.1;
                for snapshot in snapshots.0 {
                    state.snapshots.insert(snapshot);
                }
                outcome.unfinished = state
                    .take_up(&candidate.evidence, &mut volume)
                    .or_else(|| sources.backup?.former_mirror(*id));
                self.add_promotions(&mut state, choice, &volume);
                add_missing_disks(&mut state, &volume);
                state.volumes.insert(*id, Arc::new(volume));
            }
            outcomes.push(outcome);
        }
        outcomes.reverse();
        clones::show_what_no_clone_needs(&mut state, &mut snapshot_names);
        let garbage = self.collect_garbage(&mut state, epoch);
        let state = records::checked(state)?;
        Ok(Plan {
            state,
            epoch,
            outcomes,
            garbage,
        })
    }

    fn volume(
        &self,
        id: VolumeId,
        candidate: &Candidate<'_>,
        choice: &Choice,
        pool: PoolId,
        epoch: Epoch,
    ) -> Volume {
        let evidence = &candidate.evidence;
        let newest = evidence.descriptors().max_by_key(|d| d.epoch);
        let backup = evidence.backup;
        let sizes = evidence.descriptors().map(|d| d.size_bytes);
        let size_bytes = sizes.chain(backup.map(|b| b.size_bytes)).max();
        let lists = evidence.descriptors().map(|d| &d.layers);
        let list = (lists.chain(backup.map(|b| &b.layers))).max_by_key(|l| l.revision);
        let list = list.cloned().unwrap_or_default();
        let numbers = evidence.descriptors().map(|d| d.snapshot);
        let number = numbers.chain(backup.map(|b| b.snapshot)).max();
        // Holders write under a number before any list tells it.
        let number = number.unwrap_or_default().max(list.settled);
        let number = number.max(candidate.newest_layer);
        let replicas = choice.replicas(backup.map(|b| b.replicas));
        let min_replicas = newest.map(|d| d.min_replicas);
        let min_replicas = min_replicas.or(backup.map(|b| b.min_replicas)).unwrap_or(1);
        let made = newest.is_some() || backup.is_some_and(|b| b.opened_once);
        let mut volume = Volume {
            id,
            name: newest.map(|d| d.name.clone()).unwrap_or_default(),
            size_bytes: size_bytes.unwrap_or_default(),
            pool,
            replicas: replicas.max(min_replicas),
            min_replicas,
            groups: choice.groups.clone(),
            epoch,
            holder: None,
            // Nobody wrote on what was never made.
            clean: !made,
            opened_once: made,
            snapshot: number,
            revision: next_generation(backup.map_or(0, |b| b.revision)),
            created_unix_ms: 0,
            labels: BTreeMap::new(),
            publications: BTreeMap::new(),
            format: None,
            readers: Vec::new(),
            reader_revoked: true,
            layers: LayerList {
                revision: next_generation(list.revision),
                settled: number,
                live: list.live,
            },
            hidden: false,
            parent: None,
            flatten: false,
            reverting: None,
            source: None,
        };
        if let Some(backup) = backup {
            volume.name.clone_from(&backup.name);
            volume.created_unix_ms = backup.created_unix_ms;
            volume.labels.clone_from(&backup.labels);
            // One that was only begun then may be done by now: what is there is data.
            volume.format = backup.format.clone().filter(Format::is_done);
            // D4: it may have been restored since.
            let was_trashed = self
                .sources
                .backup
                .and_then(|b| b.trash_entry(id))
                .is_some();
            volume.hidden = backup.hidden && !was_trashed && !volume.layers.live.is_empty();
            volume.flatten = backup.flatten;
            volume.source = backup.source;
        }
        self.add_parent(candidate, &mut volume);
        volume
    }

    /// Those that the backup knows, too: snapshots from before are not compared with later ones (docs/internals/snapshots.md, S10).
    fn add_promotions(&self, state: &mut State, choice: &Choice, volume: &Volume) {
        let backup = self.sources.backup;
        let mut all = backup.map_or_else(Vec::new, |b| b.promotions(volume.id).to_vec());
        for (group, disk, was, lost) in &choice.promoted {
            all.push(Promotion {
                group: GroupIndex(*group as u32),
                disk: *disk,
                epoch: volume.epoch,
                at_unix_ms: self.sources.now_unix_ms,
                by: "metadata recover".to_owned(),
                was: *was,
                never_complete: false,
                lost: lost.clone(),
            });
        }
        if !all.is_empty() {
            state.records.update(volume.id, |r| r.promotions = all);
        }
    }

    /// Replicas that were found outside of their volume's configuration, and those of deleted volumes.
    fn collect_garbage(&self, state: &mut State, epoch: Epoch) -> usize {
        let mut count = 0;
        for disk in self.sources.found {
            for replica in &disk.replicas {
                let id = replica.volume;
                let fate = self.candidates.get(&id).map(|c| &c.fate);
                let ended = match (fate, state.volumes.get(&id)) {
                    (Some(Fate::Deleted), _) => Some(epoch.max(replica.fence)),
                    (_, Some(volume))
                        if volume.all_replicas().any(|(_, r)| r.disk == disk.disk) =>
                    {
                        None
                    }
                    // Only below what is current: a newer one is about to belong there.
                    (_, Some(volume)) => Some(volume.epoch).filter(|e| replica.fence <= *e),
                    (_, None) => None,
                };
                let key = (disk.disk, id);
                if let Some(epoch) = ended.filter(|_| !state.garbage.contains_key(&key)) {
                    state.garbage.insert(key, epoch);
                    count += 1;
                }
            }
        }
        count
    }
}

fn outcome(id: VolumeId, candidate: &Candidate<'_>) -> Outcome {
    let evidence = &candidate.evidence;
    let newest = evidence.descriptors().max_by_key(|d| d.epoch);
    let backup = evidence.backup;
    let name = backup.map(|b| b.name.clone());
    let name = name.or_else(|| newest.map(|d| d.name.clone()));
    let sizes = evidence.descriptors().map(|d| d.size_bytes);
    let choice = candidate.choice.as_ref();
    let promoted = choice.iter().flat_map(|c| &c.promoted);
    Outcome {
        volume: id,
        name: name.unwrap_or_default(),
        size_bytes: (sizes.chain(backup.map(|b| b.size_bytes)).max()).unwrap_or_default(),
        fate: candidate.fate.clone(),
        missing: choice.map(|c| c.missing.clone()).unwrap_or_default(),
        promoted: promoted.map(|p| (GroupIndex(p.0 as u32), p.1)).collect(),
        snapshots_unnamed: 0,
        unfinished: None,
    }
}

/// The pool by name, which is made if there is none.
fn pool_of(state: &mut State, sources: &Sources<'_>) -> PoolId {
    let known = state
        .topology
        .pools()
        .values()
        .find(|p| p.name == sources.pool);
    if let Some(pool) = known {
        return pool.id;
    }
    let pool = Pool {
        id: sources.pool_id,
        name: sources.pool.to_owned(),
        spec: PoolSpec::default(),
    };
    state.topology.insert_pool(pool);
    sources.pool_id
}

/// The name, or with the end of the id if another one has it.
fn free_name(taken: &BTreeSet<String>, name: &str, id: VolumeId) -> String {
    if !name.is_empty() && !taken.contains(name) {
        return name.to_owned();
    }
    let text = id.to_string();
    let end = &text[text.len() - 12..];
    let room = validate::NAME_BYTES_MAX - end.len() - 1;
    let kept: String = name.chars().take(room).collect();
    match kept.as_str() {
        "" => format!("volume-{end}"),
        kept => format!("{kept}-{end}"),
    }
}

/// A snapshot for each live number: that of the backup, or one with a new name. And how many of these there are.
fn snapshots_of(
    volume: &Volume,
    backup: Option<&State>,
    taken: &mut BTreeSet<String>,
) -> (Vec<Snapshot>, u32) {
    let mut unnamed = 0;
    let mut snapshot = |number: SnapshotNumber| {
        let known = backup.and_then(|b| b.snapshots.numbered(volume.id, number));
        let known = known.filter(|s| s.state != SnapshotState::Pending);
        if let Some(known) = known.filter(|s| !s.is_shown() || !taken.contains(&s.name)) {
            if known.is_shown() {
                taken.insert(known.name.clone());
            }
            return Snapshot::clone(known);
        }
        unnamed += 1;
        let room = validate::NAME_BYTES_MAX - 24;
        let of: String = volume.name.chars().take(room).collect();
        let mut name = format!("{of}-snapshot-{}", number.0);
        if taken.contains(&name) {
            name = free_name(taken, &name, volume.id);
        }
        taken.insert(name.clone());
        // Ordered by number, and the same in every attempt.
        let mut id = volume.id.0;
        id[..4].copy_from_slice(&number.0.to_be_bytes());
        Snapshot {
            id: SnapshotId(id),
            name,
            volume: volume.id,
            number,
            size_bytes: volume.size_bytes,
            created_unix_ms: 0,
            labels: BTreeMap::new(),
            state: SnapshotState::Ready,
            group: None,
            for_clone: false,
            format: volume.format.clone(),
        }
    };
    let snapshots = volume.layers.live.iter().map(|n| snapshot(*n)).collect();
    (snapshots, unnamed)
}

/// Disks that no daemon has registered get a place in the cluster, so that their replicas are replaced like any lost ones.
fn add_missing_disks(state: &mut State, volume: &Volume) {
    for id in volume.disks() {
        if state.topology.disks().contains_key(&id) {
            continue;
        }
        // An identity that no node makes for itself.
        let node = NodeId([0xff; 16]);
        if state.node(node).is_none() {
            state.topology.insert_node(Node {
                id: node,
                name: MISSING_NODE_NAME.to_owned(),
                labels: BTreeMap::new(),
                admin_address: String::new(),
            });
        }
        let disk = Disk {
            id,
            node,
            path: MISSING_NODE_NAME.to_owned(),
            data_address: String::new(),
            capacity_bytes: 0,
            incarnation: Incarnation(0),
            labels: BTreeMap::new(),
        };
        state.topology.insert_disk(disk);
    }
}
