//! Which replicas of a volume are the truth, judged by the descriptors on its disks (docs/internals/recovery.md, L2, rules 3 and 4).
//!
//! Invariants:
//! - The newest configuration decides, whoever has it; among equal epochs all say the same of the groups.
//! - `Complete` is said only of what provably lacks no acknowledged write.
//! - A chosen group has a replica in sync, and only such that was found.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_proto::descriptor::VolumeDescriptor;
use ashlar_proto::ids::{DiskId, Epoch, Incarnation, ReplicaState};

use crate::model::validate;
use crate::model::volume::{Group, Replica, Volume};

/// What is known of one volume.
#[derive(Clone, Default, Debug)]
pub(super) struct Evidence<'a> {
    /// Disks with a replica; without a descriptor where none was ever written, or it is rotten.
    pub replicas: BTreeMap<DiskId, Option<&'a VolumeDescriptor>>,
    /// As a backup has it.
    pub backup: Option<&'a Volume>,
}

/// How sure it is that what was found has every acknowledged write. The later, the worse.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Verdict {
    /// It has.
    Complete,
    /// It has, unless a disk is missing that no descriptor names.
    Covered,
    /// Writes may be lost.
    Lossy,
    /// Somebody had a replica dropped that was in sync: the volume was deleted, or moved to disks that are missing.
    Dropped,
}

/// What is made of a volume's groups.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Choice {
    /// As they are to be.
    pub groups: Vec<Group>,
    /// Of the worst group.
    pub verdict: Verdict,
    /// Disks with replicas that count, and that were not found.
    pub missing: BTreeSet<DiskId>,
    /// Groups in which no replica that was in sync was found: another one is the truth there (group, disk, its state, the lost).
    pub promoted: Vec<(usize, DiskId, ReplicaState, Vec<DiskId>)>,
}

impl Choice {
    /// How many replicas each group is to have; `kept`: what a backup says. Disks tell how many there are, which are more while some move, up
    /// to twice as many. A backup that does not fit to that is older than the last change of the number.
    pub fn replicas(&self, kept: Option<u8>) -> u8 {
        let sizes = || self.groups.iter().map(Vec::len);
        let (fewest, most) = (sizes().min().unwrap_or(1), sizes().max().unwrap_or(1));
        let least = most.div_ceil(2);
        let kept = kept.map(usize::from);
        let kept = kept.filter(|k| (least..=fewest).contains(k));
        let bounded = kept.unwrap_or(fewest).min(validate::REPLICAS_MAX.into());
        u8::try_from(bounded.max(least)).unwrap_or(validate::REPLICAS_MAX)
    }
}

/// A member of a group in some configuration.
type Member = (DiskId, ReplicaState, bool);

/// Disks that were looked at, and their stores' lives.
pub(super) type Looked = BTreeMap<DiskId, Incarnation>;

/// Stands for a life that nobody remembers, of a replica that was complete once.
const FORGOTTEN: Incarnation = Incarnation(1);

impl<'a> Evidence<'a> {
    pub(super) fn descriptors(&self) -> impl Iterator<Item = &'a VolumeDescriptor> + '_ {
        self.replicas.values().copied().flatten()
    }

    /// The groups of the newest configuration.
    fn newest(&self) -> Option<Vec<Vec<Member>>> {
        let described = self.descriptors().max_by_key(|d| d.epoch);
        let kept = self.backup.filter(|b| {
            let newer = |d: &VolumeDescriptor| b.epoch > d.epoch;
            described.is_none_or(newer)
        });
        if let Some(backup) = kept {
            let member = |r: &Replica| (r.disk, r.state, r.inherits);
            let groups = backup.groups.iter();
            return Some(groups.map(|g| g.iter().map(member).collect()).collect());
        }
        let groups = described?.groups.iter();
        Some(
            groups
                .map(|g| g.iter().map(|r| (r.disk, r.state, r.inherits)).collect())
                .collect(),
        )
    }

    /// Nobody ever made its replicas, as far as is known.
    fn is_unmade(&self) -> bool {
        self.backup.is_some_and(|b| !b.opened_once) && self.replicas.is_empty()
    }

    /// The last configuration that was found in which a disk was in sync in a group.
    fn last_in_sync(&self, group: usize, disk: DiskId) -> Epoch {
        let was = |d: &&VolumeDescriptor| {
            // The descriptor may be from before a split (G1).
            let members = d
                .groups
                .get(group % d.groups.len().max(1))
                .into_iter()
                .flatten();
            members
                .into_iter()
                .any(|r| r.disk == disk && r.state == ReplicaState::InSync)
        };
        let epochs = self.descriptors().filter(was).map(|d| d.epoch);
        epochs.max().unwrap_or_default()
    }

    /// Judges the volume; `min_replicas` as all configurations have it. `None`: there is no copy of some group.
    pub(super) fn choose(&self, looked: &Looked, min_replicas: u8) -> Option<Choice> {
        let newest = self.newest()?;
        let mut choice = Choice {
            groups: Vec::with_capacity(newest.len()),
            verdict: Verdict::Complete,
            missing: BTreeSet::new(),
            promoted: Vec::new(),
        };
        if self.is_unmade() {
            self.choose_unmade(looked, &newest, &mut choice);
            return Some(choice);
        }
        for (g, members) in newest.iter().enumerate() {
            let group = self.choose_group(looked, min_replicas, g, members, &mut choice)?;
            choice.groups.push(group);
        }
        Some(choice)
    }

    /// A volume without data. Only a disk that was not looked at can say otherwise.
    fn choose_unmade(&self, looked: &Looked, newest: &[Vec<Member>], choice: &mut Choice) {
        let disks = newest.iter().flatten().map(|(disk, ..)| *disk);
        choice.missing = disks.filter(|d| !looked.contains_key(d)).collect();
        let anywhere = newest.iter().flatten().any(|m| looked.contains_key(&m.0));
        choice.verdict = match (choice.missing.is_empty(), anywhere) {
            (true, _) => Verdict::Complete,
            (false, true) => Verdict::Covered,
            (false, false) => Verdict::Lossy,
        };
        let groups = self.backup.iter().flat_map(|b| b.groups.iter().cloned());
        choice.groups = groups.map(at_rest).collect();
    }

    fn choose_group(
        &self,
        looked: &Looked,
        min_replicas: u8,
        g: usize,
        members: &[Member],
        choice: &mut Choice,
    ) -> Option<Group> {
        let found = |disk: &DiskId| self.replicas.get(disk).is_some_and(Option::is_some);
        let counts = |state| state != ReplicaState::Stale;
        let missing = members.iter().filter(|m| counts(m.1) && !found(&m.0));
        let missing: Vec<_> = missing.map(|m| m.0).collect();
        let dropped = members.iter().any(|(disk, state, _)| {
            let there = self.replicas.contains_key(disk);
            *state == ReplicaState::InSync && looked.contains_key(disk) && !there
        });
        let in_sync = |m: &Member| m.1 == ReplicaState::InSync && found(&m.0);
        let good = members.iter().any(in_sync);
        let verdict = match missing.len() {
            _ if dropped => Verdict::Dropped,
            0 if good => Verdict::Complete,
            n if good && n < usize::from(min_replicas) => Verdict::Covered,
            _ => Verdict::Lossy,
        };
        choice.verdict = choice.verdict.max(verdict);
        choice.missing.extend(missing);
        let mut truth = None;
        if !good {
            let candidates = members.iter().filter(|m| found(&m.0));
            let best = candidates.max_by_key(|m| (self.last_in_sync(g, m.0), m.0))?;
            let lost = members.iter().filter(|m| m.1 == ReplicaState::InSync);
            let lost = lost.map(|m| m.0).collect();
            choice.promoted.push((g, best.0, best.1, lost));
            truth = Some(best.0);
        }
        let replica = |m: &Member| {
            let (disk, state, inherits) = *m;
            let promoted = truth == Some(disk);
            let stays = in_sync(m) || promoted;
            let life = looked.get(&disk).copied().filter(|_| found(&disk));
            Replica {
                disk,
                state: if stays {
                    ReplicaState::InSync
                } else {
                    ReplicaState::Stale
                },
                // 0 with InSync says that an operator promoted it (L1).
                incarnation: match life {
                    _ if promoted => Incarnation(0),
                    Some(life) => life,
                    None if state == ReplicaState::InSync => FORGOTTEN,
                    None => Incarnation(0),
                },
                rebuild_epoch: Epoch(0),
                leaving_for: None,
                inherits,
            }
        };
        Some(members.iter().map(replica).collect())
    }
}

/// A group without rebuilds and moves.
fn at_rest(mut group: Group) -> Group {
    for replica in &mut group {
        if replica.state == ReplicaState::Rebuilding {
            replica.state = ReplicaState::Stale;
        }
        replica.rebuild_epoch = Epoch(0);
        replica.leaving_for = None;
    }
    group
}
