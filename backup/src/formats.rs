//! The choice between the repository formats, for each operation.
//!
//! An upgraded repository holds backups of both. So only a write goes by the repository's format, and
//! everything else by each manifest's.

use std::collections::HashSet;
use std::ops::Range;
use std::time::Duration;

use futures::StreamExt as _;

use crate::job::restore::{Contents, Target};
use crate::job::share::Share;
use crate::job::sweep::{Collected, Options, Sweep, unknown};
use crate::job::verify::Report;
use crate::job::write::{Counts, Job};
use crate::repository::id::ContentId;
use crate::repository::lock::Lock;
use crate::repository::manifest::Page;
use crate::{Manifest, Progress, Repository, Result, packed, segmented};

/// Uploads a backup's data, and returns the ids of its pages.
pub(crate) async fn write(job: &Job<'_>) -> Result<(Vec<ContentId>, Counts)> {
    match job.repository.is_packed() {
        true => Box::pin(packed::writer::write(job)).await,
        false => Box::pin(segmented::writer::write(job)).await,
    }
}

pub(crate) async fn restore(
    contents: &Contents<'_>,
    page: Page,
    target: &dyn Target,
) -> Result<()> {
    match contents.manifest.is_packed() {
        true => Box::pin(packed::restore::page(contents, page, target)).await,
        false => Box::pin(segmented::restore::page(contents, page, target)).await,
    }
}

/// Random reads of one backup. Offsets are multiples of 4096, and count from the start of the page.
pub(crate) enum Blocks {
    Packed(Box<packed::blocks::Blocks>),
    Segmented(Box<segmented::blocks::Blocks>),
}

impl Blocks {
    pub fn new(repository: &Repository, manifest: &Manifest) -> Self {
        let volume = manifest.origin.volume_id;
        match manifest.is_packed() {
            true => Self::Packed(packed::blocks::Blocks::new(repository, volume).into()),
            false => Self::Segmented(segmented::blocks::Blocks::new(repository).into()),
        }
    }

    pub async fn read(&self, page: Page, offset: u64, zeroed: &mut [u8]) -> Result<()> {
        match self {
            Self::Packed(blocks) => Box::pin(blocks.read(page, offset, zeroed)).await,
            Self::Segmented(blocks) => Box::pin(blocks.read(page, offset, zeroed)).await,
        }
    }

    pub async fn run(&self, page: Page, within: Range<u64>) -> Result<(u64, bool)> {
        match self {
            Self::Packed(blocks) => blocks.run(page, within).await,
            Self::Segmented(blocks) => blocks.run(page, within).await,
        }
    }
}

pub(crate) async fn verify(
    repository: &Repository,
    manifests: Vec<Manifest>,
    share: Share,
    progress: &dyn Progress,
    report: &mut Report,
) -> Result<()> {
    let (newer, older): (Vec<_>, Vec<_>) = manifests.into_iter().partition(Manifest::is_packed);
    if !older.is_empty() {
        let verified = segmented::verify::verify(repository, &older, share, progress, report);
        Box::pin(verified).await?;
    }
    if !newer.is_empty() {
        let verified = packed::verify::verify(repository, &newer, share, progress, report);
        Box::pin(verified).await?;
    }
    Ok(())
}

/// Collects garbage under the lock, and begins no folder after `time`.
pub(crate) async fn sweep(
    repository: &Repository,
    options: Options,
    lock: &Lock,
    time: Duration,
) -> Result<Collected> {
    let mut maps = packed::map::Maps::new();
    let (mut seen, mut pages) = (HashSet::new(), Vec::new());
    let names = match options.dry_run {
        true => repository.manifest_names().await?,
        false => repository.confirmed_manifest_names().await?,
    };
    let mut empty = Vec::new();
    let mut reading = repository.read_manifests(names.clone());
    while let Some((name, manifest)) = reading.next().await {
        let manifest = match manifest {
            Err(error) if error.is_empty() => {
                empty.push((unknown(&name, error), name));
                continue;
            }
            manifest => manifest.map_err(|e| unknown(&name, e))?,
        };
        match manifest.is_packed() {
            true => packed::map::add_maps(&mut maps, &manifest)?,
            false => pages.extend(manifest.stored_pages()?.filter(|p| seen.insert(p.id))),
        }
    }
    drop(seen);
    let needed = segmented::gc::needed(repository, pages).await?;
    let sweep = Sweep::begin(repository, options, lock, names, time).await?;
    // During the grace period, someone may still restore an empty manifest from a copy.
    let mut expired = Vec::new();
    for (error, name) in empty {
        let file = repository.storage.head(&name).await?;
        expired.push(
            file.filter(|f| f.size == 0 && sweep.is_old(f))
                .ok_or(error)?,
        );
    }
    for file in &expired {
        sweep.judge(file, false).await?;
    }
    segmented::gc::sweep(&sweep, &needed).await?;
    let outcome = match repository.is_packed() {
        true => Box::pin(packed::gc::sweep(&sweep, &maps)).await,
        false => Ok(()),
    };
    sweep.finish(outcome).await
}
