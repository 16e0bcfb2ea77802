//! Properties derived from a volume's metadata, shared by several commands.

use ashlar_proto::ids::SnapshotId;
use ashlar_proto::rpc::metadata as pb;

/// Replica counts of a volume, summed over its groups.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct Redundancy {
    /// Replicas that are in sync.
    pub in_sync: usize,
    /// Replicas in any state.
    pub total: usize,
}

/// Counts a volume's replicas.
pub fn redundancy(volume: &pb::Volume) -> Redundancy {
    Redundancy {
        in_sync: volume.groups.iter().map(in_sync_count).sum(),
        total: volume.groups.iter().map(|g| g.replicas.len()).sum(),
    }
}

/// Whether some group has too few in-sync replicas to accept writes.
pub fn writes_blocked(volume: &pb::Volume) -> bool {
    let required = volume.min_replicas.max(1) as usize;
    volume.groups.iter().any(|g| in_sync_count(g) < required)
}

/// The leader's verdict. An older leader gives none, and then the recorded replica states decide.
pub(crate) fn status(volume: &pb::Volume) -> pb::VolumeStatus {
    let Redundancy { in_sync, total } = redundancy(volume);
    match &volume.health {
        Some(health) => health.status(),
        None if writes_blocked(volume) => pb::VolumeStatus::Waiting,
        None if in_sync < total => pb::VolumeStatus::Degraded,
        None => pb::VolumeStatus::Ok,
    }
}

/// The replicas that are recorded as in sync, on disks that are offline or unreachable.
pub(crate) fn replicas_offline(volume: &pb::Volume) -> usize {
    let health = volume.health.as_ref();
    health.map_or(0, |health| health.replicas_offline as usize)
}

fn in_sync_count(group: &pb::Group) -> usize {
    group
        .replicas
        .iter()
        .filter(|r| r.state() == pb::ReplicaState::InSync)
        .count()
}

/// The primary client. A storage daemon's maintenance attachment does not count.
pub fn primary(volume: &pb::Volume) -> Option<&pb::Attachment> {
    let holder = volume.holder.as_ref();
    holder.filter(|h| h.mode() != pb::AttachMode::Care)
}

/// Whether the volume is the target of an unfinished backup restore.
pub fn is_restoring(volume: &pb::Volume) -> bool {
    let reverting = volume.reverting.as_ref();
    let to = reverting.and_then(|r| SnapshotId::from_slice(&r.snapshot_id));
    to == Some(SnapshotId::NIL)
}

/// The name of an attachment mode in JSON.
pub fn mode_name(mode: pb::AttachMode) -> &'static str {
    match mode {
        pb::AttachMode::Shared => "shared",
        pb::AttachMode::ReadOnly => "read-only",
        pb::AttachMode::Care => "care",
        pb::AttachMode::Exclusive | pb::AttachMode::Unspecified => "exclusive",
    }
}

/// The name of a replica state in JSON and tables.
pub fn state_name(state: pb::ReplicaState) -> &'static str {
    match state {
        pb::ReplicaState::InSync => "in-sync",
        pb::ReplicaState::Rebuilding => "rebuilding",
        pb::ReplicaState::Stale => "stale",
    }
}
