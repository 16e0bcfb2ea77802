//! The upload of a backup's segments and pages, in format 1.
//!
//! Invariant: a segment is taken from the base only if the store has it (B8).

use std::collections::HashSet;

use futures::{StreamExt as _, TryStreamExt as _, stream};

use crate::job::write::{Counts, Job, is_zeros};
use crate::repository::archive::Probes;
use crate::repository::codec::Kind;
use crate::repository::id::ContentId;
use crate::repository::manifest::{content_name, parse_content_name};
use crate::repository::{Stored, blocking, has_payload};
use crate::{BackupError, Result, activity, in_flight};

/// Listed names that cost about as much as one HEAD request.
const NAMES_PER_HEAD: usize = 64;

/// Returns the ids of the pages.
pub(crate) async fn write(job: &Job<'_>) -> Result<(Vec<ContentId>, Counts)> {
    let (unlisted, probes) = unlisted(job).await?;
    let writer = Writer {
        job,
        unlisted,
        has_archived: probes.find_archived(job.repository).await?,
    };
    if writer.has_archived {
        tracing::warn!(
            "objects of earlier backups are in an archive storage class; uploading them again. \
             Remove the bucket's lifecycle rule"
        );
    }
    let (mut ids, mut counts) = (Vec::new(), Counts::default());
    for page in 0..job.geometry.pages() {
        ids.push(writer.page(page, &mut counts).await?);
    }
    Ok((ids, counts))
}

/// The references of the base's page; `None` if that is corrupt or missing.
async fn base_ids(job: &Job<'_>, page: u64) -> Result<Option<Vec<ContentId>>> {
    let id = job.base_page(page);
    let Some(base) = job.plan.base.as_ref().filter(|_| !id.is_nothing()) else {
        return Ok(Some(Vec::new()));
    };
    match job.repository.page(&base.geometry(), page, id).await {
        Err(error) if error.is_damage() => Ok(None),
        ids => ids.map(Some),
    }
}

/// The base's segments that a listing did not show. In a repository of much other data, the
/// listing stops early. Also returns a sample of the others.
async fn unlisted(job: &Job<'_>) -> Result<(HashSet<u64>, Probes)> {
    let (mut unlisted, mut probes) = (HashSet::new(), Probes::default());
    for page in 0..job.geometry.pages() {
        let ids = base_ids(job, page).await?.unwrap_or_default();
        unlisted.extend(
            ids.iter()
                .filter(|id| !id.is_nothing())
                .map(ContentId::prefix),
        );
    }
    let mut files = job
        .repository
        .storage
        .list("data")
        .take(NAMES_PER_HEAD * unlisted.len());
    while let Some(file) = files.try_next().await? {
        if let Some((_, id)) =
            parse_content_name(file.location.as_ref()).filter(|_| has_payload(&file))
            && unlisted.remove(&id.prefix())
        {
            probes.offer(&file);
        }
    }
    unlisted.shrink_to_fit();
    Ok((unlisted, probes))
}

struct Writer<'a> {
    job: &'a Job<'a>,
    unlisted: HashSet<u64>,
    /// Every segment of the base is read again (B12).
    has_archived: bool,
}

impl Writer<'_> {
    async fn page(&self, page: u64, counts: &mut Counts) -> Result<ContentId> {
        let (job, range) = (self.job, self.job.geometry.segments_of(page));
        let base = base_ids(job, page).await?;
        let mut ids = base.clone().unwrap_or_default();
        ids.resize((range.end - range.start) as usize, ContentId::NOTHING);
        let must_read = |segment, old: &ContentId| {
            let is_doubted = self.has_archived && !old.is_nothing();
            base.is_none() || is_doubted || job.to_read.contains(segment)
        };
        let mut work: Vec<_> = range.clone().zip(ids.clone()).collect();
        work.retain(|(segment, old)| {
            must_read(*segment, old) || self.unlisted.contains(&old.prefix())
        });
        let stored = stream::iter(work).map(|(segment, old)| async move {
            if !must_read(segment, &old) && self.exists(old).await? {
                return Ok((segment, None));
            }
            Ok::<_, BackupError>((segment, Some(self.segment(segment).await?)))
        });
        let mut stored = stored.buffer_unordered(in_flight(job.geometry.segment_bytes));
        let mut count = |stored: Stored, read_bytes| {
            counts.read_bytes += read_bytes;
            counts.sent_bytes += stored.sent_bytes;
            counts.sent_objects += u64::from(stored.sent_bytes > 0);
            stored.id
        };
        while let Some((segment, stored)) = stored.try_next().await? {
            if let Some(stored) = stored {
                let length = u64::from(job.geometry.length(segment));
                ids[(segment - range.start) as usize] = count(stored, length);
                job.progress.step(length, stored.sent_bytes);
                activity::did_part();
            }
        }
        if base.as_ref() == Some(&ids) {
            return Ok(job.base_page(page));
        }
        Ok(count(
            job.repository
                .store_page(&ids, job.plan.compression)
                .await?,
            0,
        ))
    }

    async fn exists(&self, id: ContentId) -> Result<bool> {
        let name = content_name(Kind::Segment, id);
        let exists = self
            .job
            .repository
            .storage
            .head(&name)
            .await?
            .is_some_and(|file| has_payload(&file));
        if !exists {
            tracing::warn!("{name} is missing; uploading it again");
        }
        Ok(exists)
    }

    async fn segment(&self, segment: u64) -> Result<Stored> {
        let job = self.job;
        let plain = job
            .read(job.geometry.offset(segment), job.geometry.length(segment))
            .await?;
        let (codec, to_hash) = (job.repository.codec.clone(), plain.clone());
        let hash = move || (!is_zeros(&to_hash)).then(|| codec.id(Kind::Segment, &to_hash));
        let Some(id) = blocking(hash).await? else {
            return Ok(Stored {
                id: ContentId::NOTHING,
                sent_bytes: 0,
            });
        };
        job.repository
            .store(Kind::Segment, id, plain, job.plan.compression)
            .await
    }
}
