//! Verification of backups, folder by folder. Suspect packs are read whatever the share.

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt as _, TryStreamExt as _, stream};

use super::BLOCK;
use super::fetch::{Fetcher, Loss, PACKS_IN_FLIGHT, Want};
use super::folder::{Folder, PackId};
use super::map::{Map, Maps, Needs, add_maps, needs_of};
use super::seals::{Seals, UNSEALED_FOLDERS_MAX};
use crate::job::share::Share;
use crate::job::verify::{Problem, Report};
use crate::repository::id::ContentId;
use crate::{BackupError, Manifest, Progress, Repository, Result};

pub(crate) async fn verify(
    repository: &Repository,
    manifests: &[Manifest],
    share: Share,
    progress: &dyn Progress,
    report: &mut Report,
) -> Result<()> {
    let mut folders = Maps::new();
    for manifest in manifests {
        add_maps(&mut folders, manifest)?;
    }
    if share.is_partial {
        report.objects += remove_unchanged(repository, &mut folders, share).await?;
    }
    let bytes = |maps: &BTreeMap<_, usize>| (maps.values().max().unwrap_or(&0) * BLOCK) as u64;
    progress.begin(folders.values().map(bytes).sum());
    let mut bad = BTreeSet::new();
    for (folder, maps) in folders {
        let (needs, unreadable) = needs_of(repository, folder, &maps).await?;
        report.objects += (maps.len() + needs.len()) as u64;
        let step = bytes(&maps) / needs.len().max(1) as u64;
        let losses = losses(repository, folder, needs, share, &|read| {
            progress.step(step, read)
        })
        .await?;
        let mut broken: Vec<_> = unreadable
            .into_iter()
            .map(|(id, error)| {
                (
                    Problem {
                        object: folder.map_name(id),
                        error,
                    },
                    BTreeSet::from([id]),
                )
            })
            .collect();
        broken.extend(attribute(repository, folder, maps, losses).await?);
        for (problem, maps) in broken {
            let mut is_needed = false;
            for manifest in manifests {
                let map = manifest
                    .pages
                    .get(folder.page as usize)
                    .and_then(|id| ContentId::parse(id));
                let uses = manifest.origin.volume_id == folder.volume
                    && map.is_some_and(|id| maps.contains(&id));
                // A backup may have been deleted, and its garbage collected, since it was listed.
                if uses
                    && (bad.contains(&manifest.backup_id)
                        || repository
                            .storage
                            .head(&manifest.object_name())
                            .await?
                            .is_some())
                {
                    bad.insert(manifest.backup_id);
                    is_needed = true;
                }
            }
            report.problems.extend(is_needed.then_some(problem));
        }
    }
    report
        .bad_backups
        .extend(bad.iter().map(ToString::to_string));
    Ok(())
}

/// Removes the folders that a seal proves complete, and returns the number of their objects. Seals
/// cover only a volume's newest backup, so a folder with several maps stays.
async fn remove_unchanged(
    repository: &Repository,
    folders: &mut Maps,
    share: Share,
) -> Result<u64> {
    let mut volumes = BTreeMap::<_, BTreeMap<_, _>>::new();
    for (folder, maps) in folders.iter().filter(|(_, maps)| maps.len() == 1) {
        let wanted = volumes.entry(folder.volume).or_default();
        wanted.extend(maps.keys().map(|id| (*folder, *id)));
    }
    volumes.retain(|_, wanted| wanted.len() > UNSEALED_FOLDERS_MAX);
    let mut objects = 0;
    for (volume, wanted) in volumes {
        let seals = Seals::read(repository, &Seals::name_of_volume(volume)).await;
        for (folder, found) in seals.unchanged(repository, volume, &wanted, share).await? {
            folders.remove(&folder);
            objects += found.objects;
        }
    }
    Ok(objects)
}

/// Calls `done` for each pack, with the bytes that were read of it.
async fn losses(
    repository: &Repository,
    folder: Folder,
    needs: Needs,
    share: Share,
    done: &(dyn Fn(u64) + Sync),
) -> Result<Vec<(PackId, Loss)>> {
    let (listing, fetcher) = (
        &folder.list(repository).await?,
        &Fetcher::new(repository, folder),
    );
    let checks = stream::iter(needs).map(|(pack, blocks)| async move {
        let listed = listing.pack(pack);
        if listed.regular().is_some() && !share.includes(pack.0.as_bytes()) {
            done(0);
            return Ok(None);
        }
        let loss = fetcher.check(Want::whole(pack, listed, &blocks)).await?;
        done(listed.bytes());
        Ok::<_, BackupError>(loss.map(|loss| (pack, loss)))
    });
    let found: Vec<_> = checks
        .buffer_unordered(PACKS_IN_FLIGHT)
        .try_collect()
        .await?;
    Ok(found.into_iter().flatten().collect())
}

/// Finds the maps that need the lost blocks of each pack.
async fn attribute(
    repository: &Repository,
    folder: Folder,
    maps: BTreeMap<ContentId, usize>,
    losses: Vec<(PackId, Loss)>,
) -> Result<Vec<(Problem, BTreeSet<ContentId>)>> {
    if losses.is_empty() {
        return Ok(Vec::new());
    }
    let mut affected = vec![BTreeSet::new(); losses.len()];
    for (id, blocks) in maps {
        let needs = match Map::read(repository, folder, id, blocks).await {
            Err(error) if error.is_damage() => continue,
            map => map?.needs(),
        };
        for ((pack, loss), affected) in losses.iter().zip(&mut affected) {
            if needs
                .get(pack)
                .into_iter()
                .flatten()
                .any(|block| loss.blocks.binary_search(block).is_ok())
            {
                affected.insert(id);
            }
        }
    }
    Ok(losses
        .into_iter()
        .map(|(_, loss)| loss.problem)
        .zip(affected)
        .collect())
}
