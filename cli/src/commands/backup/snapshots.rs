//! Snapshots that `backup create --volume` takes.
//!
//! Invariants:
//! - Those of several volumes are of one point in time.
//! - One stays as the base of the next backup. The one before it is deleted only when the new backup is complete, and not while another
//!   `create` may be reading it, or is going to start from it.
//! - Those of a volume that was deleted since go, too, if the newest of them is in the repository: no backup will start from them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ashlar_cli::backup::Repository;
use ashlar_platform::random::request_id;
use ashlar_proto::rpc::metadata as pb;
use uuid::Uuid;

use super::failed;
use crate::client::Metadata;
use crate::error::{CliError, Kind, Result};

/// Label of a snapshot that was taken for a backup; the value is the repository's id.
const LABEL: &str = "ashlar.io/backup-repository";
/// Such a snapshot without a backup is left to the `create` that took it for so long.
const UNFINISHED_MS: u64 = 48 * 3600 * 1000;
/// How often a schedule tries to take a snapshot where clients are too busy to hold their writes in time: nobody is there to try again.
const TRIES: u32 = 3;
/// Pause between these.
const TRY_PAUSE: Duration = Duration::from_secs(2);

/// Takes a snapshot of each volume (name or id) for a backup, all at one point in time.
pub async fn take(
    metadata: &mut Metadata,
    volumes: &[String],
    repository: Uuid,
    is_scheduled: bool,
) -> Result<Vec<pb::Snapshot>> {
    let name = || format!("backup-{}", Uuid::now_v7());
    let mut items = Vec::with_capacity(volumes.len());
    for volume in volumes {
        items.push(pb::CreateSnapshotItem {
            name: name(),
            volume_id: metadata.volume(volume).await?.volume_id,
            labels: [(LABEL.to_owned(), repository.to_string())].into(),
        });
    }
    let request = pb::CreateSnapshotsRequest {
        request_id: request_id(),
        items,
        group_name: if volumes.len() > 1 {
            name()
        } else {
            String::new()
        },
        must_be_new: false,
    };
    let doing = format!("take a snapshot of {}", volumes.join(", "));
    let mut tries_left = if is_scheduled { TRIES } else { 1 };
    loop {
        let taken = metadata
            .call(&doing, request.clone(), async |mut c, q| {
                c.create_snapshots(q).await
            })
            .await;
        tries_left -= 1;
        match taken {
            Ok(taken) if taken.snapshots.len() == volumes.len() => return Ok(taken.snapshots),
            Ok(_) => {
                return Err(CliError::error(
                    "metadata's answer lacks a snapshot: report this bug",
                ));
            }
            Err(error) if error.kind == Kind::Conflict && tries_left > 0 => {
                tracing::info!("{error}; it is tried again");
                tokio::time::sleep(TRY_PAUSE).await;
            }
            Err(error) => {
                return Err(CliError {
                    hint: None,
                    ..error
                });
            }
        }
    }
}

/// Deletes snapshots that were taken for backups.
pub async fn delete(metadata: &mut Metadata, snapshot_ids: Vec<Vec<u8>>) -> Result<()> {
    let request = pb::DeleteSnapshotsRequest {
        request_id: request_id(),
        snapshot_ids,
    };
    let doing = "delete the snapshot of a backup";
    let deleted = metadata.call(doing, request, async |mut c, q| c.delete_snapshots(q).await);
    deleted.await.map(drop)
}

/// Deletes the snapshots that were taken for earlier backups of a volume to the same repository.
pub async fn delete_older(
    metadata: &mut Metadata,
    repository: &Repository,
    newest: &pb::Snapshot,
    volume: Uuid,
) -> Result<()> {
    let backups = repository.backups_of(volume).await.map_err(failed)?;
    let saved = backups.iter().map(|m| m.origin.snapshot_id).collect();
    let mut older = of_volume(metadata, &newest.volume_id).await?;
    older.retain(|s| s.number < newest.number && is_ours(s, repository));
    let superfluous = superfluous(older, newest, &saved);
    if superfluous.is_empty() {
        return Ok(());
    }
    delete(metadata, superfluous).await
}

/// Deletes what was kept as the base of the next backup of volumes that are deleted by now: it alone would keep their data on the disks.
/// `taken`: a snapshot of any volume, just now.
pub async fn delete_of_deleted(
    metadata: &mut Metadata,
    repository: &Repository,
    taken: &pb::Snapshot,
) -> Result<()> {
    let mut all = metadata
        .snapshots(pb::ListSnapshotsRequest::default())
        .await?;
    all.retain(|s| s.volume_deleted && is_ours(s, repository));
    let mut left = BTreeMap::<Vec<u8>, Vec<pb::Snapshot>>::new();
    for snapshot in all {
        let of_volume = left.entry(snapshot.volume_id.clone()).or_default();
        of_volume.push(snapshot);
    }
    let losses = repository.losses().await.map_err(failed)?;
    for (volume, snapshots) in left {
        let volume = Uuid::from_slice(&volume).unwrap_or_default();
        let backups = repository.backups_of(volume).await.map_err(failed)?;
        let whole = backups.iter().filter(|m| m.may_be_base(&losses));
        let saved = whole.map(|m| m.origin.snapshot_id).collect();
        let Some(newest) = newest_settled(&snapshots, taken, &saved) else {
            continue;
        };
        if is_saved(newest, &saved) {
            let ids = snapshots.into_iter().map(|s| s.snapshot_id);
            delete(metadata, ids.collect()).await?;
            continue;
        }
        // It may be all that there is of what it shows.
        let (name, volume) = (&newest.name, &newest.volume_name);
        tracing::warn!(
            "volume {volume} was deleted, and its newest snapshot never backed up: its data stay on the disks until you do that \
             (`ashlar backup create --snapshot {name}`), or delete it (`ashlar snapshot delete {name}`)"
        );
    }
    Ok(())
}

/// The newest snapshot of a deleted volume; `None`: one may be on its way into the repository, and needs the others. Those of a `create` that was
/// killed never come there.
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

/// Ids of the older snapshots that nobody needs any more. One that waits to be backed up, as those of several volumes do for hours, will
/// start from the newest one before it that is in the repository: without that everything would be read.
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

/// Whether nobody reads a snapshot any more that was taken for an earlier backup: that is in the repository, or was given up.
fn is_done_with(older: &pb::Snapshot, newest: &pb::Snapshot, saved: &BTreeSet<Uuid>) -> bool {
    let age_ms = newest.created_unix_ms.saturating_sub(older.created_unix_ms);
    age_ms >= UNFINISHED_MS || is_saved(older, saved)
}

fn is_saved(snapshot: &pb::Snapshot, saved: &BTreeSet<Uuid>) -> bool {
    Uuid::from_slice(&snapshot.snapshot_id).is_ok_and(|id| saved.contains(&id))
}

/// The snapshots of a volume, whoever took them.
pub async fn of_volume(metadata: &mut Metadata, volume_id: &[u8]) -> Result<Vec<pb::Snapshot>> {
    let request = pb::ListSnapshotsRequest {
        volume_id: volume_id.to_vec(),
        ..pb::ListSnapshotsRequest::default()
    };
    metadata.snapshots(request).await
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
