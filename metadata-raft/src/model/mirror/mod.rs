//! Mirrors: one cluster's record of volumes that it shares with a peer (docs/internals/mirroring.md).
//!
//! `plan` derives the next step from the record. `roles` has the operator's commands, `steps` the
//! worker's, and `guards` the restrictions on other commands.

mod attributes;
mod guards;
mod plan;
mod roles;
mod steps;

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;

use ashlar_proto::ids::{Epoch, MirrorId, VolumeId};

pub use self::attributes::Attributes;
pub(super) use self::guards::check_mirrors;
pub use self::plan::MirrorStep;
use super::command::{Answer, Response};
use super::refusal::Refusal;
pub use super::stored::mirror::{
    Mirror, MirrorChange, MirrorRole, MirrorSettings, NewMirror, Peer, PeerPoint, Point, PointKind,
    Position, Transfer, TransferStats,
};
use super::{Feature, State, validate};

/// Most volumes of a mirror.
pub const VOLUMES_MAX: usize = 64;
const MIRRORS_MAX: usize = 4096;
/// M3.
const POINTS_MAX: usize = 8;

/// All mirrors of a cluster.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Mirrors {
    by_id: BTreeMap<MirrorId, Arc<Mirror>>,
    by_name: BTreeMap<String, MirrorId>,
    by_volume: BTreeMap<VolumeId, MirrorId>,
    /// M15.
    pub(super) followed: BTreeMap<VolumeId, Attributes>,
    /// The highest epoch of a deleted volume. A standby may reuse that volume's id (M13).
    pub(super) retired: Epoch,
}

impl Mirrors {
    /// A mirror by its id.
    pub fn get(&self, id: MirrorId) -> Option<&Arc<Mirror>> {
        self.by_id.get(&id)
    }

    /// A mirror by its name.
    ///
    /// # Errors
    /// If it does not exist.
    pub fn named(&self, name: &str) -> Result<&Arc<Mirror>, Refusal> {
        let found = self.by_name.get(name).and_then(|id| self.get(*id));
        found.ok_or_else(|| {
            let shown: String = name.chars().take(validate::NAME_BYTES_MAX).collect();
            no_such_mirror(format_args!("{shown:?}"))
        })
    }

    /// The mirror that a volume belongs to.
    pub fn of_volume(&self, volume: VolumeId) -> Option<&Arc<Mirror>> {
        self.get(*self.by_volume.get(&volume)?)
    }

    /// Whether a volume is mirrored and closed to clients (M1).
    pub fn is_standby(&self, volume: VolumeId) -> bool {
        self.of_volume(volume)
            .is_some_and(|m| m.role != MirrorRole::Primary)
    }

    /// All, by name.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Mirror>> {
        self.after("")
    }

    /// Those whose names sort after `name`.
    pub fn after(&self, name: &str) -> impl Iterator<Item = &Arc<Mirror>> {
        let names = self.by_name.range::<str, _>((Excluded(name), Unbounded));
        names.filter_map(|(_, id)| self.get(*id))
    }

    pub(super) fn insert(&mut self, mirror: Mirror) {
        self.remove(mirror.id);
        self.by_name.insert(mirror.name.clone(), mirror.id);
        self.by_volume
            .extend(mirror.volumes.iter().map(|v| (*v, mirror.id)));
        self.by_id.insert(mirror.id, Arc::new(mirror));
    }

    fn remove(&mut self, id: MirrorId) {
        if let Some(mirror) = self.by_id.remove(&id) {
            self.by_name.remove(&mirror.name);
            for volume in &mirror.volumes {
                self.by_volume.remove(volume);
            }
        }
    }
}

fn no_such_mirror(name: impl std::fmt::Display) -> Refusal {
    Refusal::not_found(format!(
        "mirror {name} does not exist; see `ashlar mirror status`"
    ))
}

impl State {
    /// The mirrors.
    pub fn mirrors(&self) -> &Mirrors {
        &self.mirrors
    }

    /// A copy of a mirror.
    ///
    /// # Errors
    /// If it does not exist.
    pub fn require_mirror(&self, id: MirrorId) -> Result<Mirror, Refusal> {
        let found = self.mirrors.get(id).ok_or_else(|| no_such_mirror(id))?;
        Ok(Mirror::clone(found))
    }

    /// M13. Below the feature level there is no record for it.
    pub(super) fn retire_epoch(&mut self, epoch: Epoch) {
        if self.supports(Feature::Mirrors) {
            self.mirrors.retired = self.mirrors.retired.max(epoch);
        }
    }

    pub(super) fn change_mirror(&mut self, id: MirrorId, change: &MirrorChange) -> Response {
        match change {
            MirrorChange::Enable(new) => self.enable_mirror(id, new),
            MirrorChange::Adopt(new) => self.adopt_mirror(id, new),
            MirrorChange::AddVolume(create, limits) => self.add_standby_volume(id, create, *limits),
            MirrorChange::Configure(settings) => self.configure_mirror(id, *settings),
            MirrorChange::Succeed(new) => self.succeed_mirror(id, new),
            MirrorChange::Follow(volume, peer) => self.follow_attributes(id, *volume, peer),
            MirrorChange::Rewind { attempt } => self.rewind_transfer(id, *attempt),
            MirrorChange::Demote => self.demote_mirror(id),
            MirrorChange::Promote { force } => self.promote_mirror(id, *force),
            MirrorChange::Resync => self.resync_mirror(id),
            MirrorChange::Disable { delete_volumes } => self.disable_mirror(id, *delete_volumes),
            MirrorChange::Observe(peer) => self.observe_peer(id, peer.as_ref()),
            MirrorChange::Begin {
                owner,
                attempt,
                point,
                now_unix_ms,
            } => self.begin_attempt(id, *owner, *attempt, point.as_ref(), *now_unix_ms),
            MirrorChange::Checkpoint {
                owner,
                position,
                bytes,
            } => self.checkpoint(id, *owner, *position, *bytes),
        }?;
        Ok(Answer::Done)
    }
}
