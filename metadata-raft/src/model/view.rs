//! The state as the messages of `metadata.proto`, for the service and for the simulator.

use ashlar_proto::floor::Floor;
use ashlar_proto::ids::{DiskId, NodeId, ReplicaState};
use ashlar_proto::rpc::metadata as pb;

use super::apply::force_promote::Promotion;
use super::attachment::{Sharer, Sharing};
use super::cluster::{Disk, FailureDomain, FlattenPolicy, Pool, PoolSpec, ZONE_LABEL};
use super::mirror::MirrorRole;
use super::snapshot::{Snapshot, SnapshotState};
use super::volume::{AttachMode, Attachment, Format, FormatState, Parent, Replica, Source, Volume};
use super::{Feature, State, ZoneSpread};

/// A volume.
pub fn volume(state: &State, volume: &Volume) -> pb::Volume {
    let holder = volume.holder.as_ref().map(|holder| pb::Attachment {
        mode: match state.sharing(volume.id) {
            Some(_) => pb::AttachMode::Shared,
            None => attach_mode(holder.mode),
        }
        .into(),
        ..attachment(holder)
    });
    // For readers, also for those of older releases, the volume is as it was closed: nobody holds it who may write.
    let is_read = volume.is_read_in_care();
    // The volume may be one that an answer was remembered with.
    let absent = state.absent(volume.id);
    let absent = absent.filter(|a| a.epoch < volume.epoch && volume.is_left_to_care());
    let (holder, carer) = match is_read || absent.is_some() {
        true => (absent.map(attachment), holder),
        false => (holder, None),
    };
    pb::Volume {
        volume_id: volume.id.to_vec(),
        name: volume.name.clone(),
        size_bytes: volume.size_bytes,
        pool: state
            .pool(volume.pool)
            .map(|p| p.name.clone())
            .unwrap_or_default(),
        replicas: u32::from(volume.replicas),
        min_replicas: u32::from(volume.min_replicas),
        groups: volume
            .groups
            .iter()
            .map(|g| pb::Group {
                replicas: g.iter().map(replica).collect(),
            })
            .collect(),
        epoch: volume.epoch.0,
        holder,
        carer,
        holder_absent: absent.is_some(),
        clean: volume.clean || is_read,
        opened_once: volume.opened_once,
        snapshot_number: volume.snapshot.0,
        snapshot_pending: volume.is_snapshot_pending(),
        layers: Some((&volume.layers).into()),
        revision: volume.revision,
        publications: volume
            .publications
            .iter()
            .map(|(node, mode)| pb::Publication {
                node_name: node.clone(),
                mode: attach_mode(*mode).into(),
            })
            .collect(),
        format: volume.format.as_ref().map(format),
        readers: volume.readers.iter().map(attachment).collect(),
        created_unix_ms: volume.created_unix_ms,
        labels: volume.labels.clone().into_iter().collect(),
        parent: volume.parent.map(|p| parent(state, p)),
        flatten: volume.parent.map(|_| pb::FlattenProgress {
            wanted: state.is_to_flatten(volume),
            ..pb::FlattenProgress::default()
        }),
        reverting: volume.reverting.map(|id| {
            let snapshot = state.snapshots().get(id);
            pb::Reverting {
                snapshot_id: id.to_vec(),
                snapshot_name: snapshot.map(|s| s.name.clone()).unwrap_or_default(),
            }
        }),
        source_snapshot_id: match volume.source {
            Some(Source::Snapshot(id)) => id.to_vec(),
            _ => Vec::new(),
        },
        source_volume_id: match volume.source {
            Some(Source::Volume(id)) => id.to_vec(),
            _ => Vec::new(),
        },
        scrub_number: state.running_scrub(volume.id),
        scrub_checkpoint: state.scrub_checkpoint(volume.id).map(Into::into),
        limits: Some(state.limits(volume.id))
            .filter(|l| !l.is_none())
            .map(Into::into),
        promotions: state.promotions(volume.id).iter().map(promotion).collect(),
        migration: state.migration(volume.id).and_then(|m| {
            let pool = state.pool(m.to)?;
            let left = state.strays(volume, pool).len();
            Some(pb::VolumeMigration {
                pool: pool.name.clone(),
                begun_unix_ms: m.begun_unix_ms,
                disks_left: u32::try_from(left).unwrap_or(u32::MAX),
                waits_for: String::new(),
            })
        }),
        used_bytes: None,
        idle_since_unix_ms: state.idle_since(volume.id).unwrap_or(0),
        sharing: state.sharing(volume.id).map(sharing),
        floor: (state.supports(Feature::Floors)).then(|| {
            state
                .floors()
                .of(volume.id)
                .unwrap_or(&Floor::default())
                .into()
        }),
        link_floor: state.floors().of_link(volume.id).map(Into::into),
        rebuilt_disk_ids: state
            .records
            .of(volume.id)
            .rebuilt
            .iter()
            .map(|d| d.to_vec())
            .collect(),
        mirror: state
            .mirrors()
            .of_volume(volume.id)
            .map(|mirror| pb::VolumeMirror {
                name: mirror.name.clone(),
                role: mirror_role(mirror.role).into(),
            }),
        // Only the leader has the evidence.
        health: None,
    }
}

pub(crate) fn mirror_role(role: MirrorRole) -> pb::MirrorRole {
    match role {
        MirrorRole::Primary => pb::MirrorRole::Primary,
        MirrorRole::Demoting => pb::MirrorRole::Demoting,
        MirrorRole::Standby => pb::MirrorRole::Standby,
        MirrorRole::Promoting => pb::MirrorRole::Promoting,
    }
}

fn sharing(sharing: &Sharing) -> pb::Sharing {
    let sharer = |s: &Sharer| pb::Sharer {
        client_id: s.client.to_vec(),
        node_id: s.node.to_vec(),
        client_name: s.client_name.clone(),
        client_key: s.key.0.to_vec(),
        address: s.address.clone(),
        since: s.since,
    };
    pb::Sharing {
        sharers: sharing.sharers.iter().map(sharer).collect(),
        next_holder_id: sharing.next.map_or(Vec::new(), |next| next.to_vec()),
    }
}

fn promotion(promotion: &Promotion) -> pb::Promotion {
    pb::Promotion {
        group: promotion.group.0,
        disk_id: promotion.disk.to_vec(),
        epoch: promotion.epoch.0,
        at_unix_ms: promotion.at_unix_ms,
        by: promotion.by.clone(),
        was: replica_state(promotion.was).into(),
        never_complete: promotion.never_complete,
        lost_disk_ids: promotion.lost.iter().map(|d| d.to_vec()).collect(),
    }
}

fn parent(state: &State, parent: Parent) -> pb::VolumeParent {
    let volume = state.volume(parent.volume);
    let snapshot = state.snapshots().numbered(parent.volume, parent.number);
    pb::VolumeParent {
        volume_id: parent.volume.to_vec(),
        volume_name: volume.map(|v| v.name.clone()).unwrap_or_default(),
        volume_deleted: volume.is_none_or(|v| v.hidden),
        snapshot_number: parent.number.0,
        snapshot_name: snapshot.map(|s| s.name.clone()).unwrap_or_default(),
        snapshot_deleted: snapshot.is_none_or(|s| !s.is_shown()),
    }
}

/// A snapshot, without what is told by heartbeats.
pub fn snapshot(state: &State, snapshot: &Snapshot) -> pb::Snapshot {
    let volume = state.volume(snapshot.volume);
    let group = snapshot.group.as_ref();
    let clones = state
        .clones_of(snapshot.volume, Some(snapshot.number))
        .count();
    pb::Snapshot {
        snapshot_id: snapshot.id.to_vec(),
        name: snapshot.name.clone(),
        volume_id: snapshot.volume.to_vec(),
        volume_name: volume.map(|v| v.name.clone()).unwrap_or_default(),
        number: snapshot.number.0,
        size_bytes: snapshot.size_bytes,
        created_unix_ms: snapshot.created_unix_ms,
        labels: snapshot.labels.clone().into_iter().collect(),
        state: match snapshot.state {
            SnapshotState::Pending => pb::SnapshotState::Pending,
            SnapshotState::Ready => pb::SnapshotState::Ready,
            SnapshotState::Deleting { .. } | SnapshotState::Hidden => pb::SnapshotState::Deleting,
        }
        .into(),
        group_id: group.map(|g| g.id.to_vec()).unwrap_or_default(),
        group_name: group.map(|g| g.name.clone()).unwrap_or_default(),
        replicas_left: 0,
        chunks_left: 0,
        unavailable: false,
        volume_deleted: volume.is_none_or(|v| v.hidden),
        clones: u32::try_from(clones).unwrap_or(u32::MAX),
    }
}

fn replica(replica: &Replica) -> pb::Replica {
    pb::Replica {
        disk_id: replica.disk.to_vec(),
        state: replica_state(replica.state).into(),
        incarnation: replica.incarnation.0,
        rebuild_epoch: replica.rebuild_epoch.0,
        inherits: replica.inherits,
    }
}

/// A replica's state.
pub fn replica_state(state: ReplicaState) -> pb::ReplicaState {
    match state {
        ReplicaState::Stale => pb::ReplicaState::Stale,
        ReplicaState::Rebuilding => pb::ReplicaState::Rebuilding,
        ReplicaState::InSync => pb::ReplicaState::InSync,
    }
}

fn attachment(attachment: &Attachment) -> pb::Attachment {
    pb::Attachment {
        client_id: attachment.client.to_vec(),
        node_id: attachment.node.to_vec(),
        client_name: attachment.client_name.clone(),
        mode: attach_mode(attachment.mode).into(),
        epoch: attachment.epoch.0,
        lasting: attachment.mode == AttachMode::Lasting,
    }
}

fn attach_mode(mode: AttachMode) -> pb::AttachMode {
    match mode {
        AttachMode::Exclusive | AttachMode::Lasting => pb::AttachMode::Exclusive,
        AttachMode::ReadOnly => pb::AttachMode::ReadOnly,
        AttachMode::Care => pb::AttachMode::Care,
        AttachMode::Shared => pb::AttachMode::Shared,
    }
}

pub(crate) fn format(format: &Format) -> pb::VolumeFormat {
    pb::VolumeFormat {
        state: match format.state {
            FormatState::Formatting => pb::FormatState::Formatting,
            FormatState::Formatted => pb::FormatState::Formatted,
        }
        .into(),
        fs_type: format.fs_type.clone(),
    }
}

/// The zone of a node; empty where it has none.
pub fn zone(state: &State, node: NodeId) -> String {
    let labels = state.node(node).map(|n| &n.labels);
    let zone = labels.and_then(|l| l.get(ZONE_LABEL));
    zone.cloned().unwrap_or_default()
}

/// Where the disks of a volume are reached; `alive` is the leader's belief.
pub fn endpoints(
    state: &State,
    volume: &Volume,
    alive: impl Fn(DiskId) -> bool,
) -> Vec<pb::DiskEndpoint> {
    volume
        .disks()
        .into_iter()
        .filter_map(|id| {
            let disk = state.disk(id)?;
            Some(pb::DiskEndpoint {
                disk_id: id.to_vec(),
                node_id: disk.node.to_vec(),
                data_address: disk.data_address.clone(),
                incarnation: disk.incarnation.0,
                alive: alive(id),
                zone: zone(state, disk.node),
            })
        })
        .collect()
}

/// A pool's specification.
pub fn pool_spec(spec: &PoolSpec, policy: FlattenPolicy) -> pb::PoolSpec {
    pb::PoolSpec {
        selector: spec.selector.clone().into_iter().collect(),
        replicas: u32::from(spec.replicas),
        failure_domain: match spec.failure_domain {
            FailureDomain::Node => pb::FailureDomain::Node,
            FailureDomain::Zone => pb::FailureDomain::Zone,
            FailureDomain::Disk => pb::FailureDomain::Disk,
        }
        .into(),
        overprovision_percent: spec.overprovision_percent,
        spread_zones: None,
        flatten: match policy {
            FlattenPolicy::Never => pb::FlattenPolicy::Never,
            FlattenPolicy::Orphaned => pb::FlattenPolicy::Orphaned,
            FlattenPolicy::Always => pb::FlattenPolicy::Always,
        }
        .into(),
    }
}

/// A pool; `space` gives a disk's capacity and the bytes in use there, as heartbeats tell.
pub fn pool(state: &State, pool: &Pool, space: impl Fn(&Disk) -> (u64, u64)) -> pb::Pool {
    let usage = state.pool_use(pool.id);
    let mut message = pb::Pool {
        pool_id: pool.id.to_vec(),
        name: pool.name.clone(),
        spec: Some(pb::PoolSpec {
            spread_zones: match state.zone_spread(pool.id) {
                ZoneSpread::Undecided => None,
                spread => Some(spread == ZoneSpread::On),
            },
            ..pool_spec(&pool.spec, state.flatten_policy(pool.id))
        }),
        disk_count: 0,
        capacity_bytes: 0,
        used_bytes: 0,
        provisioned_bytes: usage.provisioned_bytes,
        volume_count: usage.volumes,
        trash_retention_seconds: state.trash_retention(pool.id),
        // Only the leader knows the space that volumes use.
        trash_volume_count: 0,
        trash_bytes: 0,
    };
    for disk in state.disks() {
        if state
            .node(disk.node)
            .is_some_and(|node| pool.spec.selects(disk, node))
        {
            message.disk_count += 1;
            let (capacity, used) = space(disk);
            message.capacity_bytes += capacity;
            message.used_bytes += used;
        }
    }
    message
}
