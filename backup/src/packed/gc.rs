//! Garbage collection and repacking, folder by folder.
//!
//! Invariants:
//! - A folder is left alone unless all of its backups' maps are readable (B4).
//! - A pack's objects are deleted only after a new one with all needed blocks was read back (B9).
//! - An incomplete listing of a folder only saves less space.

use std::collections::BTreeMap;

use futures::TryStreamExt as _;
use uuid::Uuid;

use super::fetch::{Fetcher, Want};
use super::folder::{Folder, Listing, ROOT};
use super::map::{Maps, needs_of};
use super::pack::{BLOCKS_MAX, Builder};
use crate::error::Damage;
use crate::job::sweep::{Sweep, unknown};
use crate::repository::blocking;
use crate::{BackupError, Result};

/// The size of a folder's packs per 100 needed bytes, above which the sparsest are repacked.
const SIZE_PERCENT: u64 = 140;
/// A collection of more folders may end early, and so starts at a random one.
const FEW_FOLDERS: usize = 256;

pub(crate) async fn sweep(sweep: &Sweep<'_>, folders: &Maps) -> Result<()> {
    let first = (folders.len() > FEW_FOLDERS)
        .then(|| Uuid::new_v4().as_fields().0 as usize % folders.len());
    let first = first.and_then(|index| folders.keys().nth(index).copied());
    let mut skipped = None;
    sweep_part(sweep, folders, |folder| Some(folder) >= first, &mut skipped).await?;
    if first.is_some() {
        sweep_part(sweep, folders, |folder| Some(folder) < first, &mut skipped).await?;
    }
    skipped.map_or(Ok(()), Err)
}

/// Collects the selected folders from one listing. A folder whose garbage is unknown is skipped.
async fn sweep_part(
    sweep: &Sweep<'_>,
    folders: &Maps,
    is_selected: impl Fn(Folder) -> bool,
    skipped: &mut Option<BackupError>,
) -> Result<()> {
    let mut files = sweep.repository.storage.list(ROOT);
    let (mut current, mut listing) = (None, Listing::default());
    while sweep.has_time() {
        let file = files.try_next().await?;
        let folder = file
            .as_ref()
            .and_then(|file| Some(Folder::split(file.location.as_ref())?.0));
        if file.is_some() && !folder.is_some_and(&is_selected) {
            continue;
        }
        if let Some(done) =
            std::mem::replace(&mut current, folder).filter(|done| Some(*done) != folder)
        {
            match collect(sweep, done, folders, std::mem::take(&mut listing)).await {
                Err(error @ BackupError::GarbageUnknown { .. }) => *skipped = Some(error),
                result => result?,
            }
        }
        let Some(file) = file else { break };
        listing.add(file);
    }
    Ok(())
}

async fn collect(
    sweep: &Sweep<'_>,
    folder: Folder,
    folders: &Maps,
    listing: Listing,
) -> Result<()> {
    let none = BTreeMap::new();
    let maps = folders.get(&folder).unwrap_or(&none);
    let (needs, mut unreadable) = needs_of(sweep.repository, folder, maps).await?;
    if let Some((id, error)) = unreadable.pop() {
        return Err(unknown(&folder.map_name(id), error));
    }
    for (id, file) in &listing.maps {
        sweep.judge(file, maps.contains_key(id)).await?;
    }
    let mut used = Vec::new();
    for (pack, listed) in &listing.packs {
        if let Some(blocks) = needs.get(pack) {
            used.push(Want::whole(*pack, listed, blocks));
            continue;
        }
        for file in &listed.files {
            sweep.judge(file, false).await?;
        }
    }
    let needed: u64 = used.iter().map(needed_bytes).sum();
    let mut size: u64 = used.iter().map(|want| want.listed.bytes()).sum();
    used.sort_by_key(|want| 1000 * needed_bytes(want) / want.listed.bytes().max(1));
    for want in used {
        let (files, bytes) = (&want.listed.files, want.listed.bytes());
        let is_sparse =
            100 * size > SIZE_PERCENT * needed && 100 * bytes > SIZE_PERCENT * needed_bytes(&want);
        let is_due = (is_sparse || want.listed.regular().is_none()) && sweep.may_repack(files);
        size -= if is_sparse {
            bytes - needed_bytes(&want)
        } else {
            0
        };
        let repacked = match is_due {
            true if sweep.options.dry_run => Some(needed_bytes(&want)),
            // A full store must not keep the collection from deleting.
            true => repack(sweep, folder, want).await.unwrap_or_else(|error| {
                sweep.stop_repacking(error);
                None
            }),
            false => None,
        };
        match repacked {
            Some(bytes) => sweep.replace(files, bytes).await?,
            None => files.iter().for_each(|file| sweep.keep(file.size)),
        }
    }
    Ok(())
}

/// An estimate, which assumes that a pack's blocks compress equally.
fn needed_bytes(want: &Want<'_>) -> u64 {
    let stored: usize = want.listed.objects.iter().map(|object| object.blocks).sum();
    want.listed.bytes() * want.blocks.len().min(stored) as u64 / stored.max(1) as u64
}

/// Writes the needed blocks to a new object, and returns its size. `None` if any of them is lost.
async fn repack(sweep: &Sweep<'_>, folder: Folder, want: Want<'_>) -> Result<Option<u64>> {
    if want.blocks.len() > BLOCKS_MAX {
        return Ok(None);
    }
    let (repository, mut builder) = (
        sweep.repository,
        Builder::new(&sweep.repository.codec, folder, want.pack, false),
    );
    let fetcher = Fetcher::new(repository, folder);
    let copy = fetcher.fetch(want, |batch| {
        batch.into_iter().for_each(|(block, _)| builder.push(block));
        std::future::ready(Ok(()))
    });
    if let Some(loss) = copy.await? {
        tracing::warn!("cannot repack: {}", loss.problem.error);
        return folder
            .mark_suspect(repository, want.pack)
            .await
            .map(|()| None);
    }
    let codec = repository.codec.clone();
    let (object, payload) = blocking(move || builder.seal(&codec)).await??;
    let name = object.name();
    repository.storage.overwrite(&name, payload.clone()).await?;
    let stored = repository.storage.get(&name, object.bytes).await?;
    match payload
        .iter()
        .try_fold(&stored[..], |rest, part| rest.strip_prefix(&part[..]))
    {
        Some([]) => Ok(Some(object.bytes as u64)),
        _ => Err(BackupError::damaged(name, Damage::Content)),
    }
}
