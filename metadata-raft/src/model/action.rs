//! The commands that can grow (docs/internals/metadata.md, "Extensions"). Every new command is a
//! variant of [`Action`], and every new option a field of one.
//!
//! Invariants:
//! - An action is logged as the oldest released `Operation` that holds all of it. Any other is
//!   logged as JSON, with its feature level.
//! - A new field is omitted while it has its default (`skip_serializing_if`), because members
//!   refuse unknown fields. Names are never changed.

use ashlar_proto::ids::{ClientId, Epoch, PoolId, SnapshotId, VolumeId};
use ashlar_proto::limits::Limits;
use ashlar_proto::placement::Placement;
use ashlar_proto::unstable::retention::KeepFor;
use serde::{Deserialize, Serialize};

use super::events::Observation;
use super::lock::AcquireLock;
use super::{
    Answer, CloneVolume, CreateVolume, Feature, ModifyVolume, Operation, Parent, Response,
    Schedule, Settings, State, UpdateSchedule, ZoneSpread,
};

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) enum Action {
    Create {
        content: Content,
        settings: Settings,
        /// Otherwise an equal volume of that name is returned.
        must_be_new: bool,
    },
    Modify(ModifyVolume, Changes),
    Detach {
        volume: VolumeId,
        client: ClientId,
        /// Only if the client is still evicted under the grant of this epoch (R11).
        evicted_grant: Option<Epoch>,
    },
    /// Only at this epoch, because a later move may have linked another replica (C7).
    CutParent {
        volume: VolumeId,
        parent: Parent,
        epoch: Epoch,
    },
    /// Removes replaced replicas while this primary has flushed and holds its writes (C8).
    EndMoves {
        volume: VolumeId,
        held: Option<(ClientId, Epoch)>,
    },
    SpreadZones {
        pool: String,
        spread: ZoneSpread,
    },
    /// Migrates a volume's whole family at once, so that no member is flattened (C8).
    MigrateFamily {
        volume: VolumeId,
        to: PoolId,
        now_unix_ms: u64,
    },
    RecordEvents(Vec<Observation>),
    AcquireLock(AcquireLock),
    /// Deletes a new volume under this lock, or under one without an owner (O5).
    DiscardLocked {
        volume: VolumeId,
        lock_epoch: Option<u64>,
    },
    /// Changes nothing, but stops a member of 0.4.0 (U5).
    MarkLevel,
    CreateSchedule(Box<Schedule>, KeepFor),
    UpdateSchedule(UpdateSchedule, KeepFor),
}

/// What a new volume starts with.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Content {
    Empty(CreateVolume),
    /// It opens only for a restore, until that ends.
    Restore(CreateVolume),
    Clone(CloneVolume),
}

/// The changes that `ModifyVolume` has no field for. `None` keeps a setting.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Changes {
    pub placement: Option<Placement>,
    pub weight: Option<u32>,
    /// The label of a class schedule (J10). An empty value removes it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backup_schedule: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub snapshot_schedule: Option<String>,
}

impl Action {
    /// Its feature level, unless it has a released form. The patterns name every field, so that a
    /// new one gets its level here.
    pub(super) fn level(&self) -> u32 {
        let extensions = Feature::Extensions.level();
        match self {
            Self::Create {
                content: _,
                settings,
                must_be_new: _,
            } => settings.level().max(extensions),
            Self::Modify(
                _,
                Changes {
                    placement: _,
                    weight: _,
                    backup_schedule: None,
                    snapshot_schedule: None,
                },
            )
            | Self::Detach {
                volume: _,
                client: _,
                evicted_grant: _,
            } => extensions,
            Self::Modify(..) | Self::CreateSchedule(_, _) | Self::UpdateSchedule(_, _) => {
                Feature::Retention.level()
            }
            Self::CutParent {
                volume: _,
                parent: _,
                epoch: _,
            }
            | Self::MigrateFamily {
                volume: _,
                to: _,
                now_unix_ms: _,
            }
            | Self::EndMoves { volume: _, held: _ } => Feature::FamilyMoves.level(),
            Self::SpreadZones { pool: _, spread: _ } => Feature::PoolSettings.level(),
            Self::RecordEvents(_) => Feature::Events.level(),
            Self::AcquireLock(AcquireLock {
                volume: _,
                owner: _,
                owner_name: _,
                target: _,
                claim: _,
            })
            | Self::DiscardLocked {
                volume: _,
                lock_epoch: _,
            }
            | Self::MarkLevel => Feature::LockOwners.level(),
        }
    }

    /// Its `Operation::kind`, unless it has a released form.
    pub(super) fn kind(&self) -> u8 {
        match self {
            Self::Create { .. } => 200,
            Self::Modify(..) => 201,
            Self::Detach { .. } => 202,
            Self::CutParent { .. } => 203,
            Self::EndMoves { .. } => 204,
            Self::SpreadZones { .. } => 205,
            Self::MigrateFamily { .. } => 206,
            Self::RecordEvents(_) => 207,
            Self::AcquireLock(_) => 208,
            Self::DiscardLocked { .. } => 209,
            Self::MarkLevel => 210,
            Self::CreateSchedule(..) => 211,
            Self::UpdateSchedule(..) => 212,
        }
    }

    pub(super) fn apply(&self, state: &mut State) -> Response {
        match self {
            Self::Create {
                content,
                settings,
                must_be_new,
            } => {
                if *must_be_new {
                    state.check_name_is_free(match content {
                        Content::Empty(new) | Content::Restore(new) => &new.name,
                        Content::Clone(clone) => &clone.name,
                    })?;
                }
                match content {
                    Content::Empty(new) => state.create_volume(new, settings, None),
                    Content::Restore(new) => {
                        state.create_volume(new, settings, Some(SnapshotId::NIL))
                    }
                    Content::Clone(clone) => state.clone_volume(clone, settings),
                }
            }
            Self::Modify(modify, changes) => state.modify_volume(modify, changes),
            Self::Detach {
                volume,
                client,
                evicted_grant,
            } => state.detach_client(*volume, *client, *evicted_grant),
            Self::CutParent {
                volume,
                parent,
                epoch,
            } => match state.volume(*volume) {
                Some(clone) if clone.epoch == *epoch => state.cut_parent(*volume, *parent),
                _ => Ok(Answer::Done),
            },
            Self::EndMoves { volume, held } => state.end_held_moves(*volume, *held),
            Self::SpreadZones { pool, spread } => state.set_zone_spread(pool, *spread),
            Self::MigrateFamily {
                volume,
                to,
                now_unix_ms,
            } => state.migrate_family(*volume, *to, *now_unix_ms),
            Self::RecordEvents(all) => {
                all.iter().for_each(|seen| state.events.record(seen));
                Ok(Answer::Done)
            }
            Self::AcquireLock(request) => state.acquire_lock(request),
            Self::DiscardLocked { volume, lock_epoch } => {
                state.discard_locked(*volume, *lock_epoch)
            }
            Self::MarkLevel => Ok(Answer::Done),
            Self::CreateSchedule(schedule, keep_for) => state.create_schedule(schedule, *keep_for),
            Self::UpdateSchedule(update, keep_for) => {
                state.update_schedule(update, Some(*keep_for))
            }
        }
    }

    /// The released command that comes closest. It may lack a part of the action.
    fn closest(self) -> Option<Operation> {
        Some(match self {
            Self::Create {
                content,
                settings,
                must_be_new,
                ..
            } => match (content, settings.limits) {
                (Content::Restore(new), limits) => Operation::CreateToRestore(new, limits),
                (Content::Empty(new), limits) if must_be_new => Operation::CreateNew(new, limits),
                (Content::Empty(new), limits) if limits.is_none() => Operation::CreateVolume(new),
                (Content::Empty(new), limits) => Operation::CreateLimited(new, limits),
                (Content::Clone(new), limits) if must_be_new => Operation::CloneNew(new, limits),
                (Content::Clone(new), limits) if limits.is_none() => Operation::CloneVolume(new),
                (Content::Clone(new), limits) => Operation::CloneLimited(new, limits),
            },
            Self::Modify(modify, changes) => match (changes.placement, changes.weight) {
                (placement, Some(weight)) => Operation::ModifyWeighted(modify, placement, weight),
                (Some(placement), None) => Operation::ModifyPlaced(modify, placement),
                (None, None) => Operation::ModifyVolume(modify),
            },
            Self::Detach { volume, client, .. } => Operation::DetachClient { volume, client },
            Self::CutParent { .. }
            | Self::EndMoves { .. }
            | Self::SpreadZones { .. }
            | Self::MigrateFamily { .. }
            | Self::RecordEvents(_)
            | Self::AcquireLock(_)
            | Self::DiscardLocked { .. }
            | Self::CreateSchedule(..)
            | Self::UpdateSchedule(..)
            | Self::MarkLevel => {
                return None;
            }
        })
    }

    /// The oldest released command that holds all of the action, if any.
    pub(super) fn released(&self) -> Option<Operation> {
        let closest = self.clone().closest()?;
        (Self::of(&closest).as_ref() == Some(self)).then_some(closest)
    }

    /// The action that has replaced a released command, if any.
    pub(super) fn of(operation: &Operation) -> Option<Self> {
        let create = |content, limits: Limits, must_be_new| Self::Create {
            content,
            settings: limits.into(),
            must_be_new,
        };
        let modify = |modify, placement, weight| {
            Self::Modify(
                modify,
                Changes {
                    placement,
                    weight,
                    ..Changes::default()
                },
            )
        };
        let none = Limits::default();
        Some(match operation.clone() {
            Operation::CreateVolume(new) => create(Content::Empty(new), none, false),
            Operation::CreateLimited(new, limits) => create(Content::Empty(new), limits, false),
            Operation::CreateNew(new, limits) => create(Content::Empty(new), limits, true),
            Operation::CreateToRestore(new, limits) => create(Content::Restore(new), limits, false),
            Operation::CloneVolume(new) => create(Content::Clone(new), none, false),
            Operation::CloneLimited(new, limits) => create(Content::Clone(new), limits, false),
            Operation::CloneNew(new, limits) => create(Content::Clone(new), limits, true),
            Operation::ModifyVolume(base) => modify(base, None, None),
            Operation::ModifyPlaced(base, placement) => modify(base, Some(placement), None),
            Operation::ModifyWeighted(base, placement, weight) => {
                modify(base, placement, Some(weight))
            }
            Operation::DetachClient { volume, client } => Self::Detach {
                volume,
                client,
                evicted_grant: None,
            },
            _ => return None,
        })
    }
}
