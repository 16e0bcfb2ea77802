//! The verification of pages and segments. It takes 40 to 85 bytes of memory per referenced segment.

use std::collections::{HashMap, HashSet};

use futures::{StreamExt as _, TryStreamExt as _};

use super::restore::segment;
use crate::job::share::Share;
use crate::job::verify::{Problem, Report};
use crate::repository::codec::Kind;
use crate::repository::has_payload;
use crate::repository::id::ContentId;
use crate::repository::manifest::{content_name, parse_content_name};
use crate::{BackupError, Manifest, Progress, Repository, Result, in_flight};

pub(crate) async fn verify(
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
            let result = segment(repository, id, length).await;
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
