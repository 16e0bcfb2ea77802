//! The search for packs that a lifecycle rule has moved to an archive class (B12).

use futures::{StreamExt as _, TryStreamExt as _, stream};
use uuid::Uuid;

use super::folder::{Folder, Listing, ROOT};
use crate::repository::archive::{Probes, is_archived};
use crate::{Repository, Result};

const PROBES_IN_FLIGHT: usize = 16;

/// Marks a volume's archived packs as suspect, so that no new backup depends on them.
pub(crate) async fn mark_archived(repository: &Repository, volume: Uuid) -> Result<()> {
    if repository.storage.is_directory() || !repository.is_packed() {
        return Ok(());
    }
    let (mut found, mut listing) = (
        repository.storage.list(&format!("{ROOT}/{volume}")),
        Listing::default(),
    );
    while let Some(file) = found.try_next().await? {
        // Pack ids are unique across folders.
        if Folder::split(file.location.as_ref()).is_some() {
            listing.add(file);
        }
    }
    let regular = listing
        .packs
        .values()
        .filter_map(|pack| Some((*pack.regular()?, &pack.files[0])));
    let mut probes = Probes::default();
    regular.clone().for_each(|(_, file)| probes.offer(file));
    if !probes.find_archived(repository).await? {
        return Ok(());
    }
    let marks =
        stream::iter(Vec::from_iter(regular.map(|(object, _)| object))).map(|object| async move {
            let is_archived = is_archived(repository, &object.name(), object.bytes).await?;
            if is_archived {
                object.folder.mark_suspect(repository, object.pack).await?;
            }
            Ok::<_, crate::BackupError>(is_archived)
        });
    let marks: Vec<bool> = marks
        .buffer_unordered(PROBES_IN_FLIGHT)
        .try_collect()
        .await?;
    tracing::warn!(
        "{} objects of volume {volume} are in an archive storage class, so its earlier backups \
         cannot be restored until they return; this backup does not use them. Remove the bucket's \
         lifecycle rule",
        marks.into_iter().filter(|is_archived| *is_archived).count()
    );
    Ok(())
}
