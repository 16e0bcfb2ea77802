//! Backup retention: the order of a schedule's backups, and the deletion of the expired ones (J15).
//!
//! Invariants:
//! - Retention never deletes the backup just created, or a newer one, whatever the clocks say.
//! - One wrong clock cannot make a backup count as older than it is.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use ashlar_proto::unstable::backup_order::Point;
use ashlar_proto::unstable::retention::{self, Rule};
use uuid::Uuid;

use crate::repository::writer;
use crate::{BackupError, Manifest, Repository, Result, gc};

/// What must stay of a schedule's backups.
pub(crate) struct Kept {
    pub rule: Rule,
    /// The backups that are being restored.
    pub in_use: BTreeSet<Uuid>,
}

impl Kept {
    pub fn newest(keep: u32) -> Self {
        Self {
            rule: Rule::count(keep),
            in_use: BTreeSet::new(),
        }
    }
}

/// Deletes the backups of `newest`'s volume by `schedule`, except the newest `keep`. Returns whether
/// any was deleted.
///
/// # Errors
/// If the store fails or stays locked.
pub async fn apply(
    repository: &Repository,
    newest: &Manifest,
    schedule: &str,
    keep: u32,
) -> Result<bool> {
    delete_expired(repository, newest, schedule, &Kept::newest(keep)).await
}

/// Like [`apply`], for any rule.
pub(crate) async fn delete_expired(
    repository: &Repository,
    newest: &Manifest,
    schedule: &str,
    kept: &Kept,
) -> Result<bool> {
    let backups = repository.backups_of(newest.origin.volume_id).await?;
    let expired = expired(&backups, newest, schedule, kept);
    for manifest in &expired {
        writer::delete(repository, &manifest.object_name()).await?;
    }
    Ok(!expired.is_empty())
}

/// Frees the space of deleted backups. If another backup holds a lock, a later run does it.
///
/// # Errors
/// If the store fails, or a corrupt backup blocks garbage collection (B4).
pub async fn reclaim_space(repository: &Repository) -> Result<()> {
    let options = gc::Options {
        grace: gc::GRACE,
        dry_run: false,
        break_locks: false,
    };
    match gc::collect(repository, options).await {
        Ok(found) => tracing::info!(
            objects = found.deleted_objects,
            bytes = found.deleted_bytes,
            "collected garbage"
        ),
        Err(error @ (BackupError::Locked { .. } | BackupError::LockLost)) => {
            tracing::info!("postponing garbage collection: {error}");
        }
        Err(error) => return Err(error),
    }
    Ok(())
}

/// The expired backups, oldest first. One that appears newer than `newest` is kept and does not
/// count: it comes from a concurrent run, which applies the same rule, or from a clock that was ahead.
fn expired<'a>(
    backups: &'a [Manifest],
    newest: &Manifest,
    schedule: &str,
    kept: &Kept,
) -> Vec<&'a Manifest> {
    let history = History::new(backups.iter().chain([newest]));
    let older: Vec<_> = backups
        .iter()
        .filter(|m| m.schedule.as_deref() == Some(schedule))
        .filter(|m| m.origin.volume_id == newest.origin.volume_id)
        .filter(|m| m.origin.cluster_id == newest.origin.cluster_id)
        .filter(|m| history.is_newer(newest, m))
        .collect();
    let newer = |m: &Manifest| 1 + older.iter().filter(|o| history.is_newer(o, m)).count();
    let mut ordered = Vec::from_iter(older.iter().map(|m| (newer(m), *m)));
    ordered.sort_by_key(|(newer, m)| (Reverse(*newer), m.origin.snapshot_unix_ms, m.backup_id));
    let point = |m: &Manifest, is_in_use| retention::Point {
        taken_unix_ms: m.origin.snapshot_unix_ms,
        is_in_use,
    };
    // The order is partial, so a backup also stays until enough others are provably newer.
    let points = ordered.iter().map(|(newer, m)| {
        point(
            m,
            *newer < kept.rule.keep as usize || kept.in_use.contains(&m.backup_id),
        )
    });
    let points = Vec::from_iter(points.chain([point(newest, false)]));
    let expired = retention::expired(&kept.rule, &points, 0).into_iter();
    expired.map(|at| ordered[at].1).collect()
}

/// For each backup, its base, the base of that, and so on, as far as they are known; and
/// its place in the order.
struct History(BTreeMap<Uuid, BTreeSet<Uuid>>, BTreeMap<Uuid, Point>);

impl History {
    fn new<'a>(backups: impl Iterator<Item = &'a Manifest>) -> Self {
        let points: BTreeMap<_, _> = backups.map(|m| (m.backup_id, m.point())).collect();
        let bases: BTreeMap<_, _> = points.values().map(|p| (p.id, p.base)).collect();
        let ancestors = |id: &Uuid| {
            let chain = std::iter::successors(bases[id], |base| *bases.get(base)?);
            // Manifests are input, and could form a cycle.
            (*id, chain.take(bases.len()).collect())
        };
        Self(bases.keys().map(ancestors).collect(), points)
    }

    /// Snapshot numbers decide, and then bases (B11). Otherwise the worker's clock and the cluster's
    /// must agree.
    fn is_newer(&self, a: &Manifest, b: &Manifest) -> bool {
        let point = |m: &Manifest| &self.1[&m.backup_id];
        if let Some(order) = point(a).by_number(point(b)).filter(|order| order.is_ne()) {
            return order.is_gt();
        }
        let descends = |a: &Manifest, b: &Manifest| self.0[&a.backup_id].contains(&b.backup_id);
        let by_clocks = (a.finished_unix_ms, a.backup_id) > (b.finished_unix_ms, b.backup_id)
            && a.origin.snapshot_unix_ms >= b.origin.snapshot_unix_ms;
        !descends(b, a) && (descends(a, b) || by_clocks)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Compression;
    use crate::repository::manifest::Origin;

    fn made(id: u128, finished_unix_ms: u64) -> Manifest {
        Manifest {
            format: 1,
            backup_id: Uuid::from_u128(id),
            origin: Origin {
                cluster_id: Uuid::nil(),
                volume_id: Uuid::nil(),
                volume_name: String::new(),
                pool: String::new(),
                replicas: 1,
                snapshot_id: Uuid::nil(),
                snapshot_name: String::new(),
                snapshot_unix_ms: 0,
                labels: BTreeMap::new(),
            },
            schedule: Some("nightly".to_owned()),
            size_bytes: 4096,
            segment_bytes: 4096,
            base: None,
            began_unix_ms: 0,
            finished_unix_ms,
            compression: Compression::None,
            read_bytes: 0,
            sent_bytes: 0,
            sent_objects: 0,
            losses: Default::default(),
            pages: Vec::new(),
        }
    }

    #[test]
    fn retention_never_deletes_the_newest_backup() {
        let ids = |found: Vec<&Manifest>| -> Vec<u128> {
            found.iter().map(|m| m.backup_id.as_u128()).collect()
        };
        let all = [made(1, 10), made(2, 20), made(3, 30)];
        assert_eq!(
            ids(expired(&all, &all[2], "nightly", &Kept::newest(2))),
            [1]
        );
        assert_eq!(
            ids(expired(&all, &all[2], "nightly", &Kept::newest(1))),
            [1, 2]
        );
        assert!(expired(&all, &all[2], "nightly", &Kept::newest(4)).is_empty());
        assert!(expired(&all, &all[2], "hourly", &Kept::newest(1)).is_empty());
        // The clock was ahead when the third was made, and was set right.
        let all = [made(1, 10), made(4, 25), made(3, 30)];
        assert_eq!(
            ids(expired(&all, &all[1], "nightly", &Kept::newest(1))),
            [1]
        );
    }

    #[test]
    fn snapshot_numbers_order_full_backups_whatever_the_clocks_say() {
        let mut all = [made(1, 900), made(2, 10), made(3, 20)];
        for (number, backup) in all.iter_mut().enumerate() {
            let label = ashlar_proto::unstable::backup_order::NUMBER_LABEL.to_owned();
            (backup.origin.labels).insert(label, format!("{}:{number}:0", Uuid::nil()));
        }
        assert_eq!(
            expired(&all, &all[2], "nightly", &Kept::newest(2)),
            [&all[0]]
        );
    }

    #[test]
    fn ages_go_by_snapshot_times_and_spare_a_backup_in_use() {
        const HOUR_MS: u64 = 3_600_000;
        // Two a day, all uploaded at the same time.
        let all = Vec::from_iter((0..10).map(|n| {
            let mut backup = made(n, 1);
            backup.origin.snapshot_unix_ms = n as u64 * 12 * HOUR_MS;
            backup
        }));
        let mut kept = Kept::newest(1);
        kept.rule.keep_for = "daily=2d".parse().expect("a rule");
        kept.in_use.insert(all[1].backup_id);
        let found = expired(&all, &all[9], "nightly", &kept).into_iter();
        let ids = Vec::from_iter(found.map(|m| m.backup_id.as_u128()));
        assert_eq!(ids, [0, 2, 3, 5, 7]);
        // The job of an older worker.
        assert!(expired(&all, &all[9], "nightly", &Kept::newest(u32::MAX)).is_empty());
    }

    #[test]
    fn a_backup_from_a_clock_that_was_behind_does_not_expire_early() {
        let wrong = || [made(1, 100), made(2, 200), made(3, 5), made(4, 400)];
        let (mut incremental, mut full) = (wrong(), wrong());
        for n in 1..4 {
            incremental[n].base = Some(incremental[n - 1].backup_id);
        }
        for (n, backup) in full.iter_mut().enumerate() {
            backup.origin.snapshot_unix_ms = n as u64;
        }
        let ids = |all: &[Manifest; 4]| -> Vec<u128> {
            let found = expired(all, &all[3], "nightly", &Kept::newest(2));
            found.iter().map(|m| m.backup_id.as_u128()).collect()
        };
        assert_eq!(ids(&incremental), [1, 2]);
        assert_eq!(ids(&full), [1]);
    }
}
