//! Per-disk status for heartbeats, and the low-space warning.

use std::collections::BTreeSet;

use ashlar_proto::ids::{CHUNK_SIZE, DiskId, Epoch, PAGE_SIZE, VolumeId};
use ashlar_proto::rpc::metadata::{DiskStatus, RebuildPace, ReplicaLayers};

use crate::daemon::DiskReport;
use crate::engine::PullPace;

/// Usage at which the low-space warning is cleared, and at which it is raised.
const NEARLY_FULL_PERCENTS: (u64, u64) = (80, 85);

/// Warns once each time a disk becomes nearly full.
pub(super) fn warn_nearly_full(reports: &[DiskReport], nearly_full: &mut BTreeSet<DiskId>) {
    for report in reports {
        let store = &report.status.store;
        let used = store.used_bytes.saturating_mul(100);
        let reaches = |percent| {
            store.capacity_bytes > 0 && used >= store.capacity_bytes.saturating_mul(percent)
        };
        if !reaches(NEARLY_FULL_PERCENTS.0) {
            nearly_full.remove(&report.disk);
        } else if reaches(NEARLY_FULL_PERCENTS.1) && nearly_full.insert(report.disk) {
            tracing::warn!(disk = %report.disk, path = %report.path.display(), used_bytes = store.used_bytes,
                capacity_bytes = store.capacity_bytes,
                "a disk is nearly full: add disks, delete volumes or snapshots, or trim; writes fail once it is full");
        }
    }
}

/// A disk's part of a heartbeat.
pub fn disk_status(report: &DiskReport) -> DiskStatus {
    let layers = &report.status.layers;
    let progress = |(volume, _): &(VolumeId, Epoch)| {
        let found = layers.binary_search_by_key(volume, |l| l.volume);
        found.ok().map(|at| &layers[at])
    };
    let used = |replica| progress(replica).map_or(0, |p| p.pages * PAGE_SIZE as u64);
    let watermark = |replica| {
        progress(replica)
            .map(|p| p.watermark.into())
            .unwrap_or_default()
    };
    DiskStatus {
        disk_id: report.disk.to_vec(),
        used_bytes: report.status.store.used_bytes,
        capacity_bytes: report.status.store.capacity_bytes,
        incarnation: report.incarnation,
        failed: report.failure.is_some(),
        error: report.failure.clone().unwrap_or_default(),
        volumes: report
            .status
            .volumes
            .iter()
            .map(|(volume, _)| volume.to_vec())
            .collect(),
        volume_bytes: report.status.volumes.iter().map(used).collect(),
        volume_watermarks: report.status.volumes.iter().map(watermark).collect(),
        layers: report
            .status
            .layers
            .iter()
            .filter(|l| l.is_layered())
            .map(|l| ReplicaLayers {
                volume_id: l.volume.to_vec(),
                revision: l.revision,
                chunks_left: l.chunks_left,
                inherits: Some(l.inherits),
                inherited_left: l.inherited_left,
            })
            .collect(),
        reads: report.status.counters.reads,
        read_bytes: report.status.counters.read_bytes,
        writes: report.status.counters.writes,
        written_bytes: report.status.counters.write_bytes,
        bad_blocks_found: report.status.counters.bad_blocks,
        rebuilds: report.status.pulls.iter().map(rebuild_pace).collect(),
        replicas_max: report.status.store.replicas_max,
        hung: report.status.hung,
        scrub_volumes: report
            .status
            .needs_scrub
            .iter()
            .map(|v| v.to_vec())
            .collect(),
    }
}

fn rebuild_pace((volume, pace): &(VolumeId, PullPace)) -> RebuildPace {
    RebuildPace {
        volume_id: volume.to_vec(),
        running_ms: u64::try_from(pace.running.as_millis()).unwrap_or(u64::MAX),
        bytes_compared: pace.position.saturating_mul(CHUNK_SIZE),
        groups: pace.groups,
    }
}
