//! Verification of backups without a restore.
//!
//! Invariants:
//! - A backup is intact if its manifest, pages and segments exist and, with `deep`, match their
//!   hashes.
//! - Each object is read once.
//! - Verification takes no lock. Objects of a concurrently deleted backup do not count as missing.

use futures::StreamExt as _;

use crate::error::{BackupError, Result};
pub(crate) use crate::job::share::Share;
pub use crate::job::verify::{Problem, Report};
use crate::packed::folder::PackId;
use crate::repository::Repository;
use crate::repository::codec::Kind;
use crate::repository::id::ContentId;
use crate::repository::lock::{Lock, Purpose};
use crate::repository::manifest::{Manifest, content_name, parse_content_name, parse_object_name};
use crate::{Progress, Silent, formats};

/// Checks the backups of these manifests (all, if none is named).
///
/// # Errors
/// The storage failed in a way that says nothing of its objects.
pub async fn verify(
    repository: &Repository,
    names: Option<Vec<String>>,
    deep: bool,
    progress: &dyn Progress,
) -> Result<Report> {
    let names = match names {
        Some(names) => names,
        None => repository.manifest_names().await?,
    };
    let share = if deep { Share::ALL } else { Share::NONE };
    verify_share(repository, names, share, progress).await
}

/// Fails if the backup was deleted, or an object of it is missing, or is suspect and corrupt.
pub(crate) async fn check_complete(repository: &Repository, manifest: &Manifest) -> Result<()> {
    let names = vec![manifest.object_name()];
    let mut report = verify_share(repository, names, Share::NONE, &Silent).await?;
    if let Some(problem) = report.problems.pop() {
        return Err(problem.error);
    }
    // Last, because verification ignores the losses of a deleted backup.
    check_listed(repository, manifest).await
}

/// Fails if the backup was deleted.
pub(crate) async fn check_listed(repository: &Repository, manifest: &Manifest) -> Result<()> {
    let name = manifest.object_name();
    match repository.storage.head(&name).await? {
        Some(_) => Ok(()),
        None => Err(BackupError::Missing(name)),
    }
}

/// Checks that all objects exist, and reads the suspect ones and a share of the others.
pub(crate) async fn verify_share(
    repository: &Repository,
    names: Vec<String>,
    share: Share,
    progress: &dyn Progress,
) -> Result<Report> {
    let mut report = Report {
        backups: names.len(),
        ..Report::default()
    };
    let mut manifests = Vec::new();
    let mut reading = repository.read_manifests(names);
    while let Some((name, manifest)) = reading.next().await {
        report.objects += 1;
        match manifest {
            Ok(manifest) => manifests.push(manifest),
            // Deleted in this moment.
            Err(BackupError::Missing(_)) => {}
            Err(e) => {
                let id = parse_object_name(&name).map_or(name.clone(), |(_, b)| b.to_string());
                report.bad_backups.push(id);
                report.note(name, e)?;
            }
        }
    }
    formats::verify(repository, manifests, share, progress, &mut report).await?;
    report.problems.sort_by(|a, b| a.object.cmp(&b.object));
    Ok(report)
}

/// Records a report's damage in the repository, so that the next backup does not inherit it (B8).
///
/// # Errors
/// If the repository is read-only, or the storage fails.
pub async fn record_damage(repository: &Repository, report: &Report) -> Result<()> {
    mark_suspects(repository, report, false).await
}

/// Records the objects of a report as suspect, so that the next backup repairs them (B8). It deletes
/// nothing, and needs no lock. A loss record costs a full read of every volume, so known suspects
/// get another only `again`.
pub(crate) async fn mark_suspects(
    repository: &Repository,
    report: &Report,
    again: bool,
) -> Result<()> {
    mark_packs(repository, report).await?;
    let known = repository.suspects().await?;
    let names = report.problems.iter().map(|problem| problem.object.clone());
    let names: Vec<_> = names
        .filter(|name| {
            parse_content_name(name).is_some_and(|(_, id)| again || !known.contains(&id))
        })
        .collect();
    match names.is_empty() {
        true => Ok(()),
        false => repository.note_loss(&names).await,
    }
}

async fn mark_packs(repository: &Repository, report: &Report) -> Result<()> {
    for problem in &report.problems {
        let is_corrupt = matches!(problem.error, BackupError::Damaged { .. });
        let map = PackId::of_map(&problem.object).filter(|_| is_corrupt);
        if let Some((folder, pack)) = PackId::of(&problem.object).or(map) {
            folder.mark_suspect(repository, pack).await?;
        }
    }
    Ok(())
}

/// Deletes the pages and segments that were found to be damaged, if they still are. What is lost is noted, so that the next backup of
/// each volume reads everything and stores again what it finds, which heals every backup that needs it. Returns how many were deleted.
///
/// What cannot be healed is noted once: it is to cost one full backup, not one after each look.
///
/// A corrupt pack is marked as suspect instead, because it may have intact blocks.
///
/// # Errors
/// Somebody works on the repository, or the storage failed.
pub async fn delete_damaged(repository: &Repository, report: &Report) -> Result<usize> {
    mark_packs(repository, report).await?;
    let is_lost =
        |e: &BackupError| matches!(e, BackupError::Damaged { .. } | BackupError::Missing(_));
    let lost: Vec<_> = report
        .problems
        .iter()
        .filter(|p| is_lost(&p.error))
        .filter_map(|p| parse_content_name(&p.object))
        .collect();
    if lost.is_empty() {
        return Ok(0);
    }
    // A backup that is being made may rely on them.
    let (storage, codec) = (&repository.storage, &repository.codec);
    let what = "deletion of corrupt objects";
    let lock = Lock::take(storage, codec, Purpose::Gc, what, false).await?;
    let deleted = delete_bad(repository, &lost, report.is_news, &lock).await;
    let released = lock.release().await;
    let deleted = deleted?;
    released?;
    Ok(deleted)
}

/// Reads each again before it is deleted: it may have been healed since, or misread, and there is no other copy.
async fn delete_bad(
    repository: &Repository,
    found: &[(Kind, ContentId)],
    is_news: bool,
    lock: &Lock,
) -> Result<usize> {
    let mut deleted = 0;
    if is_news {
        let names: Vec<_> = found.iter().map(|(k, id)| content_name(*k, *id)).collect();
        repository.note_loss(&names).await?;
    }
    for (kind, id) in found {
        match repository.content(*kind, *id).await {
            Err(BackupError::Damaged { .. }) => {
                lock.check().await?;
                let name = content_name(*kind, *id);
                repository.storage.delete(&name).await?;
                deleted += 1;
            }
            Ok(_) | Err(BackupError::Missing(_)) => {}
            Err(e) => return Err(e),
        }
    }
    Ok(deleted)
}
