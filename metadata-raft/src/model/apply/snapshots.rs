//! Snapshot commands: reserve, commit, cancel, delete and forget (docs/internals/snapshots.md, S1,
//! S3 to S6, S8).
//!
//! Invariants:
//! - A command changes all of its volumes or none.
//! - A commit, cancellation or deletion gives each volume the next layer list revision and keeps
//!   its epoch.
//! - Reservations bypass deduplication. Their names make them idempotent, and a retry must see
//!   whether the numbers are still pending.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_platform::planted::{PlantedBug, planted};
use ashlar_proto::ids::{SnapshotId, SnapshotNumber, VolumeId};

use crate::model::command::{Answer, CommitSnapshot, ReserveSnapshots, Response};
use crate::model::refusal::Refusal;
use crate::model::snapshot::{Snapshot, SnapshotState};
use crate::model::volume::Volume;
use crate::model::{Feature, State, validate};

/// What cancelling pending snapshots changes.
#[derive(Default)]
pub(in crate::model) struct Cancellation {
    /// The volumes with their new lists.
    pub volumes: BTreeMap<VolumeId, Volume>,
    /// The snapshots that are gone.
    pub snapshots: Vec<SnapshotId>,
}

impl Volume {
    /// Settles the highest number: a new list (S6), on which it is live or not.
    fn settle(&mut self, live: bool) {
        self.layers.revision += 1;
        self.layers.settled = self.snapshot;
        if live {
            self.layers.live.push(self.snapshot);
        }
    }
}

pub(in crate::model) fn busy(name: &str) -> Refusal {
    Refusal::aborted(format!(
        "a snapshot of volume {name} is being taken; try again"
    ))
}

impl State {
    /// What a retried reservation gets, or the refusal because a name is taken.
    pub fn existing_snapshots(&self, reserve: &ReserveSnapshots) -> Option<Response> {
        let named = |name: &String| self.snapshots.by_name(name);
        let found: Vec<_> = reserve.snapshots.iter().map(|s| named(&s.name)).collect();
        let group = reserve.group.as_ref();
        let known = group.and_then(|g| self.snapshots.group_by_name(&g.name));
        let taken = found.iter().flatten().next();
        if taken.is_none() && known.is_none() {
            return None;
        }
        let same = reserve.snapshots.iter().zip(&found).all(|(new, found)| {
            found.is_some_and(|s| {
                s.volume == new.volume
                    && s.group.as_ref().map(|g| &g.name) == group.map(|g| &g.name)
            })
        });
        if same && known.is_none_or(|(_, members)| members == found.len()) {
            let ids = found.iter().flatten().map(|s| s.id).collect();
            return Some(Ok(Answer::Snapshots(ids)));
        }
        let what = match (taken, group) {
            (Some(s), _) => format!(
                "snapshot {} already exists for another volume or in another group",
                s.name
            ),
            (None, group) => format!(
                "group {} already exists with other snapshots",
                group.map_or("", |g| g.name.as_str())
            ),
        };
        Some(Err(Refusal::exists(format!(
            "{what}; choose another name, or delete it first (`ashlar snapshot list`)"
        ))))
    }

    /// The numbers that a reservation will give to volumes that somebody holds, if nothing comes between; none if it would be refused.
    pub fn numbers_ahead(&self, reserve: &ReserveSnapshots) -> Vec<(VolumeId, SnapshotNumber)> {
        if check_reservation(reserve).is_err() || self.existing_snapshots(reserve).is_some() {
            return Vec::new();
        }
        let mut numbers = Vec::new();
        for new in &reserve.snapshots {
            let volume = self.volumes.get(&new.volume);
            let Some(volume) = volume.filter(|v| self.check_may_reserve(v).is_ok()) else {
                return Vec::new();
            };
            if volume.holder.is_some() {
                numbers.push((volume.id, SnapshotNumber(volume.snapshot.0 + 1)));
            }
        }
        numbers
    }

    pub(in crate::model) fn reserve_snapshots(
        &mut self,
        reserve: &ReserveSnapshots,
        for_clone: bool,
    ) -> Response {
        self.reserve_checked(reserve, for_clone, Self::check_may_reserve)
    }

    pub(in crate::model) fn reserve_checked(
        &mut self,
        reserve: &ReserveSnapshots,
        for_clone: bool,
        check: fn(&Self, &Volume) -> Result<(), Refusal>,
    ) -> Response {
        check_reservation(reserve)?;
        if let Some(existing) = self.existing_snapshots(reserve) {
            return existing;
        }
        let mut nexts = Vec::with_capacity(reserve.snapshots.len());
        for new in &reserve.snapshots {
            if new.id.is_nil() || self.snapshots.get(new.id).is_some() {
                return Err(Refusal::internal("snapshot_id: must be a new id"));
            }
            let volume = self.require_volume(new.volume)?;
            check(self, volume)?;
            let mut next = Volume::clone(volume);
            next.snapshot = SnapshotNumber(next.snapshot.0 + 1);
            nexts.push(next);
        }
        if let Some(group) = &reserve.group
            && (group.id.is_nil() || {
                let mut of_group = self.snapshots.of_group(group.id, SnapshotId::NIL);
                of_group.next().is_some()
            })
        {
            return Err(Refusal::internal("group_id: must be a new id"));
        }
        let volumes = self.install_all(nexts)?;
        for (new, volume) in reserve.snapshots.iter().zip(&volumes) {
            self.snapshots.insert(Snapshot {
                id: new.id,
                name: new.name.clone(),
                volume: new.volume,
                number: volume.snapshot,
                size_bytes: volume.size_bytes,
                created_unix_ms: reserve.created_unix_ms,
                labels: new.labels.clone(),
                state: SnapshotState::Pending,
                group: reserve.group.clone(),
                for_clone,
                format: volume.format.clone(),
            });
        }
        let ids = reserve.snapshots.iter().map(|s| s.id).collect();
        Ok(Answer::Snapshots(ids))
    }

    /// Whether a snapshot of a volume may be begun now.
    ///
    /// # Errors
    /// The refusal.
    pub fn check_may_reserve(&self, volume: &Volume) -> Result<(), Refusal> {
        self.check_not_standby(volume)?;
        self.check_is_ready_for_snapshot(volume)
    }

    pub(in crate::model) fn check_is_ready_for_snapshot(
        &self,
        volume: &Volume,
    ) -> Result<(), Refusal> {
        let name = &volume.name;
        if volume.is_snapshot_pending() {
            return Err(busy(name));
        }
        if volume.reverting.is_some() {
            return Err(Refusal::precondition(self.unfinished(volume)));
        }
        if volume.holder.is_none() && !volume.is_at_rest() {
            let advice = match self.supports(Feature::UnrestrictedMaintenance) {
                true => "; try again then",
                false => {
                    "; if the volume is published, attach and detach it instead. Then try again"
                }
            };
            return Err(Refusal::precondition(format!(
                "volume {name} is detached and was not closed cleanly, so its replicas may \
                 differ. A storage daemon will reconcile them shortly{advice}"
            )));
        }
        if volume.layers.live.len() >= validate::SNAPSHOTS_MAX {
            return Err(Refusal::exhausted(format!(
                "volume {name} has {} snapshots, the maximum; delete some (`ashlar snapshot list \
                 {name}`){}",
                validate::SNAPSHOTS_MAX,
                match self.clones_of(volume.id, None).next() {
                    Some(_) => ". The base of each clone counts, until `ashlar volume flatten`",
                    None => "",
                }
            )));
        }
        let kept = self.snapshots.of_volume(volume.id, SnapshotId::NIL).count();
        if kept >= validate::SNAPSHOTS_KEPT_MAX {
            return Err(Refusal::exhausted(format!(
                "volume {name} has {kept} snapshots, most of them being deleted; wait \
                 for its disks to free them (`ashlar snapshot list {name}`)"
            )));
        }
        if volume.snapshot.0 == u32::MAX {
            return Err(Refusal::exhausted(format!(
                "volume {name} has used up its snapshot numbers; copy it to a new volume"
            )));
        }
        Ok(())
    }

    pub(in crate::model) fn commit_snapshots(&mut self, commits: &[CommitSnapshot]) -> Response {
        let named: BTreeSet<_> = commits.iter().map(|c| c.snapshot).collect();
        if commits.is_empty() || named.len() != commits.len() {
            return Err(Refusal::internal("commit: duplicate snapshot"));
        }
        let mut nexts = Vec::with_capacity(commits.len());
        for commit in commits {
            let snapshot = self.snapshots.get(commit.snapshot);
            let snapshot = snapshot
                .filter(|s| s.state == SnapshotState::Pending)
                .ok_or_else(|| {
                    Refusal::aborted("the snapshot was cancelled, because a volume was opened or the leader changed; try again")
                })?;
            if let Some(group) = &snapshot.group {
                let mut members = self.snapshots.of_group(group.id, SnapshotId::NIL);
                if !members.all(|s| named.contains(&s.id)) {
                    return Err(Refusal::internal(
                        "commit: a group must be committed as a whole",
                    ));
                }
            }
            let volume = self.require_volume(snapshot.volume)?;
            let current = match commit.holder {
                Some((client, epoch)) => {
                    volume.is_current(client, epoch) || planted(PlantedBug::SnapshotOfFormerHolder)
                }
                None => volume.is_at_rest(),
            };
            if !current {
                return Err(Refusal::aborted(format!(
                    "volume {} was opened, closed or reconfigured while its snapshot was being \
                     taken; try again",
                    volume.name
                )));
            }
            let mut next = Volume::clone(volume);
            next.settle(true);
            nexts.push(next);
        }
        for volume in self.install_all(nexts)? {
            for commit in commits {
                if let Some(snapshot) = self.snapshots.get(commit.snapshot)
                    && snapshot.volume == volume.id
                {
                    let mut snapshot = Snapshot::clone(snapshot);
                    snapshot.state = SnapshotState::Ready;
                    snapshot.size_bytes = volume.size_bytes;
                    // Writes are held since the snapshot's moment, those of mkfs, too: what was told as done until now was done then.
                    snapshot.format.clone_from(&volume.format);
                    self.snapshots.insert(snapshot);
                }
            }
        }
        self.commit_point(commits[0].snapshot)?;
        let ids = commits.iter().map(|c| c.snapshot).collect();
        Ok(Answer::Snapshots(ids))
    }

    /// What cancelling the pending ones among some snapshots changes, those of their groups included (S5).
    pub(in crate::model) fn cancellation(
        &self,
        ids: impl Iterator<Item = SnapshotId>,
    ) -> Cancellation {
        let mut cancellation = Cancellation::default();
        for id in ids {
            let Some(named) = self.snapshots.get(id) else {
                continue;
            };
            let group = named.group.as_ref();
            let members = group.map(|g| self.snapshots.of_group(g.id, SnapshotId::NIL));
            for snapshot in members.into_iter().flatten().chain([named]) {
                let volumes = &mut cancellation.volumes;
                if snapshot.state != SnapshotState::Pending
                    || volumes.contains_key(&snapshot.volume)
                {
                    continue;
                }
                if let Some(volume) = self.volumes.get(&snapshot.volume) {
                    let mut next = Volume::clone(volume);
                    next.settle(false);
                    volumes.insert(next.id, next);
                }
                cancellation.snapshots.push(snapshot.id);
            }
        }
        cancellation
    }

    /// What an open of a volume cancels (S5).
    pub(in crate::model) fn cancellation_by_open(&self, volume: &Volume) -> Cancellation {
        if !volume.is_snapshot_pending() {
            return Cancellation::default();
        }
        let of_volume = self.snapshots.of_volume(volume.id, SnapshotId::NIL);
        self.cancellation(of_volume.map(|s| s.id))
    }

    pub(in crate::model) fn cancel_snapshots(&mut self, ids: &[SnapshotId]) -> Response {
        let bounded = ids.iter().copied().take(validate::BATCH_MAX);
        let cancellation = self.cancellation(bounded);
        self.install_all(cancellation.volumes.into_values().collect())?;
        for id in cancellation.snapshots {
            self.snapshots.remove(id);
        }
        Ok(Answer::Done)
    }

    pub(in crate::model) fn delete_snapshots(&mut self, ids: &[SnapshotId]) -> Response {
        if ids.len() > validate::BATCH_MAX {
            return Err(Refusal::invalid(format!(
                "snapshot_ids: at most {} per request",
                validate::BATCH_MAX
            )));
        }
        let mut nexts = BTreeMap::<VolumeId, Volume>::new();
        let (mut gone, mut hidden) = (BTreeSet::new(), BTreeSet::new());
        for id in ids {
            let Some(snapshot) = self.snapshots.get(*id) else {
                continue;
            };
            match snapshot.state {
                SnapshotState::Deleting { .. } | SnapshotState::Hidden => continue,
                SnapshotState::Pending => {
                    return Err(Refusal::aborted(format!(
                        "snapshot {} is being taken; try again",
                        snapshot.name
                    )));
                }
                SnapshotState::Ready => {}
            }
            let Some(volume) = self.volumes.get(&snapshot.volume) else {
                return Err(Refusal::internal("the snapshot's volume is missing"));
            };
            if volume.reverting == Some(*id) {
                return Err(Refusal::precondition(format!(
                    "snapshot {}: volume {} is being reverted to it; {}, then delete it",
                    snapshot.name,
                    volume.name,
                    self.revert_again(volume)
                )));
            }
            if self.is_undo_of_lock(volume.id, *id) {
                return Err(Refusal::precondition(format!(
                    "snapshot {}: it keeps the old contents of volume {}, which is being reverted \
                     or restored; it is deleted when that ends",
                    snapshot.name, volume.name
                )));
            }
            if self.has_clones(volume.id, snapshot.number) {
                hidden.insert(*id);
                continue;
            }
            let next = nexts
                .entry(volume.id)
                .or_insert_with(|| Volume::clone(volume));
            next.layers.live.retain(|n| *n != snapshot.number);
            next.layers.revision = volume.layers.revision + 1;
            gone.insert(*id);
        }
        let ends = |v: &Volume| self.is_unreferenced(v);
        let (ended, kept): (Vec<_>, Vec<_>) = nexts.into_values().partition(ends);
        let kept = self.install_all(kept)?;
        // Before volumes end: with the last clone of a hidden snapshot that snapshot goes, too.
        for id in hidden {
            self.hide_snapshot(id);
        }
        for volume in ended {
            if let Some(volume) = self.volumes.get(&volume.id).cloned() {
                self.uninstall(&volume);
            }
        }
        let revisions: BTreeMap<_, _> = kept.iter().map(|v| (v.id, v.layers.revision)).collect();
        for id in gone {
            if let Some(snapshot) = self.snapshots.get(id)
                && let Some(revision) = revisions.get(&snapshot.volume)
            {
                let mut snapshot = Snapshot::clone(snapshot);
                snapshot.state = SnapshotState::Deleting {
                    revision: *revision,
                };
                self.snapshots.insert(snapshot);
            }
        }
        Ok(Answer::Done)
    }

    pub(in crate::model) fn forget_snapshots(&mut self, ids: &[SnapshotId]) -> Answer {
        for id in ids.iter().take(validate::BATCH_MAX) {
            if self.snapshots.get(*id).is_some_and(|s| s.is_deleting()) {
                self.snapshots.remove(*id);
            }
        }
        Answer::Done
    }

    /// Deletes a volume that nobody uses, unless to revert it: at once, or, while it has snapshots, by hiding it.
    pub(in crate::model) fn remove_or_hide(&mut self, volume: &std::sync::Arc<Volume>) -> Response {
        if volume.layers.live.is_empty() {
            self.uninstall(volume);
        } else {
            self.hide(volume)?;
        }
        Ok(Answer::Done)
    }

    /// Frees a deleted volume's name, and keeps its replicas.
    pub(in crate::model) fn hide(&mut self, volume: &Volume) -> Result<(), Refusal> {
        let mut next = volume.clone();
        next.hidden = true;
        next.reverting = None;
        self.commit(self.revoke_primary(next))?;
        self.disown(volume.id);
        self.layers_generation += 1;
        Ok(())
    }
}

fn check_reservation(reserve: &ReserveSnapshots) -> Result<(), Refusal> {
    let count = reserve.snapshots.len();
    if count == 0 || count > validate::SNAPSHOT_VOLUMES_MAX {
        return Err(Refusal::invalid(format!(
            "items: must list 1 to {} snapshots",
            validate::SNAPSHOT_VOLUMES_MAX
        )));
    }
    match &reserve.group {
        Some(group) => validate::name("group_name", &group.name)?,
        None if count > 1 => {
            return Err(Refusal::invalid(
                "group_name: snapshots of several volumes form a group, which needs a name",
            ));
        }
        None => {}
    }
    let (mut names, mut volumes) = (BTreeSet::new(), BTreeSet::new());
    for new in &reserve.snapshots {
        validate::name("name", &new.name)?;
        validate::labels("labels", &new.labels)?;
        if !names.insert(&new.name) || !volumes.insert(new.volume) {
            return Err(Refusal::invalid("items: duplicate volume or name"));
        }
    }
    Ok(())
}
