//! Verification of backups without a restore.
//!
//! Invariants:
//! - A backup is intact if its manifest, pages and segments exist and, with `deep`, match their
//!   hashes.
//! - Each object is read once. Memory: 40 to 85 bytes per referenced segment of format 1.
//! - Verification takes no lock. Objects of a concurrently deleted backup do not count as missing.

mod share;

use std::collections::{HashMap, HashSet};

use futures::{StreamExt as _, TryStreamExt as _};

pub(crate) use self::share::Share;
use crate::error::{BackupError, Result};
use crate::packed::{self, folder::PackId};
use crate::repository::Repository;
use crate::repository::codec::Kind;
use crate::repository::id::ContentId;
use crate::repository::lock::{Lock, Purpose};
use crate::repository::manifest::{Manifest, content_name, parse_content_name, parse_object_name};
use crate::repository::{has_payload, reader};
use crate::{Progress, Silent, in_flight};

/// What is wrong with an object.
#[derive(Debug)]
pub struct Problem {
    /// The object.
    pub object: String,
    /// What is wrong.
    pub error: BackupError,
}

/// What was found.
#[derive(Debug, Default)]
pub struct Report {
    /// Backups that were looked at.
    pub backups: usize,
    /// Objects that they need.
    pub objects: u64,
    /// What is wrong.
    pub problems: Vec<Problem>,
    /// Ids of the backups that cannot be restored, or not rightly.
    pub bad_backups: Vec<String>,
    /// What is lost is to be noted: no note keeps new backups from relying on it.
    pub is_news: bool,
}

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
    let (newer, older): (Vec<_>, Vec<_>) = manifests.into_iter().partition(Manifest::is_packed);
    if !older.is_empty() {
        Box::pin(verify_segments(
            repository,
            &older,
            share,
            progress,
            &mut report,
        ))
        .await?;
    }
    if !newer.is_empty() {
        Box::pin(packed::verify::verify(
            repository,
            &newer,
            share,
            progress,
            &mut report,
        ))
        .await?;
    }
    report.problems.sort_by(|a, b| a.object.cmp(&b.object));
    Ok(report)
}

async fn verify_segments(
    repository: &Repository,
    manifests: &[Manifest],
    share: Share,
    progress: &dyn Progress,
    report: &mut Report,
) -> Result<()> {
    let mut bad: HashMap<ContentId, ()> = HashMap::new();
    let mut needed = pages(repository, manifests, report, &mut bad).await?;
    report.objects += needed.len() as u64;
    let suspects = repository.suspects().await?;
    let to_read = match share {
        Share::ALL => std::mem::take(&mut needed),
        _ => needed
            .extract_if(|id, _| share.includes(id.bytes()) || suspects.contains(id))
            .collect(),
    };
    let mut segments = look_for(repository, needed).await?;
    segments.extend(read_all(repository, to_read, progress).await?);
    for (id, error) in segments {
        bad.insert(id, ());
        report.note(content_name(Kind::Segment, id), error)?;
    }
    if !bad.is_empty() {
        let losses = repository.losses().await?;
        let mut needed = HashSet::new();
        for manifest in manifests {
            let needs = needed_of(repository, manifest, &bad).await?;
            // Looked for last: reading takes hours, in which backups are deleted, and their garbage is collected.
            let name = manifest.object_name();
            if needs.is_empty() || repository.storage.head(&name).await?.is_none() {
                continue;
            }
            report.bad_backups.push(manifest.backup_id.to_string());
            report.is_news |= manifest.may_be_base(&losses);
            needed.extend(needs);
        }
        let is_needed =
            |name: &str| parse_content_name(name).is_none_or(|(_, id)| needed.contains(&id));
        report.problems.retain(|p| is_needed(&p.object));
        // What is damaged is there: if it was lost before, it was stored again since.
        let is_there = |p: &Problem| matches!(p.error, BackupError::Damaged { .. });
        let mut content = report
            .problems
            .iter()
            .filter(|p| parse_content_name(&p.object).is_some());
        report.is_news |= content.any(is_there);
    }
    Ok(())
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
        if let Some((folder, pack)) = PackId::of(&problem.object) {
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

impl Report {
    fn note(&mut self, object: String, error: BackupError) -> Result<()> {
        if !error.is_damage() {
            return Err(error);
        }
        self.problems.push(Problem { object, error });
        Ok(())
    }
}

/// Lengths of the segments that the backups need; pages that are damaged are noted.
async fn pages(
    repository: &Repository,
    manifests: &[Manifest],
    report: &mut Report,
    bad: &mut HashMap<ContentId, ()>,
) -> Result<HashMap<ContentId, u32>> {
    let (mut seen, mut pages) = (HashSet::new(), Vec::new());
    for manifest in manifests {
        pages.extend(manifest.stored_pages()?.filter(|p| seen.insert(p.id)));
    }
    report.objects += pages.len() as u64;
    let mut needed = HashMap::new();
    let mut reading = repository.read_pages(pages);
    while let Some((page, ids)) = reading.next().await {
        match ids {
            Ok(ids) => {
                let geometry = page.geometry;
                let segments = geometry.segments_of(page.index).zip(ids);
                let some = segments.filter(|(_, id)| !id.is_nothing());
                needed.extend(some.map(|(segment, id)| (id, geometry.length(segment))));
            }
            Err(error) => {
                bad.insert(page.id, ());
                report.note(content_name(Kind::Page, page.id), error)?;
            }
        }
    }
    Ok(needed)
}

/// Segments that are not there, or too short to be any.
async fn look_for(
    repository: &Repository,
    needed: HashMap<ContentId, u32>,
) -> Result<Vec<(ContentId, BackupError)>> {
    let mut missing = needed;
    let mut listing = repository.storage.list("data/");
    while !missing.is_empty()
        && let Some(meta) = listing.try_next().await?
    {
        if let Some((_, id)) = parse_content_name(meta.location.as_ref())
            && has_payload(&meta)
        {
            missing.remove(&id);
        }
    }
    let name = |id| content_name(Kind::Segment, id);
    let missing = missing.into_keys();
    Ok(missing
        .map(|id| (id, BackupError::Missing(name(id))))
        .collect())
}

/// Reads every segment; returns those that are not as they should be.
async fn read_all(
    repository: &Repository,
    needed: HashMap<ContentId, u32>,
    progress: &dyn Progress,
) -> Result<Vec<(ContentId, BackupError)>> {
    progress.begin(needed.values().map(|length| u64::from(*length)).sum());
    let width = in_flight(repository.description().segment_bytes);
    let mut checked = futures::stream::iter(needed)
        .map(async |(id, length)| {
            let result = reader::segment(repository, id, length).await;
            progress.step(u64::from(length), u64::from(length));
            (id, result.map(drop))
        })
        .buffer_unordered(width);
    let mut wrong = Vec::new();
    while let Some((id, result)) = checked.next().await {
        match result {
            Ok(()) => {}
            Err(error) if error.is_damage() => wrong.push((id, error)),
            Err(error) => return Err(error),
        }
    }
    Ok(wrong)
}

/// What a backup needs of what is bad.
async fn needed_of(
    repository: &Repository,
    manifest: &Manifest,
    bad: &HashMap<ContentId, ()>,
) -> Result<HashSet<ContentId>> {
    let geometry = manifest.geometry();
    let mut needed = HashSet::new();
    for (index, page) in (0u64..).zip(manifest.page_ids()?) {
        match repository.page(&geometry, index, page).await {
            Ok(ids) => needed.extend(ids.into_iter().filter(|id| bad.contains_key(id))),
            Err(e) if e.is_damage() => {
                needed.insert(page);
            }
            Err(e) => return Err(e),
        }
    }
    Ok(needed)
}
