//! The snapshots that a backup of volumes takes for itself.
//!
//! Invariants:
//! - Snapshots of several volumes form one consistency group.
//! - The newest is kept as the next base. Its predecessor is deleted once the new backup is
//!   complete, unless a concurrent backup may read it or use it as a base.
//! - Snapshots of a deleted volume are deleted once the newest of them is backed up.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ashlar_platform::random::request_id;
use ashlar_proto::access::BACKUP_SNAPSHOT_LABEL as LABEL;
use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::unstable::unresponsive;
use uuid::Uuid;

use crate::Repository;
use crate::cluster::{Cluster, call_failure};
use crate::failure::{Failure, FailureKind as Kind, Result};

/// Age at which a snapshot without a backup counts as abandoned.
const UNFINISHED_MS: u64 = 48 * 3600 * 1000;
/// Snapshot attempts of a scheduled run. Busy clients may fail to quiesce writes in time.
const TRIES: u32 = 3;
/// Pause between attempts.
const TRY_PAUSE: Duration = Duration::from_secs(2);

pub(super) struct Taken {
    pub snapshots: Vec<pb::Snapshot>,
    /// Why volumes of a scheduled run were left out (J14).
    pub left_out: Option<Failure>,
}

/// Takes a snapshot of each volume for a backup, all at one point in time. `group_size` also counts
/// the volumes that belong to the group but were left out before.
pub(super) async fn take(
    cluster: &Cluster,
    volumes: &[Vec<u8>],
    group_size: usize,
    repository: Uuid,
    is_scheduled: bool,
) -> Result<Taken> {
    let name = || format!("backup-{}", Uuid::now_v7());
    let items = volumes.iter().map(|volume| pb::CreateSnapshotItem {
        name: format!("{}-of-{group_size}", name()),
        volume_id: volume.clone(),
        labels: [(LABEL.to_owned(), repository.to_string())].into(),
    });
    let mut request = pb::CreateSnapshotsRequest {
        request_id: request_id(),
        items: items.collect(),
        group_name: if volumes.len() > 1 {
            name()
        } else {
            String::new()
        },
        must_be_new: false,
        freeze_wait_seconds: 6,
    };
    let operation = "take the snapshots for a backup";
    let (mut tries_left, mut left_out) = (if is_scheduled { TRIES } else { 1 }, None);
    let began = std::time::Instant::now();
    loop {
        let sent = cluster.try_call(operation, request.clone(), async |mut c, q| {
            c.create_snapshots(q).await
        });
        let error = match sent.await.map(|taken| taken.snapshots) {
            Ok(snapshots) if snapshots.len() == request.items.len() => {
                return Ok(Taken {
                    snapshots,
                    left_out,
                });
            }
            Ok(_) => {
                let message = "the leader's response lacks a snapshot: report this bug";
                return Err(Failure::new(Kind::Other, message));
            }
            Err(error) => error,
        };
        let failure = Failure {
            hint: None,
            ..call_failure(operation, &error)
        };
        let status = error.into();
        if is_scheduled
            && unresponsive::is_busy(&status)
            && began.elapsed() < unresponsive::BUSY_WAIT
        {
            tokio::time::sleep(TRY_PAUSE / 4).await;
            continue;
        }
        let silent = unresponsive::of(&status);
        tries_left -= 1;
        let may_shrink = is_scheduled && left_out.is_none();
        if failure.kind == Kind::Conflict && tries_left > 0 {
            tracing::info!("{failure}; retrying");
            tokio::time::sleep(TRY_PAUSE).await;
        } else if may_shrink && (1..request.items.len()).contains(&silent.len()) {
            (request.items).retain(|item| silent.iter().all(|id| item.volume_id != id.0));
            (tries_left, left_out) = (TRIES, Some(failure));
        } else {
            return Err(failure);
        }
    }
}

/// The number of snapshots that [`take`] took together with the one of this name, itself included.
/// Older names do not record it.
pub(crate) fn group_size(snapshot_name: &str) -> Option<usize> {
    let (id, size) = snapshot_name.strip_prefix("backup-")?.split_once("-of-")?;
    Uuid::parse_str(id).ok().and(size.parse().ok())
}

/// Deletes snapshots that were taken for backups or exports.
pub(crate) async fn delete(cluster: &Cluster, snapshot_ids: Vec<Vec<u8>>) -> Result<()> {
    let request = pb::DeleteSnapshotsRequest {
        request_id: request_id(),
        snapshot_ids,
    };
    let operation = "delete a temporary snapshot";
    let deleted = cluster.call(operation, request, async |mut c, q| {
        c.delete_snapshots(q).await
    });
    deleted.await.map(drop)
}

/// Deletes the snapshots that were taken for earlier backups of a volume to the same repository.
pub(super) async fn delete_older(
    cluster: &Cluster,
    repository: &Repository,
    newest: &pb::Snapshot,
    volume: Uuid,
) -> Result<()> {
    let backups = repository.backups_of(volume).await?;
    let saved = backups.iter().map(|m| m.origin.snapshot_id).collect();
    let mut older = cluster.snapshots(Some(volume)).await?;
    older.retain(|s| s.number < newest.number && is_ours(s, repository));
    let superfluous = superfluous(older, newest, &saved);
    if superfluous.is_empty() {
        return Ok(());
    }
    delete(cluster, superfluous).await
}

/// Deletes the base snapshots of deleted volumes, which would pin their data forever. `taken` is a
/// new snapshot of any volume, and supplies the leader's clock.
pub(super) async fn delete_orphaned(
    cluster: &Cluster,
    repository: &Repository,
    taken: &pb::Snapshot,
) -> Result<()> {
    let mut all = cluster.snapshots(None).await?;
    all.retain(|s| s.volume_deleted && is_ours(s, repository));
    let mut left = BTreeMap::<Vec<u8>, Vec<pb::Snapshot>>::new();
    for snapshot in all {
        let of_volume = left.entry(snapshot.volume_id.clone()).or_default();
        of_volume.push(snapshot);
    }
    let losses = repository.losses().await?;
    for (volume, snapshots) in left {
        let volume = Uuid::from_slice(&volume).unwrap_or_default();
        let backups = repository.backups_of(volume).await?;
        let whole = backups.iter().filter(|m| m.may_be_base(&losses));
        let saved = whole.map(|m| m.origin.snapshot_id).collect();
        let Some(newest) = newest_settled(&snapshots, taken, &saved) else {
            continue;
        };
        let backup = backups
            .iter()
            .rfind(|m| m.origin.snapshot_id.as_bytes()[..] == newest.snapshot_id);
        if is_saved(newest, &saved)
            && let Some(backup) = backup
            && crate::verify::check_complete(repository, backup)
                .await
                .is_ok()
        {
            let ids = snapshots.into_iter().map(|s| s.snapshot_id);
            delete(cluster, ids.collect()).await?;
            continue;
        }
        // The snapshot may be the only copy of its data.
        let (name, volume) = (&newest.name, &newest.volume_name);
        tracing::warn!(
            "the newest snapshot of deleted volume {volume} has no backup and still uses space: run \
             `ashlar backup create --snapshot {name}` or `ashlar snapshot delete {name}`"
        );
    }
    Ok(())
}

/// The newest snapshot of a deleted volume, or `None` while a backup may still need any of them.
fn newest_settled<'a>(
    snapshots: &'a [pb::Snapshot],
    taken: &pb::Snapshot,
    saved: &BTreeSet<Uuid>,
) -> Option<&'a pb::Snapshot> {
    let mut all = snapshots.iter();
    let is_settled = all.all(|s| is_done_with(s, taken, saved));
    let newest = snapshots.iter().max_by_key(|s| s.number);
    newest.filter(|_| is_settled)
}

/// Whether a snapshot was taken for a backup to this repository.
fn is_ours(snapshot: &pb::Snapshot, repository: &Repository) -> bool {
    let label = repository.description().repository_id.to_string();
    snapshot.state() == pb::SnapshotState::Ready && snapshot.labels.get(LABEL) == Some(&label)
}

/// Ids of the older snapshots that are no longer needed. A snapshot that still awaits its backup
/// keeps its base: the newest earlier snapshot that is in the repository.
fn superfluous(
    mut older: Vec<pb::Snapshot>,
    newest: &pb::Snapshot,
    saved: &BTreeSet<Uuid>,
) -> Vec<Vec<u8>> {
    older.sort_by_key(|s| std::cmp::Reverse(s.number));
    let mut is_base_wanted = false;
    older.retain(|s| {
        let is_done = is_done_with(s, newest, saved);
        let is_base = is_base_wanted && is_saved(s, saved);
        is_base_wanted = !is_done || (is_base_wanted && !is_base);
        is_done && !is_base
    });
    older.into_iter().map(|s| s.snapshot_id).collect()
}

/// Whether the backup of an older snapshot is complete or abandoned.
fn is_done_with(older: &pb::Snapshot, newest: &pb::Snapshot, saved: &BTreeSet<Uuid>) -> bool {
    let age_ms = newest.created_unix_ms.saturating_sub(older.created_unix_ms);
    age_ms >= UNFINISHED_MS || is_saved(older, saved)
}

fn is_saved(snapshot: &pb::Snapshot, saved: &BTreeSet<Uuid>) -> bool {
    Uuid::from_slice(&snapshot.snapshot_id).is_ok_and(|id| saved.contains(&id))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_that_another_backup_reads_stays() {
        let taken = |id: u8, created_unix_ms| pb::Snapshot {
            snapshot_id: vec![id; 16],
            created_unix_ms,
            ..Default::default()
        };
        let newest = taken(9, UNFINISHED_MS + 10);
        let saved = [Uuid::from_bytes([1; 16])].into();
        assert!(is_done_with(&taken(1, UNFINISHED_MS), &newest, &saved));
        assert!(!is_done_with(&taken(2, UNFINISHED_MS), &newest, &saved));
        assert!(is_done_with(&taken(2, 10), &newest, &saved), "given up");
    }

    #[test]
    fn of_a_deleted_volume_nothing_stays_because_a_backup_was_killed() {
        let of = |id: u8, created_unix_ms| pb::Snapshot {
            snapshot_id: vec![id; 16],
            number: id.into(),
            created_unix_ms,
            ..Default::default()
        };
        // The second is not in the repository.
        let saved = BTreeSet::from([1, 3].map(|id| Uuid::from_bytes([id; 16])));
        let all = [of(1, 10), of(2, 20), of(3, 30)];
        let at = |snapshots: &[pb::Snapshot], now| {
            let newest = newest_settled(snapshots, &of(9, now), &saved);
            newest.map(|s| (s.number, is_saved(s, &saved)))
        };
        assert_eq!(at(&all, 40), None, "it may be on its way");
        assert_eq!(at(&all, UNFINISHED_MS + 40), Some((3, true)));
        let lost = at(&all[..2], UNFINISHED_MS + 40);
        assert_eq!(lost, Some((2, false)), "all that there is");
    }

    #[test]
    fn what_a_snapshot_that_waits_will_start_from_stays() {
        let taken = |id: u8| pb::Snapshot {
            snapshot_id: vec![id; 16],
            number: id.into(),
            ..Default::default()
        };
        let saved = BTreeSet::from([1, 2, 4].map(|id| Uuid::from_bytes([id; 16])));
        let deleted = |older: &[u8]| {
            let older = older.iter().copied().map(taken).collect();
            let ids = superfluous(older, &taken(9), &saved);
            ids.iter().map(|id| id[0]).collect::<Vec<_>>()
        };
        assert_eq!(deleted(&[1, 2]), [2, 1]);
        assert_eq!(deleted(&[1, 2, 3, 4]), [4, 1], "the third waits");
        assert_eq!(deleted(&[1, 2, 3, 5]), [1], "two wait");
    }
}
