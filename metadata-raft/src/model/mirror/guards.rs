//! What mirrors forbid to other commands (M1, M6), and their invariants.

use ashlar_proto::ids::{ClientId, SnapshotId, VolumeId};

use super::{Mirror, MirrorRole, Mirrors, POINTS_MAX};
use crate::model::State;
use crate::model::refusal::Refusal;
use crate::model::snapshot::SnapshotState;
use crate::model::volume::Volume;

impl State {
    /// The mirror that has a snapshot in one of its points.
    pub fn mirror_of_snapshot(&self, id: SnapshotId) -> Option<&Mirror> {
        let mirror = self.mirrors.of_volume(self.snapshots.get(id)?.volume)?;
        mirror
            .points
            .iter()
            .any(|p| p.snapshots.contains(&id))
            .then_some(&**mirror)
    }

    pub(in crate::model) fn is_mirror_owner(&self, volume: VolumeId, client: ClientId) -> bool {
        self.mirrors
            .of_volume(volume)
            .is_some_and(|m| m.owner == Some(client))
    }

    pub(in crate::model) fn check_not_standby(&self, volume: &Volume) -> Result<(), Refusal> {
        match self.mirrors.of_volume(volume.id) {
            Some(mirror) if mirror.role != MirrorRole::Primary => {
                Err(Refusal::precondition(format!(
                    "volume {0} is a standby of mirror {1}; use `ashlar mirror promote {1}`, or clone \
                 it with `ashlar mirror drill {1}`",
                    volume.name, mirror.name
                )))
            }
            _ => Ok(()),
        }
    }

    pub(in crate::model) fn check_not_mirrored(&self, volume: &Volume) -> Result<(), Refusal> {
        self.mirrors.of_volume(volume.id).map_or(Ok(()), |mirror| {
            Err(Refusal::precondition(format!(
                "volume {} is mirrored; first run `ashlar mirror disable {}` in the primary, and \
                 then in the standby",
                volume.name, mirror.name
            )))
        })
    }

    pub(in crate::model) fn check_no_points(
        &self,
        snapshots: &[SnapshotId],
    ) -> Result<(), Refusal> {
        let mut owned = snapshots
            .iter()
            .filter_map(|id| Some((id, self.mirror_of_snapshot(*id)?)));
        owned.next().map_or(Ok(()), |(id, mirror)| {
            Err(Refusal::precondition(format!(
                "snapshot {id} belongs to mirror {}, which deletes it when it is no longer needed; \
                 it can only be read or cloned",
                mirror.name
            )))
        })
    }
}

/// Checks the mirrors against the volumes and snapshots.
pub(in crate::model) fn check_mirrors(state: &State) -> Result<(), String> {
    let mut rebuilt = Mirrors {
        retired: state.mirrors.retired,
        followed: state.mirrors.followed.clone(),
        ..Mirrors::default()
    };
    let mut members = 0;
    for mirror in state.mirrors.by_id.values() {
        check_mirror(state, mirror).map_err(|what| format!("mirror {}: {what}", mirror.name))?;
        rebuilt.insert(Mirror::clone(mirror));
        members += mirror.volumes.len();
    }
    let is_unique =
        rebuilt.by_name.len() == rebuilt.by_id.len() && rebuilt.by_volume.len() == members;
    match is_unique && rebuilt == state.mirrors {
        true => Ok(()),
        false => Err("mirrors share a name or a volume".to_owned()),
    }
}

fn check_mirror(state: &State, mirror: &Mirror) -> Result<(), &'static str> {
    let require = |holds: bool, what| if holds { Ok(()) } else { Err(what) };
    require(
        mirror.settings.check().is_ok() && mirror.points.len() <= POINTS_MAX,
        "beyond its limits",
    )?;
    let is_written = mirror.transfer.is_some() || mirror.owner.is_some();
    require(mirror.dirty || !is_written, "written, but not dirty")?;
    let is_consistent = match mirror.role {
        MirrorRole::Primary | MirrorRole::Demoting => !mirror.dirty,
        MirrorRole::Standby => mirror.owner.is_none() || mirror.transfer.is_some(),
        MirrorRole::Promoting => {
            mirror.dirty && mirror.transfer.is_none() && !mirror.points.is_empty()
        }
    };
    require(is_consistent, "its transfer does not fit its role")?;
    for point in &mirror.points {
        let ready = point
            .snapshots
            .iter()
            .filter_map(|id| state.snapshots.get(*id));
        let ready = ready.filter(|s| s.state == SnapshotState::Ready);
        require(
            ready.map(|s| &s.volume).eq(&mirror.volumes),
            "a point lacks a snapshot",
        )?;
    }
    for id in &mirror.volumes {
        let Some(volume) = state.volumes.get(id) else {
            require(mirror.role == MirrorRole::Standby, "a volume is missing")?;
            continue;
        };
        require(!volume.hidden, "a volume is deleted")?;
        let is_closed = volume.publications.is_empty()
            && state.sharing(*id).is_none()
            && state
                .users(volume)
                .all(|user| Some(user.client) == mirror.owner);
        require(
            is_closed || mirror.role == MirrorRole::Primary,
            "a standby volume is in use",
        )?;
    }
    Ok(())
}
