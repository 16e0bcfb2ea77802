//! Garbage collection and repacking, folder by folder.
//!
//! Invariants:
//! - A folder is left alone unless all of its backups' maps are readable (B4).
//! - A pack's objects are deleted only after a new one with all needed blocks was read back (B9).
//! - A folder is skipped if a seal shows that it has nothing to collect (B10).
//! - An incomplete listing of a folder only saves less space.

use std::collections::BTreeMap;

use futures::TryStreamExt as _;
use uuid::Uuid;

use super::fetch::{Fetcher, Want};
use super::folder::{Folder, Listing, ROOT};
use super::map::{Maps, needs_of};
use super::pack::{BLOCKS_MAX, Builder};
use super::seals::{Seal, Seals, UNSEALED_FOLDERS_MAX};
use crate::error::Damage;
use crate::job::sweep::{Sweep, unknown};
use crate::repository::blocking;
use crate::repository::id::ContentId;
use crate::{BackupError, Result};

/// The size of a folder's packs per 100 needed bytes, above which the sparsest are repacked.
const SIZE_PERCENT: u64 = 140;
/// A collection of more folders may end early, and so starts at a random one.
const FEW_FOLDERS: usize = 256;

/// What a collection carries from folder to folder.
#[derive(Default)]
struct Visited {
    /// The error of a folder whose garbage is unknown.
    skipped: Option<BackupError>,
    /// Of the last collection.
    old_seals: Seals,
    seals: Seals,
}

pub(crate) async fn sweep(sweep: &Sweep<'_>, folders: &Maps) -> Result<()> {
    let first = (folders.len() > FEW_FOLDERS)
        .then(|| Uuid::new_v4().as_fields().0 as usize % folders.len());
    let first = first.and_then(|index| folders.keys().nth(index).copied());
    let (mut visited, name) = (Visited::default(), Seals::name_of_collection());
    let uses_seals = folders.len() > UNSEALED_FOLDERS_MAX;
    if uses_seals {
        visited.old_seals = Seals::read(sweep.repository, &name).await;
    }
    sweep_part(sweep, folders, |folder| Some(folder) >= first, &mut visited).await?;
    if first.is_some() {
        sweep_part(sweep, folders, |folder| Some(folder) < first, &mut visited).await?;
    }
    if sweep.has_ended_early() {
        visited.seals.0.extend(&visited.old_seals.0);
    }
    if uses_seals && !sweep.options.dry_run && visited.seals != visited.old_seals {
        visited.seals.write(sweep.repository, &name).await;
    }
    visited.skipped.map_or(Ok(()), Err)
}

/// Collects the selected folders from one listing. A folder whose garbage is unknown is skipped.
async fn sweep_part(
    sweep: &Sweep<'_>,
    folders: &Maps,
    is_selected: impl Fn(Folder) -> bool,
    visited: &mut Visited,
) -> Result<()> {
    let mut files = sweep.repository.storage.list(ROOT);
    let (mut current, mut listing) = (None, Listing::default());
    while sweep.has_time() {
        let file = files.try_next().await?;
        let folder = file
            .as_ref()
            .and_then(|file| Some(Folder::split(file.location.as_ref())?.0));
        if let Some(file) = &file
            && let Some(volume) = Seals::volume_of(file.location.as_ref())
        {
            let first = Folder { volume, page: 0 };
            let next = folders.range(first..).next();
            if is_selected(first) && next.is_none_or(|(folder, _)| folder.volume != volume) {
                sweep.judge(file, false).await?;
            }
        }
        if file.is_some() && !folder.is_some_and(&is_selected) {
            continue;
        }
        if let Some(done) =
            std::mem::replace(&mut current, folder).filter(|done| Some(*done) != folder)
        {
            match visit(sweep, done, folders, std::mem::take(&mut listing), visited).await {
                Err(error @ BackupError::GarbageUnknown { .. }) => visited.skipped = Some(error),
                result => result?,
            }
        }
        let Some(file) = file else { break };
        listing.add(file);
    }
    Ok(())
}

/// Collects a folder, unless its seal matches.
async fn visit(
    sweep: &Sweep<'_>,
    folder: Folder,
    folders: &Maps,
    listing: Listing,
    visited: &mut Visited,
) -> Result<()> {
    let none = BTreeMap::new();
    let maps = folders.get(&folder).unwrap_or(&none);
    let has_only_needed_maps = listing.maps.len() == maps.len()
        && listing.maps.iter().all(|(id, _)| maps.contains_key(id));
    let files = || listing.maps.iter().map(|(_, file)| file);
    let seal = Seal::of_packs(&listing)
        .filter(|_| has_only_needed_maps)
        .map(|packs| files().fold(packs, |seal, f| seal.with(f.location.as_ref(), f.size)));
    if seal.is_some_and(|seal| visited.old_seals.0.contains(&seal)) {
        files().for_each(|file| sweep.keep(file.size));
        (listing.packs.values()).for_each(|pack| sweep.keep(pack.bytes()));
    } else if !collect(sweep, folder, maps, &listing).await? {
        return Ok(());
    }
    visited.seals.0.extend(seal);
    Ok(())
}

/// Returns whether all packs are needed and dense enough.
async fn collect(
    sweep: &Sweep<'_>,
    folder: Folder,
    maps: &BTreeMap<ContentId, usize>,
    listing: &Listing,
) -> Result<bool> {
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
    let mut is_tidy = used.len() == listing.packs.len();
    let needed: u64 = used.iter().map(needed_bytes).sum();
    let mut size: u64 = used.iter().map(|want| want.listed.bytes()).sum();
    used.sort_by_key(|want| 1000 * needed_bytes(want) / want.listed.bytes().max(1));
    for want in used {
        let (files, bytes) = (&want.listed.files, want.listed.bytes());
        let is_sparse =
            100 * size > SIZE_PERCENT * needed && 100 * bytes > SIZE_PERCENT * needed_bytes(&want);
        is_tidy &= !is_sparse;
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
    Ok(is_tidy)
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
