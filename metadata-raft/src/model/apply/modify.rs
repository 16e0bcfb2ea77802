//! Online changes of a volume's QoS limits, weight, placement and replica counts.
//!
//! Invariants:
//! - A command applies all of its changes or none.
//! - Limits, weight and placement keep the epoch. Other changes get a new one, which the primary
//!   sends to the replicas before relying on it (R0).
//! - A new replica starts empty and is rebuilt (R7).
//! - An in-sync replica is removed only if all remaining ones are in sync. They have every
//!   acknowledged write, because until it learns of the change the primary writes to a superset.
//! - The data must also be durable on them (R4): after a clean close, or while the primary has
//!   flushed and holds its writes. Otherwise a power loss could leave the last writes only on the
//!   removed replica.
//! - A command that commits after the hold has ended is as safe as the new replica count. Earlier
//!   writes are durable, and later ones are lost only if all remaining replicas lose power.

use ashlar_proto::class_schedule::{BACKUP_LABEL, SNAPSHOT_LABEL};
use ashlar_proto::ids::{ClientId, DiskId, Epoch, ReplicaState, VolumeId};
use ashlar_proto::limits::Limits;
use ashlar_proto::weight::Weight;

use crate::model::command::{Answer, ModifyVolume, Response};
use crate::model::refusal::Refusal;
use crate::model::volume::{Group, Replica, Volume};
use crate::model::{Changes, State, validate};

impl State {
    /// A volume's limits.
    pub fn limits(&self, volume: VolumeId) -> Limits {
        self.settings(volume).limits
    }

    pub(in crate::model) fn put_limits(&mut self, volume: VolumeId, limits: Limits) {
        let mut settings = self.settings(volume).clone();
        settings.limits = limits;
        self.put_settings(volume, settings);
    }

    pub(in crate::model) fn modify_volume(
        &mut self,
        modify: &ModifyVolume,
        changes: &Changes,
    ) -> Response {
        let volume = self.require_volume(modify.volume)?.clone();
        let mut settings = self.settings(volume.id).clone();
        settings.limits = modify.limits.of(settings.limits);
        settings.check()?;
        let mut next = Volume::clone(&volume);
        let mut left = Vec::new();
        if let Some(groups) = &modify.groups {
            left = self.regroup(&volume, &mut next, groups)?;
            if modify.drops_good_copies(&volume) {
                check_flushed(&volume, modify.held)?;
            }
        }
        next.min_replicas = match modify.min_replicas {
            Some(min_replicas) => min_replicas,
            None if next.replicas != volume.replicas => {
                validate::default_min_replicas(next.replicas)
            }
            None => next.min_replicas,
        };
        validate::replica_counts(next.replicas, next.min_replicas)?;
        if next != *volume {
            next.bump_epoch();
        }
        if let Some(placement) = changes.placement {
            next.place(placement);
            validate::labels("placement", &next.labels)?;
        }
        if let Some(weight) = changes.weight {
            let weight =
                Weight::try_from(weight).map_err(|why| Refusal::invalid(why.to_string()))?;
            next.labels.extend([weight.label()]);
            validate::labels("weight", &next.labels)?;
        }
        for (label, value) in [
            (BACKUP_LABEL, &changes.backup_schedule),
            (SNAPSHOT_LABEL, &changes.snapshot_schedule),
        ] {
            match value.as_deref() {
                None => continue,
                Some("") => next.labels.remove(label),
                Some(value) => next.labels.insert(label.to_owned(), value.to_owned()),
            };
            validate::labels("schedules", &next.labels)?;
        }
        if next == *volume && settings == *self.settings(volume.id) {
            return Ok(Answer::Volume(volume));
        }
        let volume = self.install_dropping(next, &left)?;
        self.put_settings(volume.id, settings);
        Ok(Answer::Volume(volume))
    }

    /// The replica count with these disks, or the refusal that a command would get.
    pub(crate) fn check_regroup(
        &self,
        volume: &Volume,
        groups: &[Vec<DiskId>],
    ) -> Result<u8, Refusal> {
        let mut next = volume.clone();
        self.regroup(volume, &mut next, groups)?;
        Ok(next.replicas)
    }

    /// Gives each group the disks that the leader chose; those that left one.
    fn regroup(
        &self,
        volume: &Volume,
        next: &mut Volume,
        groups: &[Vec<DiskId>],
    ) -> Result<Vec<DiskId>, Refusal> {
        let replicas = groups.first().map_or(0, Vec::len);
        // One that has moved, and only stays because others are behind, goes where fewer are wanted: those may be behind for ever.
        let reduces = replicas < usize::from(volume.replicas);
        if volume.is_moving() && !(reduces && volume.has_arrived()) {
            return Err(Refusal::precondition(format!(
                "a replica of volume {} is being moved to another disk; change the replica count \
                 when the move completes (`ashlar volume show {}`)",
                volume.name, volume.name
            )));
        }
        if groups.len() != volume.groups.len() || groups.iter().any(|g| g.len() != replicas) {
            return Err(Refusal::internal("groups: wrong number of disks"));
        }
        let mut left = Vec::new();
        let mut additions = Vec::new();
        for (group, wanted) in next.groups.iter_mut().zip(groups) {
            let has = |disk: &DiskId| group.iter().any(|r| r.disk == *disk);
            let fresh: Vec<_> = wanted.iter().copied().filter(|d| !has(d)).collect();
            let (stay, go): (Group, Group) = group.iter().partition(|r| wanted.contains(&r.disk));
            let leaves = stay.iter().any(|r| r.leaving_for.is_some());
            if leaves || (!fresh.is_empty() && !go.is_empty()) {
                return Err(Refusal::aborted(format!(
                    "the replicas of volume {} changed concurrently; try again",
                    volume.name
                )));
            }
            self.check_surplus(volume, &stay, &go)?;
            left.extend(go.iter().map(|r| r.disk));
            *group = stay;
            for disk in fresh {
                self.check_addition(volume, group, disk)?;
                additions.push((disk, volume.share_bytes()));
                group.push(match volume.is_unmade() {
                    true => Replica::new_in_sync(disk),
                    false => Replica {
                        inherits: self.would_inherit(volume, disk),
                        ..Replica::new_stale(disk)
                    },
                });
            }
            if group.len() != replicas {
                return Err(Refusal::internal("groups: duplicate disk"));
            }
        }
        if let Some(pool) = self.home(volume) {
            self.check_room(&pool.spec, additions.into_iter())?;
        }
        next.replicas = u8::try_from(replicas).unwrap_or(u8::MAX);
        Ok(left)
    }

    fn check_addition(&self, volume: &Volume, group: &Group, disk: DiskId) -> Result<(), Refusal> {
        let pool = self
            .home(volume)
            .ok_or_else(|| Refusal::internal("the volume's pool is missing"))?;
        self.check_disk(&pool.spec, disk)?;
        self.check_may_return(volume, disk)?;
        let level = pool.spec.failure_domain;
        let domain = self.domain_of(level, disk);
        if group
            .iter()
            .any(|r| self.domain_of(level, r.disk) == domain)
        {
            return Err(Refusal::aborted(
                "placement: two replicas would share a failure domain, because the cluster \
                 changed concurrently; try again",
            ));
        }
        Ok(())
    }

    /// Whether some replicas of a group may go while others stay.
    fn check_surplus(&self, volume: &Volume, stay: &Group, go: &Group) -> Result<(), Refusal> {
        if !go.iter().all(|r| may_go(r, stay)) {
            return Err(Refusal::precondition(format!(
                "volume {}: cannot remove an in-sync replica until all remaining replicas are in \
                 sync (`ashlar volume show {}`)",
                volume.name, volume.name
            )));
        }
        go.iter()
            .try_for_each(|r| self.check_may_leave(volume, r.disk))
    }
}

/// Whether everything that was acknowledged is durable on all replicas in sync.
pub(super) fn check_flushed(
    volume: &Volume,
    held: Option<(ClientId, Epoch)>,
) -> Result<(), Refusal> {
    let name = &volume.name;
    match held {
        None if volume.holder.is_none() && volume.clean => Ok(()),
        None if volume.holder.is_none() => Err(Refusal::precondition(format!(
            "volume {name} is detached and was not closed cleanly, so any replica may have the \
             latest data; attach and detach it to reconcile the replicas, then try again"
        ))),
        Some((client, epoch)) if volume.is_current(client, epoch) => Ok(()),
        None | Some(_) => Err(Refusal::aborted(format!(
            "volume {name} was opened, closed or reconfigured concurrently; try again"
        ))),
    }
}

/// Whether a replica is not needed beside those that stay.
pub(in crate::model) fn may_go(replica: &Replica, stay: &Group) -> bool {
    let in_sync = |r: &Replica| r.state == ReplicaState::InSync;
    match in_sync(replica) {
        true => !stay.is_empty() && stay.iter().all(in_sync),
        false => stay.iter().any(in_sync),
    }
}
