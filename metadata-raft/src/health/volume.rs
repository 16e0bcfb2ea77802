//! The health of one volume, as a pure function of the replicated state and the leader's evidence
//! (docs/internals/health.md, H1 and H2).
//!
//! Invariants:
//! - [`Status::Ok`] needs proof for every replica. What the leader merely presumes is not proof.
//! - A snapshot is stored in its volume's replicas, and has their availability.

use ashlar_platform::planted::{PlantedBug, planted};
use ashlar_proto::ids::{DiskId, ReplicaState};
use ashlar_proto::rpc::metadata as pb;

use super::status::{disk_name, offline_reason};
use crate::dashboard::view::Health;
use crate::leader::liveness::{Evidence, View};
use crate::model::{Group, Replica, Snapshot, SnapshotState, Volume};
use crate::planner::DiskView as _;

/// What a volume can do, from best to worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[non_exhaustive]
pub enum Status {
    /// Every group has all of its replicas in sync, on disks that are online and reachable.
    Ok,
    /// No fault is known, but a new leader has yet to hear of some disk. It lasts seconds.
    Unknown,
    /// It serves I/O, but lacks redundancy or has errors.
    Degraded,
    /// Its data is reachable, but writes or an open wait.
    Waiting,
    /// A group has no usable replica.
    Unavailable,
}

impl Status {
    /// The name in JSON, metrics and text. Released programs know no state beyond `waiting`.
    pub fn name(self) -> &'static str {
        pb::VolumeStatus::from(self).name()
    }
}

impl From<Status> for pb::VolumeStatus {
    fn from(status: Status) -> Self {
        match status {
            Status::Ok => Self::Ok,
            Status::Unknown => Self::Unknown,
            Status::Degraded => Self::Degraded,
            Status::Waiting => Self::Waiting,
            Status::Unavailable => Self::Unavailable,
        }
    }
}

impl From<Status> for Health {
    fn from(status: Status) -> Self {
        match status {
            Status::Ok => Self::Ok,
            Status::Unknown | Status::Degraded => Self::Degraded,
            Status::Waiting | Status::Unavailable => Self::Waiting,
        }
    }
}

/// Why a replica is not proved to be usable.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Fault {
    Offline,
    RolledBack,
    OutOfSync,
    /// No other node has reached its disk.
    Doubted,
    /// Its disk has not been reported to this leader.
    Pending,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Cause {
    None,
    Replica(DiskId, Fault),
    /// A group has only this many replicas.
    TooFew(usize),
    NoSlots,
    Unrecoverable(u64),
    Errors,
    Stalled,
    Opening,
    AbandonedLock,
    NoShareServer,
    CutOff(DiskId),
}

/// A volume's status, with its most severe cause.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct VolumeHealth {
    /// The status.
    pub status: Status,
    cause: Cause,
}

impl VolumeHealth {
    const OK: Self = Self {
        status: Status::Ok,
        cause: Cause::None,
    };

    fn lower(&mut self, status: Status, cause: Cause) {
        if status > self.status {
            *self = Self { status, cause };
        }
    }

    /// The cause as a sentence that names the faulty part; empty for [`Status::Ok`].
    pub fn reason(&self, view: &View<'_>) -> String {
        let cause = match self.cause {
            Cause::None => return String::new(),
            Cause::Replica(disk, fault) => describe(view, disk, fault),
            Cause::TooFew(1) => "a group has only 1 replica".to_owned(),
            Cause::TooFew(count) => format!("a group has only {count} replicas"),
            Cause::NoSlots => return "its disks have no free replica slot".to_owned(),
            Cause::Unrecoverable(blocks) => {
                format!("the last scrub found {blocks} unrecoverable block(s)")
            }
            Cause::Errors => "requests failed in the last 10 minutes".to_owned(),
            Cause::Stalled => return "its client completes no requests".to_owned(),
            Cause::Opening => return "its client has not finished opening it".to_owned(),
            Cause::AbandonedLock => {
                return "it is locked by an interrupted revert, restore or import".to_owned();
            }
            Cause::NoShareServer => return "its file system has no NFS server".to_owned(),
            Cause::CutOff(disk) => format!("its client cannot reach {}", disk_name(view, disk)),
        };
        match self.status {
            Status::Unavailable => format!("no usable replica: {cause}"),
            Status::Waiting => format!("too few replicas for writes: {cause}"),
            Status::Ok | Status::Unknown | Status::Degraded => cause,
        }
    }
}

pub(super) fn describe(view: &View<'_>, disk: DiskId, fault: Fault) -> String {
    let name = disk_name(view, disk);
    match fault {
        Fault::Offline => format!("{name} {}", offline_reason(view, disk)),
        Fault::RolledBack => format!("the replica on {name} is corrupt or was rolled back"),
        Fault::OutOfSync => format!("the replica on {name} is out of sync"),
        Fault::Doubted => format!("no other node has reached {name}"),
        Fault::Pending => format!("the new leader has yet to hear of {name}"),
    }
}

/// Decides the health of a volume, which may be hidden. It reads no clock and does no I/O.
pub fn volume_health(view: &View<'_>, volume: &Volume) -> VolumeHealth {
    let mut health = redundancy(view, volume);
    if lacks_slots(view, volume) {
        health.lower(Status::Waiting, Cause::NoSlots);
    }
    if view.lock_abandoned_for(volume).is_some() {
        health.lower(Status::Waiting, Cause::AbandonedLock);
    }
    if (view.liveness.consumers.unserved_share(view.now, volume.id)).is_some() {
        health.lower(Status::Waiting, Cause::NoShareServer);
    }
    if let blocks @ 1.. = view.state.scrub(volume.id).counts.unmended_blocks {
        health.lower(Status::Degraded, Cause::Unrecoverable(blocks));
    }
    for (_, trouble) in view.troubles(volume) {
        if trouble.is_open_stalled() {
            health.lower(Status::Waiting, Cause::Opening);
        }
        if trouble.is_stalled() {
            health.lower(Status::Waiting, Cause::Stalled);
        }
        if let Some(disk) = trouble.unreached().find(|disk| view.alive(*disk)) {
            health.lower(Status::Degraded, Cause::CutOff(disk));
        }
        if trouble.has_errors {
            health.lower(Status::Degraded, Cause::Errors);
        }
    }
    health
}

/// The part of [`volume_health`] that the replicas decide.
pub(crate) fn redundancy(view: &View<'_>, volume: &Volume) -> VolumeHealth {
    let mut health = VolumeHealth::OK;
    // Nothing writes to a deleted volume.
    let needed = if volume.hidden {
        1
    } else {
        volume.min_replicas
    };
    for group in &volume.groups {
        let usable = usable(view, volume, group);
        let status = match usable {
            0 => Status::Unavailable,
            _ if usable < usize::from(needed) => Status::Waiting,
            _ => Status::Degraded,
        };
        // The in-sync replicas come first: their return helps at once.
        let in_sync = group.iter().filter(|r| r.state == ReplicaState::InSync);
        let behind = group.iter().filter(|r| r.state != ReplicaState::InSync);
        for replica in in_sync.chain(behind) {
            if let Some(fault) = fault(view, volume, replica) {
                let status = match fault {
                    Fault::Pending => Status::Unknown,
                    Fault::Doubted => Status::Degraded,
                    Fault::Offline | Fault::RolledBack | Fault::OutOfSync => status,
                };
                health.lower(status, Cause::Replica(replica.disk, fault));
            }
        }
        if usable < usize::from(volume.replicas) {
            health.lower(status, Cause::TooFew(group.len()));
        }
    }
    health
}

pub(super) fn fault(view: &View<'_>, volume: &Volume, replica: &Replica) -> Option<Fault> {
    match view.evidence(replica.disk) {
        Evidence::Offline if planted(PlantedBug::OfflineReplicasCount) => None,
        Evidence::Offline => Some(Fault::Offline),
        _ if replica.state != ReplicaState::InSync => Some(Fault::OutOfSync),
        _ if view.has_lost_data(replica.disk, volume.id) => Some(Fault::RolledBack),
        Evidence::Doubted => Some(Fault::Doubted),
        Evidence::Pending => Some(Fault::Pending),
        Evidence::Confirmed => None,
    }
}

/// The replicas of a group that are not known to be unusable.
pub(super) fn usable(view: &View<'_>, volume: &Volume, group: &Group) -> usize {
    let faults = group.iter().map(|replica| fault(view, volume, replica));
    faults
        .filter(|fault| matches!(fault, None | Some(Fault::Doubted | Fault::Pending)))
        .count()
}

/// Whether too few disks of a group hold a replica of the volume or could create one. A replica
/// takes its slot when the volume is first opened.
pub(super) fn lacks_slots(view: &View<'_>, volume: &Volume) -> bool {
    let has_slot = |replica: &&Replica| {
        let taken = view.liveness.disk(replica.disk).volumes.len();
        let held = view.liveness.replica_bytes(replica.disk, volume.id);
        taken < view.replicas_max(replica.disk) as usize || held.is_some()
    };
    let is_blocked = |group: &Group| {
        group.iter().filter(has_slot).count() < usize::from(volume.min_replicas).min(group.len())
    };
    !volume.hidden && volume.groups.iter().any(is_blocked)
}

/// Whether a snapshot is committed, but cannot be read now.
pub(crate) fn is_snapshot_unavailable(view: &View<'_>, snapshot: &Snapshot) -> bool {
    let volume = view.state.volume(snapshot.volume);
    snapshot.state == SnapshotState::Ready
        && volume.is_some_and(|volume| redundancy(view, volume).status == Status::Unavailable)
}

/// A volume's health for RPC responses.
pub(crate) fn health_message(view: &View<'_>, volume: &Volume) -> pb::VolumeHealth {
    let health = volume_health(view, volume);
    let replicas = volume.all_replicas().map(|(_, replica)| replica);
    let offline = replicas.filter(|r| r.state == ReplicaState::InSync && !view.alive(r.disk));
    pb::VolumeHealth {
        status: pb::VolumeStatus::from(health.status).into(),
        reason: health.reason(view),
        replicas_offline: u32::try_from(offline.count()).unwrap_or(u32::MAX),
        unrecoverable_blocks: view.state.scrub(volume.id).counts.unmended_blocks,
    }
}
