//! The feature level of each command and rule (docs/internals/metadata.md, "Feature levels").
//!
//! Invariant: a released level never changes, because members of two releases apply one log.

use ashlar_proto::unstable::upgrade::FINISH_UPGRADE;
use ashlar_proto::unstable::{lock, retention};
use ashlar_proto::{backup_request, class_schedule, floor, scrub};

use super::{Refusal, State};

/// First feature level with splits and with moves of single groups.
pub const SPLIT_LEVEL: u32 = Feature::Splits.level();

/// Behavior that a cluster uses only once all its processes support it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Feature {
    /// Disk generations, and cordons of removed disks.
    DiskHistory,
    /// Eviction of clients that can reattach (R11).
    Eviction,
    /// A reverting client blocks neither another revert nor a deletion.
    InterruptibleReverts,
    MaintenanceBesideReaders,
    Migration,
    /// Creation that fails if the name is taken.
    NewNames,
    QueuedRuns,
    Floors,
    RebuiltReplicas,
    BackupRequests,
    ClassSchedules,
    /// Time zones, and steps such as `0/6`.
    CronExtensions,
    Mirrors,
    ScrubCheckpoints,
    Splits,
    Trash,
    BackupVerification,
    Departures,
    /// The record of a client that closed a volume for a restart.
    Handover,
    MirrorSuccession,
    NodeReplacement,
    /// A rebuild outlasts the start and the promotion of another.
    RebuildsAcrossEpochs,
    RestoreInPlace,
    /// Maintenance of every volume without a writer, and eviction of any primary.
    UnrestrictedMaintenance,
    Weights,
    /// Actions in an envelope, and whole volume records.
    Extensions,
    /// New replicas of a clone link to its parent (C8).
    FamilyMoves,
    PoolSettings,
    /// A scrub before the replica count is lowered.
    VerifiedRemoval,
    Events,
    LockOwners,
    /// The disks of one device are one failure domain.
    Devices,
    /// Retention by age, and changes of a volume's class schedules.
    Retention,
}

impl Feature {
    pub const fn level(self) -> u32 {
        match self {
            Self::DiskHistory
            | Self::Eviction
            | Self::InterruptibleReverts
            | Self::MaintenanceBesideReaders
            | Self::Migration
            | Self::NewNames
            | Self::QueuedRuns => 2,
            Self::RebuiltReplicas => 3,
            Self::CronExtensions | Self::Mirrors | Self::Splits | Self::Trash => 4,
            Self::BackupVerification
            | Self::Departures
            | Self::Handover
            | Self::MirrorSuccession
            | Self::NodeReplacement
            | Self::RebuildsAcrossEpochs
            | Self::RestoreInPlace
            | Self::UnrestrictedMaintenance
            | Self::Weights => 5,
            Self::Extensions => 6,
            Self::FamilyMoves | Self::PoolSettings | Self::VerifiedRemoval => 7,
            Self::Events => 8,
            Self::Devices => 9,
            // The protocol crate publishes these.
            Self::LockOwners => lock::LEVEL,
            Self::Retention => retention::LEVEL,
            Self::Floors => floor::LEVEL,
            Self::BackupRequests => backup_request::LEVEL,
            Self::ClassSchedules => class_schedule::LEVEL,
            Self::ScrubCheckpoints => scrub::CHECKPOINT_LEVEL,
        }
    }
}

impl State {
    pub(crate) fn supports(&self, feature: Feature) -> bool {
        self.level().0 >= feature.level()
    }

    /// Refuses a request, named by `subject`, that needs a feature which the cluster lacks.
    pub(crate) fn require(&self, feature: Feature, subject: &str) -> Result<(), Refusal> {
        if self.supports(feature) {
            return Ok(());
        }
        Err(Refusal::precondition(format!(
            "{subject} needs feature level {}, but the cluster is at level {}; {FINISH_UPGRADE}",
            feature.level(),
            self.level().0
        )))
    }
}
