//! Concurrent writers, clock jumps and lost responses.

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::FutureExt as _;

use super::store::{Objects, Quirk};
use super::*;
use crate::Progress;
use crate::error::BackupError;
use crate::gc::{self, Options};
use crate::repository::codec::Kind;
use crate::repository::id::ContentId;
use crate::repository::lock::{Lock, Purpose};
use crate::repository::manifest::{PAGE_SEGMENTS, content_name};
use crate::verify::{delete_damaged, verify};

const NOW: Options = Options {
    grace: Duration::ZERO,
    dry_run: false,
    break_locks: false,
};

async fn collecting(repo: &Repository) -> Lock {
    let what = "collection of garbage";
    let lock = Lock::take(&repo.storage, &repo.codec, Purpose::Gc, what, false);
    lock.await.unwrap()
}

/// Puts segments and pages that no backup needs.
async fn litter(objects: &Objects, count: u32) {
    for n in 0..count {
        let id = ContentId::new(*blake3::hash(&n.to_le_bytes()).as_bytes());
        let kind = [Kind::Segment, Kind::Page][n as usize % 2];
        objects.put(&content_name(kind, id), vec![0]).await;
    }
}

#[tokio::test]
async fn a_base_that_was_deleted_since_it_was_chosen_is_not_relied_on() {
    let bytes = noise(1, 4 * SEGMENT as usize);
    let objects = Objects::new();
    let repo = repository(&objects.storage(), None).await.unwrap();
    let base = full(&repo, &bytes).await.unwrap();
    writer::delete(&repo, &base.object_name()).await.unwrap();
    gc::collect(&repo, NOW).await.unwrap();
    // Nothing changed, so all would be taken over, unseen.
    let plan = plan(bytes.len(), Some(base), difference(&bytes, &bytes));
    let result = writer::backup(&repo, &Image::new(bytes), plan, &Silent).await;
    assert!(
        matches!(result, Err(BackupError::Mismatch(_))),
        "{result:?}"
    );
    assert!(repo.backups().await.unwrap().0.is_empty());
}

#[tokio::test]
async fn a_backup_waits_for_a_collection_of_garbage() {
    let bytes = noise(2, SEGMENT as usize);
    let objects = Objects::new();
    let repo = repository(&objects.storage(), None).await.unwrap();
    let collection = collecting(&repo).await;
    let (made, released) = tokio::join!(full(&repo, &bytes), collection.release());
    released.unwrap();
    assert!(restored(&repo, &made.unwrap()).await.unwrap() == bytes);
}

#[tokio::test]
async fn a_collection_of_garbage_that_was_taken_for_dead_notices() {
    let objects = Objects::new();
    let repo = repository(&objects.storage(), None).await.unwrap();
    let collection = collecting(&repo).await;
    collection.check().await.unwrap();
    let later = objects.odd(Quirk::OldLocks);
    let later = Repository::open(later, None).await.unwrap();
    full(&later, &noise(3, SEGMENT as usize)).await.unwrap();
    let lost = collection.check().await;
    assert!(matches!(lost, Err(BackupError::LockLost)), "{lost:?}");
}

#[tokio::test]
async fn a_collection_of_garbage_whose_lock_was_taken_away_stops_soon() {
    let objects = Objects::new();
    repository(&objects.storage(), None).await.unwrap();
    litter(&objects, 20_000).await;
    let robbed = objects.odd(Quirk::StolenLocks);
    let robbed = Repository::open(robbed, None).await.unwrap();
    let stopped = gc::collect(&robbed, NOW).await;
    assert!(matches!(stopped, Err(BackupError::LockLost)), "{stopped:?}");
    assert!(objects.names().await.len() > 10_000);
}

#[tokio::test]
async fn a_collection_of_garbage_that_failed_deletes_nothing_after_its_end() {
    let objects = Objects::new();
    repository(&objects.storage(), None).await.unwrap();
    litter(&objects, 5000).await;
    let slow = objects.odd(Quirk::SlowDeletions);
    let slow = Repository::open(slow, None).await.unwrap();
    let failed = gc::collect(&slow, NOW).await;
    assert!(
        matches!(failed, Err(BackupError::Storage { .. })),
        "{failed:?}"
    );
    let left = objects.names().await;
    for _ in 0..2000 {
        tokio::task::yield_now().await;
    }
    assert_eq!(objects.names().await.len(), left.len());
}

#[tokio::test]
async fn garbage_is_deleted_with_few_requests() {
    let objects = Objects::new();
    repository(&objects.storage(), None).await.unwrap();
    litter(&objects, 5000).await;
    let (storage, left) = objects.dying(i64::MAX);
    let repo = Repository::open(storage, None).await.unwrap();
    let collected = gc::collect(&repo, NOW).await.unwrap();
    assert_eq!(collected.deleted_objects, 5000);
    // Two are for the lock, and two confirm that there is no manifest.
    assert_eq!(i64::MAX - left.load(Ordering::SeqCst), 2 + 2 + 5);
    assert_eq!(objects.names().await, ["ashlar-repository"]);
}

#[tokio::test]
async fn a_collection_ends_before_backups_have_waited_for_too_long() {
    let objects = Objects::new();
    let repo = repository(&objects.storage(), None).await.unwrap();
    litter(&objects, 10).await;
    let first = gc::collect_within(&repo, NOW, Duration::ZERO).await;
    let first = first.unwrap();
    assert!(first.ended_early && first.deleted_objects == 0, "{first:?}");
    let rest = gc::collect(&repo, NOW).await.unwrap();
    assert!(!rest.ended_early && rest.deleted_objects == 10, "{rest:?}");
}

#[tokio::test]
async fn of_two_who_make_a_repository_one_does_not_make_a_backup_that_nobody_can_read() {
    let bytes = noise(12, SEGMENT as usize);
    let objects = Objects::new();
    let secret = secret();
    let first = repository(&objects.storage(), Some(&secret)).await.unwrap();
    let careless = objects.odd(Quirk::Overwrites);
    let second = Repository::create(careless, Some(&secret), SEGMENT).await;
    let second = second.unwrap();
    let lost = full(&first, &bytes).await;
    assert!(matches!(lost, Err(BackupError::Mismatch(_))), "{lost:?}");
    let made = full(&second, &bytes).await.unwrap();
    let (listed, damaged) = second.backups().await.unwrap();
    assert!(listed == [made] && damaged.is_empty(), "{damaged:?}");
}

#[tokio::test]
async fn an_object_that_was_healed_since_it_was_found_damaged_is_not_deleted() {
    let bytes = noise(5, 2 * SEGMENT as usize);
    let objects = Objects::new();
    let repo = repository(&objects.storage(), None).await.unwrap();
    let manifest = full(&repo, &bytes).await.unwrap();
    let names = objects.names().await;
    let name = names.iter().find(|n| n.starts_with("data/")).unwrap();
    let good = objects.get(name).await;
    objects.put(name, good[..80].to_vec()).await;
    let report = verify(&repo, None, true, &Silent).await.unwrap();
    assert_eq!(report.problems.len(), 1, "{report:?}");
    objects.put(name, good).await;
    assert_eq!(delete_damaged(&repo, &report).await.unwrap(), 0);
    assert!(restored(&repo, &manifest).await.unwrap() == bytes);
}

#[tokio::test]
async fn nothing_is_taken_over_from_a_backup_that_may_lack_something() {
    let bytes = noise(9, 3 * SEGMENT as usize);
    let objects = Objects::new();
    let repo = repository(&objects.storage(), None).await.unwrap();
    let first = full(&repo, &bytes).await.unwrap();
    let names = objects.names().await;
    let name = names.iter().find(|n| n.starts_with("data/")).unwrap();
    objects.put(name, vec![0; 80]).await;
    let look = async || verify(&repo, None, true, &Silent).await.unwrap();
    assert_eq!(delete_damaged(&repo, &look().await).await.unwrap(), 1);
    let losses = repo.losses().await.unwrap();
    assert!(losses.len() == 1 && !first.may_be_base(&losses));
    // What is still lost is no news.
    assert_eq!(delete_damaged(&repo, &look().await).await.unwrap(), 0);
    assert_eq!(repo.losses().await.unwrap(), losses);

    // Nothing changed, so the loss would be taken over, unseen.
    let same = plan(bytes.len(), Some(first), difference(&bytes, &bytes));
    let refused = writer::backup(&repo, &Image::new(bytes.clone()), same, &Silent).await;
    assert!(
        matches!(refused, Err(BackupError::Mismatch(_))),
        "{refused:?}"
    );
    let second = full(&repo, &bytes).await.unwrap();
    assert!(second.may_be_base(&losses));
    assert!(look().await.problems.is_empty(), "both are whole");

    // It is lost once more after it was stored again.
    objects.delete(name).await;
    assert_eq!(delete_damaged(&repo, &look().await).await.unwrap(), 0);
    assert!(!second.may_be_base(&repo.losses().await.unwrap()));
}

#[tokio::test]
async fn manifests_and_pages_are_read_several_at_a_time_and_kept_in_order() {
    let objects = Objects::new();
    let repo = repository(&objects.storage(), None).await.unwrap();
    // Three pages with something in each.
    let page_bytes = PAGE_SEGMENTS as usize * SEGMENT as usize;
    let mut bytes = vec![0; 3 * page_bytes];
    for (n, page) in (1..).zip(bytes.chunks_mut(page_bytes)) {
        page[0] = n;
    }
    let plan = plan(bytes.len(), None, difference(&[], &bytes));
    let made = writer::backup(&repo, &Image::new(bytes), plan, &Silent).await;
    assert_eq!(made.unwrap().sent_objects, 6);
    let (storage, reads) = objects.watched();
    let watched = Repository::open(storage, None).await.unwrap();
    gc::collect(&watched, NOW).await.unwrap();
    assert_eq!(reads.most(), 3);

    for seed in 11..15 {
        full(&repo, &noise(seed, SEGMENT as usize)).await.unwrap();
    }
    let mut names = objects.names().await;
    names.retain(|n| n.ends_with(".manifest"));
    let bad = [&names[1], &names[3]];
    for name in bad {
        objects.put(name, vec![0; 80]).await;
    }
    let (listed, damaged) = watched.backups().await.unwrap();
    assert_eq!((listed.len(), reads.most()), (3, 5));
    let damaged = damaged.iter().map(|e| match e {
        BackupError::Damaged { name, .. } => name,
        other => panic!("{other}"),
    });
    assert_eq!(damaged.collect::<Vec<_>>(), bad);
}

#[tokio::test]
async fn a_backup_is_listed_if_and_only_if_it_did_not_fail() {
    for (quirk, listed) in [(Quirk::None, 1), (Quirk::LostAnswer, 0)] {
        let objects = Objects::new();
        repository(&objects.storage(), None).await.unwrap();
        let odd = Repository::open(objects.odd(quirk), None).await.unwrap();
        let result = full(&odd, &noise(6, SEGMENT as usize)).await;
        assert_eq!(result.is_ok(), listed == 1, "{quirk:?}: {result:?}");
        assert_eq!(odd.backups().await.unwrap().0.len(), listed);
    }
}

#[tokio::test]
async fn a_backup_that_is_deleted_while_it_is_verified_is_not_a_bad_one() {
    /// Deletes these when their content is about to be read.
    struct Deletion(Objects, Vec<String>);
    impl Progress for Deletion {
        fn begin(&self, _: u64) {
            for name in &self.1 {
                self.0.delete(name).now_or_never().unwrap();
            }
        }
        fn step(&self, _: u64, _: u64) {}
    }
    let objects = Objects::new();
    let repo = repository(&objects.storage(), None).await.unwrap();
    let stays = full(&repo, &noise(7, 2 * SEGMENT as usize)).await.unwrap();
    let others = objects.names().await;
    full(&repo, &noise(8, 2 * SEGMENT as usize)).await.unwrap();
    let mut garbage = objects.names().await;
    garbage.retain(|n| !others.contains(n));
    let deletion = Deletion(objects.clone(), garbage);
    let report = verify(&repo, None, true, &deletion).await.unwrap();
    assert!(report.problems.is_empty(), "{report:?}");
    assert!(report.bad_backups.is_empty(), "{report:?}");
    restored(&repo, &stays).await.unwrap();
}

#[tokio::test]
async fn what_may_be_of_two_states_is_not_listed() {
    let bytes = noise(10, SEGMENT as usize);
    let objects = Objects::new();
    let repo = repository(&objects.storage(), None).await.unwrap();
    let all = plan(bytes.len(), None, Reading::All);
    let refuse = async || Err(BackupError::Mismatch("it changed".into()));
    let result = writer::backup_if(&repo, &Image::new(bytes), all, &Silent, refuse).await;
    assert!(
        matches!(result, Err(BackupError::Mismatch(_))),
        "{result:?}"
    );
    assert!(repo.backups().await.unwrap().0.is_empty());
}

#[tokio::test]
async fn a_period_of_empty_listings_loses_no_backup() {
    let bytes = noise(1, 4 * SEGMENT as usize);
    for format in [1, 2] {
        let (objects, repo) = of_format(format).await;
        let kept = full(&repo, &bytes).await.unwrap();
        litter(&objects, 2).await;
        let periods = (0..8).flat_map(|first| (1..8).map(move |n| ((1 << n) - 1) << first));
        let is_refused = async |mask: u64| {
            let copy = objects.fork();
            let odd = Repository::open(copy.odd(Quirk::EmptyListings(mask)), None).await;
            let collected = gc::collect(&odd.unwrap(), NOW).await;
            let after = Repository::open(copy.storage(), None).await.unwrap();
            let found = restored(&after, &kept).await;
            assert!(found.is_ok_and(|found| found == bytes), "{format} {mask:b}");
            collected.is_err()
        };
        let refusals = futures::future::join_all(periods.map(is_refused)).await;
        assert!(refusals.contains(&true) && refusals.contains(&false));

        // A client may cache the empty directory.
        let cached = Repository::open(objects.odd(Quirk::HidesManifests), None).await;
        let refused = gc::collect(&cached.unwrap(), NOW).await;
        assert!(refused.unwrap_err().to_string().contains("incompletely"));
    }
}

#[tokio::test]
async fn an_empty_listing_does_not_hide_a_running_backup_from_a_collection() {
    let (objects, repo) = of_format(2).await;
    let lock = Lock::take(&repo.storage, &repo.codec, Purpose::Backup, "backup", false);
    let _lock = lock.await.unwrap();
    let odd = Repository::open(objects.odd(Quirk::EmptyListings(1)), None).await;
    let refused = gc::collect(&odd.unwrap(), NOW).await;
    assert!(
        matches!(refused, Err(BackupError::Locked { .. })),
        "{refused:?}"
    );
}

#[tokio::test]
async fn a_stale_file_handle_does_not_fail_a_restore() {
    let bytes = noise(1, 4 * SEGMENT as usize);
    let (objects, repo) = of_format(2).await;
    let backup = full(&repo, &bytes).await.unwrap();
    let stale = Repository::open(objects.odd(Quirk::StalePacks), None).await;
    assert!(restored(&stale.unwrap(), &backup).await.unwrap() == bytes);
}

#[tokio::test]
async fn an_empty_manifest_blocks_no_restore_and_is_collected_after_the_grace_period() {
    let bytes = noise(1, 4 * SEGMENT as usize);
    let (objects, repo) = of_format(2).await;
    let kept = full(&repo, &bytes).await.unwrap();
    let lost = full(&repo, &noise(2, bytes.len())).await.unwrap();
    objects.put(&lost.object_name(), Vec::new()).await;
    let latest = crate::restore::latest(&repo, &kept.origin.volume_name).await;
    assert_eq!(latest.unwrap().backup_id, kept.backup_id);
    let report = verify(&repo, None, false, &Silent).await.unwrap();
    assert_eq!(report.bad_backups, [lost.backup_id.to_string()]);

    // The only backup of another volume may be the latest of that name.
    let namesake = crate::repository::manifest::object_name(uuid::Uuid::max(), lost.backup_id);
    objects.put(&namesake, Vec::new()).await;
    let latest = crate::restore::latest(&repo, &kept.origin.volume_name).await;
    assert!(latest.is_err());

    let young = crate::retention::reclaim_space(&repo).await;
    assert!(matches!(young, Err(BackupError::GarbageUnknown { .. })));
    gc::collect(&repo, NOW).await.unwrap();
    assert!(!objects.names().await.contains(&lost.object_name()));
    assert!(restored(&repo, &kept).await.unwrap() == bytes);
}

#[tokio::test]
async fn a_full_store_can_be_freed() {
    let bytes = noise(1, 4 * SEGMENT as usize);
    for format in [1, 2] {
        let (objects, repo) = of_format(format).await;
        let kept = full(&repo, &bytes).await.unwrap();
        let old = full(&repo, &noise(2, bytes.len())).await.unwrap();
        let filled = Repository::open(objects.odd(Quirk::Full), None).await;
        let filled = filled.unwrap();
        assert!(full(&filled, &bytes).await.unwrap_err().is_full());

        let target = BackupError::Volume {
            doing: "write".into(),
            source: rustix::io::Errno::NOSPC.into(),
        };
        assert!(!target.is_full());

        // Its empty lock still keeps backups out.
        let lock = Lock::take(&filled.storage, &repo.codec, Purpose::Gc, "gc", false);
        let lock = lock.await.unwrap();
        let other = Lock::take(&repo.storage, &repo.codec, Purpose::Backup, "b", false).await;
        assert!(matches!(other, Err(BackupError::Locked { .. })));
        lock.release().await.unwrap();

        let name = old.object_name();
        crate::repository::writer::delete(&filled, &name)
            .await
            .unwrap();
        let collected = gc::collect(&filled, NOW).await.unwrap();
        assert!(collected.deleted_bytes >= bytes.len() as u64);
        assert!(restored(&repo, &kept).await.unwrap() == bytes);
    }
}

#[tokio::test]
async fn a_lock_and_garbage_dated_years_ahead_are_not_young() {
    use crate::repository::storage::{Absent, Storage};
    let root = tempfile::tempdir().unwrap();
    let url = format!("file://{}", root.path().display());
    let repo = repository(&Storage::open(&url, Absent::Create).unwrap(), None).await;
    let repo = repo.unwrap();
    let garbage = format!("data/ab/{}", "ab".repeat(32));
    let ahead = std::time::SystemTime::now() + 7000 * gc::GRACE;
    for name in [garbage.as_str(), "locks/dead.lock"] {
        repo.storage.put(name, vec![1]).await.unwrap();
        let file = std::fs::File::open(root.path().join(name)).unwrap();
        file.set_modified(ahead).unwrap();
    }
    let grace = gc::GRACE;
    let collected = gc::collect(&repo, gc::Options { grace, ..NOW }).await;
    assert_eq!(collected.unwrap().deleted_objects, 1);
}
