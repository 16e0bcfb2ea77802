//! A recovered state in pieces: the records of an image, in commands of bounded size.
//!
//! Invariants:
//! - A step is applied whole or not at all, and leaves a state that passes every check: a volume comes with its snapshots and with
//!   all volumes that it inherits from, or that inherit from it.
//! - What a living daemon registered wins over what the records say of its node and disks.
//! - Steps may be repeated. The last one counts what is there, so that two recoveries at once do not make one of halves.

use std::collections::BTreeMap;

use ashlar_proto::ids::VolumeId;

use super::choose::Looked;
use crate::model::command::{Answer, Response};
use crate::model::image::{IMAGE_VERSION, ImageError, Record, decode, decode_whole};
use crate::model::refusal::Refusal;
pub use crate::model::stored::record::{Opening, RestoreStep};
use crate::model::{Feature, State, VolumeRecord, check_state};

/// Bytes of records from which on a new step is begun.
const STEP_BYTES: usize = 1024 * 1024;
/// Longest records of one step: a volume with all its clones.
pub const STEP_BYTES_MAX: usize = 32 * 1024 * 1024;

/// The state as an image gives it back: with indexes, and checked. Limits of volumes that were not taken are left out, and so is
/// where volumes were on their way to, who shared any, and who was away from one: what they had ended with the old cluster. Disks say themselves how
/// new they are.
pub(super) fn checked(mut state: State) -> Result<State, ImageError> {
    let volumes = &state.volumes;
    state
        .records
        .reduce(|id, record| match volumes.contains_key(&id) {
            true => VolumeRecord {
                settings: record.settings,
                promotions: record.promotions,
                scrub: record.scrub,
                trash: record.trash,
                ..VolumeRecord::default()
            },
            false => VolumeRecord::default(),
        });
    state.verifications.clear();
    // The new cluster may have a lower feature level, or events of its own.
    state.events = Default::default();
    state.departures = Default::default();
    state.topology.forget_generations();
    // Replicas may have been dropped and created again since the backup.
    state.floors = Default::default();
    let mut image = Vec::new();
    state.write_image(&mut image)?;
    State::read_image(&mut image.as_slice())
}

/// A backup without what has to be judged first: its volumes and all that belongs to them. Nodes and disks that are registered
/// now are as they are registered.
pub(super) fn merged(registered: &State, backup: &State, looked: &Looked) -> State {
    let mut state = backup.for_image();
    state.keep_pool_behavior(registered.level().0);
    state.volumes.clear();
    state.snapshots = Default::default();
    // When a disk returns that nobody looked at, only this tells what was deleted from what metadata lost.
    let is_deleted = |id| backup.volume(id).is_none();
    let remains = &mut state.garbage;
    remains.retain(|(disk, volume), _| !looked.contains_key(disk) && is_deleted(*volume));
    state.answers = Default::default();
    state.records.reduce(|_, record| VolumeRecord {
        settings: record.settings,
        ..VolumeRecord::default()
    });
    // M12.
    state.mirrors = Default::default();
    state.level.clone_from(&registered.level);
    state.topology.overlay(&registered.topology);
    state
}

/// The volume that a record belongs to.
fn volume_of(record: &Record) -> Option<VolumeId> {
    match record {
        Record::Volume(volume) => Some(volume.id),
        Record::Snapshot(snapshot) => Some(snapshot.volume),
        Record::Garbage(_, volume, _)
        | Record::Promotion(volume, _)
        | Record::Scrub(volume, _)
        | Record::Limits(volume, _)
        | Record::Migration(volume, _)
        | Record::Idle(volume, _)
        | Record::Whole(volume, _)
        | Record::Trashed(volume, _)
        | Record::Absent(volume, _) => Some(*volume),
        _ => None,
    }
}

/// The commands that make `current` what was planned.
///
/// # Errors
/// A record cannot be written, or a family of clones is too large for one command.
pub fn steps(current: &State, planned: &State) -> Result<Vec<RestoreStep>, ImageError> {
    let empty = current.cluster.is_nil();
    let mut image = Vec::new();
    planned.write_image(&mut image)?;
    let mut rest = image.get(4..).unwrap_or_default();
    let mut head = Vec::new();
    let mut families = BTreeMap::<VolumeId, Vec<u8>>::new();
    while let Some((length, after)) = rest.split_first_chunk::<4>() {
        let length = u32::from_le_bytes(*length) as usize;
        let (bytes, after) = after
            .split_at_checked(length)
            .ok_or_else(|| ImageError::Inconsistent("a record is truncated".to_owned()))?;
        rest = after;
        let (record, _) = decode(IMAGE_VERSION, bytes)?;
        let known = match &record {
            Record::Cluster(_) | Record::Answer(_) | Record::End(_) | Record::Level(..) => true,
            // What is open has all but what is missing on its disks.
            Record::Node(_) | Record::Disk(_) | Record::Pool(_) => false,
            Record::Garbage(disk, volume, _) => {
                !empty && current.garbage.contains_key(&(*disk, *volume))
            }
            other => !empty && volume_of(other).is_none_or(|v| current.volumes.contains_key(&v)),
        };
        if known {
            continue;
        }
        let place = match volume_of(&record) {
            None => &mut head,
            Some(volume) => families.entry(root_of(planned, volume)).or_default(),
        };
        place.extend_from_slice(&(length as u32).to_le_bytes());
        place.extend_from_slice(bytes);
    }
    let mut steps = vec![RestoreStep {
        first: empty,
        version: IMAGE_VERSION,
        records: head,
        opening: None,
    }];
    for family in families.into_values() {
        if family.len() > STEP_BYTES_MAX {
            return Err(ImageError::Inconsistent(
                "a volume has too many clones for one command".to_owned(),
            ));
        }
        match steps.last_mut() {
            Some(last) if last.records.len() + family.len() <= STEP_BYTES => {
                last.records.extend(family);
            }
            _ => steps.push(RestoreStep {
                first: false,
                version: IMAGE_VERSION,
                records: family,
                opening: None,
            }),
        }
    }
    if let Some(last) = steps.last_mut().filter(|_| empty) {
        last.opening = Some(Opening {
            cluster: planned.cluster,
            volumes: planned.volumes.len() as u64,
            snapshots: planned.snapshots.iter().count() as u64,
        });
    }
    Ok(steps)
}

/// The volume at the end of the chain that a volume inherits through.
fn root_of(state: &State, volume: VolumeId) -> VolumeId {
    let mut root = volume;
    // Chains are short (`CLONE_DEPTH_MAX`), which was checked.
    while let Some(parent) = state.volumes.get(&root).and_then(|v| v.parent) {
        root = parent.volume;
    }
    root
}

impl RestoreStep {
    /// The feature level from which on every member can read the records.
    pub(in super::super) fn level(&self) -> u32 {
        let (mut rest, mut level) = (self.records.as_slice(), 1);
        while let Some((length, after)) = rest.split_first_chunk::<4>() {
            let length = u32::from_le_bytes(*length) as usize;
            let Some((bytes, after)) = after.split_at_checked(length) else {
                break;
            };
            rest = after;
            let needed = |r: &Record| match r {
                Record::Whole(_, json) => {
                    let level = decode_whole(json).map_or(0, |record| record.level());
                    level.max(Feature::Extensions.level())
                }
                Record::TrashRetention(..) | Record::Trashed(..) => Feature::Trash.level(),
                Record::Mirror(_) | Record::RetiredEpoch(_) => Feature::Mirrors.level(),
                Record::PoolSettings(..) => Feature::PoolSettings.level(),
                Record::Event(_) => Feature::Events.level(),
                Record::KeepFor(..) => Feature::Retention.level(),
                Record::Followed(..) => Feature::MirrorSuccession.level(),
                Record::Verification(..) => Feature::BackupVerification.level(),
                Record::Returning(..) => Feature::Handover.level(),
                Record::Departure(..) | Record::Orphaned(..) => Feature::Departures.level(),
                Record::Level(..)
                | Record::Limits(..)
                | Record::Migration(..)
                | Record::Idle(..)
                | Record::Sharing(..)
                | Record::Absent(..)
                | Record::Generation(..)
                | Record::ScrubCheckpoint(..)
                | Record::Split(..)
                | Record::Floor(..)
                | Record::LinkFloor(..)
                | Record::Rebuilt(..) => 2,
                Record::Volume(volume) if volume.is_restoring() => 2,
                Record::Schedule(schedule) if schedule.is_waiting() => 2,
                // All of them are named, as in `Operation::level`.
                Record::Cluster(_)
                | Record::Node(_)
                | Record::Disk(_)
                | Record::Pool(_)
                | Record::Garbage(..)
                | Record::Answer(_)
                | Record::End(_)
                | Record::AttacherLabels(..)
                | Record::Snapshot(_)
                | Record::FlattenPolicy(..)
                | Record::Service(..)
                | Record::Promotion(..)
                | Record::Scrub(..)
                | Record::Volume(_)
                | Record::Schedule(_)
                | Record::Tickets(_) => 1,
            };
            if let Ok((record, _)) = decode(self.version, bytes) {
                level = level.max(needed(&record));
            }
        }
        level
    }
}

impl State {
    /// Nodes and disks alone, and the key that a new cluster got for tickets.
    pub(super) fn registered(&self) -> Self {
        Self {
            topology: self.topology.registered(),
            tickets: self.tickets.clone(),
            level: self.level.clone(),
            ..Self::default()
        }
    }

    pub(in super::super) fn restore_step(&mut self, step: &RestoreStep) -> Response {
        let open = !self.cluster.is_nil();
        if open && (step.first || step.opening.is_some()) {
            let counts = (
                self.volumes.len() as u64,
                self.snapshots.iter().count() as u64,
            );
            let done =
                |o: &Opening| (o.cluster, (o.volumes, o.snapshots)) == (self.cluster, counts);
            if step.opening.as_ref().is_some_and(done) {
                // The answer to the last step was lost.
                return Ok(Answer::Done);
            }
            return Err(Refusal::precondition(
                "this cluster is in use: a recovery can only add volumes that it does not have",
            ));
        }
        let mut next = match step.first {
            true => self.registered(),
            false => self.clone(),
        };
        let invalid = |e: ImageError| Refusal::invalid(format!("records: {e}"));
        let mut rest = step.records.as_slice();
        while let Some((length, after)) = rest.split_first_chunk::<4>() {
            let length = u32::from_le_bytes(*length) as usize;
            let (bytes, after) = after
                .split_at_checked(length)
                .ok_or_else(|| Refusal::invalid("records: truncated"))?;
            rest = after;
            let (record, used) = decode(step.version, bytes).map_err(invalid)?;
            if used != length {
                return Err(Refusal::invalid("records: trailing bytes"));
            }
            next.restore_record(record, open)?;
        }
        check_state(&next).map_err(|broken| {
            Refusal::aborted(format!(
                "the cluster changed concurrently, or the records are inconsistent ({broken}); \
                 restart the recovery"
            ))
        })?;
        if let Some(opening) = step.opening {
            let volumes = next.volumes.len() as u64;
            let snapshots = next.snapshots.iter().count() as u64;
            if (volumes, snapshots) != (opening.volumes, opening.snapshots) {
                return Err(Refusal::aborted(format!(
                    "only {volumes} of {} volumes and {snapshots} of {} snapshots were restored, \
                     because another recovery interfered; restart the recovery",
                    opening.volumes, opening.snapshots
                )));
            }
            next.cluster = opening.cluster;
        }
        next.layers_generation += 1;
        // Whoever watches is told of everything.
        next.changes_lost = true;
        *self = next;
        Ok(Answer::Done)
    }

    fn restore_record(&mut self, record: Record, open: bool) -> Result<(), Refusal> {
        match &record {
            Record::Node(node) if self.topology.nodes().contains_key(&node.id) => return Ok(()),
            Record::Node(node) if self.node_by_name(&node.name).is_some() => {
                return Err(Refusal::aborted(format!(
                    "node {} registered during the recovery; restart the recovery",
                    node.name
                )));
            }
            Record::Disk(disk) if self.topology.disks().contains_key(&disk.id) => return Ok(()),
            Record::Pool(pool) if self.topology.pools().contains_key(&pool.id) => return Ok(()),
            // An answer was lost.
            Record::Volume(volume) if self.volumes.get(&volume.id) == Some(volume) => return Ok(()),
            Record::Volume(volume) if open && self.volumes.contains_key(&volume.id) => {
                return Err(Refusal::exists(format!(
                    "volume {} was added during the recovery; restart the recovery",
                    volume.name
                )));
            }
            Record::Promotion(volume, one) if self.promotions(*volume).contains(one) => {
                return Ok(());
            }
            Record::Cluster(_)
            | Record::Answer(_)
            | Record::End(_)
            | Record::Level(..)
            | Record::Mirror(_)
            | Record::RetiredEpoch(_)
            | Record::Split(..)
            | Record::Floor(..)
            | Record::LinkFloor(..)
            | Record::Rebuilt(..) => {
                return Ok(());
            }
            _ => {}
        }
        let refused = |e: ImageError| Refusal::invalid(format!("records: {e}"));
        self.restore(record).map_err(refused)
    }
}
