//! The limit on the space that a volume's snapshots retain (docs/internals/snapshots.md, S13).

use ashlar_platform::input::size;
use ashlar_proto::access::BACKUP_SNAPSHOT_LABEL;
use ashlar_proto::labels::UNDO;
use ashlar_proto::unstable::settings::SNAPSHOT_SPACE_LIMIT;
use ashlar_proto::unstable::unresponsive;
use tonic::Status;

use crate::leader::liveness::View;
use crate::model::{ReserveSnapshots, Volume};
use crate::planner::DiskView as _;

/// Refuses new snapshots that could retain more than their volumes' limits. Those for backups and
/// undo snapshots are exempt.
pub(super) fn check(view: &View<'_>, reserve: &ReserveSnapshots) -> Result<(), Status> {
    if view.state.existing_snapshots(reserve).is_some() {
        return Ok(());
    }
    let snapshots = reserve.snapshots.iter();
    let kept = snapshots.filter(|s| !s.labels.contains_key(BACKUP_SNAPSHOT_LABEL));
    let kept = kept.filter(|s| !s.labels.contains_key(UNDO));
    let mut volumes = kept.filter_map(|snapshot| view.state.volume(snapshot.volume));
    volumes.try_for_each(|volume| check_volume(view, volume))
}

fn check_volume(view: &View<'_>, volume: &Volume) -> Result<(), Status> {
    let Some(limit) = SNAPSHOT_SPACE_LIMIT.of(&volume.labels) else {
        return Ok(());
    };
    let (name, limit) = (&volume.name, limit.bytes_of(volume.size_bytes));
    if view.awaits_reports() {
        return Err(Status::unavailable(
            "the new leader has yet to hear how much space the volume uses; try again",
        ));
    }
    let of_group = |disk| view.replica_bytes(disk, volume.id) / volume.groups_on(disk);
    let groups = volume.groups.iter();
    let largest = groups.filter_map(|group| group.iter().map(|r| of_group(r.disk)).max());
    let used: u64 = largest.sum();
    if used <= limit {
        return Ok(());
    }
    let refusal = Status::resource_exhausted(format!(
        "volume {name} and its snapshots use {} per replica, which a new snapshot would retain, \
         but the limit is {}; delete snapshots, or raise the label {}",
        size::format(used),
        size::format(limit),
        SNAPSHOT_SPACE_LIMIT.label
    ));
    Err(unresponsive::put(refusal, &[volume.id]))
}
