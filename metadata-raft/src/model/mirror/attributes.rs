//! The labels and QoS limits that a standby volume takes from its peer (M15).

use ashlar_proto::ids::{MirrorId, VolumeId};

use super::{MirrorRole, Mirrors};
use crate::model::refusal::Refusal;
pub use crate::model::stored::mirror::Attributes;
use crate::model::{Feature, State, Volume, validate};

impl Mirrors {
    /// The last record of the peer's volume.
    pub(crate) fn followed(&self, volume: VolumeId) -> Option<&Attributes> {
        self.followed.get(&volume)
    }
}

impl State {
    /// Records that the peer has, or will get, this volume's own attributes.
    pub(super) fn record_attributes(&mut self, id: VolumeId) {
        if self.supports(Feature::MirrorSuccession)
            && let Some(volume) = self.volume(id)
        {
            let (labels, limits) = (volume.labels.clone(), self.limits(id));
            self.mirrors
                .followed
                .insert(id, Attributes { labels, limits });
        }
    }

    pub(super) fn follow_attributes(
        &mut self,
        mirror: MirrorId,
        id: VolumeId,
        peer: &Attributes,
    ) -> Result<(), Refusal> {
        let mirror = self.require_mirror(mirror)?;
        if mirror.role != MirrorRole::Standby || !mirror.volumes.contains(&id) {
            return Err(Refusal::precondition(format!(
                "volume {id} is not a standby of mirror {}",
                mirror.name
            )));
        }
        validate::labels("labels", &peer.labels)?;
        validate::limits(&peer.limits)?;
        let before = self.mirrors.followed(id).cloned().unwrap_or_default();
        let mut volume = Volume::clone(self.require_volume(id)?);
        for name in before.labels.keys().chain(peer.labels.keys()) {
            match peer.labels.get(name) {
                now if now == before.labels.get(name) => None,
                Some(value) => volume.labels.insert(name.clone(), value.clone()),
                None => volume.labels.remove(name),
            };
        }
        validate::labels("labels", &volume.labels)?;
        self.install(volume)?;
        if peer.limits != before.limits {
            self.put_limits(id, peer.limits);
        }
        self.mirrors.followed.insert(id, peer.clone());
        Ok(())
    }
}
