//! Pinned volumes, and sets of volumes that are kept apart (docs/internals/affinity.md).
//!
//! Invariant: both are labels that only the planners read. They rank the targets of a needed move,
//! and rule out targets only for an optional one.

use std::collections::BTreeMap;

use ashlar_proto::ids::{DiskId, NodeId};
use ashlar_proto::unstable::affinity::{self, INSTANCE, SET};

use crate::model::{Departure, Domain, State, Volume};

/// The name of the node that a volume is pinned to.
fn pin<'a>(state: &State, volume: &'a Volume) -> Option<&'a str> {
    let name = affinity::pinned_node(&volume.name, &volume.labels)?;
    // A standby has its primary's labels, and a deleted volume has no pod.
    (!volume.hidden && !state.mirrors().is_standby(volume.id)).then_some(name)
}

/// The node of a disk, if the volume is pinned to it.
pub(crate) fn pinned_at(state: &State, volume: &Volume, disk: DiskId) -> Option<NodeId> {
    let node = state.node_by_name(pin(state, volume)?)?.id;
    (state.disk(disk)?.node == node).then_some(node)
}

/// The node that an unused volume is pinned to, if that was deleted or removed.
pub(crate) fn lost_pin<'a>(state: &State, volume: &'a Volume) -> Option<&'a str> {
    let name = pin(state, volume).filter(|_| volume.publications.is_empty())?;
    let is_deleted = state.departures().get(name) == Some(&Departure::Deleted);
    (is_deleted || state.node_by_name(name).is_none()).then_some(name)
}

/// The volumes of each set, with the disks that they are on or move to.
pub(crate) struct Sets<'a> {
    state: &'a State,
    members: BTreeMap<&'a str, Vec<(&'a Volume, Vec<DiskId>)>>,
}

/// The other instances of a volume's set, by failure domain. A volume counts once for each disk.
#[derive(Default)]
pub(crate) struct Rivals<'a>(BTreeMap<Domain, Vec<&'a Volume>>);

impl Rivals<'_> {
    pub fn count(&self, domain: &Domain) -> usize {
        self.0.get(domain).map_or(0, Vec::len)
    }

    /// The counts that a domain can have, in ascending order.
    pub fn levels(&self) -> Vec<usize> {
        let mut levels: Vec<_> = self.0.values().map(Vec::len).chain([0]).collect();
        levels.sort_unstable();
        levels.dedup();
        levels
    }
}

fn set_of(volume: &Volume) -> Option<&str> {
    let set = volume.labels.get(SET).map(String::as_str);
    set.filter(|set| !set.is_empty() && !volume.hidden)
}

fn are_rivals(one: &Volume, other: &Volume) -> bool {
    let instance = one.labels.get(INSTANCE);
    one.id != other.id && (instance.is_none() || instance != other.labels.get(INSTANCE))
}

fn destinations(volume: &Volume) -> Vec<DiskId> {
    let mut disks = Vec::from_iter(volume.all_replicas().map(|(_, r)| r.destination()));
    disks.sort_unstable();
    disks.dedup();
    disks
}

impl<'a> Sets<'a> {
    /// Visits every volume.
    pub fn new(state: &'a State) -> Self {
        let mut members = BTreeMap::<_, Vec<_>>::new();
        for volume in state.volumes() {
            if let Some(set) = set_of(volume) {
                let member: (&Volume, _) = (volume, destinations(volume));
                members.entry(set).or_default().push(member);
            }
        }
        Self { state, members }
    }

    pub fn is_member(volume: &Volume) -> bool {
        set_of(volume).is_some()
    }

    /// The volumes of all sets that have several.
    pub fn volumes(&self) -> impl Iterator<Item = &'a Volume> {
        let sets = self.members.values().filter(|set| set.len() > 1);
        sets.flatten().map(|(volume, _)| *volume)
    }

    pub fn domain(&self, volume: &Volume, disk: DiskId) -> Option<Domain> {
        let level = self.state.home(volume)?.spec.failure_domain;
        self.state.domain_of(level, disk)
    }

    fn others(&self, volume: &Volume) -> impl Iterator<Item = (&'a Volume, Domain)> {
        let set = set_of(volume).and_then(|set| self.members.get(set));
        let others = set.into_iter().flatten();
        let others = others.filter(move |(other, _)| are_rivals(volume, other));
        others.flat_map(move |(other, disks)| {
            let domains = disks.iter().filter_map(move |d| self.domain(volume, *d));
            domains.map(move |domain| (*other, domain))
        })
    }

    pub fn rivals(&self, volume: &Volume) -> Rivals<'a> {
        let mut rivals = Rivals::default();
        for (other, domain) in self.others(volume) {
            rivals.0.entry(domain).or_default().push(other);
        }
        rivals
    }

    /// A volume of another instance that has a failure domain in common with this one. A move ends
    /// that only when it is complete.
    pub fn colocated_with(&self, volume: &Volume) -> Option<&'a Volume> {
        let domains = |of: &Volume| {
            let disks = of.disks().into_iter();
            Vec::from_iter(disks.filter_map(|disk| self.domain(volume, disk)))
        };
        let (own, set) = (domains(volume), self.members.get(set_of(volume)?)?);
        let mut others = set.iter().map(|(other, _)| *other);
        others.find(|o| are_rivals(volume, o) && domains(o).iter().any(|d| own.contains(d)))
    }

    /// Counts a planned move for the choices that follow it.
    pub fn record_move(&mut self, volume: &Volume, from: DiskId, to: DiskId) {
        let set = set_of(volume).and_then(|set| self.members.get_mut(set));
        let mut members = set.into_iter().flatten();
        if let Some((_, disks)) = members.find(|(member, _)| member.id == volume.id) {
            disks.retain(|disk| *disk != from && *disk != to);
            disks.push(to);
        }
    }
}
