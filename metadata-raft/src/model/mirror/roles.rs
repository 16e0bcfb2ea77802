//! Commands that create and remove a mirror, and change its role (M7, M8, M10).

use std::collections::{BTreeMap, BTreeSet};

use ashlar_proto::ids::MirrorId;
use ashlar_proto::limits::Limits;

use super::{MIRRORS_MAX, Mirror, MirrorRole, MirrorSettings, NewMirror, PointKind, VOLUMES_MAX};
use crate::model::attachment::detach_text;
use crate::model::command::CreateVolume;
use crate::model::refusal::Refusal;
use crate::model::{State, Volume, validate};

const INTERVAL_SECONDS_MAX: u64 = 30 * 24 * 3600;

impl MirrorSettings {
    pub(super) fn check(&self) -> Result<(), Refusal> {
        match self.interval_seconds {
            1..=INTERVAL_SECONDS_MAX => Ok(()),
            _ => Err(Refusal::invalid(
                "interval_seconds: must be between 1 second and 30 days",
            )),
        }
    }
}

impl State {
    fn new_mirror(
        &self,
        id: MirrorId,
        new: &NewMirror,
        role: MirrorRole,
    ) -> Result<Mirror, Refusal> {
        validate::name("name", &new.name)?;
        new.settings.check()?;
        let distinct: BTreeSet<_> = new.volumes.iter().collect();
        if !(1..=VOLUMES_MAX).contains(&distinct.len()) || distinct.len() != new.volumes.len() {
            return Err(Refusal::invalid(format!(
                "volumes: a mirror has 1 to {VOLUMES_MAX} different volumes"
            )));
        }
        if self.mirrors.named(&new.name).is_ok() || self.mirrors.get(id).is_some() {
            return Err(Refusal::exists(format!(
                "another mirror is named {}; choose another name, or disable that one",
                new.name
            )));
        }
        if let Some((volume, other)) = new
            .volumes
            .iter()
            .find_map(|v| Some((v, self.mirrors.of_volume(*v)?)))
        {
            return Err(Refusal::exists(format!(
                "volume {volume} already belongs to mirror {}",
                other.name
            )));
        }
        if self.mirrors.by_id.len() >= MIRRORS_MAX {
            return Err(Refusal::exhausted(format!(
                "there are {MIRRORS_MAX} mirrors, the maximum"
            )));
        }
        Ok(Mirror {
            id,
            name: new.name.clone(),
            volumes: new.volumes.clone(),
            settings: new.settings,
            created_unix_ms: new.now_unix_ms,
            role,
            points: Vec::new(),
            reserved: None,
            peer: None,
            synced_unix_ms: 0,
            abandoned: None,
            dirty: false,
            attempt: 0,
            owner: None,
            transfer: None,
            last_transfer: None,
        })
    }

    pub(super) fn enable_mirror(&mut self, id: MirrorId, new: &NewMirror) -> Result<(), Refusal> {
        let mirror = self.new_mirror(id, new, MirrorRole::Primary)?;
        for volume in &new.volumes {
            self.check_reverting(self.require_volume(*volume)?, false)?;
        }
        self.mirrors.insert(mirror);
        Ok(())
    }

    pub(super) fn adopt_mirror(&mut self, id: MirrorId, new: &NewMirror) -> Result<(), Refusal> {
        if self.mirrors.get(id).is_some() {
            return Ok(());
        }
        let mirror = self.new_mirror(id, new, MirrorRole::Standby)?;
        if let Some(volume) = new.volumes.iter().find_map(|v| self.volumes.get(v)) {
            return Err(Refusal::exists(format!(
                "volume {} ({}) exists in the standby cluster, and is never overwritten; delete it \
                 there with its snapshots, and purge it from the trash",
                volume.name, volume.id
            )));
        }
        self.mirrors.insert(mirror);
        Ok(())
    }

    /// M14.
    pub(super) fn succeed_mirror(&mut self, id: MirrorId, new: &NewMirror) -> Result<(), Refusal> {
        let Some(mut old) = self.predecessor(id, new).cloned() else {
            return self.adopt_mirror(id, new);
        };
        self.check_none_pending(&old)?;
        self.mirrors.remove(old.id);
        let created = self.new_mirror(id, new, MirrorRole::Standby);
        let mut mirror = created.inspect_err(|_| self.mirrors.insert(old.clone()))?;
        self.end_attempt(&mut old)?;
        if let Some(mut point) = old.points.pop() {
            let by_volume: BTreeMap<_, _> = old.volumes.iter().zip(point.snapshots).collect();
            point.snapshots = new.volumes.iter().map(|volume| by_volume[volume]).collect();
            if point.created_unix_ms == old.synced_unix_ms {
                point.kind = PointKind::Inherited;
                mirror.synced_unix_ms = old.synced_unix_ms;
            }
            mirror.points.push(point);
        }
        (mirror.dirty, mirror.attempt) = (old.dirty, old.attempt);
        self.mirrors.insert(mirror);
        self.delete_points(&old.points)
    }

    /// The standby of the same volumes whose mirror the peer has dropped.
    fn predecessor(&self, id: MirrorId, new: &NewMirror) -> Option<&Mirror> {
        let old = self.mirrors.of_volume(*new.volumes.first()?)?;
        let is_dropped = old.id != id && old.role == MirrorRole::Standby && old.peer.is_none();
        let is_same = BTreeSet::from_iter(&old.volumes) == BTreeSet::from_iter(&new.volumes);
        (is_dropped && is_same).then_some(old)
    }

    pub(super) fn add_standby_volume(
        &mut self,
        id: MirrorId,
        create: &CreateVolume,
        limits: Limits,
    ) -> Result<(), Refusal> {
        let mirror = self.require_mirror(id)?;
        if !mirror.volumes.contains(&create.volume) {
            return Err(Refusal::invalid(format!(
                "volumes: {} does not belong to mirror {}",
                create.volume, mirror.name
            )));
        }
        if self.volumes.contains_key(&create.volume) {
            return Ok(());
        }
        // A new replica there would start with the former one's data.
        if let Some(disk) = self
            .topology
            .disks()
            .keys()
            .find(|d| self.garbage.contains_key(&(**d, create.volume)))
        {
            return Err(Refusal::aborted(format!(
                "disk {disk} has yet to drop a former replica of volume {}; if it is offline for good, remove it",
                create.name
            )));
        }
        self.check_name_is_free(&create.name)?;
        self.create_volume(create, &limits.into(), None)?;
        let mut volume = Volume::clone(self.require_volume(create.volume)?);
        volume.epoch = self.mirrors.retired;
        self.record_attributes(volume.id);
        self.install(volume).map(drop)
    }

    pub(super) fn configure_mirror(
        &mut self,
        id: MirrorId,
        settings: MirrorSettings,
    ) -> Result<(), Refusal> {
        let mut mirror = self.require_mirror(id)?;
        settings.check()?;
        let follows = mirror
            .peer
            .as_ref()
            .is_some_and(|p| p.role == MirrorRole::Primary);
        if mirror.role == MirrorRole::Standby && follows && settings != mirror.settings {
            return Err(Refusal::precondition(format!(
                "mirror {} is a standby; change its settings in the primary cluster",
                mirror.name
            )));
        }
        mirror.settings = settings;
        self.mirrors.insert(mirror);
        Ok(())
    }

    pub(super) fn demote_mirror(&mut self, id: MirrorId) -> Result<(), Refusal> {
        let mut mirror = self.require_mirror(id)?;
        mirror.role = match mirror.role {
            MirrorRole::Demoting | MirrorRole::Standby => return Ok(()),
            // No client has seen the volumes.
            MirrorRole::Promoting => MirrorRole::Standby,
            MirrorRole::Primary => MirrorRole::Demoting,
        };
        self.check_none_pending(&mirror)?;
        if mirror.role == MirrorRole::Demoting {
            self.check_unused(&mirror)?;
            mirror
                .volumes
                .iter()
                .for_each(|id| self.record_attributes(*id));
        }
        self.end_attempt(&mut mirror)?;
        self.mirrors.insert(mirror);
        Ok(())
    }

    fn check_unused(&self, mirror: &Mirror) -> Result<(), Refusal> {
        for id in &mirror.volumes {
            let volume = self.require_volume(*id)?;
            self.check_reverting(volume, false)?;
            self.check_not_shared(volume, "demote its mirror")?;
            if !volume.publications.is_empty() {
                return Err(Refusal::precondition(format!(
                    "volume {} is published to {}; stop its pods, or run `ashlar volume unpublish`",
                    volume.name,
                    volume.published_to()
                )));
            }
            if let Some(user) = self.users(volume).next() {
                return Err(Refusal::precondition(format!(
                    "volume {} is attached by {}; {}",
                    volume.name,
                    user.client_name,
                    detach_text(volume)
                )));
            }
        }
        Ok(())
    }

    pub(super) fn promote_mirror(&mut self, id: MirrorId, force: bool) -> Result<(), Refusal> {
        let mut mirror = self.require_mirror(id)?;
        match mirror.role {
            MirrorRole::Primary | MirrorRole::Promoting => return Ok(()),
            MirrorRole::Demoting => {}
            MirrorRole::Standby if mirror.has_handover() => {}
            MirrorRole::Standby if force && !mirror.points.is_empty() => mirror.peer = None,
            MirrorRole::Standby => return Err(mirror.cannot_promote()),
        }
        self.check_none_pending(&mirror)?;
        self.end_attempt(&mut mirror)?;
        match mirror.dirty {
            true => mirror.role = MirrorRole::Promoting,
            false => mirror.become_primary(),
        }
        (mirror.transfer, mirror.last_transfer, mirror.abandoned) = (None, None, None);
        self.mirrors.insert(mirror);
        Ok(())
    }

    pub(super) fn resync_mirror(&mut self, id: MirrorId) -> Result<(), Refusal> {
        let mut mirror = self.require_mirror(id)?;
        let problem = if mirror.role != MirrorRole::Standby {
            "is not a standby here; demote it first, in the cluster whose changes are to be discarded"
        } else if !mirror.is_split() {
            "has no split brain, so it needs no resync"
        } else if mirror
            .peer
            .as_ref()
            .is_none_or(|p| p.role != MirrorRole::Primary)
        {
            "has no primary; promote it by force in the cluster whose changes are to be kept"
        } else {
            mirror.abandoned = mirror.points.last().map(|p| p.id);
            self.mirrors.insert(mirror);
            return Ok(());
        };
        Err(Refusal::precondition(format!(
            "mirror {} {problem}",
            mirror.name
        )))
    }

    pub(super) fn disable_mirror(
        &mut self,
        id: MirrorId,
        delete_volumes: bool,
    ) -> Result<(), Refusal> {
        let mut mirror = self.require_mirror(id)?;
        let is_standby = matches!(mirror.role, MirrorRole::Standby | MirrorRole::Promoting);
        if delete_volumes && !is_standby {
            return Err(Refusal::precondition(format!(
                "mirror {} is primary here, and only the volumes of a standby are deleted with it",
                mirror.name
            )));
        }
        if !delete_volumes && is_standby && (mirror.dirty || mirror.points.is_empty()) {
            return Err(Refusal::precondition(format!(
                "the volumes of mirror {} hold an incomplete transfer; promote it by force first, \
                 or delete the volumes with it",
                mirror.name
            )));
        }
        self.check_none_pending(&mirror)?;
        self.end_attempt(&mut mirror)?;
        self.delete_points(&mirror.points)?;
        self.mirrors.remove(id);
        self.mirrors
            .followed
            .retain(|volume, _| !mirror.volumes.contains(volume));
        for volume in mirror.volumes.iter().filter(|_| delete_volumes) {
            if let Some(volume) = self.volumes.get(volume).cloned() {
                self.remove_or_hide(&volume)?;
            }
        }
        Ok(())
    }
}

impl Mirror {
    /// Uses up a handover (M7), because clients may write from now on.
    pub(super) fn become_primary(&mut self) {
        (self.role, self.dirty) = (MirrorRole::Primary, false);
        for point in &mut self.points {
            point.kind = PointKind::Periodic;
        }
    }

    /// M7.
    fn has_handover(&self) -> bool {
        let newest = self
            .points
            .last()
            .filter(|p| p.kind == PointKind::Handover && !p.damaged);
        newest.is_some_and(|newest| match &self.peer {
            Some(peer) => {
                peer.role == MirrorRole::Standby
                    && peer.points.last().is_some_and(|p| p.id == newest.id)
            }
            None => !self.dirty,
        })
    }

    fn cannot_promote(&self) -> Refusal {
        let name = &self.name;
        if self.awaits_handover() {
            return Refusal::aborted(format!(
                "mirror {name} has not received the peer's final point yet; try again"
            ));
        }
        Refusal::precondition(match self.points.last().map(|p| p.kind) {
            None => format!("mirror {name} has no complete point yet, so it cannot be promoted"),
            Some(PointKind::Final) => format!(
                "mirror {name} was handed over to the peer; promote and demote it there, or use \
                 force if the peer will not be promoted"
            ),
            Some(PointKind::Periodic | PointKind::Handover | PointKind::Inherited) => format!(
                "the peer has not handed over mirror {name}; demote it there, or use force and \
                 lose the writes since the last point"
            ),
        })
    }
}
